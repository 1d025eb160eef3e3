//! Tracks the state of the history: which revisions are readable, which ones readers have pinned, how much was freed, and how much memory the rest takes.
//!
//! This module only does the accounting. `history.rs` frees the versions, within the limits that [`Retention`] computes.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use super::spared::Spared;
use super::{Reader, Version, Watched};
use crate::types::Revision;

/// The size of the history is sampled whenever it has grown by `1 / MARK_PARTS`, which bounds the error of size estimates.
const MARK_PARTS: usize = 64;

/// The bounds and the size of a store's history, and the pins of the readers that still need parts of it.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The first revision that may be read.
    pub(super) compacted: Revision,
    /// Events before this revision are discarded, even those at the compacted revision, which are normally kept.
    pub(super) forgotten_before: Revision,

    /// The minimum number of events that one call of `Store::trim` visits.
    pub(super) steps: usize,
    /// The number of events added since the last call of `Store::trim`.
    pub(super) recorded: usize,
    /// The number of events that were ever removed from the queue. This is also the sequence number of the first remaining event.
    pub(super) trimmed: u64,
    /// The number of events at the front of the queue whose replaced versions have already been freed.
    pub(super) released: usize,
    /// The highest revision of any event that was removed from the queue.
    pub(super) last_trimmed: Revision,
    /// The highest revision of any event still queued when its replaced version was freed. Previous values may be missing up to this revision.
    pub(super) last_released: Revision,

    /// The memory used by events and replaced versions, which a compaction can free.
    pub(super) history_bytes: usize,
    /// The cumulative size of all history ever recorded, including the freed part.
    pub(super) recorded_bytes: usize,
    /// Samples of `recorded_bytes`, each taken at the end of a revision, in ascending order.
    marks: VecDeque<(Revision, usize)>,

    pub(super) watched: Option<Watched>,
    /// The pins of all open views, holds and paused reads, by id.
    pub(super) pins: BTreeMap<u64, Pin>,
    last_pin: u64,
    /// For each snapshot or backup view, by pin id: the trimmed versions that it has yet to read.
    pub(super) spared: BTreeMap<u64, Spared>,
    /// The pinned versions of views that were closed or cancelled. Trimming frees them incrementally.
    pub(super) unread: Vec<Spared>,
}

/// Describes the part of the history that one reader needs, and that therefore must not be freed.
#[derive(Debug)]
pub(super) struct Pin {
    /// The reader needs the keys as they were at this revision.
    pub(super) from: Revision,
    /// The reader needs the events from this revision on.
    pub(super) first_event: Revision,
    pub(super) reader: Reader,
    /// The value of `recorded_bytes` at revision `from`. Only history beyond it counts as retained by this pin.
    pub(super) since_bytes: usize,
}

impl Retention {
    pub(super) fn new(steps: usize) -> Retention {
        Retention { steps, marks: VecDeque::from([(Revision(0), 0)]), ..Retention::default() }
    }

    /// Resets the accounting when a store with `events` events is cleared, and cancels all views. Returns their pinned versions, for the caller to free.
    pub(super) fn clear(&mut self, events: usize) -> Vec<Spared> {
        self.history_bytes = 0;
        self.released = 0;
        self.marks = VecDeque::from([(Revision(0), self.recorded_bytes)]);
        self.trimmed += events as u64;
        self.pins.clear();
        mem::take(&mut self.spared).into_values().collect()
    }

    /// Returns the first revision at which a watch may start.
    pub(super) fn first_event(&self) -> Revision {
        self.compacted.max(self.forgotten_before)
    }

    /// Asserts that trimming has freed nothing that is still readable. No snapshot or log entry can trigger these assertions, whatever revisions it contains: each trim position is derived from its bound, and the bounds only rise.
    pub(super) fn assert_kept(&self, events: usize) {
        assert!(self.released <= events, "each released event is in the queue");
        assert!(self.spared.len() <= self.pins.len(), "versions are spared only for open views");
        assert!(self.last_released <= self.compacted, "only compacted versions are freed");
        assert!(
            self.last_trimmed <= self.first_event().prev(),
            "no watch may start at a freed event"
        );
    }

    /// Returns the limits for trimming: the oldest revision at which keys must stay readable, and the first revision whose events must be kept. Snapshot and backup views do not count, because they are handed the versions they need.
    pub(super) fn trim_limits(&self, first_watched: Revision) -> (Revision, Revision) {
        let held = self.pins.iter().filter(|(pin, _)| !self.spared.contains_key(pin));
        let floor = held.clone().fold(self.compacted, |floor, (_, pin)| floor.min(pin.from));
        let first = held.fold(self.first_event(), |first, (_, pin)| first.min(pin.first_event));
        (floor.min(first_watched.prev()), first.min(first_watched))
    }

    /// Returns the number of events that the next trim may visit, and resets the count of new events. Two steps per new event let trimming outpace the writes.
    pub(super) fn take_steps(&mut self) -> usize {
        self.steps.saturating_add(2 * mem::take(&mut self.recorded))
    }

    /// Accounts for the removal of the first event from the queue, and hands it to the snapshot views that still need it.
    pub(super) fn event_trimmed(&mut self, event: &Version) {
        self.spared.values_mut().for_each(|it| it.event_trimmed(self.trimmed, event));
        self.trimmed += 1;
        self.last_trimmed = self.last_trimmed.max(event.revision());
        self.released = self.released.saturating_sub(1);
        self.history_bytes -= size_of::<Version>();
    }

    /// Accounts for freeing a version that was replaced at revision `until`, and hands it to the snapshot views that still need it.
    pub(super) fn version_freed(&mut self, version: &Version, until: Revision) {
        self.history_bytes -= version.memory_bytes();
        self.spared.values_mut().for_each(|it| it.version_freed(version, until));
    }

    pub(super) fn add_history(&mut self, bytes: usize) {
        self.history_bytes += bytes;
        self.recorded_bytes += bytes;
    }

    /// Samples the size of the history at `revision`, if it has grown enough since the last sample, and drops compacted samples. Must be called when all versions up to `revision` are recorded, and no later ones.
    pub(super) fn mark(&mut self, revision: Revision) {
        debug_assert!(!self.marks.is_empty(), "there is always a sample to compare with");

        let since = |at: usize| self.recorded_bytes - self.marks[at].1;
        let step_bytes = if revision == self.compacted { 0 } else { since(0) / MARK_PARTS };
        if since(self.marks.len() - 1) > step_bytes {
            self.marks.push_back((revision, self.recorded_bytes));
        }
        while self.marks.get(1).is_some_and(|(marked, _)| *marked <= self.compacted) {
            self.marks.pop_front();
        }
    }

    /// Returns the cumulative history size at the last sample at or before `revision`.
    pub(super) fn marked_bytes(&self, revision: Revision) -> usize {
        let after = self.marks.partition_point(|(marked, _)| *marked <= revision);
        self.marks[after.saturating_sub(1)].1
    }

    /// Returns the first sampled revision at which the cumulative history size was at least `bytes`.
    pub(super) fn first_mark_from(&self, bytes: usize) -> Option<Revision> {
        let first = self.marks.partition_point(|(_, at_bytes)| *at_bytes < bytes);
        self.marks.get(first).map(|(revision, _)| *revision)
    }

    pub(super) fn pin(&mut self, pin: Pin) -> u64 {
        self.last_pin += 1;
        self.pins.insert(self.last_pin, pin);
        self.last_pin
    }

    pub(super) fn unpin(&mut self, pin: u64) {
        self.pins.remove(&pin);
        self.unread.extend(self.spared.remove(&pin));
    }

    /// Cancels the pins of reader kinds up to `last` that retain at least `max_bytes` of compacted history. `compacted_bytes` is the cumulative history size at the compacted revision.
    pub(super) fn end_views(&mut self, last: Reader, max_bytes: usize, compacted_bytes: usize) {
        self.pins.retain(|id, pin| {
            let held_bytes = compacted_bytes.saturating_sub(pin.since_bytes);
            pin.reader > last
                || pin.from >= self.compacted
                || self.spared.get(id).map_or(held_bytes, |it| it.bytes) < max_bytes
        });
        let ended = self.spared.extract_if(.., |id, _| !self.pins.contains_key(id));
        self.unread.extend(ended.map(|(_, spared)| spared));
    }
}
