//! Handles `etcdserverpb.Watch`.
//!
//! One call is a *stream* with any number of watches. A *watcher* is the state of one watch. It is
//! *parked* in an index while it has nothing to read. A single *scan* follows the store's events,
//! and *wakes* the watchers that want them (`watchers.rs`). A woken watcher is *ready* until it has
//! read its events.
//!
//! A stream runs in *time slices*: bounded amounts of work, between which other calls run. In each,
//! it handles its client's requests (`requests.rs`), and its ready watchers read their events
//! (`events.rs`) up to the stream's *horizon*. The horizon is the last revision that the scan has
//! processed. It stays fixed while a progress request is pending, so that the progress response
//! names a revision that all watchers have reached and none has passed.
//!
//! A busy stream may be *offloaded*: handed to the *worker* (another executor) that has its
//! connection, which then sends its events (`offload.rs`). A stream *drains* when it sends its last
//! responses before this member ends it (`drain.rs`).

mod compacted;
mod drain;
mod events;
mod permissions;
mod requests;
mod resuming;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchRequest, WatchResponse};
use crate::service::admission::budget::BudgetPermit;
use crate::service::call_id::SERVICE_EXECUTOR;
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::service::offload::OffloadedWatchers;
use crate::service::response::{EncodeResponse, ResponseBatch, WatchChunk};
use crate::service::watchers::{WatchState, WatcherSlot};
use crate::store::{EventFilter, ResumeCheck, StoreEvents, WorkBudget};
use crate::types::{Revision, StoreFormat};
use drain::WatchDrain;
use events::LargeRevision;

/// The watch id in a response that does not belong to a single watch.
const NO_WATCH: i64 = -1;
/// The memory of a watcher, not counting its key and range end.
const WATCHER_BYTES: usize = 192;
/// An upper bound for the size of a watch response without its events.
pub(crate) const RESPONSE_OVERHEAD_BYTES: usize = 64;
/// A revision that no store reaches. A watch whose start revision is not in the store gets this as
/// its next revision, so that it receives no events until it is either allowed to continue or ended
/// as compacted.
const NEVER: Revision = Revision(i64::MAX as u64);

pub(crate) fn watch(
    _: &WatchRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<WatchRequest, ResponseBatch<WatchChunk>>> {
    cx.wait_until_caught_up()?;
    if cx.replica.store().format() == StoreFormat::FIRST {
        return Err(Error::NotUpgraded.into());
    }
    Ok(HandlerReply::Stream(Box::new(WatchStream {
        requests: VecDeque::new(),
        slots: BTreeMap::new(),
        next_id: 0,
        compacted_ids: BTreeSet::new(),
        peak_watch_count: 0,
        future_starts: BTreeSet::new(),
        resume_checks: BTreeMap::new(),
        expiring: BTreeSet::new(),
        expire_at_ms: 0,
        memory: memory_permit(cx),
        ready: VecDeque::new(),
        horizon: Revision(0),
        progress_requested_at: None,
        notify_at_ms: cx.now_ms.saturating_add(cx.shared.limits.progress_interval_ms),
        notifying_from: None,
        large: None,
        gathered_bytes: 0,
        sent_response_count: 0,
        auth_version: cx.replica.store().auth().version(),
        checking_from: None,
        has_revoked: false,
        initial_compacted: cx.replica.store().compacted(),
        drain: None,
        pending: ResponseBatch(Vec::new()),
    })))
}

/// The state of one `Watch` call, which carries any number of watches.
struct WatchStream {
    requests: VecDeque<RequestUnion>,
    /// The watcher of each open watch, by watch id.
    slots: BTreeMap<i64, WatcherSlot>,
    next_id: i64,
    /// The ids of the watches that have ended as compacted, and that the client has not cancelled.
    compacted_ids: BTreeSet<i64>,
    /// The highest number of watches that the stream has had at once. It limits how many
    /// `compacted_ids` are remembered.
    peak_watch_count: usize,
    /// The start revision and id of each watch that was created for a future revision. No progress
    /// response is sent until the stream has reached all these revisions, because the client would
    /// otherwise resume such a watch before its start.
    future_starts: BTreeSet<(Revision, i64)>,
    /// The watchers that start at a compacted revision, each with the running check of whether the
    /// compacted revisions had an event for it. If they had none, the watch can continue. Each of
    /// these watchers stays scheduled to read, which advances its check.
    resume_checks: BTreeMap<WatcherSlot, ResumeCheck>,
    /// The ids of the watches whose start revision is not in the store. They are ended as compacted
    /// only at `expire_at_ms`, which slows down clients that retry at once.
    expiring: BTreeSet<i64>,
    expire_at_ms: u64,
    /// The stream's share of the memory budget for the state of watches.
    memory: BudgetPermit,
    /// The watchers that may have unsent events. They read in round-robin order, so that one busy
    /// watch cannot starve the others of its stream.
    ready: VecDeque<WatcherSlot>,
    /// The last revision whose events the watchers of this stream may send. It normally follows the
    /// store. It stays fixed during a progress request, so that the response can name a revision
    /// that all watchers have reached and none has passed.
    horizon: Revision,
    /// The store's revision when a pending progress request arrived. Later requests wait until it
    /// has its response.
    progress_requested_at: Option<Revision>,
    /// The time at which the next round of periodic progress notifications begins.
    notify_at_ms: u64,
    /// During a round of periodic progress notifications, the id of the next watch to visit.
    notifying_from: Option<i64>,
    /// The progress of a revision that has too many events to read in one step, and is sent in
    /// chunks. While this is set, the stream sends nothing else.
    large: Option<Box<LargeRevision>>,
    /// The memory to reserve while a large revision is sent in chunks to a JSON client. The HTTP
    /// transport must buffer all chunks to convert the message as a whole. It is 0 for gRPC, which
    /// sends each chunk at once.
    gathered_bytes: usize,
    /// The number of responses since the stream began or was last handed to its connection's
    /// thread. It shows whether the stream sends enough events to make that handover worthwhile.
    sent_response_count: usize,
    /// The version of the users and roles that the watches are checked against.
    auth_version: u64,
    /// After a change of users or roles, the id of the next watch whose permission must be checked.
    /// Until all are checked, each watch is also checked before it reads events.
    checking_from: Option<i64>,
    /// True if a watch was just cancelled because it lost its permission. For etcd's Go client,
    /// which hides the reason of such a cancellation, `next` may then end the whole stream.
    has_revoked: bool,
    /// The store's compacted revision when the stream began. After a later compaction, the client
    /// may fail to resume an idle watch on a new stream. So a revoked permission then cancels only
    /// its own watch, and does not end the stream.
    initial_compacted: Revision,
    drain: Option<Box<WatchDrain>>,
    /// The next responses to send. They stay here while the call waits for their memory budget.
    pending: ResponseBatch<WatchChunk>,
}

impl CallStream<WatchRequest, ResponseBatch<WatchChunk>> for WatchStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<ResponseBatch<WatchChunk>>> {
        if self.pending.0.is_empty() {
            // The client has taken the previous response, so release its memory, unless a JSON
            // transport is still gathering the chunks of one message.
            if self.large.is_none() || self.gathered_bytes == 0 {
                self.gathered_bytes = 0;
                cx.release(BudgetKind::EventBytes);
            }
            cx.wait_until_caught_up()?;
            self.resume_after_offload(cx);
            self.run_slice(cx)?;

            // When a watch is cancelled because it lost its permission, etcd's Go client does not
            // tell its program the reason. So end that client's whole stream instead. It then
            // recreates all its watches, and does report the reason for the one that is rejected.
            // Do this only if no other watch could fail to resume because of a compaction.
            let has_revoked = std::mem::take(&mut self.has_revoked);
            if has_revoked
                && cx.state.drops_cancel_reasons
                && (self.slots.is_empty()
                    || cx.replica.store().compacted() == self.initial_compacted)
            {
                return Err(Error::WatchRevoked.into());
            }
        }

        if !self.pending.0.is_empty() {
            let bytes = self.pending.len_bytes();
            if cx.state.copies_values {
                cx.reserve(BudgetKind::EventBytes, bytes.max(self.gathered_bytes))?;
            } else if bytes > cx.shared.limits.small_response_bytes {
                // Charge the copied bytes without waiting. That is safe because `run_slice`
                // produces only what fits the budget, or else a small response.
                cx.state
                    .permit(BudgetKind::EventBytes, cx.shared)
                    .charge(bytes - self.pending.shared_bytes());
            }
            cx.watchers.sent_events +=
                self.pending.0.iter().map(|part| part.events.len() as u64).sum::<u64>();
            self.sent_response_count += self.pending.0.len();
            return Ok(StreamStep::More(ResponseBatch(std::mem::take(&mut self.pending.0))));
        }

        if let Some(cause) = self.drain_result() {
            return Err(cause.clone().into());
        }

        let is_idle = self.requests.is_empty()
            && self.drain.is_none()
            && self.ready.is_empty()
            && self.progress_requested_at.is_none()
            && self.notifying_from.or(self.checking_from).is_none()
            && !cx.watchers.has_woken(cx.id);
        Err(if is_idle { self.wait_or_offload(cx) } else { Suspend::Yield })
    }

    fn accepts_messages(&self) -> bool {
        self.requests.is_empty()
    }

    /// Queues the client's requests. The watches stay open after the client has finished sending.
    fn receive(&mut self, messages: Vec<WatchRequest>) {
        self.requests = messages.into_iter().filter_map(|message| message.request_union).collect();
    }

    fn begin_drain(&mut self, cause: &Error, cx: &HandlerContext<'_>) -> bool {
        self.start_drain(cause, cx)
    }

    fn free_some(&mut self, max_items: usize, cx: &mut HandlerContext<'_>) -> bool {
        self.ready.extend(cx.watchers.take_woken(cx.id));
        for _ in 0..max_items {
            // Remove the watchers in `ready` first, because that queue would otherwise keep
            // dangling slots. The watchers that then remain in `slots` are in no queue.
            let Some(slot) = self.ready.pop_front().or(self.slots.values().next().copied()) else {
                return true;
            };
            let WatchState { id, is_cancelled, .. } = cx.watchers[slot].state;
            if !is_cancelled {
                self.slots.remove(&id);
            }
            cx.watchers.remove(slot);
        }
        false
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        cx.shared.offloaded.borrow_mut().take(cx.id);
    }
}

impl WatchStream {
    /// Returns the wait for a stream that has sent all its events. A stream that has sent many
    /// responses is handed to the thread that has its connection, which then sends its events and
    /// so relieves the store's thread.
    ///
    /// That handover visits every watcher, so it pays off only if many events follow. Creating a
    /// watch already sends one response, so the stream must have sent more responses than it has
    /// watches.
    fn wait_or_offload(&mut self, cx: &mut HandlerContext<'_>) -> Suspend {
        if !self.expiring.is_empty() {
            return Suspend::WaitForEvent(Some(self.notify_at_ms.min(self.expire_at_ms)));
        }

        let is_worthwhile = (1..=cx.shared.limits.keys_per_slice).contains(&self.slots.len())
            && self.sent_response_count > self.slots.len();
        if !is_worthwhile
            || cx.state.copies_values
            || usize::from(cx.id.executor) == SERVICE_EXECUTOR
        {
            return Suspend::WaitForEvent(Some(self.notify_at_ms));
        }

        self.sent_response_count = 0;
        let offload = |(id, slot): (&i64, &WatcherSlot)| {
            (*id, cx.watchers[*slot].filter.clone(), cx.watchers.offload(*slot))
        };
        Suspend::OffloadToWorker(
            OffloadedWatchers(self.slots.iter().map(offload).collect()),
            self.notify_at_ms,
        )
    }

    /// If another executor has sent this stream's events and has just returned the stream, advances
    /// each watcher to where that executor stopped.
    fn resume_after_offload(&self, cx: &mut HandlerContext<'_>) {
        let Some(returned) = cx.shared.offloaded.borrow_mut().take(cx.id) else { return };
        for (&slot, (next, last_sent)) in self.slots.values().zip(returned.watchers) {
            if let Some(last) = last_sent {
                cx.watchers[slot].state.record_events(last);
            }
            cx.watchers.advance(slot, next);
            cx.watchers.park_or_wake(slot);
        }
    }

    /// Does one time slice of work, and appends its responses to `pending`.
    fn run_slice(&mut self, cx: &mut HandlerContext<'_>) -> Result<(), Error> {
        let limits = &cx.shared.limits;
        // If the memory budget for unread events, which all clients share, is exhausted, produce
        // only a small response. Small responses are exempt from that budget, so other clients that
        // do not read cannot block this stream.
        let has_capacity = cx
            .shared
            .budget(BudgetKind::EventBytes)
            .has_capacity(cx.state.client, limits.chunk_bytes);
        let bytes = if has_capacity { limits.chunk_bytes } else { limits.small_response_bytes } / 2;
        let work_budget = &mut WorkBudget { visits: 4 * limits.keys_per_slice, bytes };

        if let Some(large) = self.large.take() {
            return self.continue_large(large, work_budget, cx);
        }

        self.cancel_forbidden(cx);
        self.notify_idle(cx);

        // Stop advancing `horizon`, the last revision that watchers may send, while a progress
        // response is due or the stream is ending. Otherwise, under constant writes, the watchers
        // might never all reach the same revision.
        let is_frozen = if self.drain.is_some() {
            self.continue_drain(cx)
        } else {
            let is_reached = self.progress_requested_at.is_some_and(|asked| self.horizon >= asked);
            self.handle_requests(work_budget, cx);
            is_reached
        };
        self.end_expired(work_budget, cx);

        if !is_frozen {
            self.horizon = cx.watchers.scanned();
            self.ready.extend(cx.watchers.take_woken(cx.id));
        }

        self.pending.0.reserve(self.ready.len().min(work_budget.bytes / RESPONSE_OVERHEAD_BYTES));
        while !work_budget.is_spent()
            && let Some(slot) = self.ready.pop_front()
        {
            self.read(slot, work_budget, cx);
        }

        self.respond_to_progress_request(cx);
        if self.pending.0.is_empty() {
            // Free the buffer, so that an idle stream holds no memory for responses.
            self.pending.0 = Vec::new();
        }
        Ok(())
    }

    /// Returns as many watches as one time slice visits, starting at the id `from`, and the id at
    /// which to continue.
    fn page(
        &self,
        from: Option<i64>,
        cx: &HandlerContext<'_>,
    ) -> (Vec<(i64, WatcherSlot)>, Option<i64>) {
        let Some(from) = from else { return (Vec::new(), None) };
        let mut rest = self.slots.range(from..).map(|(id, slot)| (*id, *slot));
        let page = rest.by_ref().take(cx.shared.limits.keys_per_slice.div_ceil(4)).collect();
        (page, rest.next().map(|(id, _)| id))
    }

    /// Removes the watch `id` from the stream, and returns the slot of its watcher. That slot may
    /// still be in a queue of watchers with events to read. So the watcher is only marked as
    /// cancelled and scheduled, and `read` frees it later.
    fn remove(&mut self, id: i64, cx: &mut HandlerContext<'_>) -> Option<WatcherSlot> {
        let slot = self.slots.remove(&id)?;
        self.future_starts.remove(&(cx.watchers[slot].state.start, id));
        self.expiring.remove(&id);
        cx.watchers[slot].state.is_cancelled = true;
        cx.watchers.wake(slot);
        Some(slot)
    }

    /// Continues the periodic progress notifications: wakes the next watchers that requested them
    /// and have had no event since the previous round.
    fn notify_idle(&mut self, cx: &mut HandlerContext<'_>) {
        if cx.now_ms >= self.notify_at_ms && self.notifying_from.is_none() {
            self.notify_at_ms = cx.now_ms.saturating_add(cx.shared.limits.progress_interval_ms);
            self.notifying_from = Some(i64::MIN);
        }
        let page;
        (page, self.notifying_from) = self.page(self.notifying_from, cx);
        for (_, slot) in page {
            let state = &mut cx.watchers[slot].state;
            if state.wants_progress && !std::mem::take(&mut state.was_active) {
                state.needs_progress = true;
                cx.watchers.wake(slot);
            }
        }
    }

    /// Responds to a pending progress request once all watchers have sent their events up to
    /// `horizon`, the revision that the response reports. As in etcd, a stream gets no response if
    /// it has no watches, or has a watch that starts at a future revision.
    fn respond_to_progress_request(&mut self, cx: &HandlerContext<'_>) {
        let is_due = |asked: &mut Revision| {
            self.slots.is_empty()
                || self.ready.is_empty() && self.expiring.is_empty() && self.horizon >= *asked
        };
        if self.progress_requested_at.take_if(is_due).is_some()
            && !self.slots.is_empty()
            && self.future_starts.last().is_none_or(|(start, _)| *start <= self.horizon)
        {
            self.send(response(NO_WATCH, self.horizon, cx));
        }
    }

    fn send(&mut self, response: WatchResponse) {
        self.pending.0.push(WatchChunk::new(StoreEvents::new()).with_head(response, 0));
    }
}

fn response(watch_id: i64, revision: Revision, cx: &HandlerContext<'_>) -> WatchResponse {
    WatchResponse { header: Some(cx.header_at(revision)), watch_id, ..WatchResponse::default() }
}

/// Returns an empty permit of the memory budget for watches. It is charged to the connection, so
/// that a connection that leaks watches leaves capacity for other connections from its address.
pub(super) fn memory_permit(cx: &HandlerContext<'_>) -> BudgetPermit {
    cx.shared.watch_memory.for_connection(cx.state.port.into()).permit(cx.state.client)
}

pub(super) fn memory_bytes(filter: &EventFilter) -> usize {
    WATCHER_BYTES + filter.key.len() + filter.range_end.len()
}
