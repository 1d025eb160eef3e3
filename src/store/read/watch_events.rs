//! Reads the puts and deletes in a range of keys in revision order, for watches.
//!
//! Each put or delete is an *event*, which the store keeps as the version that it wrote. A delete
//! writes a *tombstone*, a version without a value. The *event queue* lists all of them in revision
//! order.
//!
//! A watcher's position is an [`EventCursor`]. It holds no events and no pointers into the store,
//! so it stays valid when a snapshot replaces the store.

use smallvec::SmallVec;

use super::range::{range_contains, upper_bound};
use crate::store::index::event_index::candidates;
use crate::store::{PREFETCH_KEYS, Store, StoreError, Version};
use crate::types::Revision;

/// The maximum size of an encoded version, excluding its key and value.
const MAX_OVERHEAD_BYTES: usize = 64;

/// The position of the next event that a watcher reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventCursor {
    /// The revision of the next event. All events of earlier revisions have been read.
    pub revision: Revision,
    /// The number of events of that revision that have already been read or skipped.
    pub offset: usize,
}

/// Selects the events that a watcher receives.
#[derive(Clone, Debug, Default)]
pub struct EventFilter {
    /// The first key of the watched range.
    pub key: Box<[u8]>,
    /// The end of the range, as in a `RangeRequest`.
    pub range_end: Box<[u8]>,
    /// Omits puts.
    pub omits_puts: bool,
    /// Omits deletes.
    pub omits_deletes: bool,
    /// If set, events with a later revision than this one include the previous version of their key
    /// (etcd's `prev_kv`).
    pub previous_after: Option<Revision>,
}

/// A put or a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreEvent {
    /// The version that the event wrote. For a delete, it is a tombstone.
    pub version: Version,
    /// The previous version of the key, if it existed and the filter requests it.
    pub previous: Option<Version>,
}

/// Events in revision order. A watcher that keeps up usually reads a single event, which is stored
/// inline.
pub type StoreEvents = SmallVec<StoreEvent, 1>;

/// The work that a watch stream may still do before it must yield to other tasks. A read makes some
/// progress even with an empty budget.
#[derive(Clone, Copy, Debug)]
pub struct WorkBudget {
    /// The number of events and keys that may still be visited.
    pub visits: usize,
    /// The total size of the events that may still be returned.
    pub bytes: usize,
}

/// Describes the events that watchers have not read yet. The store keeps them even after they are
/// compacted, so that a compaction does not cancel a watcher that is slightly behind.
#[derive(Clone, Copy, Debug)]
pub struct WatchedHistory {
    /// The first revision whose events have not been dispatched yet to the watchers, or to the
    /// worker threads that serve them. Events from here on are kept regardless of their memory.
    pub needed: Revision,
    /// The first revision that the slowest watcher has yet to read. It is at most `needed`. The
    /// events between the two are kept only while the compacted history takes less than
    /// `max_bytes`, so that a slow client cannot exhaust the memory.
    pub wanted: Revision,
    /// The memory limit for compacted history that is kept for slow watchers.
    pub max_bytes: usize,
}

impl EventCursor {
    /// Returns the position before the events of a revision.
    #[must_use]
    pub fn at(revision: Revision) -> EventCursor {
        EventCursor { revision, offset: 0 }
    }

    /// Moves the cursor to the first event of `revision`, unless it is already in or past that
    /// revision.
    pub fn advance_to(&mut self, revision: Revision) {
        if revision > self.revision {
            *self = EventCursor::at(revision);
        }
    }
}

impl EventFilter {
    /// Returns whether the event that wrote `version` passes the filter.
    #[must_use]
    pub fn matches(&self, version: &Version) -> bool {
        let is_omitted = if version.is_deleted() { self.omits_deletes } else { self.omits_puts };
        !is_omitted && range_contains(&self.key, &self.range_end, version.key())
    }

    /// Returns whether the event that wrote `version` must include the previous version of its key.
    #[must_use]
    pub fn wants_previous(&self, version: &Version) -> bool {
        // A put that created its key has no previous version. A lookup could
        // wrongly find one, because a history imported from etcd may delete and recreate a key in
        // the same revision.
        self.previous_after.is_some_and(|after| version.revision() > after)
            && !version.is_creation()
    }
}

impl StoreEvent {
    /// Returns an upper bound on the encoded size of the event.
    #[must_use]
    pub fn max_bytes(&self) -> usize {
        let size = |version: &Version| version.payload_bytes() + MAX_OVERHEAD_BYTES;
        size(&self.version) + self.previous.as_ref().map_or(0, size)
    }
}

impl WorkBudget {
    /// Returns whether the budget is used up, so that the caller should yield.
    #[must_use]
    pub fn is_spent(self) -> bool {
        self.visits == 0 || self.bytes == 0
    }

    /// Subtracts completed work from the budget.
    pub fn spend(&mut self, visits: usize, bytes: usize) {
        self.visits = self.visits.saturating_sub(visits);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl Store {
    /// Sets the history that must be kept for watchers, or `None` if there are no watchers.
    pub fn set_watched(&mut self, watched: Option<WatchedHistory>) {
        self.retention.watched = watched;
    }

    /// Returns whether there are watchers.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.retention.watched.is_some()
    }

    /// Returns whether any key currently exists in the range of `filter`.
    #[must_use]
    pub fn has_key_in(&self, filter: &EventFilter) -> bool {
        if filter.range_end.is_empty() {
            return self.get(&filter.key).is_some();
        }
        self.count_live(&filter.key, upper_bound(&filter.range_end)) > 0
    }

    /// Returns the first revision from which all events are still in memory. It may be below the
    /// compacted revision.
    #[must_use]
    pub fn first_kept_event(&self) -> Revision {
        self.retention.last_trimmed.next()
    }

    /// Returns the events in memory from `cursor` on, including those of a command that is only
    /// partly applied.
    pub fn events_from(&self, cursor: EventCursor) -> impl ExactSizeIterator<Item = &Version> {
        let later = self.events_after(cursor.revision.prev()).len();
        self.events.iter_from(self.events.len() - later.saturating_sub(cursor.offset))
    }

    /// Returns the oldest version of `key` that is still in memory and has at least `revision`.
    #[must_use]
    pub fn version_from(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        self.versions_from(self.newest.get(key)?, revision).next()
    }

    /// Reads the next matching events up to revision `last`, and moves the cursor past them. The
    /// result consists of whole revisions, unless a single revision exceeds the budget and is
    /// returned in parts.
    ///
    /// # Errors
    /// When an event or a previous value that the filter may need has already been freed.
    pub fn read_events(
        &self,
        filter: &EventFilter,
        cursor: &mut EventCursor,
        last: Revision,
        budget: &mut WorkBudget,
    ) -> Result<StoreEvents, StoreError> {
        let first_previous = filter.previous_after.map(|after| after.next().max(cursor.revision));
        if cursor.revision <= self.retention.last_trimmed
            || first_previous.is_some_and(|first| first <= self.retention.last_released)
        {
            return Err(StoreError::Compacted);
        }

        let mut events = StoreEvents::new();
        let is_complete = if filter.range_end.is_empty() {
            self.read_key_events(filter, cursor, last, budget, &mut events)
        } else {
            self.read_range_events(filter, cursor, last, budget, &mut events)
        };
        if is_complete {
            cursor.advance_to(last.next());
        }
        Ok(events)
    }

    /// Reads the events of a single key from its list of versions. Returns true if it has reached
    /// revision `last`.
    fn read_key_events(
        &self,
        filter: &EventFilter,
        cursor: &mut EventCursor,
        last: Revision,
        budget: &mut WorkBudget,
        events: &mut StoreEvents,
    ) -> bool {
        let Some(newest) = self.newest.get(&filter.key) else { return true };
        let mut versions = self.versions_from(newest, cursor.revision).peekable();
        while let Some(version) = versions.next_if(|version| version.revision() <= last) {
            events.extend(self.visit_event(version, filter, budget));
            // Data imported from etcd can have several versions of a key at one revision. Stop only
            // after the last of them: a single-key read resumes at the start of a revision, and
            // would return the earlier ones twice.
            if versions.peek().is_some_and(|next| next.revision() == version.revision()) {
                continue;
            }
            cursor.advance_to(version.revision().next());
            if budget.is_spent() {
                return false;
            }
        }
        true
    }

    /// Reads the events of a key range from the event queue. Returns true if it has reached
    /// revision `last`.
    fn read_range_events(
        &self,
        filter: &EventFilter,
        cursor: &mut EventCursor,
        last: Revision,
        budget: &mut WorkBudget,
        events: &mut StoreEvents,
    ) -> bool {
        let first = self.events.len() - self.events_from(*cursor).len();
        let end = self.events.len() - self.events_after(last).len();
        // Prefetch previous values only for the filter "all keys, with previous values", which is
        // used to read the events for worker threads that serve watches. Any other filter may match
        // few of the next events, so most prefetches would be wasted.
        let wants_all_previous =
            filter.previous_after.is_some() && *filter.key == [0] && *filter.range_end == [0];

        let parts = self.events.slices(first..end);
        let mut positions = parts.flat_map(|part| candidates(part, filter, &self.work));
        // Finding the next matching event may search or build an index by key over a part of the
        // event queue. Measure that work, and subtract it from the budget.
        while let work_before = self.work()
            && let Some(at) = positions.next()
        {
            budget.spend((self.work() - work_before) as usize, 0);
            if wants_all_previous && (at - first).is_multiple_of(PREFETCH_KEYS) {
                self.prefetch_replaced(self.events.iter_from(at).take(end - at));
            }

            let version = &self.events[at];
            let revision = self.events[at].revision();
            if budget.is_spent() && at > first {
                if revision > cursor.revision {
                    // Do not return a part of this revision. The next read starts it again from its
                    // first event.
                    events.retain(|event| event.version.revision() < revision);
                    *cursor = EventCursor::at(revision);
                } else {
                    cursor.offset += at - first;
                }
                return false;
            }
            events.extend(self.visit_event(version, filter, budget));
        }
        true
    }

    /// Charges the budget for one event, and returns the event if it passes the filter.
    fn visit_event(
        &self,
        version: &Version,
        filter: &EventFilter,
        budget: &mut WorkBudget,
    ) -> Option<StoreEvent> {
        self.work.charge(1);
        budget.spend(1, 0);
        if !filter.matches(version) {
            return None;
        }
        let previous = filter
            .wants_previous(version)
            .then(|| self.version_at(version, version.revision().prev()));
        let event = StoreEvent { version: version.clone(), previous: previous.flatten().cloned() };
        budget.spend(0, event.max_bytes());
        Some(event)
    }
}
