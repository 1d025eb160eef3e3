//! Reads the changes of a range of keys in the order of their revisions, for watches.
//!
//! A reader is a [`Cursor`], which copies nothing and stays valid when a snapshot replaces the store.

use smallvec::SmallVec;

use super::event_index::candidates;
use super::range::{contains, upper_bound};
use super::{PREFETCH_KEYS, Store, StoreError, Version};
use crate::types::Revision;

/// The most bytes of an encoded version beside its key and value.
const NUMBERS_BYTES: usize = 64;

/// The position of the next event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// Its revision. The events of earlier ones were read.
    pub revision: Revision,
    /// The number of the events of that revision that were passed.
    pub offset: usize,
}

/// The events that a watcher wants.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The first key.
    pub key: Box<[u8]>,
    /// The end of the range, as in a `RangeRequest`.
    pub range_end: Box<[u8]>,
    /// Omits puts.
    pub omits_puts: bool,
    /// Omits deletes.
    pub omits_deletes: bool,
    /// Events after this revision come with the version that they replaced.
    pub previous_after: Option<Revision>,
}

/// A put or a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The version that it wrote.
    pub version: Version,
    /// The value that it replaced, if the filter asks for it.
    pub previous: Option<Version>,
}

/// Events in the order of their revisions. A watcher that keeps up usually gets one.
pub type Events = SmallVec<Event, 1>;

/// The work that is left for a turn. A read makes progress even without any.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// The number of events and keys to visit.
    pub visits: usize,
    /// The size of the events to return.
    pub bytes: usize,
}

/// The history that watchers have yet to read. It outlives a compaction.
#[derive(Clone, Copy, Debug)]
pub struct Watched {
    /// The events from this revision on are kept in any case.
    pub needed: Revision,
    /// Those from this one on are kept while the compacted history is below `max_bytes`.
    pub wanted: Revision,
    /// The limit of the compacted history.
    pub max_bytes: usize,
}

impl Cursor {
    /// Returns the position before the events of a revision.
    #[must_use]
    pub fn at(revision: Revision) -> Cursor {
        Cursor { revision, offset: 0 }
    }

    /// Moves to the next event, which has this revision.
    pub fn reach(&mut self, revision: Revision) {
        if revision > self.revision {
            *self = Cursor::at(revision);
        }
    }
}

impl Filter {
    /// Returns whether the watcher wants the event that wrote this version.
    #[must_use]
    pub fn matches(&self, version: &Version) -> bool {
        let is_omitted = if version.is_deleted() { self.omits_deletes } else { self.omits_puts };
        !is_omitted && contains(&self.key, &self.range_end, version.key())
    }

    /// Returns whether that event comes with the version that it replaced.
    #[must_use]
    pub fn wants_previous(&self, version: &Version) -> bool {
        // In an imported history, one revision may delete a key and create it again.
        self.previous_after.is_some_and(|after| version.revision() > after)
            && version.item().writes != 1
    }
}

impl Event {
    /// Returns the most bytes of its encoding.
    #[must_use]
    pub fn max_bytes(&self) -> usize {
        let size = |version: &Version| version.payload_bytes() + NUMBERS_BYTES;
        size(&self.version) + self.previous.as_ref().map_or(0, size)
    }
}

impl Allowance {
    /// Returns whether the turn is over.
    #[must_use]
    pub fn is_spent(self) -> bool {
        self.visits == 0 || self.bytes == 0
    }

    /// Counts work.
    pub fn spend(&mut self, visits: usize, bytes: usize) {
        self.visits = self.visits.saturating_sub(visits);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl Store {
    /// Notes the history that watchers have yet to read, if there are any.
    pub fn set_watched(&mut self, watched: Option<Watched>) {
        self.retention.watched = watched;
    }

    /// Returns whether there are watchers.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.retention.watched.is_some()
    }

    /// Returns whether a key in the range of `filter` has a value.
    #[must_use]
    pub fn has_key_in(&self, filter: &Filter) -> bool {
        if filter.range_end.is_empty() {
            return self.get(&filter.key).is_some();
        }
        self.count(&filter.key, upper_bound(&filter.range_end)) > 0
    }

    /// Returns the first revision from which on no event has been freed.
    #[must_use]
    pub fn first_kept_event(&self) -> Revision {
        self.retention.last_trimmed.next()
    }

    /// Returns the kept events from a cursor on, with those of a paused command.
    pub fn events_from(&self, cursor: Cursor) -> impl ExactSizeIterator<Item = &Version> {
        let later = self.events_after(cursor.revision.prev()).len();
        self.events.iter_from(self.events.len() - later.saturating_sub(cursor.offset))
    }

    /// Returns the first kept version of a key from `revision` on.
    #[must_use]
    pub fn version_from(&self, key: &[u8], revision: Revision) -> Option<&Version> {
        self.versions_from(self.newest.get(key)?, revision).next()
    }

    /// Reads the next events up to revision `last`, and moves the cursor behind them. They are whole
    /// revisions, or a part of one that exceeds the allowance.
    ///
    /// # Errors
    /// When an event or a replaced value that the filter may want was freed.
    pub fn read_events(
        &self,
        filter: &Filter,
        cursor: &mut Cursor,
        last: Revision,
        allowance: &mut Allowance,
    ) -> Result<Events, StoreError> {
        let first_previous = filter.previous_after.map(|after| after.next().max(cursor.revision));
        if cursor.revision <= self.retention.last_trimmed
            || first_previous.is_some_and(|first| first <= self.retention.last_released)
        {
            return Err(StoreError::Compacted);
        }
        let mut found = Events::new();
        let is_complete = match filter.range_end.is_empty() {
            true => self.read_key(filter, cursor, last, allowance, &mut found),
            false => self.read_range(filter, cursor, last, allowance, &mut found),
        };
        if is_complete {
            cursor.reach(last.next());
        }
        Ok(found)
    }

    fn read_key(
        &self,
        filter: &Filter,
        cursor: &mut Cursor,
        last: Revision,
        allowance: &mut Allowance,
        found: &mut Events,
    ) -> bool {
        let Some(newest) = self.newest.get(&filter.key) else { return true };
        let mut versions = self.versions_from(newest, cursor.revision).peekable();
        while let Some(version) = versions.next_if(|version| version.revision() <= last) {
            found.extend(self.event(version, filter, allowance));
            if versions.peek().is_some_and(|next| next.revision() == version.revision()) {
                continue;
            }
            cursor.reach(version.revision().next());
            if allowance.is_spent() {
                return false;
            }
        }
        true
    }

    fn read_range(
        &self,
        filter: &Filter,
        cursor: &mut Cursor,
        last: Revision,
        allowance: &mut Allowance,
        found: &mut Events,
    ) -> bool {
        let first = self.events.len() - self.events_from(*cursor).len();
        let end = self.events.len() - self.events_after(last).len();
        // Such is the read for lent streams. Any other filter may want few of the next events.
        let wants_all_previous =
            filter.previous_after.is_some() && *filter.key == [0] && *filter.range_end == [0];

        let parts = self.events.parts(first..end);
        let mut positions = parts.flat_map(|part| candidates(part, filter, &self.work));
        while let began = self.work()
            && let Some(at) = positions.next()
        {
            allowance.spend((self.work() - began) as usize, 0);
            if wants_all_previous && (at - first).is_multiple_of(PREFETCH_KEYS) {
                self.prefetch_replaced(self.events.iter_from(at).take(end - at));
            }
            let version = &self.events[at];
            let revision = self.events[at].revision();
            if allowance.is_spent() && at > first {
                if revision > cursor.revision {
                    // The next read begins this revision again.
                    found.retain(|event| event.version.revision() < revision);
                    *cursor = Cursor::at(revision);
                } else {
                    cursor.offset += at - first;
                }
                return false;
            }
            found.extend(self.event(version, filter, allowance));
        }
        true
    }

    fn event(
        &self,
        version: &Version,
        filter: &Filter,
        allowance: &mut Allowance,
    ) -> Option<Event> {
        self.work.charge(1);
        allowance.spend(1, 0);
        if !filter.matches(version) {
            return None;
        }
        let previous =
            filter.wants_previous(version).then(|| self.at(version, version.revision().prev()));
        let event = Event { version: version.clone(), previous: previous.flatten().cloned() };
        allowance.spend(0, event.max_bytes());
        Some(event)
    }
}
