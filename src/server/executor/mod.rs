//! Starts and runs the executors, each a single-threaded event loop. The first executor runs the replica. The others, the workers, serve client connections.

mod addresses;
mod calls;
mod clients;
mod common;
mod contact;
mod driver;
mod garbage;
mod mesh;
mod shards;

use std::rc::Rc;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::auth::Monitor;
use super::error::{ServeError, runtime_failed};
use super::host::machine;
use super::metrics::PUBLISH_INTERVAL;
use super::plan::Plan;
use super::readiness::TimeoutExtension;
use super::settings::Settings;
use super::shared::{POLL_INTERVAL, Phase};
use crate::replica::Input;
use crate::runtime::{self, Detached, Io, Priority, Timer, every, wait};
use crate::service::{Layout, Message, SERVICE_EXECUTOR, Shard};
use clients::Clients;
pub(super) use common::Common;
use driver::Driver;
use mesh::{Channels, Mesh};
use shards::ShardDriver;

/// Runs each executor on its own thread, until all have ended. Returns early with an error if one cannot start, because the others would keep running without it.
pub(super) fn run_all(
    settings: &Settings,
    io: Io,
    common: &Common,
    plan: Plan,
    inherited: Vec<Detached>,
) -> Result<(), ServeError> {
    let executors = settings.executor_count();
    let is_pinned = settings.shards == Some(0);
    let mut plan = Some(plan);
    let mut clients =
        Clients::of_executors(Layout { executors }, common.limits.max_connections, inherited);

    let (ended, results) = mpsc::channel();
    for (executor, channels) in mesh::channels(executors).into_iter().enumerate() {
        let plan = plan.take_if(|_| executor == SERVICE_EXECUTOR);
        let clients = clients.remove(&executor);
        let common = common.clone();
        let ended = ended.clone();
        let main = async move || {
            if is_pinned && let Err(error) = machine::pin(executor, executors) {
                tracing::warn!(executor, %error, "cannot pin an executor to its core");
            }

            let mesh = Mesh::new(executor, executors);
            let Some(plan) = plan else {
                let clients = clients.expect("each worker has connections");
                return run_worker(mesh, channels, &common, clients).await;
            };

            let run =
                async { run_replica(recover(mesh, channels, &common, plan).await?, clients).await };
            let result = run.await;
            common.shared.enter(Phase::Stopped);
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

/// Opens the disk, loads the store, and connects to the peers.
async fn recover(
    mesh: Rc<Mesh>,
    channels: Channels,
    common: &Common,
    mut plan: Plan,
) -> Result<Rc<Driver>, ServeError> {
    let peers = plan.peers.clone();
    let announcer = plan.announcer.take();
    let tls = peers.tls.clone();
    let seeds = plan.seeds.clone();
    let (advertised, given) = plan.address.clone();

    let wait_ms = plan.config.start.restored.as_ref().map_or(0, |copy| copy.load_ms());
    let extension = TimeoutExtension::begin(Duration::from_millis(wait_ms));
    let driver = Driver::open(plan, common, &mesh).await?;
    let receiver = Rc::clone(&driver);
    mesh.connect(channels, move |batch| receiver.receive(batch), || {});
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
    Ok(driver)
}

/// Runs a worker until the replica has stopped.
async fn run_worker(
    mesh: Rc<Mesh>,
    channels: Channels,
    common: &Common,
    clients: Clients,
) -> Result<(), ServeError> {
    let shard = ShardDriver::new(&mesh, common.limits, common.hash_seed);
    shard.connect(channels);

    let reporter = Rc::clone(&shard);
    let metrics = common.metrics.clone();
    let executor = mesh.local;
    let report = move || {
        metrics.measure_executor(executor);
        reporter.step(Shard::report);
    };
    runtime::spawn(every(PUBLISH_INTERVAL, report)).detach();

    // Serve no clients until the store is loaded from the disk, or the server stops.
    common.shared.reaches(Phase::Running).await;
    let result = clients.serve(common, &shard, Priority::Consensus).await;

    // `serve` also returns if a listener cannot be bound. That must stop the whole server.
    common.shared.enter(Phase::Draining);
    mesh.send(SERVICE_EXECUTOR, Message::Drained);

    // Keep running until the replica has stopped, because connections on other workers still read from this shard.
    common.shared.reaches(Phase::Stopped).await;
    result
}

/// Runs the replica and serves clients until the server closes.
async fn run_replica(driver: Rc<Driver>, clients: Option<Clients>) -> Result<(), ServeError> {
    let common = &driver.common;
    let monitor = Monitor::new(common.peers_are_open.then_some(common.flag_names.peer_ca));
    monitor.observe(&mut driver.service.borrow_mut(), driver.now_ms());
    publish_certificates(&driver);

    runtime::spawn(Rc::clone(&driver).run()).detach();
    runtime::spawn(Rc::clone(&driver).guard_files()).detach();
    common.shared.enter(Phase::Running);
    runtime::spawn_at(Priority::Clients, Rc::clone(&driver).work()).detach();
    runtime::spawn(drain_on_stop(Rc::clone(&driver))).detach();

    // Periodic work: liveness, the service's wall clock, metrics, the report of the first contact, and requests of `mokv recover`.
    let publisher = Rc::clone(&driver);
    let publish = move || {
        publisher.common.shared.note_running();
        publisher.common.metrics.measure_executor(SERVICE_EXECUTOR);
        publisher.transport().set_timing(publisher.replica().timing());
        monitor.observe(&mut publisher.service.borrow_mut(), publisher.now_ms());
        publisher.common.metrics.observe(&publisher.service.borrow(), publisher.now_ms());
        publisher.peer_tally.publish(&publisher.common.metrics, &publisher.replica());
        if !publisher.common.shared.has_reached(Phase::Draining) {
            let replica = publisher.replica();
            let mut contact = publisher.contact.borrow_mut();
            let is_majority = |test: &dyn Fn(_) -> bool| replica.raft().is_majority(test);
            let taken = replica.taken_addresses(publisher.now_ms());
            let finding =
                contact.poll(replica.is_serving(), &taken, is_majority, publisher.now_ms());
            finding.into_iter().for_each(contact::Finding::log);
        }
        publisher.common.shared.recovery.poll(|| {
            publisher.has_input.raise();
            publisher.service.borrow_mut().plan_recovery(publisher.now_ms())
        });
        publish_certificates(&publisher);
        let traffic = publisher.common.metrics.traffic(publisher.now_ms());
        publisher.service.borrow_mut().tell(Input::Traffic(traffic), publisher.now_ms());
    };
    runtime::spawn(every(PUBLISH_INTERVAL, publish)).detach();

    if let Some(clients) = clients {
        clients.serve(common, &driver, Priority::Clients).await?;
    }

    // Stop the replica only after the workers have drained, because their calls need it.
    common.shared.reaches(Phase::Draining).await;
    while !driver.service.borrow().are_workers_drained() {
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

/// Passes the expiry times and warnings of the TLS certificates to the metrics, and the warnings to the replica for its status.
fn publish_certificates(driver: &Driver) {
    let Common { tls, metrics, .. } = &driver.common;
    if let Some(warnings) = tls.warnings() {
        metrics.observe_certificates(&tls.lifetimes(), warnings);
        driver.service.borrow_mut().tell(Input::Certificates(warnings), driver.now_ms());
    }
}

/// Waits until a signal or a removal makes the server drain, and then starts the service's drain, which transfers the leadership.
async fn drain_on_stop(driver: Rc<Driver>) {
    driver.common.shared.reaches(Phase::Draining).await;
    driver.service.borrow_mut().drain(driver.now_ms());
    driver.has_input.raise();
}
