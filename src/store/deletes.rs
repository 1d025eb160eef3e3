//! Summarizes the deletes whose events are freed, so that a watch can prove that it has missed none (`resume`).
//!
//! ```text
//!   deletes   a/1 at 7   a/2 at 9   a/5 at 8   b/x at 4
//!   summary   [a/1 .. a/5] at 9                [b/x] at 4
//! ```
//!
//! The summary is bounded. When it is full, the neighbours with the longest common prefix are merged, and keep the
//! higher revision. So it may claim a delete that never happened, but it never omits one.
//!
//! It covers the deletes from its *floor* on. A snapshot without a summary raises the floor. No decision of apply reads
//! the summary, so each member may have another.
//!
//! The summary names deleted keys, and a name may be a secret. So a client's request for a compaction raises the floor
//! above the deletes up to its revision, even if the request fails because the leader has compacted further.

use std::cmp::Reverse;

use super::meter::{Meter, TESTED_KEYS};
use super::range::upper_bound;
use super::sorting::common;
use super::{Store, Version};
use crate::types::{DeletePart, DeletedRange, Revision};

/// The most ranges of a summary. A merge leaves two thirds of them.
pub const SUMMARY_RANGES: usize = 3 << 10;
/// The most bytes of their keys, as they are allocated. Only keys of over 130 bytes reach it.
const MAX_KEY_BYTES: usize = 800 << 10;

/// A summary of deletes. See the [module](self).
#[derive(Debug)]
pub(super) struct Deletes {
    max_ranges: usize,
    pub(super) floor: Revision,
    ranges: Vec<DeletedRange>,
    /// The number of first ranges that are sorted and disjoint. The later ones were added since the last merge.
    sorted: usize,
    key_bytes: usize,
    /// The shortest common prefix of two neighbours that the last merge has joined.
    joined_bytes: usize,
}

impl Store {
    /// Removes the names of the keys that were deleted up to a compacted `revision` from the summary, and keeps them out.
    pub(super) fn erase_names(&mut self, revision: Revision) {
        // etcd's Go client resumes a quiet watch at the revision of its creation. That stays possible if no key was
        // deleted at this revision.
        let has_no_delete =
            revision == self.first_event() && !self.events_at(revision).any(Version::is_deleted);
        self.deletes.raise_floor(if has_no_delete { revision } else { revision.next() });
    }

    /// Returns the first revision whose events a snapshot or a backup has.
    ///
    /// The store keeps the events of the compacted revision, because a watch may start there. If a client has requested
    /// that compaction, and all those events are deletes, a snapshot omits them to be rid of their names. It cannot omit
    /// only some events of a revision: its reader would take the rest for all.
    pub(super) fn first_saved_event(&self) -> Revision {
        let first = self.first_event();
        let is_erased = self.deletes.floor > first
            && (self.last_put < first || self.events_at(first).all(Version::is_deleted));
        if is_erased && first == self.compacted() { first.next() } else { first }
    }

    fn events_at(&self, revision: Revision) -> impl Iterator<Item = &Version> {
        let events = self.events_after(revision.prev());
        events.take_while(move |event| event.revision() == revision)
    }
}

impl Deletes {
    pub(super) fn new(max_ranges: usize, floor: Revision) -> Deletes {
        let ranges = Vec::new();
        let joined_bytes = usize::MAX;
        Deletes { max_ranges, floor, ranges, sorted: 0, key_bytes: 0, joined_bytes }
    }

    /// Forgets all deletes, and covers only those from `floor` on.
    pub(super) fn restart(&mut self, floor: Revision) {
        *self = Deletes::new(self.max_ranges, floor);
    }

    /// Forgets the deletes before `floor`. A range of several keys may begin or end with the name of such a delete, so the
    /// floor also rises above all those ranges.
    fn raise_floor(&mut self, floor: Revision) {
        if floor <= self.floor {
            return;
        }

        let mut ranges = std::mem::take(&mut self.ranges);
        let merged = ranges.iter().filter(|range| !range.last.is_empty());
        let floor = merged.map(|range| Revision(range.revision).next()).fold(floor, Ord::max);
        ranges.retain(|range| range.revision >= floor.0);

        self.restart(floor);
        self.ranges = ranges;
        self.merge();
    }

    pub(super) fn add(&mut self, key: &[u8], revision: Revision) {
        if revision < self.floor {
            return;
        }

        // The next merge would join these two anyway. So the keys of a large delete mostly cost a comparison and a copy.
        if let Some(open) = self.ranges[self.sorted..].last_mut()
            && last_key(open) <= key
            && common(&open.first, key).len() >= self.joined_bytes
        {
            self.key_bytes -= key_bytes(open);
            open.last.clear();
            open.last.reserve_exact(key.len());
            open.last.extend_from_slice(key);
            open.revision = open.revision.max(revision.0);
            self.key_bytes += key_bytes(open);
        } else {
            self.key_bytes += key.len();
            self.ranges.push(DeletedRange {
                first: key.to_vec(),
                last: Vec::new(),
                revision: revision.0,
            });
        }

        if self.ranges.len() >= self.max_ranges || self.key_bytes > MAX_KEY_BYTES {
            self.merge();
        }
    }

    /// Returns whether a key of a range, as in a `RangeRequest`, may have been deleted at `start` or later.
    pub(super) fn may_have(
        &self,
        key: &[u8],
        range_end: &[u8],
        start: Revision,
        meter: &Meter,
    ) -> bool {
        let begins_before_end = |range: &&DeletedRange| match range_end {
            [] => *range.first <= *key,
            _ => upper_bound(range_end).is_none_or(|end| *range.first < *end),
        };
        let (sorted, later) = self.ranges.split_at(self.sorted);
        let sorted = &sorted[sorted.partition_point(|range| last_key(range) < key)..];
        let sorted = &sorted[..sorted.partition_point(|range| begins_before_end(&range))];
        meter.charge(1 + (sorted.len() + later.len()) / TESTED_KEYS);

        let is_late = |range: &&DeletedRange| range.revision >= start.0;
        let mut later = later.iter().filter(is_late).filter(begins_before_end);
        start < self.floor
            || sorted.iter().any(|range| is_late(&range))
            || later.any(|range| last_key(range) >= key)
    }

    /// Returns the part of a snapshot that has this compacted revision.
    pub(super) fn part(&self, compacted: Revision) -> DeletePart {
        DeletePart { compacted: compacted.0, floor: self.floor.0, ranges: self.ranges.clone() }
    }

    /// Returns a generous estimate of the size of that part.
    pub(super) fn snapshot_bytes(&self) -> usize {
        self.key_bytes + self.ranges.len() * size_of::<[u64; 2]>()
    }

    /// Takes the summary of a snapshot.
    pub(super) fn load(&mut self, part: DeletePart) {
        self.restart(Revision(part.floor));
        self.ranges = part.ranges;
        self.ranges.retain(|range| *range.first <= *last_key(range));
        self.merge();
    }

    /// Sorts the ranges, and joins neighbours until a third of the room is free.
    fn merge(&mut self) {
        self.ranges.sort_by(|one, other| one.first.cmp(&other.first));
        self.ranges.dedup_by(|next, range| *next.first <= *last_key(range) && join(range, next));
        self.join_nearest(self.ranges.len().saturating_sub((self.max_ranges / 3 * 2).max(1)));

        self.key_bytes = self.ranges.iter().map(key_bytes).sum();
        while self.key_bytes > MAX_KEY_BYTES / 3 * 2 && self.ranges.len() > 1 {
            self.join_nearest(self.ranges.len().div_ceil(4));
            self.key_bytes = self.ranges.iter().map(key_bytes).sum();
        }
        self.sorted = self.ranges.len();
    }

    /// Closes the `count` gaps whose two sides have the longest common prefixes.
    fn join_nearest(&mut self, count: usize) {
        let Some(last) = count.checked_sub(1) else { return };
        let pairs = self.ranges.array_windows().enumerate();
        let gaps = pairs
            .map(|(at, [range, next])| (Reverse(common(last_key(range), &next.first).len()), at));
        let gaps = Vec::from_iter(gaps);

        let widest = *gaps.clone().select_nth_unstable(last).1;
        let mut gaps = gaps.into_iter();
        self.ranges.dedup_by(|next, range| {
            gaps.next().is_some_and(|gap| gap <= widest) && join(range, next)
        });
        self.joined_bytes = widest.0.0;
    }
}

fn last_key(range: &DeletedRange) -> &[u8] {
    if range.last.is_empty() { &range.first } else { &range.last }
}

fn key_bytes(range: &DeletedRange) -> usize {
    range.first.capacity() + range.last.capacity()
}

/// Widens a range by one that does not begin before it, and takes its keys. Returns true.
fn join(range: &mut DeletedRange, next: &mut DeletedRange) -> bool {
    range.revision = range.revision.max(next.revision);
    if last_key(next) > last_key(range) {
        let key = if next.last.is_empty() { &mut next.first } else { &mut next.last };
        range.last = std::mem::take(key);
    }
    true
}
