//! Speeds up the binary search for a new key's position within a chunk of the sorted index.
//!
//! Keys are stored behind pointers, so each comparison is a cache miss. A chunk that receives inserts therefore keeps a *hint* for each key: the four bytes after the prefix that all keys in the chunk share, like PostgreSQL's abbreviated keys. Most comparisons then need only the hints. Keys that are appended in ascending order need no search and get no hints.

use super::Version;
use super::order::{GROWTH_KEYS, Key};

/// Abbreviated keys for one chunk of the sorted index, which let a search avoid loading most full keys.
#[derive(Debug, Default)]
pub(super) struct Hints {
    /// The hint of each key in the chunk, or 0 if no search has loaded that key yet. Empty before the first search.
    values: Vec<u32>,
    /// The prefix that all keys in the chunk share.
    prefix: Key,
}

impl Hints {
    /// Finds the position for a new key among `versions`, and inserts its hint there. The caller must insert the version at the returned position.
    pub(super) fn insert(&mut self, versions: &[Version], key: &[u8]) -> usize {
        if self.values.is_empty() || !key.starts_with(&self.prefix) {
            self.adapt(versions, key);
        }

        debug_assert_eq!(self.values.len(), versions.len(), "each key has one hint");

        let hint = self.of(key);
        let mut low = 0;
        let mut high = versions.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.values[middle] == 0 {
                self.values[middle] = self.of(versions[middle].key());
            }
            let order =
                self.values[middle].cmp(&hint).then_with(|| versions[middle].key().cmp(key));
            assert!(order.is_ne(), "the key is new");
            (low, high) = if order.is_lt() { (middle + 1, high) } else { (low, middle) };
        }

        if self.values.len() == self.values.capacity() {
            self.values.reserve_exact(GROWTH_KEYS);
        }
        self.values.insert(low, hint);
        low
    }

    /// Splits the hints after their chunk was split. Keeps those of `lower`, and returns those of `upper`.
    pub(super) fn split(&mut self, lower: &[Version], upper: &[Version]) -> Hints {
        if self.values.is_empty() {
            return Hints::default();
        }
        let mut other =
            Hints { values: self.values.split_off(lower.len()), prefix: self.prefix.clone() };
        self.values.shrink_to_fit();
        self.adapt(lower, lower[0].key());
        other.adapt(upper, upper[0].key());
        other
    }

    /// Recomputes the common prefix of `versions` and `key`. Resets all hints if the prefix has changed, because they are relative to it.
    fn adapt(&mut self, versions: &[Version], key: &[u8]) {
        let shared = |it: &Version| it.key().iter().zip(key).take_while(|(a, b)| a == b).count();
        let len =
            versions.first().into_iter().chain(versions.last()).map(shared).min().unwrap_or(0);
        if self.values.is_empty() || len != self.prefix.len() {
            *self = Hints { values: vec![0; versions.len()], prefix: key[..len].into() };
        }
    }

    /// Returns the hint of `key`: the four bytes after the common prefix, padded with zeros. A greater key never has a smaller hint.
    fn of(&self, key: &[u8]) -> u32 {
        let rest = &key[self.prefix.len()..];
        u32::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)))
    }
}
