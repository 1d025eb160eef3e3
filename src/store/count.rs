//! Counts the keys that a range had at a past revision, in steps.
//!
//! Each page of a list tells the number of all keys that are left. There are three ways to that number:
//!
//! ```text
//!   recall   the count of the page before, less the keys in between    a step for each key of a page
//!   visit    the sums of the order, and the keys of changed chunks     a step for each key of those chunks
//!   undo     the present count, less the later creates, plus deletes   a step for 32 later events
//! ```
//!
//! A recalled count only shortens the range (`page_counts`). A range with far fewer keys than later events is
//! visited. So is a longer one at first, because few of its chunks may have changed; if many have, the undo takes over.

use std::ops::Range;

use super::order::Key;
use super::page_counts::Rest;
use super::{Item, Store, Version};
use crate::types::Revision;

/// Checking this many events takes about as long as visiting a key and encoding it.
const COUNTED_EVENTS: usize = 32;
/// Checking this many events takes about as long as visiting a key only to count it.
const VISITED_EVENTS: usize = 2;
/// The visits of a long range may take one in this many parts of the work of the undo.
const TRIAL_PARTS: usize = 8;
/// A count is remembered if its keys and its work are at least this many.
const REMEMBERED_KEYS: usize = 256;

/// A count that is under way. Its caller keeps the versions of its revision.
#[derive(Debug)]
pub(super) struct Counting {
    revision: Revision,
    /// The first key that was not visited.
    start: Key,
    end: Option<Key>,
    /// The keys so far. It may be negative during the undo.
    count: isize,
    /// The work of the visits so far.
    spent: usize,
    /// The numbers of the events that are left to undo, once the visits have ended.
    undone: Option<Range<u64>>,
    page: Option<PageCount>,
}

/// The count of the rest of a list, which the next page may recall.
#[derive(Debug)]
struct PageCount {
    rest: Rest,
    /// The request has named no revision.
    is_first: bool,
    /// The rest of another page with its count, if only the keys between the two are counted.
    recalled: Option<(Rest, usize)>,
}

impl Counting {
    /// Begins to count a range without the help of other reads.
    pub(super) fn new((start, end): (&[u8], Option<&[u8]>), revision: Revision) -> Counting {
        let start = Key::from(start);
        let end = end.map(Key::from);
        Counting { revision, start, end, count: 0, spent: 0, undone: None, page: None }
    }
}

impl Store {
    /// Returns the number of keys from `start` on, and before `end`, whose newest version has a value.
    pub(super) fn count(&self, start: &[u8], end: Option<&[u8]>) -> usize {
        self.order().count((start, end), Revision(u64::MAX), |_| true, u64::MAX, &self.work).0
    }

    /// Begins to count the rest of a list, from the nearest count that is remembered.
    pub(super) fn count_rest(&self, rest: Rest, is_first: bool) -> Counting {
        assert!(rest.revision <= self.revision, "only the count of a whole revision stays true");
        let size =
            |(start, end): (&[u8], Option<&[u8]>)| self.order().count_all(start, end, &self.work);

        // The sums of the order have the present count.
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

    /// Continues a count until the work reaches `until`. Returns the result at its end.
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
                // The list has moved on, and does not come back.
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

    /// Visits further chunks. Returns true at the end of the range. Begins the undo if that is cheaper.
    fn visit_changed(&self, counting: &mut Counting, until: u64) -> bool {
        let revision = counting.revision;
        let end = counting.end.as_deref();
        let later = self.events_after(revision).len();
        // Events of the first format do not tell whether they created their key.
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

    /// Undoes further events, if the undo has begun. Returns true after the last one.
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
            if writes <= 1 && start <= key && end.is_none_or(|end| key < end) {
                *count += if value.is_some() { -1 } else { 1 };
            }
        }
        undone.is_empty()
    }
}
