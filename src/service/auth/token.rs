//! Issues and verifies tokens.
//!
//! ```text
//!   +------+---------+--------+----------------------------+
//!   | user | version | expiry | HMAC-SHA-256 of all before |     in base64
//!   +------+---------+--------+----------------------------+
//!     u64      u64      u64             16 bytes
//! ```
//!
//! The key is in the replicated state, so every member accepts a token, and a login writes nothing.
//! The version is that of the users and roles at the login: a member with an older one catches up
//! first. A member remembers the tokens that it has verified, and each use extends their life on
//! that member. Clients that log in only once rely on this, because etcd does the same.
//!
//! Backups omit the key. A token names its user with one password, so a new password ends it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac::{self, HMAC_SHA256};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::jwt::{Bearer, Jwt};
use super::login::Login;
use super::refusals::Refusals;
use crate::store::{Auth, AuthError};
use crate::types::{NameHash, UserId};

/// The most tokens that a member remembers, and the most passwords.
const MAX_REMEMBERED: usize = 128 << 10;

/// The proof of a caller's identity. The calls of a connection share it, which keeps their state small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The caller has none.
    None,
    /// A token, which is not verified yet.
    Token(Arc<Token>),
    /// A JWT whose signature is right.
    Jwt(Arc<Bearer>),
    /// A name and a password.
    Password(Arc<Login>),
    /// A text that is no token.
    Malformed,
    /// The common name of a verified certificate.
    Name(Arc<NameHash>),
    /// The server makes the call itself, for a health page.
    Server,
}

/// A decoded token.
#[derive(Clone, Copy)]
pub struct Token {
    claims: Claims,
    mac: Mac,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Claims {
    user: u64,
    version: u64,
    /// In Unix time.
    expires_ms: u64,
}

#[derive(Clone, Copy)]
struct Mac([u8; 16]);

/// The tokens and passwords that this member has verified.
pub(crate) struct Tokens {
    ttl_ms: u64,
    /// The Unix time at which `now_ms` was 0.
    pub(crate) epoch_ms: u64,
    /// Each with the time of its last use.
    verified: BTreeMap<Claims, (Mac, u64)>,
    /// etcd's clients log in for each stream. These spare them bcrypt. Each is keyed by the user's salted
    /// hash, because a restored cluster may have no key for tokens.
    passwords: BTreeMap<UserId, Mac>,
    pub(crate) refusals: Refusals,
}

impl Credential {
    /// Reads the value of the header `token` or `authorization`.
    #[must_use]
    pub fn of_header(value: &[u8], jwt: Option<&Jwt>) -> Credential {
        let mut bytes = [0; 48];
        let text = value.trim_prefix(b"Bearer ");
        let Ok(40) = BASE64.decode_slice(text, &mut bytes) else {
            return jwt
                .and_then(|jwt| jwt.read(text))
                .map_or(Credential::Malformed, |bearer| Credential::Jwt(bearer.into()));
        };
        let number = |at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().expect("inside"));
        Credential::Token(Arc::new(Token {
            claims: Claims { user: number(0), version: number(8), expires_ms: number(16) },
            mac: Mac(*bytes[24..].first_chunk().expect("inside")),
        }))
    }

    /// Returns whether this is a token from a member that knows later changes than `auth` has.
    pub(in crate::service) fn is_newer_than(&self, auth: &Auth) -> bool {
        matches!(self, Credential::Token(token) if token.claims.version > auth.version())
            || matches!(self, Credential::Jwt(bearer) if bearer.revision > auth.revision())
    }
}

impl PartialEq for Token {
    fn eq(&self, other: &Token) -> bool {
        self.claims == other.claims && self.mac.matches(other.mac)
    }
}

impl Eq for Token {}

impl fmt::Debug for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Token").finish_non_exhaustive()
    }
}

impl Claims {
    fn encode(self) -> Vec<u8> {
        [self.user, self.version, self.expires_ms].map(u64::to_le_bytes).concat()
    }
}

impl Mac {
    fn new(key: &[u8], message: &[u8]) -> Mac {
        let tag = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), message);
        Mac(*tag.as_ref().first_chunk().expect("32 bytes"))
    }

    /// Compares in a time that does not depend on the bytes.
    fn matches(self, other: Mac) -> bool {
        u128::from_le_bytes(self.0) ^ u128::from_le_bytes(other.0) == 0
    }
}

impl Tokens {
    pub(crate) fn new(ttl_ms: u64) -> Tokens {
        Tokens {
            ttl_ms,
            epoch_ms: 0,
            verified: BTreeMap::new(),
            passwords: BTreeMap::new(),
            refusals: Refusals::default(),
        }
    }

    /// Returns a new token, or `None` if the cluster has no key.
    pub(crate) fn issue(&self, auth: &Auth, user: UserId, now_ms: u64) -> Option<String> {
        let expires_ms = (self.epoch_ms + now_ms).saturating_add(self.ttl_ms);
        let mut bytes = Claims { user: user.0, version: auth.version(), expires_ms }.encode();
        bytes.extend(Mac::new(auth.token_key()?.0, &bytes).0);
        Some(BASE64.encode(bytes))
    }

    /// Returns the user of a token, who may be deleted. The token of a call that `was_valid` does
    /// not expire.
    pub(crate) fn verify(
        &mut self,
        &Token { claims, mac }: &Token,
        auth: &Auth,
        was_valid: bool,
        now_ms: u64,
    ) -> Result<UserId, AuthError> {
        let key = auth.token_key().filter(|(_, since)| *since <= claims.version);
        let (key, _) = key.ok_or(AuthError::InvalidAuthToken)?;
        if let Some((known, used_ms)) = self.verified.get_mut(&claims)
            && known.matches(mac)
            && now_ms.saturating_sub(*used_ms) < self.ttl_ms
        {
            *used_ms = now_ms;
            return Ok(UserId(claims.user));
        }
        let is_fresh = self.epoch_ms + now_ms < claims.expires_ms;
        if !(is_fresh || was_valid) || !Mac::new(key, &claims.encode()).matches(mac) {
            return Err(AuthError::InvalidAuthToken);
        }
        if is_fresh {
            self.make_room();
            self.verified.insert(claims, (mac, now_ms));
        }
        Ok(UserId(claims.user))
    }

    /// Returns whether the user has logged in with this password before.
    pub(crate) fn knows_password(&self, user: UserId, hash: &[u8], password: &[u8]) -> bool {
        let given = Mac::new(hash, password);
        self.passwords.get(&user).is_some_and(|known| known.matches(given))
    }

    /// Notes that the password is the user's.
    pub(crate) fn remember_password(&mut self, user: UserId, hash: &[u8], password: &[u8]) {
        if self.passwords.len() >= MAX_REMEMBERED {
            self.passwords.pop_first();
        }
        self.passwords.insert(user, Mac::new(hash, password));
    }

    /// Forgets the half of the tokens that was used least recently, if there are too many.
    fn make_room(&mut self) {
        if self.verified.len() >= MAX_REMEMBERED {
            let mut times: Vec<u64> = self.verified.values().map(|(_, used_ms)| *used_ms).collect();
            let median_ms = *times.select_nth_unstable(MAX_REMEMBERED / 2).1;
            self.verified.retain(|_, (_, used_ms)| *used_ms > median_ms);
        }
    }
}
