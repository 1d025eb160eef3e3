//! Runs the handlers of the open calls, and keeps track of what each call waits for.
//!
//! [`ClientService`] is a state machine without I/O. Its *driver*, which is the server or the
//! simulator, passes it inputs and executes its [`ServiceAction`]s. It runs on the first executor
//! (thread). The other executors are *workers*, which have client connections. Workers send gets in
//! *batches* (`batches.rs`) and small writes in *groups* (`groups.rs`), most of which never get a
//! call of their own here.
//!
//! A handler runs at once when its call opens, gets its read index or is committed. After any other
//! wait, the call joins the run queue and runs in a *time slice*: a bounded amount of work, after
//! which other calls run ([`ClientService::run_next`]). The driver schedules those slices with the
//! priority of client work.
//!
//! A call may wait for a *budget*, which is a limited resource that clients share, such as memory
//! for responses. A write also waits in its *lane*, the queue for its kind of write, until the
//! replica has capacity. A *withdrawal* is a write that the service makes itself, to remove the key
//! of a `Lock` or `Campaign` call that ended without the lock (`claims.rs`).
//!
//! The code uses these names from other modules:
//!
//! | name | meaning |
//! |---|---|
//! | `permits` | the amounts that a call holds of the budgets. `permits = None` releases all, and `charge(n)` sets one to `n` without waiting |
//! | `ticket` | a write's position and size in its lane, from its arrival until it is applied or fails |
//! | `claims` | the open `Lock` and `Campaign` calls, and the withdrawals that are retried until they are applied |
//! | `owners` | the workers that keep copies of some keys to look up gets, and the changes not yet sent to them |
//! | `offloaded` | the watch streams whose responses a worker builds. The service only *relays* the store's events to that worker |
//! | `trace` | a call's measurements for the logs. `trace.draft` is the unfinished log record of a proposed write |
//! | `Credit` | flow control: the client has read a stream's previous response, so the stream may produce the next |
//! | `properties()` | a method's fixed properties, from the table in `methods.rs`: whether it writes (`mode`), and its pattern of messages (`shape`) |

mod batches;
mod draining;
mod groups;
mod outages;
mod owners;
mod records;
mod renewals;
mod replica;
mod shards;
mod waits;
mod writes;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use super::admission::budget::FairBudget;
use super::admission::limits::ClientLimits;
use super::admission::run_queue::CallRunQueue;
use super::admission::writes::WriteQueue;
use super::auth::jwt::JwtKeys;
use super::auth::password::{AuthJob, AuthJobResult};
use super::auth::token::CallerCredential;
use super::call::{CallEnvelope, CallInput, CallOutput, CallWait, ServiceCall};
use super::context::{
    BudgetKind, CallId, HandlerContext, HandlerReply, POLL_MS, SharedHandlerState, StreamStep,
    Suspend,
};
use super::error::Error;
use super::methods::{CallShape, MethodMode, Request, Response};
use super::record::{CallRecord, ClientIdentity, LogReason};
use super::response::EncodeResponse;
use super::shards::gets::point_key;
use super::shards::layout::ExecutorLayout;
use super::shards::messages::ExecutorMessage;
use super::slots::CallSlots;
use super::watchers::{WatchCounts, WatcherRegistry};
use super::{denial, guard, handlers};
use crate::replica::{Replica, RequestFailure};
use crate::store::{ApplyOutcome, PREFETCH_KEYS};
use batches::GetBatches;
use draining::DrainingStreams;
use groups::GroupedWrites;
use owners::ShardOwners;
use records::CallRecorder;
use writes::QueuedWrite;

/// The maximum number of keys or watchers that an ending call frees outside a time slice. It is
/// small because a closing connection ends all its calls at once.
const MAX_ITEMS_FREED_INLINE: usize = 8;

/// The settings of a service.
#[derive(Clone, Debug)]
pub struct ServiceConfig {
    /// The limits for clients.
    pub limits: ClientLimits,
    /// The number and roles of the executors. Each worker has a
    /// [`WorkerShard`](super::WorkerShard).
    pub layout: ExecutorLayout,
    /// The JWT keys. If they are set, logins get a JWT instead of a simple token.
    pub jwt: Option<Arc<JwtKeys>>,
}

/// An action that the service asks its driver to execute.
#[derive(Debug)]
pub enum ServiceAction {
    /// Pass this to the transport of the call.
    Output(CallId, CallOutput),
    /// Send this message to the executor with this number, after all messages that were sent to it
    /// before.
    Send(usize, ExecutorMessage),
    /// Run the job on another thread, and pass its result to [`ClientService::job_done`].
    Run(CallId, AuthJob),
    /// Count linearizable reads that the replica has served.
    Served(usize),
    /// Count writes that completed as part of a write group.
    Grouped(usize),
    /// Count a read or a write that the replica did not serve.
    Failed(MethodMode, RequestFailure),
    /// Count and log a watch of this client that was rejected for lack of memory. Its stream stays
    /// open.
    RejectedWatch(Arc<ClientIdentity>),
    /// Log an ended call.
    Log(LogReason, Box<CallRecord>),
}

/// The state machine that runs the calls of one server's clients, and owns its replica. See the
/// [module](super).
pub struct ClientService {
    pub(super) replica: Replica<CallId>,
    /// The state that all handlers use, such as the limits and the memory budgets.
    shared: SharedHandlerState,
    layout: ExecutorLayout,
    /// For each other thread that serves single-key reads from its own copy of some keys, the
    /// changes of those keys that it has not received yet.
    owners: ShardOwners,
    /// The single-key reads that wait together for one read index.
    batches: GetBatches,
    /// The small writes that are queued and proposed together, and have no entries in `calls`.
    groups: GroupedWrites,
    /// The watch streams that send final progress responses before this member ends them.
    draining: DrainingStreams,
    /// The number of workers that have closed all their connections during a shutdown.
    drained_workers: usize,
    /// The state of each open call, by its id.
    calls: CallSlots<ServiceCall>,
    /// The calls that are ready to run. The queue is reference-counted, so that a budget can add a
    /// call when it grants the amount that the call waits for.
    run_queue: Rc<RefCell<CallRunQueue>>,
    /// The time at which each wait of a call or a write group times out, earliest first.
    timers: BTreeSet<(u64, CallId)>,
    /// The writes that wait until the replica has capacity.
    writes: WriteQueue<QueuedWrite>,
    /// The calls whose puts wait in `writes` while they hold some of a shared budget, such as
    /// response memory. If puts are blocked for lack of space, these calls return their budgets, so
    /// that a delete that would free space can get them.
    waiting_with_budgets: BTreeSet<CallId>,
    /// The number of writes that wait for admission or for their commit.
    pending_writes: usize,
    /// The watched keys and ranges of all calls, indexed so that a change wakes the calls that
    /// watch it.
    watchers: WatcherRegistry<CallId>,
    /// The version of the users and roles that idle streams were last checked against.
    auth_version: u64,
    /// Collects the calls' statistics for the log of slow calls and for `mokv top`.
    recorder: CallRecorder,
    /// The outputs that the server has yet to fetch with `poll` and execute, in order.
    actions: VecDeque<ServiceAction>,
}

/// The way in which a run of a call was scheduled, which limits the work that it may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallRunKind {
    /// The call runs as soon as the event that it waited for occurs, without queueing behind other
    /// calls. So it may do only a little work, such as reading one key.
    Inline,
    /// The call was taken from the run queue, and has a full time slice.
    TimeSlice,
}

/// The methods that the driver calls, and the handling of the replica's results.
impl ClientService {
    /// Creates a service without calls.
    #[must_use]
    pub fn new(replica: Replica<CallId>, config: ServiceConfig) -> ClientService {
        let ServiceConfig { limits, layout, jwt } = config;

        ClientService {
            shared: SharedHandlerState::new(limits, jwt),
            replica,
            layout,
            owners: ShardOwners::new(layout),
            batches: GetBatches::default(),
            groups: GroupedWrites::default(),
            draining: DrainingStreams::default(),
            drained_workers: 0,
            calls: CallSlots::default(),
            run_queue: Rc::default(),
            timers: BTreeSet::new(),
            writes: WriteQueue::new(),
            waiting_with_budgets: BTreeSet::new(),
            pending_writes: 0,
            watchers: WatcherRegistry::new(),
            auth_version: 0,
            recorder: CallRecorder::default(),
            actions: VecDeque::new(),
        }
    }

    /// Handles an event of a call.
    pub fn input(&mut self, id: CallId, input: CallInput, now_ms: u64) {
        if matches!(input, CallInput::Close | CallInput::Cancel) {
            // Gets and small writes that are handled in bulk have no entries in `calls`, so create
            // one for `id` before closing it. A `LeaseKeepAlive` stream must first propose the
            // renewals that it has held back.
            self.ungroup(id, now_ms);
            self.unbatch_for(id);
            self.release_renewals_for(id, now_ms);
        }

        match (input, self.calls.get_mut(id)) {
            (CallInput::Open(envelope), _) => self.open(id, envelope, now_ms),
            (CallInput::Rejected(rejected), _) => self.record_rejected_call(id, *rejected, now_ms),
            (CallInput::Messages(messages), Some(call)) if call.is_receiving => {
                // While `is_receiving` is set, `run` does not ask the transport for more messages.
                // Clear it now that the requested messages have arrived. An empty list means that
                // the client has finished sending, so in that case leave it set for good.
                call.is_receiving = messages.is_empty();
                self.recorder.record_requests(call, &messages);
                call.stream.as_mut().expect("only a stream receives").receive(messages);
                self.continue_stream(id, CallWait::Idle, now_ms);
            }
            // The client has read the stream's previous response, so the stream may produce the
            // next.
            (CallInput::Credit, Some(_)) => self.continue_stream(id, CallWait::Credit, now_ms),
            (CallInput::Drain, Some(_)) => self.drain_call(id, Error::ShuttingDown, now_ms),
            // A call that waits for a commit, a password job or its turn to run is only marked as
            // closed, and ends when that wait does. A proposed write or a running job keeps its
            // reserved resources, because cancelling it would save no work. A call that waits for
            // its turn still counts as open, so that the limit on open calls also bounds the run
            // queue.
            (CallInput::Close, Some(call))
                if matches!(call.wait, CallWait::Commit | CallWait::Job | CallWait::TimeSlice) =>
            {
                call.is_closed = true;
            }
            (CallInput::Close, Some(_)) => self.end(id, Ok(None), now_ms),
            (CallInput::Cancel, Some(call)) => {
                call.state.is_cancelled = true;
                self.input(id, CallInput::Close, now_ms);
            }
            (
                CallInput::Messages(_)
                | CallInput::Credit
                | CallInput::Drain
                | CallInput::Close
                | CallInput::Cancel,
                _,
            ) => {}
        }
    }

    /// Continues reads whose read index the store has reached.
    pub(super) fn serve_reads(&mut self, reads: Vec<CallId>, now_ms: u64) {
        let batched_count: usize = reads.iter().map(|id| self.serve_batch(*id, now_ms)).sum();
        let reads = self.expand_batches(reads);
        self.actions.push_back(ServiceAction::Served(reads.len() + batched_count));

        for reads in reads.chunks(PREFETCH_KEYS) {
            let keys =
                reads.iter().filter_map(|id| point_key(&self.calls.get(*id)?.envelope.request));
            self.replica.store().prefetch_reads(keys);
            for &id in reads {
                let Some(call) = self.calls.get_mut(id) else { continue };
                call.state.has_read_index = true;
                self.run(id, CallRunKind::Inline, now_ms);
            }
        }
    }

    /// Resumes the calls whose writes were applied.
    fn on_written(&mut self, writes: Vec<(CallId, ApplyOutcome)>, now_ms: u64) {
        for (id, applied) in writes {
            let Some(applied) = self.collect_for_worker(id, applied, now_ms) else { continue };
            let Some(call) = self.calls.get_mut(id) else {
                // The write has no open call. It may be one that the server proposed itself, to
                // remove a cancelled `Lock` or `Campaign` from the lock's queue. `claims` retries
                // such writes until it learns that they are applied.
                self.shared.claims.get_mut().on_written(id);
                continue;
            };

            // The ticket identifies the write in its queue, which counts the write's bytes as in
            // flight until now.
            if let Some(ticket) = call.ticket.take() {
                self.writes[ticket.lane].finish_applied(ticket, now_ms);
            }
            // If the write will be logged, its record was begun at the proposal. Add the keys that
            // it has changed.
            if let Some(record) = &mut call.trace.draft {
                record.subject.record_effect(
                    &call.envelope.request,
                    &applied,
                    self.replica.store(),
                );
            }

            call.state.applied = Some(applied);
            call.state.is_write_unresolved = false;
            self.run(id, CallRunKind::Inline, now_ms);
        }
        self.send_results();
    }

    /// Resumes a call whose authentication job has finished.
    pub fn job_done(&mut self, id: CallId, result: AuthJobResult, now_ms: u64) {
        let Some(ServiceCall { envelope, state, .. }) = self.calls.get_mut(id) else { return };

        let auth = self.replica.store().auth();
        let tokens = self.shared.auth_cache.get_mut();
        if let Request::Authenticate(login) = &envelope.request {
            handlers::auth::cache_login_result(
                &login.name,
                login.password.as_bytes(),
                &result,
                auth,
                tokens,
            );
        } else if let CallerCredential::Password(login) = &envelope.head.credential {
            handlers::auth::cache_login_result(&login.name, &login.password, &result, auth, tokens);
        }

        state.job_result = Some(Box::new(result));
        // Release the call's slot for password jobs, and whatever else it has reserved, so that the
        // next job can start.
        state.permits = None;
        self.run(id, CallRunKind::Inline, now_ms);
    }

    /// Records the Unix time that corresponds to `now_ms`. The expiry of tokens is measured in Unix
    /// time.
    pub fn set_wall_clock(&mut self, unix_ms: u64, now_ms: u64) {
        self.shared.auth_cache.get_mut().epoch_ms = unix_ms.saturating_sub(now_ms);
        self.replica.input(crate::replica::ReplicaInput::WallClock(unix_ms), now_ms);
    }

    /// Handles calls that the replica did not serve. Retries them if the failure is transient and
    /// they have time left, and otherwise ends them.
    pub(super) fn on_failed(&mut self, calls: Vec<CallId>, failure: RequestFailure, now_ms: u64) {
        for id in self.expand_batches(calls) {
            self.ungroup(id, now_ms);
            let Some(call) = self.calls.get_mut(id) else {
                // The write may be the server's own removal of a cancelled `Lock` from its queue,
                // which must be retried.
                self.shared.claims.get_mut().on_failed(id, now_ms);
                continue;
            };

            call.state.is_write_unresolved = failure == RequestFailure::OutcomeUnknown;
            let is_transient = match failure {
                RequestFailure::Overloaded | RequestFailure::ProposalDropped => true,
                // Renewing a lease twice is harmless, so a renewal is retried even if it may have
                // been applied.
                RequestFailure::OutcomeUnknown => {
                    call.method().properties().mode == MethodMode::Renew
                        || call.envelope.request.txn().is_some_and(handlers::kv::changes_no_key)
                }
                _ => false,
            };
            if !is_transient || now_ms >= call.state.give_up_ms || call.is_closed {
                self.give_up(id, failure, now_ms);
                continue;
            }

            // Release the memory and other resources that the call has reserved. Its handler
            // reserves them again for the retry.
            call.state.permits = None;
            if call.wait == CallWait::Commit && failure != RequestFailure::OutcomeUnknown {
                // The failed write definitely had no effect, so retry it without delay by running
                // its handler again. That cannot spin under overload, because the new write waits
                // in a queue while the replica has no capacity.
                self.resume(id, now_ms);
            } else {
                self.wait(
                    id,
                    CallWait::Sleep,
                    Some((now_ms + 1).next_multiple_of(POLL_MS)),
                    now_ms,
                );
            }
        }
    }

    /// Returns whether [`run_next`](ClientService::run_next) has anything to do.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.run_queue.borrow().is_empty()
            || self.must_scan()
            || self.must_relay()
            || self.auth_version != self.replica.store().auth().version()
    }

    /// Does one time slice of client work: wakes watchers, relays events to workers, and runs the
    /// next ready call.
    pub fn run_next(&mut self, now_ms: u64) {
        let version = self.replica.store().auth().version();
        if std::mem::replace(&mut self.auth_version, version) != version {
            // Users or roles have changed. Wake the idle streams, so that their permissions are
            // checked again when they run.
            let ids: Vec<_> = self.calls.iter().map(|(id, _)| id).collect();
            for id in ids {
                self.wake(id, CallWait::Idle, now_ms);
            }
        }

        if self.must_scan() {
            // Match a bounded number of new events against the watchers, so that other calls can
            // run in between. Watch code counts its work in looks at one event or watcher, and gets
            // four of those for each key that a range read may visit in one turn.
            for id in
                self.watchers.scan(self.replica.store(), 4 * self.shared.limits.keys_per_slice)
            {
                self.wake(id, CallWait::Idle, now_ms);
            }
        }
        if self.must_relay() {
            self.relay_events(now_ms);
        }

        let next = self.run_queue.borrow_mut().pop();
        // The call may have ended since a budget put it into the run queue.
        if let Some(id) = next.filter(|id| self.calls.get_mut(*id).is_some()) {
            self.run(id, CallRunKind::TimeSlice, now_ms);
        }

        self.keep_watched_history();
    }

    /// Returns the time by which [`tick`](ClientService::tick) must be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let timer_ms = self.timers.first().map_or(u64::MAX, |(at_ms, _)| *at_ms);
        let retry_ms = self.shared.claims.borrow().next_deadline_ms();
        timer_ms
            .min(retry_ms)
            .min(self.shared.renewals.borrow().deadline_ms().unwrap_or(u64::MAX))
            .min(self.owners.publish_at_ms)
            .min(self.draining.deadline_ms())
            .min(self.recorder.next_deadline_ms())
            .min(self.replica.next_deadline_ms())
    }

    /// Runs the timers that are due, also those of the replica.
    pub fn tick(&mut self, now_ms: u64) {
        // Propose the lease renewals that were held back to share a commit before the replica
        // ticks. After a pause of the process, that tick could otherwise expire their leases.
        self.release_due_renewals(now_ms);

        if now_ms >= self.replica.next_deadline_ms() {
            self.replica.tick(now_ms);
            self.keep_watched_history();
            self.check_for_outage(now_ms);
            self.drain_streams_if_not_serving(now_ms);
            self.shared.continue_shutdown(&mut self.replica, now_ms);
        }

        self.shared.claims.get_mut().tick(&mut self.replica, now_ms);
        self.tick_records(now_ms);
        self.tick_owners(now_ms);
        self.end_overdue_streams(now_ms);

        while let Some((at_ms, id)) = self.timers.first().copied()
            && at_ms <= now_ms
        {
            self.on_timer(id, now_ms);
        }
    }

    /// Begins a shutdown: reports the server as not ready, and transfers leadership. Calls are
    /// still served until the replica gets
    /// [`ReplicaInput::Stop`](crate::replica::ReplicaInput::Stop), so that requests in transit do
    /// not fail.
    pub fn drain(&mut self, now_ms: u64) {
        self.shared.draining_since_ms.get_or_insert(now_ms);
        self.shared.continue_shutdown(&mut self.replica, now_ms);
    }

    /// Returns whether the driver should delay
    /// [`ReplicaInput::Stop`](crate::replica::ReplicaInput::Stop). `Lock` and `Campaign` calls that
    /// the shutdown has ended must first remove their keys, which would otherwise block other
    /// clients.
    #[must_use]
    pub fn is_withdrawing(&self, now_ms: u64) -> bool {
        self.has_withdrawals()
            && self.shared.handover_ends_ms(&self.replica).is_some_and(|ends_ms| now_ms < ends_ms)
    }

    /// Returns whether the key of an ended `Lock` or `Campaign` call still has to be removed from
    /// its queue.
    #[must_use]
    pub fn has_withdrawals(&self) -> bool {
        self.shared.claims.borrow().has_withdrawals()
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<ServiceAction> {
        self.actions.pop_front()
    }

    /// Returns whether clients should be sent to this server.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.shared.is_ready(&self.replica)
    }

    /// Returns the numbers for the metrics of watches.
    #[must_use]
    pub fn watch_counts(&self) -> WatchCounts {
        self.watchers.counts()
    }

    /// Returns the number of writes of this server's clients that wait for their commit.
    #[must_use]
    pub fn pending_writes(&self) -> usize {
        self.pending_writes
    }

    /// Returns whether no budget, watcher or timer is in use. This must hold whenever no call is
    /// open.
    #[must_use]
    pub fn holds_no_resources(&self) -> bool {
        let is_unused = |budget: &FairBudget| budget.used() == 0 && !budget.is_contended();
        self.timers.is_empty()
            && self.waiting_with_budgets.is_empty()
            && self.pending_writes == 0
            && self.writes.is_empty()
            && !self.batches.has_unsplit()
            && !self.shared.claims.borrow().has_open_calls()
            && self.watchers.counts().open == 0
            && self.shared.offloaded.borrow().is_empty()
            && self.shared.watch_memory.used() == 0
            && self.shared.budgets.iter().all(is_unused)
    }
}

/// Methods for the life cycle of one call: opening it, running its handler, responding and ending
/// it.
impl ClientService {
    /// Adds a new call to the table of open calls, and then rejects it or runs its handler.
    fn open(&mut self, id: CallId, envelope: Arc<CallEnvelope>, now_ms: u64) {
        let rejection = self.rejection_at_open(&envelope.head, envelope.request.method(), now_ms);
        self.calls.insert(id, ServiceCall::new(envelope, &self.shared.limits, now_ms));
        match rejection {
            Some(error) => self.end(id, Err(error), now_ms),
            None => self.run(id, CallRunKind::Inline, now_ms),
        }
    }

    /// Runs the handler or the stream of a call until it responds or waits.
    fn run(&mut self, id: CallId, kind: CallRunKind, now_ms: u64) {
        let ServiceCall { is_receiving, envelope, stream, state, is_closed, .. } =
            self.calls.expect_mut(id);
        if *is_closed {
            return self.end_with_limit(id, Ok(None), self.shared.limits.keys_per_slice, now_ms);
        }

        let has_time_slice = kind == CallRunKind::TimeSlice;
        let ClientService { replica, watchers, shared, .. } = self;
        let cx =
            &mut HandlerContext { replica, watchers, shared, id, state, has_time_slice, now_ms };
        let CallEnvelope { head, request, .. } = &**envelope;

        let had_stream = stream.is_some();
        let phase = if had_stream { guard::CallPhase::Stream } else { guard::CallPhase::Handler };
        let admitted = guard::authorize(request, head, phase, cx);
        let next = admitted.and_then(|()| match stream {
            Some(stream) => stream.next(cx),
            None => request.handle(cx).and_then(|reply| match reply {
                HandlerReply::Done(response) => Ok(StreamStep::Last(response)),
                HandlerReply::Stream(new_stream) => {
                    // The handler has returned a stream: an object that keeps the state of a
                    // long-running call. Later runs of this call advance that stream instead of
                    // running the handler again.
                    *stream = Some(new_stream);
                    Err(Suspend::Yield)
                }
            }),
        });

        let has_begun_stream = stream.is_some() && !had_stream;
        if stream.as_ref().is_some_and(|stream| stream.accepts_messages()) && !*is_receiving {
            *is_receiving = true;
            self.output(id, CallOutput::Receive);
        }

        self.record_rejected_watches(id);
        self.record_compacted_watches(id, now_ms);

        match next {
            Ok(StreamStep::More(response)) => {
                self.recorder.record_response(self.calls.expect_mut(id), response.len_bytes());
                self.output(id, CallOutput::More(response));
                self.wait_for_client(id, CallWait::Credit, now_ms);
            }
            Ok(StreamStep::Last(response)) => self.respond(id, response, now_ms),
            Ok(StreamStep::End) => self.end(id, Ok(None), now_ms),
            Err(Suspend::Yield) if has_begun_stream => self.resume(id, now_ms),
            Err(suspend) => self.suspend(id, suspend, now_ms),
        }
    }

    /// Sends the last response of a call. A large response is charged to the response budget until
    /// the client has taken it.
    fn respond(&mut self, id: CallId, response: Response, now_ms: u64) {
        let bytes = response.len_bytes();
        let limits = &self.shared.limits;
        let ServiceCall { state, wait, envelope, .. } = self.calls.expect_mut(id);

        // A small response is not counted against the memory budget, so the call can end at once. A
        // `Lock` or `Campaign` call (`CallShape::Wait`) stays open anyway, so that the lock can be
        // released if the response cannot be delivered.
        if bytes <= limits.small_response_bytes
            && envelope.request.method().properties().shape != CallShape::Wait
        {
            return self.end(id, Ok(Some(response)), now_ms);
        }

        // `TxnKeys` limits the keys that in-flight transactions may visit. This call's transaction
        // is finished, so release its share now. Otherwise a client that reads slowly would delay
        // other transactions.
        state.permit(BudgetKind::TxnKeys, &self.shared).charge(0);
        // Replace the reserved memory by the response's size, without waiting. A write's response
        // exceeds its reservation if the data grew before the write was applied.
        state.permit(BudgetKind::ResponseBytes, &self.shared).charge(bytes);
        let held = self.shared.budget(BudgetKind::ResponseBytes).held_by(state.client);
        // The response to an applied write already exists, so it may exceed the response budget
        // that all clients share. A client that never reads could pile up such responses without
        // bound. So if this client alone now holds more than twice the limit, drop the response,
        // and report only that the write was executed.
        if *wait == CallWait::Commit && held > 2 * limits.response_bytes {
            return self.end(id, Err(Error::Unsent), now_ms);
        }

        let call = self.calls.expect_mut(id);
        call.trace.has_responded = true;
        self.recorder.record_response(call, bytes);
        self.output(id, CallOutput::Last(response));
        self.wait_for_client(id, CallWait::Close, now_ms);
    }

    fn end(&mut self, id: CallId, result: Result<Option<Response>, Error>, now_ms: u64) {
        self.end_with_limit(id, result, MAX_ITEMS_FREED_INLINE, now_ms);
    }

    /// Ends a call, and reports `result` to its client. Freeing a large range or many watchers at
    /// once would block the thread. So if the call holds more than `max_items` keys or watchers,
    /// frees that many and queues the call to continue later.
    fn end_with_limit(
        &mut self,
        id: CallId,
        mut result: Result<Option<Response>, Error>,
        max_items: usize,
        now_ms: u64,
    ) {
        self.wait(id, CallWait::Close, None, now_ms);

        if let ServiceCall {
            stream: Some(stream), state, is_closed, result: saved_result, ..
        } = self.calls.expect_mut(id)
        {
            // A call with many keys or watchers frees them in several steps, and gets here in each.
            // Only the first step is given the call's real result, so use the one that it saved.
            result = saved_result.take().map_or(result, |saved_result| *saved_result);
            let ClientService { replica, watchers, shared, .. } = self;
            let cx = &mut HandlerContext {
                replica,
                watchers,
                shared,
                id,
                state,
                has_time_slice: false,
                now_ms,
            };
            if !stream.free_some(max_items, cx) {
                *is_closed = true;
                *saved_result = Some(Box::new(result));
                return self.wait(id, CallWait::TimeSlice, None, now_ms);
            }

            stream.close(cx);
            result = result.map_err(|cause| cx.state.final_error(cause));
            self.draining.remove(id);
        }

        self.record_end(id, &result, now_ms);

        if let Err(error) = &mut result {
            let ServiceCall { envelope, state, .. } = self.calls.expect_mut(id);
            let auth = self.replica.store().auth();
            denial::add_details(error, &envelope.request, state.caller.user, auth);
        }
        self.calls.remove(id);
        self.output(id, CallOutput::End(result));
    }

    fn output(&mut self, id: CallId, output: CallOutput) {
        self.actions.push_back(ServiceAction::Output(id, output));
    }

    /// Returns whether the store has new events that may wake a watcher.
    fn must_scan(&self) -> bool {
        self.watchers.must_scan(self.replica.store()) && self.replica.has_caught_up()
    }

    /// Tells the store which old revisions it must keep, even if they are compacted, because
    /// watchers have not read their events yet.
    fn keep_watched_history(&mut self) {
        // That history only spares slow watchers from ending as compacted. Once over 7/8 of the
        // memory limit is in use, keep a quarter as much (1/64 of the limit instead of 1/16), to
        // leave the memory to the keys.
        let share = if self.replica.is_memory_low() { 4 } else { 1 };
        let max_bytes = self.shared.limits.watched_history_bytes / share;
        let offloaded = self.shared.offloaded.get_mut();
        let watched = self.watchers.needed_history(self.replica.store(), offloaded, max_bytes);
        self.replica.reader().set_watched(watched);
    }
}
