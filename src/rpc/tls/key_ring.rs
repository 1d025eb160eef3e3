//! Reads the keys with which gossip packets are encrypted.

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

/// The most keys that the gossip key file may hold. A rotation needs two.
const MAX_KEYS: usize = 16;

/// The keys for gossip packets, of which there is at least one. The first key encrypts, and all
/// keys can decrypt.
pub(in crate::rpc) struct KeyRing(Vec<LessSafeKey>);

impl KeyRing {
    /// Reads the keys: 32 bytes in base64 on each line.
    ///
    /// # Errors
    /// When the text has an invalid key, no key, or too many. The message says how to fix it.
    pub(in crate::rpc) fn parse(text: &[u8]) -> Result<KeyRing, String> {
        let advice = "give 32 bytes in base64 on each line, such as `head -c 32 /dev/urandom | base64` prints";
        let text = str::from_utf8(text).map_err(|_| format!("it is not UTF-8; {advice}"))?;
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let keys: Option<Vec<LessSafeKey>> = lines
            .map(|line| {
                let bytes = BASE64.decode(line).ok()?;
                UnboundKey::new(&AES_256_GCM, &bytes).ok().map(LessSafeKey::new)
            })
            .collect();
        match keys {
            Some(keys) if (1..=MAX_KEYS).contains(&keys.len()) => Ok(KeyRing(keys)),
            Some(keys) => Err(format!("it has {} keys, of 1 to {MAX_KEYS}; {advice}", keys.len())),
            None => Err(format!("a line is not a valid key; {advice}")),
        }
    }

    pub(in crate::rpc) fn keys(&self) -> &[LessSafeKey] {
        &self.0
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyRing({} keys)", self.0.len())
    }
}
