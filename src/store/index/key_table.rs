//! A hash table that is split into many independent segments, so that growing it never rehashes
//! more than a small part.
//!
//! ```text
//!  key --foldhash--> hash --its middle bits--> segment --its other bits--> element
//! ```
//!
//! Growing a single table of seven million keys would block the store's thread for seconds.

use std::hash::BuildHasher;
use std::hint::black_box;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use super::prefetch::{self, PREFETCH_KEYS, PrefetchBatch};
use crate::store::StoreGarbage;
use crate::store::version::{StateHash, Version};

/// The number of segments. It is small enough for their headers to stay in the CPU cache, and large
/// enough that a segment grows in a fraction of a millisecond with ten million keys.
const SEGMENTS: usize = 2 << 10;
/// The number of consecutive hash buckets that `prefetch_vacancies` tries in order to find an
/// occupied one. It prefetches that bucket in place of a nearby empty one, whose address hashbrown
/// does not expose. A table is usually over 40% full, so this many mostly suffice.
const NEARBY_BUCKETS: usize = 4;

/// The hash of a key. It is valid for all tables that have the same seed.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct KeyHash(u64);

/// An element that contains its own key, and can be stored in a [`KeyTable`].
pub trait HasKey {
    /// Returns the key, which must not change while the element is in a table.
    fn key(&self) -> &[u8];
}

/// A segmented hash table of elements that contain their own keys.
#[derive(Debug)]
pub struct KeyTable<T> {
    segments: Box<[HashTable<T>; SEGMENTS]>,
    hasher: FixedState,
}

impl HasKey for Version {
    fn key(&self) -> &[u8] {
        Version::key(self)
    }
}

impl<T: HasKey> KeyTable<T> {
    /// Creates an empty table. `hash_seed` affects only the memory layout. It should be unknown to
    /// clients, so that they cannot provoke collisions.
    #[must_use]
    pub fn new(hash_seed: u64) -> KeyTable<T> {
        let segments = Box::new([const { HashTable::new() }; SEGMENTS]);
        KeyTable { segments, hasher: FixedState::with_seed(hash_seed) }
    }

    /// Returns the element with this key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&T> {
        let KeyHash(hash) = self.hash(key);
        #[cfg(test)]
        crate::store::test_counters::access(|counts, _| counts.lookups += 1);
        self.segments[segment_of(hash)].find(hash, |element| element.key() == key)
    }

    /// Returns the number of elements.
    pub(in crate::store) fn len(&self) -> usize {
        self.segments.iter().map(HashTable::len).sum()
    }

    /// Returns all elements, in an order that is unrelated to key order.
    pub(in crate::store) fn iter(&self) -> impl Iterator<Item = &T> {
        self.segments.iter().flatten()
    }

    /// Returns the elements of segment `number`, or `None` if there is no such segment.
    pub(in crate::store) fn segment(
        &self,
        number: usize,
    ) -> Option<impl ExactSizeIterator<Item = &T>> {
        self.segments.get(number).map(HashTable::iter)
    }

    pub(in crate::store) fn hash(&self, key: &[u8]) -> KeyHash {
        #[cfg(test)]
        crate::store::test_counters::access(|counts, _| counts.hashes += 1);
        KeyHash(self.hasher.hash_one(key))
    }

    /// Returns the hashes of the first [`PREFETCH_KEYS`] keys.
    pub(super) fn hash_batch<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> PrefetchBatch<KeyHash> {
        keys.take(PREFETCH_KEYS).map(|key| self.hash(key)).collect()
    }

    /// Returns the likely element for each hash, and prefetches its bucket. Keys are not compared,
    /// because that would load them, so a few elements may belong to other keys.
    pub(in crate::store) fn candidates(&self, hashes: &[KeyHash]) -> PrefetchBatch<&T> {
        let candidate =
            |&KeyHash(hash): &KeyHash| self.segments[segment_of(hash)].find(hash, |_| true);
        hashes
            .iter()
            .filter_map(candidate)
            .inspect(|element| prefetch::cache_line::<T>(*element))
            .collect()
    }

    /// Prefetches the buckets into which new elements with these hashes will be inserted. hashbrown
    /// exposes only the addresses of occupied buckets, so this prefetches a nearby one, which is
    /// usually in the same cache line.
    pub(super) fn prefetch_vacancies(&self, hashes: &[KeyHash]) {
        for &KeyHash(hash) in hashes {
            let segment = &self.segments[segment_of(hash)];
            let first = hash as usize & segment.num_buckets().saturating_sub(1);
            if let Some(nearby) =
                (first..first + NEARBY_BUCKETS).find_map(|at| segment.get_bucket(at))
            {
                prefetch::cache_line::<T>(nearby);
            }
        }
    }

    pub(in crate::store) fn get_mut(&mut self, hash: KeyHash, key: &[u8]) -> Option<&mut T> {
        let hash = self.checked_hash(hash, key);
        self.segments[segment_of(hash)].find_mut(hash, |element| element.key() == key)
    }

    /// Inserts an element, and returns the previous element with the same key.
    pub(in crate::store) fn insert(&mut self, hash: KeyHash, element: T) -> Option<T> {
        replace_entry(self.entry(hash, element.key()), element)
    }

    pub(in crate::store) fn entry(&mut self, hash: KeyHash, key: &[u8]) -> Entry<'_, T> {
        let hash = self.checked_hash(hash, key);
        let rehash = |other: &T| self.hasher.hash_one(other.key());
        let segment = &mut self.segments[segment_of(hash)];
        if segment.len() == segment.capacity() {
            // The segment may grow and rehash all its keys. Load them in a tight loop first, so
            // that their cache misses overlap.
            touch(segment.iter());
        }
        segment.entry(hash, |other| other.key() == key, rehash)
    }

    /// Reserves capacity for a total of `elements` elements. Only empty segments are resized, so
    /// nothing is rehashed.
    pub(in crate::store) fn reserve(&mut self, elements: usize) {
        let per_segment = elements / self.segments.len();
        if per_segment > 1 {
            let small = self
                .segments
                .iter_mut()
                .filter(|segment| segment.is_empty() && segment.capacity() < per_segment);
            small.for_each(|segment| *segment = HashTable::with_capacity(per_segment));
        }
    }

    pub(in crate::store) fn remove(&mut self, hash: KeyHash, key: &[u8]) -> Option<T> {
        let hash = self.checked_hash(hash, key);
        let segment = &mut self.segments[segment_of(hash)];
        let (removed, _) = segment.find_entry(hash, |element| element.key() == key).ok()?.remove();

        // Shrink this part of the table if it is mostly empty, to return its memory. Judge that by
        // the bucket count and not by `capacity`: hashbrown lowers the capacity for each marker
        // that a removed entry leaves, so a large, emptied table can report a small one.
        if segment.num_buckets() > 4 * (segment.len() + 2) {
            segment.shrink_to(segment.len() * 3 / 2, |other| self.hasher.hash_one(other.key()));
        }
        Some(removed)
    }

    /// Removes all elements. Returns the non-empty segments, so that the caller can free them one
    /// by one.
    pub(in crate::store) fn take_segments(&mut self) -> Vec<HashTable<T>> {
        let filled = self.segments.iter_mut().filter(|segment| !segment.is_empty());
        filled.map(std::mem::take).collect()
    }

    /// Unwraps a precomputed hash. Debug builds verify that it belongs to `key`.
    fn checked_hash(&self, KeyHash(hash): KeyHash, key: &[u8]) -> u64 {
        debug_assert_eq!(hash, self.hasher.hash_one(key), "the hash is that of the key");
        #[cfg(test)]
        crate::store::test_counters::access(|counts, _| counts.lookups += 1);
        hash
    }
}

impl KeyTable<Version> {
    /// Prefetches the memory for looking up the first [`PREFETCH_KEYS`] of `keys`.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.candidates(&self.hash_batch(keys)).iter().for_each(|version| version.prefetch());
    }

    /// Applies a new version from the store to this table, which is a worker thread's copy of a
    /// part of the keys. A tombstone removes the key, because such copies keep no history.
    pub fn apply_change(&mut self, version: Version) {
        let hash = self.hash(version.key());
        match version.is_deleted() {
            true => drop(self.remove(hash, version.key())),
            false => drop(self.insert(hash, version)),
        }
    }

    /// Removes all versions, and returns them to be freed incrementally.
    pub fn clear(&mut self) -> StoreGarbage {
        StoreGarbage { newest: self.take_segments(), ..StoreGarbage::default() }
    }

    /// Returns the hash of all live keys and their values. It reads every byte, so it is slow.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        let versions = self.iter().filter(|version| !version.is_deleted());
        versions.map(Version::state_hash).sum()
    }
}

/// Stores `element` in a table entry, and returns the element that was there before.
pub(in crate::store) fn replace_entry<T>(entry: Entry<'_, T>, element: T) -> Option<T> {
    match entry {
        Entry::Occupied(mut occupied) => Some(std::mem::replace(occupied.get_mut(), element)),
        Entry::Vacant(vacant) => {
            vacant.insert(element);
            None
        }
    }
}

/// Reads the key of each element, to bring it into the CPU cache.
fn touch<'a, T: HasKey + 'a>(elements: impl Iterator<Item = &'a T>) {
    black_box(elements.map(|element| element.key().len()).sum::<usize>());
}

/// Selects a segment by the middle bits of the hash, because hashbrown uses the lowest and the
/// highest bits within the segment.
fn segment_of(hash: u64) -> usize {
    (hash >> 40) as usize % SEGMENTS
}

#[cfg(test)]
mod tests {
    use super::*;

    impl HasKey for [u8; 4] {
        fn key(&self) -> &[u8] {
            self
        }
    }

    #[test]
    fn a_segment_that_was_full_shrinks_as_its_keys_are_removed() {
        let mut table = KeyTable::new(1);
        let is_in_first = |key: &[u8; 4]| segment_of(table.hasher.hash_one(key.key())) == 0;
        let keys = Vec::from_iter((0..).map(u32::to_be_bytes).filter(is_in_first).take(220));
        keys.iter().for_each(|key| _ = table.insert(table.hash(key), *key));
        assert_eq!(table.segments[0].num_buckets(), 256);

        keys[20..].iter().for_each(|key| _ = table.remove(table.hash(key), key));
        assert_eq!(table.segments[0].num_buckets(), 64);
        assert!(keys[..20].iter().all(|key| table.get(key).is_some()));
    }
}
