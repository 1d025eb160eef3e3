//! Serves the client connections of one executor (a thread that runs tasks): admits each new
//! connection, detects its HTTP version, and drains all connections at shutdown.
//!
//! To admit a connection is to give it a slot under the connection limit, which may evict (close)
//! another one. To drain is to let the open calls finish before closing. To linger is to keep a
//! socket open briefly, so that the client can read the last bytes.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_lite::future::{or, yield_now};
use tokio_util::sync::CancellationToken;

use super::accept::{AcceptedConnection, IncomingConnections, LOG_INTERVAL};
use super::backend::ServiceBackend;
use super::connection::{ClientConnection, ConnectionEnd};
use super::http1::Http1Transport;
use super::http2::{CorkedSocket, Http2Transport};
use super::observe::CallObserver;
use super::port::{ListenerServices, PortConfig, PortState, RemoteClient};
use super::scheduler::ConnectionScheduler;
use super::slots::{ConnectionSlot, ConnectionSlots, ConnectionUsage};
use crate::rpc::failure_log::FailureLogLimiter;
use crate::rpc::stream::{MaybeTlsStream, origin_of};
use crate::runtime;
use crate::runtime::wait::{WakeSignal, current_waker, within};
use crate::service::{ClientLimits, FairBudget};

/// The maximum number of connections admitted before the task yields. With one at a time, the last
/// of a thousand new connections would wait for a thousand rounds of the run queue.
const ADMIT_BATCH_SIZE: usize = 32;
/// The size of the buffer for a connection's first read. It is small because most clients never
/// send more at once, and many connections are silent.
const FIRST_READ_BYTES: usize = 4 << 10;
/// The maximum time for which a connection stays open after a failed handshake, so that the client
/// can read the reason.
const HANDSHAKE_LINGER: Duration = Duration::from_secs(1);
/// The maximum time for which an ended HTTP/1 connection discards input. A client may finish
/// sending a rejected request before it reads the response.
const REQUEST_LINGER: Duration = Duration::from_secs(5);
/// The idle time before the first TCP keepalive probe. The probes detect a dead client machine
/// without HTTP/2 pings.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// The interval between TCP keepalive probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The connections of one executor.
struct ExecutorConnections<B> {
    port: Rc<PortState<B>>,
    slots: RefCell<ConnectionSlots>,
    scheduler: Arc<ConnectionScheduler>,
    /// The number of running connection tasks, including those of evicted connections.
    task_count: Cell<usize>,
    task_ended: WakeSignal,
    failure_log: RefCell<FailureLogLimiter>,
}

/// Serves `backend` on each incoming connection until the acceptor stops. Then drains the open
/// calls for at most `limits.drain_ms`, and returns when the last connection is closed.
pub async fn serve<B: ServiceBackend>(
    IncomingConnections(mut incoming): IncomingConnections,
    backend: Rc<B>,
    observer: Rc<dyn CallObserver>,
    config: PortConfig,
    limits: ClientLimits,
) {
    let totals = config.totals.clone();
    let request_bytes =
        FairBudget::shared(limits.request_bytes, limits.own_request_bytes, totals.request_bytes);
    let buffer_bytes =
        FairBudget::shared(limits.buffer_bytes, limits.own_buffer_bytes, totals.buffer_bytes);
    let drain = CancellationToken::new();
    let connections = Rc::new(ExecutorConnections {
        port: Rc::new(PortState {
            backend,
            observer,
            config,
            limits,
            request_bytes,
            buffer_bytes,
            window_bytes: FairBudget::shared(limits.window_bytes, 0, totals.window_bytes),
            borrowed_bytes: FairBudget::shared(usize::MAX, 0, totals.borrowed_bytes),
            incomplete_requests: Cell::new(0),
            last_connection_number: Cell::new(0),
            drain,
        }),
        slots: RefCell::new(ConnectionSlots::new(totals.connections)),
        scheduler: Arc::default(),
        task_count: Cell::new(0),
        task_ended: WakeSignal::default(),
        failure_log: RefCell::new(FailureLogLimiter::new(LOG_INTERVAL)),
    });

    let mut batch = Vec::new();
    while incoming.recv_many(&mut batch, ADMIT_BATCH_SIZE).await > 0 {
        batch.drain(..).for_each(|accepted| connections.admit(accepted));
        // Yield after each batch, because `recv_many` is always ready during a flood of
        // connections. It also lets evicted connections close their sockets before more are
        // admitted.
        yield_now().await;
    }

    connections.port.drain.cancel();
    while connections.task_count.get() > 0 {
        connections.task_ended.wait().await;
    }
}

impl<B: ServiceBackend> ExecutorConnections<B> {
    /// Starts the task of a connection, or closes the connection if there are too many.
    fn admit(
        self: &Rc<Self>,
        AcceptedConnection { socket, services, count_guard }: AcceptedConnection,
    ) {
        let socket = match socket.attach() {
            Ok(socket) => socket,
            Err(error) => {
                return self.warn(|| format!("a connection could not be accepted: {error}"));
            }
        };
        let Ok(addr) = socket.set_nodelay_and_get_peer() else { return };

        let limits = &self.port.limits;
        let Some(slot) = self.slots.borrow_mut().admit(origin_of(addr), limits, Instant::now())
        else {
            let client = client_label(addr);
            let open = limits.max_connections;
            return self
                .warn(|| format!("{client} was refused: {open} connections are open already"));
        };

        self.task_count.update(|tasks| tasks + 1);
        self.port.observer.connections_changed(1);
        let this = Rc::clone(self);
        runtime::spawn(async move {
            let task = current_waker().await;
            slot.task.replace(Some(task.clone()));

            let stream =
                MaybeTlsStream::accepted(socket, services.scheme, this.port.config.tls.as_deref());
            let end = {
                let serving = pin!(serve_connection(stream, addr, services, &slot, &this.port));
                this.scheduler.run(slot.origin, task, serving).await
            };

            match end {
                Ok(()) => {}
                Err(end) if end.should_warn() => {
                    this.warn(|| {
                        format!("the connection of {} was closed: {end}", client_label(addr))
                    });
                }
                Err(end) => {
                    tracing::debug!("the connection of {} ended: {end}", client_label(addr))
                }
            }

            drop(count_guard);
            this.slots.borrow_mut().remove(&slot);
            this.port.observer.connections_changed(-1);
            this.task_count.update(|tasks| tasks - 1);
            this.task_ended.raise();
        })
        .detach();
    }

    /// Logs a warning about a failure that any client can cause. It is rate-limited, so that a
    /// client cannot fill the disk with log lines.
    fn warn(&self, message: impl FnOnce() -> String) {
        let mut failure_log = self.failure_log.borrow_mut();
        if failure_log.should_log("", Instant::now()) {
            tracing::warn!(suppressed = failure_log.take_suppressed(), "{}", message());
        }
    }
}

fn client_label(addr: Option<SocketAddr>) -> String {
    addr.map_or_else(|| "a client on a Unix socket".to_owned(), |addr| addr.to_string())
}

/// Serves one client until it disconnects, violates the protocol, or has been drained.
async fn serve_connection<B: ServiceBackend>(
    mut stream: MaybeTlsStream,
    addr: Option<SocketAddr>,
    services: ListenerServices,
    slot: &Rc<ConnectionSlot>,
    port: &Rc<PortState<B>>,
) -> Result<(), ConnectionEnd> {
    // `ConnectionScheduler::run` always polls this future with the same waker, so the connection
    // can fetch it once and keep it.
    let task = current_waker().await;

    // Until the starting server knows a leader, withhold the HTTP/2 preface from gRPC clients that
    // wait for it, as etcd does. They then wait or use another server, instead of getting errors.
    if services.grpc && port.config.startup_gate.is_holding() {
        let held = async {
            port.config.startup_gate.hold(stream.socket(), services.scheme).await;
            Ok(())
        };
        Box::pin(or(async { Err(interruption(slot, port).await) }, held)).await?;
        slot.usage.update(|usage| ConnectionUsage { last_used: Instant::now(), ..usage });
    }

    let (received, is_http1) =
        match run_handshake_step(read_first_bytes(&mut stream), slot, port).await {
            Err(end @ ConnectionEnd::Handshake(_)) => {
                // Keep the socket open briefly, so that the client can read the TLS alert that
                // explains the failure.
                linger(poll_fn(|cx| stream.poll_linger(cx)), HANDSHAKE_LINGER, slot, port).await;
                return Err(end);
            }
            first => first?,
        };

    let remote = RemoteClient::new(addr, services, &stream, port.config.tls.as_deref());
    // Ignore errors: a Unix socket rejects TCP keepalive, and does not need it.
    let _ = stream.socket().set_keepalive(TCP_KEEPALIVE_IDLE, TCP_KEEPALIVE_INTERVAL);

    if is_http1 {
        let stream = Rc::new(RefCell::new(stream));
        let mut connection =
            ClientConnection::new(Http1Transport::new(&stream, received), port, slot, remote, task);
        let result = poll_fn(move |_| connection.poll()).await;
        linger(poll_fn(|cx| stream.borrow_mut().poll_linger(cx)), REQUEST_LINGER, slot, port).await;
        return result;
    }

    let socket =
        Rc::new(RefCell::new(CorkedSocket::new(stream, received, port.limits.max_streams)));
    let handshake_result =
        run_handshake_step(Http2Transport::handshake(&socket, &port.limits), slot, port).await;
    match handshake_result.map(|http2| ClientConnection::new(http2, port, slot, remote, task)) {
        Ok(mut connection) => poll_fn(|_| connection.poll()).await,
        Err(end @ ConnectionEnd::Handshake(_)) => {
            let closed = poll_fn(|cx| socket.borrow_mut().stream().poll_linger(cx));
            linger(closed, HANDSHAKE_LINGER, slot, port).await;
            Err(end)
        }
        Err(end) => Err(end),
    }
}

/// Reads the client's first bytes, which also completes the TLS handshake, if any. Returns the
/// bytes, and true if they begin an HTTP/1 request.
async fn read_first_bytes(stream: &mut MaybeTlsStream) -> Result<(Vec<u8>, bool), ConnectionEnd> {
    const HTTP2: &[u8] = b"PRI ";
    let mut received = vec![0; FIRST_READ_BYTES];
    let mut len = 0;
    while HTTP2.starts_with(&received[..len]) {
        let read = poll_fn(|cx| stream.poll_read(cx, &mut received[len..])).await;
        match read.map_err(|error| (error.kind(), error)) {
            Ok(0) => return Err(ConnectionEnd::Socket(io::Error::from(ErrorKind::UnexpectedEof))),
            Ok(read) => len += read,
            // A TCP health check or a cancelled connection attempt ends like this. It is not a
            // failed handshake, so it causes no warning.
            Err((ErrorKind::BrokenPipe | ErrorKind::ConnectionReset, error)) => {
                return Err(ConnectionEnd::Socket(error));
            }
            Err((_, error)) => return Err(ConnectionEnd::Handshake(error.to_string())),
        }
    }

    received.truncate(len);
    let is_http1 = received[0].is_ascii_uppercase() && !received.starts_with(HTTP2);
    Ok((received, is_http1))
}

/// Runs one step of a handshake, and fails if the handshake times out, the connection is evicted or
/// the server drains. The future is boxed, so that the connection's task does not keep its memory
/// afterwards.
fn run_handshake_step<B, T>(
    step: impl Future<Output = Result<T, ConnectionEnd>>,
    slot: &ConnectionSlot,
    port: &PortState<B>,
) -> impl Future<Output = Result<T, ConnectionEnd>> {
    let remaining = Duration::from_millis(ClientLimits::HANDSHAKE_MS)
        .saturating_sub(slot.usage.get().last_used.elapsed());
    Box::pin(async move {
        let step = or(async { Err(interruption(slot, port).await) }, step);
        within(remaining, step).await.unwrap_or(Err(ConnectionEnd::HandshakeTimeout))
    })
}

/// Waits for the client to close its end, for at most `limit`.
async fn linger<B>(
    closed: impl Future<Output = ()>,
    limit: Duration,
    slot: &ConnectionSlot,
    port: &PortState<B>,
) {
    within(limit, or(closed, async { drop(interruption(slot, port).await) })).await;
}

/// Waits until the server starts to drain or the connection is evicted, and returns which of the
/// two happened.
async fn interruption<B>(slot: &ConnectionSlot, port: &PortState<B>) -> ConnectionEnd {
    let evicted = poll_fn(|_| match slot.is_evicted.get() {
        true => Poll::Ready(ConnectionEnd::Evicted),
        false => Poll::Pending,
    });
    or(evicted, async {
        port.drain.cancelled().await;
        ConnectionEnd::Draining
    })
    .await
}
