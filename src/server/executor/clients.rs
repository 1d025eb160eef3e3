//! Serves the client connections of one executor (a single-threaded event loop). One acceptor
//! accepts all connections of the server, and assigns each to an executor.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use super::context::ExecutorContext;
use crate::rpc::client_port::{self, ClientAcceptor, IncomingConnections, ServiceBackend};
use crate::runtime::{self, DetachedSocket, StreamListener, TaskPriority, every};
use crate::server::error::{ServeError, cannot_listen};
use crate::server::metrics::{PUBLISH_INTERVAL, RpcCounters};
use crate::server::readiness;
use crate::server::shared::ServerPhase;
use crate::service::ExecutorLayout;

/// One executor's share of the client ports: the connections that are assigned to it.
pub(super) struct ExecutorClients {
    incoming: IncomingConnections,
    /// Accepts all client connections of the server, and distributes them among the executors
    /// (event-loop threads). It is `Some` only on the first executor that serves clients.
    acceptor: Option<ClientAcceptor>,
}

impl ExecutorClients {
    /// Creates one `ExecutorClients` for each executor (event-loop thread) that serves clients,
    /// keyed by the executor's index. `inherited` has the client connections that this process kept
    /// open when it restarted itself by `exec`.
    pub(super) fn for_all_executors(
        layout: ExecutorLayout,
        max_connections: usize,
        inherited: Vec<DetachedSocket>,
    ) -> BTreeMap<usize, ExecutorClients> {
        let mut acceptor = ClientAcceptor::new(max_connections, inherited);
        let add = |executor| {
            (executor, ExecutorClients { incoming: acceptor.add_executor(), acceptor: None })
        };
        let mut all: BTreeMap<_, _> = layout.serving().map(add).collect();

        all.values_mut().next().expect("an executor serves").acceptor = Some(acceptor);
        all
    }

    /// Serves clients until the server is draining and all connections have ended. The connection
    /// tasks run at `priority`.
    pub(super) async fn serve(
        self,
        context: &ExecutorContext,
        backend: &Rc<impl ServiceBackend>,
        priority: TaskPriority,
    ) -> Result<(), ServeError> {
        if let Some(acceptor) = self.acceptor {
            listen(acceptor, context, priority)?;
        }

        let counters = Rc::new(RpcCounters::new(&context.metrics));
        let publisher = Rc::clone(&counters);
        runtime::spawn(every(PUBLISH_INTERVAL, move || publisher.publish())).detach();

        let port = context.port.clone();
        let serving =
            client_port::serve(self.incoming, Rc::clone(backend), counters, port, context.limits);
        runtime::spawn_with_priority(priority, serving).await;
        Ok(())
    }
}

/// Binds the client ports, starts the acceptor, and starts the task that reports readiness.
fn listen(
    acceptor: ClientAcceptor,
    context: &ExecutorContext,
    priority: TaskPriority,
) -> Result<(), ServeError> {
    let mut listeners = Vec::new();
    for (addr, services) in &context.listeners {
        let listener = StreamListener::bind(addr).map_err(|error| cannot_listen(addr, error))?;
        listeners.push((listener, *services));
    }

    let shared = Arc::clone(&context.shared);
    let draining = async move { shared.wait_for_phase(ServerPhase::Draining).await };
    let host = context.shared.own_addresses.clone();
    runtime::spawn_with_priority(priority, acceptor.run(listeners, host, draining)).detach();
    runtime::spawn(readiness::announce(Arc::clone(&context.shared))).detach();
    Ok(())
}
