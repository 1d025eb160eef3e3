//! Accepts the client connections of all listeners, and hands each to the executor with the fewest connections.
//!
//! With one listener per executor, the kernel's hash would choose the executor. A few busy connections, such as those of Kubernetes' API servers, would then often share an executor while other executors are idle.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::port::Services;
use crate::rpc::failure_log::FailureLog;
use crate::rpc::host_addresses::HostAddresses;
use crate::runtime::{self, Address, Detached, Listener, Timer};

/// The delay before the next `accept` after a failure, which usually means that no file descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The minimum interval between log lines about failures that any client can cause, so that a client cannot flood the log.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of accepted connections queued for one executor. Additional ones wait in the listener's backlog.
const MAX_QUEUED: usize = 64;

/// Distributes new connections among the executors.
pub struct ClientAcceptor {
    /// For each executor, the channel for its new connections, and an `Arc` that counts its open connections: each of them holds one clone.
    executors: Vec<(Sender<Accepted>, Arc<()>)>,
    max_connections: usize,
    /// The index of the executor that is chosen next if several have equally few connections.
    next: Cell<usize>,
    /// The open connections that this process inherited when it re-executed itself. They are distributed like new ones.
    inherited: Vec<Detached>,
}

/// The receiver of one executor's new connections. The channel closes when the acceptor stops.
pub struct Incoming(pub(super) Receiver<Accepted>);

/// An accepted connection on its way to the executor that will serve it.
pub(super) struct Accepted {
    pub(super) socket: Detached,
    pub(super) services: Services,
    /// A clone of the executor's connection counter. The connection is counted until this is dropped.
    pub(super) counted: Arc<()>,
}

impl ClientAcceptor {
    /// Creates an acceptor without executors.
    #[must_use]
    pub fn new(max_connections: usize, inherited: Vec<Detached>) -> ClientAcceptor {
        ClientAcceptor { executors: Vec::new(), max_connections, next: Cell::new(0), inherited }
    }

    /// Registers an executor. Returns the receiver of its connections, which it must pass to [`serve`](super::serve).
    pub fn add_executor(&mut self) -> Incoming {
        let (sender, receiver) = channel(MAX_QUEUED);
        self.executors.push((sender, Arc::default()));
        Incoming(receiver)
    }

    /// Accepts connections until `shutdown` completes, and then closes the listeners. The port of each TCP listener is also bound at the additional addresses in `host`.
    pub async fn run(
        mut self,
        listeners: Vec<(Listener, Services)>,
        host: HostAddresses,
        shutdown: impl Future<Output = ()>,
    ) {
        let with_services = |socket: Detached| {
            let served = listeners.iter().map(|(it, services)| (it.addr(), *services));
            services_at(&socket.dialed()?, served).map(|services| (socket, services))
        };
        let inherited: Vec<_> = self.inherited.drain(..).filter_map(with_services).collect();

        let acceptor = Rc::new(self);
        let heir = Rc::clone(&acceptor);
        let mut tasks = vec![runtime::spawn(async move {
            for (socket, services) in inherited {
                heir.pass_on(socket, services).await;
            }
        })];

        for (listener, services) in listeners {
            let acceptor = Rc::clone(&acceptor);
            let first = listener.addr().as_ip();
            let accept = move |listener| Rc::clone(&acceptor).accept_all(listener, services);
            tasks.push(runtime::spawn(accept(listener)));

            let open = move |addr| Listener::bind_exclusive(addr).map(&accept);
            tasks
                .extend(first.map(|first| runtime::spawn(host.clone().serve_further(first, open))));
        }

        shutdown.await;
        for task in tasks {
            task.cancel().await;
        }
    }

    async fn accept_all(self: Rc<Self>, listener: Listener, services: Services) {
        let mut faults = FailureLog::new(LOG_INTERVAL);
        loop {
            match listener.accept_detached().await {
                Ok(socket) => {
                    self.pass_on(socket, services).await;
                    // `accept` is always ready during a flood of connections, so yield, or other tasks would starve.
                    runtime::yield_if_needed().await;
                }
                Err(error) => {
                    if faults.is_news("", Instant::now()) {
                        let suppressed = faults.take_suppressed();
                        tracing::warn!(suppressed, "a connection could not be accepted: {error}");
                    }
                    Timer::new(ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Sends an accepted connection to the executor that will serve it.
    async fn pass_on(&self, socket: Detached, services: Services) {
        let (sender, counter) = &self.executors[self.choose()];
        if self.is_full() {
            // Only a few file descriptors are reserved beyond the connection limit, and each queued connection uses one. So wait until the executor has emptied its queue.
            drop(sender.reserve_many(MAX_QUEUED).await);
        }

        // Sending fails only if the executor could not start. The server then stops.
        let _ = sender.send(Accepted { socket, services, counted: Arc::clone(counter) }).await;
    }

    /// Returns the index of the executor for the next connection: the one with the fewest connections, or the next in round robin at the connection limit.
    fn choose(&self) -> usize {
        let count = self.executors.len();
        let mut chosen = self.next.get();

        // At the connection limit, each new connection evicts another one, and an executor can evict only its own connections. Round robin spreads the evictions over all executors.
        if !self.is_full() {
            let in_turn = (chosen..count).chain(0..chosen);
            chosen =
                in_turn.min_by_key(|executor| self.open(*executor)).expect("an executor serves");
        }

        self.next.set((chosen + 1) % count);
        chosen
    }

    fn is_full(&self) -> bool {
        let open: usize = (0..self.executors.len()).map(|executor| self.open(executor)).sum();
        open >= self.max_connections
    }

    fn open(&self, executor: usize) -> usize {
        Arc::strong_count(&self.executors[executor].1) - 1
    }
}

/// Returns the services for an inherited connection, given the local address that its client connected to.
///
/// The listener with exactly that address is preferred. Otherwise a listener on the same port is used: first one on the wildcard address, then any other, which may be bound at additional addresses.
fn services_at<'a>(
    dialed: &Address,
    listeners: impl Iterator<Item = (&'a Address, Services)>,
) -> Option<Services> {
    let port = |addr: &Address| addr.as_ip().map(|it| it.port());
    let is_any = |addr: &Address| addr.as_ip().is_some_and(|it| it.ip().is_unspecified());
    let near = listeners.filter(|(addr, _)| port(addr) == port(dialed));
    near.max_by_key(|(addr, _)| (*addr == dialed, is_any(addr))).map(|(_, services)| services)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_executor_with_the_fewest_is_chosen_and_at_the_limit_each_in_turn() {
        let mut acceptor = ClientAcceptor::new(7, Vec::new());
        let _incoming = [(); 3].map(|()| acceptor.add_executor());
        let connect = |()| {
            let executor = acceptor.choose();
            (executor, Arc::clone(&acceptor.executors[executor].1))
        };

        let mut open = Vec::from([(); 6].map(connect));
        open.retain(|(executor, _)| *executor != 1);
        open.extend([(); 3].map(connect));
        assert_eq!(Vec::from_iter(open.iter().map(|it| it.0)), [0, 2, 0, 2, 1, 1, 2]);
        assert_eq!([(); 4].map(|()| acceptor.choose()), [0, 1, 2, 0]);
    }
}
