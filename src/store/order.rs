//! Keeps the newest versions in the order of their keys, in chunks that know how many have a value.
//!
//! ```text
//!   ""  -> [ a  b  d  f ]  4 live        Counting the keys of a range takes a step for each chunk,
//!   "g" -> [ g  h  k ]     2 live        not for each key.
//!   "m" -> [ m  q  z ]     3 live
//! ```
//!
//! A deleted key stays until its delete is compacted, because earlier revisions still have it.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;

use smallvec::SmallVec;

use super::version::Version;
use crate::types::Revision;

/// The most keys in a chunk. Inserting a key moves half of them on average.
const MAX_CHUNK_KEYS: usize = 256;
/// The number of keys by which the memory of a chunk grows.
const GROWTH_KEYS: usize = 32;

/// A key. Short ones need no allocation.
pub(super) type Key = SmallVec<[u8; 16]>;

/// A part of the sorted versions.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    versions: Vec<Version>,
    /// The number of versions that have a value.
    live: usize,
    /// No key was created or deleted after this revision, so `live` holds from it on.
    counted_from: Revision,
}

/// The newest versions of all keys, in the order of the keys.
#[derive(Debug)]
pub(super) struct Order {
    /// By a lower bound of their keys. The first bound is the empty key.
    chunks: BTreeMap<Key, Chunk>,
    /// The number of keys that have a value.
    live: usize,
}

impl Order {
    pub(super) fn new() -> Order {
        Order { chunks: BTreeMap::from([(Key::new(), Chunk::default())]), live: 0 }
    }

    /// Returns the number of keys that have a value.
    pub(super) fn live(&self) -> usize {
        self.live
    }

    /// Adds the first version of a key.
    pub(super) fn insert(&mut self, version: Version) {
        let is_last =
            self.chunks.last_key_value().is_some_and(|(bound, _)| **bound <= *version.key());
        let added = usize::from(!version.is_deleted());
        let chunk = match is_last {
            true => self.chunks.last_entry().expect("there is a last chunk").into_mut(),
            false => self.chunk_mut(version.key()),
        };
        // A snapshot has its keys in ascending order.
        let position = match chunk.versions.last() {
            Some(last) if is_last && last.key() < version.key() => chunk.versions.len(),
            _ => chunk.position(version.key()).expect_err("the key is new"),
        };
        if chunk.versions.len() == chunk.versions.capacity() {
            chunk.versions.reserve_exact(GROWTH_KEYS);
        }
        chunk.counted_from = chunk.counted_from.max(version.revision());
        chunk.versions.insert(position, version);
        chunk.live += added;
        if chunk.versions.len() > MAX_CHUNK_KEYS {
            let is_appended = is_last && position + 1 == chunk.versions.len();
            let (bound, upper) = chunk.split(is_appended);
            self.chunks.insert(bound, upper);
        }
        self.live += added;
    }

    /// Replaces the version of a key.
    pub(super) fn replace(&mut self, old: &Version, version: Version) {
        let (was_live, is_live) = (!old.is_deleted(), !version.is_deleted());
        let chunk = self.chunk_mut(version.key());
        // Comparing keys would load versions from all over the memory.
        let position = chunk.versions.iter().position(|other| other.is(old));
        let position = position.expect("the key is in the store");
        if is_live != was_live {
            chunk.counted_from = chunk.counted_from.max(version.revision());
        }
        chunk.versions[position] = version;
        let changed = |live: usize| live + usize::from(is_live) - usize::from(was_live);
        chunk.live = changed(chunk.live);
        self.live = changed(self.live);
    }

    /// Replaces versions that have a value, in the order of their keys, with their deletes.
    pub(super) fn delete_all(&mut self, olds: &[Version], deletes: Vec<Version>) {
        self.live -= olds.len();
        let mut pairs = olds.iter().zip(deletes).peekable();
        while let Some((first, _)) = pairs.peek() {
            let chunk = self.chunk_mut(first.key());
            let live = chunk.live;
            for version in &mut chunk.versions {
                if let Some((_, delete)) = pairs.next_if(|(old, _)| old.is(version)) {
                    (chunk.live, chunk.counted_from) = (chunk.live - 1, delete.revision());
                    *version = delete;
                }
            }
            assert!(chunk.live < live, "the key is in the store");
        }
    }

    /// Removes a key that has no value.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let chunk = self.chunk_mut(key);
        let position = chunk.position(key).expect("the key is in the store");
        chunk.versions.remove(position);
        if chunk.versions.capacity() > 4 * chunk.versions.len() + GROWTH_KEYS {
            chunk.versions.shrink_to_fit();
        }
        if chunk.versions.is_empty() {
            let bound = self.chunk_of(key).clone();
            if !bound.is_empty() {
                self.chunks.remove(&bound);
            }
        }
    }

    /// Returns the versions of the keys from `start` on that are before `end`, if there is one.
    pub(super) fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a Version> {
        versions_of(self.chunks_of(start, end).map(|(_, chunk)| chunk), start, end)
    }

    /// Returns the same, without chunks in which no key has had a value since `revision`.
    pub(super) fn range_at<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        let chunks = self.chunks_of(start, end).map(|(_, chunk)| chunk);
        versions_of(
            chunks.filter(move |chunk| chunk.live > 0 || chunk.counted_from > revision),
            start,
            end,
        )
    }

    /// Counts the keys from `start` on, and before `end`, that had a value at `revision`. Calls
    /// `was_live` for the keys of chunks that have changed since. After about `max_keys` of those,
    /// it stops, and also returns the key at which to continue.
    pub(super) fn count(
        &self,
        (start, end): (&[u8], Option<&[u8]>),
        revision: Revision,
        was_live: impl Fn(&Version) -> bool,
        max_keys: usize,
    ) -> (usize, Option<&[u8]>) {
        let mut chunks = self.chunks_of(start, end).enumerate().peekable();
        let (mut count, mut visited) = (0, 0);
        while let Some((number, (bound, chunk))) = chunks.next() {
            if visited > max_keys {
                return (count, Some(bound));
            }
            let is_inside = number > 0 && chunks.peek().is_some();
            let versions = if is_inside { &chunk.versions } else { chunk.between(start, end) };
            count += if chunk.counted_from > revision {
                visited += versions.len();
                versions.iter().filter(|version| was_live(version)).count()
            } else {
                chunk.count_live(versions)
            };
        }
        (count, None)
    }

    /// Removes all keys. Returns their chunks.
    pub(super) fn clear(&mut self) -> BTreeMap<Key, Chunk> {
        std::mem::replace(self, Order::new()).chunks
    }

    /// Returns the chunks that have or would have the keys from `start` on, and before `end`.
    fn chunks_of(&self, start: &[u8], end: Option<&[u8]>) -> btree_map::Range<'_, Key, Chunk> {
        let first = &self.chunk_of(start)[..];
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(first)));
        self.chunks.range::<[u8], _>((Bound::Included(first), end))
    }

    /// Returns the bound of the chunk that has or would have a key.
    fn chunk_of(&self, key: &[u8]) -> &Key {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let last = self.chunks.range::<[u8], _>(upto).next_back();
        last.expect("the first bound is the empty key").0
    }

    fn chunk_mut(&mut self, key: &[u8]) -> &mut Chunk {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let last = self.chunks.range_mut::<[u8], _>(upto).next_back();
        last.expect("the first bound is the empty key").1
    }
}

/// Returns the versions of chunks whose keys are from `start` on, and before `end`.
fn versions_of<'a>(
    chunks: impl Iterator<Item = &'a Chunk>,
    start: &'a [u8],
    end: Option<&'a [u8]>,
) -> impl Iterator<Item = &'a Version> {
    // Only the first chunk may have earlier keys.
    let mut start = Some(start);
    let versions = chunks.flat_map(move |chunk| {
        let first = start.take().map_or(0, |start| chunk.first_from(start));
        &chunk.versions[first..]
    });
    versions.take_while(move |version| end.is_none_or(|end| version.key() < end))
}

impl Chunk {
    /// Moves the upper half of the versions to a new chunk, or only the last one if that was appended
    /// to the last chunk: keys that come in ascending order then fill their chunks.
    fn split(&mut self, is_appended: bool) -> (Key, Chunk) {
        let count = self.versions.len();
        let middle = if is_appended { count - 1 } else { count / 2 };
        let live = self.count_live(&self.versions[middle..]);
        self.live -= live;
        let versions = self.versions.split_off(middle);
        self.versions.shrink_to(middle.next_multiple_of(GROWTH_KEYS));
        (
            Key::from_slice(versions[0].key()),
            Chunk { versions, live, counted_from: self.counted_from },
        )
    }

    /// Returns the versions of the keys from `start` on, and before `end`.
    fn between(&self, start: &[u8], end: Option<&[u8]>) -> &[Version] {
        let to = end.map_or(self.versions.len(), |end| self.first_from(end));
        self.versions.get(self.first_from(start)..to).unwrap_or_default()
    }

    /// Counts the versions with a value in a part of this chunk.
    fn count_live(&self, part: &[Version]) -> usize {
        if self.live == self.versions.len() || part.len() == self.versions.len() {
            return self.live.min(part.len());
        }
        part.iter().filter(|version| !version.is_deleted()).count()
    }

    /// Returns the position of the first key that is not before `key`.
    fn first_from(&self, key: &[u8]) -> usize {
        self.versions.partition_point(|version| version.key() < key)
    }

    fn position(&self, key: &[u8]) -> Result<usize, usize> {
        self.versions.binary_search_by(|version| version.key().cmp(key))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::Item;
    use super::*;

    fn key(number: u16) -> Vec<u8> {
        number.to_string().repeat(1 + usize::from(number % 7)).into_bytes()
    }

    fn version(key: &[u8], is_live: bool) -> Version {
        let value = is_live.then_some(&b"value"[..]);
        Version::new(&Item { value, ..Item::deleted(key, Revision(1)) })
    }

    fn is_live(version: &Version) -> bool {
        !version.is_deleted()
    }

    #[test]
    fn keys_in_ascending_order_fill_their_chunks() {
        let mut order = Order::new();
        for number in 0..10_000u16 {
            order.insert(version(&number.to_be_bytes(), true));
        }
        assert_eq!(order.chunks.len(), 10_000usize.div_ceil(MAX_CHUNK_KEYS));
    }

    #[test]
    fn keys_in_descending_order_share_chunks() {
        let mut order = Order::new();
        // The first chunk is full when the others come.
        let first = 0..MAX_CHUNK_KEYS as u16;
        for number in first.chain((1_000..10_000).rev()) {
            order.insert(version(&number.to_be_bytes(), true));
        }
        assert!(order.chunks.len() < 4 * 10_000 / MAX_CHUNK_KEYS, "{} chunks", order.chunks.len());
    }

    proptest! {
        #[test]
        fn an_order_is_a_sorted_map(
            steps in proptest::collection::vec((0u16..2_000, 0u8..4), 0..4_000),
            ranges in proptest::collection::vec((0u16..2_000, proptest::option::of(0u16..2_000)), 8),
        ) {
            let mut order = Order::new();
            let mut model: BTreeMap<Vec<u8>, Version> = BTreeMap::new();
            for (number, step) in steps {
                let key = key(number);
                let new = version(&key, step != 0);
                match model.get(&key) {
                    None if step == 0 => continue,
                    None => order.insert(new.clone()),
                    Some(old) if old.is_deleted() && step == 1 => {
                        order.remove(&key);
                        model.remove(&key);
                        continue;
                    }
                    Some(old) => order.replace(old, new.clone()),
                }
                model.insert(key, new);
            }
            prop_assert_eq!(order.live(), model.values().filter(|version| is_live(version)).count());
            for (start, end) in ranges {
                let (start, end) = (key(start), end.map(key));
                let is_inside = |key: &[u8]| key >= &start[..] && end.as_ref().is_none_or(|end| key < &end[..]);
                let inside = model.iter().filter(|(key, _)| is_inside(key));
                let found = order.range(&start, end.as_deref());
                prop_assert!(found.eq(inside.clone().map(|(_, version)| version)));
                let (count, _) = order.count((&start, end.as_deref()), Revision(1), is_live, 0);
                prop_assert_eq!(count, inside.filter(|(_, version)| is_live(version)).count());
            }
        }
    }
}
