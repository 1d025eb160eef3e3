//! Parses the name and password of `Authorization: Basic` (RFC 7617), and caches the result of
//! their check.
//!
//! The calls of a connection that send the same header share a [`BasicLogin`]. The first call
//! queues for the password check, and the service stores the result in that value. So later calls
//! do not queue behind the logins of other clients, and need no token that could expire.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::password::significant_bytes;
use crate::store::AuthStore;
use crate::types::UserId;

/// The colon must appear within this many bytes. No user has a name this long.
const MAX_NAME_BYTES: usize = 1 << 10;

/// The name and password of a connection's `Authorization: Basic` header, with the cached result of
/// verifying them. Two logins are equal only if they are the same object, because another one with
/// the same text may not have been verified.
pub struct BasicLogin {
    pub(in crate::service) name: String,
    pub(in crate::service) password: Box<[u8]>,
    /// The id of the user whose password matched, or `UserId::NOBODY` until it has. It saves later
    /// calls on the connection the bcrypt check. Only the thread that executes the calls writes it.
    verified_user: AtomicU64,
}

impl BasicLogin {
    /// Parses the base64 text that follows `Basic` in the header.
    #[must_use]
    pub fn parse(encoded: &[u8]) -> Option<BasicLogin> {
        let text = BASE64.decode(encoded.trim_ascii()).ok()?;
        let colon = text.iter().take(MAX_NAME_BYTES).position(|byte| *byte == b':')?;
        Some(BasicLogin {
            name: str::from_utf8(&text[..colon]).ok()?.to_owned(),
            password: significant_bytes(&text[colon + 1..]).into(),
            verified_user: AtomicU64::new(UserId::NOBODY.0),
        })
    }

    /// Returns whether the password has ever passed a check.
    #[must_use]
    pub fn was_verified(&self) -> bool {
        self.verified_user.load(Ordering::Relaxed) != UserId::NOBODY.0
    }

    /// Returns the user if the password was verified and is still that user's password. Changing a
    /// password gives the user a new id, which invalidates the cached result.
    pub(in crate::service) fn user(&self, auth: &AuthStore) -> Option<UserId> {
        let id = UserId(self.verified_user.load(Ordering::Relaxed));
        (auth.name_of(id) == Some(&self.name)).then_some(id)
    }

    pub(in crate::service) fn set_verified(&self, user: UserId) {
        self.verified_user.store(user.0, Ordering::Relaxed);
    }
}

impl PartialEq for BasicLogin {
    fn eq(&self, other: &BasicLogin) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for BasicLogin {}

impl fmt::Debug for BasicLogin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Login").finish_non_exhaustive()
    }
}
