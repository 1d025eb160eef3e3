//! The simulated client transport of a server process: carries calls to the service, and their encoded responses back.
//!
//! It follows the protocol of `service/call.rs`, and checks that the service does too: one response at a time, whole messages, one end for each call, and no resource in use once all calls have ended.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Action, Input, Server, Turn};
use crate::history::Return;
use crate::invariants::Seen;
use crate::rpc::{Pace, Reply, Rpc};
use crate::violation::Property;
use crate::workload::RequestId;
use mokv::replica::Unready;
use mokv::service::{
    self, CallId, Encode, Envelope, Error, Message, Method, Occasion, Output, Record, Request,
    Response, SERVICE_EXECUTOR, Shape, TxnLimits, Verdict,
};
use mokv::store::AuthError;
use mokv::types::{ClusterId, LogRoom};

/// The longest duration of a call's background job, such as hashing a password, in µs.
const JOB_US: u64 = 200_000;
/// The longest delay before the response that grants a lock is sent, in µs. A cancellation can overtake the grant meanwhile.
const GRANT_US: u64 = 10_000;

/// The least time for which a write waits for a majority before it may fail with an unknown outcome, in ms. It is 100 ms less than the server's timeout, because a write may join a batch that is already that old.
const OUTAGE_MS: u64 = 4_900;

/// A call that has not ended.
#[derive(Debug)]
pub(super) struct Open {
    rpc: Rpc,
    /// The encoded response messages that the client has not received yet, each prefixed by its length.
    buffer: BytesMut,
    /// The input for the service once the client has read the last response. `None` if no response is unread.
    unread: Option<service::Input>,
    /// Messages from the client that the service has not asked for yet.
    unsent: Vec<Request>,
    is_receiving: bool,
    is_cancelled: bool,
    /// If the call's write fails with an unknown outcome before this time, that is a violation.
    known_until_ms: u64,
}

impl Pace {
    fn read_us(self, turn: &mut Turn<'_>) -> u64 {
        let most_us = match self {
            #[cfg(test)]
            Pace::Stalled => return u64::MAX / 2,
            Pace::Stalling if !turn.is_calm && turn.prng.below(3) == 0 => 4_000_000,
            Pace::Slow if !turn.is_calm => 50_000,
            _ => 200,
        };
        turn.prng.below(most_us)
    }
}

impl Open {
    /// Buffers a response, and reports it to the invariant checker. Complete messages go to the client at once, except for lock calls and calls in the history, which get them later.
    fn send(&mut self, request: RequestId, response: &Response, turn: &mut Turn<'_>) {
        response.put(&mut self.buffer, |out, len_bytes| out.put_u32(len_bytes as u32));
        let messages: Vec<Bytes> = match self.rpc.recorded {
            None if !self.is_lock() => std::iter::from_fn(|| self.message()).collect(),
            _ => Vec::new(),
        };
        turn.watch.responds(request, &self.rpc, &messages, self.buffer.is_empty());
        let reply = |message| Action::Reply { request, reply: Reply::Message(message) };
        turn.actions.extend(messages.into_iter().map(reply));
    }

    fn is_lock(&self) -> bool {
        self.rpc.request.method().row().shape == Shape::Wait
    }

    /// Sends the buffered response that grants a lock, unless the call was cancelled in the meantime.
    fn send_grant(&mut self, request: RequestId, turn: &mut Turn<'_>) {
        let Some(message) = self.is_lock().then(|| self.message()).flatten() else { return };
        if self.is_cancelled {
            return turn.watch.counts.add(Seen::DroppedGrant);
        }
        turn.watch.grants(request, &message);
        turn.actions.push(Action::Reply { request, reply: Reply::Message(message) });
    }

    /// Removes the next complete message from the buffer, if there is one.
    fn message(&mut self) -> Option<Bytes> {
        let len_bytes = u32::from_be_bytes(*self.buffer.first_chunk()?) as usize;
        (self.buffer.len() >= 4 + len_bytes).then(|| {
            self.buffer.advance(4);
            self.buffer.split_to(len_bytes).freeze()
        })
    }
}

impl Server {
    /// Returns the request of an open call, if there is one.
    pub(crate) fn open_call(&self) -> Option<&Request> {
        self.calls.values().next().map(|open| &open.rpc.request)
    }

    /// Opens a client call on one of the executors. A server that no longer listens, or whose memory was corrupted, rejects it.
    pub(super) fn open(&mut self, request: RequestId, rpc: Rpc, turn: &mut Turn<'_>) {
        if !self.is_listening || self.is_flipped() {
            return turn.actions.push(Action::Answer { request, answer: Return::NotDone });
        }

        let serving = self.mesh.layout.serving();
        let connection = rpc.connection.unwrap_or_else(|| turn.prng.next_u64());
        let executor = (serving.start + connection as usize % serving.len()) as u16;
        let mut taken = self.calls.keys().filter(|id| id.executor == executor).map(|id| id.slot);
        let slot = (0..).find(|slot| taken.next() != Some(*slot)).expect("a slot is free");
        let id = CallId { executor, slot, generation: request.0 as u32 };

        turn.say(|| format!("opens call {}: {:?}", request.0, rpc.request.method()), self.id);
        turn.watch.asks(request, &rpc, self.service.replica());
        if let Some(timeout_ms) = rpc.head.timeout_ms {
            turn.actions
                .push(Action::Later { after_us: timeout_ms * 1_000, input: Input::Deadline(id) });
        }

        let envelope = Envelope::new(rpc.head.clone(), rpc.request.clone(), TxnLimits::DEFAULT);
        let buffer = BytesMut::new();
        let unsent = Vec::new();
        self.calls.insert(
            id,
            Open {
                rpc,
                buffer,
                unread: None,
                unsent,
                is_receiving: false,
                is_cancelled: false,
                known_until_ms: turn.now_ms + OUTAGE_MS,
            },
        );
        self.pass(id, service::Input::Open(envelope), turn.now_ms);
    }

    /// Reports to the invariant checker that this server has entered a cluster. The checker keeps records per cluster, so the server's open calls are reported again.
    pub(super) fn enter(&self, cluster: ClusterId, turn: &mut Turn<'_>) {
        if turn.watch.enters(self.id, cluster) {
            turn.watch.begins_turn(self.id, self.service.replica());
            for (id, open) in &self.calls {
                turn.watch.asks(request_of(*id), &open.rpc, self.service.replica());
            }
        }
    }

    /// Passes a client's message to its stream. Without a message, cancels the call.
    pub(super) fn continue_call(
        &mut self,
        request: RequestId,
        message: Option<Request>,
        turn: &mut Turn<'_>,
    ) {
        let Some((&id, open)) = self.calls.iter_mut().find(|(id, _)| request_of(**id) == request)
        else {
            return;
        };
        let Some(message) = message else { return self.cancel(id, turn.now_ms) };
        turn.watch.continues(request, &message);
        open.unsent.push(message);
        self.pass_messages(id, turn.now_ms);
    }

    /// Cancels a call. The call may have ended already, in which case the service must ignore the cancellation.
    pub(super) fn cancel(&mut self, id: CallId, now_ms: u64) {
        self.calls.entry(id).and_modify(|open| open.is_cancelled = true);
        self.pass(id, service::Input::Cancel, now_ms);
    }

    /// Notifies the service that a client has read its response, so that the service may send the next one.
    pub(super) fn taken(&mut self, id: CallId, turn: &mut Turn<'_>) {
        let input = self.calls.get_mut(&id).and_then(|open| {
            open.send_grant(request_of(id), turn);
            open.unread.take()
        });
        self.pass(id, input.unwrap_or(service::Input::Credit), turn.now_ms);
    }

    /// Allows the open writes to end with an unknown outcome if this server is stopping, was removed, is installing a snapshot, or cannot store the log. In these states it may never see their result.
    pub(super) fn excuse_unknown_outcomes(&mut self) {
        let replica = self.service.replica();
        if self.is_stopping
            || replica.unready() == Some(Unready::Stopping)
            || replica.raft().is_installing()
            || replica.storage().log_room() < LogRoom::Deletes
        {
            self.calls.values_mut().for_each(|open| open.known_until_ms = 0);
        }
    }

    /// Starts rejecting new calls, and ends the calls that could last forever, such as watches.
    pub(super) fn stop_listening(&mut self, now_ms: u64) {
        self.is_listening = false;
        let endless = self.calls.iter().filter(|(_, open)| open.rpc.request.method().is_endless());
        for (id, method) in Vec::from_iter(endless.map(|(id, it)| (*id, it.rpc.request.method()))) {
            match method {
                // A watch stream gets its final responses, which the watcher sessions check like all others.
                Method::Watch => self.pass(id, service::Input::Drain, now_ms),
                _ => self.cancel(id, now_ms),
            }
        }
    }

    /// Executes the actions of the service. Returns whether it had any.
    pub(super) fn execute_calls(&mut self, turn: &mut Turn<'_>) -> bool {
        let mut had_any = false;
        while let Some(action) = self.service.poll() {
            had_any = true;
            match action {
                service::Action::Output(id, output) => match usize::from(id.executor) {
                    SERVICE_EXECUTOR => self.output(id, output, turn),
                    to => self.send_to_worker(to, Message::Output(id, output), turn),
                },
                service::Action::Send(to, message) => self.send_to_worker(to, message, turn),
                service::Action::Run(id, job) => {
                    let after_us = turn.prng.below(JOB_US);
                    turn.actions.push(Action::Later { after_us, input: Input::Job(id, job) });
                }
                service::Action::Log(Occasion::Audit, record) if !is_consistent(&record) => {
                    turn.watch.report(Property::Answers, format!("{} audits {record:?}", self.id));
                }
                service::Action::Served(_)
                | service::Action::Grouped(_)
                | service::Action::RefusedWatch(_)
                | service::Action::Failed(..)
                | service::Action::Log(..) => {}
            }
        }
        had_any
    }

    /// Checks for leaks: a server without open calls must have no budget, watcher or timer in use.
    pub(super) fn check_rest(&self, turn: &mut Turn<'_>) {
        if self.calls.is_empty() && !(self.service.is_at_rest() && self.mesh.is_at_rest()) {
            let detail =
                format!("{} has no call, but a budget, a watcher or a timer is in use", self.id);
            turn.watch.report(Property::Calls, detail);
        }
    }

    pub(super) fn output(&mut self, id: CallId, output: Output, turn: &mut Turn<'_>) {
        let Some(open) = self.calls.get_mut(&id) else {
            let detail = format!("{} continues call {} after its end", self.id, id.generation);
            return turn.watch.report(Property::Calls, detail);
        };

        let (response, next) = match output {
            Output::More(response) => (response, service::Input::Credit),
            Output::Last(response) => (response, service::Input::Close),
            Output::Receive => {
                open.is_receiving = true;
                return self.pass_messages(id, turn.now_ms);
            }
            Output::End(result) => {
                match &result {
                    Ok(Some(last)) => open.send(request_of(id), last, turn),
                    // "Key not found" reveals the state of a key just as a value does, so it is checked like a response.
                    Err(Error::KeyNotFound) => {
                        turn.watch.responds(request_of(id), &open.rpc, &[], true);
                    }
                    Ok(None) | Err(_) => {}
                }
                return self.end(id, result.map(drop), turn);
            }
        };

        if open.unread.replace(next).is_some() {
            let detail = format!("{} responds to call {} without credit", self.id, id.generation);
            turn.watch.report(Property::Calls, detail);
        }

        open.send(request_of(id), &response, turn);
        let after_us =
            if open.is_lock() { turn.prng.below(GRANT_US) } else { open.rpc.pace.read_us(turn) };
        turn.actions.push(Action::Later { after_us, input: Input::Taken(id) });
    }

    fn pass_messages(&mut self, id: CallId, now_ms: u64) {
        let open = self.calls.get_mut(&id).expect("the call is open");
        if !open.unsent.is_empty() && std::mem::take(&mut open.is_receiving) {
            let messages = std::mem::take(&mut open.unsent);
            self.pass(id, service::Input::Messages(messages), now_ms);
        }
    }

    fn end(&mut self, id: CallId, result: Result<(), Error>, turn: &mut Turn<'_>) {
        let request = request_of(id);
        let mut open = self.calls.remove(&id).expect("the call is open");
        open.send_grant(request, turn);

        // The checks compare only the kind of a permission error, so its details are dropped here.
        let result = match result {
            Err(Error::Denied(_)) => Err(AuthError::PermissionDenied.into()),
            result => result,
        };

        turn.watch.ends(self.id, request, &result);
        let is_write = open.rpc.recorded.is_some() && !open.is_cancelled;
        if is_write && result == Err(Error::OutcomeUnknown) && turn.now_ms < open.known_until_ms {
            let detail = format!("{} does not know the outcome of call {}", self.id, request.0);
            turn.watch.report(Property::Failover, detail);
        }

        let result = if open.is_cancelled { Err(open.rpc.request.method().late()) } else { result };
        turn.say(|| format!("ends call {}: {result:?}", request.0), self.id);
        let messages: Vec<Bytes> = std::iter::from_fn(|| open.message()).collect();
        if result.is_ok() && !open.buffer.is_empty() {
            let detail = format!("{} ends call {} within a message", self.id, request.0);
            turn.watch.report(Property::Answers, detail);
        }

        turn.actions.push(match open.rpc.recorded {
            Some(call) => {
                let result = result.map(|()| messages);
                let answer = turn.watch.answers(
                    request,
                    call,
                    &open.rpc.request,
                    result,
                    self.service.replica(),
                );
                Action::Answer { request, answer }
            }
            None => Action::Reply { request, reply: Reply::End(result) },
        });
    }
}

/// Returns the id of the request that opened a call. The simulator stores it as the call's generation.
pub(super) fn request_of(id: CallId) -> RequestId {
    RequestId(id.generation.into())
}

/// Returns whether an audit record is plausible: a successful put has a revision, and a failed call has none.
fn is_consistent(Record { method, subject, verdict, .. }: &Record) -> bool {
    match verdict {
        Verdict::Ok => subject.revision.is_some() || !matches!(method, Method::Put | Method::Set),
        // A call without a time limit, such as a lock, may fail after its write was executed.
        _ => subject.revision.is_none() || method.is_endless(),
    }
}
