//! Decides whether a leader must step down because its own disk has stalled.
//!
//! The leader steps down in two cases:
//! 1. A majority has much faster disks. With the default settings, this takes four election
//!    timeouts, or 1.2 s.
//! 2. A majority can commit without the leader's disk, and for about 4 s has been ahead of that
//!    disk (it has stored more) or blocked on it (it needs entries that the leader must read from
//!    there). Once the disk counts as hung, after 12 s without a completed write, the leader skips
//!    these 4 s.
//!
//! A higher election timeout or long round trips lengthen both waits.
//!
//! If all disks are slow or stalled, the leader stays: no server could store a vote, and without a
//! leader reads would stop too. Disks on shared storage stall at slightly different times, so one
//! acknowledgement from before the stall does not prove that a follower's disk still works.

use super::progress::Progress;
use super::{Raft, RaftRole};
use crate::types::{Entry, Index};

/// The number of election timeouts without a completed write after which a disk counts as stalled.
/// Shared disks sometimes pause for about one election timeout, and waiting for them is faster than
/// an election.
const STALLED_DISK_TIMEOUTS: u64 = 4;
/// How long one disk write of the leader may stay pending while a majority of the voters has stored
/// more than the leader, or waits for entries from the leader's disk. After that, the leader steps
/// down. It is twice the slowest supported fsync.
const MAX_BLOCKING_WRITE_MS: u64 = 4_000;

/// The leader's record of the followers' disks, which distinguishes a stall of its own disk from a
/// stall of all disks.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskStallDetector {
    /// The last time at which the followers' disks seemed stalled, because fewer than a majority
    /// acknowledged appends on time. For a while after that, the leader does not step down for its
    /// own stalled disk, which may share the cause.
    shared_stall_ms: Option<u64>,
    /// When the leader's disk seems stalled, the leader appends a no-op entry to test whether the
    /// followers can still write. This is its durable index at the last such test. The index does
    /// not move during a stall, so each stall is tested only once.
    probed_at_index: Option<Index>,
}

impl Raft {
    /// Updates the stall measurements, and returns whether this leader must step down because its
    /// disk has stalled while the followers' disks work.
    pub(super) fn detect_own_disk_stall(&mut self) -> bool {
        let now_ms = self.now_ms;
        let stall_timeout_ms = self.stall_timeout_ms();
        let blocking_ms = self.durability.track_blocking(self.is_disk_behind_majority(), now_ms);
        let is_stalled = self.durability.is_outpaced(now_ms, stall_timeout_ms)
            || blocking_ms.is_some_and(|ms| {
                self.is_hung() || ms >= MAX_BLOCKING_WRITE_MS.max(stall_timeout_ms)
            });

        let is_shared = !self
            .is_follower_majority(|progress| !progress.is_overdue(&self.config.timing, now_ms));
        let RaftRole::Leader(leader) = &mut self.role else { return false };
        if is_shared {
            leader.disk_stall.shared_stall_ms = Some(now_ms);
        }

        // If the followers' disks were stalled too, the leader's disk may simply be the last to
        // resume. So step down only if it is still stalled `stall_timeout_ms` after theirs have
        // recovered.
        is_stalled
            && leader
                .disk_stall
                .shared_stall_ms
                .is_none_or(|shared_stall_ms| now_ms >= shared_stall_ms + stall_timeout_ms)
    }

    /// Appends a no-op entry halfway through the stall timeout, if no uncommitted entry is in
    /// flight. The followers' acknowledgements then show whether their disks have stalled too.
    pub(super) fn probe_follower_disks(&mut self) {
        let is_due = self.durability.is_outpaced(self.now_ms, self.stall_timeout_ms() / 2)
            && self.log.commit() == self.log.last_index()
            && self.accepts_proposals();
        let RaftRole::Leader(leader) = &mut self.role else { return };

        let durable = self.durability.index();
        if is_due && leader.disk_stall.probed_at_index != Some(durable) {
            leader.disk_stall.probed_at_index = Some(durable);
            self.append_as_leader(Entry::noop(self.log.last_index().next(), self.term()));
        }
    }

    /// Returns the time without a completed write after which a disk counts as stalled.
    ///
    /// The election timeout is lengthened after failed elections, and this timeout grows with it.
    /// That growth ends at [`MAX_BLOCKING_WRITE_MS`], which is enough for any supported disk.
    pub(super) fn stall_timeout_ms(&self) -> u64 {
        let timing = &self.config.timing;
        let usual_ms = STALLED_DISK_TIMEOUTS * timing.reply_ms();
        let stretched_ms = STALLED_DISK_TIMEOUTS * timing.election_ms();
        usual_ms.max(stretched_ms.min(MAX_BLOCKING_WRITE_MS))
    }

    /// Returns whether the leader's disk is the bottleneck: a majority of the voters are responsive
    /// followers that have stored more entries than the leader, or that wait for the leader to read
    /// old entries or a snapshot from its disk. Such a majority could commit without this leader.
    fn is_disk_behind_majority(&self) -> bool {
        self.is_follower_majority(|progress| {
            self.now_ms - progress.contact_ms() < self.config.timing.election_ms()
                && (progress.match_index() > self.durability.index()
                    || progress.needs_disk(&self.log))
        })
    }

    /// Returns whether the followers that satisfy the predicate are a majority of the voters,
    /// without counting the leader.
    fn is_follower_majority(&self, predicate: impl Fn(&Progress) -> bool) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        self.is_majority(|voter| leader.progress.get(&voter).is_some_and(&predicate))
    }
}
