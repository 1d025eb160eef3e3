//! Counts the keys that a range had at a past revision, incrementally.
//!
//! The response for each page of a list reports the total number of remaining keys. Visiting them all for every page would make a paginated list quadratic, so three methods are combined:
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
//! A cached count (`page_counts.rs`) only shortens the range that is left to count. A range with far fewer keys than later events is counted by chunks. A longer range also starts that way, because few of its chunks may have changed. If many have, the count switches to undoing the events.

use std::ops::Range;

use super::order::Key;
use super::page_counts::Rest;
use super::{Item, Store, Version};
use crate::types::Revision;

/// Undoing this many events takes about as long as visiting and encoding one key, which is one work unit.
const COUNTED_EVENTS: usize = 32;
/// Undoing this many events takes about as long as visiting one key only to count it.
const VISITED_EVENTS: usize = 2;
/// Counting a long range by chunks is abandoned once it has cost the work of the undo divided by this number.
const TRIAL_PARTS: usize = 8;
/// A count is cached only if the number of keys plus the work spent reaches this threshold. Smaller counts are cheap to repeat.
const REMEMBERED_KEYS: usize = 256;

/// The state of an incremental count of the keys in a range. The caller must keep the versions at `revision` from being freed.
#[derive(Debug)]
pub(super) struct Counting {
    revision: Revision,
    /// The first key that is not counted yet.
    start: Key,
    end: Option<Key>,
    /// The running total. It may be negative while events are being undone.
    count: isize,
    /// The work spent so far on counting by chunks.
    spent: usize,
    /// The sequence numbers of the events that are left to undo. `None` while counting by chunks.
    undone: Option<Range<u64>>,
    page: Option<PageCount>,
}

/// Describes which part of a paginated list is being counted, so that the result can be cached for the next page.
#[derive(Debug)]
struct PageCount {
    rest: Rest,
    /// True if the request named no revision, which marks the first page of a list.
    is_first: bool,
    /// The cached remainder and count of another page of the list. If set, only the keys between the two pages are counted.
    recalled: Option<(Rest, usize)>,
}

impl Counting {
    /// Creates a counter for a whole range, which neither reads nor fills the cache of page counts.
    pub(super) fn new((start, end): (&[u8], Option<&[u8]>), revision: Revision) -> Counting {
        let start = Key::from(start);
        let end = end.map(Key::from);
        Counting { revision, start, end, count: 0, spent: 0, undone: None, page: None }
    }
}

impl Store {
    /// Returns the number of keys in `start..end` whose newest version is not a tombstone.
    pub(super) fn count(&self, start: &[u8], end: Option<&[u8]>) -> usize {
        self.order().count((start, end), Revision(u64::MAX), |_| true, u64::MAX, &self.work).0
    }

    /// Creates a counter for the keys that remain after a page of a list. It starts from the nearest cached count, if that leaves fewer keys to count.
    pub(super) fn count_rest(&self, rest: Rest, is_first: bool) -> Counting {
        assert!(rest.revision <= self.revision, "only the count of a whole revision stays true");
        let size =
            |(start, end): (&[u8], Option<&[u8]>)| self.order().count_all(start, end, &self.work);

        // At the current revision the sums in the sorted index give the count directly, so the cache is consulted only for past revisions.
        let is_past = rest.revision < self.revision || self.is_paused();
        let nearest = if is_past { self.page_counts.borrow().around(&rest) } else { [None, None] };
        let sized =
            nearest.into_iter().flatten().map(|known| (size(rest.between(&known.0)), known));
        let recalled = sized
            .min_by_key(|(keys, _)| *keys)
            .filter(|(keys, _)| *keys < size(rest.bounds()))
            .map(|(_, known)| known);

        let range = recalled.as_ref().map_or(rest.bounds(), |(known, _)| rest.between(known));
        let counting = Counting::new(range, rest.revision);
        Counting { page: Some(PageCount { rest, is_first, recalled }), ..counting }
    }

    /// Continues a count until the work meter reaches `until`. Returns the count once it is complete.
    pub(super) fn count_on(&self, counting: &mut Counting, until: u64) -> Option<usize> {
        let is_visited = counting.undone.is_none() && self.visit_changed(counting, until);
        if !is_visited && !self.undo_events(counting, until) {
            return None;
        }

        let counted = usize::try_from(counting.count).expect("each later create has its event");
        let Some(PageCount { rest, is_first, recalled }) = counting.page.take() else {
            return Some(counted);
        };

        let mut page_counts = self.page_counts.borrow_mut();
        let count = match &recalled {
            Some((known, count)) if rest.is_within(known) => {
                // The list has advanced past the cached page and will not request it again, so evict it.
                page_counts.remove(known);
                count - counted
            }
            Some((_, count)) => count + counted,
            None => counted,
        };

        if recalled.is_some() || count + counting.spent >= REMEMBERED_KEYS {
            page_counts.insert(rest, count, is_first);
        }
        Some(count)
    }

    /// Continues to count by chunks. Returns true at the end of the range. Once this has used up its budget, it switches the counter to undoing events.
    fn visit_changed(&self, counting: &mut Counting, until: u64) -> bool {
        let revision = counting.revision;
        let end = counting.end.as_deref();
        let later = self.events_after(revision).len();
        // The undo needs every later event, and must be able to recognize creates. Events of the first format do not record whether they created their key.
        let has_events = self.history_start().is_some_and(|start| start.revision <= revision);
        let undo = later / COUNTED_EVENTS;
        let is_short = undo > 0
            && self.order().count_all(&counting.start, end, &self.work) <= later / VISITED_EVENTS;
        let budget = if has_events && !is_short { undo / TRIAL_PARTS } else { usize::MAX };

        let began = self.work();
        let until = until.min(self.work.after(budget.saturating_sub(counting.spent)));
        let was_live = |newest: &Version| self.at(newest, revision).is_some();
        let (count, next) =
            self.order().count((&counting.start, end), revision, was_live, until, &self.work);
        counting.count += count.cast_signed();
        counting.spent += (self.work() - began) as usize;
        let Some(next) = next else { return true };

        counting.start = Key::from(next);
        if counting.spent >= budget {
            let after = self.retention.trimmed + self.events.len() as u64;
            counting.count += self.count(&counting.start, end).cast_signed();
            counting.undone = Some(after - later as u64..after);
        }
        false
    }

    /// Undoes more of the events after the counter's revision. Returns true after the last one, and false if the counter is still counting by chunks.
    fn undo_events(&self, counting: &mut Counting, until: u64) -> bool {
        let Counting { start, end, count, undone: Some(undone), .. } = counting else {
            return false;
        };

        let first =
            undone.start.checked_sub(self.retention.trimmed).expect("later events are kept");
        let most = self.work.left(until).max(1).saturating_mul(COUNTED_EVENTS);
        let events = most.min((undone.end - undone.start) as usize);
        self.work.charge(events.div_ceil(COUNTED_EVENTS));
        undone.start += events as u64;

        let start = &start[..];
        let end = end.as_deref();
        for event in self.events.iter_from(first as usize).take(events) {
            let Item { key, value, writes, .. } = event.item();
            // Only creates (1 write) and deletes (0 writes) change the number of keys.
            if writes <= 1 && start <= key && end.is_none_or(|end| key < end) {
                *count += if value.is_some() { -1 } else { 1 };
            }
        }
        undone.is_empty()
    }
}
