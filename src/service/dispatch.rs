//! Runs the handlers of the open calls, and keeps track of what each call waits for.
//!
//! A handler runs at once when its call opens, gets its read index or is committed. After any other wait, the call joins the run queue and runs in a time slice ([`Service::work`]). The driver schedules those slices with the priority of client work.

mod batches;
mod dismissals;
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

use super::admission::budget::Budget;
use super::admission::limits::Limits;
use super::admission::turns::Turns;
use super::admission::writes::WriteQueue;
use super::auth::jwt::Jwt;
use super::auth::password::{Job, JobResult};
use super::auth::token::Credential;
use super::call::{Call, Envelope, Input, Output, Wait};
use super::context::{CallId, Context, Halt, Next, POLL_MS, Progress, Reply, Resource, Shared};
use super::error::Error;
use super::methods::{Mode, Request, Response, Shape};
use super::record::{Occasion, Record, Source};
use super::response::Encode;
use super::shards::gets::point_key;
use super::shards::layout::Layout;
use super::shards::mesh::Message;
use super::slots::Slots;
use super::watchers::{WatchCounts, Watchers};
use super::{denial, guard, handlers};
use crate::replica::{Failure, Replica};
use crate::store::{Applied, PREFETCH_KEYS};
use batches::Batches;
use dismissals::Dismissals;
use groups::Groups;
use owners::Owners;
use records::Recorder;
use writes::Queued;

/// The maximum number of keys or watchers that an ending call frees outside a time slice. It is small because a closing connection ends all its calls at once.
const FEW_ITEMS: usize = 8;

/// The settings of a service.
#[derive(Clone, Debug)]
pub struct Config {
    /// The limits for clients.
    pub limits: Limits,
    /// The number and roles of the executors. Each worker has a [`Shard`](super::Shard).
    pub layout: Layout,
    /// The JWT keys. If they are set, logins get a JWT instead of a simple token.
    pub jwt: Option<Arc<Jwt>>,
}

/// An action that the service asks its driver to execute.
#[derive(Debug)]
pub enum Action {
    /// Pass this to the transport of the call.
    Output(CallId, Output),
    /// Send this message to the executor with this number, after all messages that were sent to it before.
    Send(usize, Message),
    /// Run the job on another thread, and pass its result to [`Service::job_done`].
    Run(CallId, Job),
    /// Count linearizable reads that the replica has served.
    Served(usize),
    /// Count writes that completed as part of a write group.
    Grouped(usize),
    /// Count a read or a write that the replica did not serve.
    Failed(Mode, Failure),
    /// Count and log a watch of this client that was rejected for lack of memory. Its stream stays open.
    RefusedWatch(Arc<Source>),
    /// Log an ended call.
    Log(Occasion, Box<Record>),
}

/// The state machine that runs the calls of one server's clients, and owns its replica. See the [module](super).
pub struct Service {
    pub(super) replica: Replica<CallId>,
    shared: Shared,
    layout: Layout,
    owners: Owners,
    batches: Batches,
    groups: Groups,
    dismissals: Dismissals,
    drained_workers: usize,
    calls: Slots<Call>,
    /// The calls that are ready to run. Budgets share this queue, so that they can add a call when they grant its claim.
    turns: Rc<RefCell<Turns>>,
    timers: BTreeSet<(u64, CallId)>,
    writes: WriteQueue<Queued>,
    /// The calls whose puts wait in `writes` while they hold some of a budget.
    waiting_with_budgets: BTreeSet<CallId>,
    /// The number of writes that wait for admission or for their commit.
    pending_writes: usize,
    watchers: Watchers<CallId>,
    /// The version of the users and roles that idle streams were last checked against.
    auth_version: u64,
    recorder: Recorder,
    actions: VecDeque<Action>,
}

/// The methods that the driver calls, and the handling of the replica's results.
impl Service {
    /// Creates a service without calls.
    #[must_use]
    pub fn new(replica: Replica<CallId>, config: Config) -> Service {
        let Config { limits, layout, jwt } = config;

        Service {
            shared: Shared::new(limits, jwt),
            replica,
            layout,
            owners: Owners::new(layout),
            batches: Batches::default(),
            groups: Groups::default(),
            dismissals: Dismissals::default(),
            drained_workers: 0,
            calls: Slots::default(),
            turns: Rc::default(),
            timers: BTreeSet::new(),
            writes: WriteQueue::new(),
            waiting_with_budgets: BTreeSet::new(),
            pending_writes: 0,
            watchers: Watchers::new(),
            auth_version: 0,
            recorder: Recorder::default(),
            actions: VecDeque::new(),
        }
    }

    /// Handles an event of a call.
    pub fn input(&mut self, id: CallId, input: Input, now_ms: u64) {
        if matches!(input, Input::Close | Input::Cancel) {
            // Batched gets and grouped writes have no call yet, and need one to be closed.
            self.ungroup(id, now_ms);
            self.unbatch_for(id);
            self.release_renewals_for(id, now_ms);
        }

        match (input, self.calls.get(id)) {
            (Input::Open(envelope), _) => self.open(id, envelope, now_ms),
            (Input::Refused(refused), _) => self.refuse(id, *refused, now_ms),
            (Input::Messages(messages), Some(call)) if call.is_receiving => {
                call.is_receiving = messages.is_empty();
                self.recorder.received(call, &messages);
                call.stream.as_mut().expect("only a stream receives").receive(messages);
                self.continue_stream(id, Wait::Idle, now_ms);
            }
            (Input::Credit, Some(_)) => self.continue_stream(id, Wait::Credit, now_ms),
            (Input::Drain, Some(_)) => self.dismiss(id, Error::ShuttingDown, now_ms),
            // Closing is postponed in these waits. A proposed write or a running job keeps its budgets, because cancelling it would save no work. A call in the run queue keeps its slot, which bounds the length of that queue.
            (Input::Close, Some(call))
                if matches!(call.wait, Wait::Commit | Wait::Job | Wait::Turn) =>
            {
                call.is_closed = true;
            }
            (Input::Close, Some(_)) => self.end(id, Ok(None), now_ms),
            (Input::Cancel, Some(call)) => {
                call.progress.is_cancelled = true;
                self.input(id, Input::Close, now_ms);
            }
            (
                Input::Messages(_) | Input::Credit | Input::Drain | Input::Close | Input::Cancel,
                _,
            ) => {}
        }
    }

    /// Continues reads whose read index the store has reached.
    pub(super) fn serve(&mut self, reads: Vec<CallId>, now_ms: u64) {
        let passed_on: usize = reads.iter().map(|id| self.serve_batch(*id, now_ms)).sum();
        let reads = self.with_batches(reads);
        self.actions.push_back(Action::Served(reads.len() + passed_on));

        for reads in reads.chunks(PREFETCH_KEYS) {
            let keys =
                reads.iter().filter_map(|id| point_key(&self.calls.peek(*id)?.envelope.request));
            self.replica.store().prefetch_reads(keys);
            for &id in reads {
                let Some(call) = self.calls.get(id) else { continue };
                call.progress.has_read_index = true;
                self.run(id, false, now_ms);
            }
        }
    }

    /// Resumes the calls whose writes were applied.
    fn written(&mut self, writes: Vec<(CallId, Applied)>, now_ms: u64) {
        for (id, applied) in writes {
            let Some(applied) = self.keep_for_worker(id, applied, now_ms) else { continue };
            let Some(call) = self.calls.get(id) else {
                // A write without a call may be the withdrawal of a claim on a lock.
                self.shared.claims.get_mut().written(id);
                continue;
            };

            if let Some(ticket) = call.ticket.take() {
                self.writes[ticket.lane].finish(ticket, true, now_ms);
            }
            if let Some(record) = &mut call.trace.draft {
                record.subject.amend(&call.envelope.request, &applied, self.replica.store());
            }

            call.progress.applied = Some(applied);
            call.progress.is_in_doubt = false;
            self.run(id, false, now_ms);
        }
        self.send_results();
    }

    /// Resumes a call whose authentication job has finished.
    pub fn job_done(&mut self, id: CallId, result: JobResult, now_ms: u64) {
        let Some(Call { envelope, progress, .. }) = self.calls.get(id) else { return };

        let auth = self.replica.store().auth();
        let tokens = self.shared.tokens.get_mut();
        if let Request::Authenticate(login) = &envelope.request {
            handlers::auth::remember(&login.name, login.password.as_bytes(), &result, auth, tokens);
        } else if let Credential::Password(login) = &envelope.head.credential {
            handlers::auth::remember(&login.name, &login.password, &result, auth, tokens);
        }

        progress.job = Some(Box::new(result));
        progress.permits = None;
        self.run(id, false, now_ms);
    }

    /// Records the Unix time that corresponds to `now_ms`. The expiry of tokens is measured in Unix time.
    pub fn set_wall_clock(&mut self, unix_ms: u64, now_ms: u64) {
        self.shared.tokens.get_mut().epoch_ms = unix_ms.saturating_sub(now_ms);
        self.replica.input(crate::replica::Input::WallClock(unix_ms), now_ms);
    }

    /// Handles calls that the replica did not serve. Retries them if the failure is transient and they have time left, and otherwise ends them.
    pub(super) fn failed(&mut self, calls: Vec<CallId>, failure: Failure, now_ms: u64) {
        for id in self.with_batches(calls) {
            self.ungroup(id, now_ms);
            let Some(call) = self.calls.get(id) else {
                self.shared.claims.get_mut().failed(id, now_ms);
                continue;
            };

            call.progress.is_in_doubt = failure == Failure::OutcomeUnknown;
            let is_transient = match failure {
                Failure::Overloaded | Failure::Superseded => true,
                Failure::OutcomeUnknown => call.method().row().mode == Mode::Renew,
                _ => false,
            };
            if !is_transient || now_ms >= call.progress.give_up_ms || call.is_closed {
                self.give_up(id, failure, now_ms);
                continue;
            }

            call.progress.permits = None;
            if call.wait == Wait::Commit && failure != Failure::OutcomeUnknown {
                // The write had no effect, so run the handler again. The write then waits in its lane if the replica has no capacity.
                self.resume(id, now_ms);
            } else {
                self.wait(id, Wait::Sleep, Some((now_ms + 1).next_multiple_of(POLL_MS)), now_ms);
            }
        }
    }

    /// Returns whether [`work`](Service::work) has anything to do.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.turns.borrow().is_empty()
            || self.must_scan()
            || self.must_relay()
            || self.auth_version != self.replica.store().auth().version()
    }

    /// Does one time slice of client work: wakes watchers, relays events to workers, and runs the next ready call.
    pub fn work(&mut self, now_ms: u64) {
        let version = self.replica.store().auth().version();
        if std::mem::replace(&mut self.auth_version, version) != version {
            // Users or roles have changed. Wake the idle streams, so that their permissions are checked again when they run.
            let ids: Vec<_> = self.calls.iter().map(|(id, _)| id).collect();
            ids.into_iter().for_each(|id| self.wake(id, Wait::Idle, now_ms));
        }

        if self.must_scan() {
            for id in self.watchers.scan(self.replica.store(), 4 * self.shared.limits.turn_keys) {
                self.wake(id, Wait::Idle, now_ms);
            }
        }
        if self.must_relay() {
            self.relay_events(now_ms);
        }

        let next = self.turns.borrow_mut().pop();
        // The call may have ended since a budget put it into the run queue.
        if let Some(id) = next.filter(|id| self.calls.get(*id).is_some()) {
            self.run(id, true, now_ms);
        }

        self.keep_watched_history();
    }

    /// Returns the time by which [`tick`](Service::tick) must be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let timer_ms = self.timers.first().map_or(u64::MAX, |(at_ms, _)| *at_ms);
        let retry_ms = self.shared.claims.borrow().next_deadline_ms();
        timer_ms
            .min(retry_ms)
            .min(self.shared.renewals.borrow().deadline_ms().unwrap_or(u64::MAX))
            .min(self.owners.publish_at_ms)
            .min(self.dismissals.deadline_ms())
            .min(self.recorder.next_deadline_ms())
            .min(self.replica.next_deadline_ms())
    }

    /// Runs the timers that are due, also those of the replica.
    pub fn tick(&mut self, now_ms: u64) {
        // Release deferred renewals before the replica ticks. After a pause of the process, that tick could otherwise expire their leases.
        self.release_due_renewals(now_ms);

        if now_ms >= self.replica.next_deadline_ms() {
            self.replica.tick(now_ms);
            self.keep_watched_history();
            self.notice_leader(now_ms);
            self.send_streams_away(now_ms);
            self.shared.hand_over(&mut self.replica, now_ms);
        }

        self.shared.claims.get_mut().tick(&mut self.replica, now_ms);
        self.tick_records(now_ms);
        self.tick_owners(now_ms);
        self.end_dismissed(now_ms);

        while let Some((at_ms, id)) = self.timers.first().copied()
            && at_ms <= now_ms
        {
            self.expire(id, now_ms);
        }
    }

    /// Begins a shutdown: reports the server as not ready, and transfers leadership. Calls are still served until [`Stop`](crate::replica::Input::Stop), so that requests in transit do not fail.
    pub fn drain(&mut self, now_ms: u64) {
        self.shared.draining_since_ms.get_or_insert(now_ms);
        self.shared.hand_over(&mut self.replica, now_ms);
    }

    /// Returns whether the driver should delay [`Stop`](crate::replica::Input::Stop). `Lock` and `Campaign` calls that the shutdown has ended must first remove their keys, which would otherwise block other clients.
    #[must_use]
    pub fn is_withdrawing(&self, now_ms: u64) -> bool {
        self.has_withdrawals()
            && self.shared.handover_ends_ms(&self.replica).is_some_and(|ends_ms| now_ms < ends_ms)
    }

    /// Returns whether the key of an ended `Lock` or `Campaign` call still has to be removed from its queue.
    #[must_use]
    pub fn has_withdrawals(&self) -> bool {
        self.shared.claims.borrow().has_withdrawals()
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<Action> {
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

    /// Returns whether no budget, watcher or timer is in use. This must hold whenever no call is open.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let is_unused = |budget: &Budget| budget.used() == 0 && !budget.is_contended();
        self.timers.is_empty()
            && self.waiting_with_budgets.is_empty()
            && self.pending_writes == 0
            && self.writes.is_empty()
            && !self.batches.has_gets()
            && !self.shared.claims.borrow().has_open_calls()
            && self.watchers.counts().open == 0
            && self.shared.loans.borrow().is_empty()
            && self.shared.watch_memory.used() == 0
            && self.shared.budgets.iter().all(is_unused)
    }
}

/// The steps of a call.
impl Service {
    fn open(&mut self, id: CallId, envelope: Arc<Envelope>, now_ms: u64) {
        let refusal = self.refusal(&envelope.head, envelope.request.method(), now_ms);
        self.calls.insert(id, Call::new(envelope, &self.shared.limits, now_ms));
        match refusal {
            Some(error) => self.end(id, Err(error), now_ms),
            None => self.run(id, false, now_ms),
        }
    }

    /// Runs the handler or the stream of a call until it responds or waits.
    fn run(&mut self, id: CallId, has_turn: bool, now_ms: u64) {
        let Call { is_receiving, envelope, stream, progress, is_closed, .. } = self.calls.open(id);
        if *is_closed {
            return self.end_within(id, Ok(None), self.shared.limits.turn_keys, now_ms);
        }

        let Service { replica, watchers, shared, .. } = self;
        let cx = &mut Context { replica, watchers, shared, id, progress, has_turn, now_ms };
        let Envelope { head, request, .. } = &**envelope;

        let had_stream = stream.is_some();
        let admitted = guard::admit(request, head, had_stream, cx);
        let next = admitted.and_then(|()| match stream {
            Some(stream) => stream.next(cx),
            None => request.handle(cx).and_then(|reply| match reply {
                Reply::Done(response) => Ok(Next::Last(response)),
                Reply::Stream(begun) => {
                    // The handler has returned a stream, which replaces it from the next run on.
                    *stream = Some(begun);
                    Err(Halt::Turn)
                }
            }),
        });

        let has_begun_stream = stream.is_some() && !had_stream;
        if stream.as_ref().is_some_and(|stream| stream.is_receptive()) && !*is_receiving {
            *is_receiving = true;
            self.output(id, Output::Receive);
        }

        self.record_refused_watches(id);
        self.record_compacted_watches(id, now_ms);

        match next {
            Ok(Next::More(response)) => {
                self.recorder.sent(self.calls.open(id), response.len_bytes());
                self.output(id, Output::More(response));
                self.wait_for_client(id, Wait::Credit, now_ms);
            }
            Ok(Next::Last(response)) => self.respond(id, response, now_ms),
            Ok(Next::End) => self.end(id, Ok(None), now_ms),
            Err(Halt::Turn) if has_begun_stream => self.resume(id, now_ms),
            Err(halt) => self.halt(id, halt, now_ms),
        }
    }

    /// Ends a call or begins its wait, according to what its handler returned.
    fn halt(&mut self, id: CallId, halt: Halt, now_ms: u64) {
        match halt {
            Halt::Fail(error) => self.end(id, Err(error), now_ms),
            Halt::ReadIndex => {
                self.wait(id, Wait::ReadIndex, None, now_ms);
                self.replica.request_read(id, now_ms);
            }
            Halt::Commit(write) => self.commit(id, write, now_ms),
            Halt::Job(job) => {
                self.wait(id, Wait::Job, None, now_ms);
                self.actions.push_back(Action::Run(id, job));
            }
            Halt::Budget(resource, amount) => {
                let progress = &mut self.calls.open(id).progress;
                let Progress { client, give_up_ms, .. } = *progress;
                // An earlier run may hold response memory, which comes last in the order of budgets. Release it, because waiting for an earlier budget while holding it could deadlock.
                progress.permit(Resource::ResponseBytes, &self.shared).charge(0);
                let turns = Rc::clone(&self.turns);
                let granted = move || turns.borrow_mut().push(client, id);
                progress.permit(resource, &self.shared).enqueue(amount, granted);
                self.wait(id, Wait::Budget, Some(give_up_ms), now_ms);
            }
            Halt::Turn => self.wait(id, Wait::Turn, None, now_ms),
            Halt::Lend(loan, until_ms) => self.lend(id, loan, until_ms, now_ms),
            Halt::Sleep(for_ms) => self.wait(id, Wait::Sleep, Some(now_ms + for_ms), now_ms),
            Halt::Idle(until_ms) => {
                self.calls.open(id).progress.permits = None;
                self.wait(id, Wait::Idle, until_ms, now_ms);
            }
        }
    }

    /// Sends the last response of a call. A large response is charged to the response budget until the client has taken it.
    fn respond(&mut self, id: CallId, response: Response, now_ms: u64) {
        let bytes = response.len_bytes();
        let limits = &self.shared.limits;
        let Call { progress, wait, envelope, .. } = self.calls.open(id);

        // A small response ends the call at once. A call that waited for a lock stays open, so that the lock can be released if the transport cannot deliver the grant.
        if bytes <= limits.small_response_bytes
            && envelope.request.method().row().shape != Shape::Wait
        {
            return self.end(id, Ok(Some(response)), now_ms);
        }

        progress.permit(Resource::TxnKeys, &self.shared).charge(0);
        // Charge the actual size. A write's response exceeds its reservation if the data grew before the write was applied.
        progress.permit(Resource::ResponseBytes, &self.shared).charge(bytes);
        let held = self.shared.budget(Resource::ResponseBytes).held_by(progress.client);
        if *wait == Wait::Commit && held > 2 * limits.response_bytes {
            return self.end(id, Err(Error::Unsent), now_ms);
        }

        let call = self.calls.open(id);
        call.trace.has_responded = true;
        self.recorder.sent(call, bytes);
        self.output(id, Output::Last(response));
        self.wait_for_client(id, Wait::Close, now_ms);
    }

    fn end(&mut self, id: CallId, result: Result<Option<Response>, Error>, now_ms: u64) {
        self.end_within(id, result, FEW_ITEMS, now_ms);
    }

    /// Ends a call. If its stream has more than `max_items` keys or watchers to free, frees that many and continues in the next time slice.
    fn end_within(
        &mut self,
        id: CallId,
        mut result: Result<Option<Response>, Error>,
        max_items: usize,
        now_ms: u64,
    ) {
        self.wait(id, Wait::Close, None, now_ms);

        if let Call { stream: Some(stream), progress, is_closed, result: first, .. } =
            self.calls.open(id)
        {
            // If an earlier attempt to end the call ran out of time, its result takes precedence.
            result = first.take().map_or(result, |first| *first);
            let Service { replica, watchers, shared, .. } = self;
            let cx =
                &mut Context { replica, watchers, shared, id, progress, has_turn: false, now_ms };
            if !stream.shed(max_items, cx) {
                *is_closed = true;
                *first = Some(Box::new(result));
                return self.wait(id, Wait::Turn, None, now_ms);
            }

            stream.close(cx);
            result = result.map_err(|cause| cx.progress.failure(cause));
            self.dismissals.remove(id);
        }

        self.record_end(id, &result, now_ms);

        if let Err(error) = &mut result {
            let Call { envelope, progress, .. } = self.calls.open(id);
            let auth = self.replica.store().auth();
            denial::adapt(error, &envelope.request, progress.caller.user, auth);
        }
        self.calls.remove(id);
        self.output(id, Output::End(result));
    }

    fn output(&mut self, id: CallId, output: Output) {
        self.actions.push_back(Action::Output(id, output));
    }

    fn must_scan(&self) -> bool {
        self.watchers.must_scan(self.replica.store()) && self.replica.has_caught_up()
    }

    /// Sets the history that the store must keep for watchers that have not read it yet. Less is kept while memory is low.
    fn keep_watched_history(&mut self) {
        let share = if self.replica.is_memory_scarce() { 4 } else { 1 };
        let max_bytes = self.shared.limits.watched_history_bytes / share;
        let loans = self.shared.loans.get_mut();
        let watched = self.watchers.watched(self.replica.store(), loans, max_bytes);
        self.replica.reader().set_watched(watched);
    }
}
