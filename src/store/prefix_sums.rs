//! Sums the keys and values below a few prefixes, for their quotas.
//!
//! The sums follow every version that enters or leaves the present, also while a snapshot loads. So they are in no
//! format, and apply never reads them. Without prefixes, a write pays one comparison for them.

use super::{Store, Version};

/// The sums, in ascending order of their prefixes.
#[derive(Debug, Default)]
pub(super) struct PrefixSums(Vec<Sum>);

#[derive(Debug)]
struct Sum {
    prefix: Box<[u8]>,
    /// The position of the longest other prefix with which this one begins.
    outer: Option<usize>,
    bytes: usize,
}

impl PrefixSums {
    /// Counts a version that has a value.
    #[inline]
    pub(super) fn add(&mut self, version: &Version) {
        if !self.0.is_empty() {
            self.update(version.key(), |bytes| bytes + version.payload_bytes());
        }
    }

    /// Reverses [`add`](PrefixSums::add).
    #[inline]
    pub(super) fn subtract(&mut self, version: &Version) {
        if !self.0.is_empty() {
            self.update(version.key(), |bytes| bytes - version.payload_bytes());
        }
    }

    /// Sets all sums to zero, and keeps the prefixes.
    pub(super) fn clear(&mut self) {
        self.0.iter_mut().for_each(|sum| sum.bytes = 0);
    }

    /// Returns the positions of all prefixes of a key, the longest first.
    pub(super) fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> + use<'_> {
        std::iter::successors(self.longest(key), |at| self.0[*at].outer)
    }

    fn update(&mut self, key: &[u8], change: impl Fn(usize) -> usize) {
        let mut next = self.longest(key);
        while let Some(at) = next {
            let sum = &mut self.0[at];
            sum.bytes = change(sum.bytes);
            next = sum.outer;
        }
    }

    /// Returns the position of the longest prefix of a key.
    ///
    /// All that sorts between a prefix and a key with that prefix has it too. So each prefix of the key is the last
    /// one up to the key, or one of its outer ones.
    fn longest(&self, key: &[u8]) -> Option<usize> {
        let last = self.0.partition_point(|sum| *sum.prefix <= *key).checked_sub(1);
        let mut candidates = std::iter::successors(last, |at| self.0[*at].outer);
        candidates.find(|at| key.starts_with(&self.0[*at].prefix))
    }
}

impl Store {
    /// Returns the empty store with a sum for each of these prefixes.
    ///
    /// # Panics
    /// When the store has keys, or the prefixes are not in ascending order.
    #[must_use]
    pub fn summing<'a>(mut self, prefixes: impl Iterator<Item = &'a [u8]>) -> Store {
        assert!(self.is_empty(), "a sum begins before the first key");
        let sums = &mut self.sizes.prefixes;
        for prefix in prefixes {
            assert!(sums.0.last().is_none_or(|last| *last.prefix < *prefix), "prefixes ascend");
            let outer = sums.longest(prefix);
            sums.0.push(Sum { prefix: prefix.into(), outer, bytes: 0 });
        }
        self
    }

    /// Returns the size of the keys and values below the prefix at this position.
    #[must_use]
    pub fn prefix_bytes(&self, position: usize) -> usize {
        self.sizes.prefixes.0[position].bytes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::types::{Command, Format};

    fn any_key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(255)], 1..5)
    }

    proptest! {
        #[test]
        fn each_sum_is_a_plain_count_of_its_keys(
            prefixes in proptest::collection::btree_set(any_key(), 0..12),
            writes in proptest::collection::vec((any_key(), proptest::option::of(0..9_usize)), 0..60),
        ) {
            let mut store = Store::new(1, false, 8).summing(prefixes.iter().map(Vec::as_slice));
            store.apply(&Command::Upgrade(Format::LATEST));
            for (key, value_bytes) in writes.clone() {
                store.apply(&match value_bytes {
                    Some(bytes) => Command::Set { key: key.into(), value: vec![0; bytes].into() },
                    None => Command::Delete { key: key.into() },
                });
            }

            let keys = BTreeSet::from_iter(writes.iter().map(|(key, _)| key));
            for (position, prefix) in prefixes.iter().enumerate() {
                let below = keys.iter().filter(|key| key.starts_with(prefix));
                let counted: usize = below.filter_map(|key| store.get(key)).map(Version::payload_bytes).sum();
                prop_assert_eq!(store.prefix_bytes(position), counted);
            }

            drop(store.clear());
            prop_assert!((0..prefixes.len()).all(|position| store.prefix_bytes(position) == 0));
        }
    }
}
