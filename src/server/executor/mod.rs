//! Starts and runs the executors, each a single-threaded event loop. The first executor runs the
//! replica (Raft, gossip and the store) and the service that handles client calls. The others, the
//! workers, serve client connections, and each owns a shard: a part of the keys. The mesh carries
//! the messages between executors.

mod addresses;
mod calls;
mod clients;
mod context;
mod driver;
mod first_contact;
mod garbage;
mod mesh;
mod peer_events;
mod shards;

use std::rc::Rc;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::auth::AuthMonitor;
use super::error::{ServeError, runtime_failed};
use super::host::machine;
use super::metrics::PUBLISH_INTERVAL;
use super::plan::ServerPlan;
use super::readiness::TimeoutExtension;
use super::settings::ServerSettings;
use super::shared::{POLL_INTERVAL, ServerPhase};
use crate::replica::ReplicaInput;
use crate::runtime::{self, AsyncTimer, DetachedSocket, IoBackend, TaskPriority, every, wait};
use crate::service::{ExecutorLayout, ExecutorMessage, SERVICE_EXECUTOR, WorkerShard};
use clients::ExecutorClients;
pub(super) use context::ExecutorContext;
use driver::ReplicaDriver;
use mesh::{ExecutorMesh, MeshChannels};
use shards::ShardDriver;

/// Runs each executor on its own thread, until all have ended. Returns early with an error if one
/// cannot start, because the others would keep running without it.
pub(super) fn run_all(
    settings: &ServerSettings,
    io: IoBackend,
    context: &ExecutorContext,
    plan: ServerPlan,
    inherited: Vec<DetachedSocket>,
) -> Result<(), ServeError> {
    let executors = settings.executor_count();
    let is_pinned = settings.shards == Some(0);
    let mut plan = Some(plan);
    let mut clients = ExecutorClients::for_all_executors(
        ExecutorLayout { executors },
        context.limits.max_connections,
        inherited,
    );

    let (ended, results) = mpsc::channel();
    for (executor, channels) in mesh::channels(executors).into_iter().enumerate() {
        let plan = plan.take_if(|_| executor == SERVICE_EXECUTOR);
        let clients = clients.remove(&executor);
        let context = context.clone();
        let ended = ended.clone();
        let main = async move || {
            if is_pinned && let Err(error) = machine::pin(executor, executors) {
                tracing::warn!(executor, %error, "cannot pin an executor to its core");
            }

            let mesh = ExecutorMesh::new(executor, executors);
            let Some(plan) = plan else {
                let clients = clients.expect("each worker has connections");
                return run_worker(mesh, channels, &context, clients).await;
            };

            let run = async {
                run_replica(recover(mesh, channels, &context, plan).await?, clients).await
            };
            let result = run.await;
            context.shared.enter(ServerPhase::Stopped);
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
    mesh: Rc<ExecutorMesh>,
    channels: MeshChannels,
    context: &ExecutorContext,
    mut plan: ServerPlan,
) -> Result<Rc<ReplicaDriver>, ServeError> {
    let peers = plan.peers.clone();
    let announcer = plan.announcer.take();
    let tls = peers.tls.clone();
    let seeds = plan.seeds.clone();
    let (advertised, peer_settings) = plan.address.clone();

    let peer_load_ms = plan.config.start.restored.as_ref().map_or(0, |copy| copy.load_ms());
    let extension = TimeoutExtension::begin(Duration::from_millis(peer_load_ms));
    let driver = ReplicaDriver::open(plan, context, &mesh).await?;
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
    runtime::spawn(addresses::restart_on_address_change(
        Rc::clone(&driver),
        peer_settings,
        advertised,
    ))
    .detach();
    runtime::spawn(addresses::warn_if_leaderless(Rc::clone(&driver))).detach();
    Ok(driver)
}

/// Runs a worker: an event-loop thread that serves client connections and holds a part of the keys,
/// but does not run Raft. Returns once the thread that runs Raft has stopped.
async fn run_worker(
    mesh: Rc<ExecutorMesh>,
    channels: MeshChannels,
    context: &ExecutorContext,
    clients: ExecutorClients,
) -> Result<(), ServeError> {
    let shard = ShardDriver::new(&mesh, context.limits, context.hash_seed);
    shard.connect(channels);

    let reporter = Rc::clone(&shard);
    let metrics = context.metrics.clone();
    let executor = mesh.local;
    let report = move || {
        metrics.measure_executor(executor);
        reporter.step(WorkerShard::report);
    };
    runtime::spawn(every(PUBLISH_INTERVAL, report)).detach();

    // Serve no clients until the replica's thread has loaded the store from the disk. This wait
    // also ends if the server begins to stop before that.
    context.shared.wait_for_phase(ServerPhase::Running).await;
    let result = clients.serve(context, &shard, TaskPriority::Consensus).await;

    // `serve` also returns if a listener cannot be bound. That must stop the whole server.
    context.shared.enter(ServerPhase::Draining);
    mesh.send(SERVICE_EXECUTOR, ExecutorMessage::Drained);

    // Keep this thread running until the replica has stopped. It holds a part of the keys, which
    // client connections on the other threads may still read.
    context.shared.wait_for_phase(ServerPhase::Stopped).await;
    result
}

/// Runs the replica and serves clients until the server closes.
async fn run_replica(
    driver: Rc<ReplicaDriver>,
    clients: Option<ExecutorClients>,
) -> Result<(), ServeError> {
    let context = &driver.context;
    let monitor = AuthMonitor::new(context.peers_are_open.then_some(context.flag_names.peer_ca));
    monitor.observe(&mut driver.service.borrow_mut(), driver.now_ms());
    publish_certificates(&driver);

    runtime::spawn(Rc::clone(&driver).run()).detach();
    runtime::spawn(Rc::clone(&driver).monitor_files()).detach();
    context.shared.enter(ServerPhase::Running);
    runtime::spawn_with_priority(TaskPriority::Clients, Rc::clone(&driver).run_calls()).detach();
    runtime::spawn(drain_on_stop(Rc::clone(&driver))).detach();

    // Runs every `PUBLISH_INTERVAL`. It keeps the liveness probe passing, updates the wall clock
    // for token expiry and the metrics, logs once whether the peers accept this server as a member,
    // and answers a waiting `mokv recover`.
    let publisher = Rc::clone(&driver);
    let publish = move || {
        publisher.context.shared.note_running();
        publisher.context.metrics.measure_executor(SERVICE_EXECUTOR);
        publisher.transport().set_timing(publisher.replica().timing());
        monitor.observe(&mut publisher.service.borrow_mut(), publisher.now_ms());
        publisher.context.metrics.observe(&publisher.service.borrow(), publisher.now_ms());
        publisher.peer_counters.publish(&publisher.context.metrics, &publisher.replica());
        if !publisher.context.shared.has_reached(ServerPhase::Draining) {
            let replica = publisher.replica();
            let mut contact = publisher.contact.borrow_mut();
            let is_majority = |test: &dyn Fn(_) -> bool| replica.raft().is_majority(test);
            let taken = replica.taken_addresses(publisher.now_ms());
            let outcome =
                contact.poll(replica.is_serving(), &taken, is_majority, publisher.now_ms());
            if let Some(outcome) = outcome {
                outcome.log();
            }
        }
        publisher.context.shared.recovery.poll(|| {
            publisher.has_input.raise();
            publisher.service.borrow_mut().plan_recovery(publisher.now_ms())
        });
        publish_certificates(&publisher);
        let traffic = publisher.context.metrics.traffic(publisher.now_ms());
        publisher
            .service
            .borrow_mut()
            .replica_input(ReplicaInput::Traffic(traffic), publisher.now_ms());
    };
    runtime::spawn(every(PUBLISH_INTERVAL, publish)).detach();

    if let Some(clients) = clients {
        clients.serve(context, &driver, TaskPriority::Clients).await?;
    }

    // Stop the replica only after the workers have drained, because their calls need it.
    context.shared.wait_for_phase(ServerPhase::Draining).await;
    while !driver.service.borrow().are_workers_drained() {
        AsyncTimer::new(POLL_INTERVAL).await;
    }

    if wait::within(Duration::from_millis(context.limits.drain_ms), driver.stop()).await.is_none() {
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

/// Passes the expiry times and warnings of the TLS certificates to the metrics, and the warnings to
/// the replica for its status.
fn publish_certificates(driver: &ReplicaDriver) {
    let ExecutorContext { tls, metrics, .. } = &driver.context;
    if let Some(warnings) = tls.warnings() {
        metrics.observe_certificates(&tls.lifetimes(), warnings);
        driver
            .service
            .borrow_mut()
            .replica_input(ReplicaInput::Certificates(warnings), driver.now_ms());
    }
}

/// Waits until a signal or a removal makes the server drain, and then starts the service's drain,
/// which transfers the leadership.
async fn drain_on_stop(driver: Rc<ReplicaDriver>) {
    driver.context.shared.wait_for_phase(ServerPhase::Draining).await;
    driver.service.borrow_mut().drain(driver.now_ms());
    driver.has_input.raise();
}
