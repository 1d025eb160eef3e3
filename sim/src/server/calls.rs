//! The simulated client transport of a server process: carries calls to the service, and their
//! encoded responses back.
//!
//! It follows the protocol of `service/call.rs`, and checks that the service does too: one response
//! at a time, whole messages, one end for each call, and no resource in use once all calls have
//! ended.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{IterationContext, ProcessAction, ProcessInput, SimServer};
use crate::history::CallResult;
use crate::invariants::CoveragePoint;
use crate::rpc::{CallEvent, ReadSpeed, SimCall};
use crate::violation::CheckedProperty;
use crate::workload::SimRequestId;
use mokv::replica::NotReadyReason;
use mokv::service::{
    self, CallEnvelope, CallId, CallOutcome, CallOutput, CallRecord, CallShape, EncodeResponse,
    Error, ExecutorMessage, LogReason, Method, Request, Response, SERVICE_EXECUTOR, TxnLimits,
};
use mokv::store::AuthError;
use mokv::types::{ClusterId, LogSpace};

/// The longest duration of a call's background job, such as hashing a password, in µs.
const MAX_JOB_US: u64 = 200_000;
/// The longest delay before the response that grants a lock is sent, in µs. A cancellation can
/// overtake the grant meanwhile.
const MAX_GRANT_DELAY_US: u64 = 10_000;

/// The least time for which a write waits for a majority before it may fail with an unknown
/// outcome, in ms. It is 100 ms less than the server's timeout, because a write may join a batch
/// that is already that old.
const MIN_MAJORITY_WAIT_MS: u64 = 4_900;

/// A call that has not ended.
#[derive(Debug)]
pub(super) struct SimOpenCall {
    rpc: SimCall,
    /// The encoded response messages that the client has not received yet, each prefixed by its
    /// length.
    buffer: BytesMut,
    /// The input for the service once the client has read the last response. `None` if no response
    /// is unread.
    input_after_read: Option<service::CallInput>,
    /// Messages from the client that the service has not asked for yet.
    pending_messages: Vec<Request>,
    is_receiving: bool,
    is_cancelled: bool,
    /// If the call's write fails with an unknown outcome before this time, that is a violation.
    outcome_known_until_ms: u64,
}

impl ReadSpeed {
    fn draw_read_delay_us(self, ctx: &mut IterationContext<'_>) -> u64 {
        let max_us = match self {
            #[cfg(test)]
            ReadSpeed::Stalled => return u64::MAX / 2,
            ReadSpeed::Stalling if !ctx.is_liveness_phase && ctx.prng.below(3) == 0 => 4_000_000,
            ReadSpeed::Slow if !ctx.is_liveness_phase => 50_000,
            _ => 200,
        };
        ctx.prng.below(max_us)
    }
}

impl SimOpenCall {
    /// Buffers a response, and reports it to the invariant checker. Complete messages go to the
    /// client at once, except for lock calls and calls in the history, which get them later.
    fn send(&mut self, request: SimRequestId, response: &Response, ctx: &mut IterationContext<'_>) {
        response.put(&mut self.buffer, |out, len_bytes| out.put_u32(len_bytes as u32));
        let messages: Vec<Bytes> = match self.rpc.history_call {
            None if !self.is_lock() => std::iter::from_fn(|| self.next_message()).collect(),
            _ => Vec::new(),
        };
        ctx.invariants.on_response(request, &self.rpc, &messages, self.buffer.is_empty());
        for message in &messages {
            ctx.invariants.check_session_result(request, &self.rpc.request, Ok(message));
        }

        let reply = |message| ProcessAction::Reply { request, reply: CallEvent::Message(message) };
        ctx.actions.extend(messages.into_iter().map(reply));
    }

    fn is_lock(&self) -> bool {
        self.rpc.request.method().properties().shape == CallShape::Wait
    }

    /// Sends the buffered response that grants a lock, unless the call was cancelled in the
    /// meantime.
    fn send_grant(&mut self, request: SimRequestId, ctx: &mut IterationContext<'_>) {
        let Some(message) = self.is_lock().then(|| self.next_message()).flatten() else { return };
        if self.is_cancelled {
            return ctx.invariants.counts.add(CoveragePoint::DroppedGrant);
        }
        ctx.invariants.on_lock_granted(request, &message);
        ctx.actions.push(ProcessAction::Reply { request, reply: CallEvent::Message(message) });
    }

    /// Removes the next complete message from the buffer, if there is one.
    fn next_message(&mut self) -> Option<Bytes> {
        let len_bytes = u32::from_be_bytes(*self.buffer.first_chunk()?) as usize;
        (self.buffer.len() >= 4 + len_bytes).then(|| {
            self.buffer.advance(4);
            self.buffer.split_to(len_bytes).freeze()
        })
    }
}

impl SimServer {
    /// Returns the request of an open call, if there is one.
    pub(crate) fn any_open_call(&self) -> Option<&Request> {
        self.calls.values().next().map(|open| &open.rpc.request)
    }

    /// Opens a client call on one of the executors. A server that no longer listens, or whose
    /// memory was corrupted, rejects it.
    pub(super) fn open(
        &mut self,
        request: SimRequestId,
        rpc: SimCall,
        ctx: &mut IterationContext<'_>,
    ) {
        if !self.is_listening || self.has_corrupt_memory() {
            return ctx
                .actions
                .push(ProcessAction::Respond { request, result: CallResult::NotDone });
        }

        let serving = self.workers.layout.serving();
        let connection = rpc.connection.unwrap_or_else(|| ctx.prng.next_u64());
        let executor = (serving.start + connection as usize % serving.len()) as u16;
        let mut used_slots =
            self.calls.keys().filter(|id| id.executor == executor).map(|id| id.slot);
        let slot = (0..).find(|slot| used_slots.next() != Some(*slot)).expect("a slot is free");
        let id = CallId { executor, slot, generation: request.0 as u32 };

        ctx.log(|| format!("opens call {}: {:?}", request.0, rpc.request.method()), self.id);
        ctx.invariants.on_request(request, &rpc, self.service.replica(), ctx.now_us);
        if let Some(timeout_ms) = rpc.head.timeout_ms {
            ctx.actions.push(ProcessAction::Schedule {
                after_us: timeout_ms * 1_000,
                input: ProcessInput::Deadline(id),
            });
        }

        let envelope = CallEnvelope::new(rpc.head.clone(), rpc.request.clone(), TxnLimits::DEFAULT);
        let buffer = BytesMut::new();
        let pending_messages = Vec::new();
        self.calls.insert(
            id,
            SimOpenCall {
                rpc,
                buffer,
                input_after_read: None,
                pending_messages,
                is_receiving: false,
                is_cancelled: false,
                outcome_known_until_ms: ctx.now_ms + MIN_MAJORITY_WAIT_MS,
            },
        );
        self.send_call_input(id, service::CallInput::Open(envelope), ctx.now_ms);
    }

    /// Reports to the invariant checker that this server has entered a cluster. The checker keeps
    /// records per cluster, so the server's open calls are reported again.
    pub(super) fn on_cluster_entered(&self, cluster: ClusterId, ctx: &mut IterationContext<'_>) {
        if ctx.invariants.on_join(self.id, cluster) {
            ctx.invariants.begin_iteration(self.id, self.service.replica());
            for (id, open) in &self.calls {
                let replica = self.service.replica();
                ctx.invariants.on_request(request_of(*id), &open.rpc, replica, ctx.now_us);
            }
        }
    }

    /// Passes a client's message to its stream. Without a message, cancels the call.
    pub(super) fn continue_call(
        &mut self,
        request: SimRequestId,
        message: Option<Request>,
        ctx: &mut IterationContext<'_>,
    ) {
        let Some((&id, open)) = self.calls.iter_mut().find(|(id, _)| request_of(**id) == request)
        else {
            return;
        };
        let Some(message) = message else { return self.cancel(id, ctx.now_ms) };
        ctx.invariants.on_stream_message(request, &message);
        open.pending_messages.push(message);
        self.pass_messages(id, ctx.now_ms);
    }

    /// Cancels a call. The call may have ended already, in which case the service must ignore the
    /// cancellation.
    pub(super) fn cancel(&mut self, id: CallId, now_ms: u64) {
        self.calls.entry(id).and_modify(|open| open.is_cancelled = true);
        self.send_call_input(id, service::CallInput::Cancel, now_ms);
    }

    /// Notifies the service that a client has read its response, so that the service may send the
    /// next one.
    pub(super) fn on_response_read(&mut self, id: CallId, ctx: &mut IterationContext<'_>) {
        let input = self.calls.get_mut(&id).and_then(|open| {
            open.send_grant(request_of(id), ctx);
            open.input_after_read.take()
        });
        self.send_call_input(id, input.unwrap_or(service::CallInput::Credit), ctx.now_ms);
    }

    /// Allows the open writes to end with an unknown outcome if this server is stopping, was
    /// removed, is installing a snapshot, or cannot store the log. In these states it may never see
    /// their result.
    pub(super) fn allow_unknown_outcomes(&mut self) {
        let replica = self.service.replica();
        if self.is_stopping
            || replica.not_ready_reason() == Some(NotReadyReason::Stopping)
            || replica.raft().is_installing()
            || replica.storage().log_space() < LogSpace::DeletesOnly
        {
            self.calls.values_mut().for_each(|open| open.outcome_known_until_ms = 0);
        }
    }

    /// Starts rejecting new calls, and ends the calls that could last forever, such as watches.
    pub(super) fn stop_listening(&mut self, now_ms: u64) {
        self.is_listening = false;
        let endless = self.calls.iter().filter(|(_, open)| open.rpc.request.method().is_endless());
        for (id, method) in
            Vec::from_iter(endless.map(|(id, call)| (*id, call.rpc.request.method())))
        {
            match method {
                // A watch stream gets its final responses, which the watcher sessions check like
                // all others.
                Method::Watch => self.send_call_input(id, service::CallInput::Drain, now_ms),
                _ => self.cancel(id, now_ms),
            }
        }
    }

    /// Executes the actions of the service. Returns whether it had any.
    pub(super) fn execute_calls(&mut self, ctx: &mut IterationContext<'_>) -> bool {
        let mut had_any = false;
        while let Some(action) = self.service.poll() {
            had_any = true;
            match action {
                service::ServiceAction::Output(id, output) => match usize::from(id.executor) {
                    SERVICE_EXECUTOR => self.output(id, output, ctx),
                    to => self.send_to_worker(to, ExecutorMessage::Output(id, output), ctx),
                },
                service::ServiceAction::Send(to, message) => self.send_to_worker(to, message, ctx),
                service::ServiceAction::Run(id, job) => {
                    let after_us = ctx.prng.below(MAX_JOB_US);
                    ctx.actions.push(ProcessAction::Schedule {
                        after_us,
                        input: ProcessInput::JobDone(id, job),
                    });
                }
                service::ServiceAction::Log(LogReason::Audit, record)
                    if !is_consistent(&record) =>
                {
                    ctx.invariants.report(
                        CheckedProperty::Responses,
                        format!("{} audits {record:?}", self.id),
                    );
                }
                service::ServiceAction::Served(_)
                | service::ServiceAction::Grouped(_)
                | service::ServiceAction::RejectedWatch(_)
                | service::ServiceAction::Failed(..)
                | service::ServiceAction::Log(..) => {}
            }
        }
        had_any
    }

    /// Checks for leaks: a server without open calls must have no budget, watcher or timer in use.
    pub(super) fn check_no_leaks(&self, ctx: &mut IterationContext<'_>) {
        if self.calls.is_empty() && !(self.service.holds_no_resources() && self.workers.is_idle()) {
            let detail =
                format!("{} has no call, but a budget, a watcher or a timer is in use", self.id);
            ctx.invariants.report(CheckedProperty::Calls, detail);
        }
    }

    pub(super) fn output(
        &mut self,
        id: CallId,
        output: CallOutput,
        ctx: &mut IterationContext<'_>,
    ) {
        let Some(open) = self.calls.get_mut(&id) else {
            let detail = format!("{} continues call {} after its end", self.id, id.generation);
            return ctx.invariants.report(CheckedProperty::Calls, detail);
        };

        let (response, next) = match output {
            CallOutput::More(response) => (response, service::CallInput::Credit),
            CallOutput::Last(response) => (response, service::CallInput::Close),
            CallOutput::Receive => {
                open.is_receiving = true;
                return self.pass_messages(id, ctx.now_ms);
            }
            CallOutput::End(result) => {
                match &result {
                    Ok(Some(last)) => open.send(request_of(id), last, ctx),
                    // "Key not found" reveals the state of a key just as a value does, so it is
                    // checked like a response.
                    Err(Error::KeyNotFound) => {
                        let ends_at_message_boundary = true;
                        ctx.invariants.on_response(
                            request_of(id),
                            &open.rpc,
                            &[],
                            ends_at_message_boundary,
                        );
                    }
                    Ok(None) | Err(_) => {}
                }
                return self.end(id, result.map(drop), ctx);
            }
        };

        if open.input_after_read.replace(next).is_some() {
            let detail = format!("{} responds to call {} without credit", self.id, id.generation);
            ctx.invariants.report(CheckedProperty::Calls, detail);
        }

        open.send(request_of(id), &response, ctx);
        let after_us = if open.is_lock() {
            ctx.prng.below(MAX_GRANT_DELAY_US)
        } else {
            open.rpc.read_speed.draw_read_delay_us(ctx)
        };
        ctx.actions
            .push(ProcessAction::Schedule { after_us, input: ProcessInput::ResponseRead(id) });
    }

    fn pass_messages(&mut self, id: CallId, now_ms: u64) {
        let open = self.calls.get_mut(&id).expect("the call is open");
        if !open.pending_messages.is_empty() && std::mem::take(&mut open.is_receiving) {
            let messages = std::mem::take(&mut open.pending_messages);
            self.send_call_input(id, service::CallInput::Messages(messages), now_ms);
        }
    }

    fn end(&mut self, id: CallId, result: Result<(), Error>, ctx: &mut IterationContext<'_>) {
        let request = request_of(id);
        let mut open = self.calls.remove(&id).expect("the call is open");
        open.send_grant(request, ctx);

        // The checks compare only the kind of a permission error, so its details are dropped here.
        let result = match result {
            Err(Error::Denied(_)) => Err(AuthError::PermissionDenied.into()),
            result => result,
        };

        ctx.invariants.on_call_end(self.id, request, &result);
        let is_write = open.rpc.history_call.is_some() && !open.is_cancelled;
        if is_write
            && result == Err(Error::OutcomeUnknown)
            && ctx.now_ms < open.outcome_known_until_ms
        {
            let detail = format!("{} does not know the outcome of call {}", self.id, request.0);
            ctx.invariants.report(CheckedProperty::Failover, detail);
        }

        let result = if open.is_cancelled {
            Err(open.rpc.request.method().deadline_error())
        } else {
            result
        };
        ctx.log(|| format!("ends call {}: {result:?}", request.0), self.id);
        let messages: Vec<Bytes> = std::iter::from_fn(|| open.next_message()).collect();
        if result.is_ok() && !open.buffer.is_empty() {
            let detail = format!("{} ends call {} within a message", self.id, request.0);
            ctx.invariants.report(CheckedProperty::Responses, detail);
        }

        ctx.actions.push(match open.rpc.history_call {
            Some(call) => {
                let result = result.map(|()| messages);
                let call_result = ctx.invariants.check_result(
                    request,
                    call,
                    &open.rpc.request,
                    result,
                    self.service.replica(),
                );
                ProcessAction::Respond { request, result: call_result }
            }
            None => {
                if let Err(error) = &result {
                    ctx.invariants.check_session_result(request, &open.rpc.request, Err(error));
                }
                ProcessAction::Reply { request, reply: CallEvent::End(result) }
            }
        });
    }
}

/// Returns the id of the request that opened a call. The simulator stores it as the call's
/// generation.
pub(super) fn request_of(id: CallId) -> SimRequestId {
    SimRequestId(id.generation.into())
}

/// Returns whether an audit record is plausible: a successful put has a revision, and a failed call
/// has none.
fn is_consistent(CallRecord { method, subject, outcome, .. }: &CallRecord) -> bool {
    match outcome {
        CallOutcome::Ok => {
            subject.revision.is_some() || !matches!(method, Method::Put | Method::Set)
        }
        // A call without a time limit, such as a lock, may fail after its write was executed.
        _ => subject.revision.is_none() || method.is_endless(),
    }
}
