//! Decides whether a leader with a stalled disk gives way.
//!
//! It gives way to a majority with much faster disks. It also gives way to any majority that can commit without it:
//! after some seconds, or at once if its disk hangs.
//!
//! With the default settings, the first case takes four election timeouts, or 1.2 s, and the second about 4 s.
//! A higher election timeout or long round trips lengthen both. At 12 s the disk counts as hung, which ends
//! the second wait.
//!
//! If all disks are slow or stalled, it stays. No server could store a vote, and without a leader reads would stop too.
//! Shared storage stalls its disks at slightly different times, so an earlier acknowledgement proves nothing.

use super::progress::Progress;
use super::{Raft, Role};
use crate::types::{Entry, Index};

/// The number of election timeouts without a confirmed write after which a disk counts as stalled.
/// Shared disks sometimes pause for one; waiting that long is faster than an election.
const STALLED_DISK_TIMEOUTS: u64 = 4;
/// The time for which a majority waits for one write of the leader: twice the slowest supported fsync.
const AWAITED_DISK_MS: u64 = 4_000;

/// A leader's evidence about the other disks.
#[derive(Clone, Debug, Default)]
pub(super) struct Stall {
    /// The last time at which every majority of the others had an overdue append.
    shared_ms: Option<u64>,
    /// The leader's durable index when it has last tested them with an empty entry.
    probed_at: Option<Index>,
}

impl Raft {
    /// Updates the evidence, and returns whether this leader must give way.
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

        // This disk may be the last to resume.
        is_stalled && leader.stall.shared_ms.is_none_or(|shared_ms| now_ms >= shared_ms + stall_ms)
    }

    /// Appends an empty entry halfway through a stall, if no write tests the other disks.
    pub(super) fn probe_disks(&mut self) {
        let is_due = self.durability.is_outpaced(self.now_ms, self.stall_ms() / 2)
            && self.log.commit() == self.log.last_index()
            && self.accepts_proposals();
        let Role::Leader(leader) = &mut self.role else { return };

        let durable = self.durability.index();
        if is_due && leader.stall.probed_at.replace(durable) != Some(durable) {
            self.append_as_leader(Entry::noop(self.log.last_index().next(), self.term()));
        }
    }

    /// Returns the time after which a disk counts as stalled. Failed elections stretch it only up to
    /// [`AWAITED_DISK_MS`], which covers a slow disk.
    pub(super) fn stall_ms(&self) -> u64 {
        let timing = &self.config.timing;
        let usual_ms = STALLED_DISK_TIMEOUTS * timing.reply_ms();
        let stretched_ms = STALLED_DISK_TIMEOUTS * timing.election_ms();
        usual_ms.max(stretched_ms.min(AWAITED_DISK_MS))
    }

    /// Returns whether the other voters can commit without this leader's disk: a majority
    /// has stored more than it has, or waits only for that disk.
    fn is_replaceable(&self) -> bool {
        self.are_majority(|it| {
            self.now_ms - it.contact_ms() < self.config.timing.election_ms()
                && (it.match_index() > self.durability.index() || it.needs_disk(&self.log))
        })
    }

    /// Returns whether the followers that pass `test` are a majority of the voters.
    fn are_majority(&self, test: impl Fn(&Progress) -> bool) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.is_majority(|voter| leader.progress.get(&voter).is_some_and(&test))
    }
}
