//! Flow control for writes: decides when a write may enter the replica and when a batch may be
//! sent, and gives the reason for each wait.
//!
//! ```text
//!                 admit                    batch_bytes
//!   service's queue ──> replica's queue ──────────────> the leader's log, or the link to the leader
//! ```
//!
//! The service can still drop a write whose client has given up, but the replica cannot. So a long
//! queue belongs in the service, and [`FlowControl::admit`] admits only enough writes to keep the
//! links and disks busy. The batches then leave through a [`SendWindow`], so that a lease renewal
//! or a heartbeat never waits behind much data.
//!
//! A *window* is a limit on the bytes in flight. A member's *share* is its part of the leader's
//! window; the leader grants it in the *receipt* that acknowledges a forwarded batch. A batch is
//! *open* while more writes can join it, and *closed* afterwards. A *renewal* is a write that keeps
//! leases alive.
//!
//! These are all the throttles between a handler and the commit. Each is needed in one situation:
//!
//! | throttle | holds back | without it |
//! |---|---|---|
//! | share | a member's writes that exceed its share | an overloaded cluster commits only writes whose clients have given up |
//! | memory (`capacity/memory.rs`) | puts, while the memory could not hold all that are in flight | the process exceeds its limit |
//! | snapshot (`node/put_backpressure.rs`) | puts, while a snapshot must first free space | the log fills the disk space that the snapshot needs |
//! | queue size | deletes, renewals and forwarded writes, while the replica's queue is too long | a stalled leader queues them without a bound: deletes and renewals pass the memory and snapshot throttles, and the leader accepts forwarded writes beyond any share |
//! | window of the leader | batches, beyond what a majority stores in a short time | leases expire because their renewals wait behind a bulk load |
//! | window of a follower | batches, beyond what its link to the leader carries in a short time | renewals wait behind a bulk load on a slow link to a fast leader |
//! | [`BatchSpacing`] | an open batch, while two batches are in flight | each write costs all members a message and a flush |
//! | pause after a rejection | the batches of a follower | the follower resends them as fast as its link allows |
//! | appends in flight (`raft/progress.rs`) | the entries for one follower | the leader's memory fills with messages for a slow follower |
//!
//! An entry leaves the leader's window when it is passed on to be applied, which is at most 8 MiB
//! ahead of the leader's disk (`disk/unsynced.rs`). So writes stay well below Raft's own limit for
//! the unwritten log, which also bounds the renewals.
//!
//! Nothing waits for a follower that the majority does not need. It falls behind, and catches up
//! from the leader's disk.

mod window;

use strum::IntoStaticStr;

use super::capacity::adds_values;
use super::config::MAX_WINDOW_BYTES;
use crate::proto::etcdserverpb::TxnRequest;
use crate::raft::BatchSpacing;
use crate::store::has_puts;
use crate::types::{Command, are_renewals};
use window::{INITIAL_BYTES, MIN_DELAY_MS, SendWindow};

/// The time for which a follower stops forwarding after the leader has rejected a batch.
pub(crate) const REJECTED_PAUSE_MS: u64 = 50;
/// The size of the write queue at which deletes wait, and at which a leader rejects forwarded
/// writes. Each member also limits its own outstanding writes, but up to 31 followers together
/// could still queue too much.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The size of the queue of lease renewals at which further renewals must wait. It is large enough
/// to renew the maximum number of leases, each in its own command.
const MAX_RENEWAL_BYTES: usize = 48 << 20;
/// With this many batches in flight, the next batch waits briefly for more writes. Each batch costs
/// every member messages and a disk write, and a disk executes one write at a time anyway.
const ENOUGH_IN_FLIGHT: usize = 2;

/// The kind of a write, which decides what it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A write that adds keys or leases, and so needs memory and disk space.
    Value,
    /// A delete, or another write that a full member must still accept, such as a compaction, a
    /// login, or a transaction that renews keys.
    Delete,
    /// A renewal of leases, which could expire if it had to wait.
    Renewal,
}

/// Selects the queue of a batch, and the limit on batches in flight that it counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchClass {
    Writes,
    /// The front part of a batch of writes that was too large to send at once. It does not count
    /// towards the number of batches in flight, so that a split batch counts only once, with its
    /// last part.
    Part,
    Renewals,
}

impl BatchClass {
    /// Returns whether the `commands` that a follower has forwarded belong in the queue for lease
    /// renewals, or in that for other writes. `origin` is the follower's process id from the batch
    /// id. Renewals are sent without a batch id, so it is `None` for them.
    pub(crate) fn of_forwarded(origin: Option<u64>, commands: &[u8]) -> BatchClass {
        if origin.is_none() && are_renewals(commands) {
            BatchClass::Renewals
        } else {
            BatchClass::Writes
        }
    }
}

/// The reason why a write waits. The slow-call log shows the variant's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum BackpressureReason {
    /// Earlier writes keep the links or the disks busy.
    Backlog,
    /// Earlier writes wait for an election.
    NoLeader,
    /// The memory limit leaves no space for another put, until the writes in flight are applied or
    /// a running snapshot releases old values.
    Memory,
    /// Puts are paused until a running snapshot has freed disk space or memory, on this server or
    /// on members that a commit needs.
    Snapshot,
}

/// The destination of a batch that leaves the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchRoute {
    /// This server leads, and appends the batch to its log.
    Log,
    /// The batch is forwarded to the leader.
    Link,
}

/// The state of the replica on which the admission of a write depends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdmissionConditions {
    pub(crate) lacks_memory: bool,
    pub(crate) awaits_snapshot: bool,
    /// The size of the queue that the write would join.
    pub(crate) queued_bytes: usize,
    pub(crate) is_leader: bool,
    pub(crate) has_leader: bool,
    /// Set if the server has lacked a leader or a working disk for so long that it fails its queued
    /// writes.
    pub(crate) is_unavailable: bool,
    pub(crate) round_trip_ms: u64,
    /// The upper limit on the bytes of writes that one of the gRPC service's write queues may have
    /// outstanding in the replica, however fast the disks and links are.
    pub(crate) max_share_bytes: usize,
}

/// Decides when a write may enter the replica, and when a batch of writes may be proposed or
/// forwarded. It limits the bytes in flight, so that heartbeats and lease renewals never wait
/// behind much data.
#[derive(Debug)]
pub(crate) struct FlowControl {
    /// The window of the entries that this server has proposed and that are not committed yet, by
    /// log index.
    pub(crate) uncommitted: SendWindow,
    /// The window of the forwarded batches that the leader has not received yet, by batch number.
    pub(crate) unreceived: SendWindow,
    /// The bytes of writes that the leader allows this follower to have outstanding, as stated in
    /// its last acknowledgement of a forwarded batch.
    granted_bytes: usize,
    writes: BatchPacing,
    renewals: BatchPacing,
    /// Set if a batch of writes has been in flight for longer than a healthy cluster needs to
    /// commit it. Later writes then stay queued, so that their clients can safely retry them at
    /// another member.
    is_overdue: bool,
}

/// Decides when the next batch of one queue may be sent.
#[derive(Debug, Default)]
struct BatchPacing {
    spacing: BatchSpacing,
    /// The time at which this follower may forward writes again, after the leader has rejected a
    /// batch. It stays set until the leader accepts a batch; until then, only one batch of ordinary
    /// writes is in flight at a time.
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

impl FlowControl {
    pub(crate) fn new() -> FlowControl {
        FlowControl {
            uncommitted: SendWindow::new(),
            unreceived: SendWindow::new(),
            granted_bytes: INITIAL_BYTES,
            writes: BatchPacing::default(),
            renewals: BatchPacing::default(),
            is_overdue: false,
        }
    }

    /// Decides whether a write may enter the replica. `admitted_bytes` is the size of the writes
    /// from the same service queue that are admitted and still await their response.
    pub(crate) fn admit(
        &self,
        kind: WriteKind,
        admitted_bytes: usize,
        conditions: &AdmissionConditions,
    ) -> Result<(), BackpressureReason> {
        let queued_bytes = conditions.queued_bytes;
        match kind {
            WriteKind::Value if conditions.lacks_memory => Err(BackpressureReason::Memory),
            WriteKind::Value if conditions.awaits_snapshot => Err(BackpressureReason::Snapshot),
            WriteKind::Delete if queued_bytes >= MAX_QUEUED_BYTES => {
                Err(BackpressureReason::Backlog)
            }
            WriteKind::Renewal if queued_bytes >= MAX_RENEWAL_BYTES => {
                Err(BackpressureReason::Backlog)
            }
            WriteKind::Renewal => Ok(()),
            // This server has lacked a leader or a working disk for longer than the call timeout.
            // Admit the write, so that it fails with that cause instead of waiting in the gRPC
            // service's queue.
            _ if conditions.is_unavailable => Ok(()),
            _ if admitted_bytes < self.share_bytes(conditions) => Ok(()),
            _ if conditions.has_leader => Err(BackpressureReason::Backlog),
            _ => Err(BackpressureReason::NoLeader),
        }
    }

    /// Returns how many bytes of its own clients' writes this server may have queued or in flight,
    /// before further writes must wait. On a follower, that derives from the amount that the leader
    /// has granted.
    pub(crate) fn share_bytes(&self, conditions: &AdmissionConditions) -> usize {
        let share_bytes = if conditions.is_leader {
            self.uncommitted.share_bytes(conditions.queued_bytes)
        } else {
            // The leader's grant covers only the writes that are at the leader. Scale it up by the
            // round-trip time, to also cover those on their way there, and those whose commits are
            // on their way back.
            let in_transit_bytes =
                self.granted_bytes as u64 * conditions.round_trip_ms / MIN_DELAY_MS;
            self.granted_bytes + in_transit_bytes as usize
        };
        share_bytes.clamp(1, conditions.max_share_bytes)
    }

    /// Returns the size limit for the next batch of writes, or `None` if the batch must wait.
    /// `is_closed` means that no more writes can join the batch.
    pub(crate) fn batch_bytes(
        &mut self,
        route: BatchRoute,
        in_flight: usize,
        is_closed: bool,
        now_ms: u64,
    ) -> Option<usize> {
        let window = match route {
            BatchRoute::Log => &self.uncommitted,
            BatchRoute::Link => match self.writes.resume_at_ms {
                // The leader has rejected a batch. Wait out the pause, and then forward only one
                // batch at a time until the leader accepts one.
                Some(at_ms) if now_ms < at_ms || in_flight > 0 => return None,
                _ => &self.unreceived,
            },
        };
        let max_bytes = window.batch_bytes()?;

        // While a batch is overdue, the cluster may have a fault, so keep writes in the queue. A
        // queued write certainly has no effect, so its client can safely retry at another member.
        if self.is_overdue && in_flight >= ENOUGH_IN_FLIGHT {
            return None;
        }
        self.writes.admit(in_flight, is_closed, now_ms).then_some(max_bytes)
    }

    /// Returns whether the next batch of lease renewals may be sent now. Renewals are exempt from
    /// the limit on the bytes in flight.
    pub(crate) fn admit_renewals(
        &mut self,
        route: BatchRoute,
        in_flight: usize,
        is_closed: bool,
        now_ms: u64,
    ) -> bool {
        let may_send = match route {
            BatchRoute::Log => true,
            BatchRoute::Link => self.renewals.resume_at_ms.is_none_or(|at_ms| now_ms >= at_ms),
        };
        may_send && self.renewals.admit(in_flight, is_closed, now_ms)
    }

    /// Returns the time after `now_ms` at which a batch that waits for the minimum gap between
    /// batches may be sent.
    pub(crate) fn deadline_ms(&self, now_ms: u64) -> u64 {
        self.writes.spacing.deadline_ms(now_ms).min(self.renewals.spacing.deadline_ms(now_ms))
    }

    pub(crate) fn set_overdue(&mut self, is_overdue: bool) {
        self.is_overdue = is_overdue;
    }

    /// Records how many bytes of forwarded writes the leader allows this follower to have
    /// outstanding. If the leader's acknowledgement states no limit (`None`), `MAX_WINDOW_BYTES`
    /// applies.
    pub(crate) fn set_granted_share(&mut self, share_bytes: Option<u32>) {
        self.granted_bytes = share_bytes.map_or(MAX_WINDOW_BYTES, |bytes| bytes as usize);
    }

    /// Pauses the forwarding of renewals, or of other writes, after the leader has rejected a
    /// batch.
    pub(crate) fn batch_rejected(&mut self, class: BatchClass, now_ms: u64) {
        self.pacing(class).resume_at_ms = Some(now_ms + REJECTED_PAUSE_MS);
    }

    /// Ends the pause that followed a rejection, because the leader has accepted a batch.
    pub(crate) fn batch_accepted(&mut self, class: BatchClass) {
        self.pacing(class).resume_at_ms = None;
    }

    /// Resets the limit on outstanding writes that the former leader granted, and the pauses after
    /// its rejections.
    pub(crate) fn leader_changed(&mut self) {
        self.granted_bytes = INITIAL_BYTES;
        self.writes.resume_at_ms = None;
        self.renewals.resume_at_ms = None;
    }

    fn pacing(&mut self, class: BatchClass) -> &mut BatchPacing {
        match class {
            BatchClass::Writes | BatchClass::Part => &mut self.writes,
            BatchClass::Renewals => &mut self.renewals,
        }
    }
}

impl BatchPacing {
    /// Returns whether a batch of writes may be sent now, or should wait briefly for more writes to
    /// join it. `is_closed` says that no more can join, so that waiting would gain nothing.
    fn admit(&mut self, in_flight: usize, is_closed: bool, now_ms: u64) -> bool {
        is_closed || self.spacing.try_send(in_flight, ENOUGH_IN_FLIGHT, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::BackpressureReason::{Backlog, Memory, NoLeader, Snapshot};
    use super::*;

    const IDLE: AdmissionConditions = AdmissionConditions {
        lacks_memory: false,
        awaits_snapshot: false,
        queued_bytes: 0,
        is_leader: true,
        has_leader: true,
        is_unavailable: false,
        round_trip_ms: 0,
        max_share_bytes: MAX_WINDOW_BYTES,
    };

    #[test]
    fn each_kind_of_write_waits_only_for_what_it_needs() {
        let electing = AdmissionConditions { is_leader: false, has_leader: false, ..IDLE };
        let cases = [
            (0, IDLE, [None, None, None]),
            (0, AdmissionConditions { lacks_memory: true, ..IDLE }, [Some(Memory), None, None]),
            (
                0,
                AdmissionConditions { awaits_snapshot: true, ..IDLE },
                [Some(Snapshot), None, None],
            ),
            (INITIAL_BYTES, IDLE, [Some(Backlog), Some(Backlog), None]),
            (INITIAL_BYTES, electing, [Some(NoLeader), Some(NoLeader), None]),
            (
                INITIAL_BYTES,
                AdmissionConditions { is_unavailable: true, ..electing },
                [None, None, None],
            ),
            (
                0,
                AdmissionConditions { queued_bytes: MAX_QUEUED_BYTES, lacks_memory: true, ..IDLE },
                [Some(Memory), Some(Backlog), Some(Backlog)],
            ),
        ];

        for (admitted_bytes, conditions, expected) in cases {
            let kinds = [WriteKind::Value, WriteKind::Delete, WriteKind::Renewal];
            let reasons =
                kinds.map(|it| FlowControl::new().admit(it, admitted_bytes, &conditions).err());
            assert_eq!(reasons, expected, "{admitted_bytes} bytes, {conditions:?}");
        }
    }

    #[test]
    fn after_a_rejection_a_follower_pauses_and_then_sends_one_batch() {
        let mut flow = FlowControl::new();
        flow.batch_rejected(BatchClass::Writes, 0);
        assert!(flow.admit_renewals(BatchRoute::Link, 0, true, 0));
        assert!(flow.batch_bytes(BatchRoute::Link, 0, true, REJECTED_PAUSE_MS - 1).is_none());
        assert!(flow.batch_bytes(BatchRoute::Link, 0, true, REJECTED_PAUSE_MS).is_some());
        assert!(flow.batch_bytes(BatchRoute::Link, 1, true, REJECTED_PAUSE_MS).is_none());

        flow.batch_accepted(BatchClass::Writes);
        assert!(flow.batch_bytes(BatchRoute::Link, 1, true, REJECTED_PAUSE_MS).is_some());
    }
}
