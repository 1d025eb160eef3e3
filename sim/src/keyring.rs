//! Stores the auth tokens that logins have returned, and draws a valid, outdated or forged credential for each client call.

use std::collections::BTreeMap;

use crate::plan::USERS;
use crate::rpc::Caller;
use mokv::prng::Prng;
use mokv::store::ROOT;

/// The credentials of all clients.
#[derive(Debug, Default)]
pub(crate) struct Keyring {
    users: &'static [&'static str],
    /// The tokens of each user, oldest first.
    pub(crate) tokens: BTreeMap<String, Vec<String>>,
}

impl Keyring {
    pub(crate) fn new(users: usize) -> Keyring {
        Keyring { users: &USERS[..users], tokens: BTreeMap::new() }
    }

    /// Draws the credential for a request: none, a forged token, an old token, the newest token or a client certificate.
    pub(crate) fn draw(&self, prng: &mut Prng) -> Caller {
        if self.users.is_empty() {
            return Caller::Nobody;
        }

        let name = if prng.below(4) == 0 {
            ROOT
        } else {
            self.users[prng.below(self.users.len() as u64) as usize]
        };

        match (self.tokens.get(name).map_or(&[][..], Vec::as_slice), prng.below(32)) {
            (_, 0) => Caller::Nobody,
            ([.., last], 1) => {
                // Changes one character near the end of the token, which is part of its signature.
                let mut forged = last.clone();
                let at = last.len() - 4;
                forged.replace_range(at..=at, if last[at..].starts_with('A') { "B" } else { "A" });
                Caller::Token(forged)
            }
            ([.., old, _], 2..5) => Caller::Token(old.clone()),
            ([.., last], 9..) => Caller::Token(last.clone()),
            _ => Caller::Certificate(name),
        }
    }
}
