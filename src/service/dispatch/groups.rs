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

/// The maximum size of the part of a group that is proposed at once. Before the next part, other
/// clients are served and the memory is checked again.
const MAX_PART_BYTES: usize = 16 << 10;

/// The writes that are handled in groups, and therefore have no call of their own.
#[derive(Default)]
pub(super) struct GroupedWrites {
    /// The groups that wait for admission. The id of a group is that of its last write.
    waiting: BTreeMap<CallId, WaitingGroup>,
    /// The total size of the commands in the waiting groups.
    waiting_bytes: usize,
    /// For each waiting write, the id of its group and a ticket of its own. With that ticket the
    /// write keeps its position in the queue if it becomes an ordinary call.
    tickets: CallSlots<(CallId, WriteTicket)>,
    /// The writes that were passed to the replica, and wait for their commit.
    proposed: CallSlots<ProposedWrite>,
    /// The results that are not sent yet, by worker.
    results: Vec<Vec<WriteResult>>,
}

/// A group of writes that is checked as a whole, and the template: the call from which its writes
/// get their state if they become ordinary calls.
struct CheckedGroup {
    group: Box<WriteGroup>,
    template: ServiceCall,
}

/// A group that waits in its lane (the queue for its kind of write) until the replica has capacity.
struct WaitingGroup {
    checked: Box<CheckedGroup>,
    /// The group's position in the queue, just before the positions that are reserved for its
    /// writes.
    ticket: WriteTicket,
    /// The earliest time at which one of the group's writes may time out.
    timer_ms: u64,
}

/// A grouped write that was passed to the replica and waits for its commit.
struct ProposedWrite {
    /// The call from which this write gets its state if it becomes an ordinary call. All writes
    /// that were proposed together share it.
    part: Rc<RefCell<ServiceCall>>,
    envelope: Arc<CallEnvelope>,
    ticket: WriteTicket,
    permits: CallPermits,
}

/// Admission: passes the writes of a worker to the replica.
impl ClientService {
    /// Handles a group from a worker: proposes as much as the replica admits, and queues the rest
    /// or turns it into ordinary calls.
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

    /// Proposes the next writes of a waiting group that has reached the front of its queue. If none
    /// can be proposed, turns them into ordinary calls.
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

    /// Returns whether the group can take the fast path: every write passes the checks that precede
    /// its handler, and none must be recorded for the audit log or `mokv top`.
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

        // A member that has not caught up lets some writes pass without checking the caller, and
        // leaves `checked_version` unset. Such writes must become ordinary calls.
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

    /// Proposes as many of a group's first writes as the replica has capacity for. Returns false if
    /// no write could be proposed, and the rest must become ordinary calls.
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

            // A write that has waited in the queue already counts as pending.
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

    /// Returns a copy of `template` that waits for a commit. The writes that are now proposed
    /// together share it.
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

    /// Reserves the budgets for the next write of a group. Returns `None` if no write is left, or
    /// if it would have to wait for a budget. Only transactions need budgets, so other writes get
    /// `Some(None)`.
    ///
    /// `position` is the number of writes that are already in the part that is being proposed.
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

/// Completion: passes the results of the replica back to the workers.
impl ClientService {
    /// Keeps the result of a grouped write for the worker that has its connection, and returns
    /// `None`.
    ///
    /// Returns the result instead if an ordinary call must handle it. That is the case if the write
    /// is not grouped, has failed, has a large response, or must be recorded for a log or
    /// `mokv top`.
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
        // Reserve space for the results of all writes that were proposed with this one, which
        // arrive next. Each of those writes holds a reference to `part`.
        results.reserve(Rc::strong_count(&write.part));
        results.push(WriteResult { id, envelope: write.envelope, revision, effect });
        None
    }

    /// Sends each worker the results that were kept for it.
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

/// Fallback: turns grouped writes into ordinary calls.
impl ClientService {
    /// Opens an ordinary call for `id` if it is a grouped write. If its group is still waiting, all
    /// writes of that group get calls.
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

    /// Removes a waiting group from its queue, and runs each of its remaining writes as an ordinary
    /// call.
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

        // The calls above have queued their writes again, and only now may the group leave the
        // queue. If it left first, its client could be without a queued write for a moment, and
        // would lose its turn among the clients. The queue could also become empty, which resets
        // its age. An old queue is the sign of overload, so writes that will miss their deadlines
        // would then be admitted instead of rejected.
        self.writes[waiting.ticket.lane].remove(template.state.client, waiting.ticket);
    }

    /// Returns an ordinary call for a grouped write, with the wait, times and checks of `template`.
    fn call_from_template(
        &self,
        template: &ServiceCall,
        envelope: Arc<CallEnvelope>,
        ticket: WriteTicket,
    ) -> ServiceCall {
        let mut call = template.new_sibling(envelope, &self.shared.limits);
        call.ticket = Some(ticket);

        // `new_sibling` marks the caller as unchecked. Undo that, because `check_group` has checked
        // the permissions of every write in the group. (A batch of gets differs: only its first key
        // is checked.)
        call.state.caller = template.state.caller;
        call
    }
}
