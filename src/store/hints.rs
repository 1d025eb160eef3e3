//! Finds the place of a new key in a chunk of the order, mostly without loading other keys.
//!
//! Each comparison of two keys misses the cache. So a chunk into which keys are inserted remembers four bytes
//! of each: those after the prefix that all share. Keys that come in ascending order need none.

use super::Version;
use super::order::{GROWTH_KEYS, Key};

/// The hints of one chunk.
#[derive(Debug, Default)]
pub(super) struct Hints {
    /// For each key, a hint, or 0 until a search has loaded it. Empty before the first search.
    values: Vec<u32>,
    /// The start that all keys of the chunk have in common.
    prefix: Key,
}

impl Hints {
    /// Returns the position of a new key among `versions`. The caller must insert it there.
    pub(super) fn insert(&mut self, versions: &[Version], key: &[u8]) -> usize {
        if self.values.is_empty() || !key.starts_with(&self.prefix) {
            self.adapt(versions, key);
        }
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

    /// Keeps the hints of the `lower` part of a chunk, and returns those of the `upper` one.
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

    /// Takes the longest prefix of `versions` and `key`. Forgets the hints if it has changed.
    fn adapt(&mut self, versions: &[Version], key: &[u8]) {
        let shared = |it: &Version| it.key().iter().zip(key).take_while(|(a, b)| a == b).count();
        let len =
            versions.first().into_iter().chain(versions.last()).map(shared).min().unwrap_or(0);
        if self.values.is_empty() || len != self.prefix.len() {
            *self = Hints { values: vec![0; versions.len()], prefix: key[..len].into() };
        }
    }

    /// Returns a number that is not greater than that of any later key.
    fn of(&self, key: &[u8]) -> u32 {
        let rest = &key[self.prefix.len()..];
        u32::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)))
    }
}
