//! Proposes a group of small writes together, without the cost of an ordinary call for each write.
//!
//! An *ordinary call* has its own entry in the service's table `calls`, and runs its own handler.
//! To save that work, the thread that has a client's connection (a *worker*) collects the client's
//! small writes that need the same checks. It sends them here as one *group* (`shards/writes.rs`).
//!
//! ```text
//!   group ── checks ──> waits in its lane ── one part at a time ──> replica ── results ──> worker
//!              │               │                                       │
//!              └───────────────┴──── anything unusual ─────────────────┴──> ordinary calls
//! ```
//!
//! 1. `receive_group` authorizes all writes of the group.
//! 2. If the replica has no capacity, or other writes are waiting, the group waits in its *lane*.
//!    That is the queue for its kind of write, which serves the clients in a fair order.
//! 3. `propose_part` proposes a *part*: as many of the group's next writes as fit. The rest follows
//!    in later parts.
//! 4. `collect_for_worker` buffers the result of each applied write, and `send_results` returns the
//!    results to the worker, which builds the responses.
//!
//! # Falling back to ordinary calls
//!
//! This module handles only the fast path. The writes become ordinary calls at a rejection, a
//! failure, a cancellation, a near deadline or a large response, and if a log or `mokv top` must
//! record them. So the rules for those cases are implemented only once.
//!
//! Each call continues from the state that its write has reached. A waiting write keeps its
//! position in the lane. A write that is already proposed becomes a call that waits for its commit,
//! and is proposed again only if that call retries.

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

/// The size at which a part ends. Before the next part, the waiting writes of other clients may go
/// first, and the memory limit is checked again.
const MAX_PART_BYTES: usize = 16 << 10;

/// The state of all grouped writes, which have no entries in `calls`.
#[derive(Default)]
pub(super) struct GroupedWrites {
    /// The groups that wait for admission. The id of a group is that of its last write.
    waiting: BTreeMap<CallId, WaitingGroup>,
    /// The total size of the commands in the waiting groups.
    waiting_bytes: usize,
    /// For each write of a waiting group, the id of that group and the write's own ticket (its
    /// position in the lane). The write keeps that ticket if it becomes an ordinary call.
    tickets: CallSlots<(CallId, WriteTicket)>,
    /// The grouped writes that are proposed and not yet applied. Their results are matched to them
    /// here.
    proposed: CallSlots<ProposedWrite>,
    /// The results that are not sent yet, by worker.
    results: Vec<Vec<WriteResult>>,
}

/// A group, and the call state that its writes share.
struct CheckedGroup {
    group: Box<WriteGroup>,
    /// The call that the group's first write would have. It is not in `calls`. It holds the
    /// authenticated user and the waiting times, which are copied if a write becomes an ordinary
    /// call.
    template: ServiceCall,
}

/// A group that waits in its lane until the replica has capacity.
struct WaitingGroup {
    checked: Box<CheckedGroup>,
    /// The position of the whole group in the lane. The following positions are reserved for its
    /// writes, in case they become ordinary calls.
    ticket: WriteTicket,
    /// The earliest time at which one of the group's writes may time out. The group is then broken
    /// up into separate calls, each with its own deadline.
    timer_ms: u64,
}

/// A grouped write that was passed to the replica and waits for its commit.
struct ProposedWrite {
    /// The template that all writes of the same part share (see `new_part_template`).
    part_template: Rc<RefCell<ServiceCall>>,
    envelope: Arc<CallEnvelope>,
    ticket: WriteTicket,
    permits: CallPermits,
}

/// Methods that authorize a group, queue it in its lane, and propose it.
impl ClientService {
    /// Handles a group from a worker. Proposes as many writes as the replica has capacity for, and
    /// queues the rest. If the group fails a check or the waiting groups are too large, runs each
    /// remaining write as an ordinary call.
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

    /// Proposes the next part of the group `id`, which has reached the front of its lane. If no
    /// write can be proposed, runs each as an ordinary call, which then waits or fails on its own.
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

    /// Puts a group into its lane, with a timer for the earliest deadline of its writes.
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
        let part_template =
            Rc::new(RefCell::new(self.new_part_template(template, group.request_ms, now_ms)));

        // The part and its writes share one ticket number, and each ticket has its own size.
        let empty_ticket = self.writes[lane].new_ticket(0);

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
            let write_ticket = empty_ticket.with_bytes(write.len_bytes + user_bytes);
            let proposed = ProposedWrite {
                part_template: Rc::clone(&part_template),
                envelope: write.envelope,
                ticket: write_ticket,
                permits,
            };
            self.groups.proposed.insert(write.id, proposed);
        }
        if ids.is_empty() {
            return false;
        }

        let part_ticket = empty_ticket.with_bytes(len_bytes + ids.len() * user_bytes);
        self.writes[lane].admit(template.state.client, part_ticket, now_ms);
        self.replica.request_group(ids, user, group.take_commands(len_bytes), now_ms);
        true
    }

    /// Returns the template for a new part: a copy of the group's `template` that waits for a
    /// commit. It measures the part's commit time, while the rest of the group keeps waiting in the
    /// lane.
    fn new_part_template(
        &self,
        template: &mut ServiceCall,
        request_ms: u32,
        now_ms: u64,
    ) -> ServiceCall {
        self.recorder.record_wait(template, now_ms);

        let mut part_template =
            template.new_sibling(Arc::clone(&template.envelope), &self.shared.limits);
        part_template.state.caller = template.state.caller;
        part_template.wait = CallWait::Commit;
        part_template.trace.times = CallTimes { request_ms, ..part_template.trace.times };
        part_template
    }

    /// Reserves what the next write of a group needs from the budgets that all clients share. A
    /// transaction needs the keys that it may visit, and the memory for its response.
    ///
    /// Returns the write's permits, or `None` if no write is left or the write would have to wait
    /// for a budget. [`CallPermits`] is itself an `Option`, so `Some(None)` means that the write
    /// may be proposed and holds no permits.
    ///
    /// `position` is the number of writes already chosen for this part. It decides when the next
    /// keys are prefetched.
    fn reserve_for_next(
        &mut self,
        group: &WriteGroup,
        template: &mut ServiceCall,
        position: usize,
        now_ms: u64,
    ) -> Option<CallPermits> {
        let write = group.writes.front()?;
        // Only transactions need permits.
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

/// Methods that return the results of grouped writes to their workers.
impl ClientService {
    /// If the applied write `id` is from a group, buffers its result for `send_results` and returns
    /// `None`.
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
            let part_template = &mut *write.part_template.borrow_mut();
            self.recorder.record_wait(part_template, now_ms);
            self.recorder.is_counting() || is_slow(part_template.trace.times, limits)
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
                self.open_call_for_proposed(id, write);
                return Some(applied);
            }
        };

        self.writes[write.ticket.lane].finish_applied(write.ticket, now_ms);
        self.pending_writes -= 1;

        self.groups.results.resize_with(self.layout.executors, Vec::new);
        let results = &mut self.groups.results[usize::from(id.executor)];
        // The results of the other writes of this part arrive next, so allocate space for all at
        // once. Each of those writes holds a reference to `part_template`, so the reference count
        // is their number.
        results.reserve(Rc::strong_count(&write.part_template));
        results.push(WriteResult { id, envelope: write.envelope, revision, effect });
        None
    }

    /// Sends the buffered results, in one message for each worker.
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

/// Methods that turn grouped writes into ordinary calls.
impl ClientService {
    /// If the write `id` belongs to a group, and so has no call of its own, creates one, so that
    /// the write can fail, time out or be cancelled. If the group is not proposed yet, all its
    /// writes get calls.
    pub(super) fn ungroup(&mut self, id: CallId, now_ms: u64) {
        if let Some(write) = self.groups.proposed.take(id) {
            self.open_call_for_proposed(id, write);
        } else if let Some(&(group, _)) = self.groups.tickets.get(id) {
            let waiting = self.groups.waiting.remove(&group).expect("its group waits");
            self.dissolve(group, waiting, now_ms);
        }
    }

    /// Creates an ordinary call for a grouped write that is already proposed, and returns at once.
    /// The call starts in the state of waiting for its commit.
    fn open_call_for_proposed(
        &mut self,
        id: CallId,
        ProposedWrite { part_template, envelope, ticket, permits }: ProposedWrite,
    ) {
        let mut call = self.call_from_template(&part_template.borrow(), envelope, ticket);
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

    /// Creates the ordinary call for a grouped write. The awaited event, the waiting times and the
    /// authenticated user are copied from `template`, which is that of its group or its part.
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
