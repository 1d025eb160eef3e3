//! Sends concurrent calls through streams of `mokv.v1.Pipeline`.
//!
//! ```text
//!   a call ── alone, large, or no pipeline has room ──> unary
//!      └──> queue ── the transport asks for a message ──> sent ── a result ──> the caller
//!             │ the stream ends                            │ the stream ends
//!          not done                          not done after `is_last`, otherwise unknown
//! ```
//!
//! A pipeline belongs to one connection and one token. It takes calls only once the server has stated its
//! limits, so servers and proxies without the service get none. Its calls never wait for the stream's
//! window: further ones open another pipeline.
//!
//! To a proxy, a pipeline is one request: it has a size limit, and stays with one member. So a pipeline is
//! retired by size, age, silence or a failure. It then takes no new call, ends its requests, and still
//! delivers its results. For the same reason, each retry is a unary call.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, interval_at, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::failure::{Interrupted, is_transient, root_cause};
use crate::proto::v1::pipeline_call::Request;
use crate::proto::v1::pipeline_client::PipelineClient;
use crate::proto::v1::pipeline_result::Response;
use crate::proto::v1::{PipelineCall, PipelineLimits, PipelineRequest, PipelineResponse};
use crate::request::{MAX_RESPONSE_BYTES, with_token};

/// The largest call of a pipeline. A larger one gains little.
pub(crate) const MAX_CALL_BYTES: usize = 2 << 10;
/// The size of a call beside its request.
const ENVELOPE_BYTES: usize = 12;
/// The most further bytes of a call that has a long timeout and a message of its own.
const FRAMING_BYTES: usize = 8;
/// The expected size of the results that a pipeline waits for: half of the client's window for a stream.
const MAX_RESULTS_BYTES: usize = 1 << 20;
/// The most pipelines of one token, and of a connection.
const MAX_PIPELINES: (usize, usize) = (8, 64);
/// The size at which a pipeline is retired. By default, nginx resets a request at 1 MiB.
const RETIRE_BYTES: usize = 768 << 10;
/// The size at which a pipeline opens its successor, so that no call is unary in between.
const SUCCESSOR_BYTES: usize = 512 << 10;
/// The age at which a pipeline is retired, so that a proxy can choose another member.
const MAX_AGE: Duration = Duration::from_secs(10);
/// A pipeline is retired after one to two such times without a response: it is idle, or its member hangs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time without new pipelines after one has broken, or the first one was refused.
const PAUSE: Duration = Duration::from_mins(1);

type Answer = Result<Response, Status>;

/// The pipelines of one connection.
#[derive(Debug)]
pub(crate) struct Pipelines {
    pub(crate) addr: String,
    channel: Channel,
    /// Runs the connection. The runtime of a caller may be idle while others wait for results.
    runtime: Handle,
    /// The number of calls in flight that suit a pipeline.
    callers: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    open: BTreeMap<u64, Pipeline>,
    opened: u64,
    /// A server has accepted a pipeline on this connection.
    is_supported: bool,
    paused_until: Option<Instant>,
    /// The moving average of the size of a result.
    result_bytes: usize,
}

#[derive(Debug, Default)]
struct Pipeline {
    token: Option<AsciiMetadataValue>,
    limits: Option<PipelineLimits>,
    queue: Vec<(Request, Instant, Caller)>,
    /// The calls without a result, by id.
    sent: slab::Slab<Caller>,
    /// The size of the queued and sent calls.
    bytes: usize,
    /// The size of all calls so far.
    total_bytes: usize,
    /// Wakes the task that sends the queue.
    sender: Option<Waker>,
    /// That task has let the others run since its last message.
    has_yielded: bool,
    /// No response has come since the last check.
    is_silent: bool,
    retires_at: Option<Instant>,
    is_retired: bool,
}

#[derive(Debug)]
struct Caller {
    answer: oneshot::Sender<Answer>,
    bytes: usize,
}

/// Counts a call in flight.
pub(crate) struct InFlight {
    pub(crate) pipelines: Arc<Pipelines>,
    is_alone: bool,
}

/// A call that a pipeline has taken.
pub(crate) struct Ticket {
    number: u64,
    answer: oneshot::Receiver<Answer>,
}

/// Ends a pipeline when its task ends, also with its runtime.
struct Running {
    pipelines: Arc<Pipelines>,
    number: u64,
    /// The outcome of the sent calls that have no result.
    outcome: Interrupted,
}

impl InFlight {
    pub(crate) fn new(pipelines: Arc<Pipelines>) -> InFlight {
        InFlight { is_alone: pipelines.callers.fetch_add(1, Relaxed) == 0, pipelines }
    }

    /// Queues the call in the oldest pipeline that has room. Returns `None` if the call must be unary.
    pub(crate) fn enqueue(
        &self,
        token: Option<&AsciiMetadataValue>,
        now: Instant,
        deadline: Instant,
        request_bytes: usize,
        request: impl FnOnce() -> Request,
    ) -> Option<Ticket> {
        if self.is_alone {
            return None;
        }
        let request = request();
        let bytes = ENVELOPE_BYTES + request_bytes;
        let (answer, receiver) = oneshot::channel();
        let mut state = self.pipelines.lock();
        let result_bytes = state.result_bytes;
        let found = state.active(token).find_map(|(number, it)| {
            // A timer would be late on a runtime that was idle while a proxy closed the stream.
            it.is_retired = it.retires_at.is_some_and(|at| now >= at);
            (!it.is_retired && it.has_room(bytes, result_bytes)).then_some((*number, it))
        });
        let Some((number, pipeline)) = found else {
            if state.active(token).all(|(_, it)| it.limits.is_some()) {
                self.pipelines.open(state, token);
            }
            return None;
        };
        let was_young = pipeline.is_young();
        let sender = pipeline.push(request, deadline, Caller { answer, bytes });
        match was_young && !pipeline.is_young() {
            true => self.pipelines.open(state, token),
            false => drop(state),
        }
        sender.into_iter().for_each(Waker::wake);
        Some(Ticket { number, answer: receiver })
    }

    /// Waits for the result of the call. Returns `None` at the deadline.
    pub(crate) async fn answer(&self, ticket: Ticket, deadline: Instant) -> Option<Answer> {
        let answer = timeout_at(deadline, ticket.answer).await.ok();
        if answer.is_none()
            && let Some(it) = self.pipelines.lock().open.get_mut(&ticket.number)
        {
            it.is_retired = true;
        }
        Some(answer?.unwrap_or_else(|_| Err(Interrupted::NotBegun.into())))
    }
}

impl Pipelines {
    /// Must be called on the runtime that has created `channel`.
    pub(crate) fn new(addr: String, channel: Channel) -> Arc<Pipelines> {
        let (callers, state) = Default::default();
        Arc::new(Pipelines { addr, channel, runtime: Handle::current(), callers, state })
    }

    /// Opens another pipeline, if the limits allow it.
    fn open(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
        token: Option<&AsciiMetadataValue>,
    ) {
        if state.active(token).filter(|(_, it)| it.is_young()).count() >= MAX_PIPELINES.0
            || state.open.len() >= MAX_PIPELINES.1
            || state.paused_until.is_some_and(|until| Instant::now() < until)
        {
            return;
        }
        state.opened += 1;
        let number = state.opened;
        let retires_at = Some(Instant::now() + MAX_AGE);
        state
            .open
            .insert(number, Pipeline { token: token.cloned(), retires_at, ..Pipeline::default() });
        // A runtime that has shut down drops the task at once, which takes the lock.
        drop(state);
        let outcome = Interrupted::Unknown("the pipeline ended without a result".to_owned());
        let running = Running { pipelines: Arc::clone(self), number, outcome };
        self.runtime.spawn(running.run(token.cloned()));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds the pipelines' lock")
    }
}

impl State {
    /// Returns the pipelines of a token that are not retired, the oldest first.
    fn active(
        &mut self,
        token: Option<&AsciiMetadataValue>,
    ) -> impl Iterator<Item = (&u64, &mut Pipeline)> {
        self.open.iter_mut().filter(move |(_, it)| !it.is_retired && it.token.as_ref() == token)
    }
}

impl Pipeline {
    /// Returns whether the pipeline needs no successor yet.
    fn is_young(&self) -> bool {
        self.total_bytes < SUCCESSOR_BYTES
    }

    /// Queues a call, and returns the task to wake.
    fn push(&mut self, request: Request, deadline: Instant, caller: Caller) -> Option<Waker> {
        self.bytes += caller.bytes;
        self.total_bytes += caller.bytes + FRAMING_BYTES;
        self.is_retired |= self.total_bytes >= RETIRE_BYTES;
        self.queue.push((request, deadline, caller));
        self.sender.take()
    }

    /// A server returns window in steps, so only half of it is always open.
    fn has_room(&self, bytes: usize, result_bytes: usize) -> bool {
        let calls = self.queue.len() + self.sent.len();
        self.limits.is_some_and(|limits| {
            calls < limits.max_calls as usize
                && calls * result_bytes < MAX_RESULTS_BYTES
                && self.bytes + bytes <= limits.window_bytes as usize / 2
        })
    }

    /// Returns the queued calls, without the cancelled and the expired ones.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<PipelineRequest>> {
        if self.queue.is_empty() {
            self.sender = Some(cx.waker().clone());
            return if self.is_retired { Poll::Ready(None) } else { Poll::Pending };
        }
        // tokio runs a woken task next, so each message would have one call.
        self.has_yielded = !self.has_yielded;
        if self.has_yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let now = Instant::now();
        let mut calls = Vec::with_capacity(self.queue.len());
        for (request, deadline, caller) in self.queue.drain(..) {
            if caller.answer.is_closed() || deadline <= now {
                self.bytes -= caller.bytes;
                continue;
            }
            let timeout_ms = (deadline - now).as_millis().clamp(1, u32::MAX.into()) as u32;
            let id = self.sent.insert(caller) as u64;
            calls.push(PipelineCall { id, timeout_ms, request: Some(request) });
        }
        Poll::Ready(Some(PipelineRequest { calls }))
    }
}

impl Running {
    async fn run(mut self, token: Option<AsciiMetadataValue>) {
        let pipelines = Arc::clone(&self.pipelines);
        let number = self.number;
        let requests = futures_util::stream::poll_fn(move |cx| {
            let mut state = pipelines.lock();
            state.open.get_mut(&number).map_or(Poll::Ready(None), |it| it.poll_message(cx))
        });
        let request = with_token(requests, token);
        let receive = async {
            let client = PipelineClient::new(self.pipelines.channel.clone());
            let responses = client.max_decoding_message_size(MAX_RESPONSE_BYTES).run(request).await;
            let mut responses = responses?.into_inner();
            while let Some(response) = responses.message().await? {
                let is_last = response.is_last;
                self.deliver(response);
                if is_last {
                    return Ok(Some(responses));
                }
            }
            Ok::<_, Status>(None)
        };
        let ended = tokio::select! {
            ended = receive => ended,
            () = self.supervise() => Ok(None),
        };
        match ended {
            Ok(Some(mut rest)) => {
                self.outcome = Interrupted::NotBegun;
                drop(self);
                // Otherwise the server counts the stream as cancelled.
                let _ = tokio::time::timeout(CHECK_INTERVAL, rest.message()).await;
            }
            Ok(None) => {}
            Err(status) => self.outcome = Interrupted::Unknown(root_cause(&status)),
        }
    }

    fn deliver(&self, PipelineResponse { mut results, limits, .. }: PipelineResponse) {
        let mut answers = Vec::with_capacity(results.len());
        let mut state = self.pipelines.lock();
        let State { open, result_bytes, is_supported, .. } = &mut *state;
        let Some(pipeline) = open.get_mut(&self.number) else { return };
        // A proxy that buffers requests passes the limits on only after their end.
        pipeline.limits = pipeline.limits.or(limits.filter(|_| !pipeline.is_retired));
        *is_supported |= pipeline.limits.is_some();
        pipeline.is_silent = false;
        for result in &mut results {
            let Some(caller) = pipeline.sent.try_remove(result.id as usize) else { continue };
            pipeline.bytes -= caller.bytes;
            *result_bytes = (15 * *result_bytes + result.encoded_len()) / 16;
            if let Some(Response::Status(status)) = &result.response {
                pipeline.is_retired |= is_transient(status.code.into());
            }
            answers.push((caller.answer, &mut result.response));
        }
        drop(state);
        for (caller, response) in answers {
            let _is_gone = caller.send(match response.take() {
                Some(Response::Status(it)) => {
                    let details = it.encode_to_vec().into();
                    Err(Status::with_details(Code::from(it.code), it.message, details))
                }
                response => response.ok_or_else(unexpected_result),
            });
        }
    }

    /// Retires a silent pipeline, and ends the requests of a retired one. Returns if the server does
    /// not end the stream then, and no caller waits.
    async fn supervise(&self) {
        let mut has_ended = false;
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            checks.tick().await;
            let mut state = self.pipelines.lock();
            let Some(it) = state.open.get_mut(&self.number) else { return };
            if has_ended && it.sent.iter().all(|(_, caller)| caller.answer.is_closed()) {
                return;
            }
            it.is_retired |= std::mem::replace(&mut it.is_silent, true);
            has_ended = it.is_retired;
            let sender = it.sender.take_if(|_| has_ended);
            drop(state);
            sender.into_iter().for_each(Waker::wake);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.pipelines.lock();
        let Some(pipeline) = state.open.remove(&self.number) else { return };
        let pause = match pipeline.limits {
            Some(_) if pipeline.is_retired || self.outcome == Interrupted::NotBegun => None,
            // The member was busy, or a proxy chose one that is stopping.
            None if state.is_supported => Some(CHECK_INTERVAL),
            _ => Some(PAUSE),
        };
        state.paused_until = state.paused_until.max(pause.map(|it| Instant::now() + it));
        drop(state);
        pipeline.sender.into_iter().for_each(Waker::wake);
        for (_, caller) in pipeline.sent {
            let _is_gone = caller.answer.send(Err(self.outcome.clone().into()));
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.pipelines.callers.fetch_sub(1, Relaxed);
    }
}

pub(crate) fn unexpected_result() -> Status {
    Status::internal("a pipeline has answered with another kind of response")
}

#[cfg(test)]
mod tests;
