//! The latencies and error rates of a simulated disk.

use mokv::prng::Prng;
use mokv::storage::{BlockWrite, DiskOp, FileName};

/// The behaviour of one disk. The default never fails and takes no time.
///
/// Odds are "one in n"; `None` is never. Ranges are in microseconds and inclusive.
#[derive(Clone, Debug, Default)]
pub struct DiskPlan {
    /// The time until a write, or the creation, renaming or removal of a file, is visible.
    pub write_us: (u64, u64),
    /// The additional time until a change is durable. A durable write takes `write_us` plus this.
    pub sync_us: (u64, u64),
    /// The extra duration of each flush on a slow machine. The slowdown factors of faults do not
    /// apply to it.
    pub flush_us: u64,
    /// The extra duration of each write to a snapshot file, so that a snapshot of a few blocks
    /// takes as long as a large one.
    pub snapshot_us: u64,
    /// The duration of a read.
    pub read_us: (u64, u64),
    /// The odds that an op is slow.
    pub slow_one_in: Option<u64>,
    /// The factor by which a slow op is slower; less than 1 counts as 1.
    pub slow_factor: u64,
    /// The odds that an operation which changes the disk fails.
    pub error_one_in: Option<u64>,
    /// The odds that a read fails.
    pub read_error_one_in: Option<u64>,
    /// The odds that a write ends early.
    pub short_write_one_in: Option<u64>,
    /// The odds that a process crashes while it changes its data directory, for example during
    /// start-up.
    pub crash_one_in: Option<u64>,
    /// If true, half of the crashes of `crash_one_in` are power losses.
    pub loses_power: bool,
    /// The capacity of the disk; `None` is no limit.
    pub capacity_bytes: Option<u64>,
    /// The size that a disk without `capacity_bytes` reports. It is not enforced, so the files may
    /// exceed it.
    pub nominal_bytes: Option<u64>,
}

impl DiskPlan {
    /// Draws the duration of `op`.
    pub(super) fn change_us(&self, op: &DiskOp, prng: &mut Prng) -> u64 {
        let took_us = match op {
            DiskOp::Create { .. }
            | DiskOp::Write(_)
            | DiskOp::Rename { .. }
            | DiskOp::Remove { .. } => between(self.write_us, prng),
            DiskOp::WriteDurable(_) => between(self.write_us, prng) + between(self.sync_us, prng),
            DiskOp::Sync { .. } | DiskOp::SyncDir => between(self.sync_us, prng),
        };
        self.maybe_slow_down(took_us, prng)
    }

    /// Returns the extra time of `op`: `snapshot_us` for a write to a snapshot, `flush_us` for a
    /// flush, and otherwise 0.
    pub(super) fn flush_us(&self, op: &DiskOp) -> u64 {
        if let DiskOp::Write(BlockWrite { file: FileName::SnapshotTemp(..), .. }) = op {
            return self.snapshot_us;
        }
        let flushes = matches!(op, DiskOp::WriteDurable(_) | DiskOp::Sync { .. } | DiskOp::SyncDir);
        if flushes { self.flush_us } else { 0 }
    }

    /// Draws the duration of a read.
    pub(super) fn read_us(&self, prng: &mut Prng) -> u64 {
        let took_us = between(self.read_us, prng);
        self.maybe_slow_down(took_us, prng)
    }

    fn maybe_slow_down(&self, took_us: u64, prng: &mut Prng) -> u64 {
        if one_in(self.slow_one_in, prng) { took_us * self.slow_factor.max(1) } else { took_us }
    }
}

/// Draws whether an event with these odds happens.
pub(super) fn one_in(odds: Option<u64>, prng: &mut Prng) -> bool {
    odds.is_some_and(|odds| prng.below(odds) == 0)
}

fn between((min, max): (u64, u64), prng: &mut Prng) -> u64 {
    assert!(min <= max, "a range from {min} to {max} us");
    min + prng.below(max - min + 1)
}
