//! Handles `etcdserverpb.Watch`.
//!
//! In each time slice, a stream handles its client's requests, and its woken watchers read their events up to the stream's *horizon*. The horizon is the last revision that the scan for watchers has processed (`watchers.rs`). It stays fixed while a progress request is pending, so that the progress response names a revision that all watchers have reached and none has passed.
//!
//! The events of one revision form one message, whose length is sent first. So a large revision is read twice: once to measure it, and once to send it as fast as the client reads.

mod compacted;
mod parting;
mod resuming;
mod rights;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::service::admission::budget::Permit;
use crate::service::call_id::SERVICE_EXECUTOR;
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::{Error, Overload};
use crate::service::loans::Loan;
use crate::service::response::{Encode, Several, WatchPart};
use crate::service::watchers::{Options, Slot};
use crate::store::{Allowance, Cursor, Events, Filter, Resumption, Store, StoreError};
use crate::types::{Format, Revision};
use compacted::ID_BYTES;
use parting::Parting;
use rights::check_rights;

/// The watch id in a response that does not belong to a single watch.
const NO_WATCH: i64 = -1;
/// The memory of a watcher, not counting its key and range end.
const WATCHER_BYTES: usize = 192;
/// An upper bound for the size of a watch response without its events.
pub(crate) const RESPONSE_BYTES: usize = 64;
/// The assumed size of events in JSON, as a multiple of their size in protobuf. The real factor is lower for large values, and higher for deletes.
const TEXT_FACTOR: usize = 2;
/// The largest message that gRPC's libraries accept.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize - RESPONSE_BYTES;
/// The next revision of a watcher that must get no events, because it is about to be resumed or ended as compacted.
const NEVER: Revision = Revision(i64::MAX as u64);
/// No member lags this many revisions behind its cluster. A watch that starts further ahead indicates that the store was rolled back.
const MAX_LAG: u64 = 1_000_000_000;
/// No store ever reaches this revision. A client that starts a watch here or later deliberately asks for no events.
const UNREACHABLE: Revision = Revision(1 << 53);

pub(crate) fn watch(
    _: &WatchRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<WatchRequest, Several<WatchPart>>> {
    cx.whole_store()?;
    if cx.replica.store().format() == Format::FIRST {
        return Err(Error::NotUpgraded.into());
    }
    Ok(Reply::Stream(Box::new(Watches {
        requests: VecDeque::new(),
        slots: BTreeMap::new(),
        next_id: 0,
        compacted_ids: BTreeSet::new(),
        most_watches: 0,
        future_starts: BTreeSet::new(),
        resuming: BTreeMap::new(),
        overtaken: BTreeSet::new(),
        overtaken_end_ms: 0,
        memory: memory_permit(cx),
        ready: VecDeque::new(),
        horizon: Revision(0),
        progress_asked: None,
        notify_at_ms: cx.now_ms.saturating_add(cx.shared.limits.progress_interval_ms),
        notifying_from: None,
        large: None,
        gathered_bytes: 0,
        sent_parts: 0,
        auth_version: cx.replica.store().auth().version(),
        checking_from: None,
        has_revoked: false,
        first_compacted: cx.replica.store().compacted(),
        parting: None,
        out: Several(Vec::new()),
    })))
}

/// The state of one `Watch` call, which carries any number of watches.
struct Watches {
    requests: VecDeque<RequestUnion>,
    /// The watcher of each open watch, by watch id.
    slots: BTreeMap<i64, Slot>,
    next_id: i64,
    /// The ids of the watches that have ended as compacted, and that the client has not cancelled.
    compacted_ids: BTreeSet<i64>,
    /// The highest number of watches that the stream has had at once.
    most_watches: usize,
    /// The start revision and id of each watch that started beyond the horizon. No progress response is sent until the horizon has reached all of these revisions.
    future_starts: BTreeSet<(Revision, i64)>,
    /// The watchers that start at a compacted revision, and are being checked for missed events. Each of them is in `ready` or woken.
    resuming: BTreeMap<Slot, Resumption>,
    /// The ids of the watches that cannot get their events, and will be ended as compacted at `overtaken_end_ms`.
    overtaken: BTreeSet<i64>,
    overtaken_end_ms: u64,
    memory: Permit,
    /// The watchers that have not read up to the horizon. They are served round-robin.
    ready: VecDeque<Slot>,
    /// The last revision whose events the watchers of this stream may read.
    horizon: Revision,
    /// The store's revision when a pending progress request arrived. Later requests wait until it has its response.
    progress_asked: Option<Revision>,
    notify_at_ms: u64,
    /// During a round of periodic progress notifications, the id of the next watch to visit.
    notifying_from: Option<i64>,
    large: Option<Box<LargeRevision>>,
    /// The memory that a JSON transport needs to gather the chunks of the current message. It is 0 for gRPC.
    gathered_bytes: usize,
    /// The number of responses since the stream began or was last offloaded to a worker.
    sent_parts: usize,
    /// The version of the users and roles that the watches are checked against.
    auth_version: u64,
    /// After a change of users or roles, the id of the next watch whose permission must be checked. Until all are checked, each watch is also checked before it reads events.
    checking_from: Option<i64>,
    /// True if a watch was cancelled in this time slice because it lost its permission.
    has_revoked: bool,
    /// The store's compacted revision when the stream began. After a later compaction, a client may fail to resume an idle watch, so the stream must not be ended needlessly.
    first_compacted: Revision,
    parting: Option<Box<Parting>>,
    /// The next responses to send. They stay here while the call waits for their memory budget.
    out: Several<WatchPart>,
}

/// The state of a revision whose events are too large for one time slice. The first ready watcher reads it, and the stream sends nothing else meanwhile.
struct LargeRevision {
    cursor: Cursor,
    /// The total encoded size of the watcher's events in this revision.
    len_bytes: usize,
    /// The bytes that are sent so far. `None` while the events are still being measured.
    sent_bytes: Option<usize>,
}

impl Stream<WatchRequest, Several<WatchPart>> for Watches {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<Several<WatchPart>>> {
        if self.out.0.is_empty() {
            if self.large.is_none() || self.gathered_bytes == 0 {
                self.gathered_bytes = 0;
                cx.release(Resource::EventBytes);
            }
            cx.whole_store()?;
            self.take_back(cx);
            self.turn(cx)?;
            if std::mem::take(&mut self.has_revoked)
                && cx.progress.drops_cancel_reasons
                && (self.slots.is_empty() || cx.replica.store().compacted() == self.first_compacted)
            {
                // etcd's Go client would hide why the watch was cancelled. After this error it recreates all its watches, and does report the one that is rejected.
                return Err(Error::WatchRevoked.into());
            }
        }

        if !self.out.0.is_empty() {
            let bytes = self.out.len_bytes();
            if cx.progress.copies_values {
                cx.reserve(Resource::EventBytes, bytes.max(self.gathered_bytes))?;
            } else if bytes > cx.shared.limits.small_response_bytes {
                // Charge the copied bytes without waiting: the time slice produced only what fits the budget, or a small response.
                cx.progress
                    .permit(Resource::EventBytes, cx.shared)
                    .charge(bytes - self.out.shared_bytes());
            }
            cx.watchers.sent_events +=
                self.out.0.iter().map(|part| part.events.len() as u64).sum::<u64>();
            self.sent_parts += self.out.0.len();
            return Ok(Next::More(Several(std::mem::take(&mut self.out.0))));
        }

        if let Some(cause) = self.end_of_parting() {
            return Err(cause.clone().into());
        }

        let is_idle = self.requests.is_empty()
            && self.parting.is_none()
            && self.ready.is_empty()
            && self.progress_asked.is_none()
            && self.notifying_from.or(self.checking_from).is_none()
            && !cx.watchers.has_woken(cx.id);
        Err(if is_idle { self.rest(cx) } else { Halt::Turn })
    }

    fn is_receptive(&self) -> bool {
        self.requests.is_empty()
    }

    /// Queues the client's requests. The watches stay open after the client has finished sending.
    fn receive(&mut self, messages: Vec<WatchRequest>) {
        self.requests = messages.into_iter().filter_map(|message| message.request_union).collect();
    }

    fn dismiss(&mut self, cause: &Error, cx: &Context<'_>) -> bool {
        self.begin_parting(cause, cx)
    }

    fn shed(&mut self, max_items: usize, cx: &mut Context<'_>) -> bool {
        self.ready.extend(cx.watchers.take_woken(cx.id));
        for _ in 0..max_items {
            // Remove the ready watchers first. Those that then remain in `slots` are parked, and can be removed directly.
            let Some(slot) = self.ready.pop_front().or(self.slots.values().next().copied()) else {
                return true;
            };
            let Options { id, is_cancelled, .. } = cx.watchers[slot].options;
            if !is_cancelled {
                self.slots.remove(&id);
            }
            cx.watchers.remove(slot);
        }
        false
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.shared.loans.borrow_mut().take(cx.id);
    }
}

impl Watches {
    /// Returns the wait for new events, which offloads a busy stream to the worker that has its connection.
    ///
    /// Offloading visits every watcher. It pays off only once the stream has sent more responses than it has watches, each of which had one for its creation.
    fn rest(&mut self, cx: &mut Context<'_>) -> Halt {
        if !self.overtaken.is_empty() {
            return Halt::Idle(Some(self.notify_at_ms.min(self.overtaken_end_ms)));
        }

        let is_worthwhile = (1..=cx.shared.limits.turn_keys).contains(&self.slots.len())
            && self.sent_parts > self.slots.len();
        if !is_worthwhile
            || cx.progress.copies_values
            || usize::from(cx.id.executor) == SERVICE_EXECUTOR
        {
            return Halt::Idle(Some(self.notify_at_ms));
        }

        self.sent_parts = 0;
        let lend = |(id, slot): (&i64, &Slot)| {
            (*id, cx.watchers[*slot].filter.clone(), cx.watchers.lend(*slot))
        };
        Halt::Lend(Loan(self.slots.iter().map(lend).collect()), self.notify_at_ms)
    }

    /// If a worker has just returned this stream, advances each watcher to where the worker stopped.
    fn take_back(&self, cx: &mut Context<'_>) {
        let Some(returned) = cx.shared.loans.borrow_mut().take(cx.id) else { return };
        for (&slot, (next, last_sent)) in self.slots.values().zip(returned.watchers) {
            if let Some(last) = last_sent {
                cx.watchers[slot].options.sent_events(last);
            }
            cx.watchers.advance(slot, next);
            cx.watchers.release(slot);
        }
    }

    /// Does one time slice of work, and appends its responses to `out`.
    fn turn(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        let limits = &cx.shared.limits;
        // If the event budget is exhausted, produce only a small response. That needs no budget, so clients that do not read cannot block this stream.
        let has_room =
            cx.shared.budget(Resource::EventBytes).has_room(cx.progress.client, limits.part_bytes);
        let bytes = if has_room { limits.part_bytes } else { limits.small_response_bytes } / 2;
        let allowance = &mut Allowance { visits: 4 * limits.turn_keys, bytes };

        if let Some(large) = self.large.take() {
            return self.continue_large(large, allowance, cx);
        }

        self.cancel_forbidden(cx);
        self.notify_idle(cx);

        let is_frozen = if self.parting.is_some() {
            self.continue_parting(cx)
        } else {
            let is_reached = self.progress_asked.is_some_and(|asked| self.horizon >= asked);
            self.answer_requests(allowance, cx);
            is_reached
        };
        self.cancel_overtaken(allowance, cx);

        if !is_frozen {
            self.horizon = cx.watchers.scanned();
            self.ready.extend(cx.watchers.take_woken(cx.id));
        }

        self.out.0.reserve(self.ready.len().min(allowance.bytes / RESPONSE_BYTES));
        while !allowance.is_spent()
            && let Some(slot) = self.ready.pop_front()
        {
            self.read(slot, allowance, cx);
        }

        self.answer_progress(cx);
        if self.out.0.is_empty() {
            // Free the buffer, so that an idle stream holds no memory for responses.
            self.out.0 = Vec::new();
        }
        Ok(())
    }

    fn answer_requests(&mut self, allowance: &mut Allowance, cx: &mut Context<'_>) {
        while !allowance.is_spent() && self.progress_asked.is_none() {
            let revision = cx.replica.store().revision();
            match self.requests.pop_front() {
                Some(RequestUnion::CreateRequest(request)) => {
                    if let Err(cancel_reason) = self.create(&request, cx) {
                        let refusal = response(NO_WATCH, revision, cx);
                        self.send(WatchResponse {
                            created: true,
                            canceled: true,
                            cancel_reason,
                            ..refusal
                        });
                    }
                }
                Some(RequestUnion::CancelRequest(request)) => {
                    self.cancel(request.watch_id, String::new(), cx)
                }
                Some(RequestUnion::ProgressRequest(_)) => self.progress_asked = Some(revision),
                None => return self.requests.shrink_to_fit(),
            }
            allowance.spend(4, RESPONSE_BYTES);
        }
    }

    /// Creates a watch, or returns the reason for rejecting it.
    fn create(&mut self, request: &WatchCreateRequest, cx: &mut Context<'_>) -> Result<(), String> {
        let store = cx.replica.store();
        let start = u64::try_from(request.start_revision)
            .map(Revision)
            .map_err(|_| StoreError::Compacted.to_string())?;
        let filter = Filter {
            key: if request.key.is_empty() { [0].into() } else { request.key[..].into() },
            range_end: request.range_end[..].into(),
            omits_puts: request.filters().any(|filter| filter == FilterType::Noput),
            omits_deletes: request.filters().any(|filter| filter == FilterType::Nodelete),
            previous_after: request.prev_kv.then_some(store.compacted()),
        };
        check_rights(&filter, cx)?;
        if !matches!(*filter.range_end, [] | [0]) && filter.key >= filter.range_end {
            return Err("mvcc: watcher range is empty".into());
        }

        let id = match request.watch_id {
            0 => self.choose_id(),
            id if !self.slots.contains_key(&id) => id,
            _ => return Err("mvcc: duplicate watch ID provided on the WatchStream".into()),
        };
        if !self.reserve_memory(memory_bytes(&filter)) {
            cx.shared.refused_watches.borrow_mut().push((filter, Overload::Watches.into()));
            return Err("too many watches; cancel some, or raise max-memory-bytes".into());
        }

        let next = if start == Revision(0) { store.revision().next() } else { start };
        let is_compacted = next < store.first_event();
        let is_lost = has_gone_back(store, &filter, start);
        let takes_fragments = request.fragment;
        let takes_progress = request.progress_notify;

        let slot = cx.watchers.add(
            cx.id,
            filter,
            if is_compacted || is_lost { NEVER } else { next },
            store.revision(),
        );
        let resumes_at = if start > Revision(0) { start } else { store.revision() };
        cx.watchers[slot].options = Options {
            id,
            start,
            resumes_at,
            takes_fragments,
            takes_progress,
            ..Options::default()
        };

        self.slots.insert(id, slot);
        self.most_watches = self.most_watches.max(self.slots.len());
        // Unlike in etcd, a client may reuse the id of a watch that ended as compacted without cancelling it first.
        if self.compacted_ids.remove(&id) {
            self.free_memory(ID_BYTES);
        }
        self.future_starts.extend((start > self.horizon).then_some((start, id)));
        self.send(WatchResponse { created: true, ..response(id, store.revision(), cx) });

        if is_compacted && self.begin_resuming(slot, start, cx) {
            cx.watchers.wake(slot);
        } else if is_compacted || is_lost {
            self.overtake(slot, cx);
        }
        Ok(())
    }

    /// Returns the next unused watch id. Skips the ids of watches that ended as compacted, because the client may still cancel those.
    fn choose_id(&mut self) -> i64 {
        let mut id = self.next_id;
        let mut open = self.slots.range(id..).map(|(id, _)| *id).peekable();
        let mut compacted = self.compacted_ids.range(id..).copied().peekable();
        while open.next_if_eq(&id).or_else(|| compacted.next_if_eq(&id)).is_some() {
            id += 1;
        }
        self.next_id = id + 1;
        id
    }

    /// Returns as many watches as one time slice visits, starting at the id `from`, and the id at which to continue.
    fn page(&self, from: Option<i64>, cx: &Context<'_>) -> (Vec<(i64, Slot)>, Option<i64>) {
        let Some(from) = from else { return (Vec::new(), None) };
        let mut rest = self.slots.range(from..).map(|(id, slot)| (*id, *slot));
        let page = rest.by_ref().take(cx.shared.limits.turn_keys.div_ceil(4)).collect();
        (page, rest.next().map(|(id, _)| id))
    }

    /// Ends a watch, and frees its id. As in etcd, an unknown id gets no response.
    fn cancel(&mut self, id: i64, cancel_reason: String, cx: &mut Context<'_>) {
        if self.remove(id, cx).is_none() && !self.compacted_ids.remove(&id) {
            return;
        }
        self.free_memory(ID_BYTES);

        let head = response(id, cx.replica.store().revision(), cx);
        self.send(WatchResponse { canceled: true, cancel_reason, ..head });
    }

    /// Removes a watch from the stream and returns its slot. The watcher is marked as cancelled and woken, and `read` frees it later.
    fn remove(&mut self, id: i64, cx: &mut Context<'_>) -> Option<Slot> {
        let slot = self.slots.remove(&id)?;
        self.future_starts.remove(&(cx.watchers[slot].options.start, id));
        self.overtaken.remove(&id);
        cx.watchers[slot].options.is_cancelled = true;
        cx.watchers.wake(slot);
        Some(slot)
    }

    /// Reads the next events of a ready watcher into a response, or frees the watcher if it was cancelled.
    fn read(&mut self, slot: Slot, allowance: &mut Allowance, cx: &mut Context<'_>) {
        allowance.spend(4, 0);
        if self.checking_from.is_some() {
            self.cancel_if_forbidden(slot, cx);
        }

        let Options { id, start, is_cancelled, owes_progress, .. } = cx.watchers[slot].options;
        if is_cancelled {
            self.resuming.remove(&slot);
            return self.free_memory(memory_bytes(&cx.watchers.remove(slot)) - ID_BYTES);
        }
        if self.resuming.contains_key(&slot) {
            return self.continue_resuming(slot, allowance, cx);
        }

        let store = cx.replica.store();
        let mut cursor = Cursor::at(cx.watchers.next(slot));
        let Ok(events) =
            store.read_events(&cx.watchers[slot].filter, &mut cursor, self.horizon, allowance)
        else {
            // The events are gone, because the client was too slow or a snapshot has replaced the store.
            self.ready.push_front(slot);
            if !self.begin_resuming(slot, cursor.revision, cx) {
                self.end_as_compacted(id, cx.replica.store().first_event(), cx);
            }
            return;
        };

        if cursor.offset > 0 {
            // The work budget ran out within a revision. If this time slice has produced no other response, the revision counts as large, and is sent in chunks. Otherwise try again in the next slice.
            let large = LargeRevision {
                cursor: Cursor::at(cursor.revision),
                len_bytes: 0,
                sent_bytes: None,
            };
            self.large = self.out.0.is_empty().then(|| Box::new(large));
            return self.ready.push_front(slot);
        }

        let reached = cursor.revision.prev();
        let mut needs_turn = false;
        if !events.is_empty() || owes_progress && reached == self.horizon && start <= reached {
            let options = &mut cx.watchers[slot].options;
            match events.last() {
                Some(last) => options.sent_events(last.version.revision()),
                None => {
                    options.was_active = false;
                    options.resumes_at = reached;
                }
            }

            // While the stream drains, even the last event may be too old to resume from. The watcher then reads again, to send a progress response.
            needs_turn = !events.is_empty() && self.is_at_risk(options.resumes_at);
            options.owes_progress = needs_turn;
            allowance.spend(0, RESPONSE_BYTES);
            self.out.0.push(WatchPart::new(events).first(response(id, reached, cx), 0));
        }

        cx.watchers.advance(slot, cursor.revision);
        if reached < self.horizon || needs_turn {
            self.ready.push_back(slot)
        } else {
            cx.watchers.release(slot)
        }
    }

    /// Continues with a large revision: first measures its events, and then sends them as one message in chunks, or as etcd's fragments if the watch accepts those.
    fn continue_large(
        &mut self,
        mut large: Box<LargeRevision>,
        allowance: &mut Allowance,
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        let slot = self.ready[0];
        let revision = large.cursor.revision;
        let watcher = &cx.watchers[slot];
        let part = match cx.replica.store().read_events(
            &watcher.filter,
            &mut large.cursor,
            revision,
            allowance,
        ) {
            Ok(events) => WatchPart::new(events),
            // The events are gone, but nothing was sent yet. The watcher's next read ends the watch as compacted.
            Err(_) if large.sent_bytes.is_none() => return Ok(()),
            Err(_) => return Err(Error::ReadEnded),
        };

        let Some(sent_bytes) = large.sent_bytes else {
            large.len_bytes += part.len_bytes();
            if large.cursor.revision > revision {
                large.cursor = Cursor::at(revision);
                large.sent_bytes = Some(0);
            }
            self.large = Some(large);
            return Ok(());
        };

        let later_bytes = large.len_bytes - sent_bytes - part.len_bytes();
        let head = response(watcher.options.id, revision, cx);
        match part.len_bytes() {
            0 => {}
            _ if watcher.options.takes_fragments
                && large.len_bytes > cx.shared.limits.txn.bytes =>
            {
                self.out.0.push(part.first(WatchResponse { fragment: later_bytes > 0, ..head }, 0));
            }
            _ if large.len_bytes > MAX_MESSAGE_BYTES => {
                return Err(StoreError::LargeResponse.into());
            }
            _ if sent_bytes == 0 => {
                self.gathered_bytes =
                    if cx.progress.copies_values { TEXT_FACTOR * large.len_bytes } else { 0 };
                self.out.0.push(part.first(head, later_bytes));
            }
            _ => self.out.0.push(part),
        }

        if later_bytes == 0 {
            if large.len_bytes > 0 {
                cx.watchers[slot].options.sent_events(revision);
            }
            cx.watchers.advance(slot, revision.next());
            self.ready.rotate_left(1);
        } else {
            large.sent_bytes = Some(large.len_bytes - later_bytes);
            self.large = Some(large);
        }
        Ok(())
    }

    /// Continues the periodic progress notifications: wakes the next watchers that requested them and have had no event since the previous round.
    fn notify_idle(&mut self, cx: &mut Context<'_>) {
        if cx.now_ms >= self.notify_at_ms && self.notifying_from.is_none() {
            self.notify_at_ms = cx.now_ms.saturating_add(cx.shared.limits.progress_interval_ms);
            self.notifying_from = Some(i64::MIN);
        }
        let page;
        (page, self.notifying_from) = self.page(self.notifying_from, cx);
        for (_, slot) in page {
            let options = &mut cx.watchers[slot].options;
            if options.takes_progress && !std::mem::take(&mut options.was_active) {
                options.owes_progress = true;
                cx.watchers.wake(slot);
            }
        }
    }

    /// Responds to a pending progress request once all watchers have reached the horizon. As in etcd, a stream gets no response if it has no watches, or has a watch that starts at a future revision.
    fn answer_progress(&mut self, cx: &Context<'_>) {
        let is_due = |asked: &mut Revision| {
            self.slots.is_empty()
                || self.ready.is_empty() && self.overtaken.is_empty() && self.horizon >= *asked
        };
        if self.progress_asked.take_if(is_due).is_some()
            && !self.slots.is_empty()
            && self.future_starts.last().is_none_or(|(start, _)| *start <= self.horizon)
        {
            self.send(response(NO_WATCH, self.horizon, cx));
        }
    }

    fn send(&mut self, response: WatchResponse) {
        self.out.0.push(WatchPart::new(Events::new()).first(response, 0));
    }
}

/// Returns whether a watch starts so far ahead of the store that an operator must have replaced the data by an earlier state. Such a watch would stay silent forever, so it is ended as compacted.
///
/// Returns false if the store has no key in the watched range. The store may then have come back empty by accident, and leaving the watch open lets its client keep its copy of the keys.
fn has_gone_back(store: &Store, filter: &Filter, start: Revision) -> bool {
    start.0 > store.revision().0 + MAX_LAG && start < UNREACHABLE && store.has_key_in(filter)
}

fn response(watch_id: i64, revision: Revision, cx: &Context<'_>) -> WatchResponse {
    WatchResponse { header: Some(cx.header_at(revision)), watch_id, ..WatchResponse::default() }
}

/// Returns an empty permit of the memory budget for watches. It is charged to the connection, so that a connection that leaks watches leaves capacity for other connections from its address.
pub(super) fn memory_permit(cx: &Context<'_>) -> Permit {
    cx.shared.watch_memory.for_connection(cx.progress.port.into()).permit(cx.progress.client)
}

pub(super) fn memory_bytes(filter: &Filter) -> usize {
    WATCHER_BYTES + filter.key.len() + filter.range_end.len()
}
