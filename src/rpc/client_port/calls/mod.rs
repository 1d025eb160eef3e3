//! Tracks the open calls of one connection, and moves each through its stages.
//!
//! ```text
//!                 request complete              a response that fits the window
//!  ReceivingCall ------------------> WaitingCall -------------------------------> ended
//!                                         | any other output                        ^
//!                                         v                                         |
//!  a bidirectional stream ---------> SendingCall -----------------------------------+
//! ```
//!
//! A call also ends when it is cancelled, at its deadline, or with the connection.
//!
//! - The *service* executes the calls. Its *outputs*, such as responses, arrive in the connection's
//!   inbox.
//! - A *pipeline* is a bidirectional stream whose messages each carry many calls.
//! - A *time slice* is one poll of the connection's task. It makes several *passes* of the
//!   connection's loop.
//! - A *tick* is the connection's periodic check for slow clients.
//! - A *budget* is a memory limit that clients share.

mod dense_map;
mod pages;
mod pipeline;
mod requests;
mod responses;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use foldhash::fast::FixedState;
use hashbrown::HashMap;
use http::request::Parts;

use super::backend::{LastResponse, OutputInbox, ServiceBackend};
use super::body::{BodyReader, RequestBudgets};
use super::call::{OpenCall, ReceivingCall, SendingCall, WaitingCall};
use super::call_memory::CallMemory;
use super::credential::CredentialReader;
use super::exchange::{AbortReason, HttpResponder};
use super::observe::CallEnd;
use super::port::{PortState, RemoteClient};
use super::ready::ReadyStreams;
use super::route::{CallOptions, RequestRoute, route};
use super::slots::ConnectionUsage;
use super::streaming::StreamingResponse;
use crate::service::{
    CallInput, CallOutput, CallShape, ClientIdentity, Error, Method, MethodMode, OverloadCause,
    WriteOutcome,
};
use dense_map::DenseMap;
use pipeline::{OpenPipelinedCall, PipelineState};

/// The minimum allocation size of the buffer into which small responses are encoded.
const RESPONSE_BUFFER_BYTES: usize = 4 << 10;
const TOO_MANY_CALLS: Error = Error::Overloaded(OverloadCause::OpenCalls);

/// All open calls of one connection. Each call is identified by a token, a number that is unique
/// within the connection, and is in exactly one of `receiving`, `waiting`, `sending` and
/// `pipelined`.
pub(super) struct ConnectionCalls<B: ServiceBackend, R: HttpResponder> {
    port: Rc<PortState<B>>,
    remote: RemoteClient,
    credentials: CredentialReader,
    inbox: Rc<OutputInbox>,
    budgets: RequestBudgets,
    memory: CallMemory,
    /// The buffer into which small responses are encoded. Each is then split off, so that many
    /// share one allocation.
    encode_buffer: BytesMut,
    next_token: u64,
    /// The calls whose request is still arriving, or waits for memory.
    receiving: BTreeMap<u64, ReceivingCall<R>>,
    /// The calls that are being executed, and have no response yet.
    waiting: HashMap<u64, WaitingCall<R>, FixedState>,
    /// The bidirectional streams, and the calls whose response is sent piece by piece.
    sending: HashMap<u64, Box<SendingCall<R>>, FixedState>,
    /// The calls that arrived inside a pipeline, a bidirectional stream whose messages each carry
    /// many calls. The stream itself is a separate call in `sending`.
    pipelined: DenseMap<OpenPipelinedCall>,
    /// The queues of requests and results of each pipeline (a stream that carries many calls),
    /// under the key that the stream has in `sending`.
    pipelines: HashMap<u64, Box<PipelineState>, FixedState>,
    /// The tokens of the calls in `sending` that were woken and can make progress.
    ready: Arc<ReadyStreams>,
    /// The deadlines of the calls that have one, earliest first.
    deadlines: BTreeSet<(Instant, u64)>,
    /// The number of incomplete requests that this connection last added to the thread's total,
    /// [`PortState::incomplete_requests`]. The next update subtracts it again.
    reported_request_count: usize,
    /// True once the server shuts down. Calls without a natural end, such as watches, are then
    /// rejected.
    is_draining: bool,
    /// The free space in the socket's send buffer, in bytes. It is read at the start of each
    /// iteration of the connection's event loop, and reduced as responses are written. Responses
    /// that do not fit wait in `sending`.
    writable_bytes: usize,
    /// The time for which the client has read nothing from its socket, although bytes were waiting
    /// for it. The connection is closed once this exceeds `max_unread_ms`.
    unread_ms: u64,
    /// The time at which the current iteration of the connection's event loop began. All calls that
    /// begin or end in the iteration use it, which saves reading the clock for each.
    now: Instant,
    /// The time at which a response was last sent or a call last ended. It decides which idle
    /// connection is closed first at the connection limit. See [`ConnectionUsage::last_used`].
    last_used: Instant,
}

impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    pub(super) fn new(
        port: Rc<PortState<B>>,
        remote: RemoteClient,
        accepted_at: Instant,
        waker: Waker,
    ) -> Self {
        let budgets = RequestBudgets::new(&port, remote.origin);
        ConnectionCalls {
            credentials: CredentialReader::new(remote.user, port.config.jwt.clone()),
            ready: ReadyStreams::new(waker.clone()),
            inbox: OutputInbox::new(waker),
            memory: CallMemory::new(&budgets.buffer_bytes, remote.origin),
            budgets,
            encode_buffer: BytesMut::new(),
            next_token: 0,
            receiving: BTreeMap::new(),
            waiting: HashMap::default(),
            sending: HashMap::default(),
            pipelined: DenseMap::new(),
            pipelines: HashMap::default(),
            deadlines: BTreeSet::new(),
            reported_request_count: 0,
            is_draining: false,
            writable_bytes: 0,
            unread_ms: 0,
            now: accepted_at,
            last_used: accepted_at,
            remote,
            port,
        }
    }

    /// Returns true if the inbox has outputs of the service that are not processed yet.
    pub(super) fn has_outputs(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Returns true if responses are ready to continue, but have not been written, for example
    /// because the socket's send buffer was full.
    pub(super) fn has_ready_responses(&self) -> bool {
        self.ready.len() > 0
    }

    /// Ends the calls that have no natural end, such as watches, because the server shuts down.
    /// Their clients then resume them at another member.
    pub(super) fn drain(&mut self) {
        self.is_draining = true;

        let calls = self
            .waiting
            .values()
            .map(|waiting| &waiting.call)
            .chain(self.sending.values().map(|sending| &sending.call));
        let endless = calls.filter(|call| call.options.method.is_endless());
        let watch_of = |call: &OpenCall| call.id.filter(|_| call.options.method == Method::Watch);

        for (token, watch) in Vec::from_iter(endless.map(|call| (call.token, watch_of(call)))) {
            match (self.pipelines.get_mut(&token), watch) {
                (Some(pipeline), _) => pipeline.stop(Ok(())),
                // Do not abort a watch here, but ask the service that runs it to end it. An idle
                // watch may need to be sent a final response first.
                (None, Some(id)) => self.port.backend.send(id, CallInput::Drain),
                (None, None) => self.abort(token, |_| Error::ShuttingDown.into()),
            }
        }
    }

    /// Returns whether the connection has open calls, and when it was last used. That decides
    /// whether it is closed as idle, and which connection is closed to make room at the connection
    /// limit.
    pub(super) fn usage(&self, is_established: bool) -> ConnectionUsage {
        ConnectionUsage { is_established, is_busy: self.is_busy(), last_used: self.last_used }
    }

    /// Returns true if any call is open.
    pub(super) fn is_busy(&self) -> bool {
        !self.receiving.is_empty() || !self.waiting.is_empty() || !self.sending.is_empty()
    }

    /// Returns the earliest deadline of all calls.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Resets the count of work spent on decompressing requests and converting them to protobuf.
    /// Call it at the start of each poll of the connection's task, because that work is limited per
    /// poll.
    pub(super) fn begin_time_slice(&mut self) {
        self.budgets.work_bytes = 0;
    }

    /// Caches the current time and the free space in the socket's send buffer for the methods that
    /// follow. Call it at the start of each iteration of the connection's event loop.
    pub(super) fn begin_pass(&mut self, now: Instant, writable_bytes: usize) {
        self.now = now;
        self.writable_bytes = writable_bytes;
    }

    /// Returns true if the error responses that the client has left unread exceed its memory limit,
    /// so that the connection must be closed. If the socket's send buffer has space, the client is
    /// reading again, and the count of unread responses is reset first.
    pub(super) fn has_too_many_failures(&mut self, writable_bytes: usize) -> bool {
        if writable_bytes > 0 {
            self.memory.release_unsent_failures();
        }
        self.memory.is_exhausted()
    }

    /// Accepts a new request and processes as much of its body as has arrived.
    pub(super) fn open(&mut self, head: &Parts, body: R::Body, responder: R, cx: &mut Context<'_>) {
        let route = route(head, &self.remote, &self.port.config, &mut self.credentials);
        let options = match route {
            RequestRoute::Call(ref options) => options.clone(),
            RequestRoute::Page(_) | RequestRoute::Metrics => CallOptions::PAGE,
            RequestRoute::Static(response) => return drop(self.reply(responder, *response)),
            RequestRoute::Rejected(response) => {
                self.port.observer.call_rejected();
                return drop(self.reply(responder, *response));
            }
        };

        let method = options.method;
        let source = self.remote.source(&head.headers);
        let call = self.new_call(options, source);
        let properties = method.properties();
        if !self
            .memory
            .try_reserve_call(self.open_call_count(), properties.mode == MethodMode::Renew)
        {
            return self.fail(call, responder, TOO_MANY_CALLS.into());
        }

        match route {
            RequestRoute::Page(page) => return self.run_next_check(call, responder, page),
            RequestRoute::Metrics => return self.send_metrics(call, responder),
            _ => {}
        }

        let decoder = call.options.decoder(self.budgets.txn, &head.headers);
        let receiving =
            ReceivingCall { call, body: BodyReader::new(body, method, decoder), responder };
        if properties.shape == CallShape::Duplex {
            self.open_duplex(receiving)
        } else {
            self.receive(receiving, cx)
        }
    }

    /// Reads more of each request that is still incomplete.
    pub(super) fn poll_receiving(&mut self, cx: &mut Context<'_>) {
        for (_, receiving) in std::mem::take(&mut self.receiving) {
            self.receive(receiving, cx);
        }
    }

    /// Takes the responses and errors that have been queued for this connection, and passes each to
    /// its call.
    pub(super) fn process_outputs(&mut self) {
        while let Some((token, output)) = self.inbox.pop() {
            if let Some(waiting) = self.waiting.remove(&token) {
                self.handle_first_output(waiting, output);
            } else if let Some(sending) = self.sending.remove(&token) {
                self.queue_output(sending, output);
            } else {
                self.handle_pipelined_output(token, output);
            }
        }
    }

    /// Continues the responses that were woken, until the socket's send buffer is full.
    pub(super) fn poll_sending(&mut self) {
        for _ in 0..self.ready.len() {
            if self.writable_bytes == 0 {
                return;
            }
            if let Some(sending) = self.ready.pop().and_then(|token| self.sending.remove(&token)) {
                self.send(sending);
            }
        }
    }

    /// Ends the calls that the client has cancelled.
    pub(super) fn end_cancelled(&mut self, cx: &mut Context<'_>) {
        let receiving =
            self.receiving.iter_mut().map(|(token, entry)| (*token, &mut entry.responder));
        let waiting = self.waiting.iter_mut().map(|(token, entry)| (*token, &mut entry.responder));

        // A call in `sending` is woken when its client cancels it, and `poll_sending` normally ends
        // it then. But `poll_sending` does nothing while the socket's send buffer is full, so in
        // that case check all those calls here.
        let checked_count = if self.writable_bytes == 0 { usize::MAX } else { 0 };
        let sending = self.sending.iter_mut().take(checked_count).filter_map(|(token, entry)| {
            entry
                .streaming
                .writer
                .responder
                .is_cancelled(&mut Context::from_waker(&entry.waker))
                .then_some(*token)
        });

        let cancelled = receiving
            .chain(waiting)
            .filter_map(|(token, responder)| responder.is_cancelled(cx).then_some(token));
        for token in cancelled.chain(sending).collect::<Vec<_>>() {
            self.abort(token, |_| AbortReason::ClientGone);
        }
    }

    /// Fails the calls whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((deadline, token)) = self.deadlines.first().copied()
            && deadline <= now
        {
            self.abort(token, |call| match call.id {
                Some(_) => call.options.method.deadline_error().into(),
                None => Error::DeadlineExceeded(WriteOutcome::NotDone).into(),
            });
        }
    }

    /// Fails the calls whose client sends or reads too slowly, and frees unused memory. Call it
    /// every `tick_ms`.
    ///
    /// `has_read` is true if the client has read from its socket since this method last ran, or no
    /// bytes are waiting for it. Returns true if the client has read nothing for too long, and the
    /// connection must be closed.
    pub(super) fn tick(&mut self, has_read: bool) -> bool {
        self.memory.shrink(self.open_call_count());
        self.pipelined.shrink();

        let limits = self.port.limits;
        let max_receiving = Duration::from_millis(limits.max_receiving_ms);
        // Find the requests that arrive too slowly.
        let unfinished = self.receiving.iter_mut().filter_map(|(token, receiving)| {
            (receiving.body.blocks_others() || receiving.call.started_at + max_receiving < self.now)
                .then_some(*token)
        });

        // Find the calls to abort: those whose client has stopped reading the response, and those
        // whose client has stopped in the middle of a large message while other requests wait for
        // its reserved memory.
        let unread = self.sending.iter_mut().filter_map(|(token, sending)| {
            let StreamingResponse { writer, requests, .. } = &mut sending.streaming;
            if let Some(reader) = requests.as_mut() {
                reader.release_idle_budget();
            }
            let blocks_others = requests.as_mut().is_some_and(BodyReader::blocks_others)
                && !self.pipelines.get(token).is_some_and(|pipeline| pipeline.awaits_service());
            (writer.tick(limits.tick_ms) > limits.max_unread_stream_ms || blocks_others)
                .then_some(*token)
        });

        for token in unfinished.chain(unread).collect::<Vec<_>>() {
            self.abort(token, |call| match call.id {
                Some(_) => call.options.method.dropped_response_error(Error::Unread).into(),
                None => Error::Overloaded(OverloadCause::SlowRequest).into(),
            });
        }

        self.unread_ms = if has_read { 0 } else { self.unread_ms + limits.tick_ms };
        self.unread_ms > limits.max_unread_ms
    }

    /// Returns the approximate number of calls for which the connection must reserve memory. That
    /// includes cancelled calls that are still being executed, because they still use memory.
    fn open_call_count(&self) -> usize {
        self.receiving.len()
            + self.inbox.outstanding_calls().max(self.pipelined.len())
            + self.sending.len()
    }
}

/// The transitions of a call between `receiving`, `waiting` and `sending`.
impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    /// Creates a call with a new token and its deadline, and reports its start to the metrics.
    fn new_call(&mut self, options: CallOptions, source: Arc<ClientIdentity>) -> OpenCall {
        self.port.observer.call_began(options.method);
        let mut call = OpenCall {
            token: 0,
            options,
            source,
            started_at: self.now,
            deadline: None,
            id: None,
            page: None,
        };
        self.assign_token(&mut call);
        call
    }

    /// Assigns a new token to a call, and starts its timeout.
    fn assign_token(&mut self, call: &mut OpenCall) {
        call.token = self.next_token;
        self.next_token += 1;
        self.set_deadline(call, call.options.timeout);
    }

    /// Replaces the deadline of a call by one that is `timeout` from now.
    fn set_deadline(&mut self, call: &mut OpenCall, timeout: Option<Duration>) {
        if let Some(deadline) = call.deadline {
            self.deadlines.remove(&(deadline, call.token));
        }
        let now = || if call.options.is_pipelined { self.now } else { Instant::now() };
        call.deadline = timeout.and_then(|timeout| now().checked_add(timeout));
        self.deadlines.extend(call.deadline.map(|deadline| (deadline, call.token)));
    }

    /// Reads more of a call's request, and passes the request to the service once it is complete.
    fn receive(&mut self, mut receiving: ReceivingCall<R>, cx: &mut Context<'_>) {
        let Poll::Ready(message) = receiving.body.poll_message(&mut self.budgets, cx) else {
            self.receiving.insert(receiving.call.token, receiving);
            return;
        };

        let ReceivingCall { mut call, body, responder } = receiving;
        let submitted = match message {
            Ok(message) => self.decode_and_submit(&mut call, Ok(message), body.admission_permit),
            Err(AbortReason::Failed(error)) => self.decode_and_submit(&mut call, Err(error), None),
            Err(AbortReason::ClientGone) => return self.end(&call, CallEnd::Cancelled),
        };

        match submitted {
            Ok(()) => drop(self.waiting.insert(call.token, WaitingCall { call, responder })),
            Err(error) => self.fail(call, responder, error.into()),
        }
    }

    /// Opens a bidirectional stream, such as a watch. The call is submitted at once with an empty
    /// request. The client's messages are read later, when the service that executes the call asks
    /// for them.
    fn open_duplex(&mut self, ReceivingCall { mut call, body, responder }: ReceivingCall<R>) {
        match self.decode(&call, Bytes::new()) {
            Ok(request) => {
                self.submit(&mut call, request, 0, None);
                let sending = self.begin_sending(call, responder, Some(body));
                if sending.call.options.method == Method::Pipeline {
                    self.pipelines
                        .insert(sending.call.token, PipelineState::new(sending.waker.clone()));
                }
                self.sending.insert(sending.call.token, sending);
            }
            Err(error) => self.fail(call, responder, error.into()),
        }
    }

    /// Handles the first output of the service for a call: starts the response, fails the call, or
    /// records the result of a health check.
    fn handle_first_output(
        &mut self,
        WaitingCall { mut call, responder }: WaitingCall<R>,
        output: CallOutput,
    ) {
        match (output, call.page.take()) {
            (output, Some(mut page)) => {
                // This is the result of one check of a health endpoint such as `/readyz`. Such a
                // check reads no value, so its response is never split, and always arrives in
                // `CallOutput::End`.
                page.record(if let CallOutput::End(result) = output { result } else { Ok(None) });
                self.run_next_check(call, responder, page);
            }
            (CallOutput::End(Err(error)), None) => self.fail(call, responder, error.into()),
            (output, None) => self.respond(call, responder, output),
        }
    }

    /// Ends the open call `token` in whichever stage it is, for the reason that `cause` returns.
    fn abort(&mut self, token: u64, cause: impl FnOnce(&OpenCall) -> AbortReason) {
        if let Some(ReceivingCall { call, responder, .. }) = self.receiving.remove(&token) {
            let abort = cause(&call);
            self.fail(call, responder, abort);
        } else if let Some(waiting) = self.waiting.remove(&token) {
            match cause(&waiting.call) {
                AbortReason::Failed(error) => {
                    self.handle_first_output(waiting, CallOutput::End(Err(error)))
                }
                AbortReason::ClientGone => self.end(&waiting.call, CallEnd::Cancelled),
            }
        } else if let Some(pipelined) = self.pipelined.get(token) {
            let AbortReason::Failed(error) = cause(&pipelined.call) else {
                unreachable!("a client cancels only whole pipelines")
            };
            self.handle_pipelined_output(token, CallOutput::End(Err(error)));
        } else {
            let sending = self.sending.remove(&token).expect("the call is open");
            let abort = cause(&sending.call);
            self.finish(*sending, Err(abort));
        }
    }

    /// Ends a call whose response has not begun. Sends the error unless the client is gone.
    fn fail(&mut self, call: OpenCall, responder: R, abort: AbortReason) {
        let AbortReason::Failed(error) = abort else { return self.end(&call, CallEnd::Cancelled) };
        let CallOptions { method, codec, .. } = call.options;
        self.port.observer.call_failed(method, &call.source, &error);
        let status = codec.status(method, &error);
        let sent = self.reply(responder, codec.failure(&status, call.id.map(|_| method)));
        self.end(&call, sent.map_or(CallEnd::Cancelled, |()| CallEnd::Failed(status.code)));
    }

    /// Queues a small, complete response, such as an error, without waiting for the client to read.
    /// If the socket's send buffer is full, the response counts against the client's memory limit,
    /// so that unread responses cannot pile up without bound.
    fn reply(&mut self, responder: R, response: http::Response<Bytes>) -> Result<(), AbortReason> {
        if self.writable_bytes == 0 {
            self.memory.charge_unsent_failure();
        }
        self.last_used = self.now;
        responder.reply(response)
    }

    /// Ends a call that was removed from `sending`, and sends its final status.
    fn finish(
        &mut self,
        SendingCall { call, streaming, .. }: SendingCall<R>,
        result: Result<(), AbortReason>,
    ) {
        let writer = streaming.writer;
        let &CallOptions { method, codec, .. } = &call.options;

        let mut failure = match self.end_pipeline(call.token, result) {
            Ok(()) => None,
            Err(AbortReason::Failed(error)) if writer.has_sent_head => {
                self.port.observer.call_failed(method, &call.source, &error);
                Some(codec.status(method, &error))
            }
            Err(abort) => return self.fail(call, writer.responder, abort),
        };

        if let Some(status) = failure.as_mut().filter(|_| method == Method::Pipeline) {
            status
                .message
                .insert_str(0, "the results so far stand; for the rest of the pipeline: ");
        }

        let end =
            failure.as_ref().map_or(CallEnd::Succeeded, |status| CallEnd::Failed(status.code));
        self.end(&call, writer.finish(failure.as_ref()).map_or(CallEnd::Cancelled, |()| end));
    }

    /// Closes a call that was removed from its map, and reports its end to the metrics.
    fn end(&mut self, call: &OpenCall, end: CallEnd) {
        let last_response =
            if end == CallEnd::Succeeded { LastResponse::Sent } else { LastResponse::NotSent };
        self.close(call, last_response);
        self.last_used = self.now;
        self.port.observer.call_ended(call.options.method, end, self.now - call.started_at);
    }

    /// Removes the deadline of a call, and notifies the service unless the service has already
    /// ended the call.
    fn close(&mut self, call: &OpenCall, last_response: LastResponse) {
        if let Some(deadline) = call.deadline {
            self.deadlines.remove(&(deadline, call.token));
        }
        self.port.backend.close(call.id, last_response);
    }
}

impl<B: ServiceBackend, R: HttpResponder> Drop for ConnectionCalls<B, R> {
    fn drop(&mut self) {
        let open = self.receiving.keys().chain(self.waiting.keys()).chain(self.sending.keys());
        for token in open.copied().collect::<Vec<_>>() {
            self.abort(token, |_| AbortReason::ClientGone);
        }
        self.report_incomplete_requests(0);
    }
}
