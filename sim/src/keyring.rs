//! Stores the auth tokens that logins have returned, and draws a valid, outdated or forged
//! credential for each client call.

use std::collections::BTreeMap;

use crate::plan::USERS;
use crate::rpc::SimCredential;
use mokv::prng::Prng;
use mokv::store::ROOT;

/// The credentials of all clients.
#[derive(Debug, Default)]
pub(crate) struct ClientKeyring {
    users: &'static [&'static str],
    /// The tokens of each user, oldest first.
    pub(crate) tokens: BTreeMap<String, Vec<String>>,
}

impl ClientKeyring {
    pub(crate) fn new(users: usize) -> ClientKeyring {
        ClientKeyring { users: &USERS[..users], tokens: BTreeMap::new() }
    }

    /// Draws the credential for a request: none, a forged token, an old token, the newest token or
    /// a client certificate.
    pub(crate) fn draw(&self, prng: &mut Prng) -> SimCredential {
        if self.users.is_empty() {
            return SimCredential::Anonymous;
        }

        let name = if prng.below(4) == 0 {
            ROOT
        } else {
            self.users[prng.below(self.users.len() as u64) as usize]
        };

        match (self.tokens.get(name).map_or(&[][..], Vec::as_slice), prng.below(32)) {
            (_, 0) => SimCredential::Anonymous,
            ([.., last], 1) => {
                // Changes one character near the end of the token, which is part of its signature.
                let mut forged = last.clone();
                let position = last.len() - 4;
                forged.replace_range(
                    position..=position,
                    if last[position..].starts_with('A') { "B" } else { "A" },
                );
                SimCredential::Token(forged)
            }
            ([.., old, _], 2..5) => SimCredential::Token(old.clone()),
            ([.., last], 9..) => SimCredential::Token(last.clone()),
            _ => SimCredential::Certificate(name),
        }
    }
}
