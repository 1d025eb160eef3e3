//! Accepts the client connections of all listeners, and hands each to the executor (a thread that
//! serves connections) with the fewest connections.
//!
//! With one listener per executor, the kernel's hash would choose the executor. A few busy
//! connections, such as those of Kubernetes' API servers, would then often share an executor while
//! other executors are idle.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::port::ListenerServices;
use crate::rpc::failure_log::FailureLogLimiter;
use crate::rpc::host_addresses::HostAddresses;
use crate::runtime::{self, AsyncTimer, DetachedSocket, StreamAddress, StreamListener};

/// The delay before the next `accept` after a failure, which usually means that no file descriptor
/// is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The minimum interval between log lines about failures that any client can cause, so that a
/// client cannot flood the log.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of accepted connections queued for one executor. Additional ones wait in the
/// listener's backlog.
const MAX_QUEUED: usize = 64;

/// Distributes new connections among the executors.
pub struct ClientAcceptor {
    /// For each executor, the channel for its new connections, and an `Arc` that counts its open
    /// connections: each of them holds one clone.
    executors: Vec<(Sender<AcceptedConnection>, Arc<()>)>,
    max_connections: usize,
    /// The index of the executor that is chosen next if several have equally few connections.
    next_executor: Cell<usize>,
    /// Client sockets that were already open when the server replaced its own process with `exec`.
    /// They are distributed like new connections, so their clients need not reconnect.
    inherited: Vec<DetachedSocket>,
}

/// The receiver of one executor's new connections. The channel closes when the acceptor stops.
pub struct IncomingConnections(pub(super) Receiver<AcceptedConnection>);

/// An accepted connection on its way to the executor that will serve it.
pub(super) struct AcceptedConnection {
    pub(super) socket: DetachedSocket,
    pub(super) services: ListenerServices,
    /// Counts this connection towards the load of its executor thread until it is dropped. The
    /// acceptor reads the reference count of this `Arc` to find the thread with the fewest
    /// connections.
    pub(super) count_guard: Arc<()>,
}

impl ClientAcceptor {
    /// Creates an acceptor without executors.
    #[must_use]
    pub fn new(max_connections: usize, inherited: Vec<DetachedSocket>) -> ClientAcceptor {
        ClientAcceptor {
            executors: Vec::new(),
            max_connections,
            next_executor: Cell::new(0),
            inherited,
        }
    }

    /// Registers an executor. Returns the receiver of its connections, which it must pass to
    /// [`serve`](super::serve).
    pub fn add_executor(&mut self) -> IncomingConnections {
        let (sender, receiver) = channel(MAX_QUEUED);
        self.executors.push((sender, Arc::default()));
        IncomingConnections(receiver)
    }

    /// Accepts connections until `shutdown` completes, and then closes the listeners. The port of
    /// each TCP listener is also bound at the additional addresses in `host`.
    pub async fn run(
        mut self,
        listeners: Vec<(StreamListener, ListenerServices)>,
        host: HostAddresses,
        shutdown: impl Future<Output = ()>,
    ) {
        let with_services = |socket: DetachedSocket| {
            let served = listeners.iter().map(|(listener, services)| (listener.addr(), *services));
            services_at(&socket.local_addr()?, served).map(|services| (socket, services))
        };
        let inherited: Vec<_> = self.inherited.drain(..).filter_map(with_services).collect();

        let acceptor = Rc::new(self);
        let inherited_acceptor = Rc::clone(&acceptor);
        let mut tasks = vec![runtime::spawn(async move {
            for (socket, services) in inherited {
                inherited_acceptor.hand_off(socket, services).await;
            }
        })];

        for (listener, services) in listeners {
            let acceptor = Rc::clone(&acceptor);
            let first = listener.addr().as_ip();
            let accept = move |listener| Rc::clone(&acceptor).accept_all(listener, services);
            tasks.push(runtime::spawn(accept(listener)));

            let bind_and_accept = move |addr| StreamListener::bind_exclusive(addr).map(&accept);
            tasks.extend(
                first.map(|first| runtime::spawn(host.clone().serve_extra(first, bind_and_accept))),
            );
        }

        shutdown.await;
        for task in tasks {
            task.cancel().await;
        }
    }

    /// Accepts the connections of one listener and hands each to an executor, until the task is
    /// cancelled.
    async fn accept_all(self: Rc<Self>, listener: StreamListener, services: ListenerServices) {
        let mut failure_log = FailureLogLimiter::new(LOG_INTERVAL);
        loop {
            match listener.accept_detached().await {
                Ok(socket) => {
                    self.hand_off(socket, services).await;
                    // `accept` is always ready during a flood of connections, so yield, or other
                    // tasks would starve.
                    runtime::yield_if_needed().await;
                }
                Err(error) => {
                    if failure_log.should_log("", Instant::now()) {
                        let suppressed = failure_log.take_suppressed();
                        tracing::warn!(suppressed, "a connection could not be accepted: {error}");
                    }
                    AsyncTimer::new(ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Sends an accepted connection to the executor that will serve it.
    async fn hand_off(&self, socket: DetachedSocket, services: ListenerServices) {
        let (sender, counter) = &self.executors[self.choose_executor()];
        if self.is_full() {
            // The server is at its connection limit and has few spare file descriptors, and each
            // connection in the channel uses one. So wait until the executor thread has emptied its
            // channel before sending another.
            drop(sender.reserve_many(MAX_QUEUED).await);
        }

        // Sending fails only if the executor could not start. The server then stops.
        let _ = sender
            .send(AcceptedConnection { socket, services, count_guard: Arc::clone(counter) })
            .await;
    }

    /// Returns the index of the executor for the next connection: the one with the fewest
    /// connections, or the next in round robin at the connection limit.
    fn choose_executor(&self) -> usize {
        let count = self.executors.len();
        let mut chosen = self.next_executor.get();

        // Below the connection limit, choose the executor thread with the fewest connections. At
        // the limit, keep plain round robin: a thread must then close one of its own connections
        // for each new one, and all threads should share that loss.
        if !self.is_full() {
            let round_robin = (chosen..count).chain(0..chosen);
            chosen = round_robin
                .min_by_key(|executor| self.connection_count(*executor))
                .expect("an executor serves");
        }

        self.next_executor.set((chosen + 1) % count);
        chosen
    }

    fn is_full(&self) -> bool {
        let open_count: usize =
            (0..self.executors.len()).map(|executor| self.connection_count(executor)).sum();
        open_count >= self.max_connections
    }

    /// Returns the number of open connections of an executor thread. Each connection holds one
    /// clone of the thread's `Arc`, and the acceptor holds one more, which is subtracted.
    fn connection_count(&self, executor: usize) -> usize {
        let (_, counter) = &self.executors[executor];
        Arc::strong_count(counter) - 1
    }
}

/// Returns the APIs to serve on a connection that was accepted before the process re-executed
/// itself. They are those of the listener that matches `local_addr`, the address that the client
/// connected to.
///
/// The listener with exactly that address is preferred. Otherwise a listener on the same port is
/// used: first one on the wildcard address, then any other, which may be bound at additional
/// addresses.
fn services_at<'a>(
    local_addr: &StreamAddress,
    listeners: impl Iterator<Item = (&'a StreamAddress, ListenerServices)>,
) -> Option<ListenerServices> {
    let port = |addr: &StreamAddress| addr.as_ip().map(|socket_addr| socket_addr.port());
    let is_wildcard = |addr: &StreamAddress| {
        addr.as_ip().is_some_and(|socket_addr| socket_addr.ip().is_unspecified())
    };
    let same_port = listeners.filter(|(addr, _)| port(addr) == port(local_addr));
    same_port
        .max_by_key(|(addr, _)| (*addr == local_addr, is_wildcard(addr)))
        .map(|(_, services)| services)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_loaded_executor_is_chosen_and_at_the_limit_round_robin() {
        let mut acceptor = ClientAcceptor::new(7, Vec::new());
        let _incoming = [(); 3].map(|()| acceptor.add_executor());
        let connect = |()| {
            let executor = acceptor.choose_executor();
            (executor, Arc::clone(&acceptor.executors[executor].1))
        };

        let mut open = Vec::from([(); 6].map(connect));
        open.retain(|(executor, _)| *executor != 1);
        open.extend([(); 3].map(connect));
        assert_eq!(Vec::from_iter(open.iter().map(|it| it.0)), [0, 2, 0, 2, 1, 1, 2]);
        assert_eq!([(); 4].map(|()| acceptor.choose_executor()), [0, 1, 2, 0]);
    }
}
