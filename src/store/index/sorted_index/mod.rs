//! The sorted index: keeps the newest version of every key in key order, for range reads and
//! counts.
//!
//! The versions are stored in chunks of a few hundred, each with its number of live (not deleted)
//! keys:
//!
//! ```text
//!   bound    chunk
//!   ""  -> [ a  b  d  f ]  4 live
//!   "g" -> [ g  h  k ]     2 live
//!   "m" -> [ m  q  z ]     3 live
//! ```
//!
//! A chunk is found by its *bound*, the lowest key that may belong to it. A *section* is a run of
//! adjacent chunks with its own totals. Counting the keys of a range takes one step for each chunk
//! or section that the range covers completely.
//!
//! A deleted key keeps a *tombstone*, a version without a value, in the index until the delete is
//! compacted, because reads at earlier revisions must still find the key. Each chunk flags its
//! tombstones, so that a read at the current revision skips them without loading them. A second map
//! lists only the chunks with live keys, so that such a read skips chunks of tombstones entirely.

mod chunk;
mod sections;

use std::collections::BTreeMap;
use std::ops::Bound;

use slab::Slab;
use smallvec::SmallVec;

use super::key_hints::KeyHints;
use super::prefetch;
use crate::store::version::Version;
use crate::types::Revision;
use chunk::IndexChunk;
use sections::IndexSection;

/// The maximum number of keys in a chunk. An insert moves half of them on average.
const MAX_CHUNK_KEYS: usize = 256;
/// Two adjacent chunks are merged if together they have at most this many keys. The margin keeps
/// the result from being split again soon.
const MAX_MERGED_KEYS: usize = MAX_CHUNK_KEYS / 2;
/// The number of keys by which the capacity of a full chunk grows.
pub(super) const GROWTH_KEYS: usize = 32;

/// An owned key that is stored inline if it is short.
pub(in crate::store) type SmallKey = SmallVec<u8, 16>;

/// The chunk number and the position at which a key was last found in the sorted index. The key may
/// have moved since, so the hint must be verified.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::store) struct PositionHint(u32);

impl PositionHint {
    fn chunk_and_position(self) -> (usize, usize) {
        (self.0 as usize / MAX_CHUNK_KEYS, self.0 as usize % MAX_CHUNK_KEYS)
    }
}

/// The newest version of every key, including tombstones, in key order.
#[derive(Debug)]
pub(in crate::store) struct SortedIndex {
    /// Maps a lower bound of each chunk's keys to the chunk's number. The first bound is the empty
    /// key.
    bounds: BTreeMap<SmallKey, usize>,
    /// The entries of `bounds` for the chunks that have at least one key that is not deleted. A
    /// read uses this map to jump over long runs of tombstones.
    live_bounds: BTreeMap<SmallKey, usize>,
    /// From this revision on, the chunks that are missing from `live_bounds` have held only deleted
    /// keys. A read at an earlier revision may need those keys, so it must use `bounds`.
    emptied_at: Revision,
    chunks: Slab<IndexChunk>,
    /// Maps the bound of each section's first chunk to the section's number. A section is a run of
    /// adjacent chunks.
    section_bounds: BTreeMap<SmallKey, usize>,
    sections: Slab<IndexSection>,
    /// The number of the chunk that received the last insert. Comparing it with that of the next
    /// insert updates `scatter`.
    last_insert_chunk: usize,
    /// A score for how randomly the recent inserts were spread over the chunks. If it is high
    /// during recovery, the store drops this index and sorts all keys at the end, which is faster.
    /// See [`scatter`](SortedIndex::scatter).
    scatter: usize,
}

impl Default for SortedIndex {
    fn default() -> SortedIndex {
        let mut chunks = Slab::new();
        let mut sections = Slab::new();
        let section = sections.insert(IndexSection { chunks: 1, ..IndexSection::default() });
        let chunk = chunks.insert(IndexChunk { section, ..IndexChunk::default() });
        SortedIndex {
            bounds: BTreeMap::from([(SmallKey::new(), chunk)]),
            live_bounds: BTreeMap::new(),
            emptied_at: Revision(0),
            chunks,
            section_bounds: BTreeMap::from([(SmallKey::new(), section)]),
            sections,
            last_insert_chunk: chunk,
            scatter: 0,
        }
    }
}

impl SortedIndex {
    /// Returns a score for how scattered the recent inserts were. It rises by one when a key goes
    /// to a different chunk than the previous key, and falls by one otherwise. Scattered inserts
    /// cause many cache misses, so a high score means that one bulk sort would be faster.
    pub(super) fn scatter(&self) -> usize {
        self.scatter
    }

    /// Inserts the version of a key that is not in the index yet.
    pub(in crate::store) fn insert(&mut self, version: Version) {
        let (bound, last) = self.bounds.last_key_value().expect("there is a last chunk");
        let is_last = **bound <= *version.key();
        let is_deleted = version.is_deleted();
        let added = usize::from(!is_deleted);
        let number = if is_last { *last } else { self.chunk_of(version.key()).1 };
        let is_near = std::mem::replace(&mut self.last_insert_chunk, number) == number;
        self.scatter = if is_near { self.scatter.saturating_sub(1) } else { self.scatter + 1 };

        let chunk = &mut self.chunks[number];
        // A snapshot has its keys in ascending order, so appending is common and needs no search.
        let position = match chunk.versions.last() {
            Some(last) if is_last && last.key() < version.key() => {
                chunk.hints = KeyHints::default();
                chunk.versions.len()
            }
            _ => chunk.hints.insert(&chunk.versions, version.key()),
        };
        if chunk.versions.len() == chunk.versions.capacity() {
            chunk.versions.reserve_exact(GROWTH_KEYS);
        }

        chunk.live_since = chunk.live_since.max(version.revision());
        chunk.last_put = chunk.last_put.max(version.revision());
        // `live_bounds` lists only chunks with a key that is not deleted. If this chunk has none so
        // far, remember the new key, to update that map after the insert.
        let in_non_live_chunk = (chunk.live == 0).then(|| version.clone());
        chunk.versions.insert(position, version);
        chunk.live += added;

        let section = &mut self.sections[chunk.section];
        section.keys += 1;
        section.live += added;
        section.live_since = section.live_since.max(chunk.live_since);

        if position < chunk.deleted.len() {
            chunk.deleted.insert(position, false);
        }
        if is_deleted {
            chunk.set_deleted(position, true);
        }

        if chunk.versions.len() > MAX_CHUNK_KEYS {
            let is_appended = is_last && position + 1 == chunk.versions.len();
            let (bound, upper) = chunk.split(is_appended);
            let lower = chunk.versions[0].clone();
            section.chunks += 1;
            self.bounds.insert(bound.clone(), self.chunks.insert(upper));
            self.update_live_bounds(lower.key());
            self.update_live_bounds(&bound);
            self.split_section_if_full(&bound);
        } else if let Some(version) = in_non_live_chunk {
            self.update_live_bounds(version.key());
        }
    }

    /// Appends sorted versions whose keys are greater than all keys in the index. The caller
    /// supplies each version's tombstone flag, and an upper bound `revision` on their revisions.
    /// Most versions then need not be dereferenced, which avoids a CPU cache miss for each.
    pub(in crate::store) fn append(
        &mut self,
        versions: impl Iterator<Item = (Version, bool)>,
        revision: Revision,
    ) {
        let mut versions = versions.peekable();
        while let Some((first, _)) = versions.peek() {
            let bound = SmallKey::from(first.key());
            let (last_bound, last) = self.bounds.last_key_value().expect("there is a last chunk");
            let last = &self.chunks[*last];
            let last_key = last.versions.last().map_or(&last_bound[..], Version::key);
            assert!(*last_key < *bound, "the keys follow all others");

            let chunk =
                IndexChunk::new(versions.by_ref().take(MAX_CHUNK_KEYS), revision, last.section);
            self.sections[chunk.section].add(&chunk);
            self.bounds.insert(bound.clone(), self.chunks.insert(chunk));
            self.update_live_bounds(&bound);
            self.split_section_if_full(&bound);
        }
    }

    /// Replaces `old` with a new version of the same key, and returns the key's position. Passing
    /// that position as `hint` to the next replacement avoids the search.
    pub(in crate::store) fn replace(
        &mut self,
        old: &Version,
        version: Version,
        hint: PositionHint,
    ) -> PositionHint {
        let was_live = !old.is_deleted();
        let is_live = !version.is_deleted();
        let (number, position) = self.find(old, hint);
        let chunk = &mut self.chunks[number];

        if !(is_live && was_live) {
            chunk.live_since = chunk.live_since.max(version.revision());
            chunk.set_deleted(position, !is_live);

            let changed = |live: usize| live + usize::from(is_live) - usize::from(was_live);
            let section = &mut self.sections[chunk.section];
            chunk.live = changed(chunk.live);
            section.live = changed(section.live);
            section.live_since = section.live_since.max(chunk.live_since);
        }

        chunk.last_put = chunk.last_put.max(version.revision());
        chunk.versions[position] = version;
        // `live_bounds` lists the chunks with a key that is not deleted. Update it if this write
        // deleted the chunk's last such key, or created its first.
        if chunk.live <= usize::from(!was_live) {
            self.update_live_bounds(old.key());
        }
        PositionHint((number * MAX_CHUNK_KEYS + position) as u32)
    }

    /// Adds the chunk containing `key` to `live_bounds` if any of its keys is not deleted.
    /// Otherwise removes it, so that reads jump over it.
    fn update_live_bounds(&mut self, key: &[u8]) {
        let (bound, number) = self.chunk_of(key);
        let bound = bound.clone();
        let chunk = &self.chunks[number];
        if chunk.live > 0 {
            self.live_bounds.insert(bound, number);
        } else {
            self.live_bounds.remove(&bound);
            self.emptied_at = self.emptied_at.max(chunk.live_since);
        }
    }

    /// Prefetches the chunk entry that replacing the key at this position will write.
    pub(in crate::store) fn prefetch(&self, hint: PositionHint) {
        if let Some(position) = self.at(hint) {
            prefetch::cache_line(position);
        }
    }

    fn at(&self, hint: PositionHint) -> Option<&Version> {
        let (number, position) = hint.chunk_and_position();
        self.chunks.get(number)?.versions.get(position)
    }

    /// Returns the number of the chunk that holds `version`, and its position in that chunk. Tries
    /// the hint first.
    fn find(&self, version: &Version, hint: PositionHint) -> (usize, usize) {
        let (number, position) = hint.chunk_and_position();
        if self.at(hint).is_some_and(|other| other.ptr_eq(version)) {
            return (number, position);
        }
        let (_, number) = self.chunk_of(version.key());
        // Scan for the pointer instead of a binary search by key, because loading each key would
        // miss the cache.
        let position = self.chunks[number].versions.iter().position(|other| other.ptr_eq(version));
        (number, position.expect("the key is in the store"))
    }

    /// Replaces the live versions `olds`, which must be in key order, with the corresponding
    /// tombstones in `deletes`.
    pub(in crate::store) fn delete_all(&mut self, olds: &[Version], deletes: Vec<Version>) {
        debug_assert_eq!(olds.len(), deletes.len(), "each version needs one tombstone");

        let mut pairs = olds.iter().zip(deletes).peekable();
        while let Some(&(first, _)) = pairs.peek() {
            let (_, number) = self.chunk_of(first.key());
            let chunk = &mut self.chunks[number];
            let live_before = chunk.live;
            for at in 0..chunk.versions.len() {
                if let Some((_, delete)) = pairs.next_if(|(old, _)| old.ptr_eq(&chunk.versions[at]))
                {
                    chunk.live -= 1;
                    chunk.live_since = delete.revision();
                    chunk.versions[at] = delete;
                    chunk.set_deleted(at, true);
                }
            }
            assert!(chunk.live < live_before, "the key is in the store");

            let section = &mut self.sections[chunk.section];
            section.live -= live_before - chunk.live;
            section.live_since = section.live_since.max(chunk.live_since);
            if chunk.live == 0 {
                self.update_live_bounds(first.key());
            }
        }
    }

    /// Removes a key whose newest version is a tombstone.
    pub(in crate::store) fn remove(&mut self, key: &[u8]) {
        let (_, number) = self.chunk_of(key);
        let chunk = &mut self.chunks[number];
        self.sections[chunk.section].keys -= 1;
        let position = chunk.position(key).expect("the key is in the store");

        debug_assert_eq!(chunk.deleted.get(position), Some(&true), "only tombstones are removed");
        chunk.versions.remove(position);
        chunk.deleted.remove(position);
        chunk.hints = KeyHints::default();

        if chunk.live == chunk.versions.len() {
            chunk.deleted = Vec::new();
        }
        if chunk.versions.capacity() > 4 * chunk.versions.len() + GROWTH_KEYS {
            chunk.versions.shrink_to_fit();
        }

        if chunk.versions.len() <= MAX_MERGED_KEYS / 2 {
            self.merge_around(key);
        }
    }

    /// Merges the chunk containing `key` with an adjacent chunk, if both are small. Without this, a
    /// queue workload that deletes most keys would leave each remaining key in a chunk of its own,
    /// which multiplies its memory and slows down every count.
    fn merge_around(&mut self, key: &[u8]) {
        let mut downwards =
            self.bounds.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).rev();
        let own = downwards.next();
        let previous = downwards.next();
        let next = self.bounds.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();

        // Try the pair with the previous chunk first, then the pair with the next one.
        let len = |number: &usize| self.chunks[*number].versions.len();
        let mut pairs = previous.zip(own).into_iter().chain(own.zip(next));
        let small = pairs.find(|((_, lower), (_, upper))| {
            len(upper) == 0 || len(lower) + len(upper) <= MAX_MERGED_KEYS
        });
        let Some(((_, &lower), (bound, &upper))) = small else { return };

        let bound = bound.clone();
        self.join_section(&bound, self.chunks[lower].section);
        self.bounds.remove(&bound);
        self.live_bounds.remove(&bound);
        let upper = self.chunks.remove(upper);
        self.sections[upper.section].chunks -= 1;
        self.chunks[lower].append(upper);
        self.update_live_bounds(key);
        self.split_section_if_full(key);
    }

    /// Returns the newest version of each key in `start..end`, including tombstones. An `end` of
    /// `None` means no upper bound.
    pub(in crate::store) fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_at(start, end, Revision(0))
    }

    /// Like [`range`](SortedIndex::range), but skips most keys that were deleted at or before
    /// `revision`. The last key of each visited chunk is always returned. A reader can only pause
    /// at a returned key, and could otherwise skip millions of tombstones without a pause.
    pub(in crate::store) fn range_at<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_put_since(start, end, revision, Revision(0))
    }

    /// Like [`range_at`](SortedIndex::range_at), but also skips most keys that were last put before
    /// revision `from`.
    pub(in crate::store) fn range_put_since<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
        from: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_skipping(start, end, revision, move |chunk| chunk.last_put < from)
    }

    /// Returns the newest versions in a range, but skips most keys that have not been put or
    /// deleted since revision `from`.
    pub(in crate::store) fn range_changed_since<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        from: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_skipping(start, end, Revision(0), move |chunk| {
            chunk.last_put.max(chunk.live_since) < from
        })
    }

    /// Like [`range_at`](SortedIndex::range_at), but skips each chunk for which `is_skipped` is
    /// true, except for its last key. A reader can only yield at a returned key, and could
    /// otherwise block the thread while it skips many chunks.
    fn range_skipping<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
        is_skipped: impl Fn(&IndexChunk) -> bool,
    ) -> impl Iterator<Item = &'a Version> {
        let mut chunks = self.chunks_of(start, end, revision).enumerate().peekable();
        let next_part = move || {
            let (number, (_, chunk)) = chunks.next()?;
            #[cfg(test)]
            crate::store::test_counters::count(1);

            // Only the first chunk can have keys before `start`, and only the last chunk keys at or
            // after `end`.
            let first = if number == 0 { chunk.lower_bound(start) } else { 0 };
            let after = match end {
                Some(end) if chunks.peek().is_none() => chunk.lower_bound_near(first, end),
                _ => chunk.versions.len(),
            };
            let first = if is_skipped(chunk) { first.max(after.saturating_sub(1)) } else { first };
            Some(chunk.versions_in(first..after, revision))
        };
        std::iter::from_fn(next_part).flatten()
    }

    /// Like [`range_at`](SortedIndex::range_at), but in descending key order.
    pub(in crate::store) fn range_backwards<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.chunks_of(start, end, revision).rev().flat_map(move |(_, chunk)| {
            #[cfg(test)]
            crate::store::test_counters::count(1);
            chunk.versions_in(chunk.between(start, end), revision).rev()
        })
    }

    /// Frees one chunk of an index that the store no longer uses. Freeing it all at once could
    /// block the thread. Returns false if no chunk is left.
    pub(in crate::store) fn free_some(&mut self) -> bool {
        self.live_bounds.pop_first();
        self.bounds.pop_first().map(|(_, number)| self.chunks.remove(number)).is_some()
    }

    /// Returns the chunks that overlap `start..end`, each with its lower bound. Chunks without a
    /// live key at `revision` may be omitted.
    fn chunks_of<'a>(
        &'a self,
        start: &[u8],
        end: Option<&[u8]>,
        revision: Revision,
    ) -> impl DoubleEndedIterator<Item = (&'a SmallKey, &'a IndexChunk)> + use<'a> {
        let (first, _) = self.chunk_of(start);
        let first = &first[..];
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(first)));
        let bounds = if revision >= self.emptied_at { &self.live_bounds } else { &self.bounds };
        let bounds = bounds.range::<[u8], _>((Bound::Included(first), end));
        bounds.map(|(bound, number)| (bound, &self.chunks[*number]))
    }

    /// Returns the lower bound and the number of the chunk to which `key` belongs, whether the key
    /// exists or not.
    fn chunk_of(&self, key: &[u8]) -> (&SmallKey, usize) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let last = self.bounds.range::<[u8], _>(upto).next_back();
        last.map(|(bound, number)| (bound, *number)).expect("the first bound is the empty key")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::store::VersionFields;
    use crate::store::work_meter::WorkMeter;

    fn key(number: u16) -> Vec<u8> {
        number.to_string().repeat(1 + usize::from(number % 7)).into_bytes()
    }

    fn version(key: &[u8], is_live: bool) -> Version {
        let value = is_live.then_some(&b"value"[..]);
        Version::new(&VersionFields { value, ..VersionFields::tombstone(key, Revision(1)) })
    }

    fn is_live(version: &Version) -> bool {
        !version.is_deleted()
    }

    #[test]
    fn keys_in_ascending_order_fill_their_chunks() {
        let mut order = SortedIndex::default();
        for number in 0..10_000u16 {
            order.insert(version(&number.to_be_bytes(), true));
        }
        assert_eq!(order.chunks.len(), 10_000usize.div_ceil(MAX_CHUNK_KEYS));
    }

    #[test]
    fn keys_in_descending_order_share_chunks() {
        let mut order = SortedIndex::default();
        // Fill the first chunk before the descending keys are inserted.
        let first = 0..MAX_CHUNK_KEYS as u16;
        for number in first.chain((1_000..10_000).rev()) {
            order.insert(version(&number.to_be_bytes(), true));
        }
        assert!(order.chunks.len() < 4 * 10_000 / MAX_CHUNK_KEYS, "{} chunks", order.chunks.len());
    }

    #[test]
    fn chunks_of_tombstones_are_visited_only_at_past_revisions_or_after_a_new_put() {
        let mut order = SortedIndex::default();
        let olds: Vec<_> =
            (0..2_000u16).map(|number| version(&number.to_be_bytes(), true)).collect();
        olds.iter().for_each(|old| order.insert(old.clone()));
        let delete =
            |old: &Version| Version::new(&VersionFields::tombstone(old.key(), Revision(2)));
        let deletes: Vec<_> = olds.iter().map(delete).collect();
        order.delete_all(&olds, deletes.clone());
        let at = |order: &SortedIndex, at| order.range_at(b"", None, Revision(at)).count();
        assert_eq!((at(&order, 1), at(&order, 2)), (2_000, 0));

        let live = |order: &SortedIndex| {
            order.range_at(b"", None, Revision(2)).filter(|it| is_live(it)).count()
        };
        order.replace(&deletes[700], olds[700].clone(), PositionHint::default());
        assert_eq!(live(&order), 1);
        // This insert splits a full chunk that holds only tombstones.
        order.insert(version(&[0, 9, 9], true));
        order.insert(version(&[9], true));
        assert_eq!((live(&order), order.live_bounds.len()), (3, 3));
        order.replace(&olds[700], deletes[700].clone(), PositionHint::default());
        assert_eq!((live(&order), order.live_bounds.len()), (2, 2));
    }

    #[test]
    fn remaining_keys_share_chunks_and_are_counted_at_each_revision() {
        const KEYS: u32 = 1 << 14;
        // Each step is odd, so its multiples cover all keys: in ascending, descending and scattered
        // order.
        for step in [1, KEYS - 1, 7_919] {
            let mut order = SortedIndex::default();
            let olds = Vec::from_iter((0..KEYS).map(|number| version(&number.to_be_bytes(), true)));
            olds.iter().for_each(|old| order.insert(old.clone()));
            let mut delete = |number: u32, revision| {
                let old = &olds[number as usize];
                order.replace(
                    old,
                    Version::new(&VersionFields::tombstone(old.key(), revision)),
                    PositionHint::default(),
                );
            };

            let done = (0..KEYS).map(|round| round * step % KEYS).filter(|number| number % 32 > 0);
            done.clone().for_each(|number| delete(number, Revision(2)));
            (1_024..2_048).step_by(32).for_each(|number| delete(number, Revision(3)));
            done.for_each(|number| order.remove(&number.to_be_bytes()));
            assert!(order.chunks.len() <= 16, "step {step}: {} chunks", order.chunks.len());

            for (revision, expected) in [(Revision(2), 512), (Revision(3), 480)] {
                let was_live =
                    |version: &Version| is_live(version) || version.revision() > revision;
                let (count, _) =
                    order.count((b"", None), revision, was_live, u64::MAX, &WorkMeter::default());
                let listed =
                    order.range_at(b"", None, revision).filter(|version| was_live(version));
                assert_eq!((count, listed.count()), (expected, expected), "step {step}");
            }
        }
    }

    proptest! {
        #[test]
        fn the_index_behaves_like_a_sorted_map(
            steps in proptest::collection::vec((0u16..2_000, 0u8..4), 0..4_000),
            ranges in proptest::collection::vec((0u16..2_000, proptest::option::of(0u16..2_000)), 8),
        ) {
            let mut order = SortedIndex::default();
            let mut places: BTreeMap<Vec<u8>, PositionHint> = BTreeMap::new();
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
                    Some(old) => {
                        let hint = places.entry(new.key().to_vec()).or_default();
                        *hint = order.replace(old, new.clone(), *hint);
                    }
                }
                model.insert(key, new);
            }
            let live: usize = order.sections.iter().map(|(_, section)| section.live).sum();
            prop_assert_eq!(live, model.values().filter(|version| is_live(version)).count());
            for (start, end) in ranges {
                let start = key(start);
                let end = end.map(key);
                let is_inside = |key: &[u8]| key >= &start[..] && end.as_ref().is_none_or(|end| key < &end[..]);
                let inside = model.iter().filter(|(key, _)| is_inside(key));
                let found = order.range(&start, end.as_deref());
                prop_assert!(found.eq(inside.clone().map(|(_, version)| version)));
                let present = order.range_at(&start, end.as_deref(), Revision(1)).filter(|it| is_live(it));
                prop_assert!(present.eq(inside.clone().map(|(_, version)| version).filter(|it| is_live(it))));
                let backwards = order.range_backwards(&start, end.as_deref(), Revision(1)).filter(|it| is_live(it));
                prop_assert!(backwards.eq(inside.clone().rev().map(|(_, version)| version).filter(|it| is_live(it))));
                let (count, _) =
                    order.count((&start, end.as_deref()), Revision(1), is_live, u64::MAX, &WorkMeter::default());
                let all = order.count_with_tombstones(&start, end.as_deref(), &WorkMeter::default());
                prop_assert_eq!(all, inside.clone().count());
                prop_assert_eq!(count, inside.filter(|(_, version)| is_live(version)).count());
            }
        }
    }
}
