//! Counts the keys in a range of the sorted index quickly, by keeping totals for *sections*: runs
//! of adjacent chunks.
//!
//! A *chunk* holds up to a few hundred adjacent keys, and is identified by its lower *bound*. A key
//! is *live* unless its newest version is a *tombstone*, which records a delete. A count charges
//! its effort to the *work meter*, a counter that tells it when to pause.
//!
//! ```text
//!   sections   |   9,100 live   |   12,400 live   |   10,800 live   |
//!   chunks     | | | | | | | | || | | | | | | | | || | | | | | | | | |
//!   a range              ^ ^ ^ ^ ────── one step ─ ^ ^ ^
//! ```
//!
//! Ten million keys take about fifty thousand chunks, but only a few hundred sections. A count
//! visits individual chunks only in the first and the last section of its range, and in sections
//! where keys were created or deleted after the requested revision.

use std::ops::Bound;

use super::chunk::IndexChunk;
use super::{SmallKey, SortedIndex};
use crate::store::Version;
use crate::store::work_meter::WorkMeter;
use crate::types::Revision;

/// The maximum number of chunks in a section. Unit tests use a small value, so that few keys
/// produce several sections.
const MAX_SECTION_CHUNKS: usize = if cfg!(test) { 8 } else { 128 };
/// Adding up the totals of this many chunks or sections costs one work unit, the same as visiting a
/// key.
const SUMS_PER_UNIT: usize = 16;

/// The inclusive start of a key range, and its exclusive end if it has one.
type KeyBounds<'a> = (&'a [u8], Option<&'a [u8]>);

/// The key counts of a run of adjacent chunks of the sorted index. They let a count over a large
/// range add one number instead of visiting each of those chunks.
#[derive(Debug, Default)]
pub(super) struct IndexSection {
    pub(super) chunks: usize,
    /// The number of keys, including tombstones.
    pub(super) keys: usize,
    /// The number of keys that are not tombstones.
    pub(super) live: usize,
    /// No key in these chunks was created or deleted after this revision. A count at this revision
    /// or a later one can therefore use `live` without examining the keys.
    pub(super) live_since: Revision,
}

impl IndexSection {
    pub(super) fn add(&mut self, chunk: &IndexChunk) {
        self.chunks += 1;
        self.keys += chunk.versions.len();
        self.live += chunk.live;
        self.live_since = self.live_since.max(chunk.live_since);
    }
}

impl SortedIndex {
    /// Counts the keys in a range that existed at `revision`. In chunks that have changed since
    /// then, it calls `was_live` with each key's newest version to decide that.
    ///
    /// Returns the count, and `None` if it is complete. If the work meter reaches `pause_at` first,
    /// returns the partial count and the key at which to continue.
    pub(in crate::store) fn count<'a>(
        &'a self,
        (start, end): KeyBounds<'a>,
        revision: Revision,
        was_live: impl Fn(&Version) -> bool,
        pause_at: u64,
        meter: &WorkMeter,
    ) -> (usize, Option<&'a [u8]>) {
        meter.charge(1);
        let mut count = 0;
        let mut has_counted_key_by_key = false;
        let mut sections = self.sections_of((start, end), meter);
        while let Some((range, whole)) = sections.next() {
            if let Some(section) = whole.filter(|section| section.live_since <= revision) {
                count += section.live;

                // This run of chunks holds only deleted keys, and millions more may follow it. Jump
                // to the next chunk that has a key that is not deleted.
                if section.live == 0 && revision >= self.emptied_at {
                    let (section_start, _) = range;
                    let next = self.chunks_of(section_start, end, revision).next();
                    let Some((next, _)) = next else { break };
                    sections = self.sections_of((next, end), meter);
                }
                continue;
            }

            for (bound, chunk, part) in self.parts_of(range, revision, meter) {
                if has_counted_key_by_key && meter.total() >= pause_at {
                    return (count, Some(bound));
                }
                if chunk.live_since <= revision {
                    count += chunk.count_live(part);
                } else {
                    meter.charge(part.len());
                    count += chunk.versions[part].iter().filter(|newest| was_live(newest)).count();
                    has_counted_key_by_key = true;
                }
            }
        }
        (count, None)
    }

    /// Counts the keys in `start..end`, including tombstones.
    pub(in crate::store) fn count_with_tombstones(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        meter: &WorkMeter,
    ) -> usize {
        meter.charge(1);
        let count = |(range, whole): (KeyBounds<'_>, Option<&IndexSection>)| match whole {
            Some(section) => section.keys,
            None => self.parts_of(range, Revision(0), meter).map(|(_, _, part)| part.len()).sum(),
        };
        self.sections_of((start, end), meter).map(count).sum()
    }

    /// Splits a key range at the boundaries of the sections, which are runs of chunks with
    /// precomputed key counts. Every part except the first and the last covers a whole section, and
    /// is returned with it, so that the caller can use its counts.
    fn sections_of<'a>(
        &'a self,
        (start, end): KeyBounds<'a>,
        meter: &WorkMeter,
    ) -> impl Iterator<Item = (KeyBounds<'a>, Option<&'a IndexSection>)> {
        let before = end.filter(|end| start < *end).map_or(Bound::Unbounded, Bound::Excluded);
        let is_empty = end.is_some_and(|end| end <= start);
        let mut later = self.section_bounds.range::<[u8], _>((Bound::Excluded(start), before));
        let mut next = (!is_empty).then_some((start, None));

        (1usize..).map_while(move |number| {
            let (from, section) = next.take()?;
            #[cfg(test)]
            crate::store::test_counters::count(1);
            meter.charge(usize::from(number.is_multiple_of(SUMS_PER_UNIT)));

            let Some((bound, following)) = later.next() else { return Some(((from, end), None)) };
            next = Some((&bound[..], Some(&self.sections[*following])));
            Some(((from, Some(&bound[..])), section))
        })
    }

    /// Returns the chunks that overlap a range, as [`chunks_of`](SortedIndex::chunks_of) does. Each
    /// comes with its lower bound, and with the positions of its keys that are in the range.
    fn parts_of<'a>(
        &'a self,
        (start, end): KeyBounds<'a>,
        revision: Revision,
        meter: &WorkMeter,
    ) -> impl Iterator<Item = (&'a SmallKey, &'a IndexChunk, std::ops::Range<usize>)> {
        let mut chunks = self.chunks_of(start, end, revision).enumerate().peekable();
        std::iter::from_fn(move || {
            let (number, (bound, chunk)) = chunks.next()?;
            #[cfg(test)]
            crate::store::test_counters::count(1);
            meter.charge(usize::from((number + 1).is_multiple_of(SUMS_PER_UNIT)));

            // Only the first chunk can have keys before `start`, and only the last chunk keys at or
            // after `end`.
            let first = if **bound < *start { chunk.lower_bound(start) } else { 0 };
            let after = match end {
                Some(end) if chunks.peek().is_none() => chunk.lower_bound(end).max(first),
                _ => chunk.versions.len(),
            };
            Some((bound, chunk, first..after))
        })
    }

    /// Splits the section containing `key` in half, if it has too many chunks.
    pub(super) fn split_section_if_full(&mut self, key: &[u8]) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let own = self.section_bounds.range::<[u8], _>(upto).next_back();
        let (first, &lower) = own.expect("the first bound is the empty key");
        let count = self.sections[lower].chunks;
        if count <= MAX_SECTION_CHUNKS {
            return;
        }

        let first = first.clone();
        let middle = self.bounds.range::<SmallKey, _>(&first..).nth(count / 2);
        let middle = middle.expect("a section has its chunks").0.clone();
        let upper = self.sections.insert(IndexSection::default());
        self.sections[lower] = IndexSection::default();
        self.assign(&first, count / 2, lower);
        self.assign(&middle, count - count / 2, upper);
        self.section_bounds.insert(middle, upper);
    }

    /// Merges the section that begins at `bound`, if there is one, into the `previous` section.
    pub(super) fn join_section(&mut self, bound: &SmallKey, previous: usize) {
        if let Some(number) = self.section_bounds.remove(bound) {
            let count = self.sections.remove(number).chunks;
            self.assign(bound, count, previous);
        }
    }

    /// Assigns `count` chunks to `section`, starting with the chunk at `bound`.
    fn assign(&mut self, bound: &SmallKey, count: usize, section: usize) {
        for (_, number) in self.bounds.range::<SmallKey, _>(bound..).take(count) {
            self.chunks[*number].section = section;
            self.sections[section].add(&self.chunks[*number]);
        }
    }
}
