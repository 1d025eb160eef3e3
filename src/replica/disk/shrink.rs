//! Shrinks the files on disk after the store has shrunk, by taking an early snapshot.
//!
//! ```text
//!   the store falls under a quarter of its peak size ──> take a snapshot
//!       ──> no follower needs the log before that snapshot ──> remove the older files
//! ```
//!
//! The next snapshot is normally due once the log is as large as the last snapshot. After a large
//! delete, that can take months. Until then the files would keep their size, and each restart or
//! new member would load all that was deleted.

use super::ReplicaPersistence;
use crate::raft::Raft;
use crate::replica::log::LogRequest;

/// The store counts as shrunk once its peak size is this many times its current size. The extra
/// snapshot then costs little compared with the writes that led to the peak.
const PEAK_FACTOR: u64 = 4;
/// The time for which the store must stay small before its files are shrunk too. Under load, a
/// compacted history soon grows back.
const LASTING_MS: u64 = 2_000;
/// The least time between two snapshots that shrink the files. Otherwise a store that grows and
/// shrinks repeatedly would recreate its log segments each time.
const INTERVAL_MS: u64 = 30_000;

/// Tracks the peak size of the store, to decide when the files should shrink.
#[derive(Debug)]
pub(super) struct ShrinkSchedule {
    /// The files do not shrink after a peak below this size, because that is not worth a snapshot.
    min_peak_bytes: u64,
    /// The largest size of the store since the files last shrank.
    peak_bytes: u64,
    /// The earliest time of the next snapshot that shrinks the files.
    due_ms: u64,
    /// Set from the request for the snapshot until the removal of the older files is queued.
    is_in_progress: bool,
}

impl ShrinkSchedule {
    pub(super) fn new(min_peak_bytes: u64, peak_bytes: u64) -> ShrinkSchedule {
        ShrinkSchedule { min_peak_bytes, peak_bytes, due_ms: 0, is_in_progress: false }
    }

    /// Records the size that a snapshot of the store would have.
    pub(super) fn record_store_size(&mut self, store_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(store_bytes);
    }

    /// Starts to shrink the files if the store has been far below its peak for long enough. Returns
    /// whether it has started.
    fn start_if_due(&mut self, store_bytes: u64, now_ms: u64) -> bool {
        // While the peak is too small, or the store is not far below it, keep postponing the
        // snapshot.
        if self.peak_bytes < self.min_peak_bytes.max(PEAK_FACTOR * store_bytes) {
            self.due_ms = self.due_ms.max(now_ms + LASTING_MS);
        }
        if now_ms < self.due_ms {
            return false;
        }

        self.peak_bytes = store_bytes;
        self.due_ms = now_ms + INTERVAL_MS;
        self.is_in_progress = true;
        true
    }
}

impl ReplicaPersistence {
    /// Takes the next step of shrinking the files. The store must have caught up, because its size
    /// during a replay is meaningless.
    pub(crate) fn shrink_files(&mut self, raft: &mut Raft, now_ms: u64) {
        let has_later_log = self.schedule.log_bytes_since_snapshot() > 0;
        if self.shrink.start_if_due(self.schedule.store_bytes(), now_ms) && has_later_log {
            self.request_snapshot();
        }
        let awaits_snapshot = self.schedule.is_requested && has_later_log || self.writer.is_some();
        if !self.shrink.is_in_progress || awaits_snapshot {
            return;
        }

        if raft.first_needed_index().is_none_or(|needed| needed > self.storage.snapshot_index()) {
            self.shrink.is_in_progress = false;
            self.drop_retained_log(raft);

            // The first request removes the older snapshot, and the second the spare segments.
            self.request(LogRequest::RemoveExcess);
            self.request(LogRequest::RemoveExcess);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 100 seconds with the given store sizes, and returns the seconds at which the files
    /// shrink.
    fn shrinks_at(size_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut shrink = ShrinkSchedule::new(32, 0);
        Vec::from_iter((0..100).filter(|second| {
            shrink.record_store_size(size_at(*second));
            shrink.start_if_due(size_at(*second), second * 1_000)
        }))
    }

    #[test]
    fn the_files_shrink_once_after_a_large_peak() {
        assert_eq!(shrinks_at(|second| if second == 5 { 400 } else { 99 }), [7]);
        assert!(shrinks_at(|second| if second == 5 { 400 } else { 101 }).is_empty());
        assert!(shrinks_at(|second| if second == 5 { 31 } else { 0 }).is_empty());
    }

    #[test]
    fn a_store_that_swings_causes_few_snapshots() {
        assert!(shrinks_at(|second| second % 4 * 100 + 50).is_empty());
        assert_eq!(shrinks_at(|second| if second % 5 == 0 { 400 } else { 0 }), [2, 32, 62, 92]);
    }
}
