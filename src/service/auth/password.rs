//! Hashes and checks passwords with bcrypt, and signs JWTs. That takes milliseconds, so the handler
//! of a call returns an [`AuthJob`], and the server runs it on another thread.
//!
//! A flood of wrong passwords therefore delays other logins, but not the calls of clients that have
//! a token.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bcrypt::{HashParts, Version};
use bytes::Bytes;

use super::jwt::JwtKeys;
use crate::store::AuthError;

/// bcrypt uses only this many bytes of a password, and ignores the rest.
pub(crate) const MAX_PASSWORD_BYTES: usize = 72;
/// The length of a bcrypt hash.
const HASH_BYTES: usize = 60;

/// Authentication work that runs on another thread, because it is slow or needs secret randomness.
pub struct AuthJob(pub(in crate::service) Box<AuthTask>);

pub(crate) enum AuthTask {
    Hash { password: Vec<u8>, cost: u32 },
    Verify { password: Vec<u8>, hash: Bytes },
    MakeKey,
    Sign { jwt: Arc<JwtKeys>, name: String, revision: u64, unix_ms: u64 },
}

/// The result of an [`AuthJob`].
pub struct AuthJobResult {
    /// The bcrypt hash that the job created, or compared a password with.
    pub(in crate::service) hash: Bytes,
    /// True if the job verified a password against `hash`, rather than creating `hash`. A call such
    /// as `UserAdd` may first verify its caller's password and then hash a new one. It must not
    /// store the caller's hash as the new one.
    pub(in crate::service) is_comparison: bool,
    /// True if the password matches the hash.
    pub(in crate::service) matches: bool,
    /// A new random key for signing tokens. Every job returns one, whatever its task.
    pub(in crate::service) key: Bytes,
    /// The signed JWT or the signing error, if the task was to sign one.
    pub(in crate::service) token: Option<Result<String, String>>,
}

impl AuthJob {
    /// Runs the job. `random` must be secret, and new for each job.
    ///
    /// # Panics
    /// When the bcrypt cost of a hashing task is not between 4 and 31.
    #[must_use]
    pub fn run(self, random: [u8; 48]) -> AuthJobResult {
        let (salt, key) = random.split_first_chunk().expect("16 of 48 bytes");
        let is_comparison = matches!(*self.0, AuthTask::Verify { .. });

        let mut token = None;
        let (hash, matches) = match *self.0 {
            AuthTask::Hash { password, cost } => {
                let parts = bcrypt::hash_with_salt(password, cost, *salt).expect("a valid cost");
                (parts.format_for_version(Version::TwoA).into(), true)
            }
            AuthTask::Verify { password, hash } => {
                let verify = |hash| bcrypt::verify(password, hash).unwrap_or(false);
                let matches = as_text(&hash).is_some_and(verify);
                (hash, matches)
            }
            AuthTask::MakeKey => (Bytes::new(), false),
            AuthTask::Sign { jwt, name, revision, unix_ms } => {
                token = Some(jwt.sign(&name, revision, unix_ms));
                (Bytes::new(), false)
            }
        };

        AuthJobResult { hash, is_comparison, matches, key: Bytes::copy_from_slice(key), token }
    }
}

impl fmt::Debug for AuthJob {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Job").finish_non_exhaustive()
    }
}

/// Returns the bytes of a password that bcrypt compares.
pub(crate) fn significant_bytes(password: &[u8]) -> &[u8] {
    &password[..password.len().min(MAX_PASSWORD_BYTES)]
}

/// Decodes the `hashedPassword` of a request.
pub(crate) fn decode_hash(text: &str) -> Result<Bytes, AuthError> {
    let hash = BASE64.decode(text).ok().filter(|hash| as_text(hash).is_some());
    hash.map(Bytes::from).ok_or(AuthError::InvalidPasswordHash)
}

/// Returns a hash as text, if it has the form of bcrypt's.
fn as_text(hash: &[u8]) -> Option<&str> {
    let text = str::from_utf8(hash).ok().filter(|text| text.is_ascii() && text.len() == HASH_BYTES);
    text.filter(|text| text.parse::<HashParts>().is_ok())
}
