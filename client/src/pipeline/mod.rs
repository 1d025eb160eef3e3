//! Batches concurrent calls onto shared gRPC streams of `mokv.v1.Pipeline`, which costs less CPU
//! time than one stream per call.
//!
//! ```text
//!   a call ── alone, large, or all pipelines are full ──> unary
//!      └──> queue ── the transport asks for a message ──> sent ── a result ──> the caller
//!             │ the stream ends                            │ the stream ends
//!          not done                          not done after `is_last`, otherwise unknown
//! ```
//!
//! A pipeline is one such stream, and belongs to one connection and one auth token. It accepts
//! calls only after the server has sent its limits, so no call is lost on a server or proxy that
//! lacks the service. Calls never wait for the stream's flow-control window: when all pipelines are
//! full, the client opens another one.
//!
//! A proxy treats a pipeline as one request: it limits the request's size, and routes all of it to
//! one member. So a pipeline is *retired* when it becomes too large or too old, receives nothing,
//! or has a transient failure. A retired pipeline accepts no new call and closes its request
//! stream, but still delivers the outstanding results. For the same reason each retry is a unary
//! call, which the proxy can route to another member.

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

use crate::failure::{PipelineInterruption, is_transient, root_cause};
use crate::proto::v1::pipeline_call::Request;
use crate::proto::v1::pipeline_client::PipelineClient;
use crate::proto::v1::pipeline_result::Response;
use crate::proto::v1::{PipelineCall, PipelineLimits, PipelineRequest, PipelineResponse};
use crate::request::{MAX_RESPONSE_BYTES, with_token};

/// The size of the largest request that is sent through a pipeline. A larger one would gain little
/// from batching.
pub(crate) const MAX_CALL_BYTES: usize = 2 << 10;
/// The bytes that a pipelined call adds to its request, for its id and timeout.
const ENVELOPE_BYTES: usize = 12;
/// The most bytes that a call needs beyond `ENVELOPE_BYTES`, if it has a long timeout and is alone
/// in its gRPC message.
const FRAMING_BYTES: usize = 8;
/// The limit on the expected total size of a pipeline's outstanding results: half of the client's
/// flow-control window for a stream.
const MAX_RESULTS_BYTES: usize = 1 << 20;
/// The maximum number of pipelines: the first value per auth token, the second per connection.
const MAX_PIPELINES: (usize, usize) = (8, 64);
/// The total size of requests at which a pipeline stops accepting calls. By default, nginx resets a
/// request stream at 1 MiB.
const RETIRE_BYTES: usize = 768 << 10;
/// The total size of requests at which a pipeline opens its successor. That is before
/// `RETIRE_BYTES`, so that the successor is ready in time, and no call falls back to unary.
const SUCCESSOR_BYTES: usize = 512 << 10;
/// The age at which a pipeline stops accepting calls, so that a proxy can route the next pipeline
/// to another member.
const MAX_AGE: Duration = Duration::from_secs(10);
/// The interval at which a pipeline checks for responses. After a whole interval without any, it is
/// idle or its member hangs, so it stops accepting calls.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before the client opens a new pipeline on a connection, after a pipeline has broken or
/// the server has rejected the first one.
const FAILURE_PAUSE: Duration = Duration::from_mins(1);

type PipelinedResult = Result<Response, Status>;

/// The pipelines of one connection.
#[derive(Debug)]
pub(crate) struct PipelineSet {
    pub(crate) addr: String,
    channel: Channel,
    /// The runtime that drives the connection. Pipeline tasks run on it, because the runtime of the
    /// caller that opens a pipeline may go idle while other callers still wait for results.
    runtime: Handle,
    /// The number of calls in flight that are eligible for a pipeline.
    in_flight_count: AtomicUsize,
    state: Mutex<PipelineSetState>,
}

#[derive(Debug, Default)]
struct PipelineSetState {
    open: BTreeMap<u64, PipelineStream>,
    /// The number of pipelines opened so far. It is also the key of the latest one.
    opened_count: u64,
    /// True once the server has accepted a pipeline on this connection.
    is_supported: bool,
    /// No new pipeline is opened before this time.
    paused_until: Option<Instant>,
    /// The moving average of the size of a result.
    result_bytes: usize,
}

/// One gRPC stream that carries many calls.
#[derive(Debug, Default)]
struct PipelineStream {
    token: Option<AsciiMetadataValue>,
    /// The limits that the server has sent. The pipeline accepts no call before they arrive.
    limits: Option<PipelineLimits>,
    /// The calls that were not sent yet, each with its deadline.
    queue: Vec<(Request, Instant, PipelineWaiter)>,
    /// The sent calls that have no result yet, by id.
    sent: slab::Slab<PipelineWaiter>,
    /// The size of the queued and sent calls.
    bytes: usize,
    /// The size of all calls so far.
    total_bytes: usize,
    /// Wakes the task that sends the queue.
    send_waker: Option<Waker>,
    /// True if the sending task has yielded since its last message, so that more calls could join
    /// the queue.
    has_yielded: bool,
    /// True if no response has arrived since the last periodic check.
    is_silent: bool,
    retires_at: Option<Instant>,
    /// True once the pipeline accepts no new calls. It still delivers the outstanding results.
    is_retired: bool,
}

/// The channel to the caller that waits for a result, and the size of its call.
#[derive(Debug)]
struct PipelineWaiter {
    result_sender: oneshot::Sender<PipelinedResult>,
    bytes: usize,
}

/// Counts a call as in flight on its connection until it is dropped. A call uses a pipeline only if
/// other calls are in flight.
pub(crate) struct InFlightCall {
    pub(crate) pipelines: Arc<PipelineSet>,
    is_alone: bool,
}

/// A call that a pipeline has accepted: the pipeline's number, and the receiver of the result.
pub(crate) struct QueuedCall {
    number: u64,
    result_receiver: oneshot::Receiver<PipelinedResult>,
}

/// The task that runs one pipeline. Dropping it removes the pipeline and fails its pending calls,
/// which also happens if the runtime shuts down.
struct PipelineTask {
    pipelines: Arc<PipelineSet>,
    number: u64,
    /// The outcome of the sent calls that have no result.
    outcome: PipelineInterruption,
}

impl InFlightCall {
    pub(crate) fn new(pipelines: Arc<PipelineSet>) -> InFlightCall {
        InFlightCall { is_alone: pipelines.in_flight_count.fetch_add(1, Relaxed) == 0, pipelines }
    }

    /// Queues the call in the oldest pipeline that has capacity. Returns `None` if the call must be
    /// unary.
    pub(crate) fn enqueue(
        &self,
        token: Option<&AsciiMetadataValue>,
        now: Instant,
        deadline: Instant,
        request_bytes: usize,
        request: impl FnOnce() -> Request,
    ) -> Option<QueuedCall> {
        if self.is_alone {
            return None;
        }

        let request = request();
        let bytes = ENVELOPE_BYTES + request_bytes;
        let (result_sender, receiver) = oneshot::channel();
        let mut state = self.pipelines.lock();
        let result_bytes = state.result_bytes;
        let chosen = state.active(token).find_map(|(number, pipeline)| {
            // The age is checked here, not by a timer. On an idle runtime a timer fires late, and a
            // proxy may have closed the stream by then.
            pipeline.is_retired = pipeline.retires_at.is_some_and(|at| now >= at);
            (!pipeline.is_retired && pipeline.has_capacity(bytes, result_bytes))
                .then_some((*number, pipeline))
        });
        let Some((number, pipeline)) = chosen else {
            // This call goes unary. Open a pipeline for later calls, unless one is still waiting
            // for the server's limits.
            if state.active(token).all(|(_, active)| active.limits.is_some()) {
                self.pipelines.open(state, token);
            }
            return None;
        };

        let was_below_successor_size = pipeline.is_below_successor_size();
        let send_waker = pipeline.push(request, deadline, PipelineWaiter { result_sender, bytes });
        match was_below_successor_size && !pipeline.is_below_successor_size() {
            true => self.pipelines.open(state, token),
            false => drop(state),
        }
        send_waker.into_iter().for_each(Waker::wake);
        Some(QueuedCall { number, result_receiver: receiver })
    }

    /// Waits for the result of the call. At the deadline, returns `None` and stops new calls from
    /// using that pipeline, because its member may hang.
    pub(crate) async fn wait_for_result(
        &self,
        queued_call: QueuedCall,
        deadline: Instant,
    ) -> Option<PipelinedResult> {
        let result = timeout_at(deadline, queued_call.result_receiver).await.ok();
        if result.is_none()
            && let Some(pipeline) = self.pipelines.lock().open.get_mut(&queued_call.number)
        {
            pipeline.is_retired = true;
        }
        Some(result?.unwrap_or_else(|_| Err(PipelineInterruption::NotBegun.into())))
    }
}

impl PipelineSet {
    /// Must be called on the runtime that has created `channel`.
    pub(crate) fn new(addr: String, channel: Channel) -> Arc<PipelineSet> {
        let (in_flight_count, state) = Default::default();
        Arc::new(PipelineSet { addr, channel, runtime: Handle::current(), in_flight_count, state })
    }

    /// Opens another pipeline, if the limits allow it.
    fn open(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, PipelineSetState>,
        token: Option<&AsciiMetadataValue>,
    ) {
        if state.active(token).filter(|(_, pipeline)| pipeline.is_below_successor_size()).count()
            >= MAX_PIPELINES.0
            || state.open.len() >= MAX_PIPELINES.1
            || state.paused_until.is_some_and(|until| Instant::now() < until)
        {
            return;
        }

        state.opened_count += 1;
        let number = state.opened_count;
        let retires_at = Some(Instant::now() + MAX_AGE);
        state.open.insert(
            number,
            PipelineStream { token: token.cloned(), retires_at, ..PipelineStream::default() },
        );

        // Unlock before spawning: a runtime that has shut down drops the task immediately, and its
        // `Drop` takes this lock.
        drop(state);
        let outcome =
            PipelineInterruption::Unknown("the pipeline ended without a result".to_owned());
        let task = PipelineTask { pipelines: Arc::clone(self), number, outcome };
        self.runtime.spawn(task.run(token.cloned()));
    }

    fn lock(&self) -> MutexGuard<'_, PipelineSetState> {
        self.state.lock().expect("no code panics while it holds the pipelines' lock")
    }
}

impl PipelineSetState {
    /// Returns the pipelines of `token` that still accept calls, oldest first.
    fn active(
        &mut self,
        token: Option<&AsciiMetadataValue>,
    ) -> impl Iterator<Item = (&u64, &mut PipelineStream)> {
        self.open
            .iter_mut()
            .filter(move |(_, pipeline)| !pipeline.is_retired && pipeline.token.as_ref() == token)
    }
}

impl PipelineStream {
    /// Returns whether the pipeline needs no successor yet.
    fn is_below_successor_size(&self) -> bool {
        self.total_bytes < SUCCESSOR_BYTES
    }

    /// Queues a call, and returns the task to wake.
    fn push(
        &mut self,
        request: Request,
        deadline: Instant,
        caller: PipelineWaiter,
    ) -> Option<Waker> {
        self.bytes += caller.bytes;
        self.total_bytes += caller.bytes + FRAMING_BYTES;
        self.is_retired |= self.total_bytes >= RETIRE_BYTES;
        self.queue.push((request, deadline, caller));
        self.send_waker.take()
    }

    /// Returns whether the pipeline can take another call of `bytes`. A server replenishes the
    /// flow-control window in steps, so only half of the window is certain to be available.
    fn has_capacity(&self, bytes: usize, result_bytes: usize) -> bool {
        let calls = self.queue.len() + self.sent.len();
        self.limits.is_some_and(|limits| {
            calls < limits.max_calls as usize
                && calls * result_bytes < MAX_RESULTS_BYTES
                && self.bytes + bytes <= limits.window_bytes as usize / 2
        })
    }

    /// Returns the next message of the request stream, with all queued calls that are neither
    /// cancelled nor expired.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<PipelineRequest>> {
        if self.queue.is_empty() {
            self.send_waker = Some(cx.waker().clone());
            return if self.is_retired { Poll::Ready(None) } else { Poll::Pending };
        }

        // Yield once before each message, so that other callers can add to the queue. tokio runs a
        // woken task next, so otherwise each message would carry a single call.
        self.has_yielded = !self.has_yielded;
        if self.has_yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let now = Instant::now();
        let mut calls = Vec::with_capacity(self.queue.len());
        for (request, deadline, caller) in self.queue.drain(..) {
            if caller.result_sender.is_closed() || deadline <= now {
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

impl PipelineTask {
    /// Opens the stream, sends the queued calls, and delivers their results until the stream ends.
    async fn run(mut self, token: Option<AsciiMetadataValue>) {
        let pipelines = Arc::clone(&self.pipelines);
        let number = self.number;
        let requests = futures_util::stream::poll_fn(move |cx| {
            let mut state = pipelines.lock();
            state
                .open
                .get_mut(&number)
                .map_or(Poll::Ready(None), |pipeline| pipeline.poll_message(cx))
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
                // The server has sent `is_last`, so the calls without a result never began.
                self.outcome = PipelineInterruption::NotBegun;
                drop(self);
                // Wait for the server's trailers. If the stream were dropped earlier, the server
                // would count it as cancelled.
                let _ = tokio::time::timeout(CHECK_INTERVAL, rest.message()).await;
            }
            Ok(None) => {}
            Err(status) => self.outcome = PipelineInterruption::Unknown(root_cause(&status)),
        }
    }

    /// Passes each result in a response to its caller.
    fn deliver(&self, PipelineResponse { mut results, limits, .. }: PipelineResponse) {
        let mut deliveries = Vec::with_capacity(results.len());
        let mut state = self.pipelines.lock();
        let PipelineSetState { open, result_bytes, is_supported, .. } = &mut *state;
        let Some(pipeline) = open.get_mut(&self.number) else { return };

        // Ignore limits that arrive after the pipeline was retired. A proxy that buffers whole
        // requests delivers them only once the request stream has ended, and pipelines cannot work
        // through it.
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
            deliveries.push((caller.result_sender, &mut result.response));
        }
        drop(state);

        for (caller, response) in deliveries {
            let _is_gone = caller.send(match response.take() {
                Some(Response::Status(status)) => {
                    let details = status.encode_to_vec().into();
                    Err(Status::with_details(Code::from(status.code), status.message, details))
                }
                response => response.ok_or_else(unexpected_result),
            });
        }
    }

    /// Checks the pipeline periodically. Retires it if no response has arrived for a whole
    /// interval, and closes the request stream of a retired pipeline.
    ///
    /// Returns if the server has not ended the stream by the next check, and no caller is waiting
    /// any more.
    async fn supervise(&self) {
        let mut has_ended_requests = false;
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            checks.tick().await;
            let mut state = self.pipelines.lock();
            let Some(pipeline) = state.open.get_mut(&self.number) else { return };
            if has_ended_requests
                && pipeline.sent.iter().all(|(_, caller)| caller.result_sender.is_closed())
            {
                return;
            }

            pipeline.is_retired |= pipeline.is_silent;
            pipeline.is_silent = true;
            has_ended_requests = pipeline.is_retired;
            let send_waker = pipeline.send_waker.take_if(|_| has_ended_requests);
            drop(state);
            send_waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl Drop for PipelineTask {
    fn drop(&mut self) {
        let mut state = self.pipelines.lock();
        let Some(pipeline) = state.open.remove(&self.number) else { return };

        let pause = match pipeline.limits {
            Some(_) if pipeline.is_retired || self.outcome == PipelineInterruption::NotBegun => {
                None
            }
            // The server never sent limits, but has accepted earlier pipelines. Probably the member
            // was busy, or a proxy chose one that is shutting down, so pause only briefly.
            None if state.is_supported => Some(CHECK_INTERVAL),
            _ => Some(FAILURE_PAUSE),
        };
        state.paused_until = state.paused_until.max(pause.map(|pause| Instant::now() + pause));
        drop(state);

        pipeline.send_waker.into_iter().for_each(Waker::wake);
        for (_, caller) in pipeline.sent {
            let _is_gone = caller.result_sender.send(Err(self.outcome.clone().into()));
        }
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        self.pipelines.in_flight_count.fetch_sub(1, Relaxed);
    }
}

pub(crate) fn unexpected_result() -> Status {
    Status::internal("a pipeline has answered with another kind of response")
}

#[cfg(test)]
mod tests;
