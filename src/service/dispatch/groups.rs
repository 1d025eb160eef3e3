//! Admits a worker's group of writes (`shards/writes.rs`) without opening a call for each write.
//!
//! ```text
//!   group ── checks ──> waits in its lane ── one part at a time ──> replica ── results ──> worker
//!              │               │                                       │
//!              └───────────────┴──── anything unusual ─────────────────┴──> ordinary calls
//! ```
//!
//! This module handles only the fast path. The writes become ordinary calls, in the state that they have reached, at a rejection, a failure, a cancellation, a near deadline, a large response or a call that must be recorded. So the rules for those cases are implemented only once. A waiting write keeps its position in the lane. A write that is already in the replica becomes a call that awaits its commit, and is submitted again only if that call retries.
//!
//! The *template* is the call that the group's first write would have. It is not in the table of open calls. It holds the result of the caller's checks and the waiting times, which are copied if the writes become ordinary calls.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use super::records::is_slow;
use super::writes::Queued;
use super::{Action, Service};
use crate::service::admission::writes::Ticket;
use crate::service::call::{Call, Envelope, Wait, patience_ms};
use crate::service::call_id::CallId;
use crate::service::context::{Context, Permits, Progress};
use crate::service::guard;
use crate::service::handlers::txn_admission;
use crate::service::record::Times;
use crate::service::shards::mesh::Message;
use crate::service::shards::writes::{SmallWrite, WriteGroup, WriteResult, WriteResults};
use crate::service::slots::Slots;
use crate::store::{Applied, Effect, PREFETCH_KEYS};
use crate::types::{UserId, response_bytes};

/// The maximum size of the part of a group that is proposed at once. Before the next part, other clients are served and the memory is checked again.
const MAX_PART_BYTES: usize = 16 << 10;

/// The writes that are handled in groups, and therefore have no call of their own.
#[derive(Default)]
pub(super) struct Groups {
    /// The groups that wait for admission. The id of a group is that of its last write.
    waiting: BTreeMap<CallId, Waiting>,
    /// The total size of the commands in the waiting groups.
    waiting_bytes: usize,
    /// For each waiting write, the id of its group and its own ticket. The ticket keeps its position in the lane if it becomes an ordinary call.
    places: Slots<(CallId, Ticket)>,
    proposed: Slots<Proposed>,
    /// The results that are not sent yet, by worker.
    results: Vec<Vec<WriteResult>>,
}

/// A group whose caller and permissions have been checked, with the template for its calls.
struct Checked {
    group: Box<WriteGroup>,
    model: Call,
}

/// A group that waits in its lane for admission.
struct Waiting {
    checked: Box<Checked>,
    /// The group's position in the lane, just before the positions of its writes.
    ticket: Ticket,
    /// The earliest time at which one of the group's writes may time out.
    timer_ms: u64,
}

/// A grouped write that was passed to the replica and waits for its commit.
struct Proposed {
    /// The template call that is shared by the writes that were admitted together.
    part: Rc<RefCell<Call>>,
    envelope: Arc<Envelope>,
    ticket: Ticket,
    permits: Permits,
}

/// Admission: passes the writes of a worker to the replica.
impl Service {
    /// Handles a group from a worker: proposes as much as the replica admits, and queues the rest or turns it into ordinary calls.
    pub(super) fn open_group(&mut self, group: Box<WriteGroup>, now_ms: u64) {
        debug_assert!(group.writes.len() >= 2, "a worker sends a lone write as an ordinary call");

        let model = Call::new(Arc::clone(&group.writes[0].envelope), &self.shared.limits, now_ms);
        let mut checked = Checked { group, model };
        let lane = checked.group.lane;

        let mut is_usual = self.check_group(&mut checked, now_ms);
        while is_usual && !self.writes[lane].has_waiting() && self.has_room_in(lane, now_ms) {
            is_usual = self.propose_part(&mut checked, now_ms);
            if checked.group.writes.is_empty() {
                return;
            }
        }

        // A group holds an encoded copy of its requests that no budget counts, so the total size of waiting groups is limited.
        let waiting_bytes = self.groups.waiting_bytes + checked.group.len_bytes();
        if is_usual && waiting_bytes <= self.shared.limits.waiting_group_bytes {
            return self.queue_group(Box::new(checked), now_ms);
        }

        for write in checked.group.writes {
            self.open(write.id, write.envelope, now_ms);
        }
    }

    /// Admits the next part of a waiting group that has reached the front of its lane.
    pub(super) fn continue_group(&mut self, id: CallId, now_ms: u64) {
        let mut waiting = self.groups.waiting.remove(&id).expect("a queued group waits");
        let model = &mut waiting.checked.model;
        model.trace.times.backpressure = Some(self.writes[waiting.ticket.lane].reason);

        if self.propose_part(&mut waiting.checked, now_ms)
            && !waiting.checked.group.writes.is_empty()
        {
            self.groups.waiting.insert(id, waiting);
        } else {
            self.dissolve(id, waiting, now_ms);
        }
    }

    /// Returns whether the group can take the fast path: every write passes the checks that precede its handler, and none needs a record.
    fn check_group(&mut self, Checked { group, model }: &mut Checked, now_ms: u64) -> bool {
        let Envelope { head, request, .. } = &*model.envelope;
        if self.shared.limits.audits
            || self.recorder.is_counting()
            || self.refusal(head, request.method(), now_ms).is_some()
        {
            return false;
        }

        let cx = &mut self.context(group.writes[0].id, &mut model.progress, now_ms);
        if guard::admit(request, head, false, cx).is_err() {
            return false;
        }

        // A member that has not caught up lets some writes through without checking them. Such writes must become ordinary calls.
        let is_sure = cx.progress.caller.checked.is_some();
        let requests = group.writes.iter().map(|write| &write.envelope.request);
        is_sure && cx.rights().is_ok_and(|rights| guard::permits_all(requests, rights))
    }

    /// Puts a group into its lane, with a timer for the earliest deadline of its writes.
    fn queue_group(&mut self, mut checked: Box<Checked>, now_ms: u64) {
        let Checked { group, model } = &mut *checked;
        self.recorder.end_wait(model, now_ms);
        model.wait = Wait::Admission;

        let id = group.writes.back().expect("a write is left").id;
        debug_assert!(!self.groups.waiting.contains_key(&id), "a group is queued only once");
        let queue = &mut self.writes[group.lane];
        let ticket = queue.ticket(group.writes[0].len_bytes);
        queue.push(model.progress.client, ticket, Queued::Group(id), now_ms);
        for write in &group.writes {
            self.groups.places.insert(write.id, (id, queue.ticket(write.len_bytes)));
        }

        self.pending_writes += group.writes.len();
        self.groups.waiting_bytes += group.len_bytes();

        let limits = &self.shared.limits;
        let timer_ms = now_ms + patience_ms(group.timeout_ms, limits).min(limits.max_wait_ms);
        self.timers.insert((timer_ms, id));
        self.groups.waiting.insert(id, Waiting { checked, ticket, timer_ms });
    }

    /// Proposes as many of a group's first writes as the lane has capacity for. Returns false if no write could be proposed, and the rest must become ordinary calls.
    fn propose_part(&mut self, Checked { group, model }: &mut Checked, now_ms: u64) -> bool {
        let lane = group.lane;
        if !self.replica.takes_any_write(now_ms)
            || self.is_too_late(lane, model, group.timeout_ms, group.request_ms, now_ms)
        {
            return false;
        }

        let share_bytes = self.replica.share_bytes(lane.kind(), now_ms);
        let room_bytes = share_bytes.saturating_sub(self.writes[lane].pending_bytes());
        let max_bytes = room_bytes.clamp(1, MAX_PART_BYTES);

        let user = model.progress.caller.user.ok().filter(|user| *user != UserId::NOBODY);
        let user_bytes = user.map_or(0, |user| size_of_val(&user));
        let part = Rc::new(RefCell::new(self.begin_commit(model, group.request_ms, now_ms)));
        let ticket = self.writes[lane].ticket(0);

        let mut ids = Vec::with_capacity(group.writes.len());
        let mut len_bytes = 0;
        while len_bytes + ids.len() * user_bytes < max_bytes
            && let Some(permits) = self.reserve_for_next(group, model, ids.len(), now_ms)
        {
            let write = group.writes.pop_front().expect("it has its budgets");
            len_bytes += write.len_bytes;
            ids.push(write.id);

            if self.groups.places.take(write.id).is_none() {
                self.pending_writes += 1;
            }
            let ticket = ticket.with_bytes(write.len_bytes + user_bytes);
            let proposed =
                Proposed { part: Rc::clone(&part), envelope: write.envelope, ticket, permits };
            self.groups.proposed.insert(write.id, proposed);
        }
        if ids.is_empty() {
            return false;
        }

        let ticket = ticket.with_bytes(len_bytes + ids.len() * user_bytes);
        self.writes[lane].admit(model.progress.client, ticket, now_ms);
        self.replica.request_group(ids, user, group.take_commands(len_bytes), now_ms);
        true
    }

    /// Returns the template call for a part of a group that is being proposed.
    fn begin_commit(&self, model: &mut Call, request_ms: u32, now_ms: u64) -> Call {
        self.recorder.end_wait(model, now_ms);

        let mut part = model.beside(Arc::clone(&model.envelope), &self.shared.limits);
        part.progress.caller = model.progress.caller;
        part.wait = Wait::Commit;
        part.trace.times = Times { request_ms, ..part.trace.times };
        part
    }

    /// Reserves the budgets for the next write of a group. Returns `None` if no write is left, or if it would have to wait for a budget. `position` is the index of the write in the current part.
    fn reserve_for_next(
        &mut self,
        group: &WriteGroup,
        model: &mut Call,
        position: usize,
        now_ms: u64,
    ) -> Option<Permits> {
        let write = group.writes.front()?;
        let Some(txn) = write.txn() else { return Some(None) };

        if position.is_multiple_of(PREFETCH_KEYS) {
            let txns = group.writes.iter().take(PREFETCH_KEYS).filter_map(SmallWrite::txn);
            self.replica.store().prefetch_reads(txns.filter_map(txn_admission::likely_key));
        }

        let admitted =
            txn_admission::admit(txn, &mut self.context(write.id, &mut model.progress, now_ms));
        let permits = model.progress.permits.take();
        admitted.ok().map(|()| permits)
    }

    fn context<'a>(
        &'a mut self,
        id: CallId,
        progress: &'a mut Progress,
        now_ms: u64,
    ) -> Context<'a> {
        let Service { replica, watchers, shared, .. } = self;
        Context { replica, watchers, shared, id, progress, has_turn: false, now_ms }
    }
}

/// Completion: passes the results of the replica back to the workers.
impl Service {
    /// Keeps the result of a grouped write to send it to its worker, and returns `None`. If the write is not grouped or cannot stay on the fast path, returns the result for its ordinary call.
    pub(super) fn keep_for_worker(
        &mut self,
        id: CallId,
        applied: Applied,
        now_ms: u64,
    ) -> Option<Applied> {
        let Some(write) = self.groups.proposed.take(id) else { return Some(applied) };
        let limits = &self.shared.limits;

        let is_recorded = {
            let part = &mut *write.part.borrow_mut();
            self.recorder.end_wait(part, now_ms);
            self.recorder.is_counting() || is_slow(part.trace.times, limits)
        };
        let is_small = |effect: &Effect| match effect {
            Effect::Txn(response) => response_bytes(response) <= limits.small_response_bytes,
            _ => true,
        };
        let (revision, effect) = match applied {
            Applied { revision, result: Ok(effect) } if !is_recorded && is_small(&effect) => {
                (revision, effect)
            }
            _ => {
                self.await_commit(id, write);
                return Some(applied);
            }
        };

        self.writes[write.ticket.lane].finish(write.ticket, true, now_ms);
        self.pending_writes -= 1;

        self.groups.results.resize_with(self.layout.executors, Vec::new);
        let results = &mut self.groups.results[usize::from(id.executor)];
        // Reserve space for the results of the other writes in the same part, which follow this one.
        results.reserve(Rc::strong_count(&write.part));
        results.push(WriteResult { id, envelope: write.envelope, revision, effect });
        None
    }

    /// Sends each worker the results that were kept for it.
    pub(super) fn send_results(&mut self) {
        for (worker, results) in self.groups.results.iter_mut().enumerate() {
            if !results.is_empty() {
                self.actions.push_back(Action::Grouped(results.len()));

                let header = self.replica.header();
                let results = std::mem::take(results);
                let message = Message::Written(WriteResults { header, results });
                self.actions.push_back(Action::Send(worker, message));
            }
        }
    }
}

/// Fallback: turns grouped writes into ordinary calls.
impl Service {
    /// Opens an ordinary call for `id` if it is a grouped write. If its group is still waiting, all writes of that group get calls.
    pub(super) fn ungroup(&mut self, id: CallId, now_ms: u64) {
        if let Some(write) = self.groups.proposed.take(id) {
            self.await_commit(id, write);
        } else if let Some(&(group, _)) = self.groups.places.peek(id) {
            let waiting = self.groups.waiting.remove(&group).expect("its group waits");
            self.dissolve(group, waiting, now_ms);
        }
    }

    /// Opens a call for a grouped write that is already in the replica. The call waits for the commit.
    fn await_commit(&mut self, id: CallId, Proposed { part, envelope, ticket, permits }: Proposed) {
        let mut call = self.call_beside(&part.borrow(), envelope, ticket);
        call.progress.is_in_doubt = true;
        call.progress.permits = permits;
        self.calls.insert(id, call);
    }

    /// Removes a group from its lane, and opens a call for each of its remaining writes.
    fn dissolve(&mut self, id: CallId, waiting: Waiting, now_ms: u64) {
        let Checked { group, model } = *waiting.checked;
        self.timers.remove(&(waiting.timer_ms, id));
        self.groups.waiting_bytes -= group.len_bytes();

        for write in group.writes {
            let (_, ticket) = self.groups.places.take(write.id).expect("the write waits");
            let call = self.call_beside(&model, write.envelope, ticket);
            self.calls.insert(write.id, call);
            self.run(write.id, false, now_ms);
        }

        // Remove the group only after its writes are queued. Otherwise the client would lose its position in the fair order, and the lane's queue would seem new.
        self.writes[waiting.ticket.lane].remove(model.progress.client, waiting.ticket);
    }

    /// Returns an ordinary call for a grouped write, with the wait, times and checks of `model`.
    fn call_beside(&self, model: &Call, envelope: Arc<Envelope>, ticket: Ticket) -> Call {
        let mut call = model.beside(envelope, &self.shared.limits);
        call.ticket = Some(ticket);

        // The permissions of every write in a group were checked, so the call need not repeat that. This differs from a batch of gets.
        call.progress.caller = model.progress.caller;
        call
    }
}
