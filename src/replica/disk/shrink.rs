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
/// The time for which the store must stay far below its peak size before an early snapshot is taken
/// to reclaim disk space. Under load, the store shrinks at each compaction and soon grows back,
/// which is not worth a snapshot.
const LASTING_MS: u64 = 2_000;
/// The least time between two snapshots that shrink the files. Otherwise a store that grows and
/// shrinks repeatedly would recreate its log segments each time.
const INTERVAL_MS: u64 = 30_000;

/// Tracks the peak size of the store, to decide when the files should shrink.
#[derive(Debug)]
pub(super) struct ShrinkSchedule {
    /// No early snapshot is taken to reclaim disk space if the store's peak size was below this,
    /// because it would free too little.
    min_peak_bytes: u64,
    /// The largest size of the store since disk space was last reclaimed. The files on disk may
    /// still be about that large.
    peak_bytes: u64,
    /// The earliest time at which an early snapshot may be taken to reclaim the disk space of
    /// deleted data.
    due_ms: u64,
    /// Set while disk space is being reclaimed: from the request for an early snapshot until the
    /// removal of the older snapshot and log is queued.
    is_in_progress: bool,
}

impl ShrinkSchedule {
    pub(super) fn new(min_peak_bytes: u64, peak_bytes: u64) -> ShrinkSchedule {
        ShrinkSchedule { min_peak_bytes, peak_bytes, due_ms: 0, is_in_progress: false }
    }

    /// Updates the store's peak size. `store_bytes` is the size that a snapshot would have now.
    pub(super) fn record_store_size(&mut self, store_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(store_bytes);
    }

    /// Starts to shrink the files if the store has been far below its peak for long enough. Returns
    /// whether it has started.
    fn start_if_due(&mut self, store_bytes: u64, now_ms: u64) -> bool {
        // An early snapshot reclaims much disk space only if the store was large, and is now far
        // below that peak. Until both hold, keep moving `due_ms` into the future.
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
    /// Reclaims disk space after a large delete: requests an early snapshot, and removes the older
    /// snapshot and log once no follower needs them. Call it only after the store has caught up
    /// with the leader, because during a log replay its size is outdated.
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

            // Each request removes one kind of unneeded file: first the older snapshot, then the
            // extra preallocated log segments.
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
