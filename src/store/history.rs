//! Keeps replaced versions, measures them, and frees them after a compaction.
//!
//! ```text
//!                       before F     at F      after F        F: the compacted revision
//!   events              freed        kept      kept
//!   what they replaced  freed        freed     kept
//! ```
//!
//! A key may have several versions at one revision: etcd lets a transaction delete and put it, and an
//! import keeps that revision. Readers see the last version, and watchers get all.

use std::collections::VecDeque;
use std::mem::size_of;

use super::order::Place;
use super::prefetch::{self, Batch};
use super::{Keyed, PREFETCH_KEYS, Store, Table, Version, Watched, spared};
use crate::types::Revision;

/// The number of last events that a search tries first.
const RECENT_EVENTS: usize = 16;
/// A shorter queue of versions grows into a new allocation. A reallocation would look the old one up in the
/// allocator's tables, which takes two cache misses that no prefetch covers.
const SHORT_QUEUE: usize = 256;

/// The replaced versions of a key, oldest first. There is at least one. The key's place in the order
/// costs no memory here, and only keys that are overwritten need it.
#[derive(Debug)]
pub(super) enum Older {
    One(Version, Place),
    #[allow(clippy::box_collection, reason = "halves the table that a large delete fills")]
    Many(Box<VecDeque<Version>>, Place),
}

const _: () = assert!(size_of::<Older>() == 2 * size_of::<u64>());

impl Keyed for Older {
    fn key(&self) -> &[u8] {
        self.first().key()
    }
}

impl Older {
    pub(super) fn place(&self) -> Place {
        let (Older::One(_, place) | Older::Many(_, place)) = self;
        *place
    }

    /// Asks for the memory that a look-up of these keys and a [`push`](Older::push) need, in stages.
    pub(super) fn prefetch(all: &[&Older]) {
        let mut queues = Batch::<&VecDeque<Version>>::new();
        for older in all {
            match older {
                Older::One(version, _) => version.prefetch(),
                Older::Many(versions, _) => {
                    prefetch::line::<VecDeque<Version>>(&**versions);
                    queues.push(versions);
                }
            }
        }

        for versions in &queues {
            prefetch::line(&versions[0]);
            prefetch::line(&versions[versions.len() - 1]);
        }
        queues.iter().for_each(|versions| versions[0].prefetch());
    }

    pub(super) fn push(&mut self, version: Version, place: Place) {
        match self {
            Older::One(first, _) => {
                let mut versions = VecDeque::with_capacity(4);
                versions.extend([first.clone(), version]);
                *self = Older::Many(Box::new(versions), place);
            }
            Older::Many(versions, seen) => {
                if versions.len() == versions.capacity() && versions.len() < SHORT_QUEUE {
                    let mut larger = VecDeque::with_capacity(2 * versions.len());
                    larger.append(versions);
                    **versions = larger;
                }
                versions.push_back(version);
                *seen = place;
            }
        }
    }

    /// Returns the last version up to `revision`.
    fn at(&self, revision: Revision) -> Option<&Version> {
        let is_visible = |version: &Version| version.revision() <= revision;
        match self {
            Older::One(version, _) => is_visible(version).then_some(version),
            // Watchers ask for the last one, and each step of a search may miss the cache.
            Older::Many(versions, _) if versions.back().is_some_and(is_visible) => versions.back(),
            Older::Many(versions, _) => {
                versions.get(versions.partition_point(is_visible).checked_sub(1)?)
            }
        }
    }

    /// Returns the versions from `revision` on.
    fn iter_from(&self, revision: Revision) -> impl Iterator<Item = &Version> {
        let is_earlier = |version: &Version| version.revision() < revision;
        let parts = match self {
            Older::One(version, _) => [std::slice::from_ref(version), &[]],
            Older::Many(versions, _) => versions.as_slices().into(),
        };
        // Most watchers need none, and each step of a search may miss the cache.
        let [front, back] = parts.map(|part| match part.last() {
            Some(last) if !is_earlier(last) => &part[part.partition_point(is_earlier)..],
            _ => &[],
        });
        front.iter().chain(back)
    }

    fn first(&self) -> &Version {
        match self {
            Older::One(version, _) => version,
            Older::Many(versions, _) => &versions[0],
        }
    }

    pub(super) fn last(&self) -> &Version {
        match self {
            Older::One(version, _) => version,
            Older::Many(versions, _) => &versions[versions.len() - 1],
        }
    }
}

impl Table<Older> {
    /// Returns the version of a key at a revision, if it had a value then. `newest` is its newest
    /// version.
    pub(super) fn at<'a>(&'a self, newest: &'a Version, revision: Revision) -> Option<&'a Version> {
        let found = if newest.revision() <= revision {
            newest
        } else {
            self.get(newest.key())?.at(revision)?
        };
        (!found.is_deleted()).then_some(found)
    }
}

impl Store {
    /// Frees some versions that no reader may ask for. Returns whether any are left. The more was
    /// recorded since the last call, the more it frees, so that it keeps up with any load.
    pub fn trim(&mut self) -> bool {
        // Until a snapshot is loaded, the marks are those of the replaced state.
        if !self.is_loading {
            self.retention.assert_kept(self.events.len());
        }
        if self.is_sorting() {
            // The removal of a key would start the sort over.
            return false;
        }

        let (floor, first) = self.retention.trim_limits(self.first_watched());
        for step in 0..self.retention.take_steps() {
            if step.is_multiple_of(PREFETCH_KEYS)
                && self.events.get(0).is_some_and(|event| event.revision() < first)
            {
                self.prefetch_trim(first);
            }
            if let Some(event) = self.events.pop_front_if(|event| event.revision() < first) {
                self.forget(&event);
            } else if let Some(event) = self.events.get(self.retention.released)
                && event.revision() <= floor
            {
                let event = event.clone();
                self.free_older(&event, |older| older.revision() < event.revision());
                self.retention.released += 1;
                self.retention.last_released = self.retention.last_released.max(event.revision());
            } else if !spared::free_one(&mut self.retention.unread) {
                return false;
            }
            self.work.charge(1);
        }
        true
    }

    /// Returns the first revision whose events are kept for watchers.
    fn first_watched(&self) -> Revision {
        let Some(Watched { needed, wanted, max_bytes }) = self.retention.watched else {
            return self.next_revision();
        };
        let compacted_bytes =
            self.retention.history_bytes.saturating_sub(self.readable_history_bytes());
        if compacted_bytes < max_bytes { needed.min(wanted) } else { needed }
    }

    /// Gives up the events of the last revision, if that is compacted and has only deletes. They can
    /// be as large as the deleted keys, and a full store accepts no write that would outdate them.
    pub fn forget_deletes(&mut self) {
        let has_events = self.events.back().is_some_and(|last| last.revision() == self.revision);
        if self.retention.compacted == self.revision && has_events && self.last_put < self.revision
        {
            self.retention.forgotten_before =
                self.retention.forgotten_before.max(self.next_revision());
        }
    }

    /// Returns the memory of the history that is not compacted.
    #[must_use]
    pub fn readable_history_bytes(&self) -> usize {
        self.recorded_until(self.revision) - self.recorded_until(self.retention.compacted)
    }

    /// Returns the revision to compact to so that about `bytes` of history stay, and no more.
    #[must_use]
    pub fn revision_keeping(&self, bytes: usize) -> Revision {
        let least_bytes = self.recorded_until(self.revision).saturating_sub(bytes);
        self.retention.first_mark_from(least_bytes).unwrap_or(self.revision)
    }

    /// Returns the first revision at which a watch may start.
    #[must_use]
    pub fn first_event(&self) -> Revision {
        self.retention.first_event()
    }

    /// Returns the kept versions of a key from `revision` on, given its newest one.
    pub(super) fn versions_from<'a>(
        &'a self,
        newest: &'a Version,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        let newest = Some(newest).filter(|newest| newest.revision() >= revision);
        let older = newest.and_then(|newest| self.older.get(newest.key()));
        older.into_iter().flat_map(move |older| older.iter_from(revision)).chain(newest)
    }

    pub(super) fn events_after(
        &self,
        revision: Revision,
    ) -> impl DoubleEndedIterator<Item = &Version> + ExactSizeIterator {
        // Most readers are near the end, and each comparison may miss the cache.
        let is_earlier = |event: &Version| event.revision() <= revision;
        let first = match self.events.iter_from(0).rev().take(RECENT_EVENTS).position(is_earlier) {
            Some(later) => self.events.len() - later,
            None => self.events.partition_point(is_earlier),
        };
        self.events.iter_from(first)
    }

    /// Returns the size of the history that was recorded up to a readable revision, or a bit less.
    pub(super) fn recorded_until(&self, revision: Revision) -> usize {
        if revision == self.revision && self.paused.is_none() {
            return self.retention.recorded_bytes;
        }
        self.retention.marked_bytes(revision)
    }

    /// Frees the versions that a trimmed event replaced, and its own version if it is a delete.
    fn forget(&mut self, event: &Version) {
        self.retention.event_trimmed(event);
        if event.is_deleted() {
            self.deletes.add(event.key(), event.revision());
        }

        // Versions of its revision may also follow the event. They stay.
        let key = event.key();
        let mut is_passed = false;
        self.free_older(event, |older| {
            if older.is(event) {
                is_passed = true;
                return event.is_deleted();
            }
            !is_passed && older.revision() <= event.revision()
        });
        if event.is_deleted() && self.newest.get(key).is_some_and(|newest| newest.is(event)) {
            self.retention.version_freed(event, event.revision());
            self.counts.freed_versions += 1;
            self.newest.remove(self.newest.hash(key), key);
            if let Some(order) = self.order_mut() {
                order.remove(key);
            }
        }
    }

    /// Frees the replaced versions of an event's key, oldest first, while they are outdated.
    fn free_older(&mut self, event: &Version, mut is_outdated: impl FnMut(&Version) -> bool) {
        let key = event.key();
        let until = event.revision();
        let hash = self.older.hash(key);
        let Some(older) = self.older.get_mut(hash, key) else { return };
        while is_outdated(older.first()) {
            self.retention.version_freed(older.first(), until);
            self.counts.freed_versions += 1;
            let Older::Many(versions, place) = older else {
                return drop(self.older.remove(hash, key));
            };
            versions.pop_front();
            if versions.len() == 1 {
                *older = Older::One(versions[0].clone(), *place);
            }
        }
    }
}
