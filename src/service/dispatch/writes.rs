//! Passes the writes of calls to the replica, as far as its window and its memory have room.

use super::Service;
use crate::replica::Failure;
use crate::service::admission::writes::{Ticket, WriteQueue};
use crate::service::call::Wait;
use crate::service::call_id::CallId;
use crate::service::context::Write;
use crate::service::error::Overload;

/// Writes up to this size have their own queue and window, so that they pass large values.
const SMALL_BYTES: usize = 2 << 10;
/// A larger write counts as this size, so that several fit into the largest window.
const MAX_COUNTED_BYTES: usize = 1 << 20;

/// The queues for small and for large writes.
pub(super) struct WriteQueues([WriteQueue<(CallId, Write)>; 2]);

impl WriteQueues {
    pub(super) fn new() -> WriteQueues {
        WriteQueues([WriteQueue::new(), WriteQueue::new()])
    }

    /// Returns the queue for writes of this size.
    pub(super) fn of(&mut self, bytes: usize) -> &mut WriteQueue<(CallId, Write)> {
        &mut self.0[usize::from(bytes > SMALL_BYTES)]
    }

    pub(super) fn are_empty(&self) -> bool {
        self.0.iter().all(|queue| !queue.has_waiting() && queue.pending_bytes() == 0)
    }
}

impl Service {
    /// Passes the write of a call on, or lets it wait. Renewals never wait.
    pub(super) fn commit(&mut self, id: CallId, write: Write, now_ms: u64) {
        let bytes = match &write {
            Write::Command(command) if command.is_renewal() => {
                return self.propose(id, write, now_ms);
            }
            Write::Command(command) => command.len_bytes().min(MAX_COUNTED_BYTES),
            Write::EncodedTxn(user) => self.calls.open(id).envelope.txn_by(*user).len_bytes(),
        };

        let window_bytes = self.write_window_bytes();
        let queue = self.writes.of(bytes);
        let ticket = queue.ticket(bytes);
        if !queue.has_waiting() && queue.pending_bytes() < window_bytes {
            return self.admit_write(id, ticket, write, now_ms);
        }

        let progress = &self.calls.open(id).progress;
        let give_up_ms = progress.give_up_ms;
        queue.push(progress.client, ticket, (id, write));
        self.wait(id, Wait::Window, Some(give_up_ms), now_ms);
        self.calls.open(id).ticket = Some(ticket);
    }

    /// Admits waiting writes while the window has room. Returns whether there were any.
    pub(super) fn fill_window(&mut self, now_ms: u64) -> bool {
        let mut has_admitted = false;
        for bytes in [SMALL_BYTES, MAX_COUNTED_BYTES] {
            while self.writes.of(bytes).has_waiting()
                && self.writes.of(bytes).pending_bytes() < self.write_window_bytes()
            {
                let (ticket, (id, write)) = self.writes.of(bytes).pop().expect("a write waits");
                self.admit_write(id, ticket, write, now_ms);
                has_admitted = true;
            }
        }
        has_admitted
    }

    /// Continues the writes that wait for memory, oldest first, as far as there is room.
    pub(super) fn fill_memory(&mut self, now_ms: u64) {
        while let Some((_, id)) = self.lacking_memory.first().copied()
            && (!self.replica.lacks_memory(now_ms) || self.replica.alarms().memory)
        {
            self.run(id, false, now_ms);
        }
    }

    fn write_window_bytes(&self) -> usize {
        let max_bytes = self.shared.limits.pending_write_bytes;
        self.replica.write_window_bytes().map_or(usize::MAX, |bytes| bytes.min(max_bytes))
    }

    /// Passes on a write whose turn has come, unless its client will be gone before the answer.
    fn admit_write(&mut self, id: CallId, ticket: Ticket, write: Write, now_ms: u64) {
        let call = self.calls.open(id);
        let head = &call.envelope.head;
        let queue = self.writes.of(ticket.bytes);

        // The queue may also stand in the transport, before the budget for requests.
        let open_ms = now_ms.saturating_sub(call.opened_ms);
        let waited_ms = open_ms + u64::from(head.request_ms);
        if let Some(timeout_ms) = head.timeout_ms
            && (call.wait == Wait::Window || queue.pending_bytes() > 0)
            && queue.is_too_late(waited_ms, timeout_ms.saturating_sub(open_ms), now_ms)
        {
            return self.fail(id, Failure::Overloaded, Overload::Backlog.into(), now_ms);
        }

        queue.admit(head.client, ticket, now_ms);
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
