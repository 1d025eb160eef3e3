//! Serves one client connection in a single task, however many calls it has.
//!
//! Each time the task is woken it runs one turn, which ends with one send:
//!
//! ```text
//!  write the responses that are ready --+
//!  drive h2: read, accept new calls     |  repeated until nothing is left to do
//!  continue requests and streams -------+
//!  send the corked bytes
//! ```
//!
//! All that arrives during a turn, or while the store is busy, is handled together in the next
//! turn. So batches grow with the load, without a timer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::FutureExt;
use futures_lite::future::or;
use h2::{FlowControl, Reason, server};
use thiserror::Error;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::calls::Calls;
use super::io::{CorkedIo, Socket};
use super::keepalive::{Keepalive, TICK_MS, Verdict};
use super::turn::Turn;
use crate::rpc::http::{self, Gateway};
use crate::rpc::port::{Backend, HANDSHAKE_TIMEOUT_MS, MAX_HEAD_BYTES, Scheme, Shared, Slot};
use crate::rpc::stream::Stream;
use crate::runtime::{TcpStream, Timer};
use crate::service::Limits;

/// The bytes of one response that `h2` buffers for a slow client.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The longest time for which a client may read why its handshake failed.
const LINGER: Duration = Duration::from_secs(1);
/// The interval between checks for silent clients.
const TICK: Duration = Duration::from_millis(TICK_MS);
/// The most passes of one turn before other tasks may run.
const MAX_PASSES: usize = 16;
/// The most calls in [`Connection::early_windows`]. Clients assume a limit of 100 until they have the
/// settings.
const MAX_EARLY_CALLS: usize = 256;

/// The reason why a connection ended.
#[derive(Debug, Error)]
pub(super) enum ConnectionEnd {
    #[error("no request or HTTP/2 preface came within {HANDSHAKE_TIMEOUT_MS} ms")]
    HandshakeTimeout,
    #[error("the client uses TLS, but this port serves plaintext gRPC")]
    Tls,
    #[error("the handshake failed: {0}")]
    FirstRead(io::Error),
    #[error("HTTP/1: {0}")]
    Http1(io::Error),
    #[error("the HTTP/2 handshake failed: {0}")]
    Handshake(h2::Error),
    #[error("HTTP/2 protocol error: {0}")]
    Protocol(h2::Error),
    #[error("the socket failed: {0}")]
    Socket(io::Error),
    #[error("the client is silent and did not answer a ping")]
    Dead,
    #[error("the client does not read its responses")]
    Unread,
    #[error("the client sends too many frames that belong to no call, such as PING")]
    Flood,
    #[error("closed to make room for another one: too many are open")]
    Evicted,
    #[error("shutting down before the handshake finished")]
    Draining,
    #[error("open calls did not finish before the drain timeout")]
    DrainTimeout,
}

impl ConnectionEnd {
    fn of_first_read(error: io::Error) -> ConnectionEnd {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match error.kind() {
            // A TCP probe or a cancelled dial is no fault.
            BrokenPipe | ConnectionReset | UnexpectedEof => ConnectionEnd::Socket(error),
            _ => ConnectionEnd::FirstRead(error),
        }
    }
}

type H2Connection = server::Connection<CorkedIo, Bytes>;

/// Completes when the server starts to drain.
type Drain = Pin<Box<WaitForCancellationFutureOwned>>;

/// The state of a connection after its handshake.
struct Connection<B: Backend> {
    h2: H2Connection,
    socket: Rc<RefCell<Socket>>,
    calls: Calls<B>,
    /// The windows of the calls that began before the client acknowledged the settings. `None` after it.
    early_windows: Option<Vec<FlowControl>>,
    slot: Rc<Slot>,
    keepalive: Keepalive,
    drain: Drain,
    drain_ms: u64,
    /// The time at which remaining calls are cut off. Set when the server starts to drain.
    drain_deadline: Option<Instant>,
    next_tick: Instant,
    /// A timer and the time at which it fires, which is never later than the next due event.
    alarm: Option<(Timer, Instant)>,
    turn: Arc<Turn>,
    waker: Waker,
}

/// Serves one client until it disconnects, violates the protocol, or has been drained. Its first
/// bytes decide between HTTP/2 and the HTTP/1 of the gateway.
pub(super) async fn serve_connection<B: Backend>(
    stream: TcpStream,
    slot: Rc<Slot>,
    shared: Rc<Shared<B>>,
) -> Result<(), ConnectionEnd> {
    stream.set_nodelay().map_err(ConnectionEnd::Socket)?;
    let scheme = slot.offer.scheme;
    let credentials = shared.security.credentials.as_ref().filter(|_| scheme != Scheme::Plaintext);
    let is_plaintext = credentials.is_none();
    let stream = match credentials {
        Some(credentials) => credentials.accept_client(stream, scheme == Scheme::Either),
        None => Stream::plaintext(stream),
    };
    let mut socket = Socket::new(stream);
    let mut drain = Box::pin(shared.drain.clone().cancelled_owned());
    // One task polls all of this function, so its waker does not change.
    let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    *slot.task.borrow_mut() = Some(task.clone());
    let mut interrupted = Box::pin(interruption(&slot, &mut drain));
    let first_read = poll_fn(|cx| socket.poll_is_http1(cx).map_err(ConnectionEnd::of_first_read));
    let is_http1 = or(async { Err(interrupted.as_mut().await) }, first_read).await;
    if let Ok(true) = is_http1 {
        drop(interrupted);
        let (stream, received) = socket.into_parts();
        let gateway = Gateway::new(&shared, &slot, &stream);
        let served = Box::pin(http::serve_connection(gateway, stream, received)).await;
        return served.map_err(|error| match slot.is_evicted() {
            true => ConnectionEnd::Evicted,
            false => ConnectionEnd::Http1(error),
        });
    }
    let socket = Rc::new(RefCell::new(socket));
    let shaken = match is_http1 {
        Ok(_) => {
            or(async { Err(interrupted.as_mut().await) }, handshake(&socket, &shared, is_plaintext))
                .await
        }
        Err(end) => Err(end),
    };
    drop(interrupted);
    let h2 = match shaken {
        Err(end @ (ConnectionEnd::FirstRead(_) | ConnectionEnd::Handshake(_))) => {
            // The client can read the TLS alert, which says what is wrong.
            let closed = poll_fn(|cx| match slot.is_evicted() {
                true => Poll::Ready(()),
                false => socket.borrow_mut().stream().poll_linger(cx),
            });
            or(closed, Timer::new(LINGER)).await;
            return Err(end);
        }
        shaken => shaken?,
    };
    let mut connection = Connection::new(h2, socket, drain, slot, shared, task);
    poll_fn(|_| connection.poll()).await
}

/// Waits for a reason to give up on a client's handshake.
async fn interruption(slot: &Slot, drain: &mut Drain) -> ConnectionEnd {
    let mut timeout = Timer::new(Duration::from_millis(HANDSHAKE_TIMEOUT_MS));
    poll_fn(|cx| {
        if drain.as_mut().poll(cx).is_ready() {
            return Poll::Ready(ConnectionEnd::Draining);
        }
        if slot.is_evicted() {
            return Poll::Ready(ConnectionEnd::Evicted);
        }
        timeout.poll(cx).map(|()| ConnectionEnd::HandshakeTimeout)
    })
    .await
}

async fn handshake<B>(
    socket: &Rc<RefCell<Socket>>,
    shared: &Shared<B>,
    is_plaintext: bool,
) -> Result<H2Connection, ConnectionEnd> {
    let Limits { stream_window_bytes, max_streams, .. } = shared.limits;
    let mut shaking = server::Builder::new()
        .initial_window_size(stream_window_bytes)
        // Requests that wait for admission must leave some of this window to the admitted ones.
        .initial_connection_window_size(stream_window_bytes * (max_streams + max_streams / 2))
        .max_concurrent_streams(max_streams)
        // These guards of `h2` would end a client that cancels many calls. The socket bounds the
        // memory instead: a turn accepts all that it reads, and reads wait while answers do.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None)
        .max_header_list_size(MAX_HEAD_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .handshake::<_, Bytes>(CorkedIo(Rc::clone(socket)));
    poll_fn(|cx| {
        socket.borrow_mut().begin_turn();
        let shaken = Pin::new(&mut shaking).poll(cx);
        // Send the server's settings without waiting for the client's.
        if let Poll::Ready(Err(error)) = socket.borrow_mut().poll_send(cx) {
            return Poll::Ready(Err(ConnectionEnd::Socket(error)));
        }
        match shaken {
            Poll::Ready(Ok(h2)) => Poll::Ready(Ok(h2)),
            Poll::Ready(Err(_)) if is_plaintext && socket.borrow().looks_like_tls() => {
                Poll::Ready(Err(ConnectionEnd::Tls))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(ConnectionEnd::Handshake(error))),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

impl<B: Backend> Connection<B> {
    fn new(
        mut h2: H2Connection,
        socket: Rc<RefCell<Socket>>,
        drain: Drain,
        slot: Rc<Slot>,
        shared: Rc<Shared<B>>,
        task: Waker,
    ) -> Self {
        let ping = h2.ping_pong().expect("only this call takes it, once a connection");
        let turn = Arc::new(Turn::new(task));
        let waker = Waker::from(Arc::clone(&turn));
        let Limits { drain_ms, max_unread_ms, .. } = shared.limits;
        let gateway = Gateway::new(&shared, &slot, socket.borrow_mut().stream());
        Connection {
            h2,
            socket,
            calls: Calls::new(shared, &slot, gateway, waker.clone()),
            early_windows: Some(Vec::new()),
            slot,
            keepalive: Keepalive::new(ping, max_unread_ms),
            drain,
            drain_ms,
            drain_deadline: None,
            next_tick: Instant::now() + TICK,
            alarm: None,
            turn,
            waker,
        }
    }

    /// Runs one turn.
    ///
    /// All code below polls with `self.waker`. Only `turn` calls the waker of the task itself.
    fn poll(&mut self) -> Poll<Result<(), ConnectionEnd>> {
        let waker = self.waker.clone();
        let cx = &mut Context::from_waker(&waker);
        self.turn.begin();
        self.socket.borrow_mut().begin_turn();
        self.calls.intake.inflated_bytes = 0;
        let end = self.run_turn(cx);
        if end.is_pending() && self.socket.borrow().wants_turn() {
            waker.wake_by_ref();
        }
        self.turn.end();
        end
    }

    fn run_turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionEnd>> {
        // Before new calls are read, so that the client knows that it may retry them.
        if self.slot.is_evicted() {
            self.close(Reason::NO_ERROR, cx);
            return Poll::Ready(Err(ConnectionEnd::Evicted));
        }
        self.poll_drain(cx);
        self.poll_alarm(cx)?;
        let mut is_quiet = false;
        for _ in 0..MAX_PASSES {
            self.calls.begin_pass(Instant::now(), self.socket.borrow().room_bytes());
            self.calls.take_outputs();
            // The steps below handle every wake that has come so far.
            self.turn.take_woken();
            if self.poll_h2(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            self.renew_early_windows();
            if self.socket.borrow_mut().take_reset() {
                self.calls.end_cancelled(cx);
            }
            self.calls.poll_receiving(cx);
            self.calls.poll_sending();
            is_quiet = !self.turn.take_woken() && !self.calls.has_outputs();
            if is_quiet {
                break;
            }
        }
        if !is_quiet {
            cx.waker().wake_by_ref();
        }
        self.socket.borrow_mut().set_paused(self.calls.is_congested());
        self.slot.usage.set(self.calls.usage());
        if self.socket.borrow().is_flooded() {
            self.close(Reason::ENHANCE_YOUR_CALM, cx);
            return Poll::Ready(Err(ConnectionEnd::Flood));
        }
        if self.socket.borrow().room_bytes() > 0 {
            self.calls.memory.all_written();
        } else if self.calls.memory.is_exhausted() {
            return Poll::Ready(Err(ConnectionEnd::Unread));
        }
        if let Poll::Ready(Err(error)) = self.socket.borrow_mut().poll_send(cx) {
            return Poll::Ready(Err(ConnectionEnd::Socket(error)));
        }
        if self.calls.is_held_back() && self.socket.borrow().room_bytes() > 0 {
            cx.waker().wake_by_ref();
        }
        self.set_alarm(cx);
        Poll::Pending
    }

    /// Sends GOAWAY with `reason`, as far as the client reads. The connection ends in any case.
    fn close(&mut self, reason: Reason, cx: &mut Context<'_>) {
        self.h2.abrupt_shutdown(reason);
        let _ = self.h2.poll_closed(cx);
        let _ = self.socket.borrow_mut().poll_send(cx);
    }

    /// Reads, writes and accepts calls until `h2` has to wait. Ready when the connection is closed.
    fn poll_h2(&mut self, cx: &mut Context<'_>) -> Result<Poll<()>, ConnectionEnd> {
        loop {
            match self.h2.poll_accept(cx) {
                Poll::Ready(Some(Ok((mut request, respond)))) => {
                    if let Some(windows) = &mut self.early_windows
                        && windows.len() < MAX_EARLY_CALLS
                    {
                        windows.push(request.body_mut().flow_control().clone());
                    }
                    self.calls.open(request, respond, cx);
                }
                Poll::Ready(Some(Err(error))) => return Err(ConnectionEnd::Protocol(error)),
                Poll::Ready(None) => return Ok(Poll::Ready(())),
                Poll::Pending => return Ok(Poll::Pending),
            }
        }
    }

    /// Sends the window updates that the settings have made due. They may shrink a window below what the
    /// client has sent, but `h2` considers an update only when capacity is released.
    fn renew_early_windows(&mut self) {
        let windows = self.early_windows.take_if(|_| self.socket.borrow().has_settled());
        for mut window in windows.into_iter().flatten() {
            window.release_capacity(0).expect("no capacity is too little");
        }
    }

    /// Starts the drain of this connection (GOAWAY, deadline) when the server shuts down.
    fn poll_drain(&mut self, cx: &mut Context<'_>) {
        if self.drain_deadline.is_none() && self.drain.as_mut().poll(cx).is_ready() {
            self.h2.graceful_shutdown();
            self.calls.drain();
            self.drain_deadline = Some(Instant::now() + Duration::from_millis(self.drain_ms));
        }
    }

    /// Handles expired deadlines and the keepalive.
    fn poll_alarm(&mut self, cx: &mut Context<'_>) -> Result<(), ConnectionEnd> {
        let now = Instant::now();
        self.calls.begin_pass(now, self.socket.borrow().room_bytes());
        self.calls.expire(now);
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.calls.end_stalled();
            let activity = self.socket.borrow_mut().tick();
            match self.keepalive.tick(activity, cx) {
                Verdict::Alive => {}
                Verdict::Unread => return Err(ConnectionEnd::Unread),
                Verdict::Dead => return Err(ConnectionEnd::Dead),
            }
        }
        match self.drain_deadline {
            Some(deadline) if now >= deadline => Err(ConnectionEnd::DrainTimeout),
            Some(_) | None => Ok(()),
        }
    }

    /// Makes sure that the task is woken for the next due event. A timer that fires too early does
    /// no harm, so a set timer is replaced only by an earlier one.
    fn set_alarm(&mut self, cx: &mut Context<'_>) {
        let due = [self.calls.next_deadline(), self.drain_deadline]
            .into_iter()
            .flatten()
            .fold(self.next_tick, Instant::min);
        let now = Instant::now();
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
