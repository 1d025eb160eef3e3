//! Runs one executor: client connections, and on the first executor the replica.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::auth::{Hashers, Monitor};
use super::driver::Driver;
use super::metrics::{Metrics, PUBLISH_INTERVAL, RpcTally};
use super::shared::{POLL_INTERVAL, Phase, Shared};
use super::{FlagNames, ServeError, cannot_listen, readiness};
use crate::replica::Input;
use crate::rpc::client::{self, Backend, PortConfig, Services};
use crate::runtime::{self, Address, Listener, Priority, Timer, wait};
use crate::service::Limits;

/// The context of every executor.
#[derive(Clone)]
pub(super) struct Common {
    pub(super) shared: Arc<Shared>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) listeners: Vec<(Address, Services)>,
    pub(super) port: PortConfig,
    pub(super) limits: Limits,
    /// A server with damaged data asks to copy it from the others.
    pub(super) may_heal: bool,
    pub(super) flag_names: FlagNames,
    /// Seeds the hash of the keys. It is secret, so that clients cannot cause collisions.
    pub(super) hash_seed: u64,
    pub(super) hashers: Hashers,
    /// The peer port accepts plaintext.
    pub(super) peers_are_open: bool,
}

/// Runs the replica and serves clients until the server closes.
pub(super) async fn run_replica(driver: Rc<Driver>) -> Result<(), ServeError> {
    let common = &driver.common;
    let monitor = Monitor::new(common.peers_are_open.then_some(common.flag_names.peer_ca));
    monitor.observe(&mut driver.service.borrow_mut(), driver.now_ms());
    runtime::spawn(Rc::clone(&driver).run()).detach();
    runtime::spawn(Rc::clone(&driver).guard_files()).detach();
    common.shared.enter(Phase::Running);
    runtime::spawn_at(Priority::Clients, Rc::clone(&driver).work()).detach();
    runtime::spawn(drain_on_stop(Rc::clone(&driver))).detach();
    let publisher = Rc::clone(&driver);
    let publish = move || {
        publisher.common.shared.note_running();
        publisher.transport().set_timing(publisher.replica().timing());
        monitor.observe(&mut publisher.service.borrow_mut(), publisher.now_ms());
        publisher.common.metrics.observe(&publisher.service.borrow(), publisher.now_ms());
        publisher.peer_tally.publish(&publisher.common.metrics, &publisher.replica());
        let traffic = publisher.common.metrics.traffic(publisher.now_ms());
        publisher.service.borrow_mut().tell(Input::Traffic(traffic), publisher.now_ms());
    };
    runtime::spawn(every(PUBLISH_INTERVAL, publish)).detach();
    let listeners = listen(common, true)?;
    runtime::spawn(readiness::announce(Arc::clone(&common.shared))).detach();
    serve_clients(common, listeners, &driver, Priority::Clients).await;
    // The other executors need the replica to answer their calls.
    while common.shared.shards.load(Ordering::Acquire) > 0 {
        Timer::new(POLL_INTERVAL).await;
    }
    if wait::within(Duration::from_millis(common.limits.drain_ms), driver.stop()).await.is_none() {
        tracing::warn!("drain timeout: some requests were not answered");
    }
    driver.transport().shutdown().await;
    Ok(())
}

/// Binds the addresses for clients on this executor. Only one can have a Unix socket.
pub(super) fn listen(
    common: &Common,
    is_first: bool,
) -> Result<Vec<(Listener, Services)>, ServeError> {
    let bind = |(addr, services): &(Address, Services)| {
        Ok((Listener::bind(addr).map_err(|error| cannot_listen(addr, error))?, *services))
    };
    common
        .listeners
        .iter()
        .filter(|(addr, _)| is_first || addr.as_ip().is_some())
        .map(bind)
        .collect()
}

/// Serves clients on one executor until the server closes and all connections have ended. Their
/// tasks have `priority`.
pub(super) async fn serve_clients(
    common: &Common,
    listeners: Vec<(Listener, Services)>,
    backend: &Rc<impl Backend>,
    priority: Priority,
) {
    let tally = Rc::new(RpcTally::new(&common.metrics));
    let publisher = Rc::clone(&tally);
    runtime::spawn(every(PUBLISH_INTERVAL, move || publisher.publish())).detach();
    let shared = Arc::clone(&common.shared);
    let closing = async move { shared.reaches(Phase::Draining).await };
    let serving = client::serve(
        listeners,
        Rc::clone(backend),
        tally,
        common.port.clone(),
        common.limits,
        closing,
    );
    runtime::spawn_at(priority, serving).await;
}

/// Hands leadership over after a signal or the removal of this server.
async fn drain_on_stop(driver: Rc<Driver>) {
    driver.common.shared.reaches(Phase::Draining).await;
    driver.service.borrow_mut().drain(driver.now_ms());
    driver.has_input.raise();
}

pub(super) async fn every(interval: Duration, act: impl Fn()) {
    loop {
        act();
        Timer::new(interval).await;
    }
}
