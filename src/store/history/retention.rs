//! Tracks the state of the history: which revisions are readable, which ones readers have pinned,
//! how much was freed, and how much memory the rest takes.
//!
//! - The *history* consists of the queue of *events* (all puts and deletes, in revision order) and
//!   of the versions that they replaced. *Trimming* frees its compacted part.
//! - A *pin* registers a reader, so that trimming keeps what that reader needs. Pins belong to
//!   *views* (paginated reads of the whole store), *holds* (explicit reservations of a revision),
//!   and range reads that have paused.
//! - An event is *released* once the versions that it replaced are freed. The event itself stays in
//!   the queue until it is trimmed.
//! - The views of snapshots and backups do not stop trimming. They are handed the versions that
//!   they have yet to read instead ([`PinnedVersions`]).
//!
//! This module only does the accounting. `history/mod.rs` frees the versions, within the limits
//! that [`HistoryRetention`] computes.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use super::pinned_versions::{self, PinnedVersions};
use crate::store::lease::table::LeaseSnapshot;
use crate::store::{ReaderKind, Version, WatchedHistory};
use crate::types::Revision;

/// The size of the history is sampled whenever it has grown by `1 / SAMPLE_DIVISOR`, which bounds
/// the error of size estimates.
const SAMPLE_DIVISOR: usize = 64;

/// Tracks which part of the history (past puts and deletes, and the versions that they replaced)
/// may be freed, and how much memory it takes. Running readers register here to keep compacted
/// history from being freed.
#[derive(Debug, Default)]
pub(in crate::store) struct HistoryRetention {
    /// The first revision that may be read.
    pub(in crate::store) compacted: Revision,
    /// No watch may start before this revision, so earlier events may be freed. It matters only
    /// when it is above `compacted`: the store has then given up the events of the compacted
    /// revision, which it normally keeps for watches.
    pub(in crate::store) discarded_before: Revision,

    /// The number of steps that one call of `Store::trim` may take to free compacted history, if
    /// there were no writes since the previous call.
    pub(in crate::store) min_trim_steps: usize,
    /// The number of puts and deletes since the last call of `Store::trim`, which frees compacted
    /// history. The next call does more work in proportion, so that freeing keeps up with the
    /// writes.
    pub(in crate::store) events_since_trim: usize,
    /// The number of events (puts and deletes) that were ever removed from the store's event queue.
    /// Events are numbered consecutively, so subtracting this from an event's number gives its
    /// position in the queue.
    pub(in crate::store) trimmed_count: u64,
    /// The number of events (puts and deletes) at the front of the event queue that are *released*:
    /// the versions that they replaced are freed, but the events stay for watchers. `Store::trim`
    /// releases the event at this position next.
    pub(super) released_count: usize,
    /// The highest revision with a put or delete that is no longer in the event queue. A watcher
    /// that has yet to read this revision or an earlier one fails as compacted.
    pub(in crate::store) last_trimmed: Revision,
    /// The highest revision whose puts and deletes may still be in the event queue although the
    /// versions that they replaced are freed. A watcher that wants previous values (`prev_kv`) at
    /// or before this revision fails as compacted.
    pub(in crate::store) last_released: Revision,

    /// The memory used by events and replaced versions, which a compaction can free.
    pub(in crate::store) history_bytes: usize,
    /// The total size of all history ever recorded, including the freed part. It only grows, so the
    /// difference between its values at two revisions is the size of the history between them.
    pub(in crate::store) recorded_bytes: usize,
    /// The values of `recorded_bytes` at the end of some revisions, in ascending order. They serve
    /// to estimate the size of the history after a revision, and so to choose the revision to
    /// compact to.
    size_samples: VecDeque<(Revision, usize)>,

    /// The history that watchers have yet to read, or `None` if there are no watchers.
    pub(in crate::store) watched: Option<WatchedHistory>,
    /// The part of the history that each running reader needs, by the id of its pin.
    pub(in crate::store) pins: BTreeMap<u64, RevisionPin>,
    /// The id that was last given to an entry of `pins`. Ids are never reused, so a cancelled
    /// reader cannot mistake another reader's entry for its own.
    last_pin: u64,
    /// The compacted versions that the store has freed but that a running snapshot or backup has
    /// yet to read, keyed by that reader's id in `pins`.
    pub(in crate::store) pinned_versions: BTreeMap<u64, PinnedVersions>,
    /// The unread versions of snapshots and backups that have ended or were cancelled.
    /// `Store::trim` frees them in small steps, because dropping them all at once could block the
    /// store's thread.
    pub(in crate::store) abandoned: Vec<PinnedVersions>,
    /// The leases that each view has yet to return, by the id of its pin. If the view ends early,
    /// `Store::trim` frees them in small steps.
    pub(in crate::store) unread_leases: BTreeMap<u64, LeaseSnapshot>,
}

/// Describes the part of the history that one reader needs, and that therefore must not be freed.
#[derive(Debug)]
pub(in crate::store) struct RevisionPin {
    /// The reader needs the keys as they were at this revision.
    pub(in crate::store) from: Revision,
    /// The reader needs the events from this revision on.
    pub(in crate::store) first_event: Revision,
    pub(in crate::store) kind: ReaderKind,
    /// The cumulative size of the history (`recorded_bytes`) at revision `from`, or at a later one
    /// after `Store::exempt_history`. Only history that was recorded after that point counts
    /// against this reader when the store cancels readers that retain too much memory.
    pub(in crate::store) since_bytes: usize,
}

impl HistoryRetention {
    pub(in crate::store) fn new(min_trim_steps: usize) -> HistoryRetention {
        HistoryRetention {
            min_trim_steps,
            size_samples: VecDeque::from([(Revision(0), 0)]),
            ..HistoryRetention::default()
        }
    }

    /// Resets the accounting when the store is emptied, and cancels all running readers. `events`
    /// is the length of the event queue that is being dropped. Returns the versions that were set
    /// aside for snapshots and backups, for the caller to free.
    pub(in crate::store) fn clear(&mut self, events: usize) -> Vec<PinnedVersions> {
        self.history_bytes = 0;
        self.released_count = 0;
        self.size_samples = VecDeque::from([(Revision(0), self.recorded_bytes)]);
        self.trimmed_count += events as u64;
        self.pins.clear();
        mem::take(&mut self.pinned_versions).into_values().collect()
    }

    /// Returns the first revision at which a watch may start. That is the compacted revision, or
    /// the next one if the store has given up the events of the compacted revision.
    pub(in crate::store) fn first_event(&self) -> Revision {
        self.compacted.max(self.discarded_before)
    }

    /// Asserts that `Store::trim` has freed no history that a new read or watch may still request.
    /// `events` is the length of the event queue.
    ///
    /// A faulty snapshot or log entry cannot trigger these assertions, whatever revisions it
    /// contains. Trimming has two separate limits, and both only rise. It frees the versions that
    /// were replaced at or before `compacted`, because no new read can see them. It frees the
    /// events before `first_event()`, because no new watch can start there.
    pub(super) fn assert_invariants(&self, events: usize) {
        assert!(self.released_count <= events, "each released event is in the queue");
        assert!(
            self.pinned_versions.len() <= self.pins.len(),
            "versions are spared only for open views"
        );
        assert!(self.last_released <= self.compacted, "only compacted versions are freed");
        assert!(
            self.last_trimmed <= self.first_event().prev(),
            "no watch may start at a freed event"
        );
    }

    /// Returns the two limits of trimming. Each is a minimum over everything that still needs
    /// history, because the oldest need decides. `first_watched` is the first revision that
    /// watchers have yet to read.
    ///
    /// 1. The oldest revision at which keys must stay readable: the minimum of `compacted`, each
    ///    pin's `from`, and the revision before `first_watched`, which has the previous values for
    ///    watchers.
    /// 2. The first revision whose events must be kept: the minimum of `first_event()`, each pin's
    ///    `first_event`, and `first_watched`.
    ///
    /// The pins of snapshots and backups lower neither limit, because those readers get their own
    /// references to the versions that they need.
    pub(super) fn trim_limits(&self, first_watched: Revision) -> (Revision, Revision) {
        let held = self.pins.iter().filter(|(pin, _)| !self.pinned_versions.contains_key(pin));
        let floor = held.clone().fold(self.compacted, |floor, (_, pin)| floor.min(pin.from));
        let first = held.fold(self.first_event(), |first, (_, pin)| first.min(pin.first_event));
        (floor.min(first_watched.prev()), first.min(first_watched))
    }

    /// Returns the number of steps that this call of `Store::trim` may take to free compacted
    /// history, and resets the count of recent writes. Two steps per put or delete let freeing
    /// outpace the writes.
    pub(super) fn take_trim_steps(&mut self) -> usize {
        self.min_trim_steps.saturating_add(2 * mem::take(&mut self.events_since_trim))
    }

    /// Updates the counters after the oldest put or delete was removed from the event queue.
    /// Running snapshots and backups that have yet to read that event keep a reference to it.
    pub(super) fn event_trimmed(&mut self, event: &Version) {
        self.pinned_versions
            .values_mut()
            .for_each(|pinned| pinned.event_trimmed(self.trimmed_count, event));
        self.trimmed_count += 1;
        self.last_trimmed = self.last_trimmed.max(event.revision());
        self.released_count = self.released_count.saturating_sub(1);
        self.history_bytes -= size_of::<Version>();
    }

    /// Subtracts a freed version from the size of the history. Running snapshots and backups that
    /// have yet to read the version keep a reference to it. It was its key's current version until
    /// revision `replaced_at`.
    pub(super) fn version_freed(&mut self, version: &Version, replaced_at: Revision) {
        self.history_bytes -= version.memory_bytes();
        self.pinned_versions
            .values_mut()
            .for_each(|pinned| pinned.version_freed(version, replaced_at));
    }

    pub(in crate::store) fn add_history(&mut self, bytes: usize) {
        self.history_bytes += bytes;
        self.recorded_bytes += bytes;
    }

    /// Samples the size of the history at `revision`, if it has grown enough since the last sample,
    /// and drops compacted samples. Must be called when all versions up to `revision` are recorded,
    /// and no later ones.
    pub(in crate::store) fn sample_size(&mut self, revision: Revision) {
        debug_assert!(!self.size_samples.is_empty(), "there is always a sample to compare with");

        let since = |at: usize| {
            let (_, sampled_bytes) = self.size_samples[at];
            self.recorded_bytes - sampled_bytes
        };
        let step_bytes = if revision == self.compacted { 0 } else { since(0) / SAMPLE_DIVISOR };
        if since(self.size_samples.len() - 1) > step_bytes {
            self.size_samples.push_back((revision, self.recorded_bytes));
        }
        while self.size_samples.get(1).is_some_and(|(sampled, _)| *sampled <= self.compacted) {
            self.size_samples.pop_front();
        }
    }

    /// Returns the total size of all history recorded up to `revision`. That total is sampled only
    /// at some revisions, so this is the last sample at or before `revision`.
    pub(super) fn sampled_bytes(&self, revision: Revision) -> usize {
        let after = self.size_samples.partition_point(|(sampled, _)| *sampled <= revision);
        let (_, bytes) = self.size_samples[after.saturating_sub(1)];
        bytes
    }

    /// Returns the first revision in `size_samples` by which at least `bytes` of history had been
    /// recorded in total, or `None` if there is none.
    pub(super) fn first_sample_reaching(&self, bytes: usize) -> Option<Revision> {
        let first = self.size_samples.partition_point(|(_, at_bytes)| *at_bytes < bytes);
        self.size_samples.get(first).map(|(revision, _)| *revision)
    }

    /// Registers a reader's pin, and returns its id.
    pub(in crate::store) fn pin(&mut self, pin: RevisionPin) -> u64 {
        self.last_pin += 1;
        self.pins.insert(self.last_pin, pin);
        self.last_pin
    }

    pub(in crate::store) fn unpin(&mut self, pin: u64) {
        self.pins.remove(&pin);
        self.abandoned.extend(self.pinned_versions.remove(&pin));
    }

    /// Frees a little of what the views that have ended left unread. Returns false if nothing is
    /// left.
    pub(super) fn free_abandoned(&mut self) -> bool {
        let ended = self.unread_leases.iter_mut().find(|(pin, _)| !self.pins.contains_key(pin));
        let Some((&pin, leases)) = ended else {
            return pinned_versions::free_one(&mut self.abandoned);
        };
        if !leases.discard_chunk() {
            self.unread_leases.remove(&pin);
        }
        true
    }

    /// Cancels the readers that keep at least `max_bytes` of compacted history from being freed, by
    /// removing them from `pins`. Readers of a more important kind than `max_kind` are spared; for
    /// example, a backup is more important than a client's read. `compacted_bytes` is the total
    /// size of all history recorded up to the compacted revision.
    pub(in crate::store) fn cancel_views(
        &mut self,
        max_kind: ReaderKind,
        max_bytes: usize,
        compacted_bytes: usize,
    ) {
        self.pins.retain(|id, pin| {
            let held_bytes = compacted_bytes.saturating_sub(pin.since_bytes);
            pin.kind > max_kind
                || pin.from >= self.compacted
                || self.pinned_versions.get(id).map_or(held_bytes, |pinned| pinned.bytes)
                    < max_bytes
        });
        let ended = self.pinned_versions.extract_if(.., |id, _| !self.pins.contains_key(id));
        self.abandoned.extend(ended.map(|(_, pinned)| pinned));
    }
}
