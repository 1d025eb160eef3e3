//! Keeps the replaced versions of keys, measures the history, and frees it after a compaction.
//!
//! A *version* is one value of a key, or a *tombstone* that records its delete. The *history* has
//! two parts: the versions that later writes have replaced, and the *event queue*, which lists all
//! puts and deletes in revision order for watches. Each element of that queue is an *event*. It
//! shares its allocation with the version that the put or delete wrote.
//!
//! A compaction only raises the first readable revision. [`Store::trim`] then frees the memory in
//! small steps, so that a large compaction does not block the store's thread:
//!
//! ```text
//!                            before C    at C     after C      C: the compacted revision
//!   events                   freed       kept     kept
//!   versions they replaced   freed       freed    kept
//! ```
//!
//! The events at C stay because a watch may start there. Running reads and slow watchers can keep
//! older history in memory too (`retention.rs`).
//!
//! The code uses four verbs for the parts of this work:
//!
//! - To *free* a version is to drop the store's references to it, and to stop counting its memory
//!   as history.
//! - To *trim* an event is to remove it from the front of the queue, and to free the versions that
//!   it replaced. `trim` is also the name of the function that does all of this in steps.
//! - To *release* an event is to free only the versions that it replaced. The event stays in the
//!   queue and can still be sent to a watcher, but not with its previous value. The events at C end
//!   up in this state. `Store::release` is unrelated: it ends a reader's hold on a revision.
//! - To *discard* the events at C is to stop keeping them for watches, which must then start after
//!   C. This frees nothing by itself, but lets `trim` remove those events.
//!
//! A key may have several versions at one revision: etcd lets a transaction delete and put the same
//! key, and an import preserves such revisions. Reads see the last of these versions, and watchers
//! receive all of them.

pub(super) mod delete_summary;
pub(super) mod early_compaction;
pub(super) mod pinned_versions;
pub(super) mod retention;

use std::collections::VecDeque;
use std::mem::size_of;

use super::index::prefetch::{self, PrefetchBatch};
use super::index::sorted_index::PositionHint;
use super::{HasKey, KeyTable, PREFETCH_KEYS, Store, Version, WatchedHistory};
use crate::types::Revision;

/// The number of newest events that are scanned before falling back to a binary search of the event
/// queue.
const RECENT_EVENTS: usize = 16;
/// The length from which a key's queue of replaced versions grows by `realloc`. A shorter queue
/// that is full is copied to a new allocation instead, which is faster: `realloc` looks up the old
/// allocation in the allocator's tables, at the cost of two cache misses that cannot be prefetched.
const MIN_REALLOC_LEN: usize = 256;

/// The replaced versions of one key, oldest first. There is always at least one.
///
/// The key's last known position in the sorted index is stored here too: it fits into the enum's
/// padding, and only keys that are overwritten need it.
#[derive(Debug)]
pub(super) enum OlderVersions {
    /// The only replaced version. It is stored inline, so a key's first overwrite or delete
    /// allocates no queue.
    One(Version, PositionHint),
    /// Two or more replaced versions. Boxing the queue keeps this enum at 16 bytes. Its size
    /// matters because a range delete adds an element to the hash table `Store::older` for each
    /// deleted key that has none, and an inline `VecDeque` would make every element more than twice
    /// as large.
    #[allow(clippy::box_collection, reason = "halves the table that a large delete fills")]
    Many(Box<VecDeque<Version>>, PositionHint),
}

const _: () = assert!(size_of::<OlderVersions>() == 2 * size_of::<u64>());

impl HasKey for OlderVersions {
    fn key(&self) -> &[u8] {
        self.first().key()
    }
}

impl OlderVersions {
    pub(super) fn position_hint(&self) -> PositionHint {
        let (OlderVersions::One(_, hint) | OlderVersions::Many(_, hint)) = self;
        *hint
    }

    /// Prefetches the memory that looking up these keys and calling [`push`](OlderVersions::push)
    /// will touch. Each loop follows one more level of pointers.
    pub(super) fn prefetch(all: &[&OlderVersions]) {
        let mut queues = PrefetchBatch::<&VecDeque<Version>>::new();
        for older in all {
            match older {
                OlderVersions::One(version, _) => version.prefetch(),
                OlderVersions::Many(versions, _) => {
                    prefetch::cache_line::<VecDeque<Version>>(&**versions);
                    queues.push(versions);
                }
            }
        }

        for versions in &queues {
            prefetch::cache_line(&versions[0]);
            prefetch::cache_line(&versions[versions.len() - 1]);
        }
        queues.iter().for_each(|versions| versions[0].prefetch());
    }

    /// Appends the version that a write has just replaced. `hint` is the key's current position in
    /// the sorted index, which saves the next overwrite a search there.
    pub(super) fn push(&mut self, version: Version, hint: PositionHint) {
        match self {
            OlderVersions::One(first, _) => {
                let mut versions = VecDeque::with_capacity(4);
                versions.extend([first.clone(), version]);
                *self = OlderVersions::Many(Box::new(versions), hint);
            }
            OlderVersions::Many(versions, last_hint) => {
                if versions.len() == versions.capacity() && versions.len() < MIN_REALLOC_LEN {
                    let mut larger = VecDeque::with_capacity(2 * versions.len());
                    larger.append(versions);
                    **versions = larger;
                }
                versions.push_back(version);
                *last_hint = hint;
            }
        }
    }

    /// Returns the last version at or before `revision`.
    fn at(&self, revision: Revision) -> Option<&Version> {
        let is_visible = |version: &Version| version.revision() <= revision;
        match self {
            OlderVersions::One(version, _) => is_visible(version).then_some(version),
            // A watcher that wants an event's previous value usually needs the most recently
            // replaced version. Test that one first, because each step of a binary search may miss
            // the CPU cache.
            OlderVersions::Many(versions, _) if versions.back().is_some_and(is_visible) => {
                versions.back()
            }
            OlderVersions::Many(versions, _) => {
                versions.get(versions.partition_point(is_visible).checked_sub(1)?)
            }
        }
    }

    /// Returns the versions at or after `revision`.
    fn iter_from(&self, revision: Revision) -> impl Iterator<Item = &Version> {
        let is_earlier = |version: &Version| version.revision() < revision;
        let parts = match self {
            OlderVersions::One(version, _) => [std::slice::from_ref(version), &[]],
            OlderVersions::Many(versions, _) => versions.as_slices().into(),
        };
        // For a watcher that keeps up, all replaced versions are usually older than `revision`.
        // Testing the last version of each slice detects that without a binary search, whose steps
        // may each miss the CPU cache.
        let [front, back] = parts.map(|part| match part.last() {
            Some(last) if !is_earlier(last) => &part[part.partition_point(is_earlier)..],
            _ => &[],
        });
        front.iter().chain(back)
    }

    fn first(&self) -> &Version {
        match self {
            OlderVersions::One(version, _) => version,
            OlderVersions::Many(versions, _) => &versions[0],
        }
    }

    pub(super) fn last(&self) -> &Version {
        match self {
            OlderVersions::One(version, _) => version,
            OlderVersions::Many(versions, _) => &versions[versions.len() - 1],
        }
    }
}

impl KeyTable<OlderVersions> {
    /// Returns the version that a key had at `revision`, or `None` if the key did not exist then.
    /// `newest` must be the key's newest version.
    pub(super) fn version_at<'a>(
        &'a self,
        newest: &'a Version,
        revision: Revision,
    ) -> Option<&'a Version> {
        let found = if newest.revision() <= revision {
            newest
        } else {
            self.get(newest.key())?.at(revision)?
        };
        (!found.is_deleted()).then_some(found)
    }
}

impl Store {
    /// Frees a batch of compacted versions that no reader needs any more. Returns whether there may
    /// be more to free. The batch grows with the number of writes since the last call, so that
    /// trimming keeps up with any load.
    pub fn trim(&mut self) -> bool {
        // While a snapshot is loading, `retention` already has the snapshot's compacted revision,
        // but its records of how far history was freed still describe the store's previous
        // contents. The two may disagree until `finish_load` resets those records.
        if !self.is_loading {
            self.retention.assert_invariants(self.events.len());
        }
        if self.is_sorting() {
            // Do not trim while the sorted index is being built: removing a key would restart the
            // build.
            return false;
        }

        // `oldest_read` is the oldest revision at which keys must stay readable, so versions that
        // were replaced at or before it can be freed. `first_kept` is the first revision whose
        // events must stay in the queue. Both are normally the compacted revision, and are lower
        // while a running read or a slow watcher needs older history.
        let (oldest_read, first_kept) = self.retention.trim_limits(self.first_watched());
        for step in 0..self.retention.take_trim_steps() {
            if step.is_multiple_of(PREFETCH_KEYS)
                && self.events.get(0).is_some_and(|event| event.revision() < first_kept)
            {
                self.prefetch_trim(first_kept);
            }
            // Each step does the first of these that is possible:
            // 1. Trim: remove the oldest event from the queue, if no reader needs it.
            // 2. Release: free the versions that an event has replaced, but keep the event for
            //    watchers. The first `released_count` events of the queue are already released.
            //    `last_released` records up to which revision watchers can no longer get previous
            //    values.
            // 3. Free some of the versions and leases that were set aside for a snapshot or backup
            //    that ended before it read them.
            if let Some(event) = self.events.pop_front_if(|event| event.revision() < first_kept) {
                self.free_trimmed_event(&event);
            } else if let Some(event) = self.events.get(self.retention.released_count)
                && event.revision() <= oldest_read
            {
                let event = event.clone();
                self.free_older(&event, |older| older.revision() < event.revision());
                self.retention.released_count += 1;
                self.retention.last_released = self.retention.last_released.max(event.revision());
            } else if !self.retention.free_abandoned() {
                return false;
            }
            self.work.charge(1);
        }
        true
    }

    /// Returns the first revision whose events must be kept for watchers, even if it is compacted.
    ///
    /// Events from `needed` on have not been dispatched to the watchers yet, and are always kept.
    /// The older ones from `wanted` on are unread only by slow watchers. Those are kept only while
    /// the compacted history takes less than `max_bytes`, so that a slow client cannot exhaust the
    /// memory.
    fn first_watched(&self) -> Revision {
        let Some(WatchedHistory { needed, wanted, max_bytes }) = self.retention.watched else {
            return self.next_revision();
        };
        let compacted_bytes =
            self.retention.history_bytes.saturating_sub(self.readable_history_bytes());
        if compacted_bytes < max_bytes { needed.min(wanted) } else { needed }
    }

    /// Allows [`trim`](Store::trim) to free the events of the latest revision, if that revision is
    /// compacted and has only deletes. Watches must then start after that revision.
    ///
    /// The events of the compacted revision are normally kept until a later revision is compacted.
    /// But after a large delete, their tombstones hold the names of all deleted keys. A store that
    /// is out of memory or disk space accepts no write that would create a later revision, so it
    /// would never get that space back.
    pub fn discard_trailing_deletes(&mut self) {
        let has_events = self.events.back().is_some_and(|last| last.revision() == self.revision);
        if self.retention.compacted == self.revision && has_events && self.last_put < self.revision
        {
            self.retention.discarded_before =
                self.retention.discarded_before.max(self.next_revision());
        }
    }

    /// Returns the memory used by the history after the compacted revision.
    #[must_use]
    pub fn readable_history_bytes(&self) -> usize {
        self.recorded_bytes_at(self.revision) - self.recorded_bytes_at(self.retention.compacted)
    }

    /// Returns the revision to compact to, so that the history after it takes as much of `bytes` as
    /// possible, but no more. The size of the history is only sampled at some revisions, so the
    /// result is approximate.
    #[must_use]
    pub fn compaction_target(&self, bytes: usize) -> Revision {
        let min_recorded_bytes = self.recorded_bytes_at(self.revision).saturating_sub(bytes);
        self.retention.first_sample_reaching(min_recorded_bytes).unwrap_or(self.revision)
    }

    /// Returns the first revision at which a watch may start.
    #[must_use]
    pub fn first_event(&self) -> Revision {
        self.retention.first_event()
    }

    /// Returns the versions of a key at or after `revision` that are still in memory. `newest` must
    /// be the key's newest version.
    pub(super) fn versions_from<'a>(
        &'a self,
        newest: &'a Version,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        let newest = Some(newest).filter(|newest| newest.revision() >= revision);
        let older = newest.and_then(|newest| self.older.get(newest.key()));
        older.into_iter().flat_map(move |older| older.iter_from(revision)).chain(newest)
    }

    /// Returns the events with a revision after `revision`, including those of a command that is
    /// only partly applied.
    pub(super) fn events_after(
        &self,
        revision: Revision,
    ) -> impl DoubleEndedIterator<Item = &Version> + ExactSizeIterator {
        // Most readers are near the end of the queue. Scan from there first, because each step of a
        // binary search may miss the cache.
        let is_earlier = |event: &Version| event.revision() <= revision;
        let first = match self.events.iter_from(0).rev().take(RECENT_EVENTS).position(is_earlier) {
            Some(later) => self.events.len() - later,
            None => self.events.partition_point(is_earlier),
        };
        self.events.iter_from(first)
    }

    /// Returns the cumulative size of all history recorded up to `revision`, which must be
    /// readable. Sizes are only sampled at some revisions, so the result may be slightly low.
    pub(super) fn recorded_bytes_at(&self, revision: Revision) -> usize {
        // `paused` is a command that is only partly applied. The running total then includes its
        // writes, which belong to the next revision, so a sample must be used instead.
        if revision == self.revision && self.paused.is_none() {
            return self.retention.recorded_bytes;
        }
        self.retention.sampled_bytes(revision)
    }

    /// Frees the versions that `event`, a put or delete that was just removed from the event queue,
    /// has replaced. If it is a delete, also frees its tombstone, and records the key in the
    /// summary of deletes, so that a watch that resumes from before it can tell that it has missed
    /// a delete.
    fn free_trimmed_event(&mut self, event: &Version) {
        self.retention.event_trimmed(event);
        if event.is_deleted() {
            self.delete_summary.add(event.key(), event.revision());
        }

        // Data imported from etcd can have several versions of a key at one revision, such as a
        // delete followed by a put. Keep those that were written after `event`, because their own
        // events are still in the queue.
        let key = event.key();
        let mut is_past_event = false;
        self.free_older(event, |older| {
            if older.ptr_eq(event) {
                is_past_event = true;
                return event.is_deleted();
            }
            !is_past_event && older.revision() <= event.revision()
        });

        // If the key was not created again after this delete, only its tombstone is left. Remove
        // the key from the hash table and the sorted index.
        if event.is_deleted() && self.newest.get(key).is_some_and(|newest| newest.ptr_eq(event)) {
            self.retention.version_freed(event, event.revision());
            self.counts.freed_versions += 1;
            self.newest.remove(self.newest.hash(key), key);
            if let Some(sorted) = self.sorted_index_mut() {
                sorted.remove(key);
            }
        }
    }

    /// Frees the replaced versions of the key of `event`, oldest first, as long as `is_outdated`
    /// returns true.
    fn free_older(&mut self, event: &Version, mut is_outdated: impl FnMut(&Version) -> bool) {
        let key = event.key();
        let replaced_at = event.revision();
        let hash = self.older.hash(key);
        let Some(older) = self.older.get_mut(hash, key) else { return };
        while is_outdated(older.first()) {
            self.retention.version_freed(older.first(), replaced_at);
            self.counts.freed_versions += 1;
            let OlderVersions::Many(versions, hint) = older else {
                self.older.remove(hash, key);
                return;
            };
            versions.pop_front();
            if versions.len() == 1 {
                *older = OlderVersions::One(versions[0].clone(), *hint);
            }
        }
    }
}
