//! Decides whether a leader must step down because its own disk has stalled.
//!
//! The leader steps down in two cases:
//! 1. A majority has much faster disks. With the default settings, this takes four election timeouts, or 1.2 s.
//! 2. A majority can commit without the leader's disk, and has been ahead of it or blocked on it for about 4 s. If the disk counts as hung, which it does after 12 s, the leader does not wait any longer.
//!
//! A higher election timeout or long round trips lengthen both waits.
//!
//! If all disks are slow or stalled, the leader stays: no server could store a vote, and without a leader reads would stop too. Disks on shared storage stall at slightly different times, so one acknowledgement from before the stall does not prove that a follower's disk still works.

use super::progress::Progress;
use super::{Raft, Role};
use crate::types::{Entry, Index};

/// The number of election timeouts without a completed write after which a disk counts as stalled. Shared disks sometimes pause for about one election timeout, and waiting for them is faster than an election.
const STALLED_DISK_TIMEOUTS: u64 = 4;
/// The time for which a majority may be ahead of, or blocked on, one write of the leader before the leader steps down. It is twice the slowest supported fsync.
const AWAITED_DISK_MS: u64 = 4_000;

/// The leader's record of the followers' disks, which distinguishes a stall of its own disk from a stall of all disks.
#[derive(Clone, Debug, Default)]
pub(super) struct Stall {
    /// The last time at which the followers without an overdue append were not a majority, which suggests that their disks had stalled too.
    shared_ms: Option<u64>,
    /// The leader's durable index when it last appended a no-op entry to test the followers' disks. It limits the test to one entry per stall.
    probed_at: Option<Index>,
}

impl Raft {
    /// Updates the stall measurements, and returns whether this leader must step down because its disk has stalled while the followers' disks work.
    pub(super) fn is_stalled_alone(&mut self) -> bool {
        let now_ms = self.now_ms;
        let stall_ms = self.stall_ms();
        let awaited_ms = self.durability.track_wait(self.is_replaceable(), now_ms);
        let is_stalled = self.durability.is_outpaced(now_ms, stall_ms)
            || awaited_ms.is_some_and(|ms| self.is_hung() || ms >= AWAITED_DISK_MS.max(stall_ms));

        let is_shared = !self.are_majority(|it| !it.is_overdue(&self.config.timing, now_ms));
        let Role::Leader(leader) = &mut self.role else { return false };
        if is_shared {
            leader.stall.shared_ms = Some(now_ms);
        }

        // After a stall of all disks, this disk may simply be the last to resume. Give it a full stall timeout from the end of the shared stall.
        is_stalled && leader.stall.shared_ms.is_none_or(|shared_ms| now_ms >= shared_ms + stall_ms)
    }

    /// Appends a no-op entry halfway through the stall timeout, if no uncommitted entry is in flight. The followers' acknowledgements then show whether their disks have stalled too.
    pub(super) fn probe_disks(&mut self) {
        let is_due = self.durability.is_outpaced(self.now_ms, self.stall_ms() / 2)
            && self.log.commit() == self.log.last_index()
            && self.accepts_proposals();
        let Role::Leader(leader) = &mut self.role else { return };

        let durable = self.durability.index();
        if is_due && leader.stall.probed_at != Some(durable) {
            leader.stall.probed_at = Some(durable);
            self.append_as_leader(Entry::noop(self.log.last_index().next(), self.term()));
        }
    }

    /// Returns the time without a completed write after which a disk counts as stalled. It grows when the election timeout backs off, but that growth ends at [`AWAITED_DISK_MS`], which is enough for any supported disk.
    pub(super) fn stall_ms(&self) -> u64 {
        let timing = &self.config.timing;
        let usual_ms = STALLED_DISK_TIMEOUTS * timing.reply_ms();
        let stretched_ms = STALLED_DISK_TIMEOUTS * timing.election_ms();
        usual_ms.max(stretched_ms.min(AWAITED_DISK_MS))
    }

    /// Returns whether a majority of the voters consists of responsive followers that have stored more than the leader's disk, or are blocked on a read from that disk. Such a majority could commit without this leader.
    fn is_replaceable(&self) -> bool {
        self.are_majority(|it| {
            self.now_ms - it.contact_ms() < self.config.timing.election_ms()
                && (it.match_index() > self.durability.index() || it.needs_disk(&self.log))
        })
    }

    /// Returns whether the followers that satisfy the predicate are a majority of the voters, without counting the leader.
    fn are_majority(&self, test: impl Fn(&Progress) -> bool) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_majority(|voter| leader.progress.get(&voter).is_some_and(&test))
    }
}
