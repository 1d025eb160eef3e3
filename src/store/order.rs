//! Keeps the newest versions in the order of their keys, in chunks that know how many have a value.
//!
//! ```text
//!   ""  -> [ a  b  d  f ]  4 live        A count passes a chunk in one step, and a whole run of
//!   "g" -> [ g  h  k ]     2 live        chunks too (`sections`).
//!   "m" -> [ m  q  z ]     3 live
//! ```
//!
//! A deleted key stays until its delete is compacted, because earlier revisions still have it. A chunk
//! marks such keys, so that a read of the present passes them without loading them. Chunks with no other
//! keys are missing from a second index, so that such a read does not visit them at all.

mod chunk;
mod sections;

use std::collections::BTreeMap;
use std::ops::Bound;

use slab::Slab;
use smallvec::SmallVec;

use super::hints::Hints;
use super::prefetch;
use super::version::Version;
use crate::types::Revision;
use chunk::Chunk;
use sections::Section;

/// The most keys in a chunk. Inserting a key moves half of them on average.
const MAX_CHUNK_KEYS: usize = 256;
/// The most keys in a chunk that was merged from two. It is far from the next split.
const MERGED_KEYS: usize = MAX_CHUNK_KEYS / 2;
/// The number of keys by which the memory of a chunk grows.
pub(super) const GROWTH_KEYS: usize = 32;

/// A key. Short ones need no allocation.
pub(super) type Key = SmallVec<u8, 16>;

/// The chunk and position at which a key was last seen. It may have moved since.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Place(u32);

impl Place {
    fn parts(self) -> (usize, usize) {
        (self.0 as usize / MAX_CHUNK_KEYS, self.0 as usize % MAX_CHUNK_KEYS)
    }
}

/// The newest versions of all keys, in the order of the keys.
#[derive(Debug)]
pub(super) struct Order {
    /// The number of each chunk, by a lower bound of its keys. The first bound is the empty key.
    bounds: BTreeMap<Key, usize>,
    /// The same for the chunks in which a key has a value.
    live_bounds: BTreeMap<Key, usize>,
    /// No key of the other chunks has had a value from this revision on.
    emptied_at: Revision,
    chunks: Slab<Chunk>,
    /// The number of each section, by the bound of its first chunk.
    section_bounds: BTreeMap<Key, usize>,
    sections: Slab<Section>,
    /// The chunk that took the last new key.
    last_filled: usize,
    /// See [`scatter`](Order::scatter).
    scatter: usize,
}

impl Default for Order {
    fn default() -> Order {
        let mut chunks = Slab::new();
        let mut sections = Slab::new();
        let section = sections.insert(Section { chunks: 1, ..Section::default() });
        let chunk = chunks.insert(Chunk { section, ..Chunk::default() });
        Order {
            bounds: BTreeMap::from([(Key::new(), chunk)]),
            live_bounds: BTreeMap::new(),
            emptied_at: Revision(0),
            chunks,
            section_bounds: BTreeMap::from([(Key::new(), section)]),
            sections,
            last_filled: chunk,
            scatter: 0,
        }
    }
}

impl Order {
    /// Returns by how many the recent new keys that went to another chunk than the key before outnumber those
    /// that did not. An insert into another chunk misses the cache many times.
    pub(super) fn scatter(&self) -> usize {
        self.scatter
    }

    /// Adds the first version of a key.
    pub(super) fn insert(&mut self, version: Version) {
        let (bound, last) = self.bounds.last_key_value().expect("there is a last chunk");
        let is_last = **bound <= *version.key();
        let is_deleted = version.is_deleted();
        let added = usize::from(!is_deleted);
        let number = if is_last { *last } else { self.chunk_of(version.key()).1 };
        let is_near = std::mem::replace(&mut self.last_filled, number) == number;
        self.scatter = if is_near { self.scatter.saturating_sub(1) } else { self.scatter + 1 };

        let chunk = &mut self.chunks[number];
        // A snapshot has its keys in ascending order.
        let position = match chunk.versions.last() {
            Some(last) if is_last && last.key() < version.key() => {
                chunk.hints = Hints::default();
                chunk.versions.len()
            }
            _ => chunk.hints.insert(&chunk.versions, version.key()),
        };
        if chunk.versions.len() == chunk.versions.capacity() {
            chunk.versions.reserve_exact(GROWTH_KEYS);
        }
        chunk.counted_from = chunk.counted_from.max(version.revision());
        chunk.put_at = chunk.put_at.max(version.revision());
        let in_dead_chunk = (chunk.live == 0).then(|| version.clone());
        chunk.versions.insert(position, version);
        chunk.live += added;
        let section = &mut self.sections[chunk.section];
        section.keys += 1;
        section.live += added;
        section.counted_from = section.counted_from.max(chunk.counted_from);
        if position < chunk.deleted.len() {
            chunk.deleted.insert(position, false);
        }
        if is_deleted {
            chunk.mark(position, true);
        }
        if chunk.versions.len() > MAX_CHUNK_KEYS {
            let is_appended = is_last && position + 1 == chunk.versions.len();
            let (bound, upper) = chunk.split(is_appended);
            let lower = chunk.versions[0].clone();
            section.chunks += 1;
            self.bounds.insert(bound.clone(), self.chunks.insert(upper));
            self.reindex(lower.key());
            self.reindex(&bound);
            self.limit_section(&bound);
        } else if let Some(version) = in_dead_chunk {
            self.reindex(version.key());
        }
    }

    /// Adds keys that are sorted, and later than all others. Each version comes with whether it is deleted, and none
    /// is later than `revision`, so few of them are loaded.
    pub(super) fn append(
        &mut self,
        versions: impl Iterator<Item = (Version, bool)>,
        revision: Revision,
    ) {
        let mut versions = versions.peekable();
        while let Some((first, _)) = versions.peek() {
            let bound = Key::from(first.key());
            let (last_bound, last) = self.bounds.last_key_value().expect("there is a last chunk");
            let last = &self.chunks[*last];
            let last_key = last.versions.last().map_or(&last_bound[..], Version::key);
            assert!(*last_key < *bound, "the keys follow all others");

            let chunk = Chunk::new(versions.by_ref().take(MAX_CHUNK_KEYS), revision, last.section);
            self.sections[chunk.section].add(&chunk);
            self.bounds.insert(bound.clone(), self.chunks.insert(chunk));
            self.reindex(&bound);
            self.limit_section(&bound);
        }
    }

    /// Replaces the version of a key, and returns its place. Passing that for the next replacement spares
    /// the search.
    pub(super) fn replace(&mut self, old: &Version, version: Version, seen: Place) -> Place {
        let was_live = !old.is_deleted();
        let is_live = !version.is_deleted();
        let (number, position) = self.find(old, seen);
        let chunk = &mut self.chunks[number];
        if !(is_live && was_live) {
            chunk.counted_from = chunk.counted_from.max(version.revision());
            chunk.mark(position, !is_live);

            let changed = |live: usize| live + usize::from(is_live) - usize::from(was_live);
            let section = &mut self.sections[chunk.section];
            chunk.live = changed(chunk.live);
            section.live = changed(section.live);
            section.counted_from = section.counted_from.max(chunk.counted_from);
        }
        chunk.put_at = chunk.put_at.max(version.revision());
        chunk.versions[position] = version;
        if chunk.live <= usize::from(!was_live) {
            self.reindex(old.key());
        }
        Place((number * MAX_CHUNK_KEYS + position) as u32)
    }

    /// Adds the chunk of a key to `live_bounds`, or removes it.
    fn reindex(&mut self, key: &[u8]) {
        let (bound, number) = self.chunk_of(key);
        let bound = bound.clone();
        let chunk = &self.chunks[number];
        if chunk.live > 0 {
            self.live_bounds.insert(bound, number);
        } else {
            self.live_bounds.remove(&bound);
            self.emptied_at = self.emptied_at.max(chunk.counted_from);
        }
    }

    /// Asks for the memory that a replacement at this place writes, without waiting for it.
    pub(super) fn prefetch(&self, place: Place) {
        if let Some(position) = self.at(place) {
            prefetch::line(position);
        }
    }

    fn at(&self, place: Place) -> Option<&Version> {
        let (number, position) = place.parts();
        self.chunks.get(number)?.versions.get(position)
    }

    /// Returns the number of a version's chunk, and its position there.
    fn find(&self, version: &Version, seen: Place) -> (usize, usize) {
        let (number, position) = seen.parts();
        if self.at(seen).is_some_and(|other| other.is(version)) {
            return (number, position);
        }
        let (_, number) = self.chunk_of(version.key());
        // Comparing keys would load versions from all over the memory.
        let position = self.chunks[number].versions.iter().position(|other| other.is(version));
        (number, position.expect("the key is in the store"))
    }

    /// Replaces versions that have a value, in the order of their keys, with their deletes.
    pub(super) fn delete_all(&mut self, olds: &[Version], deletes: Vec<Version>) {
        let mut pairs = olds.iter().zip(deletes).peekable();
        while let Some(&(first, _)) = pairs.peek() {
            let (_, number) = self.chunk_of(first.key());
            let chunk = &mut self.chunks[number];
            let live = chunk.live;
            for at in 0..chunk.versions.len() {
                if let Some((_, delete)) = pairs.next_if(|(old, _)| old.is(&chunk.versions[at])) {
                    chunk.live = chunk.live - 1;
                    chunk.counted_from = delete.revision();
                    chunk.versions[at] = delete;
                    chunk.mark(at, true);
                }
            }
            assert!(chunk.live < live, "the key is in the store");

            let section = &mut self.sections[chunk.section];
            section.live -= live - chunk.live;
            section.counted_from = section.counted_from.max(chunk.counted_from);
            if chunk.live == 0 {
                self.reindex(first.key());
            }
        }
    }

    /// Removes a key that has no value.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let (_, number) = self.chunk_of(key);
        let chunk = &mut self.chunks[number];
        self.sections[chunk.section].keys -= 1;
        let position = chunk.position(key).expect("the key is in the store");
        chunk.versions.remove(position);
        chunk.deleted.remove(position);
        chunk.hints = Hints::default();
        if chunk.live == chunk.versions.len() {
            chunk.deleted = Vec::new();
        }
        if chunk.versions.capacity() > 4 * chunk.versions.len() + GROWTH_KEYS {
            chunk.versions.shrink_to_fit();
        }
        if chunk.versions.len() <= MERGED_KEYS / 2 {
            self.merge_around(key);
        }
    }

    /// Merges the chunk of a key with a neighbour, if they are small. Each survivor of a queue would otherwise keep a
    /// chunk, which takes several times its memory and slows every count down.
    fn merge_around(&mut self, key: &[u8]) {
        let mut downwards =
            self.bounds.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).rev();
        let own = downwards.next();
        let previous = downwards.next();
        let next = self.bounds.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();

        let len = |number: &usize| self.chunks[*number].versions.len();
        let mut pairs = previous.zip(own).into_iter().chain(own.zip(next));
        let small = pairs.find(|((_, lower), (_, upper))| {
            len(upper) == 0 || len(lower) + len(upper) <= MERGED_KEYS
        });
        let Some(((_, &lower), (bound, &upper))) = small else { return };

        let bound = bound.clone();
        self.join_section(&bound, self.chunks[lower].section);
        self.bounds.remove(&bound);
        self.live_bounds.remove(&bound);
        let upper = self.chunks.remove(upper);
        self.sections[upper.section].chunks -= 1;
        self.chunks[lower].append(upper);
        self.reindex(key);
        self.limit_section(key);
    }

    /// Returns the versions of the keys from `start` on that are before `end`, if there is one.
    pub(super) fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_at(start, end, Revision(0))
    }

    /// Returns the same, without most keys that have had no value since `revision`. The last key of
    /// each visited chunk is there, so that a reader can pause among millions of deleted keys.
    pub(super) fn range_at<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_put_from(start, end, revision, Revision(0))
    }

    /// Returns the same, also without most keys that were last put before revision `from`.
    pub(super) fn range_put_from<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
        from: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_skipping(start, end, revision, move |chunk| chunk.put_at < from)
    }

    /// Returns the versions of a range, without most keys that were neither put nor deleted from revision `from` on.
    pub(super) fn range_changed_from<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        from: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.range_skipping(start, end, Revision(0), move |it| {
            it.put_at.max(it.counted_from) < from
        })
    }

    /// Returns the same as [`range_at`](Order::range_at), but only the last key of each chunk that `is_skipped`.
    fn range_skipping<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
        is_skipped: impl Fn(&Chunk) -> bool,
    ) -> impl Iterator<Item = &'a Version> {
        let mut chunks = self.chunks_of(start, end, revision).enumerate().peekable();
        let next_part = move || {
            let (number, (_, chunk)) = chunks.next()?;
            #[cfg(test)]
            super::steps::count(1);

            // Only the first chunk may have earlier keys, and only the last one later keys.
            let first = if number == 0 { chunk.first_from(start) } else { 0 };
            let after = match end {
                Some(end) if chunks.peek().is_none() => chunk.first_near(first, end),
                _ => chunk.versions.len(),
            };
            let first = if is_skipped(chunk) { first.max(after.saturating_sub(1)) } else { first };
            Some(chunk.versions_in(first..after, revision))
        };
        std::iter::from_fn(next_part).flatten()
    }

    /// Returns the same as [`range_at`](Order::range_at), from the last key to the first.
    pub(super) fn range_backwards<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        self.chunks_of(start, end, revision).rev().flat_map(move |(_, chunk)| {
            #[cfg(test)]
            super::steps::count(1);
            chunk.versions_in(chunk.between(start, end), revision).rev()
        })
    }

    /// Frees a chunk of an order that is no longer used. Returns false if none is left.
    pub(super) fn free_some(&mut self) -> bool {
        self.live_bounds.pop_first();
        self.bounds.pop_first().map(|(_, number)| self.chunks.remove(number)).is_some()
    }

    /// Returns the chunks that have or would have the keys from `start` on, and before `end`. It may omit
    /// those in which no key has a value at `revision`.
    fn chunks_of<'a>(
        &'a self,
        start: &[u8],
        end: Option<&[u8]>,
        revision: Revision,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a Chunk)> + use<'a> {
        let first = &self.chunk_of(start).0[..];
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(first)));
        let bounds = if revision >= self.emptied_at { &self.live_bounds } else { &self.bounds };
        let bounds = bounds.range::<[u8], _>((Bound::Included(first), end));
        bounds.map(|(bound, number)| (bound, &self.chunks[*number]))
    }

    /// Returns the bound and the number of the chunk that has or would have a key.
    fn chunk_of(&self, key: &[u8]) -> (&Key, usize) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let last = self.bounds.range::<[u8], _>(upto).next_back();
        last.map(|(bound, number)| (bound, *number)).expect("the first bound is the empty key")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::Item;
    use super::super::meter::Meter;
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
        let mut order = Order::default();
        for number in 0..10_000u16 {
            order.insert(version(&number.to_be_bytes(), true));
        }
        assert_eq!(order.chunks.len(), 10_000usize.div_ceil(MAX_CHUNK_KEYS));
    }

    #[test]
    fn keys_in_descending_order_share_chunks() {
        let mut order = Order::default();
        // The first chunk is full when the others come.
        let first = 0..MAX_CHUNK_KEYS as u16;
        for number in first.chain((1_000..10_000).rev()) {
            order.insert(version(&number.to_be_bytes(), true));
        }
        assert!(order.chunks.len() < 4 * 10_000 / MAX_CHUNK_KEYS, "{} chunks", order.chunks.len());
    }

    #[test]
    fn chunks_of_deleted_keys_are_visited_only_in_the_past_and_again_once_a_key_returns() {
        let mut order = Order::default();
        let olds: Vec<_> =
            (0..2_000u16).map(|number| version(&number.to_be_bytes(), true)).collect();
        olds.iter().for_each(|old| order.insert(old.clone()));
        let delete = |old: &Version| Version::new(&Item::deleted(old.key(), Revision(2)));
        let deletes: Vec<_> = olds.iter().map(delete).collect();
        order.delete_all(&olds, deletes.clone());
        let at = |order: &Order, at| order.range_at(b"", None, Revision(at)).count();
        assert_eq!((at(&order, 1), at(&order, 2)), (2_000, 0));

        let live =
            |order: &Order| order.range_at(b"", None, Revision(2)).filter(|it| is_live(it)).count();
        order.replace(&deletes[700], olds[700].clone(), Place::default());
        assert_eq!(live(&order), 1);
        // This splits a full chunk of deleted keys.
        order.insert(version(&[0, 9, 9], true));
        order.insert(version(&[9], true));
        assert_eq!((live(&order), order.live_bounds.len()), (3, 3));
        order.replace(&olds[700], deletes[700].clone(), Place::default());
        assert_eq!((live(&order), order.live_bounds.len()), (2, 2));
    }

    #[test]
    fn survivors_share_chunks_and_are_counted_at_each_revision() {
        const KEYS: u32 = 1 << 14;
        // Each step is odd, and so visits all keys: ascending, descending, and scattered.
        for step in [1, KEYS - 1, 7_919] {
            let mut order = Order::default();
            let olds = Vec::from_iter((0..KEYS).map(|number| version(&number.to_be_bytes(), true)));
            olds.iter().for_each(|old| order.insert(old.clone()));
            let mut delete = |number: u32, revision| {
                let old = &olds[number as usize];
                order.replace(
                    old,
                    Version::new(&Item::deleted(old.key(), revision)),
                    Place::default(),
                );
            };

            let done = (0..KEYS).map(|turn| turn * step % KEYS).filter(|number| number % 32 > 0);
            done.clone().for_each(|number| delete(number, Revision(2)));
            (1_024..2_048).step_by(32).for_each(|number| delete(number, Revision(3)));
            done.for_each(|number| order.remove(&number.to_be_bytes()));
            assert!(order.chunks.len() <= 16, "step {step}: {} chunks", order.chunks.len());

            for (revision, expected) in [(Revision(2), 512), (Revision(3), 480)] {
                let was_live =
                    |version: &Version| is_live(version) || version.revision() > revision;
                let (count, _) =
                    order.count((b"", None), revision, was_live, u64::MAX, &Meter::default());
                let listed =
                    order.range_at(b"", None, revision).filter(|version| was_live(version));
                assert_eq!((count, listed.count()), (expected, expected), "step {step}");
            }
        }
    }

    proptest! {
            #[test]
            fn an_order_is_a_sorted_map(
                steps in proptest::collection::vec((0u16..2_000, 0u8..4), 0..4_000),
                ranges in proptest::collection::vec((0u16..2_000, proptest::option::of(0u16..2_000)), 8),
            ) {
                let mut order = Order::default();
                let mut places: BTreeMap<Vec<u8>, Place> = BTreeMap::new();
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
                            let seen = places.entry(new.key().to_vec()).or_default();
                            *seen = order.replace(old, new.clone(), *seen);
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
                        order.count((&start, end.as_deref()), Revision(1), is_live, u64::MAX, &Meter::default());
                    let all = order.count_all(&start, end.as_deref(), &Meter::default());
                    prop_assert_eq!(all, inside.clone().count());
                    prop_assert_eq!(count, inside.filter(|(_, version)| is_live(version)).count());
                }
            }
        }
}
