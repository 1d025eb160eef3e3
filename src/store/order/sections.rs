//! Counts the keys of a range, with sums over runs of chunks.
//!
//! ```text
//!   sections   |   9,100 live   |   12,400 live   |   10,800 live   |
//!   chunks     | | | | | | | | || | | | | | | | | || | | | | | | | | |
//!   a range              ^ ^ ^ ^ ────── one step ─ ^ ^ ^
//! ```
//!
//! Ten million keys have some fifty thousand chunks, and some hundred sections. A count visits chunks only in the
//! first and the last section of its range, and in those whose sum does not hold for its revision.

use std::ops::Bound;

use super::chunk::Chunk;
use super::{Key, Order};
use crate::store::Version;
use crate::store::meter::Meter;
use crate::types::Revision;

/// The most chunks of a section. Unit tests have several sections with few keys.
const MAX_SECTION_CHUNKS: usize = if cfg!(test) { 8 } else { 128 };
/// Counting this many chunks or sections takes about as long as visiting a key.
const COUNTED_SUMS: usize = 16;

/// The start of a range of keys, and its end if it has one.
type Bounds<'a> = (&'a [u8], Option<&'a [u8]>);

/// The sums over neighbouring chunks.
#[derive(Debug, Default)]
pub(super) struct Section {
    pub(super) chunks: usize,
    /// The number of keys, with the deleted ones.
    pub(super) keys: usize,
    /// The number of keys that have a value.
    pub(super) live: usize,
    /// No key was created or deleted after this revision, so `live` holds from it on.
    pub(super) counted_from: Revision,
}

impl Section {
    pub(super) fn add(&mut self, chunk: &Chunk) {
        self.chunks += 1;
        self.keys += chunk.versions.len();
        self.live += chunk.live;
        self.counted_from = self.counted_from.max(chunk.counted_from);
    }
}

impl Order {
    /// Counts the keys of a range that had a value at `revision`. Calls `was_live` for the keys of chunks that
    /// have changed since. Once the meter has reached `until`, it stops, and also returns the key at which to continue.
    pub(in crate::store) fn count<'a>(
        &'a self,
        (start, end): Bounds<'a>,
        revision: Revision,
        was_live: impl Fn(&Version) -> bool,
        until: u64,
        meter: &Meter,
    ) -> (usize, Option<&'a [u8]>) {
        meter.charge(1);
        let mut count = 0;
        let mut has_visited = false;
        let mut sections = self.sections_of((start, end), meter);
        while let Some((range, whole)) = sections.next() {
            if let Some(section) = whole.filter(|section| section.counted_from <= revision) {
                count += section.live;

                // Millions of deleted keys may follow, and the index of the live chunks passes them at once.
                if section.live == 0 && revision >= self.emptied_at {
                    let next = self.chunks_of(range.0, end, revision).next();
                    let Some((next, _)) = next else { break };
                    sections = self.sections_of((next, end), meter);
                }
                continue;
            }
            for (bound, chunk, part) in self.parts_of(range, revision, meter) {
                if has_visited && meter.total() >= until {
                    return (count, Some(bound));
                }
                if chunk.counted_from <= revision {
                    count += chunk.count_live(part);
                } else {
                    meter.charge(part.len());
                    count += chunk.versions[part].iter().filter(|it| was_live(it)).count();
                    has_visited = true;
                }
            }
        }
        (count, None)
    }

    /// Counts the keys from `start` on, and before `end`, with the deleted ones.
    pub(in crate::store) fn count_all(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        meter: &Meter,
    ) -> usize {
        meter.charge(1);
        let count = |(range, whole): (Bounds<'_>, Option<&Section>)| match whole {
            Some(section) => section.keys,
            None => self.parts_of(range, Revision(0), meter).map(|(_, _, part)| part.len()).sum(),
        };
        self.sections_of((start, end), meter).map(count).sum()
    }

    /// Divides a range at the bounds of the sections. Each part but the first and the last has its whole section.
    fn sections_of<'a>(
        &'a self,
        (start, end): Bounds<'a>,
        meter: &Meter,
    ) -> impl Iterator<Item = (Bounds<'a>, Option<&'a Section>)> {
        let before = end.filter(|end| start < *end).map_or(Bound::Unbounded, Bound::Excluded);
        let is_empty = end.is_some_and(|end| end <= start);
        let mut later = self.section_bounds.range::<[u8], _>((Bound::Excluded(start), before));
        let mut next = (!is_empty).then_some((start, None));

        (1usize..).map_while(move |number| {
            let (from, section) = next.take()?;
            #[cfg(test)]
            crate::store::steps::count(1);
            meter.charge(usize::from(number.is_multiple_of(COUNTED_SUMS)));

            let Some((bound, following)) = later.next() else { return Some(((from, end), None)) };
            next = Some((&bound[..], Some(&self.sections[*following])));
            Some(((from, Some(&bound[..])), section))
        })
    }

    /// Returns the chunks of a range as [`chunks_of`](Order::chunks_of) does, each with its bound and with
    /// the positions of the range's keys.
    fn parts_of<'a>(
        &'a self,
        (start, end): Bounds<'a>,
        revision: Revision,
        meter: &Meter,
    ) -> impl Iterator<Item = (&'a Key, &'a Chunk, std::ops::Range<usize>)> {
        let mut chunks = self.chunks_of(start, end, revision).enumerate().peekable();
        std::iter::from_fn(move || {
            let (number, (bound, chunk)) = chunks.next()?;
            #[cfg(test)]
            crate::store::steps::count(1);
            meter.charge(usize::from((number + 1).is_multiple_of(COUNTED_SUMS)));

            // Only the first chunk may have earlier keys, and only the last one later keys.
            let first = if **bound < *start { chunk.first_from(start) } else { 0 };
            let after = match end {
                Some(end) if chunks.peek().is_none() => chunk.first_from(end).max(first),
                _ => chunk.versions.len(),
            };
            Some((bound, chunk, first..after))
        })
    }

    /// Splits the section of a key in the middle, if it has too many chunks.
    pub(super) fn limit_section(&mut self, key: &[u8]) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let own = self.section_bounds.range::<[u8], _>(upto).next_back();
        let (first, &lower) = own.expect("the first bound is the empty key");
        let count = self.sections[lower].chunks;
        if count <= MAX_SECTION_CHUNKS {
            return;
        }

        let first = first.clone();
        let middle = self.bounds.range::<Key, _>(&first..).nth(count / 2);
        let middle = middle.expect("a section has its chunks").0.clone();
        let upper = self.sections.insert(Section::default());
        self.sections[lower] = Section::default();
        self.assign(&first, count / 2, lower);
        self.assign(&middle, count - count / 2, upper);
        self.section_bounds.insert(middle, upper);
    }

    /// Joins the section that begins at `bound`, if there is one, to the `previous` section.
    pub(super) fn join_section(&mut self, bound: &Key, previous: usize) {
        if let Some(number) = self.section_bounds.remove(bound) {
            let count = self.sections.remove(number).chunks;
            self.assign(bound, count, previous);
        }
    }

    /// Adds `count` chunks from the one at `bound` on to a section.
    fn assign(&mut self, bound: &Key, count: usize, section: usize) {
        for (_, number) in self.bounds.range::<Key, _>(bound..).take(count) {
            self.chunks[*number].section = section;
            self.sections[section].add(&self.chunks[*number]);
        }
    }
}
