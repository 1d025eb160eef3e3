//! Caches the combinations of name and password that have failed the bcrypt check.
//!
//! After a password changes, programs keep retrying the old one. A thread hashes only about ten
//! passwords per second, so a hundred such programs would block all other logins. Unknown names are
//! cached like known names, because otherwise the response time of a second attempt would reveal
//! which users exist.
//!
//! A cached password is not hashed again, but its call still waits in the queue for password
//! checks. A quick response would let an attacker confirm guesses.

use std::collections::{BTreeSet, VecDeque};

use aws_lc_rs::hmac::{self, HMAC_SHA256};

use crate::store::{AuthStore, MAX_NAME_BYTES, ROOT};

/// The maximum number of failed logins that a member caches. Each new entry costs a bcrypt hash, so
/// guessing evicts entries only slowly.
const MAX_FAILED_LOGINS: usize = 8 << 10;

/// A digest of a login attempt: the name, the password, and the stored hash that the password is
/// compared with.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LoginDigest([u8; 16]);

impl LoginDigest {
    /// Returns the key under which a failed login with this name and password is cached. It covers
    /// the user's stored hash, so a cached failure stops matching when the user is added, is
    /// deleted, or gets a new password.
    pub(crate) fn new(name: &str, password: &[u8], auth: &AuthStore) -> LoginDigest {
        let hash_of = |name| auth.user(name).map_or(&[][..], |user| &user.password);
        // The name in a request can have megabytes. No user has a name above the limit, so the rest
        // need not be hashed.
        let bounded_name = &name.as_bytes()[..name.len().min(MAX_NAME_BYTES + 1)];

        // Root's password hash serves as the salt, because an unknown name has no hash of its own.
        let mut digest = hmac::Context::with_key(&hmac::Key::new(HMAC_SHA256, hash_of(ROOT)));
        for part in [bounded_name, hash_of(name), password] {
            digest.update(&part.len().to_le_bytes());
            digest.update(part);
        }
        LoginDigest(*digest.sign().as_ref().first_chunk().expect("32 bytes"))
    }
}

/// The most recent failed login attempts. The oldest is evicted first.
#[derive(Default)]
pub(crate) struct FailedLogins {
    attempts: BTreeSet<LoginDigest>,
    oldest_first: VecDeque<LoginDigest>,
}

impl FailedLogins {
    pub(crate) fn contains(&self, attempt: LoginDigest) -> bool {
        self.attempts.contains(&attempt)
    }

    pub(crate) fn insert(&mut self, attempt: LoginDigest) {
        if !self.attempts.insert(attempt) {
            return;
        }

        if self.oldest_first.len() == MAX_FAILED_LOGINS {
            self.attempts.remove(&self.oldest_first.pop_front().expect("the queue is full"));
        }
        self.oldest_first.push_back(attempt);
        assert_eq!(self.attempts.len(), self.oldest_first.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_failure_evicts_the_oldest() {
        let attempt = |number: usize| LoginDigest((number as u128).to_le_bytes());
        let mut failed_logins = FailedLogins::default();
        for number in (0..=MAX_FAILED_LOGINS).chain([7, 7]) {
            failed_logins.insert(attempt(number));
        }

        assert!(!failed_logins.contains(attempt(0)));
        assert!((1..=MAX_FAILED_LOGINS).all(|number| failed_logins.contains(attempt(number))));
    }
}
