//! `etcdserverpb.Watch`.
//!
//! In each turn, a stream answers its requests, and its woken watchers read their events up to the
//! stream's horizon. The horizon follows the scan (`watchers.rs`). It is fixed while a progress
//! request waits, so that the answer names a revision that all watchers have reached and none passed.
//!
//! The events of a revision are one message, whose length comes first. So a large revision is read
//! twice: to measure it, and to send it as fast as the client reads.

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

/// The id of a response that belongs to no single watch.
const NO_WATCH: i64 = -1;
/// The memory of a watcher beside its keys.
const WATCHER_BYTES: usize = 192;
/// The most bytes of a response beside its events.
pub(crate) const RESPONSE_BYTES: usize = 64;
/// The size of events as text, as a multiple of their size in protobuf: less for values, more for deletes.
const TEXT_FACTOR: usize = 2;
/// The largest message that gRPC's libraries accept.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize - RESPONSE_BYTES;
/// The next revision of such a watch until then.
const NEVER: Revision = Revision(i64::MAX as u64);
/// No member lags this many revisions behind its cluster.
const MAX_LAG: u64 = 1_000_000_000;
/// No store reaches this revision. A client that starts a watch there wants no events.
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

/// The watches of one stream.
struct Watches {
    requests: VecDeque<RequestUnion>,
    /// By their id.
    slots: BTreeMap<i64, Slot>,
    next_id: i64,
    /// The ids of the watches that have ended as compacted, and that the client has not cancelled.
    compacted_ids: BTreeSet<i64>,
    /// The highest number of watches that the stream has had at once.
    most_watches: usize,
    /// The start revisions that were beyond the horizon at the creation, with the ids of their watches.
    future_starts: BTreeSet<(Revision, i64)>,
    /// The watchers from a compacted revision that may have missed nothing. Each is ready or woken.
    resuming: BTreeMap<Slot, Resumption>,
    /// The ids of the other watches from a compacted revision, and the time at which they end.
    overtaken: BTreeSet<i64>,
    overtaken_end_ms: u64,
    memory: Permit,
    /// The watchers that have not read up to the horizon. They take turns.
    ready: VecDeque<Slot>,
    horizon: Revision,
    /// The revision of the store at an unanswered progress request. Later requests wait.
    progress_asked: Option<Revision>,
    notify_at_ms: u64,
    /// The id of the next watch that may be owed a progress notification.
    notifying_from: Option<i64>,
    large: Option<Box<LargeRevision>>,
    /// The memory in which a transport that copies values gathers the parts of the current message.
    gathered_bytes: usize,
    /// The responses since the stream began or returned from a loan.
    sent_parts: usize,
    /// The version of the users and roles that the watches are checked against.
    auth_version: u64,
    /// The id of the next watch to check. Until the last one, each is also checked before it reads.
    checking_from: Option<i64>,
    /// A watch has lost its permission.
    has_revoked: bool,
    /// The compacted revision at the start. After a later compaction, a client may fail to resume a quiet watch.
    first_compacted: Revision,
    parting: Option<Box<Parting>>,
    /// The responses that wait for their budget.
    out: Several<WatchPart>,
}

/// A revision that the first ready watcher reads in several turns. Nothing else is sent meanwhile.
struct LargeRevision {
    cursor: Cursor,
    /// The size of the watcher's events.
    len_bytes: usize,
    /// `None` while they are measured.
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
                // The client resumes all its watches, and does report a refused creation.
                return Err(Error::WatchRevoked.into());
            }
        }
        if !self.out.0.is_empty() {
            let bytes = self.out.len_bytes();
            if cx.progress.copies_values {
                cx.reserve(Resource::EventBytes, bytes.max(self.gathered_bytes))?;
            } else if bytes > cx.shared.limits.small_response_bytes {
                // The turn has kept the copied part within the budget, or small.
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

    /// The watches outlive the client's last message.
    fn receive(&mut self, messages: Vec<WatchRequest>) {
        self.requests = messages.into_iter().filter_map(|message| message.request_union).collect();
    }

    fn dismiss(&mut self, cause: &Error, cx: &Context<'_>) -> bool {
        self.begin_parting(cause, cx)
    }

    fn shed(&mut self, max_items: usize, cx: &mut Context<'_>) -> bool {
        self.ready.extend(cx.watchers.take_woken(cx.id));
        for _ in 0..max_items {
            // The watchers that are not ready are parked.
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
    /// Waits for further events, on the executor of the connection if that pays. A loan visits every
    /// watcher, so it comes only after more responses than their creation gave.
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

    /// Continues where the executor of the connection has stopped, if it had the stream.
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

    /// Produces the responses of one turn.
    fn turn(&mut self, cx: &mut Context<'_>) -> Result<(), Error> {
        let limits = &cx.shared.limits;
        // Small responses need no budget, so they pass the streams whose clients do not read.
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
            // An idle stream keeps no buffer.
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

    /// Creates a watch, or returns the reason for its refusal.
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
        // Unlike in etcd, a client may reuse the id of a compacted watch without cancelling that.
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

    /// Returns the next id that no cancellation of an earlier watch can name.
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

    /// Returns the watches of one turn from an id on, and the id at which the next turn continues.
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

    /// Removes a watch from the stream. Returns its watcher, which is freed in its next turn.
    fn remove(&mut self, id: i64, cx: &mut Context<'_>) -> Option<Slot> {
        let slot = self.slots.remove(&id)?;
        self.future_starts.remove(&(cx.watchers[slot].options.start, id));
        self.overtaken.remove(&id);
        cx.watchers[slot].options.is_cancelled = true;
        cx.watchers.wake(slot);
        Some(slot)
    }

    /// Gives a ready watcher its turn.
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
            // The client was slow, or a snapshot has replaced the store.
            self.ready.push_front(slot);
            if !self.begin_resuming(slot, cursor.revision, cx) {
                self.end_as_compacted(id, cx.replica.store().first_event(), cx);
            }
            return;
        };
        if cursor.offset > 0 {
            // The allowance is spent. The next turn may have enough, unless this one had all of it.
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
                None => (options.was_active, options.resumes_at) = (false, reached),
            }

            // Even its last event may be too old to resume after.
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
            // Its next turn ends the watch as compacted.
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

    /// Wakes further watchers that take progress notifications and have had no event since the last ones.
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

    /// As in etcd, a stream without watches, or with one of a future revision, gets no answer.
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

/// Returns whether a watch from `start` has followed a later state of the keys in its range, which an operator has
/// replaced by an earlier one. Such a watch would stay silent for ever, so it ends as compacted.
///
/// A store without these keys may have come back empty by mistake. Its watchers stay, and so keep their state.
fn has_gone_back(store: &Store, filter: &Filter, start: Revision) -> bool {
    start.0 > store.revision().0 + MAX_LAG && start < UNREACHABLE && store.has_key_in(filter)
}

fn response(watch_id: i64, revision: Revision, cx: &Context<'_>) -> WatchResponse {
    WatchResponse { header: Some(cx.header_at(revision)), watch_id, ..WatchResponse::default() }
}

/// Returns an empty permit of the budget for watches. A connection that leaks them leaves room for others at its address.
pub(super) fn memory_permit(cx: &Context<'_>) -> Permit {
    cx.shared.watch_memory.for_connection(cx.progress.port.into()).permit(cx.progress.client)
}

pub(super) fn memory_bytes(filter: &Filter) -> usize {
    WATCHER_BYTES + filter.key.len() + filter.range_end.len()
}
