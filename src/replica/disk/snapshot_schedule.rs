//! Decides when to take a snapshot, and how much of the log before it to retain.
//!
//! A snapshot is due once the log is about as large as the last snapshot, so each byte is written
//! about twice. A disk with little free space uses the *short threshold* instead: half that size,
//! with an upper limit.
//!
//! Some of the log before a snapshot is retained, so that a follower that was briefly away can
//! catch up from the log, which is cheaper than a snapshot. More is retained for a follower that is
//! catching up, or it would need each new snapshot in turn. Until that follower has passed the last
//! snapshot, the next snapshot would free nothing, and is postponed. Retention and postponement
//! both end once the log has grown by twice the snapshot's size, because a follower that needs more
//! is slower than the writes. They end earlier if the next snapshot needs the disk space
//! (`reserve.rs`).
//!
//! Servers that apply the same log would all take their snapshots, and load their disks, at the
//! same time. So each server lowers its threshold by up to a quarter, depending on its id.
//!
//! A restart replays the log, and small or costly commands take much longer to replay than their
//! size suggests. So the number of commands and their *work* (the keys that they visit and the
//! bytes that they copy) are converted to bytes of log too, and compared with the short threshold.
//!
//! If the disk is nearly full, a snapshot is taken early and no log before it is retained.

use std::collections::VecDeque;

use crate::replica::config::SnapshotPolicy;
use crate::types::{Index, LogSpace, NodeId, SnapshotMeta};

/// Some log from before a snapshot is kept for lagging followers. To choose where it begins without
/// tracking every entry's size, only sampled entries are candidates. This is about the number of
/// samples per `SnapshotPolicy::retained_bytes` of log.
const MAX_BOUNDARIES: u64 = 256;
/// One unit of the store's work, such as a visited key, counts as this many bytes of log. 32 MiB
/// then correspond to about a second of replay.
const WORK_BYTES: u64 = 32;
/// One command counts as this many bytes of log in the estimate of the replay time. That is the
/// size of a small put.
const COMMAND_BYTES: u64 = 96;
/// A snapshot is normally due once the log is as large as the last snapshot. That requires free
/// disk space for two snapshots plus this many times `min_log_bytes`. With less, snapshots are
/// taken more often.
const SPARE_LOGS: u64 = 16;

/// The sizes of the log and of the last snapshot, which decide when the next one is due.
#[derive(Debug)]
pub(super) struct SnapshotSchedule {
    policy: SnapshotPolicy,
    /// This server lowers its snapshot thresholds by `stagger / 1024`, at most a quarter, so that
    /// the members do not take snapshots at the same time.
    stagger: u64,
    /// The total size of the log entries that this process has applied.
    applied_bytes: u64,
    /// The value of `applied_bytes` when the last snapshot was started. The difference between the
    /// two is the log that a new snapshot would replace.
    snapshot_start_bytes: u64,
    /// The previous value of `snapshot_start_bytes`, which is restored if the running snapshot is
    /// dropped.
    previous_snapshot_start_bytes: u64,
    /// The cost of applying the entries since the last snapshot began (visited keys and copied
    /// bytes), converted to an equivalent size of log. It makes a snapshot due early if the log is
    /// small but slow to replay.
    work_bytes: u64,
    /// The number of commands applied since the last snapshot was started.
    command_count: u64,
    /// Set if a snapshot is needed however short the log is. That happens when the store has become
    /// much smaller than its files, so that a restart would load deleted data, and might exceed the
    /// memory limit.
    pub(super) is_requested: bool,
    /// The free space of the disk, at the last report.
    pub(super) free_bytes: u64,
    /// The size that a snapshot of the store would have now.
    store_bytes: u64,
    /// The largest size of the store since the last snapshot was saved. On a nearly full disk, the
    /// amount by which the store has shrunk since counts as space that a new snapshot would free.
    peak_store_bytes: u64,
    /// The size of the store when the last snapshot was started. While that snapshot is being
    /// written, this is its expected size.
    pub(super) store_bytes_at_start: u64,
    /// The metadata of the last snapshot, while older log entries are still kept for lagging
    /// followers. It says up to where the log can be dropped if the disk space is needed.
    pub(super) retained: Option<SnapshotMeta>,
    /// The size of the last snapshot.
    pub(super) last_snapshot_bytes: u64,
    /// Sampled log indexes, oldest first, each with the total size of the entries applied before
    /// it. After a snapshot, they show where to truncate the log so that a given number of bytes
    /// remains for lagging followers.
    boundaries: VecDeque<(Index, u64)>,
}

impl SnapshotSchedule {
    /// Creates the schedule. The node `id` varies its thresholds, so that the members take their
    /// snapshots at different times.
    pub(super) fn new(policy: SnapshotPolicy, id: NodeId) -> SnapshotSchedule {
        SnapshotSchedule {
            stagger: id.0 % 256,
            policy,
            applied_bytes: 0,
            snapshot_start_bytes: 0,
            previous_snapshot_start_bytes: 0,
            last_snapshot_bytes: 0,
            work_bytes: 0,
            command_count: 0,
            is_requested: false,
            free_bytes: 0,
            store_bytes: 0,
            peak_store_bytes: 0,
            store_bytes_at_start: 0,
            retained: None,
            boundaries: VecDeque::new(),
        }
    }

    /// Counts an applied entry that takes `log_bytes` of the log.
    pub(super) fn record_entry(&mut self, index: Index, log_bytes: usize) {
        debug_assert!(
            self.snapshot_start_bytes <= self.applied_bytes,
            "a snapshot covers only applied entries"
        );
        let before_bytes = self.applied_bytes;
        let after_bytes = before_bytes + log_bytes as u64;
        let since = |(_, boundary_bytes): &(Index, u64)| after_bytes - boundary_bytes;
        let interval_bytes = self.policy.retained_bytes / MAX_BOUNDARIES;
        if self.boundaries.back().map(since).is_none_or(|bytes| bytes > interval_bytes) {
            self.boundaries.push_back((index, before_bytes));
        }

        let most_bytes = self.usual_limit_bytes() + 2 * self.last_snapshot_bytes;
        while self.boundaries.get(1).map(since).is_some_and(|bytes| bytes >= most_bytes) {
            self.boundaries.pop_front();
        }

        self.applied_bytes = after_bytes;
    }

    /// Counts applied commands, and the work of the store.
    pub(super) fn record_work(&mut self, command_count: u32, work: u64) {
        self.command_count += u64::from(command_count);
        self.work_bytes += work * WORK_BYTES;
    }

    /// Records the size that a snapshot of the store would have now, and updates the peak of that
    /// size.
    pub(super) fn record_store_size(&mut self, bytes: u64) {
        self.store_bytes = bytes;
        self.peak_store_bytes = self.peak_store_bytes.max(bytes);
    }

    /// Returns the size that a snapshot of the store would have, as last recorded.
    pub(super) fn store_bytes(&self) -> u64 {
        self.store_bytes
    }

    /// Returns the size of the log that a snapshot would replace.
    pub(super) fn log_bytes_since_snapshot(&self) -> u64 {
        self.applied_bytes - self.snapshot_start_bytes
    }

    /// Returns whether a snapshot is due, given the free space of the log.
    pub(super) fn is_due(&self, log_space: LogSpace) -> bool {
        if log_space == LogSpace::Enough {
            return self.is_overdue(0);
        }
        // The disk is nearly full, so take a snapshot as soon as it would free an eighth of
        // `min_log_bytes`. It frees the log since the last snapshot, plus the amount by which the
        // store has shrunk from its peak.
        debug_assert!(
            self.store_bytes <= self.peak_store_bytes,
            "the peak includes the current size"
        );
        let freed_bytes =
            self.log_bytes_since_snapshot() + (self.peak_store_bytes - self.store_bytes);
        self.log_bytes_since_snapshot() > 0 && freed_bytes >= self.policy.min_log_bytes / 8
    }

    /// Returns whether a due snapshot may be postponed while a lagging follower catches up from the
    /// log. It may not if disk space is low, or if the log exceeds its threshold by twice the last
    /// snapshot's size: the follower is then slower than the writes.
    pub(super) fn may_wait(&self, log_space: LogSpace) -> bool {
        log_space == LogSpace::Enough && !self.is_overdue(2 * self.last_snapshot_bytes)
    }

    /// Returns whether the log since the last snapshot is at least `by_bytes` beyond the point at
    /// which a snapshot is due, by its size or by the estimated cost of replaying it. Also returns
    /// true if a snapshot was requested and that log is not empty.
    fn is_overdue(&self, by_bytes: u64) -> bool {
        let small_bytes = self.log_bytes_since_snapshot().min(self.command_count * COMMAND_BYTES);
        self.log_bytes_since_snapshot() >= self.threshold_bytes() + by_bytes
            || self.is_requested && self.log_bytes_since_snapshot() > 0
            || self.work_bytes.max(small_bytes)
                >= self.staggered(self.short_threshold_bytes()) + by_bytes
    }

    /// Returns the most log from before a snapshot that is kept for a lagging follower, if the
    /// filesystem reports no size. With a known size more may be kept, because it can be dropped
    /// before the disk fills up.
    fn usual_limit_bytes(&self) -> u64 {
        self.policy.retained_bytes.max(2 * self.threshold_bytes())
    }

    /// Returns the amount of log after which a snapshot is due.
    pub(super) fn threshold_bytes(&self) -> u64 {
        let needed_bytes = 2 * self.store_bytes + SPARE_LOGS * self.policy.min_log_bytes;
        let long_bytes = if self.free_bytes >= needed_bytes { self.last_snapshot_bytes } else { 0 };
        self.staggered(self.short_threshold_bytes().max(long_bytes))
    }

    /// Returns the log size at which a snapshot is due if disk space is low: half the size of the
    /// last snapshot, within the policy's bounds. The estimated cost of replaying the log is
    /// compared with it too.
    fn short_threshold_bytes(&self) -> u64 {
        (self.last_snapshot_bytes / 2).clamp(self.policy.min_log_bytes, self.policy.short_log_bytes)
    }

    /// Lowers the log size at which a snapshot is due by up to a quarter, depending on this
    /// server's node id. All members apply the same log, and would otherwise load their disks with
    /// snapshots at the same time.
    fn staggered(&self, log_bytes: u64) -> u64 {
        log_bytes - log_bytes * self.stagger / 1024
    }

    /// Records that a snapshot starts at the last applied entry.
    pub(super) fn snapshot_started(&mut self) {
        self.is_requested = false;
        self.work_bytes = 0;
        self.command_count = 0;
        self.store_bytes_at_start = self.store_bytes;
        self.previous_snapshot_start_bytes =
            std::mem::replace(&mut self.snapshot_start_bytes, self.applied_bytes);
    }

    /// Records that the running snapshot was dropped. The log that it would have replaced counts
    /// towards the next snapshot again.
    pub(super) fn abandoned(&mut self) {
        self.snapshot_start_bytes = self.previous_snapshot_start_bytes;
    }

    /// Restarts the counts towards the next snapshot, because a snapshot from the leader has
    /// replaced the log and the store.
    pub(super) fn installed(&mut self) {
        self.work_bytes = 0;
        self.command_count = 0;
        self.retained = None;
        self.snapshot_start_bytes = self.applied_bytes;
        self.previous_snapshot_start_bytes = self.applied_bytes;
        self.boundaries.clear();
    }

    /// Records that the snapshot at `index` is durable and has `len_bytes`. Returns the first log
    /// index to keep; some entries before the snapshot stay for lagging followers.
    ///
    /// `first_needed` is the first entry that a follower still needs. More than `usual_limit_bytes`
    /// of log is kept for it only if `is_disk_size_known` is set, because only then can the server
    /// drop that log before the disk fills up.
    pub(super) fn saved(
        &mut self,
        index: Index,
        len_bytes: u64,
        first_needed: Option<Index>,
        log_space: LogSpace,
        is_disk_size_known: bool,
    ) -> Index {
        self.last_snapshot_bytes = len_bytes;
        self.peak_store_bytes = self.store_bytes_at_start.max(self.store_bytes);

        let after = index.next();
        if log_space != LogSpace::Enough {
            return after;
        }
        let Some((oldest, _)) = self.boundaries.front() else {
            return after;
        };

        // Returns the highest sampled index at which the log can be truncated so that at least
        // `bytes` of it remain. If there is none, returns the oldest sampled index.
        let keeping = |bytes: u64| {
            let is_enough = |(_, at_bytes): &&(Index, u64)| self.applied_bytes - at_bytes >= bytes;
            self.boundaries.iter().rev().find(is_enough).map_or(*oldest, |(index, _)| *index)
        };

        let earliest = if is_disk_size_known { *oldest } else { keeping(self.usual_limit_bytes()) };
        let usual = keeping(self.policy.retained_bytes);
        first_needed.map_or(usual, |needed| needed.clamp(earliest, usual)).min(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn unstaggered() -> SnapshotSchedule {
        SnapshotSchedule::new(SnapshotPolicy::default(), NodeId(0))
    }

    #[test]
    fn a_snapshot_is_due_after_enough_log() {
        let mut snapshots = unstaggered();
        for index in 1..32 {
            snapshots.record_entry(Index(index), MIB);
            assert!(!snapshots.is_due(LogSpace::Enough));
        }
        snapshots.record_entry(Index(32), MIB);
        assert!(snapshots.is_due(LogSpace::Enough));
        snapshots.snapshot_started();
        assert!(!snapshots.is_due(LogSpace::Enough));
        snapshots.record_entry(Index(33), 32 * MIB);
        assert!(snapshots.is_due(LogSpace::Enough));
    }

    #[test]
    fn a_snapshot_is_due_after_enough_work() {
        let mut snapshots = unstaggered();
        snapshots.record_entry(Index(1), 100);
        snapshots.record_work(1, 1_000_000);
        assert!(!snapshots.is_due(LogSpace::Enough));
        snapshots.record_work(1, 100_000);
        assert!(snapshots.is_due(LogSpace::Enough));
        snapshots.snapshot_started();
        assert!(!snapshots.is_due(LogSpace::Enough));
    }

    #[test]
    fn on_a_full_disk_a_snapshot_is_due_once_the_store_has_shrunk() {
        let mut snapshots = unstaggered();
        snapshots.record_store_size(100 << 20);
        snapshots.record_entry(Index(1), 100);
        assert!(!snapshots.is_due(LogSpace::DeletesOnly));
        snapshots.record_store_size(1 << 20);
        assert!(snapshots.is_due(LogSpace::DeletesOnly));
        snapshots.snapshot_started();
        snapshots.saved(Index(1), 1 << 20, None, LogSpace::DeletesOnly, true);
        snapshots.record_entry(Index(2), 100);
        assert!(!snapshots.is_due(LogSpace::DeletesOnly));
    }

    #[test]
    fn servers_with_the_same_log_take_snapshots_at_different_times() {
        let mut snapshots = SnapshotSchedule::new(SnapshotPolicy::default(), NodeId(128));
        snapshots.record_entry(Index(1), 27 * MIB);
        assert!(!snapshots.is_due(LogSpace::Enough));
        snapshots.record_entry(Index(2), MIB);
        assert!(snapshots.is_due(LogSpace::Enough));
    }

    #[test]
    fn some_log_before_the_snapshot_is_retained() {
        let mut snapshots = unstaggered();
        for index in 1..=64 {
            snapshots.record_entry(Index(index), MIB);
        }
        snapshots.snapshot_started();
        assert_eq!(snapshots.saved(Index(64), 1, None, LogSpace::Enough, true), Index(57));
    }

    #[test]
    fn more_log_is_retained_for_a_follower_that_needs_it_up_to_a_limit() {
        let first_retained = |first_needed: u64| {
            let mut snapshots = unstaggered();
            for index in 1..=200 {
                snapshots.record_entry(Index(index), MIB);
            }
            snapshots.snapshot_started();
            snapshots.saved(Index(200), 1, Some(Index(first_needed)), LogSpace::Enough, true)
        };
        assert_eq!(first_retained(150), Index(150));
        assert_eq!(first_retained(1), Index(200 + 1 - 2 * 32), "the log of two snapshots");
        assert_eq!(first_retained(200), Index(200 + 1 - 8), "as if no follower needed any");
    }

    #[test]
    fn a_follower_postpones_a_snapshot_for_twice_its_size_and_keeps_its_log() {
        for (is_disk_size_known, first_retained) in [(true, 1), (false, 1000 + 1 - 400)] {
            let mut snapshots = unstaggered();
            snapshots.record_store_size(400 << 20);
            snapshots.last_snapshot_bytes = 400 << 20;
            let begins = (1..=1000).filter(|index| {
                snapshots.record_entry(Index(*index), MIB);
                snapshots.is_due(LogSpace::Enough) && !snapshots.may_wait(LogSpace::Enough)
            });
            assert_eq!(begins.min(), Some(200 + 800));

            let first = snapshots.saved(
                Index(1000),
                400 << 20,
                Some(Index(1)),
                LogSpace::Enough,
                is_disk_size_known,
            );
            assert_eq!(first, Index(first_retained));
        }
    }

    #[test]
    fn retention_never_reaches_past_the_snapshot() {
        let mut snapshots = unstaggered();
        snapshots.record_entry(Index(1), 64 * MIB);
        snapshots.snapshot_started();
        snapshots.record_entry(Index(2), 20 * MIB);
        snapshots.record_entry(Index(3), 20 * MIB);
        assert_eq!(snapshots.saved(Index(1), 1, None, LogSpace::Enough, true), Index(2));
    }

    #[test]
    fn the_log_grows_to_the_size_of_a_snapshot_if_the_disk_has_space_and_replay_is_quick() {
        for (snapshot_mib, free_mib, command_bytes, log_mib) in [
            (3000, 7000, 4096, 3000),
            (3000, 6000, 4096, 512),
            (400, 0, 4096, 200),
            (3000, 7000, 64, 512),
        ] {
            let mut snapshots = unstaggered();
            snapshots.record_store_size(snapshot_mib << 20);
            snapshots.last_snapshot_bytes = snapshot_mib << 20;
            snapshots.free_bytes = free_mib << 20;
            let due_at = (1..).find(|index| {
                snapshots.record_entry(Index(*index), MIB);
                snapshots.record_work((MIB / command_bytes) as u32, 0);
                snapshots.is_due(LogSpace::Enough)
            });
            assert_eq!(due_at, Some(log_mib));
        }
    }

    #[test]
    fn on_a_full_disk_a_snapshot_is_early_and_retains_no_log() {
        let mut snapshots = unstaggered();
        snapshots.record_entry(Index(1), 8 * MIB);
        assert!(!snapshots.is_due(LogSpace::Enough) && snapshots.is_due(LogSpace::Low));
        snapshots.snapshot_started();
        assert!(!snapshots.is_due(LogSpace::Low));
        snapshots.abandoned();
        assert!(snapshots.is_due(LogSpace::Low));
        assert_eq!(snapshots.saved(Index(1), 1, None, LogSpace::Low, true), Index(2));
    }
}
