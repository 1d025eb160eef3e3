//! Speeds up the binary search for a new key's position within a chunk of the sorted index. A
//! *chunk* is a sorted array of up to a few hundred adjacent keys.
//!
//! Keys are stored behind pointers, so each comparison is a cache miss. A chunk that receives
//! inserts therefore keeps a *hint* for each key: the four bytes after the prefix that all keys in
//! the chunk share, like PostgreSQL's abbreviated keys. Most comparisons then need only the hints.
//! Keys that are appended in ascending order need no search and get no hints.

use super::sorted_index::{GROWTH_KEYS, SmallKey};
use crate::store::Version;

/// Caches four bytes (a *hint*) of each key in one chunk, a sorted array of adjacent keys. A binary
/// search compares these first, which avoids a CPU cache miss for most full keys.
#[derive(Debug, Default)]
pub(in crate::store) struct KeyHints {
    /// For each key in the chunk, its four bytes after `prefix`, or 0 if no search has read that
    /// key yet. Empty before the first search.
    values: Vec<u32>,
    /// The prefix that all keys in the chunk share.
    prefix: SmallKey,
}

impl KeyHints {
    /// Returns the position at which the new `key` belongs among the sorted `versions`, and inserts
    /// its four-byte abbreviation there. The caller must insert the key's version at that position,
    /// so that both lists stay aligned.
    pub(in crate::store) fn insert(&mut self, versions: &[Version], key: &[u8]) -> usize {
        if self.values.is_empty() || !key.starts_with(&self.prefix) {
            self.update_prefix(versions, key);
        }

        debug_assert_eq!(self.values.len(), versions.len(), "each key has one hint");

        let hint = self.hint_of(key);
        let mut low = 0;
        let mut high = versions.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.values[middle] == 0 {
                self.values[middle] = self.hint_of(versions[middle].key());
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

    /// Splits the key abbreviations after their chunk was split into `lower` and `upper`. Keeps
    /// those of `lower`, and returns those of `upper`.
    pub(in crate::store) fn split(&mut self, lower: &[Version], upper: &[Version]) -> KeyHints {
        if self.values.is_empty() {
            return KeyHints::default();
        }
        let mut other =
            KeyHints { values: self.values.split_off(lower.len()), prefix: self.prefix.clone() };
        self.values.shrink_to_fit();
        self.update_prefix(lower, lower[0].key());
        other.update_prefix(upper, upper[0].key());
        other
    }

    /// Recomputes the common prefix of `versions` and `key`. If it has changed, resets the cached
    /// abbreviations, because they are the four bytes that follow the prefix.
    fn update_prefix(&mut self, versions: &[Version], key: &[u8]) {
        let shared_len =
            |version: &Version| version.key().iter().zip(key).take_while(|(a, b)| a == b).count();
        let len =
            versions.first().into_iter().chain(versions.last()).map(shared_len).min().unwrap_or(0);
        if self.values.is_empty() || len != self.prefix.len() {
            *self = KeyHints { values: vec![0; versions.len()], prefix: key[..len].into() };
        }
    }

    /// Returns the hint of `key`: the four bytes after the common prefix, padded with zeros. A
    /// greater key never has a smaller hint.
    fn hint_of(&self, key: &[u8]) -> u32 {
        let rest = &key[self.prefix.len()..];
        u32::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)))
    }
}
