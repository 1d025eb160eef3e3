//! Lets the files follow a store that has shrunk.
//!
//! ```text
//!   under a quarter of its peak ──> snapshot ──> the followers have passed it ──> remove the older files
//! ```
//!
//! The next snapshot is normally due once the log is as large as the last one. After a large delete, that can take
//! months. Until then the files would keep their size, and each restart or new member would load all that was deleted.

use super::Persistence;
use crate::raft::Raft;
use crate::replica::log::LogRequest;

/// A store has shrunk once its peak is this many times its size. So the snapshot costs little beside the writes that
/// have made the peak.
const PEAK_FACTOR: u64 = 4;
/// The time for which it must stay that small. A busy history is soon as large as before.
const LASTING_MS: u64 = 2_000;
/// The least time between two such snapshots. A store that swings would have to create its segments again each time.
const INTERVAL_MS: u64 = 30_000;

/// The peak of the store, and the progress of the files after it.
#[derive(Debug)]
pub(super) struct Shrink {
    /// A smaller peak is not worth a snapshot.
    min_peak_bytes: u64,
    /// The largest size of the store since the files last shrank.
    peak_bytes: u64,
    /// The earliest time of the next snapshot.
    due_ms: u64,
    /// The snapshot was asked for, and the older files are still there.
    is_under_way: bool,
}

impl Shrink {
    pub(super) fn new(min_peak_bytes: u64, peak_bytes: u64) -> Shrink {
        Shrink { min_peak_bytes, peak_bytes, due_ms: 0, is_under_way: false }
    }

    /// Notes the size that a snapshot of the store would have.
    pub(super) fn store_has(&mut self, store_bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(store_bytes);
    }

    /// Returns true if the files are to shrink to a store of this size now.
    fn begins(&mut self, store_bytes: u64, now_ms: u64) -> bool {
        if self.peak_bytes < self.min_peak_bytes.max(PEAK_FACTOR * store_bytes) {
            self.due_ms = self.due_ms.max(now_ms + LASTING_MS);
        }
        if now_ms < self.due_ms {
            return false;
        }

        self.peak_bytes = store_bytes;
        self.due_ms = now_ms + INTERVAL_MS;
        self.is_under_way = true;
        true
    }
}

impl Persistence {
    /// Takes the next step. The store must have caught up, or its size says nothing.
    pub(crate) fn shrink_files(&mut self, raft: &mut Raft, now_ms: u64) {
        let has_later_log = self.schedule.uncut_bytes() > 0;
        if self.shrink.begins(self.schedule.store_bytes(), now_ms) && has_later_log {
            self.want_snapshot();
        }
        let awaits_snapshot = self.schedule.is_wanted && has_later_log || self.writer.is_some();
        if !self.shrink.is_under_way || awaits_snapshot {
            return;
        }

        if raft.first_needed().is_none_or(|needed| needed > self.storage.snapshot_index()) {
            self.shrink.is_under_way = false;
            self.drop_retained_log(raft);

            // The first removes the older snapshot, and the second the spare segments.
            self.request(LogRequest::RemoveSurplus);
            self.request(LogRequest::RemoveSurplus);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds, of a hundred, at which the files shrink.
    fn shrinks_at(size_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut shrink = Shrink::new(32, 0);
        Vec::from_iter((0..100).filter(|second| {
            shrink.store_has(size_at(*second));
            shrink.begins(size_at(*second), second * 1_000)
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
