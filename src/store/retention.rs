//! Keeps the books of the history: what may be read, what readers still need, and what was freed.
//!
//! `history` frees the versions themselves, within the limits that [`Retention`] gives it.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use super::spared::Spared;
use super::{Reader, Version, Watched};
use crate::types::Revision;

/// The size of the history is known to one part in this many.
const MARK_PARTS: usize = 64;

/// The bounds and the size of a store's history, and the readers that hold parts of it.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// The first revision that may be read.
    pub(super) compacted: Revision,
    /// The events before this revision are given up, even if they have the compacted revision.
    pub(super) forgotten_before: Revision,

    /// The least number of events that one trim visits.
    pub(super) steps: usize,
    /// The number of events that were recorded since the last trim.
    pub(super) recorded: usize,
    /// The number of events that were trimmed.
    pub(super) trimmed: u64,
    /// The number of first events whose replaced versions are freed.
    pub(super) released: usize,
    /// The last revision of which an event was freed.
    pub(super) last_trimmed: Revision,
    /// The last revision of which a replaced version was freed.
    pub(super) last_released: Revision,

    /// The memory that compaction can free.
    pub(super) history_bytes: usize,
    /// The size of all history that was ever recorded.
    pub(super) recorded_bytes: usize,
    /// Some revisions in ascending order, with `recorded_bytes` after each.
    marks: VecDeque<(Revision, usize)>,

    pub(super) watched: Option<Watched>,
    /// The open views and holds.
    pub(super) pins: BTreeMap<u64, Pin>,
    last_pin: u64,
    /// The versions that were trimmed under views of snapshots, by pin.
    pub(super) spared: BTreeMap<u64, Spared>,
    /// The same for views that are over. Trimming frees them.
    pub(super) unread: Vec<Spared>,
}

/// The versions that a view or a hold needs.
#[derive(Debug)]
pub(super) struct Pin {
    /// The keys as they were at this revision are needed.
    pub(super) from: Revision,
    /// The events from this revision on are needed.
    pub(super) first_event: Revision,
    pub(super) reader: Reader,
    /// The history that had been recorded up to `from`.
    pub(super) since_bytes: usize,
}

impl Retention {
    pub(super) fn new(steps: usize) -> Retention {
        Retention { steps, marks: VecDeque::from([(Revision(0), 0)]), ..Retention::default() }
    }

    /// Gives up a history with this many events, and ends all views. Returns the versions that those had.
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

    /// Asserts that trimming has freed nothing that may be read. No snapshot or entry can break these
    /// rules, whatever its revisions are: the store derives each mark from its bound, and the bounds only rise.
    pub(super) fn assert_kept(&self, events: usize) {
        assert!(self.released <= events, "each released event is in the queue");
        assert!(self.spared.len() <= self.pins.len(), "versions are spared only for open views");
        assert!(self.last_released <= self.compacted, "only compacted versions are freed");
        assert!(
            self.last_trimmed <= self.first_event().prev(),
            "no watch may start at a freed event"
        );
    }

    /// Returns the first revision whose keys a reader needs, and the first whose events one needs.
    pub(super) fn trim_limits(&self, first_watched: Revision) -> (Revision, Revision) {
        let held = self.pins.iter().filter(|(pin, _)| !self.spared.contains_key(pin));
        let floor = held.clone().fold(self.compacted, |floor, (_, pin)| floor.min(pin.from));
        let first = held.fold(self.first_event(), |first, (_, pin)| first.min(pin.first_event));
        (floor.min(first_watched.prev()), first.min(first_watched))
    }

    /// Returns the number of events that the next trim visits.
    pub(super) fn take_steps(&mut self) -> usize {
        self.steps.saturating_add(2 * mem::take(&mut self.recorded))
    }

    /// Notes that the first event has left the queue.
    pub(super) fn event_trimmed(&mut self, event: &Version) {
        self.spared.values_mut().for_each(|it| it.event_trimmed(self.trimmed, event));
        self.trimmed += 1;
        self.last_trimmed = self.last_trimmed.max(event.revision());
        self.released = self.released.saturating_sub(1);
        self.history_bytes -= size_of::<Version>();
    }

    /// Notes that the store frees a version, which was outdated at revision `until`.
    pub(super) fn version_freed(&mut self, version: &Version, until: Revision) {
        self.history_bytes -= version.memory_bytes();
        self.spared.values_mut().for_each(|it| it.version_freed(version, until));
    }

    pub(super) fn add_history(&mut self, bytes: usize) {
        self.history_bytes += bytes;
        self.recorded_bytes += bytes;
    }

    /// Notes that all versions up to `revision` are recorded, and no later one.
    pub(super) fn mark(&mut self, revision: Revision) {
        let since = |at: usize| self.recorded_bytes - self.marks[at].1;
        let step_bytes = if revision == self.compacted { 0 } else { since(0) / MARK_PARTS };
        if since(self.marks.len() - 1) > step_bytes {
            self.marks.push_back((revision, self.recorded_bytes));
        }
        while self.marks.get(1).is_some_and(|(marked, _)| *marked <= self.compacted) {
            self.marks.pop_front();
        }
    }

    /// Returns the size of the history that was recorded at the last mark up to `revision`.
    pub(super) fn marked_bytes(&self, revision: Revision) -> usize {
        let after = self.marks.partition_point(|(marked, _)| *marked <= revision);
        self.marks[after.saturating_sub(1)].1
    }

    /// Returns the first marked revision at which at least `bytes` were recorded.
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

    /// Ends the views of readers up to `last` that keep at least `max_bytes` of the `compacted_bytes`.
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
