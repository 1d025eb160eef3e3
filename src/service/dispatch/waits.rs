//! Begins and ends the waits of calls, and handles their timers.
//!
//! A handler that cannot finish returns a [`Suspend`], and its call then waits for one event, which
//! a [`CallWait`] names. Every change of that state goes through `wait`.
//!
//! - A *time slice* is a bounded run of one call. Calls take turns for it in the run queue.
//! - A *budget* is a limited resource that clients share, and a *permit* is the amount of it that a
//!   call holds.
//! - A write waits in a *lane*, the queue for its kind of write. It has a *ticket* from then until
//!   it is applied.
//! - A *write group* is a set of small writes that wait together, and have no calls (`groups.rs`).
//! - A watch stream is *offloaded* while a *worker* (another executor) sends its events. To
//!   *recall* the stream is to ask for it back.

use std::rc::Rc;

use super::{CallRunKind, ClientService, ServiceAction};
use crate::service::admission::budget::BudgetPermit;
use crate::service::call::{CallWait, ServiceCall};
use crate::service::call_id::CallId;
use crate::service::context::{BudgetKind, CallState, Suspend};
use crate::service::error::{Error, OverloadCause};

impl ClientService {
    /// Ends a call or begins its wait, according to what its handler returned.
    pub(super) fn suspend(&mut self, id: CallId, suspend: Suspend, now_ms: u64) {
        match suspend {
            Suspend::Fail(error) => self.end(id, Err(error), now_ms),
            Suspend::WaitForReadIndex => {
                self.wait(id, CallWait::ReadIndex, None, now_ms);
                self.replica.request_read(id, now_ms);
            }
            Suspend::WaitForCommit(write) => self.commit(id, write, now_ms),
            Suspend::WaitForJob(job) => {
                self.wait(id, CallWait::Job, None, now_ms);
                self.actions.push_back(ServiceAction::Run(id, job));
            }
            Suspend::WaitForBudget(resource, amount) => {
                let state = &mut self.calls.expect_mut(id).state;
                let CallState { client, give_up_ms, .. } = *state;
                // To avoid deadlocks, calls reserve shared resources in a fixed order, with
                // response memory last. Before its previous wait, this call may already have
                // reserved response memory. Release that by setting it to 0, so that the call does
                // not hold it while it waits for an earlier resource.
                state.permit(BudgetKind::ResponseBytes, &self.shared).charge(0);
                let run_queue = Rc::clone(&self.run_queue);
                let granted = move || run_queue.borrow_mut().push(client, id);
                state.permit(resource, &self.shared).enqueue(amount, granted);
                self.wait(id, CallWait::Budget, Some(give_up_ms), now_ms);
            }
            Suspend::Yield => self.wait(id, CallWait::TimeSlice, None, now_ms),
            Suspend::OffloadToWorker(watchers, until_ms) => {
                self.offload(id, watchers, until_ms, now_ms)
            }
            Suspend::Sleep(for_ms) => self.wait(id, CallWait::Sleep, Some(now_ms + for_ms), now_ms),
            Suspend::WaitForEvent(until_ms) => {
                self.calls.expect_mut(id).state.permits = None;
                self.wait(id, CallWait::Idle, until_ms, now_ms);
            }
        }
    }

    /// Handles the expired timer of a call, or of a group of writes that wait together and have no
    /// calls. Each write of such a group becomes a call with its own timer.
    pub(super) fn on_timer(&mut self, id: CallId, now_ms: u64) {
        let Some(call) = self.calls.get_mut(id) else { return self.ungroup(id, now_ms) };

        let is_needed = |permit: &BudgetPermit| {
            permit.blocks_others() || permit.amount() > 0 && self.replica.is_memory_full()
        };
        let is_contended =
            call.state.permits.as_ref().is_some_and(|permits| permits.iter().any(is_needed));

        match call.wait {
            CallWait::Idle | CallWait::Offloaded => self.wake(id, CallWait::Idle, now_ms),
            CallWait::Admission => {
                let lane = call.ticket.expect("a waiting write has a ticket").lane;
                self.reject_write(id, lane, now_ms);
            }
            CallWait::Budget if call.method().is_endless() => {
                self.end(id, Err(Error::Stalled), now_ms)
            }
            CallWait::Sleep => self.resume(id, now_ms),
            CallWait::Budget => self.end(id, Err(OverloadCause::Budget.into()), now_ms),
            CallWait::Credit | CallWait::Close if is_contended => {
                let error = call.method().dropped_response_error(Error::Unread);
                self.end(id, Err(error), now_ms);
            }
            wait @ (CallWait::Credit | CallWait::Close) => self.wait_for_client(id, wait, now_ms),
            wait => unreachable!("a wait for {wait:?} has no timer"),
        }
    }

    /// Waits until the client takes a response. If the call holds a budget, a timer periodically
    /// checks whether other calls need it.
    pub(super) fn wait_for_client(&mut self, id: CallId, wait: CallWait, now_ms: u64) {
        let has_budget = self.calls.expect_mut(id).state.permits.is_some();
        self.wait(
            id,
            wait,
            has_budget.then_some(now_ms + self.shared.limits.max_unread_contended_ms),
            now_ms,
        );
    }

    /// Queues a call for its next time slice. A call that keeps a lease alive runs at once instead,
    /// so that a long queue cannot make the lease expire.
    pub(super) fn resume(&mut self, id: CallId, now_ms: u64) {
        if self.calls.expect_mut(id).method().keeps_alive() {
            self.run(id, CallRunKind::Inline, now_ms);
        } else {
            self.wait(id, CallWait::TimeSlice, None, now_ms);
        }
    }

    /// Resumes a stream after an input from its client, if the stream is in the wait `from`. If
    /// another executor is sending the stream's events, asks for the stream back instead.
    pub(super) fn continue_stream(&mut self, id: CallId, from: CallWait, now_ms: u64) {
        if self.refresh_if_waiting(id, from, now_ms) {
            self.resume(id, now_ms);
        } else {
            self.wake(id, from, now_ms);
        }
    }

    /// Queues a stream to run again if it currently waits for the event `from`. If `from` is `Idle`
    /// and another thread has taken over sending the stream's watch events, asks that thread to
    /// hand the stream back first.
    pub(super) fn wake(&mut self, id: CallId, from: CallWait, now_ms: u64) {
        if self.refresh_if_waiting(id, from, now_ms) {
            self.wait(id, CallWait::TimeSlice, None, now_ms);
        } else if from == CallWait::Idle && self.calls.expect_mut(id).wait == CallWait::Offloaded {
            self.wait(id, CallWait::Recall, None, now_ms);
        }
    }

    /// Returns whether the stream `id` currently waits for the event `from`. If so, also restarts
    /// its timeout, so that each response of a long-lived stream may wait for memory as long as the
    /// first.
    fn refresh_if_waiting(&mut self, id: CallId, from: CallWait, now_ms: u64) -> bool {
        let ServiceCall { wait, state, .. } = self.calls.expect_mut(id);
        if *wait == from {
            state.give_up_ms = state.give_up_ms.max(now_ms + self.shared.limits.max_wait_ms);
        }
        *wait == from
    }

    /// Replaces the wait and the timer of a call, and cleans up after the previous wait.
    pub(super) fn wait(&mut self, id: CallId, wait: CallWait, timer_ms: Option<u64>, now_ms: u64) {
        debug_assert!(
            timer_ms.is_none()
                || !matches!(
                    wait,
                    CallWait::ReadIndex
                        | CallWait::Commit
                        | CallWait::Job
                        | CallWait::TimeSlice
                        | CallWait::Recall
                ),
            "this kind of wait cannot time out"
        );

        let call = self.calls.expect_mut(id);
        self.recorder.record_wait(call, now_ms);
        let before = std::mem::replace(&mut call.wait, wait);
        if matches!(wait, CallWait::Admission | CallWait::Commit) {
            self.pending_writes += 1;
        }

        // A write's ticket, its entry in the accounting of the write queue, is removed when the
        // write is applied. So a call that still has one has timed out, was cancelled or has
        // failed. Remove its write from the queue, or, if it was proposed, stop counting it as in
        // flight.
        if let Some(ticket) = call.ticket.take() {
            let queue = &mut self.writes[ticket.lane];
            if before == CallWait::Admission {
                queue.remove(call.state.client, ticket);
                self.waiting_with_budgets.remove(&id);
                call.trace.times.backpressure = Some(queue.reason);
            } else {
                queue.finish_failed(ticket, now_ms);
            }
        }

        if let Some(at_ms) = std::mem::replace(&mut call.timer_ms, timer_ms) {
            self.timers.remove(&(at_ms, id));
        }
        self.timers.extend(timer_ms.map(|at_ms| (at_ms, id)));

        if wait == CallWait::TimeSlice {
            self.run_queue.borrow_mut().push(call.envelope.head.client, id);
        }
        match before {
            CallWait::Admission | CallWait::Commit => self.pending_writes -= 1,
            CallWait::Offloaded => self.recall(id),
            _ => {}
        }
    }
}
