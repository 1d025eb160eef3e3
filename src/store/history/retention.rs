//! Tracks the state of the history: which revisions are readable, which ones readers have pinned,
//! how much was freed, and how much memory the rest takes.
//!
//! - The *history* consists of the queue of *events* (all puts and deletes, in revision order) and
//!   of the versions that they replaced. *Trimming* frees its compacted part.
//! - A *pin* registers a reader, so that trimming keeps what that reader needs. Pins belong to
//!   *views* (paginated reads of the whole store), *holds* (explicit reservations of a revision),
//!   and range reads that have paused.
//! - The views of snapshots and backups do not stop trimming. They are handed the versions that
//!   they have yet to read instead ([`PinnedVersions`]).
//!
//! This module only does the accounting. `history/mod.rs` frees the versions, within the limits
//! that [`HistoryRetention`] computes.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use super::pinned_versions::PinnedVersions;
use crate::store::{ReaderKind, Version, WatchedHistory};
use crate::types::Revision;

/// The size of the history is sampled whenever it has grown by `1 / SAMPLE_DIVISOR`, which bounds
/// the error of size estimates.
const SAMPLE_DIVISOR: usize = 64;

/// The bounds and the size of a store's history, and the pins of the readers that still need parts
/// of it.
#[derive(Debug, Default)]
pub(in crate::store) struct HistoryRetention {
    /// The first revision that may be read.
    pub(in crate::store) compacted: Revision,
    /// Events before this revision are discarded, even those at the compacted revision, which are
    /// normally kept.
    pub(in crate::store) discarded_before: Revision,

    /// The minimum number of events that one call of `Store::trim` visits.
    pub(in crate::store) min_trim_steps: usize,
    /// The number of events added since the last call of `Store::trim`.
    pub(in crate::store) events_since_trim: usize,
    /// The number of events that were ever removed from the queue. This is also the sequence number
    /// of the first remaining event.
    pub(in crate::store) trimmed_count: u64,
    /// The number of events at the front of the queue whose replaced versions have already been
    /// freed.
    pub(super) released_count: usize,
    /// The highest revision of any event that was removed from the queue.
    pub(in crate::store) last_trimmed: Revision,
    /// The highest revision of any event still queued when its replaced version was freed. Previous
    /// values may be missing up to this revision.
    pub(in crate::store) last_released: Revision,

    /// The memory used by events and replaced versions, which a compaction can free.
    pub(in crate::store) history_bytes: usize,
    /// The cumulative size of all history ever recorded, including the freed part.
    pub(in crate::store) recorded_bytes: usize,
    /// Samples of `recorded_bytes`, each taken at the end of a revision, in ascending order.
    size_samples: VecDeque<(Revision, usize)>,

    /// The history that watchers have yet to read, or `None` if there are no watchers.
    pub(in crate::store) watched: Option<WatchedHistory>,
    /// The part of the history that each running reader needs, by the id of its pin.
    pub(in crate::store) pins: BTreeMap<u64, RevisionPin>,
    /// The id of the most recent pin.
    last_pin: u64,
    /// For each snapshot or backup view, by pin id: the trimmed versions that it has yet to read.
    pub(in crate::store) pinned_versions: BTreeMap<u64, PinnedVersions>,
    /// The versions that were kept for snapshots and backups that have since ended. `Store::trim`
    /// frees them incrementally.
    pub(in crate::store) abandoned: Vec<PinnedVersions>,
}

/// Describes the part of the history that one reader needs, and that therefore must not be freed.
#[derive(Debug)]
pub(in crate::store) struct RevisionPin {
    /// The reader needs the keys as they were at this revision.
    pub(in crate::store) from: Revision,
    /// The reader needs the events from this revision on.
    pub(in crate::store) first_event: Revision,
    pub(in crate::store) kind: ReaderKind,
    /// The value of `recorded_bytes` at revision `from`. Only history beyond it counts as retained
    /// by this pin.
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

    /// Resets the accounting when a store with `events` events is cleared, and cancels all views.
    /// Returns their pinned versions, for the caller to free.
    pub(in crate::store) fn clear(&mut self, events: usize) -> Vec<PinnedVersions> {
        self.history_bytes = 0;
        self.released_count = 0;
        self.size_samples = VecDeque::from([(Revision(0), self.recorded_bytes)]);
        self.trimmed_count += events as u64;
        self.pins.clear();
        mem::take(&mut self.pinned_versions).into_values().collect()
    }

    /// Returns the first revision at which a watch may start.
    pub(in crate::store) fn first_event(&self) -> Revision {
        self.compacted.max(self.discarded_before)
    }

    /// Asserts that trimming has freed nothing that is still readable. `events` is the length of
    /// the event queue.
    ///
    /// Faulty input cannot trigger these assertions, whatever revisions a snapshot or log entry
    /// contains. Trimming only advances up to the compacted revision and the first event, and those
    /// two only rise.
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

    /// Returns the limits for trimming: the oldest revision at which keys must stay readable, and
    /// the first revision whose events must be kept. Snapshot and backup views do not count,
    /// because they are handed the versions they need.
    pub(super) fn trim_limits(&self, first_watched: Revision) -> (Revision, Revision) {
        let held = self.pins.iter().filter(|(pin, _)| !self.pinned_versions.contains_key(pin));
        let floor = held.clone().fold(self.compacted, |floor, (_, pin)| floor.min(pin.from));
        let first = held.fold(self.first_event(), |first, (_, pin)| first.min(pin.first_event));
        (floor.min(first_watched.prev()), first.min(first_watched))
    }

    /// Returns the number of events that the next trim may visit, and resets the count of new
    /// events. Two steps per new event let trimming outpace the writes.
    pub(super) fn take_trim_steps(&mut self) -> usize {
        self.min_trim_steps.saturating_add(2 * mem::take(&mut self.events_since_trim))
    }

    /// Accounts for the removal of the first event from the queue, and hands it to the snapshot
    /// views that still need it.
    pub(super) fn event_trimmed(&mut self, event: &Version) {
        self.pinned_versions
            .values_mut()
            .for_each(|pinned| pinned.event_trimmed(self.trimmed_count, event));
        self.trimmed_count += 1;
        self.last_trimmed = self.last_trimmed.max(event.revision());
        self.released_count = self.released_count.saturating_sub(1);
        self.history_bytes -= size_of::<Version>();
    }

    /// Accounts for freeing a version that was replaced at revision `replaced_at`, and hands it to
    /// the snapshot views that still need it.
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

    /// Returns the cumulative history size at the last sample at or before `revision`.
    pub(super) fn sampled_bytes(&self, revision: Revision) -> usize {
        let after = self.size_samples.partition_point(|(sampled, _)| *sampled <= revision);
        let (_, bytes) = self.size_samples[after.saturating_sub(1)];
        bytes
    }

    /// Returns the first sampled revision at which the cumulative history size was at least
    /// `bytes`.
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

    /// Cancels the readers that keep at least `max_bytes` of compacted history from being freed, by
    /// removing their pins. Readers whose kind sorts after `max_kind` are spared. `compacted_bytes`
    /// is the cumulative history size at the compacted revision.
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
