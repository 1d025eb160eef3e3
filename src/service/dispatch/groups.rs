//! Admits a worker's group of writes (`shards/writes.rs`) without a call for each.
//!
//! ```text
//!   group ── checks ──> waits in its lane ── a part in each turn ──> replica ── results ──> worker
//!              │               │                                       │
//!              └───────────────┴──── anything unusual ─────────────────┴──> ordinary calls
//! ```
//!
//! This module decides only that nothing is unusual. At a refusal, a failure, a cancellation, a near deadline, a large
//! response or a call that must be recorded, the writes become ordinary calls in the state that they have reached.
//! So each of those rules stands once. A waiting write keeps its place in the lane. One that is in the replica
//! becomes a call that awaits its commit, and only that call's retries submit it again.
//!
//! The *model* is the call that the first write would have. It is in no slot. It has the caller's checks and the
//! times of the waits, from which the calls of all writes are made if they are needed.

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

/// The size at which a part ends. The next one needs another turn of its client, and another check of the memory.
const MAX_PART_BYTES: usize = 16 << 10;

/// The writes that have no call.
#[derive(Default)]
pub(super) struct Groups {
    /// The groups in the lanes, by the id of their last write.
    waiting: BTreeMap<CallId, Waiting>,
    /// The size of their commands.
    waiting_bytes: usize,
    /// The id of the group of each waiting write, and the write's own place in the lane.
    places: Slots<(CallId, Ticket)>,
    proposed: Slots<Proposed>,
    /// The results that are not sent yet, by worker.
    results: Vec<Vec<WriteResult>>,
}

/// A group that has passed its checks.
struct Checked {
    group: Box<WriteGroup>,
    model: Call,
}

/// A group in its lane.
struct Waiting {
    checked: Box<Checked>,
    /// Its place, which is just before those of its writes.
    ticket: Ticket,
    /// The time at which the first of its writes may have to give up.
    timer_ms: u64,
}

/// A write that is in the replica.
struct Proposed {
    /// The model of the writes that were admitted together.
    part: Rc<RefCell<Call>>,
    envelope: Arc<Envelope>,
    ticket: Ticket,
    permits: Permits,
}

/// From the worker to the replica.
impl Service {
    pub(super) fn open_group(&mut self, group: Box<WriteGroup>, now_ms: u64) {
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

        // No budget counts the encoded copy of a request, so only a few may wait.
        let waiting_bytes = self.groups.waiting_bytes + checked.group.len_bytes();
        if is_usual && waiting_bytes <= self.shared.limits.waiting_group_bytes {
            return self.queue_group(Box::new(checked), now_ms);
        }
        for write in checked.group.writes {
            self.open(write.id, write.envelope, now_ms);
        }
    }

    /// Admits the next part of a waiting group, whose turn has come.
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

    /// Returns whether each write would pass the checks before its handler, and needs no record.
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

        // A member that has not caught up passes some writes without knowing the users.
        let is_sure = cx.progress.caller.checked.is_some();
        let requests = group.writes.iter().map(|write| &write.envelope.request);
        is_sure && cx.rights().is_ok_and(|rights| guard::permits_all(requests, rights))
    }

    fn queue_group(&mut self, mut checked: Box<Checked>, now_ms: u64) {
        let Checked { group, model } = &mut *checked;
        self.recorder.end_wait(model, now_ms);
        model.wait = Wait::Admission;

        let id = group.writes.back().expect("a write is left").id;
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

    /// Passes on the first writes of a group, as far as the lane has room. Returns false if there are none that
    /// need no call.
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

    /// Returns the model of a part that is proposed now.
    fn begin_commit(&self, model: &mut Call, request_ms: u32, now_ms: u64) -> Call {
        self.recorder.end_wait(model, now_ms);

        let mut part = model.beside(Arc::clone(&model.envelope), &self.shared.limits);
        part.progress.caller = model.progress.caller;
        part.wait = Wait::Commit;
        part.trace.times = Times { request_ms, ..part.trace.times };
        part
    }

    /// Returns the budgets for the next write of a group, unless there is none, or it would have to wait for them.
    /// `position` is its number in the part.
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

/// From the replica to the worker.
impl Service {
    /// Keeps the result of a grouped write for its worker. Returns the result of any other write, which then
    /// has a call.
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
        // The other writes of its part follow.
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

/// From a group to ordinary calls.
impl Service {
    /// Gives a write a call, if it is in a group. While it waits, the other writes of its group get calls too.
    pub(super) fn ungroup(&mut self, id: CallId, now_ms: u64) {
        if let Some(write) = self.groups.proposed.take(id) {
            self.await_commit(id, write);
        } else if let Some(&(group, _)) = self.groups.places.peek(id) {
            let waiting = self.groups.waiting.remove(&group).expect("its group waits");
            self.dissolve(group, waiting, now_ms);
        }
    }

    /// Opens the call of a write that is in the replica.
    fn await_commit(&mut self, id: CallId, Proposed { part, envelope, ticket, permits }: Proposed) {
        let mut call = self.call_beside(&part.borrow(), envelope, ticket);
        call.progress.is_in_doubt = true;
        call.progress.permits = permits;
        self.calls.insert(id, call);
    }

    /// Takes a group out of its lane, and opens calls for the writes that it has left.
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

        // The group leaves last, so that its client keeps its turn, and the queue its age.
        self.writes[waiting.ticket.lane].remove(model.progress.client, waiting.ticket);
    }

    /// Returns the call of a write that has waited along with `model`.
    fn call_beside(&self, model: &Call, envelope: Arc<Envelope>, ticket: Ticket) -> Call {
        let mut call = model.beside(envelope, &self.shared.limits);
        call.ticket = Some(ticket);

        // Unlike the gets of a batch, each write of a group was checked.
        call.progress.caller = model.progress.caller;
        call
    }
}
