//! Keeps the replaced versions of keys, measures the history, and frees it after a compaction.
//!
//! A compaction only raises the first readable revision. *Trimming* then frees the memory in small steps:
//!
//! ```text
//!                            before C    at C     after C      C: the compacted revision
//!   events                   freed       kept     kept
//!   versions they replaced   freed       freed    kept
//! ```
//!
//! A key may have several versions at one revision: etcd lets a transaction delete and put the same key, and an import preserves such revisions. Reads see the last of these versions, and watchers receive all of them.

use std::collections::VecDeque;
use std::mem::size_of;

use super::order::Place;
use super::prefetch::{self, Batch};
use super::{Keyed, PREFETCH_KEYS, Store, Table, Version, Watched, spared};
use crate::types::Revision;

/// The number of newest events that are scanned before falling back to a binary search of the event queue.
const RECENT_EVENTS: usize = 16;
/// A full queue of versions below this length grows by moving to a new allocation instead of by `realloc`. A `realloc` looks up the old allocation in the allocator's tables, which costs two cache misses that cannot be prefetched.
const SHORT_QUEUE: usize = 256;

/// The replaced versions of one key, oldest first. There is always at least one.
///
/// The key's last known position in the sorted index is stored here too: it fits into the enum's padding, and only keys that are overwritten need it.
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

    /// Prefetches the memory that looking up these keys and calling [`push`](Older::push) will touch. Each loop follows one more level of pointers.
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

    /// Appends the version that was just replaced, and stores the key's new position hint.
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

    /// Returns the last version at or before `revision`.
    fn at(&self, revision: Revision) -> Option<&Version> {
        let is_visible = |version: &Version| version.revision() <= revision;
        match self {
            Older::One(version, _) => is_visible(version).then_some(version),
            // Watchers usually need the last version. Test it first, because each step of a binary search may miss the cache.
            Older::Many(versions, _) if versions.back().is_some_and(is_visible) => versions.back(),
            Older::Many(versions, _) => {
                versions.get(versions.partition_point(is_visible).checked_sub(1)?)
            }
        }
    }

    /// Returns the versions at or after `revision`.
    fn iter_from(&self, revision: Revision) -> impl Iterator<Item = &Version> {
        let is_earlier = |version: &Version| version.revision() < revision;
        let parts = match self {
            Older::One(version, _) => [std::slice::from_ref(version), &[]],
            Older::Many(versions, _) => versions.as_slices().into(),
        };
        // Most watchers need no replaced version. Test the last one first, because each step of a binary search may miss the cache.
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
    /// Returns the version that a key had at `revision`, or `None` if the key did not exist then. `newest` must be the key's newest version.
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
    /// Frees a batch of compacted versions that no reader needs any more. Returns whether there may be more to free. The batch grows with the number of writes since the last call, so that trimming keeps up with any load.
    pub fn trim(&mut self) -> bool {
        // While a snapshot is loading, the retention bounds still describe the previous state, so the invariants need not hold.
        if !self.is_loading {
            self.retention.assert_kept(self.events.len());
        }
        if self.is_sorting() {
            // Do not trim while the sorted index is being built: removing a key would restart the build.
            return false;
        }

        let (floor, first) = self.retention.trim_limits(self.first_watched());
        for step in 0..self.retention.take_steps() {
            if step.is_multiple_of(PREFETCH_KEYS)
                && self.events.get(0).is_some_and(|event| event.revision() < first)
            {
                self.prefetch_trim(first);
            }
            // Each step does the first of these that is possible: drop the oldest event, free the versions that a kept but compacted event replaced, or free a version left by a closed view.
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

    /// Returns the first revision whose events must be kept for watchers.
    fn first_watched(&self) -> Revision {
        let Some(Watched { needed, wanted, max_bytes }) = self.retention.watched else {
            return self.next_revision();
        };
        let compacted_bytes =
            self.retention.history_bytes.saturating_sub(self.readable_history_bytes());
        if compacted_bytes < max_bytes { needed.min(wanted) } else { needed }
    }

    /// Lets trimming free the events of the latest revision, if that revision is compacted and has only deletes. They are normally kept until a later revision is compacted. But their tombstones can be as large as the deleted keys, and a full store accepts no write that would create a later revision.
    pub fn forget_deletes(&mut self) {
        let has_events = self.events.back().is_some_and(|last| last.revision() == self.revision);
        if self.retention.compacted == self.revision && has_events && self.last_put < self.revision
        {
            self.retention.forgotten_before =
                self.retention.forgotten_before.max(self.next_revision());
        }
    }

    /// Returns the memory used by the history after the compacted revision.
    #[must_use]
    pub fn readable_history_bytes(&self) -> usize {
        self.recorded_until(self.revision) - self.recorded_until(self.retention.compacted)
    }

    /// Returns the revision to compact to, so that close to `bytes` of history remain, but no more.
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

    /// Returns the versions of a key at or after `revision` that are still in memory. `newest` must be the key's newest version.
    pub(super) fn versions_from<'a>(
        &'a self,
        newest: &'a Version,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        let newest = Some(newest).filter(|newest| newest.revision() >= revision);
        let older = newest.and_then(|newest| self.older.get(newest.key()));
        older.into_iter().flat_map(move |older| older.iter_from(revision)).chain(newest)
    }

    /// Returns the events with a revision after `revision`, including those of a paused command.
    pub(super) fn events_after(
        &self,
        revision: Revision,
    ) -> impl DoubleEndedIterator<Item = &Version> + ExactSizeIterator {
        // Most readers are near the end of the queue. Scan from there first, because each step of a binary search may miss the cache.
        let is_earlier = |event: &Version| event.revision() <= revision;
        let first = match self.events.iter_from(0).rev().take(RECENT_EVENTS).position(is_earlier) {
            Some(later) => self.events.len() - later,
            None => self.events.partition_point(is_earlier),
        };
        self.events.iter_from(first)
    }

    /// Returns the cumulative size of all history recorded up to `revision`, which must be readable. Sizes are only sampled at some revisions, so the result may be slightly low.
    pub(super) fn recorded_until(&self, revision: Revision) -> usize {
        if revision == self.revision && self.paused.is_none() {
            return self.retention.recorded_bytes;
        }
        self.retention.marked_bytes(revision)
    }

    /// Frees the versions that `event` replaced, after it was removed from the event queue. If the event is a delete, also frees its tombstone.
    fn forget(&mut self, event: &Version) {
        self.retention.event_trimmed(event);
        if event.is_deleted() {
            self.deletes.add(event.key(), event.revision());
        }

        // The key may have more versions at the same revision that were written after this event. Those must be kept.
        let key = event.key();
        let mut is_passed = false;
        self.free_older(event, |older| {
            if older.is(event) {
                is_passed = true;
                return event.is_deleted();
            }
            !is_passed && older.revision() <= event.revision()
        });

        // If the tombstone is still the newest version, the key leaves the store entirely.
        if event.is_deleted() && self.newest.get(key).is_some_and(|newest| newest.is(event)) {
            self.retention.version_freed(event, event.revision());
            self.counts.freed_versions += 1;
            self.newest.remove(self.newest.hash(key), key);
            if let Some(order) = self.order_mut() {
                order.remove(key);
            }
        }
    }

    /// Frees the replaced versions of the key of `event`, oldest first, as long as `is_outdated` returns true.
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
