//! Serves one client connection in a single task, however many calls it has.
//!
//! Each time the task is woken it runs one turn, which ends with one send:
//!
//! ```text
//!  write the responses that are ready --+
//!  drive HTTP: read, open new calls     |  repeated until nothing is left to do
//!  continue requests and streams -------+
//!  send the corked bytes
//! ```
//!
//! All that arrives during a turn, or while the store is busy, is handled together in the next
//! turn. So batches grow with the load, without a timer.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use thiserror::Error;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::backend::Backend;
use super::calls::Calls;
use super::exchange::Responder;
use super::fair::QUANTUM;
use super::port::{Port, Remote};
use super::slots::{Slot, Usage};
use super::turn::Turn;
use crate::runtime::Timer;
use crate::service::Limits;

/// The most passes of one turn before other tasks may run.
const MAX_PASSES: usize = 16;
/// The passes that a turn may make even after its [`QUANTUM`]. The second one writes what the first has queued.
const MIN_PASSES: usize = 2;

/// The reason why a connection ended.
#[derive(Debug, Error)]
pub(super) enum ConnectionEnd {
    #[error("no request or HTTP/2 preface came within {} ms", Limits::HANDSHAKE_MS)]
    HandshakeTimeout,
    #[error("the client uses TLS, but this port serves plaintext gRPC")]
    Tls,
    #[error("the handshake failed: {0}")]
    Handshake(String),
    #[error("{0}")]
    Protocol(String),
    #[error("the socket failed: {0}")]
    Socket(io::Error),
    #[error("timed out waiting for a request")]
    Idle,
    #[error("the client is silent and did not answer a ping")]
    Dead,
    #[error("the client does not read its responses")]
    Unread,
    #[error("the client sends too many frames that belong to no call, such as PING")]
    Flood,
    #[error("closed to make room for another one: too many are open")]
    Evicted,
    #[error("shutting down")]
    Draining,
    #[error("open calls did not finish before the drain timeout")]
    DrainTimeout,
}

impl ConnectionEnd {
    /// Returns true if it points to a misconfigured or hostile client, or to a lost call.
    pub(super) fn is_notable(&self) -> bool {
        use ConnectionEnd::{Draining, Idle, Protocol, Socket};
        !matches!(self, Protocol(_) | Socket(_) | Idle | Draining)
    }
}

/// One version of HTTP, on one socket.
pub(super) trait Transport {
    type Responder: Responder;

    fn begin_turn(&mut self);

    /// Returns the number of bytes that all responses may queue before the client must read.
    fn room_bytes(&self) -> usize;

    /// Reads, writes and opens calls until it has to wait. Ready when the connection is closed.
    fn poll<B: Backend>(
        &mut self,
        calls: &mut Calls<B, Self::Responder>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionEnd>>;

    /// Decides what the client may send next, and sends what the turn has queued. Returns the time
    /// at which it needs another turn, even if nothing arrives.
    fn end_turn<B: Backend>(
        &mut self,
        calls: &mut Calls<B, Self::Responder>,
        now: Instant,
        cx: &mut Context<'_>,
    ) -> Result<Option<Instant>, ConnectionEnd>;

    /// See [`Usage::is_established`].
    fn is_established(&self) -> bool;

    /// Fails if the client is gone. Otherwise returns whether it has taken bytes since the last tick, or
    /// none wait for it.
    fn tick(
        &mut self,
        usage: Usage,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> Result<bool, ConnectionEnd>;

    /// Tells the client to begin no further call, and closes once the open ones have ended.
    fn drain(&mut self);

    /// Tells the client, as far as possible, that the connection ends now.
    fn evict(&mut self, cx: &mut Context<'_>);
}

/// The state of a connection after its handshake.
pub(super) struct ClientConnection<B: Backend, T: Transport> {
    transport: T,
    calls: Calls<B, T::Responder>,
    port: Rc<Port<B>>,
    slot: Rc<Slot>,
    /// Completes when the server starts to drain.
    drain: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The time at which remaining calls are cut off. Set when the server starts to drain.
    drain_deadline: Option<Instant>,
    next_tick: Instant,
    /// A timer and the time at which it fires, which is never later than the next due event.
    alarm: Option<(Timer, Instant)>,
    turn: Arc<Turn>,
    waker: Waker,
}

impl<B: Backend, T: Transport> ClientConnection<B, T> {
    /// Creates a connection. `task` asks for its next turn.
    pub(super) fn new(
        transport: T,
        port: &Rc<Port<B>>,
        slot: &Rc<Slot>,
        remote: Remote,
        task: Waker,
    ) -> Box<Self> {
        let turn = Arc::new(Turn::new(task));
        let waker = Waker::from(Arc::clone(&turn));
        Box::new(ClientConnection {
            transport,
            calls: Calls::new(Rc::clone(port), remote, slot.usage.get().last, waker.clone()),
            port: Rc::clone(port),
            slot: Rc::clone(slot),
            drain: Box::pin(port.drain.clone().cancelled_owned()),
            drain_deadline: None,
            next_tick: Instant::now() + Duration::from_millis(port.limits.tick_ms),
            alarm: None,
            turn,
            waker,
        })
    }

    /// Runs one turn.
    ///
    /// All code below polls with `self.waker`. Only `turn` calls the waker of the task itself.
    pub(super) fn poll(&mut self) -> Poll<Result<(), ConnectionEnd>> {
        let waker = self.waker.clone();
        self.turn.begin();
        self.transport.begin_turn();
        self.calls.begin_turn();
        let end = self.run_turn(&mut Context::from_waker(&waker));
        self.turn.end();
        end
    }

    fn run_turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionEnd>> {
        // Before new calls are read, so that the client knows that it may retry them.
        if self.slot.is_evicted.get() {
            self.transport.evict(cx);
            return Poll::Ready(Err(ConnectionEnd::Evicted));
        }
        let now = Instant::now();
        self.calls.begin_pass(now, self.transport.room_bytes());
        self.poll_drain(now, cx)?;
        self.poll_alarm(now, cx)?;

        let mut is_quiet = false;
        for pass in 0..MAX_PASSES {
            let pass_began = Instant::now();
            if pass >= MIN_PASSES && pass_began >= now + QUANTUM {
                break;
            }

            self.calls.begin_pass(pass_began, self.transport.room_bytes());
            self.calls.take_outputs();
            // The steps below handle every wake that has come so far.
            self.turn.take_woken();
            if self.transport.poll(&mut self.calls, cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            self.calls.poll_receiving(cx);
            self.calls.poll_sending();
            is_quiet = !self.turn.take_woken() && !self.calls.has_outputs();
            if is_quiet {
                break;
            }
        }

        self.slot.usage.set(self.calls.usage(self.transport.is_established()));
        if self.calls.has_too_many_failures(self.transport.room_bytes()) {
            return Poll::Ready(Err(ConnectionEnd::Unread));
        }
        let now = Instant::now();
        let transport_due = self.transport.end_turn(&mut self.calls, now, cx)?;
        if !is_quiet || self.calls.is_held_back() && self.transport.room_bytes() > 0 {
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
        let Limits { drain_ms, tick_ms, .. } = self.port.limits;
        self.transport.drain();
        self.calls.drain();
        self.drain_deadline = Some(now + Duration::from_millis(drain_ms));
        self.next_tick = now + Duration::from_millis(tick_ms);
        if self.transport.is_established() { Ok(()) } else { Err(ConnectionEnd::Draining) }
    }

    /// Handles expired deadlines, and clients that stall.
    fn poll_alarm(&mut self, now: Instant, cx: &mut Context<'_>) -> Result<(), ConnectionEnd> {
        self.calls.expire(now);
        if now >= self.next_tick {
            let limits = &self.port.limits;
            let usage = self.slot.usage.get();
            let tick = Duration::from_millis(limits.tick_ms);
            self.next_tick = now + tick;
            let has_read = self.transport.tick(usage, limits, cx)?;
            if self.calls.tick(has_read) {
                return Err(ConnectionEnd::Unread);
            }
            // Some clients ignore the notice of a shutdown while they make no call.
            if self.drain_deadline.is_some() && !usage.is_busy && now >= usage.last + tick {
                return Err(ConnectionEnd::Draining);
            }
        }
        match self.drain_deadline {
            Some(deadline) if now >= deadline => Err(ConnectionEnd::DrainTimeout),
            Some(_) | None => Ok(()),
        }
    }

    /// Makes sure that the task is woken for the next due event. A timer that fires too early does
    /// no harm, so a set timer is replaced only by an earlier one.
    fn set_alarm(&mut self, transport_due: Option<Instant>, now: Instant, cx: &mut Context<'_>) {
        let due = [self.calls.next_deadline(), self.drain_deadline, transport_due]
            .into_iter()
            .flatten()
            .fold(self.next_tick, Instant::min);
        if self.alarm.as_ref().is_some_and(|(_, set)| *set > now && *set <= due) {
            return;
        }
        let mut timer = Timer::new(due.saturating_duration_since(now));
        if timer.poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        self.alarm = Some((timer, due));
    }
}
