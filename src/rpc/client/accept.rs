//! Accepts the connections of all listeners, and gives each to the executor that has the fewest.
//!
//! A listener on each executor would leave the choice to the kernel's hash. A few busy connections, such
//! as those of Kubernetes' API servers, would then often share an executor while others idle.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::port::Services;
use crate::rpc::failure_log::FailureLog;
use crate::rpc::host_addresses::HostAddresses;
use crate::runtime::{self, Address, Detached, Listener, Timer};

/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The shortest interval between log lines about faults that any client can cause.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The most connections on their way to one executor. Further ones wait in the listener's backlog.
const MAX_QUEUED: usize = 64;

/// Distributes new connections among the executors.
pub struct ClientAcceptor {
    /// The channel to each executor, and the counter that its connections share.
    executors: Vec<(Sender<Accepted>, Arc<()>)>,
    max_connections: usize,
    /// The executor that wins the next tie.
    next: Cell<usize>,
    /// The connections from before a restart of the program.
    inherited: Vec<Detached>,
}

/// The new connections of one executor. They end when the acceptor does.
pub struct Incoming(pub(super) Receiver<Accepted>);

/// A new connection.
pub(super) struct Accepted {
    pub(super) socket: Detached,
    pub(super) services: Services,
    /// Counts the connection for its executor until it is dropped.
    pub(super) counted: Arc<()>,
}

impl ClientAcceptor {
    /// Creates an acceptor without executors.
    #[must_use]
    pub fn new(max_connections: usize, inherited: Vec<Detached>) -> ClientAcceptor {
        ClientAcceptor { executors: Vec::new(), max_connections, next: Cell::new(0), inherited }
    }

    /// Adds an executor, which must [serve](super::serve) the result.
    pub fn add_executor(&mut self) -> Incoming {
        let (sender, receiver) = channel(MAX_QUEUED);
        self.executors.push((sender, Arc::default()));
        Incoming(receiver)
    }

    /// Accepts connections until `shutdown` is ready, and closes the listeners. Their ports also listen at the
    /// addresses of `host`.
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
                    // `accept` never waits during a flood of connections, so let other tasks run.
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

    async fn pass_on(&self, socket: Detached, services: Services) {
        let (sender, counter) = &self.executors[self.choose()];
        if self.is_full() {
            // Few file descriptors are reserved beyond the limit, so wait until the queue is empty.
            drop(sender.reserve_many(MAX_QUEUED).await);
        }

        // Sending fails only if the executor could not start. The server then stops.
        let _ = sender.send(Accepted { socket, services, counted: Arc::clone(counter) }).await;
    }

    /// Returns the executor for the next connection.
    fn choose(&self) -> usize {
        let count = self.executors.len();
        let mut chosen = self.next.get();

        // At the limit, an executor can evict only its own connections, so all take turns.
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

/// Returns the services of the listener with this address. Failing that, a listener with its port serves it: one on
/// all addresses, or one with further addresses.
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
