//! Serves `mokv.v1.Pipeline`, a bidirectional stream whose messages each carry many calls. The
//! service handles each of these calls like a unary call.
//!
//! ```text
//!   messages ──> a call ──> admission, if it is large ──> service ──> small results ─┬─> messages
//!                                                                 └─> large results ─┘   alternating
//! ```
//!
//! The service is the layer that executes calls. Admission means that a large request waits until
//! it can acquire its size from the request budget, a memory limit that clients share. While it
//! waits, its bytes are charged to a second such limit, the buffer budget. A token is the number
//! that identifies a call, or the stream itself, within the connection.
//!
//! The stream itself is a call in `ConnectionCalls::sending`, so the timeouts for stalled clients
//! apply to it as to any stream. A call stays open until its result has fit into the client's
//! flow-control window. At the limit of open calls, the stream gets no more window for requests. So
//! the memory held by a client that does not read is bounded.
//!
//! A shutdown, a malformed message and the end of the client's stream all stop a pipeline in the
//! same way: the open calls finish, and a final message informs the client that no other call was
//! started.
//!
//! A pipeline with small messages has a small window, so that its client opens more pipelines
//! instead of waiting. A pipeline with large messages may send up to one connection window ahead. A
//! range read of many megabytes is rejected, because its result would block all other results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::{ConnectionCalls, RESPONSE_BUFFER_BYTES};
use crate::rpc::client_port::backend::{LastResponse, ServiceBackend};
use crate::rpc::client_port::call::{OpenCall, SendingCall};
use crate::rpc::client_port::exchange::{AbortReason, HttpResponder};
use crate::rpc::client_port::grpc::{self, framing};
use crate::rpc::client_port::observe::CallEnd;
use crate::rpc::client_port::response_writer::ResponsePosition;
use crate::rpc::client_port::route::CallOptions;
use crate::rpc::client_port::streaming::NextStep;
use crate::service::pipeline::{PipelinedCall, last_message, put_result, take_call};
use crate::service::{
    BudgetPermit, CallInput, CallOutput, EncodeResponse, Error, Method, OverloadCause, Response,
};

/// The size at which a response message is full, and no more small results are added to it.
const RESULT_BATCH_BYTES: usize = 32 << 10;
/// The maximum wait for the client to end its stream after the server's final message. Closing a
/// socket while requests still arrive resets it, and the client could lose results.
const LINGER: Duration = Duration::from_secs(1);

/// The queued requests and results of one pipeline, a bidirectional stream whose messages each
/// carry many calls.
pub(super) struct PipelineState {
    waker: Waker,
    /// The received messages, or their unread remainders, whose calls have not been started yet.
    messages: VecDeque<Bytes>,
    /// The bytes that `messages` have reserved from the memory limit for large requests. They are
    /// released only after all calls in `messages` have started, so such a call could deadlock if
    /// it waited for memory under the same limit. Instead, those calls may exceed the limit by
    /// about this amount.
    admitted_bytes: usize,
    /// The bytes by which the calls in `messages` have exceeded the memory limit for large
    /// requests. While this is above `admitted_bytes`, no further call starts until the open ones
    /// have ended.
    overdraft_bytes: usize,
    open_call_count: usize,
    /// The calls whose large request waits until memory can be reserved for it, oldest first. Each
    /// is identified by its key in `ConnectionCalls::pipelined`.
    admitting: VecDeque<u64>,
    /// The tokens of the calls whose result is ready to be encoded, in one queue for small results
    /// and one for large ones.
    small_results: VecDeque<u64>,
    large_results: VecDeque<u64>,
    /// The total size of the results in `small_results`. Only large responses have memory reserved
    /// when they are produced, so the stream counts these bytes against the client's memory limit
    /// itself.
    small_result_bytes: usize,
    /// The tokens of the calls whose results are encoded, and wait for the client's flow-control
    /// window.
    encoded: Vec<u64>,
    /// The status with which the stream will end. Once it is set, no new call is started.
    final_status: Option<Result<(), Error>>,
    /// True once the server's final message is queued, which tells the client that no further call
    /// was started.
    has_sent_last: bool,
}

/// An open call that arrived inside a pipeline, a bidirectional stream whose messages each carry
/// many calls.
pub(super) struct OpenPipelinedCall {
    pub(super) call: OpenCall,
    /// Identifies the gRPC stream on which this call arrived, and on which its result is sent. It
    /// is a key of `ConnectionCalls::pipelines`.
    stream_token: u64,
    /// The id that the client chose for the call, and by which it matches the result.
    id: u64,
    stage: PipelinedStage,
    /// The chunks of the response received from the service so far, or the call's error.
    result: Result<SmallVec<Response, 1>, Error>,
}

/// The stage of one of the many calls that share a pipeline stream, from its arrival until its
/// result is sent.
enum PipelinedStage {
    /// The request waits until the memory budget for large requests has room.
    Admitting(Box<QueuedRequest>),
    /// The service is executing the call.
    Waiting,
    /// The result is complete, and waits to be encoded into a response message. Holds the bytes
    /// that it added to [`PipelineState::small_result_bytes`], to subtract them then. That is zero
    /// for a large result.
    ResultQueued(usize),
    /// The result is part of a response message that waits for the client's window.
    Encoded,
}

/// A large request that waits until the request budget has room for it.
struct QueuedRequest {
    /// The encoded request.
    message: Bytes,
    /// The pending reservation of memory for the request. The request is executed once it is
    /// granted.
    request_permit: BudgetPermit,
    /// Charges `message` to the buffer budget while it waits.
    _buffer_permit: BudgetPermit,
}

impl PipelineState {
    pub(super) fn new(waker: Waker) -> Box<PipelineState> {
        Box::new(PipelineState {
            waker,
            messages: VecDeque::new(),
            admitted_bytes: 0,
            overdraft_bytes: 0,
            open_call_count: 0,
            admitting: VecDeque::new(),
            small_results: VecDeque::new(),
            large_results: VecDeque::new(),
            small_result_bytes: 0,
            encoded: Vec::new(),
            final_status: None,
            has_sent_last: false,
        })
    }

    /// Reserves `bytes` of memory for a large call. Returns false if the call must wait for memory.
    /// If the stream message that contains the call holds reserved memory itself, waiting could
    /// deadlock, so the call exceeds the memory limit instead.
    fn try_acquire(&mut self, permit: &mut BudgetPermit, bytes: usize) -> bool {
        let fits = permit.try_acquire(bytes);
        if !fits && self.admitted_bytes > 0 {
            permit.charge(bytes);
            self.overdraft_bytes += bytes;
        }
        fits || self.admitted_bytes > 0
    }

    /// Returns true if the stream's received messages hold reserved memory only because the server
    /// is still executing earlier calls, and not because the client fails to read its results. The
    /// check for slow clients must then not abort the stream.
    pub(super) fn awaits_service(&self) -> bool {
        self.admitted_bytes > 0 && self.encoded.is_empty()
    }

    /// Stops starting new calls. The stream ends with `status` once its open calls have finished.
    pub(super) fn stop(&mut self, status: Result<(), Error>) {
        self.messages.clear();
        self.final_status.get_or_insert(status);
        self.waker.wake_by_ref();
    }
}

impl<B: ServiceBackend, R: HttpResponder> ConnectionCalls<B, R> {
    /// Sends the results that are ready, and starts the calls that have arrived. Returns `Ready`
    /// when the stream ends.
    pub(super) fn poll_pipeline(
        &mut self,
        stream: &mut SendingCall<R>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        let token = stream.call.token;
        // The server's first response on the stream tells the client the stream's limits, and
        // queuing it sets `next_step` to `Finish`. None of the calls that the stream carries may
        // start before that.
        if stream.streaming.next_step == NextStep::Finish {
            let is_sent = self.send_results(stream, cx)?.is_ready();
            if self.pipeline(token).has_sent_last {
                ready!(stream.requests().poll_discard_rest(cx))?;
                return if is_sent { Poll::Ready(Ok(())) } else { Poll::Pending };
            }

            self.submit_admitted(token);
            match self.begin_calls(stream, cx) {
                Err(AbortReason::Failed(error)) => self.pipeline(token).stop(Err(error)),
                other => other?,
            }
        }

        // Buffer the request bytes whose calls cannot start yet, so that they count against the
        // client's memory limit. If they exceed it, stop the stream.
        let is_stopping = self.pipeline(token).final_status.is_some();
        match stream.requests().buffer_input(&self.budgets, cx) {
            Err(AbortReason::Failed(_)) if is_stopping => {}
            Err(AbortReason::Failed(error)) => self.pipeline(token).stop(Err(error)),
            other => other?,
        }

        // Count the results that the client has not received yet against its memory limit, so that
        // a client that does not read cannot hold unlimited memory.
        let waiting_bytes: usize =
            stream.streaming.writer.pending_chunks.iter().map(Bytes::len).sum();
        let small_result_bytes =
            self.pipeline(token).small_result_bytes + waiting_bytes.min(RESULT_BATCH_BYTES);
        stream.streaming.buffer_permit.charge(small_result_bytes);
        Poll::Pending
    }

    fn pipeline(&mut self, token: u64) -> &mut PipelineState {
        self.pipelines.get_mut(&token).expect("its stream is open")
    }

    /// Starts the calls in the messages that `stream` has received, as far as the limits on open
    /// calls and memory allow. The rest stay queued: this method runs again whenever one of the
    /// stream's calls ends.
    fn begin_calls(
        &mut self,
        stream: &mut SendingCall<R>,
        cx: &mut Context<'_>,
    ) -> Result<(), AbortReason> {
        let token = stream.call.token;
        let max_calls = self.port.limits.max_pipeline_calls();
        loop {
            let has_memory = self.memory.try_reserve_call(self.open_call_count(), false);
            let pipeline = self.pipelines.get_mut(&token).expect("its stream is open");
            // If no memory can be reserved for another call, wait until an open call ends, which
            // wakes the stream. With no open call, nothing would wake it, so start one call anyway,
            // which fails as overloaded.
            let max_calls = if has_memory { max_calls } else { 1 };
            if pipeline.final_status.is_some() || pipeline.open_call_count >= max_calls {
                return Ok(());
            }

            // When all calls of the current messages have started, read the next messages.
            let Some(message) = pipeline.messages.front_mut() else {
                stream.requests().finish_messages();
                pipeline.admitted_bytes = 0;
                pipeline.overdraft_bytes = 0;
                // Large requests that wait for memory are kept under a second limit,
                // `buffer_bytes`, which rejects calls when it is full. So while some wait, read no
                // more messages once an eighth of that limit is used.
                let buffers = &self.port.buffer_bytes;
                if !pipeline.admitting.is_empty() && buffers.used() > buffers.capacity() / 8 {
                    return Ok(());
                }

                if let Some(abort) = stream.requests().deferred_failure.take() {
                    return Err(abort);
                }
                match stream.requests().poll_messages(&mut self.budgets, cx)? {
                    Poll::Ready(batch) if batch.is_empty() => pipeline.stop(Ok(())),
                    Poll::Ready(messages) => pipeline.messages = messages.into(),
                    Poll::Pending => return Ok(()),
                }
                pipeline.admitted_bytes = stream.requests().admitted_bytes();
                continue;
            };

            // The calls of these messages may exceed the memory limit for large requests, but only
            // by about as much as the messages have reserved. Beyond that, start no more calls
            // until the open ones have ended.
            if pipeline.open_call_count == 0 {
                pipeline.overdraft_bytes = 0;
            } else if pipeline.overdraft_bytes > pipeline.admitted_bytes {
                return Ok(());
            }

            match take_call(message)? {
                Some(envelope) => {
                    pipeline.open_call_count += 1;
                    self.begin_pipelined_call(&stream.call, envelope, has_memory);
                }
                None => drop(pipeline.messages.pop_front()),
            }
        }
    }

    /// Starts the call in `envelope`, one of the many that `stream` carries. The call fails at once
    /// if it is malformed, or if `has_memory` is false because the client has too many open calls.
    fn begin_pipelined_call(
        &mut self,
        stream: &OpenCall,
        envelope: PipelinedCall,
        has_memory: bool,
    ) {
        let PipelinedCall { id, timeout_ms, request } = envelope;
        let method = request.as_ref().map_or(Method::Pipeline, |(method, _)| *method);
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
        let options = CallOptions { method, timeout, is_pipelined: true, ..stream.options.clone() };
        let mut call = self.new_call(options, Arc::clone(&stream.source));
        self.port.observer.call_pipelined();

        let stage = match request {
            Ok((_, message)) if has_memory => {
                self.admit_or_enqueue(&mut call, stream.token, message)
            }
            Ok(_) => Err(super::TOO_MANY_CALLS),
            Err(error) => Err(error),
        };
        let (stage, failure) = match stage {
            Ok(stage) => (stage, None),
            Err(error) => (PipelinedStage::Waiting, Some(error)),
        };

        let token = call.token;
        let result = Ok(SmallVec::new());
        self.pipelined.insert(
            token,
            OpenPipelinedCall { call, stream_token: stream.token, id, stage, result },
        );
        if let Some(error) = failure {
            self.handle_pipelined_output(token, CallOutput::End(Err(error)));
        }
    }

    /// Submits a request for execution. If it is large and no memory can be reserved for it now,
    /// queues it until memory is free instead. Returns the call's resulting stage.
    fn admit_or_enqueue(
        &mut self,
        call: &mut OpenCall,
        stream_token: u64,
        message: Bytes,
    ) -> Result<PipelinedStage, Error> {
        let method = call.options.method;
        let bytes = method.decoded_bytes(message.len(), Some(&message), self.budgets.txn);
        let is_large = bytes > self.budgets.small_request_bytes;
        let mut permit = is_large.then(|| self.budgets.request_bytes.permit(self.remote.origin));
        let must_wait =
            |permit: &mut BudgetPermit| !self.pipeline(stream_token).try_acquire(permit, bytes);
        let Some(mut request_permit) = permit.take_if(must_wait) else {
            return self
                .decode_and_submit(call, Ok(message), permit)
                .map(|()| PipelinedStage::Waiting);
        };

        // The encoded request uses memory while it waits, so count it against `buffer_bytes`, and
        // reject it if that limit is reached. That is rare, because `begin_calls` reads no new
        // message while requests wait and more than an eighth of the limit is used.
        let mut buffer = self.budgets.buffer_bytes.permit(self.remote.origin);
        if !buffer.resize(message.len()) {
            return Err(Error::Overloaded(OverloadCause::WaitingRequests));
        }

        let pipeline = self.pipeline(stream_token);
        let waker = pipeline.waker.clone();
        request_permit.enqueue(bytes, || waker.wake());
        pipeline.admitting.push_back(call.token);
        Ok(PipelinedStage::Admitting(Box::new(QueuedRequest {
            message: Bytes::copy_from_slice(&message),
            request_permit,
            _buffer_permit: buffer,
        })))
    }

    /// Passes the waiting requests that have acquired their memory to the service. The request
    /// budget serves a connection's requests in order, so this stops at the first one that still
    /// waits.
    fn submit_admitted(&mut self, stream_token: u64) {
        while let Some(&token) = self.pipeline(stream_token).admitting.front()
            && let Some(OpenPipelinedCall { stage: PipelinedStage::Admitting(pending), .. }) =
                self.pipelined.get(token)
            && !pending.request_permit.is_waiting()
        {
            self.pipeline(stream_token).admitting.pop_front();
            let mut pipelined = self.pipelined.remove(token).expect("it was found");
            let PipelinedStage::Admitting(admitted) = pipelined.stage else {
                unreachable!("it matched")
            };
            let submitted = self.decode_and_submit(
                &mut pipelined.call,
                Ok(admitted.message),
                Some(admitted.request_permit),
            );
            self.pipelined
                .insert(token, OpenPipelinedCall { stage: PipelinedStage::Waiting, ..pipelined });
            if let Err(error) = submitted {
                self.handle_pipelined_output(token, CallOutput::End(Err(error)));
            }
        }
    }

    /// Records a response chunk or an error for a call that arrived inside a pipeline (a stream
    /// that carries many calls), and queues the result for sending once it is complete. Does
    /// nothing if `token` identifies no such open call.
    pub(super) fn handle_pipelined_output(&mut self, token: u64, output: CallOutput) {
        let Some(OpenPipelinedCall { call, stream_token, stage, result, .. }) =
            self.pipelined.get_mut(token)
        else {
            return;
        };
        let limits = &self.port.limits;
        let stream_token = *stream_token;
        let has_more = matches!(output, CallOutput::More(_));

        match (output, &mut *result) {
            // The result is complete and only waits for the client to read. A further output means
            // that the server is reclaiming the response's memory for other calls. An encoded
            // result cannot be removed from its message, so the whole stream must end.
            (_, Ok(_)) if matches!(stage, PipelinedStage::Encoded) => {
                return self.abort(stream_token, |_| Error::Unsent.into());
            }
            (
                CallOutput::More(response)
                | CallOutput::Last(response)
                | CallOutput::End(Ok(Some(response))),
                Ok(chunks),
            ) => {
                chunks.push(response);
            }
            (CallOutput::End(Err(error)), Ok(_)) => *result = Err(error),
            _ => return,
        }

        // Reject a result that grows too large. Otherwise ask for its next chunk, if there is one.
        let mut bytes: usize = result.iter().flatten().map(EncodeResponse::len_bytes).sum();
        let is_range = call.options.method == Method::Range;
        let max_bytes = limits.max_pipelined_result_bytes(is_range);
        if bytes > max_bytes && (has_more || is_range) {
            *result = Err(Error::RangeTooLarge(max_bytes));
            bytes = 0;
        } else if has_more {
            return self.port.backend.send(call.id.expect("it has an output"), CallInput::Credit);
        }

        // The result is complete, so the deadline no longer applies.
        if let Some(deadline) = call.deadline.take() {
            self.deadlines.remove(&(deadline, token));
        }
        if result.is_err() {
            self.port.backend.close(call.id, LastResponse::NotSent);
        }

        // Queue the result for encoding, unless it is already queued or encoded.
        let pipeline = self.pipelines.get_mut(&stream_token).expect("its stream is open");
        match stage {
            PipelinedStage::Admitting(_) => pipeline.admitting.retain(|queued| *queued != token),
            PipelinedStage::Waiting => {}
            PipelinedStage::ResultQueued(_) | PipelinedStage::Encoded => return,
        }

        let (queue, small_result_bytes) = match bytes > limits.small_response_bytes {
            true => (&mut pipeline.large_results, 0),
            false => (&mut pipeline.small_results, bytes),
        };
        queue.push_back(token);
        *stage = PipelinedStage::ResultQueued(small_result_bytes);
        pipeline.small_result_bytes += small_result_bytes;
        pipeline.waker.wake_by_ref();
    }

    /// Sends result messages while the client's window and the socket's send buffer have space.
    /// Returns `Ready` when nothing is left to send.
    fn send_results(
        &mut self,
        SendingCall { call, streaming, .. }: &mut SendingCall<R>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), AbortReason>> {
        let mut sent_bytes = 0;
        loop {
            let response = streaming.response.take();
            ready!(streaming.writer.poll_send(response, ResponsePosition::Intermediate, cx))?;

            // `poll_send` has sent all encoded results, so end their calls.
            let sent = std::mem::take(&mut self.pipeline(call.token).encoded);
            for &token in &sent {
                let OpenPipelinedCall { call, result, .. } =
                    self.pipelined.remove(token).expect("it is open");
                let failure = result.err().map(|error| CallEnd::Failed(error.code()));
                self.end(&call, failure.unwrap_or(CallEnd::Succeeded));
            }

            let has_space = sent_bytes < self.writable_bytes;
            let pipeline = self.pipeline(call.token);
            pipeline.open_call_count -= sent.len();
            if pipeline.open_call_count == 0
                && pipeline.final_status.is_some()
                && !pipeline.has_sent_last
            {
                streaming.response = Some(last_message());
                pipeline.has_sent_last = true;
                self.set_deadline(call, Some(LINGER));
            } else if pipeline.small_results.is_empty() && pipeline.large_results.is_empty() {
                return Poll::Ready(Ok(()));
            } else if has_space {
                let message = self.encode_results(call.token);
                sent_bytes += message.len();
                streaming.writer.pending_chunks.push_back(message);
            } else {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Encodes the next results of a stream as up to two gRPC messages: a batch of small results,
    /// and then a single large result. Alternating keeps either kind from waiting for more than one
    /// message of the other kind.
    fn encode_results(&mut self, stream_token: u64) -> Bytes {
        let PipelineState { small_results, large_results, small_result_bytes, encoded, .. } =
            &mut **self.pipelines.get_mut(&stream_token).expect("its stream is open");
        let mut out = BytesMut::with_capacity(
            RESULT_BATCH_BYTES.min(*small_result_bytes) + RESPONSE_BUFFER_BYTES,
        );
        encoded.reserve(small_results.len());

        // A message takes results until it has `batch_bytes`. For large results that is 1, so that
        // each gets a message of its own.
        for (queue, batch_bytes) in [(small_results, RESULT_BATCH_BYTES), (large_results, 1)] {
            framing::put_unless_empty(&mut out, |out| {
                let end = out.len() + batch_bytes;
                while let Some(token) = queue.pop_front_if(|_| out.len() < end) {
                    let OpenPipelinedCall { call, id, stage, result, .. } =
                        self.pipelined.get_mut(token).expect("it is open");
                    let CallOptions { method, codec, .. } = call.options;
                    match result {
                        Ok(chunks) => {
                            put_result(*id, Some(method), chunks, out);
                            chunks.clear();
                        }
                        Err(error) => {
                            self.port.observer.call_failed(method, &call.source, error);
                            put_result(
                                *id,
                                None,
                                &[grpc::details(&codec.status(method, error))],
                                out,
                            );
                        }
                    }
                    if let PipelinedStage::ResultQueued(result_bytes) =
                        std::mem::replace(stage, PipelinedStage::Encoded)
                    {
                        *small_result_bytes -= result_bytes;
                    }
                    encoded.push(token);
                }
            });
        }

        out.freeze()
    }

    /// Cleans up after the call `token` has ended with `result`. If that call is a pipeline (a
    /// stream that carries many calls), cancels the calls that are still open in it, and returns
    /// the status to send to the client. For any other call, returns `result` unchanged.
    pub(super) fn end_pipeline(
        &mut self,
        token: u64,
        result: Result<(), AbortReason>,
    ) -> Result<(), AbortReason> {
        let Some(pipeline) = self.pipelines.remove(&token) else { return result };
        let open = self
            .pipelined
            .values()
            .filter(|pipelined| pipelined.stream_token == token)
            .take(pipeline.open_call_count);
        for token in Vec::from_iter(open.map(|pipelined| pipelined.call.token)) {
            let pipelined = self.pipelined.remove(token).expect("it was found");
            self.end(&pipelined.call, CallEnd::Cancelled);
        }

        match pipeline.final_status {
            Some(status)
                if pipeline.has_sent_last && !matches!(result, Err(AbortReason::ClientGone)) =>
            {
                Ok(status?)
            }
            _ => result,
        }
    }
}
