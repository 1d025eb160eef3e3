//! Passes the writes of calls to the replica when it [admits](crate::replica::Replica::admit_write) them.
//!
//! A write waits in one place, whatever it waits for. The lanes are looked at whenever the replica has advanced,
//! since only that can make room.

use super::Service;
use crate::replica::{Backpressure, Failure, WriteKind};
use crate::service::admission::writes::{Lane, Ticket};
use crate::service::call::{Call, Wait};
use crate::service::call_id::CallId;
use crate::service::context::Write;
use crate::service::error::Overload;

/// A larger write counts as this size, so that several fit into the largest window.
const MAX_COUNTED_BYTES: usize = 1 << 20;

/// An element of a lane.
pub(super) enum Queued {
    Write(CallId, Write),
    /// The group with this id (`groups.rs`).
    Group(CallId),
}

impl Service {
    /// Passes the write of a call on, or lets it wait.
    pub(super) fn commit(&mut self, id: CallId, write: Write, now_ms: u64) {
        let call = self.calls.open(id);
        let (kind, bytes) = call.envelope.measure(&write);
        let lane = Lane::of(kind, bytes);

        // A write that has waited in a group keeps its place.
        let ticket = match call.ticket {
            Some(kept) if call.wait == Wait::Admission && kept.lane == lane => kept,
            _ => self.writes[lane].ticket(0),
        };
        let ticket = ticket.with_bytes(bytes.min(MAX_COUNTED_BYTES));
        if !self.writes[lane].has_waiting() && self.has_room_in(lane, now_ms) {
            return self.admit_write(id, ticket, write, now_ms);
        }

        let give_up_ms = self.calls.open(id).progress.give_up_ms;
        self.wait(id, Wait::Admission, Some(give_up_ms), now_ms);

        let call = self.calls.open(id);
        call.ticket = Some(ticket);
        self.writes[lane].push(call.progress.client, ticket, Queued::Write(id, write), now_ms);
        if kind == WriteKind::Value && call.progress.permits.is_some() {
            self.waiting_with_budgets.insert(id);
        }
    }

    /// Admits waiting writes while the replica has room. Returns whether there were any.
    pub(super) fn admit_waiting(&mut self, now_ms: u64) -> bool {
        let mut has_admitted = false;

        // The lanes take turns, or small values would take all memory that becomes free.
        let mut blocked_lanes = 0;
        while blocked_lanes < Lane::COUNT {
            let lane = self.writes.next_lane();
            if self.writes[lane].has_waiting() && self.has_room_in(lane, now_ms) {
                self.admit_next(lane, now_ms);
                has_admitted = true;
                blocked_lanes = 0;
            } else {
                blocked_lanes += 1;
            }
        }
        has_admitted
    }

    /// Admits the write whose turn it is, or a part of such a group.
    fn admit_next(&mut self, lane: Lane, now_ms: u64) {
        let (client, ticket, queued) = self.writes[lane].begin_turn().expect("a write waits");
        if let Queued::Group(id) = *queued {
            return self.continue_group(id, now_ms);
        }

        let Some(Queued::Write(id, write)) = self.writes[lane].remove(client, ticket) else {
            unreachable!("the write has its turn");
        };
        self.admit_write(id, ticket, write, now_ms);
    }

    /// Returns whether the replica admits the next write of a lane. If not, the lane keeps the reason.
    pub(super) fn has_room_in(&mut self, lane: Lane, now_ms: u64) -> bool {
        let queue = &mut self.writes[lane];
        let Err(reason) = self.replica.admit_write(lane.kind(), queue.pending_bytes(), now_ms)
        else {
            return true;
        };
        queue.reason = reason;

        // It may take a delete to make the room, and that must not wait for the budgets of these values.
        if matches!(reason, Backpressure::Memory | Backpressure::Snapshot) {
            while let Some(id) = self.waiting_with_budgets.pop_first() {
                self.calls.open(id).progress.suspend_permits();
            }
        }
        false
    }

    /// Ends a call whose write has waited for too long, with the reason of that wait.
    pub(super) fn refuse_write(&mut self, id: CallId, lane: Lane, now_ms: u64) {
        let cause = match self.writes[lane].reason {
            Backpressure::NoLeader => return self.give_up(id, Failure::NoLeader, now_ms),
            Backpressure::Backlog => Overload::Backlog,
            Backpressure::Memory => Overload::Memory,
            Backpressure::Snapshot => Overload::Snapshot,
        };
        self.fail(id, Failure::Overloaded, cause.into(), now_ms);
    }

    /// Returns whether a write that has waited as `call` has would probably miss its deadline.
    pub(super) fn is_too_late(
        &self,
        lane: Lane,
        call: &Call,
        timeout_ms: Option<u64>,
        request_ms: u32,
        now_ms: u64,
    ) -> bool {
        let Some(timeout_ms) = timeout_ms else { return false };
        let queue = &self.writes[lane];

        // The queue may also stand in the transport, before the budget for requests.
        let open_ms = now_ms.saturating_sub(call.opened_ms);
        let waited_ms = open_ms + u64::from(request_ms);
        lane != Lane::Renewals
            && (call.wait == Wait::Admission || queue.pending_bytes() > 0)
            && queue.is_too_late(waited_ms, timeout_ms.saturating_sub(open_ms), now_ms)
    }

    /// Passes on a write whose turn has come, unless its client will be gone before the answer.
    fn admit_write(&mut self, id: CallId, ticket: Ticket, write: Write, now_ms: u64) {
        let call = self.calls.peek(id).expect("the call is open");
        let head = &call.envelope.head;
        if self.is_too_late(ticket.lane, call, head.timeout_ms, head.request_ms, now_ms) {
            // That is a verdict on the time of a commit, whatever the write has waited for.
            return self.fail(id, Failure::Overloaded, Overload::Backlog.into(), now_ms);
        }

        // If other calls have taken its budgets, its handler waits for them again.
        let call = self.calls.open(id);
        if !call.progress.resume_permits() {
            call.progress.permits = None;
            return self.wait(id, Wait::Turn, None, now_ms);
        }

        self.writes[ticket.lane].admit(call.progress.client, ticket, now_ms);
        self.propose(id, write, now_ms);
        self.calls.open(id).ticket = Some(ticket);
    }

    fn propose(&mut self, id: CallId, write: Write, now_ms: u64) {
        self.calls.open(id).progress.is_in_doubt = true;
        self.record_proposal(id);
        self.wait(id, Wait::Commit, None, now_ms);

        match write {
            Write::Command(command) => self.replica.request_write(id, command, now_ms),
            Write::EncodedTxn(user) => {
                self.replica.request_txn(id, self.calls.open(id).envelope.txn_by(user), now_ms);
            }
        }
    }
}
