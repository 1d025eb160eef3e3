//! Runs the executors. Each serves client connections, and the first one runs the replica.

mod addresses;
mod calls;
mod common;
mod contact;
mod driver;
mod mesh;
mod shards;

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use super::auth::Monitor;
use super::error::{ServeError, cannot_listen, runtime_failed};
use super::host::machine;
use super::metrics::{PUBLISH_INTERVAL, RpcTally};
use super::plan::Plan;
use super::readiness::{self, TimeoutExtension};
use super::settings::Settings;
use super::shared::{POLL_INTERVAL, Phase};
use crate::replica::Input;
use crate::rpc::client::{self, Backend, Services};
use crate::runtime::{self, Address, Io, Listener, Priority, Timer, wait};
use crate::service::{SERVICE_EXECUTOR, Shard};
pub(super) use common::Common;
use driver::Driver;
use mesh::{Channels, Mesh};
use shards::ShardDriver;

/// Runs each executor on a thread, until all have ended. Returns early if one cannot start, because
/// the others would run on without it.
pub(super) fn run_all(
    settings: &Settings,
    io: Io,
    common: &Common,
    plan: Plan,
) -> Result<(), ServeError> {
    let (executors, is_pinned) = (settings.executor_count(), settings.shards == Some(0));
    let mut plan = Some(plan);
    let (ended, results) = mpsc::channel();
    for (executor, channels) in mesh::channels(executors).into_iter().enumerate() {
        let plan = plan.take_if(|_| executor == SERVICE_EXECUTOR);
        let (common, ended) = (common.clone(), ended.clone());
        let main = async move || {
            if is_pinned && let Err(error) = machine::pin(executor, executors) {
                tracing::warn!(executor, %error, "cannot pin an executor to its core");
            }
            let shared = Arc::clone(&common.shared);
            let result = run_one(Mesh::new(executor, executors), channels, common, plan).await;
            // If one executor ends, the others must end too.
            shared.enter(Phase::Draining);
            result
        };
        let thread = thread::Builder::new().name(format!("mokv-{executor}"));
        thread.spawn(move || ended.send(runtime::block_on(io, main()))).map_err(runtime_failed)?;
    }
    drop(ended);
    let mut result = Ok(());
    for ended in results {
        result = result.and(ended.map_err(runtime_failed)?);
    }
    result
}

/// Runs one executor. The executor with a `plan` runs the replica.
async fn run_one(
    mesh: Rc<Mesh>,
    channels: Channels,
    common: Common,
    plan: Option<Plan>,
) -> Result<(), ServeError> {
    if let Some(mut plan) = plan {
        let (peers, announcer) = (plan.peers.clone(), plan.announcer.take());
        let (tls, seeds, (advertised, given)) =
            (peers.tls.clone(), plan.seeds.clone(), plan.address.clone());
        let wait_ms = plan.config.restored.as_ref().map_or(0, |copy| copy.load_ms());
        let extension = TimeoutExtension::begin(Duration::from_millis(wait_ms));
        let driver = Driver::open(plan, &common, &mesh).await?;
        let receiver = Rc::clone(&driver);
        mesh.connect(channels, move |batch| receiver.receive(batch));
        driver.recover(peers, announcer).await?;
        drop(extension);

        if let Some(tls) = tls {
            let driver = Rc::clone(&driver);
            let trust = move || addresses::trust_members(&driver, &tls, &seeds);
            trust();
            runtime::spawn(every(addresses::INTERVAL, trust)).detach();
        }
        runtime::spawn(addresses::follow_move(Rc::clone(&driver), given, advertised)).detach();
        runtime::spawn(addresses::advise(Rc::clone(&driver))).detach();
        return run_replica(driver).await;
    }
    let shard = ShardDriver::new(&mesh, common.limits, common.hash_seed);
    let receiver = Rc::clone(&shard);
    mesh.connect(channels, move |batch| receiver.step(|shard| shard.receive(batch)));
    let reporter = Rc::clone(&shard);
    runtime::spawn(every(PUBLISH_INTERVAL, move || reporter.step(Shard::report))).detach();
    // The store is loaded from the disk first, unless the server stops before.
    common.shared.reaches(Phase::Running).await;
    let serve = async {
        let listeners = listen(&common, false)?;
        serve_clients(&common, listeners, &shard, Priority::Consensus).await;
        Ok(())
    };
    let result = serve.await;
    common.shared.shards.fetch_sub(1, Ordering::AcqRel);
    result
}

/// Runs the replica and serves clients until the server closes.
async fn run_replica(driver: Rc<Driver>) -> Result<(), ServeError> {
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
        if !publisher.common.shared.has_reached(Phase::Draining) {
            let (replica, mut contact) = (publisher.replica(), publisher.contact.borrow_mut());
            let is_majority = |test: &dyn Fn(_) -> bool| replica.raft().is_majority(test);
            let taken = replica.taken_addresses(publisher.now_ms());
            let finding =
                contact.poll(replica.is_serving(), &taken, is_majority, publisher.now_ms());
            finding.into_iter().for_each(contact::Finding::log);
        }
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

        let applied = driver.replica().status().applied.0;
        let durable = driver.replica().raft().durable_index().0;
        if durable < applied {
            tracing::warn!(
                applied,
                durable,
                "the disk lacks the last applied entries; other members have them"
            );
        }
    }
    driver.transport().shutdown().await;
    Ok(())
}

/// Binds the addresses for clients on this executor. Only one can have a Unix socket.
fn listen(common: &Common, is_first: bool) -> Result<Vec<(Listener, Services)>, ServeError> {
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
async fn serve_clients(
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

async fn every(interval: Duration, act: impl Fn()) {
    loop {
        act();
        Timer::lazy(interval).await;
    }
}
