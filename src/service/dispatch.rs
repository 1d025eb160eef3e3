//! Runs the handlers of the open calls, and keeps track of what each call waits for.
//!
//! A handler runs at once when its call opens, gets its read index or is committed. After any other
//! wait it runs in a turn ([`Service::work`]), which the driver gives the priority of clients.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use super::budget::Budget;
use super::call::{Call, Calls, Head, Input, Output, Wait};
use super::context::{CallId, Context, Halt, Next, POLL_MS, Progress, Reply, Resource, Shared};
use super::error::Error;
use super::limits::Limits;
use super::methods::{Mode, Request, Response};
use super::response::Encode;
use super::shard::{SERVICE_EXECUTOR, Shard};
use super::turns::Turns;
use crate::replica::{Failure, Replica};
use crate::store::Applied;

/// The assumed time for an answer to reach its client.
const ANSWER_MS: u64 = 200;
/// The time after which a stopping server no longer waits for an election.
const HANDOVER_MS: u64 = 1_000;

/// The settings of a service.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The limits for clients.
    pub limits: Limits,
    /// The number of executors. All but the service's have a [`Shard`].
    pub executors: usize,
    /// True if the members' URLs begin with `https`.
    pub has_tls: bool,
}

/// One action of the service.
#[derive(Debug)]
pub enum Action {
    /// Pass this to the transport of the call.
    Output(CallId, Output),
    /// Pass the call to the [`Shard`] of this executor, behind the changes published so far.
    Delegate(usize, CallId, Head, Request),
    /// Count a read or a write that the replica did not serve.
    Failed(Mode, Failure),
}

/// One server with its clients' calls. See the [module](super).
pub struct Service {
    /// The driver passes it the inputs of peers and the disk, and executes its actions.
    pub replica: Replica<CallId>,
    shared: Shared,
    executors: usize,
    calls: Calls,
    /// Shared with the budgets, which add the calls that they admit.
    turns: Rc<RefCell<Turns>>,
    timers: BTreeSet<(u64, CallId)>,
    actions: VecDeque<Action>,
}

/// The inputs.
impl Service {
    /// Creates a service without calls.
    #[must_use]
    pub fn new(replica: Replica<CallId>, config: Config) -> Service {
        let Config { limits, executors, has_tls } = config;
        let shared = Shared {
            limits,
            budgets: [limits.txn_keys, limits.response_bytes].map(Budget::new),
            scheme: if has_tls { "https" } else { "http" },
            draining_since_ms: None,
        };
        Service {
            replica,
            shared,
            executors,
            calls: Calls::default(),
            turns: Rc::default(),
            timers: BTreeSet::new(),
            actions: VecDeque::new(),
        }
    }

    /// Handles an event of a call.
    pub fn input(&mut self, id: CallId, input: Input, now_ms: u64) {
        match (input, self.calls.get(id)) {
            (Input::Open(head, request), _) => self.open(id, head, request, false, now_ms),
            (Input::Message(message), Some(call)) if call.wait == Wait::Message => {
                call.stream.as_mut().expect("only a stream receives").receive(message);
                call.progress.give_up_ms = now_ms + self.shared.limits.max_wait_ms;
                self.wait(id, Wait::Turn, None);
            }
            (Input::Credit, Some(call)) if call.wait == Wait::Credit => {
                self.wait(id, Wait::Turn, None);
            }
            // A proposed write keeps its budgets: cancelling it saves no work. A call that waits
            // for a turn keeps its slot, which bounds the queue.
            (Input::Close, Some(call)) if matches!(call.wait, Wait::Commit | Wait::Turn) => {
                call.is_closed = true;
            }
            (Input::Close, Some(_)) => self.end(id, Ok(None)),
            (Input::Message(_) | Input::Credit | Input::Close, _) => {}
        }
    }

    /// Takes over a call that a [`Shard`] could not answer.
    pub fn resume(&mut self, id: CallId, head: Head, request: Request, now_ms: u64) {
        self.open(id, head, request, true, now_ms);
    }

    /// Continues reads whose read index the store has reached.
    pub fn serve(&mut self, reads: Vec<CallId>, now_ms: u64) {
        for id in reads {
            let Some(call) = self.calls.get(id) else { continue };
            if usize::from(id.executor) != SERVICE_EXECUTOR
                && let Some(owner) = Shard::serving(&call.head, &call.request, true, self.executors)
            {
                self.actions.push_back(Action::Delegate(
                    owner,
                    id,
                    call.head,
                    call.request.clone(),
                ));
                self.calls.remove(id);
            } else {
                call.progress.has_read_index = true;
                self.run(id, false, now_ms);
            }
        }
    }

    /// Continues writes that were applied.
    pub fn written(&mut self, writes: Vec<(CallId, Applied)>, now_ms: u64) {
        for (id, applied) in writes {
            self.calls.open(id).progress.applied = Some(applied);
            self.run(id, false, now_ms);
        }
    }

    /// Handles calls that the replica did not serve. Those that only lacked room try again.
    pub fn failed(&mut self, calls: Vec<CallId>, failure: Failure, now_ms: u64) {
        let is_transient = match failure {
            Failure::Overloaded => true,
            Failure::MemoryFull => !self.replica.alarms().memory,
            _ => false,
        };
        for id in calls {
            let Some(call) = self.calls.get(id) else { continue };
            if is_transient && now_ms < call.progress.give_up_ms {
                // A delete may need these budgets to make the room.
                call.progress.permits = None;
                self.wait(id, Wait::Sleep, Some((now_ms + 1).next_multiple_of(POLL_MS)));
            } else {
                let mode = if call.wait == Wait::Commit { Mode::Write } else { Mode::Read };
                self.actions.push_back(Action::Failed(mode, failure));
                self.end(id, Err(failure.into()));
            }
        }
    }

    /// Returns whether a call is ready for a turn.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.turns.borrow().is_empty()
    }

    /// Gives the next ready call its turn.
    pub fn work(&mut self, now_ms: u64) {
        let next = self.turns.borrow_mut().pop();
        // A call may end between the grant of its budget and its turn.
        if let Some(id) = next.filter(|id| self.calls.get(*id).is_some()) {
            self.run(id, true, now_ms);
        }
    }

    /// Returns the time by which [`tick`](Service::tick) must be called.
    #[must_use]
    pub fn next_deadline_ms(&self) -> u64 {
        let timer_ms = self.timers.first().map_or(u64::MAX, |(at_ms, _)| *at_ms);
        timer_ms.min(self.replica.next_deadline_ms())
    }

    /// Runs the timers that are due, also those of the replica.
    pub fn tick(&mut self, now_ms: u64) {
        if now_ms >= self.replica.next_deadline_ms() {
            self.replica.tick(now_ms);
            self.hand_over(now_ms);
        }
        while let Some((at_ms, id)) = self.timers.first().copied()
            && at_ms <= now_ms
        {
            self.expire(id, now_ms);
        }
    }

    /// Begins a shutdown: reports the server as not ready, and hands leadership over. Calls are
    /// served until [`Replica::stop`], so that those on their way do not fail.
    pub fn drain(&mut self, now_ms: u64) {
        self.shared.draining_since_ms.get_or_insert(now_ms);
        self.hand_over(now_ms);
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

    /// Returns whether no budget or timer is in use, as must be the case without open calls.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let is_unused = |budget: &Budget| budget.used() == 0 && !budget.is_contended();
        self.timers.is_empty() && self.shared.budgets.iter().all(is_unused)
    }
}

/// The steps of a call.
impl Service {
    fn open(
        &mut self,
        id: CallId,
        head: Head,
        request: Request,
        has_read_index: bool,
        now_ms: u64,
    ) {
        if head.access < request.method().row().access {
            return self.output(id, Output::End(Err(Error::NotAdmin)));
        }
        if head.requires_leader && !self.has_leader() {
            return self.output(id, Output::End(Err(Error::NoLeader)));
        }
        let patience_ms = match head.timeout_ms {
            Some(timeout_ms) => timeout_ms - ANSWER_MS.min(timeout_ms / 4),
            None => self.shared.limits.max_wait_ms,
        };
        let progress = Progress {
            client: head.client,
            give_up_ms: now_ms.saturating_add(patience_ms),
            has_read_index,
            applied: None,
            permits: None,
        };
        let call = Call {
            generation: id.generation,
            head,
            request,
            stream: None,
            progress,
            wait: Wait::Turn,
            timer_ms: None,
            is_closed: false,
        };
        self.calls.insert(id, call);
        self.run(id, false, now_ms);
    }

    /// Runs the handler or the stream of a call until it responds or waits.
    fn run(&mut self, id: CallId, has_turn: bool, now_ms: u64) {
        let has_leader = self.has_leader();
        let Call { head, request, stream, progress, is_closed, .. } = self.calls.open(id);
        if *is_closed {
            return self.end(id, Ok(None));
        }
        if head.requires_leader && !has_leader && request.method().is_endless() {
            return self.end(id, Err(Error::NoLeader));
        }
        let (replica, shared) = (&mut self.replica, &self.shared);
        let cx = &mut Context { replica, shared, progress, has_turn, now_ms };
        let next = match stream {
            Some(stream) => stream.next(cx),
            None => request.handle(cx).and_then(|reply| match reply {
                Reply::Done(response) => Ok(Next::Last(response)),
                Reply::Stream(begun) => {
                    *stream = Some(begun);
                    Err(Halt::Turn)
                }
            }),
        };
        match next {
            Ok(Next::More(response)) => {
                self.output(id, Output::More(response));
                self.wait_for_client(id, Wait::Credit, now_ms);
            }
            Ok(Next::Last(response)) => self.respond(id, response, now_ms),
            Ok(Next::End) => self.end(id, Ok(None)),
            Err(halt) => self.halt(id, halt, now_ms),
        }
    }

    fn halt(&mut self, id: CallId, halt: Halt, now_ms: u64) {
        match halt {
            Halt::Fail(error) => self.end(id, Err(error)),
            Halt::ReadIndex => {
                self.wait(id, Wait::ReadIndex, None);
                self.replica.request_read(id, now_ms);
            }
            Halt::Commit(command) => {
                self.wait(id, Wait::Commit, None);
                self.replica.request_write(id, command, now_ms);
            }
            Halt::Budget(resource, amount) => {
                let progress = &mut self.calls.open(id).progress;
                let Progress { client, give_up_ms, .. } = *progress;
                // An earlier run may have taken a budget that comes later in the order.
                progress.permit(Resource::ResponseBytes, &self.shared).charge(0);
                let turns = Rc::clone(&self.turns);
                let granted = move || turns.borrow_mut().push(client, id);
                progress.permit(resource, &self.shared).enqueue(amount, granted);
                self.wait(id, Wait::Budget, Some(give_up_ms));
            }
            Halt::Turn => self.wait(id, Wait::Turn, None),
            Halt::Sleep(for_ms) => self.wait(id, Wait::Sleep, Some(now_ms + for_ms)),
            Halt::Message => {
                self.calls.open(id).progress.permits = None;
                self.output(id, Output::Receive);
                self.wait(id, Wait::Message, None);
            }
        }
    }

    /// Sends the last response of a call. A large one is charged until the client has taken it.
    fn respond(&mut self, id: CallId, response: Response, now_ms: u64) {
        let (bytes, limits) = (response.len_bytes(), &self.shared.limits);
        if bytes <= limits.small_response_bytes {
            return self.end(id, Ok(Some(response)));
        }
        let Call { progress, wait, .. } = self.calls.open(id);
        progress.permit(Resource::TxnKeys, &self.shared).charge(0);
        // A write's response exceeds its reservation if the data changed before it was applied.
        progress.permit(Resource::ResponseBytes, &self.shared).charge(bytes);
        let held = self.shared.budgets[Resource::ResponseBytes as usize].held_by(progress.client);
        if *wait == Wait::Commit && held > 2 * limits.response_bytes {
            return self.end(id, Err(Error::Unsent));
        }
        self.output(id, Output::Last(response));
        self.wait_for_client(id, Wait::Close, now_ms);
    }

    /// Handles the timer of a call.
    fn expire(&mut self, id: CallId, now_ms: u64) {
        let is_contended =
            self.shared.budgets.iter().any(Budget::is_contended) || self.replica.is_memory_full();
        let call = self.calls.open(id);
        match call.wait {
            Wait::Sleep => self.wait(id, Wait::Turn, None),
            Wait::Budget => self.end(id, Err(Error::Overloaded("timed out waiting for admission"))),
            Wait::Credit | Wait::Close if is_contended && call.progress.permits.is_some() => {
                let error = call.request.method().unsent(Error::Unread);
                self.end(id, Err(error));
            }
            wait @ (Wait::Credit | Wait::Close) => self.wait_for_client(id, wait, now_ms),
            wait => unreachable!("a wait for {wait:?} has no timer"),
        }
    }

    fn wait_for_client(&mut self, id: CallId, wait: Wait, now_ms: u64) {
        self.wait(id, wait, Some(now_ms + self.shared.limits.max_unread_contended_ms));
    }

    /// Replaces the wait and the timer of a call.
    fn wait(&mut self, id: CallId, wait: Wait, timer_ms: Option<u64>) {
        let call = self.calls.open(id);
        call.wait = wait;
        if let Some(at_ms) = std::mem::replace(&mut call.timer_ms, timer_ms) {
            self.timers.remove(&(at_ms, id));
        }
        self.timers.extend(timer_ms.map(|at_ms| (at_ms, id)));
        if wait == Wait::Turn {
            self.turns.borrow_mut().push(call.head.client, id);
        }
    }

    fn end(&mut self, id: CallId, result: Result<Option<Response>, Error>) {
        let call = self.calls.open(id);
        if let Some(at_ms) = call.timer_ms {
            self.timers.remove(&(at_ms, id));
        }
        if let Some(stream) = &mut call.stream {
            stream.close(&mut self.replica);
        }
        self.calls.remove(id);
        self.output(id, Output::End(result));
    }

    fn output(&mut self, id: CallId, output: Output) {
        self.actions.push_back(Action::Output(id, output));
    }

    /// Continues a shutdown. Without a leader, calls fail instead of delaying it.
    fn hand_over(&mut self, now_ms: u64) {
        let Some(since_ms) = self.shared.draining_since_ms else { return };
        if self.has_leader() {
            // Refused on a follower, and during another transfer.
            let _ = self.replica.transfer_leadership(None, now_ms);
        } else if now_ms >= since_ms + HANDOVER_MS {
            self.replica.stop(now_ms);
        }
    }

    fn has_leader(&self) -> bool {
        self.replica.raft().leadership().1.is_some()
    }
}
