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

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, interval_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use crate::etcd::MAX_RESPONSE_BYTES;
use crate::failure::{Interrupted, root_cause};
use crate::proto::v1::pipeline_call::Request;
use crate::proto::v1::pipeline_client::PipelineClient;
use crate::proto::v1::pipeline_result::Response;
use crate::proto::v1::{PipelineCall, PipelineLimits, PipelineRequest, PipelineResponse};
use crate::tries::Try;

/// The largest call of a pipeline. A larger one gains little.
const MAX_CALL_BYTES: usize = 2 << 10;
/// The size of a call beside its request.
const ENVELOPE_BYTES: usize = 12;
/// The expected size of the results that a pipeline waits for: half of the client's window for a stream.
const MAX_RESULTS_BYTES: usize = 1 << 20;
/// The most pipelines of one token, and of a connection.
const MAX_PIPELINES: (usize, usize) = (8, 64);
/// A pipeline closes after one to two such times without a caller.
const IDLE: Duration = Duration::from_secs(1);
/// The pause after a pipeline that ended before the server spoke.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);

type Answer = Result<Response, Status>;

/// The pipelines of one connection.
#[derive(Debug, Default)]
pub(crate) struct Pipelines {
    /// The number of calls in flight that suit a pipeline.
    callers: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    open: BTreeMap<u64, Pipeline>,
    opened: u64,
    refused_at: Option<Instant>,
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
    /// Wakes the task that sends the queue.
    sender: Option<Waker>,
    /// That task has let the others run since its last message.
    has_yielded: bool,
    /// A call has come since the last check.
    was_used: bool,
}

#[derive(Debug)]
struct Caller {
    answer: oneshot::Sender<Answer>,
    bytes: usize,
}

/// Counts a call in flight.
pub(crate) struct InFlight(Arc<Pipelines>);

/// Ends a pipeline when its task ends, also with its runtime.
struct Running {
    pipelines: Arc<Pipelines>,
    number: u64,
    /// The outcome of the sent calls that have no result.
    outcome: Interrupted,
}

impl Pipelines {
    /// Makes a call in a pipeline. Otherwise returns what the caller holds during its unary call.
    pub(crate) async fn call(
        self: &Arc<Self>,
        this: &Try,
        request_bytes: usize,
        request: impl FnOnce() -> Request,
    ) -> Result<Answer, Option<InFlight>> {
        if request_bytes > MAX_CALL_BYTES {
            return Err(None);
        }
        let is_alone = self.callers.fetch_add(1, Relaxed) == 0;
        let in_flight = InFlight(Arc::clone(self));
        let bytes = ENVELOPE_BYTES + request_bytes;
        match if is_alone { None } else { self.enqueue(this, bytes, request()) } {
            Some(answer) => Ok(answer.await.unwrap_or_else(|_| Err(Interrupted::NotBegun.into()))),
            None => Err(Some(in_flight)),
        }
    }

    fn enqueue(
        self: &Arc<Self>,
        this: &Try,
        bytes: usize,
        request: Request,
    ) -> Option<oneshot::Receiver<Answer>> {
        let mut state = self.lock();
        let result_bytes = state.result_bytes;
        let (mut own, mut is_opening) = (0, false);
        for pipeline in state.open.values_mut().filter(|it| it.token == this.token) {
            if pipeline.has_room(bytes, result_bytes) {
                let (answer, receiver) = oneshot::channel();
                pipeline.queue.push((request, this.deadline, Caller { answer, bytes }));
                (pipeline.bytes, pipeline.was_used) = (pipeline.bytes + bytes, true);
                let sender = pipeline.sender.take();
                drop(state);
                sender.into_iter().for_each(Waker::wake);
                return Some(receiver);
            }
            (own, is_opening) = (own + 1, is_opening || pipeline.limits.is_none());
        }
        let has_room = own < MAX_PIPELINES.0 && state.open.len() < MAX_PIPELINES.1;
        let is_refused = state.refused_at.is_some_and(|at| at.elapsed() < REFUSED_PAUSE);
        if has_room && !is_opening && !is_refused {
            state.opened += 1;
            let (number, token) = (state.opened, this.token.clone());
            state.open.insert(number, Pipeline { token, was_used: true, ..Pipeline::default() });
            drop(state);
            let outcome = Interrupted::Unknown("the pipeline ended without a result".to_owned());
            tokio::spawn(
                Running { pipelines: Arc::clone(self), number, outcome }.run(this.clone()),
            );
        }
        None
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds the pipelines' lock")
    }
}

impl Pipeline {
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
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<PipelineRequest> {
        if self.queue.is_empty() {
            self.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        // tokio runs a woken task next, so each message would have one call.
        self.has_yielded = !self.has_yielded;
        if self.has_yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let (now, mut calls) = (Instant::now(), Vec::with_capacity(self.queue.len()));
        for (request, deadline, caller) in self.queue.drain(..) {
            if caller.answer.is_closed() || deadline <= now {
                self.bytes -= caller.bytes;
                continue;
            }
            let timeout_ms = (deadline - now).as_millis().clamp(1, u32::MAX.into()) as u32;
            let id = self.sent.insert(caller) as u64;
            calls.push(PipelineCall { id, timeout_ms, request: Some(request) });
        }
        Poll::Ready(PipelineRequest { calls })
    }
}

impl Running {
    async fn run(mut self, this: Try) {
        let (pipelines, number) = (Arc::clone(&self.pipelines), self.number);
        let requests = futures_util::stream::poll_fn(move |cx| {
            let mut state = pipelines.lock();
            state
                .open
                .get_mut(&number)
                .map_or(Poll::Ready(None), |it| it.poll_message(cx).map(Some))
        });
        let request = this.stream_request(requests);
        let receive = async {
            let client = PipelineClient::new(this.channel);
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
            () = self.close_when_idle() => Ok(None),
        };
        match ended {
            Ok(Some(mut rest)) => {
                self.outcome = Interrupted::NotBegun;
                drop(self);
                // Otherwise the server counts the stream as cancelled.
                let _ = tokio::time::timeout(IDLE, rest.message()).await;
            }
            Ok(None) => {}
            Err(status) => self.outcome = Interrupted::Unknown(root_cause(&status)),
        }
    }

    fn deliver(&self, PipelineResponse { results, limits, .. }: PipelineResponse) {
        let mut answers = Vec::with_capacity(results.len());
        let mut state = self.pipelines.lock();
        let State { open, result_bytes, .. } = &mut *state;
        let Some(pipeline) = open.get_mut(&self.number) else { return };
        pipeline.limits = pipeline.limits.or(limits);
        for result in results {
            let Some(caller) = pipeline.sent.try_remove(result.id as usize) else { continue };
            pipeline.bytes -= caller.bytes;
            *result_bytes = (15 * *result_bytes + result.encoded_len()) / 16;
            answers.push((caller.answer, result.response));
        }
        drop(state);
        for (caller, response) in answers {
            let _is_gone = caller.send(match response {
                Some(Response::Status(it)) => {
                    let details = it.encode_to_vec().into();
                    Err(Status::with_details(Code::from(it.code), it.message, details))
                }
                response => response.ok_or_else(unexpected_result),
            });
        }
    }

    /// Ends the requests once no caller waits. Returns if the server does not end the stream then.
    async fn close_when_idle(&self) {
        let mut checks = interval_at(Instant::now() + IDLE, IDLE);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            checks.tick().await;
            let mut state = self.pipelines.lock();
            let Some(it) = state.open.get_mut(&self.number) else { return };
            let queued = it.queue.iter().map(|(.., caller)| caller);
            let mut callers = queued.chain(it.sent.iter().map(|(_, caller)| caller));
            if !std::mem::take(&mut it.was_used) && callers.all(|it| it.answer.is_closed()) {
                self.close(state);
            }
        }
    }

    fn close(&self, mut state: MutexGuard<'_, State>) {
        let Some(pipeline) = state.open.remove(&self.number) else { return };
        if pipeline.limits.is_none() {
            state.refused_at = Some(Instant::now());
        }
        drop(state);
        pipeline.sender.into_iter().for_each(Waker::wake);
        for (_, caller) in pipeline.sent {
            let _is_gone = caller.answer.send(Err(self.outcome.clone().into()));
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.close(self.pipelines.lock());
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.callers.fetch_sub(1, Relaxed);
    }
}

pub(crate) fn unexpected_result() -> Status {
    Status::internal("a pipeline has answered with another kind of response")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::{Failure, Intent};

    fn enqueue(pipeline: &mut Pipeline, timeout: Duration) -> oneshot::Receiver<Answer> {
        let ((answer, receiver), request) = (oneshot::channel(), Request::Set(<_>::default()));
        pipeline.queue.push((request, Instant::now() + timeout, Caller { answer, bytes: 1 }));
        pipeline.bytes += 1;
        receiver
    }

    #[tokio::test(start_paused = true)]
    async fn only_awaited_calls_are_sent_and_a_sent_write_is_repeated_only_after_the_last_message()
    {
        for (outcome, repeats) in
            [(Interrupted::NotBegun, true), (Interrupted::Unknown("".into()), false)]
        {
            let (mut pipeline, pipelines) = (Pipeline::default(), Arc::<Pipelines>::default());
            let [cancelled, _expired, sent] =
                [IDLE, Duration::ZERO, IDLE].map(|it| enqueue(&mut pipeline, it));
            drop(cancelled);
            let message = std::future::poll_fn(|cx| pipeline.poll_message(cx)).await;
            assert!(message.calls.iter().map(|it| it.timeout_ms).eq([1000]) && pipeline.bytes == 1);
            pipelines.lock().open.insert(1, pipeline);
            drop(Running { pipelines, number: 1, outcome });
            let status = sent.await.expect("it has an answer").expect_err("it has no result");
            assert_eq!(Failure::judge("a:1", &status).allows_retry(Intent::Write), repeats);
        }
    }
}
