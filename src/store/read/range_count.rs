//! Counts the keys that a range had at a past revision, incrementally.
//!
//! The response for each page of a list reports the total number of remaining keys. Visiting them
//! all for every page would make a paginated list quadratic, so three methods are combined:
//!
//! ```text
//!   method   result                                               cost in work units
//!   cache    the previous page's count, minus the keys between    1 per key of a page
//!   chunks   the sums in the sorted index; only chunks that       1 per key of those chunks
//!            changed after the revision are counted key by key
//!   undo     the current count, minus later creates,              1 per 32 later events
//!            plus later deletes
//! ```
//!
//! A *chunk* is a run of adjacent keys in the sorted index, which knows its current number of keys.
//! An *event* is a put or a delete in the store's history. A *work unit* is the cost of visiting
//! one key; a count pauses when the store's work meter reaches `pause_at`.
//!
//! A cached count (`page_count_cache.rs`) only shortens the range that is left to count. A range
//! with far fewer keys than later events is counted by chunks. A longer range also starts that way,
//! because few of its chunks may have changed. If many have, the count switches to undoing the
//! events.

use std::ops::Range;

use super::page_count_cache::ListRemainder;
use crate::store::index::sorted_index::SmallKey;
use crate::store::{Store, Version, VersionFields};
use crate::types::Revision;

/// A past key count can be derived from the current one by undoing the later puts and deletes.
/// Undoing this many takes about as long as visiting and encoding one key, which is one work unit.
const EVENTS_PER_UNIT: usize = 32;
/// Correcting the current key count for this many later puts and deletes takes about as long as
/// counting one key directly. This ratio decides which way of counting at a past revision is
/// cheaper.
const EVENTS_PER_COUNTED_KEY: usize = 2;
/// A count at a past revision first walks the sorted index, which is fast if few keys have changed
/// since. The alternative is to correct the current count for all later puts and deletes. The walk
/// is given up once it has cost the work of that alternative divided by this number.
const CHUNK_BUDGET_DIVISOR: usize = 8;
/// The number of keys that remain after a page is cached only if that number plus the work spent on
/// counting them reaches this threshold. Smaller counts are cheap to repeat.
const MIN_CACHED_COST: usize = 256;

/// The state of an incremental count of the keys in a range. The caller must keep the versions at
/// `revision` from being freed.
#[derive(Debug)]
pub(in crate::store) struct RangeCounter {
    revision: Revision,
    /// The first key that is not counted yet.
    start: SmallKey,
    end: Option<SmallKey>,
    /// The number of keys counted so far. It is signed because the correction for later writes
    /// subtracts one per create and adds one per delete, and so may pass below zero.
    count: isize,
    /// The work spent so far on walking the sorted index. When it gets too high, the counter
    /// switches to correcting the current count for later writes.
    spent: usize,
    /// The sequence numbers of the puts and deletes after `revision` for which `count` has yet to
    /// be corrected. `None` while the counter walks the sorted index instead.
    to_undo: Option<Range<u64>>,
    page: Option<PendingPageCount>,
}

/// Identifies the keys that remain after one page of a paginated listing, so that their count can
/// be cached for the next page once it is known.
#[derive(Debug)]
struct PendingPageCount {
    remainder: ListRemainder,
    /// True if the request named no revision, which marks the first page of a listing. Most such
    /// reads never request another page, so their counts are cached separately and cannot evict
    /// those of later pages.
    is_first_page: bool,
    /// The position of another page of the same listing, with the cached number of keys that follow
    /// it. If set, only the keys between the two pages are counted, and that number is adjusted by
    /// the result.
    cached: Option<(ListRemainder, usize)>,
}

impl RangeCounter {
    /// Creates a counter for a whole range. It neither reads nor fills the cache of counts for
    /// paginated lists.
    pub(in crate::store) fn new(
        (start, end): (&[u8], Option<&[u8]>),
        revision: Revision,
    ) -> RangeCounter {
        let start = SmallKey::from(start);
        let end = end.map(SmallKey::from);
        RangeCounter { revision, start, end, count: 0, spent: 0, to_undo: None, page: None }
    }
}

impl Store {
    /// Returns the number of keys in `start..end` whose newest version is not a tombstone.
    pub(in crate::store) fn count_live(&self, start: &[u8], end: Option<&[u8]>) -> usize {
        let (count, _) = self.sorted_index().count(
            (start, end),
            Revision(u64::MAX),
            |_| true,
            u64::MAX,
            &self.work,
        );
        count
    }

    /// Creates a counter for the keys that remain after one page of a paginated listing, which the
    /// response's `count` must include. If the count after another page is cached and that saves
    /// work, only the keys between the two pages are counted.
    pub(super) fn begin_remainder_count(
        &self,
        remainder: ListRemainder,
        is_first_page: bool,
    ) -> RangeCounter {
        assert!(
            remainder.revision <= self.revision,
            "only the count of a whole revision stays true"
        );
        let size = |(start, end): (&[u8], Option<&[u8]>)| {
            self.sorted_index().count_with_tombstones(start, end, &self.work)
        };

        // The sorted index keeps totals of the current keys, which give a count at the current
        // revision directly. So use the counts cached by other pages only for past revisions.
        let is_past = remainder.revision < self.revision || self.is_paused();
        let nearest =
            if is_past { self.page_counts.borrow().nearest(&remainder) } else { [None, None] };
        let sized = nearest
            .into_iter()
            .flatten()
            .map(|(known, count)| (size(remainder.between(&known)), (known, count)));
        let cached = sized
            .min_by_key(|(keys, _)| *keys)
            .filter(|(keys, _)| *keys < size(remainder.bounds()))
            .map(|(_, known)| known);

        let range =
            cached.as_ref().map_or(remainder.bounds(), |(known, _)| remainder.between(known));
        let counter = RangeCounter::new(range, remainder.revision);
        RangeCounter {
            page: Some(PendingPageCount { remainder, is_first_page, cached }),
            ..counter
        }
    }

    /// Continues a count until the work meter reaches `pause_at`. Returns the count once it is
    /// complete.
    pub(in crate::store) fn advance_count(
        &self,
        counter: &mut RangeCounter,
        pause_at: u64,
    ) -> Option<usize> {
        let is_visited = counter.to_undo.is_none() && self.count_by_chunks(counter, pause_at);
        if !is_visited && !self.count_by_undo(counter, pause_at) {
            return None;
        }

        let counted = usize::try_from(counter.count).expect("each later create has its event");
        let Some(PendingPageCount { remainder, is_first_page, cached }) = counter.page.take()
        else {
            return Some(counted);
        };

        let mut page_counts = self.page_counts.borrow_mut();
        let count = match &cached {
            Some((known, count)) if remainder.is_within(known) => {
                // The client has read past the page whose count was cached, and will not request it
                // again. Evict that count, so that one listing does not fill the cache.
                page_counts.remove(known);
                count - counted
            }
            Some((_, count)) => count + counted,
            None => counted,
        };

        if cached.is_some() || count + counter.spent >= MIN_CACHED_COST {
            page_counts.insert(remainder, count, is_first_page);
        }
        Some(count)
    }

    /// Continues to count the keys at the counter's revision by walking the sorted index. Its
    /// chunks (runs of adjacent keys) have totals, so only chunks that changed since are counted
    /// key by key. Returns true at the end of the range. If the walk gets too slow, switches the
    /// counter to correcting the current count for later writes.
    fn count_by_chunks(&self, counter: &mut RangeCounter, pause_at: u64) -> bool {
        let revision = counter.revision;
        let end = counter.end.as_deref();
        let later_events = self.events_after(revision).len();
        // Correcting the current count for later writes needs every put and delete after
        // `revision`, and must tell creates from overwrites. Puts in the store format of release
        // 0.1 do not record that difference.
        let has_events = self.history_start().is_some_and(|start| start.revision <= revision);
        let undo_work = later_events / EVENTS_PER_UNIT;
        let is_short = undo_work > 0
            && self.sorted_index().count_with_tombstones(&counter.start, end, &self.work)
                <= later_events / EVENTS_PER_COUNTED_KEY;
        let budget =
            if has_events && !is_short { undo_work / CHUNK_BUDGET_DIVISOR } else { usize::MAX };

        let work_before = self.work();
        let pause_at = pause_at.min(self.work.after(budget.saturating_sub(counter.spent)));
        let was_live = |newest: &Version| self.version_at(newest, revision).is_some();
        let (count, next) = self.sorted_index().count(
            (&counter.start, end),
            revision,
            was_live,
            pause_at,
            &self.work,
        );
        counter.count += count.cast_signed();
        counter.spent += (self.work() - work_before) as usize;
        let Some(next) = next else { return true };

        counter.start = SmallKey::from(next);
        if counter.spent >= budget {
            // Walking the index is too slow. Add the number of keys that the rest of the range has
            // now, and let `count_by_undo` correct it for the creates and deletes since `revision`.
            let after = self.retention.trimmed_count + self.events.len() as u64;
            counter.count += self.count_live(&counter.start, end).cast_signed();
            counter.to_undo = Some(after - later_events as u64..after);
        }
        false
    }

    /// Continues to turn the current key count into that at the counter's revision, by subtracting
    /// each later create in the range and adding each later delete. Returns true after the last
    /// one. Returns false at once if the counter is still walking the sorted index.
    fn count_by_undo(&self, counter: &mut RangeCounter, pause_at: u64) -> bool {
        let RangeCounter { start, end, count, to_undo: Some(to_undo), .. } = counter else {
            return false;
        };

        let first =
            to_undo.start.checked_sub(self.retention.trimmed_count).expect("later events are kept");
        let max_events = self.work.remaining(pause_at).max(1).saturating_mul(EVENTS_PER_UNIT);
        let events = max_events.min((to_undo.end - to_undo.start) as usize);
        self.work.charge(events.div_ceil(EVENTS_PER_UNIT));
        to_undo.start += events as u64;

        let start = &start[..];
        let end = end.as_deref();
        for event in self.events.iter_from(first as usize).take(events) {
            let VersionFields { key, value, writes, .. } = event.fields();
            // `writes` is etcd's `version` of the key: 1 for a create and 0 for a delete. An
            // overwrite has a higher one, and does not change the number of keys.
            if writes <= 1 && start <= key && end.is_none_or(|end| key < end) {
                *count += if value.is_some() { -1 } else { 1 };
            }
        }
        to_undo.is_empty()
    }
}
