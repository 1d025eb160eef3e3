//! Issues and verifies simple tokens, which are the default alternative to JWTs.
//!
//! ```text
//!   +------+---------+--------+----------------------------+
//!   | user | version | expiry | HMAC-SHA-256 of all before |     in base64
//!   +------+---------+--------+----------------------------+
//!     u64      u64      u64             16 bytes
//! ```
//!
//! The HMAC key is part of the replicated state, so every member accepts a token, and a login
//! writes nothing. `version` is the version of the users and roles at the login. A member with an
//! older version catches up before it checks the token.
//!
//! A member caches the tokens that it has verified, and each use extends a token's life on that
//! member. etcd does the same, and clients that log in only once rely on it.
//!
//! Backups omit the key. A user's id changes with the password, so a new password invalidates the
//! user's tokens.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac::{self, HMAC_SHA256};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::failed_logins::FailedLogins;
use super::jwt::{JwtClaims, JwtKeys};
use super::login::BasicLogin;
use crate::store::{AuthError, AuthStore};
use crate::types::{UserId, UserNameHash};

/// The maximum number of verified tokens that a member caches. The same limit applies to passwords.
const MAX_CACHED: usize = 128 << 10;

/// The proof of a caller's identity. The calls of a connection share it, which keeps their state
/// small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallerCredential {
    /// The caller sent no credential.
    None,
    /// A token, which is not verified yet.
    Token(Arc<SimpleToken>),
    /// A JWT whose signature has been verified.
    Jwt(Arc<JwtClaims>),
    /// A name and a password.
    Password(Arc<BasicLogin>),
    /// The header is neither a simple token nor a valid JWT.
    Malformed,
    /// The common name of a verified certificate.
    CertificateName(Arc<UserNameHash>),
    /// The server makes the call itself, for a health page such as `/readyz`.
    Server,
}

/// A decoded token.
#[derive(Clone, Copy)]
pub struct SimpleToken {
    claims: TokenClaims,
    mac: TruncatedMac,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TokenClaims {
    user: u64,
    version: u64,
    /// The expiry, in Unix milliseconds.
    expires_ms: u64,
}

/// The first 16 bytes of an HMAC-SHA-256.
#[derive(Clone, Copy)]
struct TruncatedMac([u8; 16]);

/// The tokens and passwords that this member has verified.
pub(crate) struct AuthCache {
    ttl_ms: u64,
    /// The Unix time at which `now_ms` was 0.
    pub(crate) epoch_ms: u64,
    /// The verified tokens, each with its MAC and the time of its last use.
    verified: BTreeMap<TokenClaims, (TruncatedMac, u64)>,
    /// A MAC of each user's verified password. etcd's clients log in for each stream, and this
    /// cache saves them the bcrypt check. The MAC key is the user's salted hash, because a restored
    /// cluster may have no token key.
    passwords: BTreeMap<UserId, TruncatedMac>,
    pub(crate) failed_logins: FailedLogins,
}

impl CallerCredential {
    /// Reads the value of the header `token` or `authorization`.
    #[must_use]
    pub fn from_header(value: &[u8], jwt: Option<&JwtKeys>) -> CallerCredential {
        let mut bytes = [0; 48];
        let text = value.trim_prefix(b"Bearer ");
        // A simple token has 40 bytes: three numbers and the MAC. Anything else may be a JWT.
        let Ok(40) = BASE64.decode_slice(text, &mut bytes) else {
            return jwt
                .and_then(|jwt| jwt.verify(text))
                .map_or(CallerCredential::Malformed, |bearer| {
                    CallerCredential::Jwt(bearer.into())
                });
        };

        let number = |at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().expect("inside"));
        CallerCredential::Token(Arc::new(SimpleToken {
            claims: TokenClaims { user: number(0), version: number(8), expires_ms: number(16) },
            mac: TruncatedMac(*bytes[24..].first_chunk().expect("inside")),
        }))
    }

    /// Returns whether this token was issued at a later version of the users and roles than `auth`
    /// has. This member must then catch up before it checks the token.
    pub(in crate::service) fn is_newer_than(&self, auth: &AuthStore) -> bool {
        matches!(self, CallerCredential::Token(token) if token.claims.version > auth.version())
            || matches!(self, CallerCredential::Jwt(bearer) if bearer.revision > auth.revision())
    }
}

impl PartialEq for SimpleToken {
    fn eq(&self, other: &SimpleToken) -> bool {
        self.claims == other.claims && self.mac.matches(other.mac)
    }
}

impl Eq for SimpleToken {}

impl fmt::Debug for SimpleToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Token").finish_non_exhaustive()
    }
}

impl TokenClaims {
    fn encode(self) -> Vec<u8> {
        [self.user, self.version, self.expires_ms].map(u64::to_le_bytes).concat()
    }
}

impl TruncatedMac {
    fn new(key: &[u8], message: &[u8]) -> TruncatedMac {
        let tag = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), message);
        TruncatedMac(*tag.as_ref().first_chunk().expect("32 bytes"))
    }

    /// Compares two MACs in constant time.
    fn matches(self, other: TruncatedMac) -> bool {
        u128::from_le_bytes(self.0) ^ u128::from_le_bytes(other.0) == 0
    }
}

impl AuthCache {
    pub(crate) fn new(ttl_ms: u64) -> AuthCache {
        AuthCache {
            ttl_ms,
            epoch_ms: 0,
            verified: BTreeMap::new(),
            passwords: BTreeMap::new(),
            failed_logins: FailedLogins::default(),
        }
    }

    /// Returns a new token for `user`, or `None` if the cluster has no token key yet.
    pub(crate) fn issue(&self, auth: &AuthStore, user: UserId, now_ms: u64) -> Option<String> {
        let expires_ms = (self.epoch_ms + now_ms).saturating_add(self.ttl_ms);
        let mut bytes = TokenClaims { user: user.0, version: auth.version(), expires_ms }.encode();
        bytes.extend(TruncatedMac::new(auth.token_key()?.0, &bytes).0);
        Some(BASE64.encode(bytes))
    }

    /// Verifies a token and returns its user, who may have been deleted since.
    ///
    /// `was_valid` is true if the same call has passed this check before. The expiry is then
    /// ignored, so that a token does not expire during a call.
    pub(crate) fn verify(
        &mut self,
        &SimpleToken { claims, mac }: &SimpleToken,
        auth: &AuthStore,
        was_valid: bool,
        now_ms: u64,
    ) -> Result<UserId, AuthError> {
        // A token is invalid if it was issued before the current key was set. `since` is the
        // version of the users and roles at that time.
        let key = auth.token_key().filter(|(_, since)| *since <= claims.version);
        let (key, _) = key.ok_or(AuthError::InvalidAuthToken)?;

        // Each use of a cached token extends its life, even beyond the expiry in its claims.
        if let Some((known, used_ms)) = self.verified.get_mut(&claims)
            && known.matches(mac)
            && now_ms.saturating_sub(*used_ms) < self.ttl_ms
        {
            *used_ms = now_ms;
            return Ok(UserId(claims.user));
        }

        let is_fresh = self.epoch_ms + now_ms < claims.expires_ms;
        if !(is_fresh || was_valid) || !TruncatedMac::new(key, &claims.encode()).matches(mac) {
            return Err(AuthError::InvalidAuthToken);
        }

        if is_fresh {
            self.evict_if_full();
            self.verified.insert(claims, (mac, now_ms));
        }
        Ok(UserId(claims.user))
    }

    /// Returns whether the user has logged in with this password before.
    pub(crate) fn is_password_cached(&self, user: UserId, hash: &[u8], password: &[u8]) -> bool {
        let given = TruncatedMac::new(hash, password);
        self.passwords.get(&user).is_some_and(|known| known.matches(given))
    }

    /// Caches a password that bcrypt has verified for `user`.
    pub(crate) fn cache_password(&mut self, user: UserId, hash: &[u8], password: &[u8]) {
        if self.passwords.len() >= MAX_CACHED {
            self.passwords.pop_first();
        }
        self.passwords.insert(user, TruncatedMac::new(hash, password));
    }

    /// Evicts the least recently used half of the tokens if the cache is full.
    fn evict_if_full(&mut self) {
        if self.verified.len() >= MAX_CACHED {
            let mut times: Vec<u64> = self.verified.values().map(|(_, used_ms)| *used_ms).collect();
            let median_ms = *times.select_nth_unstable(MAX_CACHED / 2).1;
            self.verified.retain(|_, (_, used_ms)| *used_ms > median_ms);
        }
    }
}
