//! Signs and verifies JSON Web Tokens with the claims of etcd, so that other programs can issue
//! them.
//!
//! A token names a user, and the revision of the users and roles at the time of the login.
//! `guard.rs` decides whether that revision is recent enough for a call.

use std::fmt;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use crate::types::UserNameHash;

/// The keys and settings with which a server signs and verifies JWTs.
pub struct JwtKeys {
    algorithm: Algorithm,
    /// The private key. `None` if this server only verifies tokens that other programs issue.
    signing: Option<EncodingKey>,
    verifying: DecodingKey,
    validation: Validation,
    ttl_s: u64,
}

/// The claims of a JWT whose signature has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JwtClaims {
    pub(in crate::service) name: UserNameHash,
    pub(in crate::service) revision: u64,
    /// The start of the token's validity, in Unix seconds.
    not_before_s: u64,
    /// The time at which the token expires, in Unix seconds.
    expires_s: u64,
}

/// The JSON payload of a token. JSON has only one number type, so `N` is `u64` when signing and
/// `f64` when verifying.
#[derive(Deserialize, Serialize)]
struct JwtPayload<N> {
    username: String,
    revision: N,
    exp: Option<N>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nbf: Option<N>,
}

impl JwtKeys {
    /// Creates the keys. Tokens that are signed with them expire after `ttl_s` seconds.
    ///
    /// # Errors
    /// When `signing` cannot sign, or does not form a key pair with `verifying`.
    pub fn new(
        algorithm: Algorithm,
        signing: Option<EncodingKey>,
        verifying: DecodingKey,
        ttl_s: u64,
    ) -> Result<JwtKeys, String> {
        // The library must not check the expiry, because it would read the system clock. The
        // service checks it with its own time.
        let mut validation = Validation::new(algorithm);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;
        let jwt = JwtKeys { algorithm, signing, verifying, validation, ttl_s };

        // Sign and verify a test token, so that mismatched keys fail at startup.
        match jwt.signing.is_some().then(|| jwt.sign("", 1, 0)).transpose()? {
            Some(token) if jwt.verify(token.as_bytes()).is_none() => {
                Err("the public key does not belong to the private key".to_owned())
            }
            _ => Ok(jwt),
        }
    }

    /// Verifies the signature of a token and returns its claims. Does not check the expiry.
    #[must_use]
    pub fn verify(&self, token: &[u8]) -> Option<JwtClaims> {
        let token =
            jsonwebtoken::decode(str::from_utf8(token).ok()?, &self.verifying, &self.validation);
        let JwtPayload::<f64> { username, revision, exp, nbf } = token.ok()?.claims;
        Some(JwtClaims {
            name: UserNameHash::of(&username),
            revision: revision as u64,
            not_before_s: nbf.map_or(0, |not_before| not_before as u64),
            expires_s: exp.map_or(u64::MAX, |expires| expires as u64),
        })
    }

    /// Signs a token for the user `name`. This may take milliseconds.
    pub(in crate::service) fn sign(
        &self,
        name: &str,
        revision: u64,
        unix_ms: u64,
    ) -> Result<String, String> {
        let key =
            self.signing.as_ref().ok_or("auth: token signing attempted with verify-only key")?;
        let exp = Some(unix_ms.div_ceil(1000).saturating_add(self.ttl_s));
        let payload = JwtPayload { username: name.to_owned(), revision, exp, nbf: None };
        jsonwebtoken::encode(&Header::new(self.algorithm), &payload, key)
            .map_err(|error| format!("the private key cannot sign: {error}"))
    }
}

impl JwtClaims {
    /// Returns whether `unix_ms` lies within the token's period of validity.
    pub(in crate::service) fn is_valid_at(self, unix_ms: u64) -> bool {
        (self.not_before_s..self.expires_s).contains(&(unix_ms / 1000))
    }
}

impl fmt::Debug for JwtKeys {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Jwt").field("algorithm", &self.algorithm).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_field_of_the_header_is_refused_only_if_it_is_critical() {
        let signing = EncodingKey::from_secret(b"secret").unwrap();
        let verifying = DecodingKey::from_secret(b"secret").unwrap();
        let jwt = JwtKeys::new(Algorithm::HS256, None, verifying, 1).unwrap();
        let is_accepted = |header: &Header| {
            let claims = serde_json::json!({ "username": "alice", "revision": 1 });
            let token = jsonwebtoken::encode(header, &claims, &signing).unwrap();
            jwt.verify(token.as_bytes()).is_some()
        };

        let mut header = Header::new(Algorithm::HS256);
        header.extras.insert("tenant", "a");
        assert!(is_accepted(&header));

        header.crit = Some(vec!["tenant".to_owned()]);
        assert!(!is_accepted(&header));
    }
}
