//! Accepts connections on one executor and drains them at shutdown.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use futures_lite::future::yield_now;
use tokio_util::sync::CancellationToken;

use super::backend::Backend;
use super::connection::{ConnectionEnd, serve_connection};
use super::observe::Observer;
use super::reflection::Registry;
use super::share::{Resource, Share};
use crate::rpc::credentials::Credentials;
use crate::rpc::stream::origin_of;
use crate::runtime::{self, TcpListener, TcpStream, Timer, wait};

/// The limits of one executor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The most open connections. At the limit, a new one takes the place of one whose handshake is
    /// unfinished, or of one of the client with the most connections, or else of an idle one.
    pub max_connections: usize,
    /// The time after which a connection counts as idle. A client's own connections make room for a
    /// new one only if they are idle.
    pub min_idle_ms: u64,
    /// The most bytes of incomplete messages, over all connections.
    pub max_receiving_bytes: usize,
    /// The most bytes of responses that wait for their clients' windows, over all connections.
    pub max_sending_bytes: usize,
    /// The longest time for which a client may take nothing from the socket, in milliseconds. It is
    /// checked every few seconds.
    pub max_unread_ms: u64,
    /// The same for one streamed answer. A slow client reads a part of its window first.
    pub max_unread_stream_ms: u64,
    /// The time that open calls have to finish after a shutdown begins, in milliseconds.
    pub drain_ms: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            max_connections: 4096,
            min_idle_ms: 30_000,
            max_receiving_bytes: 256 << 20,
            max_sending_bytes: 512 << 20,
            max_unread_ms: 60_000,
            max_unread_stream_ms: 600_000,
            drain_ms: 5_000,
        }
    }
}

/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY_MS: u64 = 100;

/// The shortest interval between log lines about faults that any client can cause.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The state that all connections of an executor share.
pub(super) struct Shared<B> {
    pub(super) backend: Rc<B>,
    pub(super) observer: Rc<dyn Observer>,
    /// `None` for plaintext.
    pub(super) credentials: Option<Arc<Credentials>>,
    pub(super) limits: Limits,
    pub(super) receiving_bytes: Rc<Resource>,
    pub(super) sending_bytes: Rc<Resource>,
    connections: Rc<Resource>,
    pub(super) registry: Rc<Registry>,
    /// Cancelled when the server starts to drain.
    pub(super) drain: CancellationToken,
    /// All open connections, by their number.
    places: RefCell<BTreeMap<u64, Rc<Place>>>,
    next_place: Cell<u64>,
    /// Raised whenever a connection has ended.
    connection_ended: wait::Signal,
    faults: FaultLog,
}

/// The place of an open connection among the others.
pub(super) struct Place {
    /// The address by which the client is known.
    pub(super) client: IpAddr,
    pub(super) usage: Cell<Usage>,
    /// `None` once another connection has it.
    share: Cell<Option<Share>>,
    /// The connection must end, because another one needs its place.
    gives_way: Cell<bool>,
    /// Wakes the connection.
    pub(super) task: RefCell<Option<Waker>>,
}

/// The use of a connection. Connections make room in ascending order of this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Usage {
    /// The handshakes of TLS and HTTP/2 are finished.
    pub(super) is_established: bool,
    /// A call is open that will end by itself.
    pub(super) is_busy: bool,
    /// The time when a call last ended, or when the connection was accepted.
    pub(super) last: Instant,
}

/// Serves `backend` on `listener` until `shutdown` is ready. Then drains open calls for at most
/// `limits.drain_ms`, and returns when the last connection is closed.
pub async fn serve<B: Backend>(
    listener: TcpListener,
    backend: Rc<B>,
    observer: Rc<dyn Observer>,
    credentials: Option<Arc<Credentials>>,
    limits: Limits,
    shutdown: impl Future<Output = ()>,
) {
    let shared = Rc::new(Shared {
        backend,
        observer,
        credentials,
        limits,
        receiving_bytes: Resource::new(limits.max_receiving_bytes),
        sending_bytes: Resource::new(limits.max_sending_bytes),
        connections: Resource::new(limits.max_connections),
        registry: Rc::new(Registry::of_server()),
        drain: CancellationToken::new(),
        places: RefCell::default(),
        next_place: Cell::new(0),
        connection_ended: wait::Signal::default(),
        faults: FaultLog::default(),
    });
    let accepting = runtime::spawn(accept_all(listener, Rc::clone(&shared)));
    shutdown.await;
    accepting.cancel().await;
    shared.drain.cancel();
    while !shared.places.borrow().is_empty() {
        shared.connection_ended.wait().await;
    }
}

async fn accept_all<B: Backend>(listener: TcpListener, shared: Rc<Shared<B>>) {
    loop {
        match listener.accept().await {
            Ok(stream) => {
                admit(stream, &shared);
                // `accept` never waits during a flood of connections, so let other tasks run.
                yield_now().await;
            }
            Err(error) => {
                shared.faults.log(|| format!("a connection could not be accepted: {error}"));
                Timer::new(Duration::from_millis(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

/// Starts the task of a connection, or closes the connection if there are too many.
fn admit<B: Backend>(stream: TcpStream, shared: &Rc<Shared<B>>) {
    let Ok(peer) = stream.peer_addr() else { return };
    let Some(place) = shared.place(origin_of(peer.ip())) else {
        let open = shared.places.borrow().len();
        shared.faults.log(|| format!("{peer} was refused: {open} connections are open already"));
        return;
    };
    let number = shared.next_place.replace(shared.next_place.get() + 1);
    shared.places.borrow_mut().insert(number, Rc::clone(&place));
    shared.observer.connections_changed(1);
    let shared = Rc::clone(shared);
    runtime::spawn(async move {
        if let Err(end) = serve_connection(stream, place, Rc::clone(&shared)).await {
            report(peer, &end, &shared.faults);
        }
        shared.places.borrow_mut().remove(&number);
        shared.observer.connections_changed(-1);
        shared.connection_ended.raise();
    })
    .detach();
}

impl<B> Shared<B> {
    /// Returns the place for a new connection of `client`, or `None` if there is no room.
    fn place(&self, client: IpAddr) -> Option<Rc<Place>> {
        let now = Instant::now();
        let mut share = self.connections.share(client);
        if !share.take_free() {
            let largest = self.connections.largest_holder(client);
            let places = self.places.borrow();
            // Unfinished handshakes first, then the connections of the client with the most. That client
            // itself has to close its own.
            let closes_own = largest == client && share.is_held_by_client();
            let order = |place: &&Rc<Place>| {
                let usage = place.usage.get();
                (place.client != largest && (usage.is_established || closes_own), usage)
            };
            let next = places.values().filter(|place| !place.gives_way.get()).min_by_key(order)?;
            let (is_others, Usage { is_busy, last, .. }) = order(&next);
            let min_idle = Duration::from_millis(self.limits.min_idle_ms);
            let is_idle = !is_busy && now.saturating_duration_since(last) >= min_idle;
            if !is_idle && (is_others || next.client == client) {
                return None;
            }
            share.take_over(next.give_way()?);
        }
        Some(Rc::new(Place {
            client,
            usage: Cell::new(Usage { is_established: false, is_busy: false, last: now }),
            share: Cell::new(Some(share)),
            gives_way: Cell::new(false),
            task: RefCell::new(None),
        }))
    }
}

impl Place {
    /// Returns true if the connection must end, because another one needs its place.
    pub(super) fn gives_way(&self) -> bool {
        self.gives_way.get()
    }

    /// Makes the connection end, and returns its share.
    fn give_way(&self) -> Option<Share> {
        self.gives_way.set(true);
        let task = self.task.borrow_mut().take();
        task.inspect(Waker::wake_by_ref);
        self.share.take()
    }
}

/// Logs the end of a connection. Ends that point to a misconfigured or hostile client are logged as
/// rate-limited warnings, all others at debug level.
fn report(peer: SocketAddr, end: &ConnectionEnd, faults: &FaultLog) {
    match end {
        ConnectionEnd::Protocol(_) | ConnectionEnd::Socket(_) | ConnectionEnd::Draining => {
            tracing::debug!("the connection of {peer} ended: {end}");
        }
        ConnectionEnd::HandshakeTimeout
        | ConnectionEnd::Tls
        | ConnectionEnd::Handshake(_)
        | ConnectionEnd::Dead
        | ConnectionEnd::Unread
        | ConnectionEnd::Flood
        | ConnectionEnd::GaveWay
        | ConnectionEnd::DrainTimeout => {
            faults.log(|| format!("the connection of {peer} was closed: {end}"));
        }
    }
}

/// Rate-limits log lines about faults that any client can cause, so that they cannot fill the disk.
#[derive(Debug, Default)]
struct FaultLog {
    last: Cell<Option<Instant>>,
    suppressed: Cell<u64>,
}

impl FaultLog {
    fn log(&self, message: impl FnOnce() -> String) {
        let now = Instant::now();
        if self.last.get().is_some_and(|last| now < last + LOG_INTERVAL) {
            self.suppressed.set(self.suppressed.get() + 1);
            return;
        }
        self.last.set(Some(now));
        let suppressed = self.suppressed.take();
        tracing::warn!(suppressed, "{}", message());
    }
}
