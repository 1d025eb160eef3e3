//! Accepts connections on one executor and drains them at shutdown.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_lite::future::yield_now;
use tokio_util::sync::CancellationToken;

use super::connection::{ConnectionEnd, serve_connection};
use crate::rpc::port::{Backend, Observer, Offer, Security, Shared};
use crate::rpc::stream::origin_of;
use crate::runtime::{self, TcpListener, TcpStream, Timer, wait};
use crate::service::{Budget, Limits};

/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY_MS: u64 = 100;

/// The shortest interval between log lines about faults that any client can cause.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Serves `backend` on `listeners` until `shutdown` is ready. Then drains open calls for at most
/// `limits.drain_ms`, and returns when the last connection is closed.
pub async fn serve<B: Backend>(
    listeners: Vec<(TcpListener, Offer)>,
    backend: Rc<B>,
    observer: Rc<dyn Observer>,
    security: Security,
    limits: Limits,
    shutdown: impl Future<Output = ()>,
) {
    let shared = Rc::new(Shared {
        backend,
        observer,
        security,
        limits,
        request_bytes: Budget::new(limits.request_bytes),
        buffer_bytes: Budget::new(limits.buffer_bytes),
        connections: Budget::new(limits.max_connections),
        drain: CancellationToken::new(),
        slots: RefCell::default(),
        connection_ended: wait::Signal::default(),
    });
    let numbers = Rc::new(Cell::new(0));
    let accept = |(listener, offer)| {
        runtime::spawn(accept_all(listener, offer, Rc::clone(&numbers), Rc::clone(&shared)))
    };
    let accepting: Vec<_> = listeners.into_iter().map(accept).collect();
    shutdown.await;
    for task in accepting {
        task.cancel().await;
    }
    shared.drain.cancel();
    while !shared.slots.borrow().is_empty() {
        shared.connection_ended.wait().await;
    }
}

/// Accepts the connections of one listener. `numbers` counts those of all.
async fn accept_all<B: Backend>(
    listener: TcpListener,
    offer: Offer,
    numbers: Rc<Cell<u64>>,
    shared: Rc<Shared<B>>,
) {
    let faults = Rc::new(FaultLog::default());
    loop {
        match listener.accept().await {
            Ok(stream) => {
                admit(
                    stream,
                    offer,
                    numbers.replace(numbers.get() + 1),
                    &shared,
                    Rc::clone(&faults),
                );
                // `accept` never waits during a flood of connections, so let other tasks run.
                yield_now().await;
            }
            Err(error) => {
                faults.log(|| format!("a connection could not be accepted: {error}"));
                Timer::new(Duration::from_millis(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

/// Starts the task of a connection, or closes the connection if there are too many.
fn admit<B: Backend>(
    stream: TcpStream,
    offer: Offer,
    number: u64,
    shared: &Rc<Shared<B>>,
    faults: Rc<FaultLog>,
) {
    let Ok(peer) = stream.peer_addr() else { return };
    let Some(slot) = shared.slot(origin_of(peer.ip()), offer) else {
        let open = shared.slots.borrow().len();
        faults.log(|| format!("{peer} was refused: {open} connections are open already"));
        return;
    };
    shared.slots.borrow_mut().insert(number, Rc::clone(&slot));
    shared.observer.connections_changed(1);
    let shared = Rc::clone(shared);
    runtime::spawn(async move {
        if let Err(end) = serve_connection(stream, Rc::clone(&slot), Rc::clone(&shared)).await {
            report(peer, &end, &faults);
        }
        slot.close().await;
        shared.slots.borrow_mut().remove(&number);
        shared.observer.connections_changed(-1);
        shared.connection_ended.raise();
    })
    .detach();
}

/// Logs the end of a connection. Ends that point to a misconfigured or hostile client are logged as
/// rate-limited warnings, all others at debug level.
fn report(peer: SocketAddr, end: &ConnectionEnd, faults: &FaultLog) {
    match end {
        ConnectionEnd::Protocol(_)
        | ConnectionEnd::Http1(_)
        | ConnectionEnd::Socket(_)
        | ConnectionEnd::Draining => {
            tracing::debug!("the connection of {peer} ended: {end}");
        }
        ConnectionEnd::HandshakeTimeout
        | ConnectionEnd::Tls
        | ConnectionEnd::FirstRead(_)
        | ConnectionEnd::Handshake(_)
        | ConnectionEnd::Dead
        | ConnectionEnd::Unread
        | ConnectionEnd::Flood
        | ConnectionEnd::Evicted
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
