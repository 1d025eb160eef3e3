//! Decides when a write may go on, and names the reason if it must wait.
//!
//! ```text
//!                 admit                    batch_bytes
//!   service's queue ──> replica's queue ──────────────> the leader's log, or the link to the leader
//! ```
//!
//! The service can still drop a write whose client has given up, and the replica cannot. So a long queue belongs
//! in the service, and [`Flow::admit`] lets in only what keeps the links and disks busy. The batches then leave
//! through a [`Window`], so that little is ahead of a renewal or a heartbeat.
//!
//! These are all throttles between a handler and the commit. Each is needed in one situation:
//!
//! | throttle | holds back | without it |
//! |---|---|---|
//! | share | a member's writes, beyond its part of the leader's window | an overloaded cluster commits only writes whose clients have left |
//! | memory (`capacity/memory.rs`) | values, while the memory could not take all that are in flight | the process exceeds its limit |
//! | snapshot (`node/deferral.rs`) | values, while a snapshot must first free space | the log fills the disk that the snapshot needs |
//! | queue | deletes and renewals, which the last two let pass, and forwarded writes, which the leader takes beyond any share | a stalled leader queues them without a bound |
//! | window of the leader | batches, beyond what a majority stores in a short time | leases expire behind a bulk load |
//! | window of a follower | batches, beyond what its link to the leader carries in that time | the same, on a thin link to a fast leader |
//! | [`Spacing`] | a batch that could still grow, while two are in flight | each write costs all members a message and a flush |
//! | pause after a refusal | the batches of a follower | it resends them as fast as its link allows |
//! | appends in flight (`raft/progress.rs`) | the entries for one follower | the leader's memory fills with messages for a slow one |
//!
//! The leader's window ends at the entries that its store has been given, and those are at most 8 MiB ahead of its disk
//! (`disk/unsynced.rs`). So writes stay well below Raft's own limit for the unwritten log, which also bounds the renewals.
//!
//! Nothing waits for a follower that the majority does not need. It falls behind, and catches up from the leader's disk.

mod window;

use strum::IntoStaticStr;

use super::capacity::adds_values;
use super::config::MAX_WINDOW_BYTES;
use crate::proto::etcdserverpb::TxnRequest;
use crate::raft::Spacing;
use crate::store::has_puts;
use crate::types::Command;
use window::{FIRST_BYTES, MIN_DELAY_MS, Window};

/// The pause of a follower after the leader refused a forwarded batch.
pub(crate) const REFUSED_PAUSE_MS: u64 = 50;
/// The size of the queue at which deletes wait, and at which a leader refuses forwarded writes. Shares do not bound
/// that queue: each of 31 followers has its own.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The same for the queue of renewals. It has room for a renewal of the most leases, each in a command of its own.
const MAX_RENEWAL_BYTES: usize = 48 << 20;
/// The number of batches in flight from which the open batch waits a moment for further writes. Each batch costs
/// every member messages and a disk write, and a disk takes one at a time anyway.
const ENOUGH_IN_FLIGHT: usize = 2;

/// The kind of a write, which decides what it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// It adds keys or leases, and so needs memory and disk space.
    Value,
    /// It is a delete, or another write that a full member must still take, such as a compaction or a login.
    Delete,
    /// It renews leases, which would expire while it waits.
    Renewal,
}

/// The reason why a write waits. The log of slow calls has its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Backpressure {
    /// Earlier writes keep the links or the disks busy.
    Backlog,
    /// Earlier writes wait for an election.
    NoLeader,
    /// Writes in flight, or a snapshot, take the free memory.
    Memory,
    /// A snapshot must first free disk space or memory.
    Snapshot,
}

/// The way on which a batch leaves the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// This server leads, and appends the batch to its log.
    Log,
    /// The batch is forwarded to the leader.
    Link,
}

/// The state of the replica on which the admission of a write depends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    pub(crate) lacks_memory: bool,
    pub(crate) awaits_snapshot: bool,
    /// The size of the queue that the write would join.
    pub(crate) queued_bytes: usize,
    pub(crate) is_leader: bool,
    pub(crate) has_leader: bool,
    /// The server has lacked a leader or a working disk for so long that it fails its queued writes.
    pub(crate) is_stranded: bool,
    pub(crate) round_trip_ms: u64,
    /// See `Tuning::max_share_bytes`.
    pub(crate) max_share_bytes: usize,
}

/// The state of the throttles.
#[derive(Debug)]
pub(crate) struct Flow {
    /// The entries that this server has proposed, by their index, until they are committed.
    pub(crate) uncommitted: Window,
    /// The forwarded batches, by their number, until the leader has them.
    pub(crate) unreceived: Window,
    /// The share in the leader's last receipt.
    granted_bytes: usize,
    writes: Pacing,
    renewals: Pacing,
    /// A batch has been in flight for longer than a working cluster needs.
    is_overdue: bool,
}

/// The times at which the batches of one queue may leave.
#[derive(Debug, Default)]
struct Pacing {
    spacing: Spacing,
    /// The end of the pause after a refusal. It stays set until the leader takes a batch again.
    resume_at_ms: Option<u64>,
}

impl WriteKind {
    /// Returns the kind of a command.
    #[must_use]
    pub fn of(command: &Command) -> WriteKind {
        if adds_values(command) {
            WriteKind::Value
        } else if command.is_renewal() {
            WriteKind::Renewal
        } else {
            WriteKind::Delete
        }
    }

    /// Returns the kind of a transaction.
    #[must_use]
    pub fn of_txn(request: &TxnRequest) -> WriteKind {
        if has_puts(request) { WriteKind::Value } else { WriteKind::Delete }
    }
}

impl Flow {
    pub(crate) fn new() -> Flow {
        Flow {
            uncommitted: Window::new(),
            unreceived: Window::new(),
            granted_bytes: FIRST_BYTES,
            writes: Pacing::default(),
            renewals: Pacing::default(),
            is_overdue: false,
        }
    }

    /// Decides whether a write may enter the replica, which has `admitted_bytes` of unanswered ones like it.
    pub(crate) fn admit(
        &self,
        kind: WriteKind,
        admitted_bytes: usize,
        conditions: &Conditions,
    ) -> Result<(), Backpressure> {
        let queued_bytes = conditions.queued_bytes;
        match kind {
            WriteKind::Value if conditions.lacks_memory => Err(Backpressure::Memory),
            WriteKind::Value if conditions.awaits_snapshot => Err(Backpressure::Snapshot),
            WriteKind::Delete if queued_bytes >= MAX_QUEUED_BYTES => Err(Backpressure::Backlog),
            WriteKind::Renewal if queued_bytes >= MAX_RENEWAL_BYTES => Err(Backpressure::Backlog),
            WriteKind::Renewal => Ok(()),
            // The write will fail in the replica, and its client then learns the cause.
            _ if conditions.is_stranded => Ok(()),
            _ if admitted_bytes < self.share_bytes(conditions) => Ok(()),
            _ if conditions.has_leader => Err(Backpressure::Backlog),
            _ => Err(Backpressure::NoLeader),
        }
    }

    /// Returns the bytes of its clients' writes that this server should have queued or in flight.
    pub(crate) fn share_bytes(&self, conditions: &Conditions) -> usize {
        let share_bytes = if conditions.is_leader {
            self.uncommitted.share_bytes(conditions.queued_bytes)
        } else {
            // Further writes are on their way to the leader, and their commits on the way back.
            let travelling_bytes =
                self.granted_bytes as u64 * conditions.round_trip_ms / MIN_DELAY_MS;
            self.granted_bytes + travelling_bytes as usize
        };
        share_bytes.clamp(1, conditions.max_share_bytes)
    }

    /// Returns the size to which the next batch of writes is cut, or `None` if it must wait. A batch `is_closed` if
    /// no further write can join it.
    pub(crate) fn batch_bytes(
        &mut self,
        route: Route,
        in_flight: usize,
        is_closed: bool,
        now_ms: u64,
    ) -> Option<usize> {
        let window = match route {
            Route::Log => &self.uncommitted,
            Route::Link => match self.writes.resume_at_ms {
                // After a refusal, a single batch tests whether the leader accepts writes again.
                Some(at_ms) if now_ms < at_ms || in_flight > 0 => return None,
                _ => &self.unreceived,
            },
        };
        let max_bytes = window.batch_bytes()?;

        // During a fault, writes are better off in the queue: their outcome is known, so another member can take them.
        if self.is_overdue && in_flight >= ENOUGH_IN_FLIGHT {
            return None;
        }
        self.writes.admits(in_flight, is_closed, now_ms).then_some(max_bytes)
    }

    /// Returns whether the next batch of renewals may leave. It needs no window.
    pub(crate) fn admits_renewals(
        &mut self,
        route: Route,
        in_flight: usize,
        is_closed: bool,
        now_ms: u64,
    ) -> bool {
        let is_open = match route {
            Route::Log => true,
            Route::Link => self.renewals.resume_at_ms.is_none_or(|at_ms| now_ms >= at_ms),
        };
        is_open && self.renewals.admits(in_flight, is_closed, now_ms)
    }

    /// Returns the time after `now_ms` at which a batch that waits for its spacing may leave.
    pub(crate) fn deadline_ms(&self, now_ms: u64) -> u64 {
        self.writes.spacing.deadline_ms(now_ms).min(self.renewals.spacing.deadline_ms(now_ms))
    }

    pub(crate) fn set_overdue(&mut self, is_overdue: bool) {
        self.is_overdue = is_overdue;
    }

    /// Notes the share in a receipt of the leader.
    pub(crate) fn granted(&mut self, share_bytes: Option<u32>) {
        self.granted_bytes = share_bytes.map_or(MAX_WINDOW_BYTES, |bytes| bytes as usize);
    }

    /// Pauses the forwarding of renewals, or of other writes, after the leader has refused a batch.
    pub(crate) fn refused(&mut self, are_renewals: bool, now_ms: u64) {
        self.pacing(are_renewals).resume_at_ms = Some(now_ms + REFUSED_PAUSE_MS);
    }

    /// Ends that pause.
    pub(crate) fn accepted(&mut self, are_renewals: bool) {
        self.pacing(are_renewals).resume_at_ms = None;
    }

    /// Forgets what the former leader has granted and refused.
    pub(crate) fn leader_changed(&mut self) {
        self.granted_bytes = FIRST_BYTES;
        self.writes.resume_at_ms = None;
        self.renewals.resume_at_ms = None;
    }

    fn pacing(&mut self, are_renewals: bool) -> &mut Pacing {
        if are_renewals { &mut self.renewals } else { &mut self.writes }
    }
}

impl Pacing {
    /// Returns whether a batch may leave. A closed one would gain nothing by waiting.
    fn admits(&mut self, in_flight: usize, is_closed: bool, now_ms: u64) -> bool {
        is_closed || self.spacing.admit(in_flight, ENOUGH_IN_FLIGHT, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::Backpressure::{Backlog, Memory, NoLeader, Snapshot};
    use super::*;

    const IDLE: Conditions = Conditions {
        lacks_memory: false,
        awaits_snapshot: false,
        queued_bytes: 0,
        is_leader: true,
        has_leader: true,
        is_stranded: false,
        round_trip_ms: 0,
        max_share_bytes: MAX_WINDOW_BYTES,
    };

    #[test]
    fn each_kind_of_write_waits_only_for_what_it_needs() {
        let electing = Conditions { is_leader: false, has_leader: false, ..IDLE };
        let cases = [
            (0, IDLE, [None, None, None]),
            (0, Conditions { lacks_memory: true, ..IDLE }, [Some(Memory), None, None]),
            (0, Conditions { awaits_snapshot: true, ..IDLE }, [Some(Snapshot), None, None]),
            (FIRST_BYTES, IDLE, [Some(Backlog), Some(Backlog), None]),
            (FIRST_BYTES, electing, [Some(NoLeader), Some(NoLeader), None]),
            (FIRST_BYTES, Conditions { is_stranded: true, ..electing }, [None, None, None]),
            (
                0,
                Conditions { queued_bytes: MAX_QUEUED_BYTES, lacks_memory: true, ..IDLE },
                [Some(Memory), Some(Backlog), Some(Backlog)],
            ),
        ];

        for (admitted_bytes, conditions, expected) in cases {
            let kinds = [WriteKind::Value, WriteKind::Delete, WriteKind::Renewal];
            let reasons = kinds.map(|it| Flow::new().admit(it, admitted_bytes, &conditions).err());
            assert_eq!(reasons, expected, "{admitted_bytes} bytes, {conditions:?}");
        }
    }

    #[test]
    fn after_a_refusal_a_follower_pauses_and_then_sends_one_batch() {
        let mut flow = Flow::new();
        flow.refused(false, 0);
        assert!(flow.admits_renewals(Route::Link, 0, true, 0));
        assert!(flow.batch_bytes(Route::Link, 0, true, REFUSED_PAUSE_MS - 1).is_none());
        assert!(flow.batch_bytes(Route::Link, 0, true, REFUSED_PAUSE_MS).is_some());
        assert!(flow.batch_bytes(Route::Link, 1, true, REFUSED_PAUSE_MS).is_none());

        flow.accepted(false);
        assert!(flow.batch_bytes(Route::Link, 1, true, REFUSED_PAUSE_MS).is_some());
    }
}
