//! Passes the writes of calls to the replica when it [admits](crate::replica::Replica::admit_write)
//! them.
//!
//! The replica admits a write if it has capacity for it. Until then the write waits in its *lane*,
//! the queue for its kind of write (`admission/writes.rs`), whatever the reason for the wait. Its
//! *ticket* holds its position and its size. A lane also holds *groups*: small writes of one client
//! that wait together (`groups.rs`). The lanes are polled whenever the replica has advanced,
//! because only that can free capacity.
//!
//! A waiting write may hold a part of a *budget*, such as the memory for its response. It
//! *suspends* that part, which returns it temporarily, if it could otherwise block a delete.

use super::ClientService;
use crate::replica::{BackpressureReason, RequestFailure, WriteKind};
use crate::service::admission::writes::{WriteLane, WriteTicket};
use crate::service::call::{CallWait, ServiceCall};
use crate::service::call_id::CallId;
use crate::service::context::CallWrite;
use crate::service::error::OverloadCause;

/// New writes wait while too many bytes are proposed but not applied. A single write counts toward
/// that limit with at most this size. Otherwise a few large writes would reach even the highest
/// such limit, which follows the bytes that may be in flight to a follower.
const MAX_COUNTED_BYTES: usize = 1 << 20;

/// An entry in the queue of waiting writes: a single write, or a group of writes that wait
/// together.
pub(super) enum QueuedWrite {
    Write(CallId, CallWrite),
    /// Small writes of one client that wait together. The id is their key in
    /// `GroupedWrites::waiting`.
    Group(CallId),
}

impl ClientService {
    /// Passes the write of a call to the replica, or queues it if the replica has no capacity.
    pub(super) fn commit(&mut self, id: CallId, write: CallWrite, now_ms: u64) {
        let call = self.calls.expect_mut(id);
        let (kind, bytes) = call.envelope.classify_write(&write);
        let lane = WriteLane::of(kind, bytes);

        // The call already has a ticket (a position in the queue) if its write was waiting in a
        // group of writes that has just been broken up. Reuse it, so that the write does not move
        // to the back.
        let ticket = match call.ticket {
            Some(kept) if call.wait == CallWait::Admission && kept.lane == lane => kept,
            _ => self.writes[lane].new_ticket(0),
        };
        let ticket = ticket.with_bytes(bytes.min(MAX_COUNTED_BYTES));
        if !self.writes[lane].has_waiting() && self.poll_capacity(lane, now_ms) {
            return self.admit_write(id, ticket, write, now_ms);
        }

        let give_up_ms = self.calls.expect_mut(id).state.give_up_ms;
        self.wait(id, CallWait::Admission, Some(give_up_ms), now_ms);

        let call = self.calls.expect_mut(id);
        call.ticket = Some(ticket);
        self.writes[lane].push(call.state.client, ticket, QueuedWrite::Write(id, write), now_ms);
        if kind == WriteKind::Value && call.state.permits.is_some() {
            self.waiting_with_budgets.insert(id);
        }
    }

    /// Admits waiting writes while the replica has capacity. Returns whether any write was
    /// admitted.
    pub(super) fn admit_waiting(&mut self, now_ms: u64) -> bool {
        let mut has_admitted = false;

        // Take turns among the queues for the different kinds of write. Otherwise small puts would
        // take all memory that becomes free, and starve large ones.
        let mut blocked_lanes = 0;
        while blocked_lanes < WriteLane::COUNT {
            let lane = self.writes.next_lane();
            if self.writes[lane].has_waiting() && self.poll_capacity(lane, now_ms) {
                self.admit_next(lane, now_ms);
                has_admitted = true;
                blocked_lanes = 0;
            } else {
                blocked_lanes += 1;
            }
        }
        has_admitted
    }

    /// Proposes the next waiting write in `lane`, the queue for one kind of write. Clients take
    /// turns, with equal shares of the bytes. If the next entry is a group of small writes,
    /// proposes as many of them as fit.
    fn admit_next(&mut self, lane: WriteLane, now_ms: u64) {
        let (client, ticket, queued) = self.writes[lane].select_next().expect("a write waits");
        if let QueuedWrite::Group(id) = *queued {
            return self.continue_group(id, now_ms);
        }

        let Some(QueuedWrite::Write(id, write)) = self.writes[lane].remove(client, ticket) else {
            unreachable!("the write has its turn");
        };
        self.admit_write(id, ticket, write, now_ms);
    }

    /// Returns whether the replica has capacity for another write from `lane`, the queue for one
    /// kind of write. If not, stores the reason for the error of writes that time out. If memory or
    /// disk space is the reason, also makes the waiting puts release their reserved resources, so
    /// that deletes can proceed.
    pub(super) fn poll_capacity(&mut self, lane: WriteLane, now_ms: u64) -> bool {
        let queue = &mut self.writes[lane];
        let Err(reason) = self.replica.admit_write(lane.kind(), queue.pending_bytes(), now_ms)
        else {
            return true;
        };
        queue.reason = reason;

        // Puts are blocked for lack of memory or disk space, and it may take a delete to free some.
        // That delete could in turn wait for a budget that the blocked puts hold, so they return
        // their budgets for now.
        if matches!(reason, BackpressureReason::Memory | BackpressureReason::Snapshot) {
            while let Some(id) = self.waiting_with_budgets.pop_first() {
                self.calls.expect_mut(id).state.suspend_permits();
            }
        }
        false
    }

    /// Ends a call whose write has waited for too long, with the reason of that wait.
    pub(super) fn reject_write(&mut self, id: CallId, lane: WriteLane, now_ms: u64) {
        let cause = match self.writes[lane].reason {
            BackpressureReason::NoLeader => {
                return self.give_up(id, RequestFailure::NoLeader, now_ms);
            }
            BackpressureReason::Backlog => OverloadCause::Backlog,
            BackpressureReason::Memory => OverloadCause::Memory,
            BackpressureReason::Snapshot => OverloadCause::Snapshot,
        };
        self.fail(id, RequestFailure::Overloaded, cause.into(), now_ms);
    }

    /// Returns whether a write would probably miss its deadline, given how long `call` has already
    /// waited.
    pub(super) fn is_too_late(
        &self,
        lane: WriteLane,
        call: &ServiceCall,
        timeout_ms: Option<u64>,
        request_ms: u32,
        now_ms: u64,
    ) -> bool {
        let Some(timeout_ms) = timeout_ms else { return false };
        let queue = &self.writes[lane];

        // Under overload the queue may also form in the transport, where requests wait for their
        // budget. That time counts too.
        let open_ms = now_ms.saturating_sub(call.opened_ms);
        let waited_ms = open_ms + u64::from(request_ms);
        lane != WriteLane::Renewals
            && (call.wait == CallWait::Admission || queue.pending_bytes() > 0)
            && queue.is_too_late(waited_ms, timeout_ms.saturating_sub(open_ms), now_ms)
    }

    /// Proposes a write that has reached the front of its queue, unless it would probably miss its
    /// client's deadline.
    fn admit_write(&mut self, id: CallId, ticket: WriteTicket, write: CallWrite, now_ms: u64) {
        let call = self.calls.get(id).expect("the call is open");
        let head = &call.envelope.head;
        if self.is_too_late(ticket.lane, call, head.timeout_ms, head.request_ms, now_ms) {
            // Reject the write, because it would probably miss its deadline. That prediction is
            // based on the duration of commits, so report slow commits (`Backlog`) as the cause,
            // even if the write has waited for memory or a snapshot.
            return self.fail(
                id,
                RequestFailure::Overloaded,
                OverloadCause::Backlog.into(),
                now_ms,
            );
        }

        // The call may have returned its budgets temporarily while it waited. If other calls have
        // taken them, run its handler again, which then waits for them.
        let call = self.calls.expect_mut(id);
        if !call.state.resume_permits() {
            call.state.permits = None;
            return self.wait(id, CallWait::TimeSlice, None, now_ms);
        }

        self.writes[ticket.lane].admit(call.state.client, ticket, now_ms);
        self.propose(id, write, now_ms);
        self.calls.expect_mut(id).ticket = Some(ticket);
    }

    fn propose(&mut self, id: CallId, write: CallWrite, now_ms: u64) {
        self.calls.expect_mut(id).state.is_write_unresolved = true;
        self.record_proposal(id);
        self.wait(id, CallWait::Commit, None, now_ms);

        match write {
            CallWrite::Command(command) => self.replica.request_write(id, command, now_ms),
            CallWrite::EncodedTxn(user) => {
                self.replica.request_txn(
                    id,
                    self.calls.expect_mut(id).envelope.txn_for_user(user),
                    now_ms,
                );
            }
        }
    }
}
