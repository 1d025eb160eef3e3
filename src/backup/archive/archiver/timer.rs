//! The timer of an archiver's periodic jobs: checks, pruning and merges.

use crate::backup::archive::clock::ClockReading;

/// Schedules a periodic job, so that at most one run is in progress.
#[derive(Default)]
pub(super) struct JobTimer {
    pub(super) due_ms: u64,
    is_running: bool,
}

impl JobTimer {
    /// Returns a timer whose first run is due at the monotonic time `due_ms`.
    pub(super) fn due_at(due_ms: u64) -> JobTimer {
        JobTimer { due_ms, is_running: false }
    }

    /// Marks the job as running and returns true, if it is due and not running yet.
    pub(super) fn try_start(&mut self, now: ClockReading) -> bool {
        let should_start = !self.is_running && now.mono_ms >= self.due_ms;
        if should_start {
            *self = JobTimer { due_ms: u64::MAX, is_running: true };
        }
        should_start
    }

    /// Marks the job as finished, and schedules the next run after `pause_ms`. An earlier due time
    /// that was set during the run is kept.
    pub(super) fn end(&mut self, now: ClockReading, pause_ms: u64) {
        *self = JobTimer { due_ms: self.due_ms.min(now.mono_ms + pause_ms), is_running: false };
    }
}
