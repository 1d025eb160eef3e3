//! Keeps a bounded summary of the deletes whose events have been freed.
//!
//! A watch may start below the compacted revision if it provably missed no event. Once a compacted
//! delete is freed, the store has no trace of the deleted key. The check for missed events
//! (`watch_resume.rs`) therefore needs this summary, which is a list of key ranges, each with the
//! highest revision of a delete in it.
//!
//! ```text
//!   deletes   a/1 at 7   a/2 at 9   a/5 at 8   b/x at 4
//!   summary   [a/1 .. a/5] at 9                [b/x] at 4
//! ```
//!
//! When the summary is full, the adjacent ranges with the longest common prefix are merged, and the
//! result keeps the higher revision. The summary may therefore report a delete that never happened,
//! but it never misses one.
//!
//! It covers the deletes at or after a revision called its *floor*. Loading a snapshot without a
//! summary raises the floor. Applying a command never depends on the summary, so it may differ
//! between members.
//!
//! The summary contains the names of deleted keys, which may be secret. When a client requests a
//! compaction, the floor is therefore raised above the deletes up to that revision, even if the
//! request fails because the leader has already compacted further.

use std::cmp::Reverse;

use crate::store::index::index_builder::common_prefix;
use crate::store::read::range::upper_bound;
use crate::store::work_meter::{KEY_TESTS_PER_UNIT, WorkMeter};
use crate::store::{Store, Version};
use crate::types::{DeleteSummarySection, DeletedRange, Revision};

/// The maximum number of ranges in the summary of deletes. When it is reached, ranges are merged
/// until two thirds remain.
pub const SUMMARY_RANGES: usize = 3 << 10;
/// The maximum memory allocated for the keys in the summary. Only keys longer than 130 bytes reach
/// this limit before the limit on ranges.
const MAX_KEY_BYTES: usize = 800 << 10;

/// Key ranges that together cover all freed deletes from revision `floor` on. See the
/// [module](self).
#[derive(Debug)]
pub(in crate::store) struct DeleteSummary {
    max_ranges: usize,
    /// The first revision whose deletes the summary covers. Nothing is known about earlier deletes,
    /// so a watch cannot resume from a compacted revision below this one.
    pub(in crate::store) floor: Revision,
    ranges: Vec<DeletedRange>,
    /// The length of the prefix of `ranges` that is sorted and disjoint. The remaining ranges were
    /// added since the last merge.
    sorted_len: usize,
    key_bytes: usize,
    /// When the summary is full, adjacent key ranges with long common prefixes are joined. This is
    /// the shortest such prefix in the last join. If a deleted key shares at least this many bytes
    /// with the last range, `add` extends that range at once, because the two would probably be
    /// joined later anyway.
    join_prefix_len: usize,
}

impl Store {
    /// Removes the names of keys deleted at or before the compacted `revision` from the summary of
    /// deletes, the list of key ranges that outlives a compaction, and prevents them from being
    /// added later. The names may be secret, so a compaction that a client requests must erase
    /// them.
    pub(in crate::store) fn erase_deleted_key_names(&mut self, revision: Revision) {
        // If no key was deleted at `revision` itself, that revision has no names to erase, so the
        // summary can keep covering it. That lets a watch still resume at `revision`, which matters
        // because etcd's Go client resumes a watch that has had no events at the revision at which
        // it was created.
        let has_no_delete =
            revision == self.first_event() && !self.events_at(revision).any(Version::is_deleted);
        self.delete_summary.raise_floor(if has_no_delete { revision } else { revision.next() });
    }

    /// Returns the first revision whose events are included in a snapshot or a backup.
    ///
    /// That is normally the compacted revision, because a watch may start there. But a compaction
    /// that a client requests must erase the names of deleted keys. After one, the compacted
    /// revision is omitted if all of its events are deletes. If it also has puts, it is included
    /// whole, because a member that loads the snapshot would take a part of a revision for all of
    /// it.
    pub(in crate::store) fn first_snapshot_event(&self) -> Revision {
        let first = self.first_event();
        let is_erased = self.delete_summary.floor > first
            && (self.last_put < first || self.events_at(first).all(Version::is_deleted));
        if is_erased && first == self.compacted() { first.next() } else { first }
    }

    fn events_at(&self, revision: Revision) -> impl Iterator<Item = &Version> {
        let events = self.events_after(revision.prev());
        events.take_while(move |event| event.revision() == revision)
    }
}

impl DeleteSummary {
    pub(in crate::store) fn new(max_ranges: usize, floor: Revision) -> DeleteSummary {
        let ranges = Vec::new();
        let join_prefix_len = usize::MAX;
        DeleteSummary { max_ranges, floor, ranges, sorted_len: 0, key_bytes: 0, join_prefix_len }
    }

    /// Drops all ranges. The summary then covers only the deletes from `floor` on.
    pub(in crate::store) fn reset(&mut self, floor: Revision) {
        *self = DeleteSummary::new(self.max_ranges, floor);
    }

    /// Forgets the deletes before revision `floor`, to erase the names of the deleted keys. A range
    /// of several keys records only its latest revision, so its first or last key may be such a
    /// name. All ranges of several keys are therefore dropped too, and the summary then covers only
    /// the revisions after theirs.
    fn raise_floor(&mut self, floor: Revision) {
        if floor <= self.floor {
            return;
        }

        let mut ranges = std::mem::take(&mut self.ranges);
        let merged = ranges.iter().filter(|range| !range.last.is_empty());
        let floor = merged.map(|range| Revision(range.revision).next()).fold(floor, Ord::max);
        ranges.retain(|range| range.revision >= floor.0);

        self.reset(floor);
        self.ranges = ranges;
        self.merge();
    }

    /// Records that `key` was deleted at `revision`.
    pub(in crate::store) fn add(&mut self, key: &[u8], revision: Revision) {
        if revision < self.floor {
            return;
        }

        // Extend the last range directly if the next merge would join the key to it anyway. Most
        // keys of a large delete then cost only a comparison and a copy.
        if let Some(last_range) = self.ranges[self.sorted_len..].last_mut()
            && last_key(last_range) <= key
            && common_prefix(&last_range.first, key).len() >= self.join_prefix_len
        {
            self.key_bytes -= key_bytes(last_range);
            last_range.last.clear();
            last_range.last.reserve_exact(key.len());
            last_range.last.extend_from_slice(key);
            last_range.revision = last_range.revision.max(revision.0);
            self.key_bytes += key_bytes(last_range);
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

    /// Returns whether any key in a range may have been deleted at revision `start` or later. `key`
    /// and `range_end` have the same meaning as in a `RangeRequest`.
    pub(in crate::store) fn may_have_delete(
        &self,
        key: &[u8],
        range_end: &[u8],
        start: Revision,
        meter: &WorkMeter,
    ) -> bool {
        let begins_before_end = |range: &&DeletedRange| match range_end {
            [] => *range.first <= *key,
            _ => upper_bound(range_end).is_none_or(|end| *range.first < *end),
        };

        let (sorted, unsorted) = self.ranges.split_at(self.sorted_len);
        let sorted = &sorted[sorted.partition_point(|range| last_key(range) < key)..];
        let sorted = &sorted[..sorted.partition_point(|range| begins_before_end(&range))];
        meter.charge(1 + (sorted.len() + unsorted.len()) / KEY_TESTS_PER_UNIT);

        let is_since_start = |range: &&DeletedRange| range.revision >= start.0;
        let mut unsorted = unsorted.iter().filter(is_since_start).filter(begins_before_end);
        start < self.floor
            || sorted.iter().any(|range| is_since_start(&range))
            || unsorted.any(|range| last_key(range) >= key)
    }

    /// Returns a copy of the summary for a snapshot whose compacted revision is `compacted`.
    pub(in crate::store) fn snapshot_part(&self, compacted: Revision) -> DeleteSummarySection {
        DeleteSummarySection {
            compacted: compacted.0,
            floor: self.floor.0,
            ranges: self.ranges.clone(),
        }
    }

    /// Returns an upper estimate of the summary's size in a snapshot.
    pub(in crate::store) fn snapshot_bytes(&self) -> usize {
        self.key_bytes + self.ranges.len() * size_of::<[u64; 2]>()
    }

    /// Replaces the summary with the one from a snapshot.
    pub(in crate::store) fn load(&mut self, part: DeleteSummarySection) {
        self.reset(Revision(part.floor));
        self.ranges = part.ranges;
        self.ranges.retain(|range| *range.first <= *last_key(range));
        self.merge();
    }

    /// Sorts the ranges of deleted keys, and joins adjacent ones until their number and the size of
    /// their keys are at most two thirds of the limits. The free third lets many deletes be added
    /// before the next merge.
    fn merge(&mut self) {
        self.ranges.sort_by(|one, other| one.first.cmp(&other.first));
        self.ranges.dedup_by(|next, range| *next.first <= *last_key(range) && join(range, next));
        self.join_nearest(self.ranges.len().saturating_sub((self.max_ranges / 3 * 2).max(1)));

        self.key_bytes = self.ranges.iter().map(key_bytes).sum();
        while self.key_bytes > MAX_KEY_BYTES / 3 * 2 && self.ranges.len() > 1 {
            self.join_nearest(self.ranges.len().div_ceil(4));
            self.key_bytes = self.ranges.iter().map(key_bytes).sum();
        }
        self.sorted_len = self.ranges.len();
    }

    /// Joins the `count` pairs of adjacent ranges that have the longest common prefixes.
    fn join_nearest(&mut self, count: usize) {
        debug_assert!(count < self.ranges.len().max(1), "n ranges have only n - 1 gaps");

        let Some(last) = count.checked_sub(1) else { return };
        let pairs = self.ranges.array_windows().enumerate();
        let gaps = pairs.map(|(at, [range, next])| {
            (Reverse(common_prefix(last_key(range), &next.first).len()), at)
        });
        let gaps = Vec::from_iter(gaps);

        // `gaps` has one element per pair of adjacent ranges, and the pairs with the longest common
        // prefixes sort first. Find the `count`-th pair in that order, and join it and all pairs
        // before it.
        let widest @ (Reverse(prefix_len), _) = *gaps.clone().select_nth_unstable(last).1;
        let mut gaps = gaps.into_iter();
        self.ranges.dedup_by(|next, range| {
            gaps.next().is_some_and(|gap| gap <= widest) && join(range, next)
        });
        self.join_prefix_len = prefix_len;
    }
}

/// Returns the last key of `range`, inclusive. A range of a single key leaves `last` empty.
fn last_key(range: &DeletedRange) -> &[u8] {
    if range.last.is_empty() { &range.first } else { &range.last }
}

fn key_bytes(range: &DeletedRange) -> usize {
    range.first.capacity() + range.last.capacity()
}

/// Extends `range` to cover `next`, which must not begin before it, and may move a key out of
/// `next`. Always returns true, for use in `dedup_by`.
fn join(range: &mut DeletedRange, next: &mut DeletedRange) -> bool {
    debug_assert!(range.first <= next.first, "ranges are joined in ascending order");
    range.revision = range.revision.max(next.revision);
    if last_key(next) > last_key(range) {
        let key = if next.last.is_empty() { &mut next.first } else { &mut next.last };
        range.last = std::mem::take(key);
    }
    true
}
