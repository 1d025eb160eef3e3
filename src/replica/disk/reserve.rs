//! Reserves disk space for the next snapshot. Only a snapshot lets the log be truncated, so a log
//! that took this space could never be freed.
//!
//! ```text
//!   | last snapshot | log | next snapshot | margin |     headroom      |   the space that this server can use
//!                                                  | excess |
//! ```
//!
//! The log consists of segment files, some of which are preallocated *spares*. The *margin* is a
//! fixed safety distance, and the *headroom* is the space into which the log may still grow. The
//! *slack* is the margin plus the headroom. The *excess* files lie within the headroom: the older
//! snapshot, and all spare segments but one. As the headroom shrinks:
//!
//! 1. The excess files are removed. A transfer of the older snapshot starts over.
//! 2. The log before the last snapshot is dropped even if a follower needs it, and the next
//!    snapshot begins.
//! 3. While that snapshot is written, puts may use the headroom only in proportion to its progress,
//!    and otherwise wait.
//!
//! With segments of 32 MiB, the margin is 96 MiB. Steps 1 and 2 begin when the slack falls below
//! the margin plus a quarter of a snapshot. After step 2, a follower that catches up starts over.
//! In step 3, a follower that the majority does not need falls behind instead of delaying the puts
//! (`node/put_backpressure.rs`).
//!
//! The reserve does not protect against other programs that fill the disk, and there is none on a
//! filesystem that reports no size.
//!
//! This module rejects no write, and makes none wait for a snapshot that cannot fit. On a disk that
//! is too small for two snapshots, the log grows until the disk is full (`capacity/log_space.rs`).

use std::collections::VecDeque;

use super::ReplicaPersistence;
use crate::raft::Raft;
use crate::replica::log::LogRequest;
use crate::replica::report::DiskUse;

/// The disk space to keep free beyond what the log and the next snapshot need, in log segments. Up
/// to two segments are preallocated ahead of the entries, and the third is for deletes and for
/// entries in flight.
const MARGIN_SEGMENTS: u64 = 3;
/// A snapshot begins while the log can still grow by the snapshot's size divided by this number.
/// That space is for the writes that arrive during the snapshot.
const HEADROOM_DIVISOR: u64 = 4;
/// Puts may be paused to keep disk space free for a running snapshot. They never are while the log
/// written since that snapshot began is smaller than a log segment divided by this number, so a
/// light load never waits.
const LIGHT_LOAD_DIVISOR: u64 = 4;
/// The number of recent measurements of the usable disk space that are kept. The largest counts,
/// because the filesystem frees the blocks of a removed file only gradually.
const MAX_SAMPLES: usize = 10;
/// The number of times that a snapshot is retried with its space still reserved. A snapshot that
/// should fit may find the disk full, because the filesystem frees removed files only gradually.
const MAX_RETRIES: u32 = 4;

/// The disk space that this server can use, and the part of it that a running snapshot has
/// reserved.
#[derive(Debug, Default)]
pub(super) struct SnapshotReserve {
    /// Recent measurements of the free space plus the size of this server's files. The server's own
    /// writes do not change that sum.
    usable_samples: VecDeque<u64>,
    /// The free disk space that is withheld from puts when a snapshot begins, and released in
    /// proportion to the snapshot's progress. `None` if the snapshot would not fit on the disk
    /// anyway, in which case puts never wait for it.
    paced_bytes: Option<u64>,
    /// The disk space that the last snapshot and the log took when space was reserved for the
    /// running snapshot. It is the baseline for measuring how much the log files have grown since.
    essential_bytes: u64,
    /// The number of consecutive snapshots that failed on a full disk. Above `MAX_RETRIES`, the
    /// reservation of disk space for the retry is given up.
    failure_count: u32,
}

impl SnapshotReserve {
    /// Ends the reservation of disk space for a snapshot, because that snapshot is now durable.
    pub(super) fn release(&mut self) {
        self.paced_bytes = None;
        self.failure_count = 0;
    }
}

impl ReplicaPersistence {
    /// Records the driver's measurement of the disk.
    pub(crate) fn set_disk_use(&mut self, disk_use: DiskUse) {
        self.disk_use = disk_use;
        self.schedule.free_bytes = disk_use.free_bytes;
        if disk_use.disk_bytes == 0 {
            return;
        }

        // The disk space that this server can use is the free space plus the size of its own files.
        // Both measures of that size can be too high, so take the lower: `storage` includes writes
        // that are not done yet, and the measurement in `disk_use` includes files of other
        // programs.
        let own_bytes = self.storage.disk_usage().total_bytes.min(disk_use.data_bytes);
        let usable_samples = &mut self.reserve.usable_samples;
        if usable_samples.len() == MAX_SAMPLES {
            usable_samples.pop_front();
        }
        usable_samples.push_back(disk_use.free_bytes.saturating_add(own_bytes));
        debug_assert!(usable_samples.len() <= MAX_SAMPLES, "the oldest sample is dropped first");

        if self.is_snapshotting() && self.reserve.paced_bytes.is_none() {
            self.reserve_space();
        }
    }

    /// Returns whether the filesystem reports its size. If it does not, no space is reserved.
    pub(super) fn is_disk_size_known(&self) -> bool {
        !self.reserve.usable_samples.is_empty()
    }

    /// Returns whether the log is about to grow into the disk space that the next snapshot needs.
    /// Only a snapshot lets the log be truncated, so one must then be taken quickly.
    pub(super) fn is_space_tight(&self) -> bool {
        self.slack_bytes().is_some_and(|bytes| bytes < self.wanted_slack_bytes())
    }

    /// Returns whether a snapshot must begin now, because the growing log would soon leave too
    /// little disk space for it.
    pub(super) fn is_snapshot_urgent(&self) -> bool {
        // Less than one segment of log may lie in a single file, which a snapshot could not free.
        // The snapshot also waits until the older snapshot and the extra preallocated segments
        // (`excess_bytes`) are removed, because it needs their disk space.
        self.schedule.log_bytes_since_snapshot() >= self.storage.segment_bytes()
            && self.is_space_tight()
            && self.snapshot_fits()
            && self.storage.disk_usage().excess_bytes == 0
            && !self.has_queued_removal()
    }

    /// Frees disk space if the next snapshot needs it. Removes the older snapshot and extra spare
    /// segments first, and then the log that is retained from before the last snapshot.
    pub(crate) fn make_space_for_snapshot(&mut self, raft: &mut Raft) {
        let Some(slack_bytes) = self.slack_bytes() else { return };
        let excess_bytes = self.storage.disk_usage().excess_bytes;
        if slack_bytes >= self.wanted_slack_bytes() + excess_bytes || self.has_queued_removal() {
            return;
        }

        if excess_bytes > 0 {
            self.request(LogRequest::RemoveExcess);
        } else {
            self.drop_retained_log(raft);
        }
    }

    /// Reserves the space of the running snapshot, if it fits.
    pub(super) fn reserve_space(&mut self) {
        self.reserve.essential_bytes = self.storage.disk_usage().essential_bytes;

        let headroom_bytes = self.slack_bytes().unwrap_or(0).saturating_sub(self.margin_bytes());
        let paced_bytes =
            (headroom_bytes / 2).min(self.schedule.store_bytes_at_start / HEADROOM_DIVISOR);
        self.reserve.paced_bytes = self.snapshot_fits().then_some(paced_bytes);
    }

    /// Records that a snapshot has failed on a full disk. Returns whether its disk space stays
    /// reserved for a quick retry, which is the case up to `MAX_RETRIES` times if the snapshot
    /// should fit.
    pub(super) fn reserve_for_retry(&mut self) -> bool {
        self.reserve.failure_count = self.reserve.failure_count.saturating_add(1);
        let may_retry = self.reserve.failure_count <= MAX_RETRIES && self.snapshot_fits();
        if !may_retry {
            self.reserve.paced_bytes = None;
        }
        may_retry
    }

    /// Returns whether puts must wait, because the log would otherwise take the disk space that the
    /// running snapshot needs. `pending_bytes` is the size of the writes that are on their way to
    /// the log.
    pub(crate) fn must_pause_puts(&self, pending_bytes: usize) -> bool {
        if self.writer.is_none() {
            return false;
        }
        let Some(paced_bytes) = self.reserve.paced_bytes else { return false };

        let pending_bytes = pending_bytes as u64;
        if self.schedule.log_bytes_since_snapshot() + pending_bytes
            < self.storage.segment_bytes() / LIGHT_LOAD_DIVISOR
        {
            return false;
        }

        // Let puts use the withheld disk space (`paced_bytes`) in proportion to how much of the
        // snapshot is written. They then wait briefly many times, instead of once until the
        // snapshot ends, which may outlast their deadline.
        let snapshot_bytes = self.schedule.store_bytes_at_start.max(1);
        let unwritten_bytes =
            snapshot_bytes.saturating_sub(self.storage.disk_usage().unfinished_bytes);
        let unwritten_permille = 1000 * unwritten_bytes / snapshot_bytes;
        let held_bytes = self.margin_bytes() + paced_bytes * unwritten_permille / 1000;
        self.slack_bytes().is_some_and(|bytes| bytes < held_bytes + pending_bytes)
    }

    /// Returns the disk space that would remain free after the log, the last snapshot and the next
    /// snapshot are stored. Files that can be removed at any time count as free. Returns `None` if
    /// the size of the disk is unknown.
    fn slack_bytes(&self) -> Option<u64> {
        let usable_bytes = self.reserve.usable_samples.iter().max()?;
        let space = self.storage.disk_usage();
        let store_bytes = self.schedule.store_bytes();

        let needed_bytes = if self.is_snapshotting() {
            // Leave space for the snapshot after the running one too: both must fit beside the log
            // written since the running one began. For that log, use the larger of its entries'
            // size and the growth of its files, because large entries leave the ends of segments
            // unused.
            let grown_bytes = space.essential_bytes.saturating_sub(self.reserve.essential_bytes);
            let later_bytes =
                self.schedule.log_bytes_since_snapshot().max(grown_bytes) + store_bytes;
            let running_bytes = self.schedule.store_bytes_at_start.max(space.unfinished_bytes);
            running_bytes + space.essential_bytes.max(later_bytes)
        } else {
            // The next snapshot is normally as large as this server's store. One that is being
            // received from the leader (`unfinished_bytes`) may already be larger.
            space.essential_bytes + store_bytes.max(space.unfinished_bytes)
        };
        Some(usable_bytes.saturating_sub(needed_bytes))
    }

    /// Returns the value of `slack_bytes` below which a snapshot should begin. That is a fixed
    /// safety margin, plus space for the writes that arrive during the snapshot. The latter is
    /// capped at the size of the log since the last snapshot. Otherwise snapshots would follow each
    /// other without a pause on a small disk.
    fn wanted_slack_bytes(&self) -> u64 {
        let headroom_bytes = self.schedule.store_bytes() / HEADROOM_DIVISOR;
        self.margin_bytes() + headroom_bytes.min(self.schedule.log_bytes_since_snapshot())
    }

    fn margin_bytes(&self) -> u64 {
        MARGIN_SEGMENTS * self.storage.segment_bytes()
    }

    /// Returns whether the next snapshot is likely to fit on the disk, which requires that one log
    /// segment's worth of space remains beside it. After a snapshot has failed on a full disk, two
    /// are required, so that the retry does not fail too.
    fn snapshot_fits(&self) -> bool {
        let segments = if self.reserve.failure_count > 0 { 2 } else { 1 };
        self.slack_bytes().is_some_and(|bytes| bytes >= segments * self.storage.segment_bytes())
    }

    /// Returns whether a request that frees disk space is queued in the log writer.
    fn has_queued_removal(&self) -> bool {
        let frees = |request: &LogRequest| {
            matches!(request, LogRequest::Truncate(_) | LogRequest::RemoveExcess)
        };
        self.log.queue.iter().any(frees)
    }
}
