//! Begins and ends the waits of calls, and handles their timers.

use super::Service;
use crate::service::admission::budget::Permit;
use crate::service::call::{Call, Wait};
use crate::service::call_id::CallId;
use crate::service::error::{Error, Overload};

impl Service {
    /// Handles the expired timer of a call or of a waiting write group. A group is split into ordinary calls, which get their own timers.
    pub(super) fn expire(&mut self, id: CallId, now_ms: u64) {
        let Some(call) = self.calls.get(id) else { return self.ungroup(id, now_ms) };

        let is_wanted = |permit: &Permit| {
            permit.is_wanted() || permit.amount() > 0 && self.replica.is_memory_full()
        };
        let is_contended =
            call.progress.permits.as_ref().is_some_and(|permits| permits.iter().any(is_wanted));

        match call.wait {
            Wait::Idle | Wait::Lent => self.wake(id, Wait::Idle, now_ms),
            Wait::Admission => {
                let lane = call.ticket.expect("a waiting write has a ticket").lane;
                self.refuse_write(id, lane, now_ms);
            }
            Wait::Budget if call.method().is_endless() => self.end(id, Err(Error::Stalled), now_ms),
            Wait::Sleep => self.resume(id, now_ms),
            Wait::Budget => self.end(id, Err(Overload::Budget.into()), now_ms),
            Wait::Credit | Wait::Close if is_contended => {
                let error = call.method().unsent(Error::Unread);
                self.end(id, Err(error), now_ms);
            }
            wait @ (Wait::Credit | Wait::Close) => self.wait_for_client(id, wait, now_ms),
            wait => unreachable!("a wait for {wait:?} has no timer"),
        }
    }

    /// Waits until the client takes a response. If the call holds a budget, a timer periodically checks whether other calls need it.
    pub(super) fn wait_for_client(&mut self, id: CallId, wait: Wait, now_ms: u64) {
        let has_budget = self.calls.open(id).progress.permits.is_some();
        self.wait(
            id,
            wait,
            has_budget.then_some(now_ms + self.shared.limits.max_unread_contended_ms),
            now_ms,
        );
    }

    /// Queues a call for its next time slice. A call that keeps a lease alive runs at once instead, so that a long queue cannot make the lease expire.
    pub(super) fn resume(&mut self, id: CallId, now_ms: u64) {
        if self.calls.open(id).method().keeps_alive() {
            self.run(id, false, now_ms);
        } else {
            self.wait(id, Wait::Turn, None, now_ms);
        }
    }

    /// Resumes a stream after an input from its client, if the stream is in the wait `from`. An offloaded stream is recalled instead.
    pub(super) fn continue_stream(&mut self, id: CallId, from: Wait, now_ms: u64) {
        if self.ends_wait(id, from, now_ms) {
            self.resume(id, now_ms);
        } else {
            self.wake(id, from, now_ms);
        }
    }

    /// Queues a stream for its next time slice if it is in the wait `from`. An offloaded stream counts as idle, but is first recalled from its worker.
    pub(super) fn wake(&mut self, id: CallId, from: Wait, now_ms: u64) {
        if self.ends_wait(id, from, now_ms) {
            self.wait(id, Wait::Turn, None, now_ms);
        } else if from == Wait::Idle && self.calls.open(id).wait == Wait::Lent {
            self.wait(id, Wait::Return, None, now_ms);
        }
    }

    /// Returns whether a stream is in the wait `from`. If so, also extends its timeout, so that each response may wait as long as the first.
    fn ends_wait(&mut self, id: CallId, from: Wait, now_ms: u64) -> bool {
        let Call { wait, progress, .. } = self.calls.open(id);
        if *wait == from {
            progress.give_up_ms = progress.give_up_ms.max(now_ms + self.shared.limits.max_wait_ms);
        }
        *wait == from
    }

    /// Replaces the wait and the timer of a call, and cleans up after the previous wait.
    pub(super) fn wait(&mut self, id: CallId, wait: Wait, timer_ms: Option<u64>, now_ms: u64) {
        debug_assert!(
            timer_ms.is_none()
                || !matches!(wait, Wait::ReadIndex | Wait::Commit | Wait::Job | Wait::Turn | Wait::Return),
            "this kind of wait cannot time out"
        );

        let call = self.calls.open(id);
        self.recorder.end_wait(call, now_ms);
        let before = std::mem::replace(&mut call.wait, wait);
        if matches!(wait, Wait::Admission | Wait::Commit) {
            self.pending_writes += 1;
        }

        // A write that still has its ticket was not applied: it leaves its lane, or stops counting as pending.
        if let Some(ticket) = call.ticket.take() {
            let queue = &mut self.writes[ticket.lane];
            if before == Wait::Admission {
                queue.remove(call.progress.client, ticket);
                self.waiting_with_budgets.remove(&id);
                call.trace.times.backpressure = Some(queue.reason);
            } else {
                queue.finish(ticket, false, now_ms);
            }
        }

        if let Some(at_ms) = std::mem::replace(&mut call.timer_ms, timer_ms) {
            self.timers.remove(&(at_ms, id));
        }
        self.timers.extend(timer_ms.map(|at_ms| (at_ms, id)));

        if wait == Wait::Turn {
            self.turns.borrow_mut().push(call.envelope.head.client, id);
        }
        match before {
            Wait::Admission | Wait::Commit => self.pending_writes -= 1,
            Wait::Lent => self.recall(id),
            _ => {}
        }
    }
}
