//! Proposes a group of small writes together, without the cost of an ordinary call for each write.
//!
//! The *service* runs on the first executor (thread), and owns the replica. A *worker* is any other
//! executor. A worker collects the small writes of one client that need the same checks, and sends
//! them here as a *group* (`shards/writes.rs`). An *ordinary call* has its own entry in the
//! service's table `calls`, and runs its own handler. To *open* a call is to create that entry.
//!
//! Writes wait in a *lane*, which is the queue of one kind of write, until the replica has capacity
//! and *admits* them. A lane serves its clients in a fair order, and a *ticket* gives a write's
//! position among those of its client. A group is admitted in *parts*: runs of its writes that are
//! proposed at once.
//!
//! ```text
//!   group ── checks ──> waits in its lane ── one part at a time ──> replica ── results ──> worker
//!              │               │                                       │
//!              └───────────────┴──── anything unusual ─────────────────┴──> ordinary calls
//! ```
//!
//! This module handles only the fast path. The writes become ordinary calls, in the state that they
//! have reached, at a rejection, a failure, a cancellation, a near deadline or a large response,
//! and if they must be *recorded* for a log or for `mokv top`. So the rules for those cases are
//! implemented only once. A waiting write keeps its position in the lane. A write that is already
//! in the replica becomes a call that awaits its commit, and is submitted again only if that call
//! retries.
//!
//! The *template* is the call that the group's first write would have. It is not in the table of
//! open calls. It holds the result of the caller's checks and the waiting times, which are copied
//! if the writes become ordinary calls.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use super::records::is_slow;
use super::writes::QueuedWrite;
use super::{CallRunKind, ClientService, ServiceAction};
use crate::service::admission::writes::WriteTicket;
use crate::service::call::{CallEnvelope, CallWait, ServiceCall, wait_ms};
use crate::service::call_id::CallId;
use crate::service::context::{CallPermits, CallState, HandlerContext};
use crate::service::guard;
use crate::service::handlers::txn_admission;
use crate::service::record::CallTimes;
use crate::service::shards::messages::ExecutorMessage;
use crate::service::shards::writes::{SmallWrite, WriteGroup, WriteResult, WriteResults};
use crate::service::slots::CallSlots;
use crate::store::{ApplyOutcome, CommandEffect, PREFETCH_KEYS};
use crate::types::{UserId, response_bytes};

/// The maximum size of the writes that are proposed at once from a group (the small writes of one
/// client that arrived together). Before the next part, the waiting writes of other clients may go
/// first, and the memory limit is checked again.
const MAX_PART_BYTES: usize = 16 << 10;

/// The state of small writes that arrived together from one client, and are authorized and proposed
/// as a group. To save work, they have no entries in the table of open calls.
#[derive(Default)]
pub(super) struct GroupedWrites {
    /// The groups that wait for admission. The id of a group is that of its last write.
    waiting: BTreeMap<CallId, WaitingGroup>,
    /// The total size of the commands in the waiting groups.
    waiting_bytes: usize,
    /// For each write that waits as part of a group, the id of that group and the write's own
    /// position in the queue of waiting writes. If the group is broken up into separate calls, the
    /// write keeps that position.
    tickets: CallSlots<(CallId, WriteTicket)>,
    /// The writes from groups that are proposed and not yet applied. They have no entries in the
    /// table of open calls, so their results are matched to them here.
    proposed: CallSlots<ProposedWrite>,
    /// The results that are not sent yet, by worker.
    results: Vec<Vec<WriteResult>>,
}

/// Small writes of one client that are authorized and proposed together. They have no call state of
/// their own, so `template` holds the authenticated user and the waiting times. It is copied if a
/// write later needs its own call, for example to report a failure.
struct CheckedGroup {
    group: Box<WriteGroup>,
    template: ServiceCall,
}

/// A group that waits in its lane (the queue for its kind of write) until the replica has capacity.
struct WaitingGroup {
    checked: Box<CheckedGroup>,
    /// The position of the whole group in the queue of waiting writes. The following positions are
    /// reserved for its writes, in case the group is broken up into separate calls.
    ticket: WriteTicket,
    /// The earliest time at which one of the group's writes may time out. The group is then broken
    /// up into separate calls, each with its own deadline.
    timer_ms: u64,
}

/// A grouped write that was passed to the replica and waits for its commit.
struct ProposedWrite {
    /// The call state (authenticated user and waiting times) that all writes proposed together with
    /// this one share. It is copied if this write needs its own call, for example to report a
    /// failure.
    part: Rc<RefCell<ServiceCall>>,
    envelope: Arc<CallEnvelope>,
    ticket: WriteTicket,
    permits: CallPermits,
}

/// Methods that authorize a group (the small writes of one client that arrived together), queue it
/// until the replica has capacity, and propose it.
impl ClientService {
    /// Handles the small writes of one client that another thread has collected into a group.
    /// Proposes as many as the replica has capacity for, and queues the rest. If the group fails a
    /// check or too many groups are waiting, runs each remaining write as a separate call.
    pub(super) fn receive_group(&mut self, group: Box<WriteGroup>, now_ms: u64) {
        debug_assert!(group.writes.len() >= 2, "a worker sends a lone write as an ordinary call");

        let template =
            ServiceCall::new(Arc::clone(&group.writes[0].envelope), &self.shared.limits, now_ms);
        let mut checked = CheckedGroup { group, template };
        let lane = checked.group.lane;

        let mut is_fast_path = self.check_group(&mut checked, now_ms);
        while is_fast_path && !self.writes[lane].has_waiting() && self.poll_capacity(lane, now_ms) {
            is_fast_path = self.propose_part(&mut checked, now_ms);
            if checked.group.writes.is_empty() {
                return;
            }
        }

        // A group holds an encoded copy of its requests that no budget counts, so the total size of
        // waiting groups is limited.
        let waiting_bytes = self.groups.waiting_bytes + checked.group.len_bytes();
        if is_fast_path && waiting_bytes <= self.shared.limits.waiting_group_bytes {
            return self.queue_group(Box::new(checked), now_ms);
        }

        for write in checked.group.writes {
            self.open(write.id, write.envelope, now_ms);
        }
    }

    /// Proposes the next writes of the group `id`, which has reached the front of the queue of
    /// writes that wait for the replica's capacity. If none can be proposed, runs each as a
    /// separate call, which then waits or fails on its own.
    pub(super) fn continue_group(&mut self, id: CallId, now_ms: u64) {
        let mut waiting = self.groups.waiting.remove(&id).expect("a queued group waits");
        let template = &mut waiting.checked.template;
        template.trace.times.backpressure = Some(self.writes[waiting.ticket.lane].reason);

        if self.propose_part(&mut waiting.checked, now_ms)
            && !waiting.checked.group.writes.is_empty()
        {
            self.groups.waiting.insert(id, waiting);
        } else {
            self.dissolve(id, waiting, now_ms);
        }
    }

    /// Returns whether the writes of a group may be proposed together, without a call for each. The
    /// caller must be authorized for all of them. The audit log and `mokv top` must be off, because
    /// they record each call separately.
    fn check_group(
        &mut self,
        CheckedGroup { group, template }: &mut CheckedGroup,
        now_ms: u64,
    ) -> bool {
        let CallEnvelope { head, request, .. } = &*template.envelope;
        if self.shared.limits.audit_enabled
            || self.recorder.is_counting()
            || self.rejection_at_open(head, request.method(), now_ms).is_some()
        {
            return false;
        }

        let cx = &mut self.context(group.writes[0].id, &mut template.state, now_ms);
        if guard::authorize(request, head, guard::CallPhase::Handler, cx).is_err() {
            return false;
        }

        // On a member that has not caught up with the leader, `authorize` lets some writes pass and
        // leaves their permission check to apply. It leaves `checked_version` unset then. Such
        // writes must run as separate calls.
        let is_checked = cx.state.caller.checked_version.is_some();
        let requests = group.writes.iter().map(|write| &write.envelope.request);
        is_checked
            && cx.permissions().is_ok_and(|permissions| guard::permits_all(requests, permissions))
    }

    /// Puts a group into its lane (the queue for its kind of write), with a timer for the earliest
    /// deadline of its writes.
    fn queue_group(&mut self, mut checked: Box<CheckedGroup>, now_ms: u64) {
        let CheckedGroup { group, template } = &mut *checked;
        self.recorder.record_wait(template, now_ms);
        template.wait = CallWait::Admission;

        let id = group.writes.back().expect("a write is left").id;
        debug_assert!(!self.groups.waiting.contains_key(&id), "a group is queued only once");
        let queue = &mut self.writes[group.lane];
        let ticket = queue.new_ticket(group.writes[0].len_bytes);
        queue.push(template.state.client, ticket, QueuedWrite::Group(id), now_ms);
        for write in &group.writes {
            self.groups.tickets.insert(write.id, (id, queue.new_ticket(write.len_bytes)));
        }

        self.pending_writes += group.writes.len();
        self.groups.waiting_bytes += group.len_bytes();

        let limits = &self.shared.limits;
        let timer_ms = now_ms + wait_ms(group.timeout_ms, limits).min(limits.max_wait_ms);
        self.timers.insert((timer_ms, id));
        self.groups.waiting.insert(id, WaitingGroup { checked, ticket, timer_ms });
    }

    /// Removes from the front of `group` as many writes as the replica has capacity for, and
    /// proposes them together. Returns false if none could be proposed, for example because a
    /// deadline is too close. The remaining writes must then run as separate calls.
    fn propose_part(
        &mut self,
        CheckedGroup { group, template }: &mut CheckedGroup,
        now_ms: u64,
    ) -> bool {
        let lane = group.lane;
        if !self.replica.accepts_any_write(now_ms)
            || self.is_too_late(lane, template, group.timeout_ms, group.request_ms, now_ms)
        {
            return false;
        }

        let share_bytes = self.replica.share_bytes(lane.kind(), now_ms);
        let free_bytes = share_bytes.saturating_sub(self.writes[lane].pending_bytes());
        let max_bytes = free_bytes.clamp(1, MAX_PART_BYTES);

        // With access control, each command in the log also holds the id of its user.
        let user = template.state.caller.user.ok().filter(|user| *user != UserId::NOBODY);
        let user_bytes = user.map_or(0, |user| size_of_val(&user));
        let part = Rc::new(RefCell::new(self.begin_commit(template, group.request_ms, now_ms)));
        let ticket = self.writes[lane].new_ticket(0);

        let mut ids = Vec::with_capacity(group.writes.len());
        let mut len_bytes = 0;
        while len_bytes + ids.len() * user_bytes < max_bytes
            && let Some(permits) = self.reserve_for_next(group, template, ids.len(), now_ms)
        {
            let write = group.writes.pop_front().expect("it has its budgets");
            len_bytes += write.len_bytes;
            ids.push(write.id);

            // `pending_writes` counts the writes that are queued or proposed. A write with an entry
            // in `tickets` was queued, and so is counted already.
            if self.groups.tickets.take(write.id).is_none() {
                self.pending_writes += 1;
            }
            let ticket = ticket.with_bytes(write.len_bytes + user_bytes);
            let proposed =
                ProposedWrite { part: Rc::clone(&part), envelope: write.envelope, ticket, permits };
            self.groups.proposed.insert(write.id, proposed);
        }
        if ids.is_empty() {
            return false;
        }

        let ticket = ticket.with_bytes(len_bytes + ids.len() * user_bytes);
        self.writes[lane].admit(template.state.client, ticket, now_ms);
        self.replica.request_group(ids, user, group.take_commands(len_bytes), now_ms);
        true
    }

    /// Returns the call state that the writes now being proposed from a group share: a copy of the
    /// group's `template` that waits for a commit. It measures their commit time, while the rest of
    /// the group keeps waiting in the queue.
    fn begin_commit(
        &self,
        template: &mut ServiceCall,
        request_ms: u32,
        now_ms: u64,
    ) -> ServiceCall {
        self.recorder.record_wait(template, now_ms);

        let mut part = template.new_sibling(Arc::clone(&template.envelope), &self.shared.limits);
        part.state.caller = template.state.caller;
        part.wait = CallWait::Commit;
        part.trace.times = CallTimes { request_ms, ..part.trace.times };
        part
    }

    /// Reserves what the next write of a group needs from the budgets that all clients share: the
    /// keys that a transaction may visit, and the memory for its response. Other writes need
    /// nothing, and get `Some(None)`. Returns `None` if no write is left, or if it would have to
    /// wait for a budget.
    ///
    /// `position` is the number of writes already chosen for this proposal. It decides when the
    /// next keys are prefetched.
    fn reserve_for_next(
        &mut self,
        group: &WriteGroup,
        template: &mut ServiceCall,
        position: usize,
        now_ms: u64,
    ) -> Option<CallPermits> {
        let write = group.writes.front()?;
        let Some(txn) = write.txn() else { return Some(None) };

        if position.is_multiple_of(PREFETCH_KEYS) {
            let txns = group.writes.iter().take(PREFETCH_KEYS).filter_map(SmallWrite::txn);
            self.replica.store().prefetch_reads(txns.filter_map(txn_admission::likely_key));
        }

        let admitted =
            txn_admission::admit(txn, &mut self.context(write.id, &mut template.state, now_ms));
        let permits = template.state.permits.take();
        admitted.ok().map(|()| permits)
    }

    fn context<'a>(
        &'a mut self,
        id: CallId,
        state: &'a mut CallState,
        now_ms: u64,
    ) -> HandlerContext<'a> {
        let ClientService { replica, watchers, shared, .. } = self;
        HandlerContext { replica, watchers, shared, id, state, has_time_slice: false, now_ms }
    }
}

/// Methods that send the results of writes that were proposed as a group to the thread that has
/// their connections, which builds the responses.
impl ClientService {
    /// If the applied write `id` was proposed as part of a group, buffers its result and returns
    /// `None`. `send_results` later passes it to the thread that has the write's connection, which
    /// builds the response.
    ///
    /// Returns the result instead if the write's own call must handle it. That is the case if the
    /// write is not from a group, has failed, has a large response, or must be recorded for a log
    /// or `mokv top`.
    pub(super) fn collect_for_worker(
        &mut self,
        id: CallId,
        applied: ApplyOutcome,
        now_ms: u64,
    ) -> Option<ApplyOutcome> {
        let Some(write) = self.groups.proposed.take(id) else { return Some(applied) };
        let limits = &self.shared.limits;

        let needs_record = {
            let part = &mut *write.part.borrow_mut();
            self.recorder.record_wait(part, now_ms);
            self.recorder.is_counting() || is_slow(part.trace.times, limits)
        };
        let is_small = |effect: &CommandEffect| match effect {
            CommandEffect::Txn(response) => response_bytes(response) <= limits.small_response_bytes,
            _ => true,
        };
        let (revision, effect) = match applied {
            ApplyOutcome { revision, result: Ok(effect) } if !needs_record && is_small(&effect) => {
                (revision, effect)
            }
            _ => {
                self.await_commit(id, write);
                return Some(applied);
            }
        };

        self.writes[write.ticket.lane].finish_applied(write.ticket, now_ms);
        self.pending_writes -= 1;

        self.groups.results.resize_with(self.layout.executors, Vec::new);
        let results = &mut self.groups.results[usize::from(id.executor)];
        // The results of the writes that were proposed together with this one arrive next, so
        // allocate space for all at once. Each of those writes holds a reference to `write.part`,
        // so the reference count is their number.
        results.reserve(Rc::strong_count(&write.part));
        results.push(WriteResult { id, envelope: write.envelope, revision, effect });
        None
    }

    /// Sends the buffered results of applied writes to the threads that have their connections, in
    /// one message for each thread.
    pub(super) fn send_results(&mut self) {
        for (worker, results) in self.groups.results.iter_mut().enumerate() {
            if !results.is_empty() {
                self.actions.push_back(ServiceAction::Grouped(results.len()));

                let header = self.replica.header();
                let results = std::mem::take(results);
                let message = ExecutorMessage::Written(WriteResults { header, results });
                self.actions.push_back(ServiceAction::Send(worker, message));
            }
        }
    }
}

/// Methods that give the writes of a group their own entries in the table of open calls. Only such
/// calls implement failures, cancellation and timeouts.
impl ClientService {
    /// If the write `id` is part of a group, and so has no call of its own, creates one, so that
    /// the write can fail, time out or be cancelled. If the group is not proposed yet, all its
    /// writes get calls.
    pub(super) fn ungroup(&mut self, id: CallId, now_ms: u64) {
        if let Some(write) = self.groups.proposed.take(id) {
            self.await_commit(id, write);
        } else if let Some(&(group, _)) = self.groups.tickets.get(id) {
            let waiting = self.groups.waiting.remove(&group).expect("its group waits");
            self.dissolve(group, waiting, now_ms);
        }
    }

    /// Opens a call for a grouped write that is already in the replica. The call waits for the
    /// commit.
    fn await_commit(
        &mut self,
        id: CallId,
        ProposedWrite { part, envelope, ticket, permits }: ProposedWrite,
    ) {
        let mut call = self.call_from_template(&part.borrow(), envelope, ticket);
        call.state.is_write_unresolved = true;
        call.state.permits = permits;
        self.calls.insert(id, call);
    }

    /// Breaks up a group of writes that waits for the replica's capacity, and runs each remaining
    /// write as a separate call. Each can then fail, time out or be cancelled on its own.
    fn dissolve(&mut self, id: CallId, waiting: WaitingGroup, now_ms: u64) {
        let CheckedGroup { group, template } = *waiting.checked;
        self.timers.remove(&(waiting.timer_ms, id));
        self.groups.waiting_bytes -= group.len_bytes();

        for write in group.writes {
            let (_, ticket) = self.groups.tickets.take(write.id).expect("the write waits");
            let call = self.call_from_template(&template, write.envelope, ticket);
            self.calls.insert(write.id, call);
            self.run(write.id, CallRunKind::Inline, now_ms);
        }

        // Remove the group from the queue of waiting writes only now, after the calls above have
        // queued their writes one by one. Otherwise its client could briefly have no queued write,
        // and would lose its position in the fair order of clients. The queue could also become
        // empty, which resets the time for which it has been non-empty. That time is the sign of
        // overload, so writes that will miss their deadlines would then be proposed instead of
        // rejected.
        self.writes[waiting.ticket.lane].remove(template.state.client, waiting.ticket);
    }

    /// Creates the call state for a write that was so far handled as part of a group. The awaited
    /// event, the waiting times and the authenticated user are copied from `template`, the state
    /// that the group shares.
    fn call_from_template(
        &self,
        template: &ServiceCall,
        envelope: Arc<CallEnvelope>,
        ticket: WriteTicket,
    ) -> ServiceCall {
        let mut call = template.new_sibling(envelope, &self.shared.limits);
        call.ticket = Some(ticket);

        // `new_sibling` marks the permissions as unchecked, which a batch of gets needs because
        // only its first key is checked. Undo that here: `check_group` has checked the permissions
        // of every write in the group.
        call.state.caller = template.state.caller;
        call
    }
}
