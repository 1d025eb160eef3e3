//! Serves the client connections of one executor.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use super::common::Common;
use crate::rpc::client::{self, Backend, ClientAcceptor, Incoming};
use crate::runtime::{self, Detached, Listener, Priority, every};
use crate::server::error::{ServeError, cannot_listen};
use crate::server::metrics::{PUBLISH_INTERVAL, RpcTally};
use crate::server::readiness;
use crate::server::shared::Phase;
use crate::service::Layout;

/// One executor's share of the client ports: the connections that are assigned to it.
pub(super) struct Clients {
    incoming: Incoming,
    /// The acceptor for all executors. Only the first executor that serves clients has it.
    acceptor: Option<ClientAcceptor>,
}

impl Clients {
    /// Creates the share of each executor that serves clients, by executor number. `inherited` has the connections that stayed open across a restart.
    pub(super) fn of_executors(
        layout: Layout,
        max_connections: usize,
        inherited: Vec<Detached>,
    ) -> BTreeMap<usize, Clients> {
        let mut acceptor = ClientAcceptor::new(max_connections, inherited);
        let add =
            |executor| (executor, Clients { incoming: acceptor.add_executor(), acceptor: None });
        let mut all: BTreeMap<_, _> = layout.serving().map(add).collect();

        all.values_mut().next().expect("an executor serves").acceptor = Some(acceptor);
        all
    }

    /// Serves clients until the server is draining and all connections have ended. The connection tasks run at `priority`.
    pub(super) async fn serve(
        self,
        common: &Common,
        backend: &Rc<impl Backend>,
        priority: Priority,
    ) -> Result<(), ServeError> {
        if let Some(acceptor) = self.acceptor {
            listen(acceptor, common, priority)?;
        }

        let tally = Rc::new(RpcTally::new(&common.metrics));
        let publisher = Rc::clone(&tally);
        runtime::spawn(every(PUBLISH_INTERVAL, move || publisher.publish())).detach();

        let port = common.port.clone();
        let serving = client::serve(self.incoming, Rc::clone(backend), tally, port, common.limits);
        runtime::spawn_at(priority, serving).await;
        Ok(())
    }
}

/// Binds the client ports, starts the acceptor, and starts the task that reports readiness.
fn listen(acceptor: ClientAcceptor, common: &Common, priority: Priority) -> Result<(), ServeError> {
    let mut listeners = Vec::new();
    for (addr, services) in &common.listeners {
        let listener = Listener::bind(addr).map_err(|error| cannot_listen(addr, error))?;
        listeners.push((listener, *services));
    }

    let shared = Arc::clone(&common.shared);
    let draining = async move { shared.reaches(Phase::Draining).await };
    let host = common.shared.own_addresses.clone();
    runtime::spawn_at(priority, acceptor.run(listeners, host, draining)).detach();
    runtime::spawn(readiness::announce(Arc::clone(&common.shared))).detach();
    Ok(())
}
