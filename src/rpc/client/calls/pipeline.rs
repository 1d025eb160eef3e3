//! Runs the streams of `mokv.v1.Pipeline`. Each of their calls enters the service as a unary one does.
//!
//! ```text
//!   messages ──> a call ──> admission, if it is large ──> service ──> small results ─┬─> messages
//!                                                                 └─> large results ─┘   in turns
//! ```
//!
//! The stream itself is a call in `sending`, so it has the rules of all streams for clients that stall. A
//! call stays open until the client's window has taken its result. At the limit of open calls, the stream
//! gets no further window. So a client that does not read holds bounded memory.
//!
//! A drain, a faulty message and the client's end all stop the stream in one way: open calls finish, and
//! the last message says that no other has begun.
//!
//! A pipeline of small messages has a narrow window, so its client opens further pipelines instead of waiting. One with
//! large messages may send a connection window ahead. A range of many megabytes is refused, because it would block the
//! other results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::{ANSWER_BLOCK_BYTES, Calls};
use crate::rpc::client::backend::Backend;
use crate::rpc::client::call::{Call, Sending};
use crate::rpc::client::exchange::{Abort, Responder};
use crate::rpc::client::grpc::{self, framing};
use crate::rpc::client::observe::CallEnd;
use crate::rpc::client::route::CallOptions;
use crate::rpc::client::streaming::NextStep;
use crate::service::pipeline::{Envelope, last_message, put_result, take_call};
use crate::service::{Encode, Error, Input, Method, Output, Overload, Permit, Response};

/// The size at which a message takes no further small result.
const RESULTS_BYTES: usize = 32 << 10;
/// The longest wait for the client's end after the last message. A socket that closes while requests
/// arrive is reset, and the client could lose results.
const LINGER: Duration = Duration::from_secs(1);

/// The state of one stream.
pub(super) struct Pipeline {
    waker: Waker,
    /// The messages, or their rests, whose calls have not begun.
    messages: VecDeque<Bytes>,
    /// The part of the budget for requests that those messages hold. Their calls would wait in vain for it, so
    /// they take up to as much again without waiting.
    admitted_bytes: usize,
    taken_bytes: usize,
    open_calls: usize,
    /// The tokens of the calls with a large request that waits, oldest first.
    admitting: VecDeque<u64>,
    /// The tokens of the calls with a result, by its size.
    small: VecDeque<u64>,
    large: VecDeque<u64>,
    /// The size of the small results, which the service does not count.
    small_bytes: usize,
    /// The tokens of the calls whose results wait for the client's window.
    encoded: Vec<u64>,
    /// The status of the stream, once no further call begins.
    ending: Option<Result<(), Error>>,
    has_sent_last: bool,
}

/// An open call of a pipeline.
pub(super) struct Piped {
    pub(super) call: Call,
    /// The token of its stream.
    stream: u64,
    id: u64,
    stage: PipedStage,
    /// The parts of the response so far.
    result: Result<SmallVec<Response, 1>, Error>,
}

enum PipedStage {
    /// Has the request, its claim on the budget for requests, and its memory meanwhile.
    Admitting(Box<(Bytes, Permit, Permit)>),
    Waiting,
    /// Has its part of [`Pipeline::small_bytes`].
    Answered(usize),
    Encoded,
}

impl Pipeline {
    pub(super) fn new(waker: Waker) -> Box<Pipeline> {
        let (messages, admitting, small, large) = Default::default();
        Box::new(Pipeline {
            waker,
            messages,
            admitted_bytes: 0,
            taken_bytes: 0,
            open_calls: 0,
            admitting,
            small,
            large,
            small_bytes: 0,
            encoded: Vec::new(),
            ending: None,
            has_sent_last: false,
        })
    }

    /// Takes the budget of a large request. Returns false if that must wait.
    fn acquire(&mut self, permit: &mut Permit, bytes: usize) -> bool {
        let fits = permit.acquire(bytes);
        if !fits && self.admitted_bytes > 0 {
            permit.charge(bytes);
            self.taken_bytes += bytes;
        }
        fits || self.admitted_bytes > 0
    }

    /// Returns true if the rest of a message waits for the service, and not for the client.
    pub(super) fn awaits_service(&self) -> bool {
        self.admitted_bytes > 0 && self.encoded.is_empty()
    }

    /// Begins no further call.
    pub(super) fn stop(&mut self, status: Result<(), Error>) {
        self.messages.clear();
        self.ending.get_or_insert(status);
        self.waker.wake_by_ref();
    }
}

impl<B: Backend, R: Responder> Calls<B, R> {
    /// Sends results, and begins calls. Ready when the stream ends.
    pub(super) fn poll_pipeline(
        &mut self,
        stream: &mut Sending<R>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Abort>> {
        let token = stream.call.token;
        // The service answers the stream's own call with the limits.
        if stream.streaming.then == NextStep::Finish {
            let is_sent = self.send_results(stream, cx)?.is_ready();
            if self.pipeline(token).has_sent_last {
                ready!(stream.requests().poll_discarded(cx))?;
                return if is_sent { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            self.admit_requests(token);
            match self.begin_calls(stream, cx) {
                Err(Abort::Failed(error)) => self.pipeline(token).stop(Err(error)),
                other => other?,
            }
        }
        let is_ending = self.pipeline(token).ending.is_some();
        match stream.requests().hold(&self.budgets, cx) {
            Err(Abort::Failed(_)) if is_ending => {}
            Err(Abort::Failed(error)) => self.pipeline(token).stop(Err(error)),
            other => other?,
        }
        let waiting_bytes: usize = stream.streaming.outflow.waiting.iter().map(Bytes::len).sum();
        let small_bytes = self.pipeline(token).small_bytes + waiting_bytes.min(RESULTS_BYTES);
        stream.streaming.buffer.charge(small_bytes);
        Poll::Pending
    }

    fn pipeline(&mut self, token: u64) -> &mut Pipeline {
        self.pipelines.get_mut(&token).expect("its stream is open")
    }

    /// Begins the calls that have arrived, as far as the limits allow. The end of a call continues this.
    fn begin_calls(&mut self, stream: &mut Sending<R>, cx: &mut Context<'_>) -> Result<(), Abort> {
        let token = stream.call.token;
        let max_calls = self.port.limits.pipeline_calls();
        loop {
            let has_memory = self.memory.admits(self.open_calls(), false);
            let pipeline = self.pipelines.get_mut(&token).expect("its stream is open");
            // A stream without an open call has nothing to wait for, so its next call fails.
            let max_calls = if has_memory { max_calls } else { 1 };
            if pipeline.ending.is_some() || pipeline.open_calls >= max_calls {
                return Ok(());
            }
            let Some(message) = pipeline.messages.front_mut() else {
                stream.requests().finish_messages();
                pipeline.admitted_bytes = 0;
                pipeline.taken_bytes = 0;
                let buffers = &self.port.buffer_bytes;
                if !pipeline.admitting.is_empty() && buffers.used() > buffers.capacity() / 8 {
                    return Ok(());
                }
                stream.requests().failure.take().map_or(Ok(()), Err)?;
                match stream.requests().poll_messages(&mut self.budgets, cx)? {
                    Poll::Ready(none) if none.is_empty() => pipeline.stop(Ok(())),
                    Poll::Ready(messages) => pipeline.messages = messages.into(),
                    Poll::Pending => return Ok(()),
                }
                pipeline.admitted_bytes = stream.requests().admitted_bytes();
                continue;
            };
            if pipeline.open_calls == 0 {
                pipeline.taken_bytes = 0;
            } else if pipeline.taken_bytes > pipeline.admitted_bytes {
                return Ok(());
            }
            match take_call(message)? {
                Some(envelope) => {
                    pipeline.open_calls += 1;
                    self.begin_piped(&stream.call, envelope, has_memory);
                }
                None => drop(pipeline.messages.pop_front()),
            }
        }
    }

    fn begin_piped(&mut self, stream: &Call, envelope: Envelope, has_memory: bool) {
        let Envelope { id, timeout_ms, request } = envelope;
        let method = request.as_ref().map_or(Method::Pipeline, |(method, _)| *method);
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
        let options = CallOptions { method, timeout, is_pipelined: true, ..stream.options.clone() };
        let mut call = self.new_call(options, Arc::clone(&stream.source));
        self.port.observer.call_pipelined();
        let stage = match request {
            Ok((_, message)) if has_memory => self.admit(&mut call, stream.token, message),
            Ok(_) => Err(super::TOO_MANY_CALLS),
            Err(error) => Err(error),
        };
        let (stage, failure) =
            stage.map_or_else(|error| (PipedStage::Waiting, Some(error)), |stage| (stage, None));
        let token = call.token;
        let result = Ok(SmallVec::new());
        self.piped.insert(token, Piped { call, stream: stream.token, id, stage, result });
        if let Some(error) = failure {
            self.answer_piped(token, Output::End(Err(error)));
        }
    }

    /// Passes a request to the service, or lets it wait for its budget.
    fn admit(&mut self, call: &mut Call, stream: u64, message: Bytes) -> Result<PipedStage, Error> {
        let method = call.options.method;
        let bytes = method.decoded_bytes(message.len(), Some(&message), self.budgets.txn);
        let is_large = bytes > self.budgets.small_request_bytes;
        let mut permit = is_large.then(|| self.budgets.request_bytes.permit(self.remote.origin));
        let must_wait = |permit: &mut Permit| !self.pipeline(stream).acquire(permit, bytes);
        let Some(mut claim) = permit.take_if(must_wait) else {
            return self.pass_on(call, Ok(message), permit).map(|()| PipedStage::Waiting);
        };
        // `begin_calls` takes no further message while too much waits.
        let mut buffer = self.budgets.buffer_bytes.permit(self.remote.origin);
        if !buffer.resize(message.len()) {
            return Err(Error::Overloaded(Overload::WaitingRequests));
        }
        let pipeline = self.pipeline(stream);
        let waker = pipeline.waker.clone();
        claim.enqueue(bytes, || waker.wake());
        pipeline.admitting.push_back(call.token);
        Ok(PipedStage::Admitting((Bytes::copy_from_slice(&message), claim, buffer).into()))
    }

    /// Passes on the requests that have got their budget. A budget keeps the order of a connection's claims.
    fn admit_requests(&mut self, stream: u64) {
        while let Some(&token) = self.pipeline(stream).admitting.front()
            && let Some(Piped { stage: PipedStage::Admitting(it), .. }) = self.piped.get(token)
            && !it.1.is_waiting()
        {
            self.pipeline(stream).admitting.pop_front();
            let mut piped = self.piped.remove(token).expect("it was found");
            let PipedStage::Admitting(admitted) = piped.stage else { unreachable!("it matched") };
            let passed = self.pass_on(&mut piped.call, Ok(admitted.0), Some(admitted.1));
            self.piped.insert(token, Piped { stage: PipedStage::Waiting, ..piped });
            if let Err(error) = passed {
                self.answer_piped(token, Output::End(Err(error)));
            }
        }
    }

    /// Handles an output of the service or a failure, if a pipeline has the call.
    pub(super) fn answer_piped(&mut self, token: u64, output: Output) {
        let Some(Piped { call, stream, stage, result, .. }) = self.piped.get_mut(token) else {
            return;
        };
        let limits = &self.port.limits;
        let stream = *stream;
        let has_more = matches!(output, Output::More(_));
        match (output, &mut *result) {
            // Others need the memory of a response that cannot be cut out of its message.
            (_, Ok(_)) if matches!(stage, PipedStage::Encoded) => {
                return self.abort(stream, |_| Error::Unsent.into());
            }
            (Output::More(it) | Output::Last(it) | Output::End(Ok(Some(it))), Ok(parts)) => {
                parts.push(it);
            }
            (Output::End(Err(error)), Ok(_)) => *result = Err(error),
            _ => return,
        }
        let mut bytes: usize = result.iter().flatten().map(Encode::len_bytes).sum();
        let is_range = call.options.method == Method::Range;
        let max_bytes = limits.pipelined_bytes(is_range);
        if bytes > max_bytes && (has_more || is_range) {
            *result = Err(Error::RangeTooLarge(max_bytes));
            bytes = 0;
        } else if has_more {
            return self.port.backend.send(call.id.expect("it has an output"), Input::Credit);
        }
        if let Some(deadline) = call.deadline.take() {
            self.deadlines.remove(&(deadline, token));
        }
        if result.is_err() {
            self.port.backend.close(call.id, false);
        }
        let pipeline = self.pipelines.get_mut(&stream).expect("its stream is open");
        match stage {
            PipedStage::Admitting(_) => pipeline.admitting.retain(|it| *it != token),
            PipedStage::Waiting => {}
            PipedStage::Answered(_) | PipedStage::Encoded => return,
        }
        let (queue, small_bytes) = match bytes > limits.small_response_bytes {
            true => (&mut pipeline.large, 0),
            false => (&mut pipeline.small, bytes),
        };
        queue.push_back(token);
        *stage = PipedStage::Answered(small_bytes);
        pipeline.small_bytes += small_bytes;
        pipeline.waker.wake_by_ref();
    }

    /// Sends messages while the client and the socket have room. Ready when none is left.
    fn send_results(
        &mut self,
        Sending { call, streaming, .. }: &mut Sending<R>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Abort>> {
        let mut sent_bytes = 0;
        loop {
            ready!(streaming.outflow.poll_sent(streaming.response.take(), false, cx))?;
            let sent = std::mem::take(&mut self.pipeline(call.token).encoded);
            for &token in &sent {
                let Piped { call, result, .. } = self.piped.remove(token).expect("it is open");
                let failure = result.err().map(|error| CallEnd::Failed(error.code()));
                self.end(&call, failure.unwrap_or(CallEnd::Succeeded));
            }
            let has_room = sent_bytes < self.room_bytes;
            let pipeline = self.pipeline(call.token);
            pipeline.open_calls -= sent.len();
            if pipeline.open_calls == 0 && pipeline.ending.is_some() && !pipeline.has_sent_last {
                streaming.response = Some(last_message());
                pipeline.has_sent_last = true;
                self.set_deadline(call, Some(LINGER));
            } else if pipeline.small.is_empty() && pipeline.large.is_empty() {
                return Poll::Ready(Ok(()));
            } else if has_room {
                let message = self.encode_results(call.token);
                sent_bytes += message.len();
                streaming.outflow.waiting.push_back(message);
            } else {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Returns a message of small results, followed by one with a large result. So neither kind waits
    /// for more than one message of the other.
    fn encode_results(&mut self, stream: u64) -> Bytes {
        let Pipeline { small, large, small_bytes, encoded, .. } =
            &mut **self.pipelines.get_mut(&stream).expect("its stream is open");
        let mut out = BytesMut::with_capacity(RESULTS_BYTES.min(*small_bytes) + ANSWER_BLOCK_BYTES);
        encoded.reserve(small.len());
        for (queue, full_bytes) in [(small, RESULTS_BYTES), (large, 1)] {
            framing::put_unless_empty(&mut out, |out| {
                let end = out.len() + full_bytes;
                while let Some(token) = queue.pop_front_if(|_| out.len() < end) {
                    let Piped { call, id, stage, result, .. } =
                        self.piped.get_mut(token).expect("it is open");
                    let CallOptions { method, codec, .. } = call.options;
                    match result {
                        Ok(parts) => {
                            put_result(*id, Some(method), parts, out);
                            parts.clear();
                        }
                        Err(it) => {
                            self.port.observer.call_failed(method, &call.source, it);
                            put_result(*id, None, &[grpc::details(&codec.status(method, it))], out);
                        }
                    }
                    if let PipedStage::Answered(it) = std::mem::replace(stage, PipedStage::Encoded)
                    {
                        *small_bytes -= it;
                    }
                    encoded.push(token);
                }
            });
        }
        out.freeze()
    }

    /// Cancels the open calls of a stream that ends with `result`, if it is a pipeline. Returns its status.
    pub(super) fn end_pipeline(
        &mut self,
        token: u64,
        result: Result<(), Abort>,
    ) -> Result<(), Abort> {
        let Some(pipeline) = self.pipelines.remove(&token) else { return result };
        let open = self.piped.values().filter(|it| it.stream == token).take(pipeline.open_calls);
        for token in Vec::from_iter(open.map(|it| it.call.token)) {
            let piped = self.piped.remove(token).expect("it was found");
            self.end(&piped.call, CallEnd::Cancelled);
        }
        match pipeline.ending {
            Some(status) if pipeline.has_sent_last && !matches!(result, Err(Abort::Gone)) => {
                Ok(status?)
            }
            _ => result,
        }
    }
}
