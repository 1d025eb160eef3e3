//! Serves one client connection in a single task, however many calls it has.
//!
//! Each time the task is woken it runs one time slice (one poll of the task), which makes several
//! passes over these steps and ends with one send:
//!
//! ```text
//!  write the responses that are ready --+
//!  drive HTTP: read, open new calls     |  repeated until nothing is left to do
//!  continue requests and streams -------+
//!  send all buffered bytes
//! ```
//!
//! Everything that arrives during a time slice, or while the store is busy, is handled together in
//! the next time slice. So batches grow with the load, without a timer.
//!
//! A tick is the periodic check for slow and dead clients. A drain is the graceful shutdown, in
//! which open calls may finish. An eviction closes the connection to make room for a new one at the
//! connection limit.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use thiserror::Error;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::backend::ServiceBackend;
use super::calls::ConnectionCalls;
use super::coalescing_waker::CoalescingWaker;
use super::exchange::HttpResponder;
use super::port::{PortState, RemoteClient};
use super::scheduler::QUANTUM;
use super::slots::{ConnectionSlot, ConnectionUsage};
use crate::runtime::AsyncTimer;
use crate::service::ClientLimits;

/// The maximum number of iterations of the connection's read-and-write loop in one poll of its
/// task. The task then yields, so that one client cannot starve the others.
const MAX_PASSES: usize = 16;
/// The number of iterations of the connection's read-and-write loop that one poll of its task may
/// make even after its time limit, [`QUANTUM`], has passed. Two are needed, because the second
/// iteration writes the responses that the first one has queued.
const MIN_PASSES: usize = 2;

/// The reason why a connection ended.
#[derive(Debug, Error)]
pub(super) enum ConnectionEnd {
    #[error("no request or HTTP/2 preface came within {} ms", ClientLimits::HANDSHAKE_MS)]
    HandshakeTimeout,
    #[error("the client uses TLS, but this port serves plaintext gRPC")]
    UnexpectedTls,
    #[error("the handshake failed: {0}")]
    Handshake(String),
    #[error("{0}")]
    Protocol(String),
    #[error("the socket failed: {0}")]
    Socket(io::Error),
    #[error("timed out waiting for a request")]
    Idle,
    #[error("the client is silent and did not answer a ping")]
    KeepaliveTimeout,
    #[error("the client does not read its responses")]
    ResponsesUnread,
    #[error("the client sends too many frames that belong to no call, such as PING")]
    ControlFrameFlood,
    #[error("closed to make room for another one: too many are open")]
    Evicted,
    #[error("shutting down")]
    Draining,
    #[error("open calls did not finish before the drain timeout")]
    DrainTimeout,
}

impl ConnectionEnd {
    /// Returns true if the reason deserves a warning in the log, because it points to a
    /// misconfigured or hostile client, or to a lost call.
    pub(super) fn should_warn(&self) -> bool {
        use ConnectionEnd::{Draining, Idle, Protocol, Socket};
        !matches!(self, Protocol(_) | Socket(_) | Idle | Draining)
    }
}

/// The HTTP/1 or HTTP/2 side of one connection: it reads requests from the socket and writes
/// responses to it.
pub(super) trait HttpTransport {
    type Responder: HttpResponder;

    /// Resets the limit on how much the transport reads before it yields to other connections. Call
    /// it at the start of each poll of the connection's task.
    fn begin_time_slice(&mut self);

    /// Returns the number of bytes that can still be queued for the socket, by all responses
    /// together, before the client must read.
    fn writable_bytes(&self) -> usize;

    /// Reads, writes and opens calls until it would block. Returns `Ready` when the connection is
    /// closed.
    fn poll<B: ServiceBackend>(
        &mut self,
        calls: &mut ConnectionCalls<B, Self::Responder>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionEnd>>;

    /// Updates flow control and sends the queued bytes, at the end of each poll of the connection's
    /// task. Returns the time at which the transport must be polled again, even if nothing arrives.
    fn end_time_slice<B: ServiceBackend>(
        &mut self,
        calls: &mut ConnectionCalls<B, Self::Responder>,
        now: Instant,
        cx: &mut Context<'_>,
    ) -> Result<Option<Instant>, ConnectionEnd>;

    /// Returns true once the HTTP/2 handshake has finished, or the first HTTP/1 request has
    /// arrived. See [`ConnectionUsage::is_established`].
    fn is_established(&self) -> bool;

    /// Runs the periodic liveness check, and fails if the client is gone or idle for too long.
    /// Otherwise returns false if bytes are waiting for the client and it has read none since the
    /// previous check, so that the caller can time out a client that does not read.
    fn tick(
        &mut self,
        usage: ConnectionUsage,
        limits: &ClientLimits,
        cx: &mut Context<'_>,
    ) -> Result<bool, ConnectionEnd>;

    /// Starts a graceful shutdown: asks the client to start no new calls, and closes the connection
    /// once the open calls have ended.
    fn drain(&mut self);

    /// Notifies the client, on a best-effort basis, that the connection is closed immediately.
    fn evict(&mut self, cx: &mut Context<'_>);
}

/// The state of a connection after its handshake.
pub(super) struct ClientConnection<B: ServiceBackend, T: HttpTransport> {
    transport: T,
    calls: ConnectionCalls<B, T::Responder>,
    port: Rc<PortState<B>>,
    slot: Rc<ConnectionSlot>,
    /// Completes when the server starts to drain.
    drain: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The time at which remaining calls are cut off. Set when the server starts to drain.
    drain_deadline: Option<Instant>,
    /// The time of the next tick, which is the periodic check for slow and dead clients.
    next_tick: Instant,
    /// The connection's only timer, and the time at which it fires. That is never later than the
    /// next deadline or tick.
    alarm: Option<(AsyncTimer, Instant)>,
    coalescing_waker: Arc<CoalescingWaker>,
    /// `coalescing_waker` as a [`Waker`].
    waker: Waker,
}

impl<B: ServiceBackend, T: HttpTransport> ClientConnection<B, T> {
    /// Creates a connection. Waking `task` schedules its next time slice.
    pub(super) fn new(
        transport: T,
        port: &Rc<PortState<B>>,
        slot: &Rc<ConnectionSlot>,
        remote: RemoteClient,
        task: Waker,
    ) -> Box<Self> {
        let coalescing_waker = Arc::new(CoalescingWaker::new(task));
        let waker = Waker::from(Arc::clone(&coalescing_waker));
        Box::new(ClientConnection {
            transport,
            calls: ConnectionCalls::new(
                Rc::clone(port),
                remote,
                slot.usage.get().last_used,
                waker.clone(),
            ),
            port: Rc::clone(port),
            slot: Rc::clone(slot),
            drain: Box::pin(port.drain.clone().cancelled_owned()),
            drain_deadline: None,
            next_tick: Instant::now() + Duration::from_millis(port.limits.tick_ms),
            alarm: None,
            coalescing_waker,
            waker,
        })
    }

    /// Does the connection's pending work, for a limited time. Returns `Ready` when the connection
    /// has ended.
    ///
    /// The socket and the calls are polled with a [`CoalescingWaker`]. It schedules the task again
    /// only for a wake that this poll does not handle itself, which avoids needless polls.
    pub(super) fn poll(&mut self) -> Poll<Result<(), ConnectionEnd>> {
        let waker = self.waker.clone();
        self.coalescing_waker.begin();
        self.transport.begin_time_slice();
        self.calls.begin_time_slice();
        let end = self.run_time_slice(&mut Context::from_waker(&waker));
        self.coalescing_waker.end();
        end
    }

    /// Does the work of one poll of the connection's task. Checks for a shutdown, timeouts and a
    /// request to close, then reads requests and writes responses until no work is left or the time
    /// limit is reached. Finally sends the queued bytes, and sets the timer.
    fn run_time_slice(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionEnd>> {
        // Check for eviction before reading new calls, so that the GOAWAY shows the client that
        // those calls were not started and can be retried.
        if self.slot.is_evicted.get() {
            self.transport.evict(cx);
            return Poll::Ready(Err(ConnectionEnd::Evicted));
        }

        let now = Instant::now();
        self.calls.begin_pass(now, self.transport.writable_bytes());
        self.poll_drain(now, cx)?;
        self.poll_alarm(now, cx)?;

        let mut is_idle = false;
        for pass in 0..MAX_PASSES {
            let pass_began = Instant::now();
            if pass >= MIN_PASSES && pass_began >= now + QUANTUM {
                break;
            }

            self.calls.begin_pass(pass_began, self.transport.writable_bytes());
            self.calls.process_outputs();
            // Forget the wakes recorded so far, because the polls below handle them. Only a wake
            // after this point needs another iteration of the loop.
            self.coalescing_waker.take_woken();
            if self.transport.poll(&mut self.calls, cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            self.calls.poll_receiving(cx);
            self.calls.poll_sending();
            is_idle = !self.coalescing_waker.take_woken() && !self.calls.has_outputs();
            if is_idle {
                break;
            }
        }

        self.slot.usage.set(self.calls.usage(self.transport.is_established()));
        if self.calls.has_too_many_failures(self.transport.writable_bytes()) {
            return Poll::Ready(Err(ConnectionEnd::ResponsesUnread));
        }

        let now = Instant::now();
        let transport_due = self.transport.end_time_slice(&mut self.calls, now, cx)?;
        // Wake the task again if the loop stopped at its limit, or if responses wait and the send
        // buffer has space again. No I/O event would wake it for that work.
        if !is_idle || self.calls.has_ready_responses() && self.transport.writable_bytes() > 0 {
            cx.waker().wake_by_ref();
        }
        self.set_alarm(transport_due, now, cx);
        Poll::Pending
    }

    /// Starts the drain of this connection when the server shuts down.
    fn poll_drain(&mut self, now: Instant, cx: &mut Context<'_>) -> Result<(), ConnectionEnd> {
        if self.drain_deadline.is_some() || self.drain.as_mut().poll(cx).is_pending() {
            return Ok(());
        }
        let ClientLimits { drain_ms, tick_ms, .. } = self.port.limits;
        self.transport.drain();
        self.calls.drain();
        self.drain_deadline = Some(now + Duration::from_millis(drain_ms));
        self.next_tick = now + Duration::from_millis(tick_ms);
        if self.transport.is_established() { Ok(()) } else { Err(ConnectionEnd::Draining) }
    }

    /// Fails the calls whose deadline has passed, runs the periodic checks for stalled clients if
    /// they are due, and enforces the drain timeout.
    fn poll_alarm(&mut self, now: Instant, cx: &mut Context<'_>) -> Result<(), ConnectionEnd> {
        self.calls.expire(now);
        if now >= self.next_tick {
            let limits = &self.port.limits;
            let usage = self.slot.usage.get();
            let tick = Duration::from_millis(limits.tick_ms);
            self.next_tick = now + tick;

            let has_read = self.transport.tick(usage, limits, cx)?;
            if self.calls.tick(has_read) {
                return Err(ConnectionEnd::ResponsesUnread);
            }

            // During a shutdown, some clients ignore GOAWAY while they have no open call. Close a
            // connection once it has been idle for `tick_ms`, so that it does not delay the
            // shutdown.
            if self.drain_deadline.is_some() && !usage.is_busy && now >= usage.last_used + tick {
                return Err(ConnectionEnd::Draining);
            }
        }

        match self.drain_deadline {
            Some(deadline) if now >= deadline => Err(ConnectionEnd::DrainTimeout),
            Some(_) | None => Ok(()),
        }
    }

    /// Sets the timer so that the task is woken for the next deadline or periodic check. Firing
    /// early is harmless, so a running timer is replaced only by an earlier one.
    fn set_alarm(&mut self, transport_due: Option<Instant>, now: Instant, cx: &mut Context<'_>) {
        let due = [self.calls.next_deadline(), self.drain_deadline, transport_due]
            .into_iter()
            .flatten()
            .fold(self.next_tick, Instant::min);
        if self.alarm.as_ref().is_some_and(|(_, fires_at)| *fires_at > now && *fires_at <= due) {
            return;
        }

        let mut timer = AsyncTimer::new(due.saturating_duration_since(now));
        if timer.poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        self.alarm = Some((timer, due));
    }
}
