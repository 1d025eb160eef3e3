//! Finds the keys that etcd accepts and a store of mökv cannot hold.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use crate::proto::mvccpb::KeyValue;
use crate::types::{MAX_KEY_BYTES, MAX_TXN_BYTES};

/// The maximum number of bytes of a key that an error message displays.
const DISPLAYED_KEY_BYTES: usize = 80;

/// A key or a value beyond mökv's limits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OversizedKey {
    displayed_key: String,
    key_bytes: usize,
    value_bytes: usize,
}

impl OversizedKey {
    /// Describes a key or value that exceeds mökv's limits. Returns `None` if a store can hold
    /// both.
    #[must_use]
    pub fn of(key: &[u8], value: &[u8]) -> Option<OversizedKey> {
        let key_bytes = key.len();
        let value_bytes = value.len();
        let is_oversized = key_bytes > MAX_KEY_BYTES || value_bytes > MAX_TXN_BYTES;
        is_oversized.then(|| OversizedKey {
            displayed_key: display_key(key),
            key_bytes,
            value_bytes,
        })
    }

    /// Returns the warning for a user who archives this key.
    #[must_use]
    pub fn warning(&self) -> String {
        format!("{self}; etcd can be restored with it, but mokv only with --skip-oversized-keys")
    }
}

impl fmt::Display for OversizedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, bytes, limit) = match self.key_bytes > MAX_KEY_BYTES {
            true => ("key", self.key_bytes, MAX_KEY_BYTES),
            false => ("the value of", self.value_bytes, MAX_TXN_BYTES),
        };
        let key = &self.displayed_key;
        write!(f, "{what} {key} is too large: it has {bytes} bytes, and the limit is {limit}")
    }
}

/// The live keys of a history that exceed mökv's limits, each with the revision that wrote it. The
/// map is keyed by hash, because such a key may be megabytes long.
#[derive(Default)]
pub(super) struct OversizedKeys(BTreeMap<u64, (OversizedKey, u64)>);

impl OversizedKeys {
    /// Adds the next version of the history.
    pub(super) fn add(&mut self, item: &KeyValue) {
        let is_put = item.version > 0;
        if is_put && let Some(oversized) = OversizedKey::of(&item.key, &item.value) {
            self.0.insert(hash(&item.key), (oversized, item.mod_revision.cast_unsigned()));
        } else if !self.0.is_empty() {
            self.0.remove(&hash(&item.key));
        }
    }

    /// Returns one of the oversized keys as an example, and their total number.
    pub(super) fn example(&self) -> Option<(&OversizedKey, usize)> {
        let (example, _) = self.0.values().min()?;
        Some((example, self.0.len()))
    }

    /// Returns the last revision that wrote one of the keys, or 0.
    pub(super) fn last_revision(&self) -> u64 {
        self.0.values().map(|(_, revision)| *revision).max().unwrap_or(0)
    }
}

/// Returns true if a store can hold this version.
pub(super) fn fits_limits(item: &KeyValue) -> bool {
    OversizedKey::of(&item.key, &item.value).is_none()
}

pub(super) fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}

/// Returns the start of a key as text that is safe in a terminal.
pub(super) fn display_key(key: &[u8]) -> String {
    let start = &key[..key.len().min(DISPLAYED_KEY_BYTES)];
    format!("\"{}\"{}", start.escape_ascii(), if start.len() < key.len() { "..." } else { "" })
}
