//! Runs a server: the replica, the disk, the peer links and the client connections.
//!
//! ```text
//!  executor 0                                      executor 1 ..., with --shards
//!  +-----------------------------------------+     +------------------------------+
//!  | driver    service <-> disk, peer links  | <-> | shards   a part of the keys  |
//!  | calls     gRPC connections              |     |          gRPC connections    |
//!  +-----------------------------------------+     +------------------------------+
//! ```
//!
//! By default there is one executor, and no request crosses cores.

mod auth;
pub mod backup;
mod calls;
mod decommission;
mod disk;
mod driver;
mod event_log;
mod executor;
mod fail_stop;
mod healing;
mod listeners;
pub mod logging;
mod machine;
mod memory;
mod mesh;
mod metrics;
mod open_files;
pub mod preflight;
mod readiness;
mod settings;
mod shards;
mod shared;
mod signals;
mod startup;

use std::error::Error;
use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

pub use crate::rpc::credentials::{NamedFile, PortTls, TlsSettings};
pub use crate::rpc::grpc::{Offer, Scheme};
pub use crate::rpc::{certificates, pem};
pub use crate::runtime::Io;
pub use crate::service::ETCD_VERSION;
pub use crate::types::MAX_KEY_BYTES;
pub use decommission::was_member;
pub use listeners::Listeners;
pub use settings::{JoinFlags, LogFormat, MAX_NODE_NAME_BYTES, Settings, SettingsError};

use crate::runtime::{self, Priority};
use crate::service::{Limits, SERVICE_EXECUTOR};
use driver::Driver;
use executor::Common;
use listeners::{Addrs, Tls};
use mesh::{Channels, Mesh};
use metrics::Metrics;
use preflight::Outcome;
use shards::ShardDriver;
use shared::{Phase, Shared};
use startup::Startup;

/// The reason why a server cannot start or had to stop. The message says what to do.
pub type ServeError = Box<dyn Error + Send + Sync>;

/// Runs a server until a signal stops it or it is removed from its cluster. Blocks.
///
/// # Errors
/// When the server cannot start, or its runtime fails.
pub fn run(settings: Settings) -> Result<(), ServeError> {
    let executors = settings.executor_count();
    let shared = Arc::new(Shared::new(executors));
    // Comes first: the kernel ignores signals to PID 1 of a container that have no handler.
    signals::watch(Arc::clone(&shared)).map_err(runtime_failed)?;
    let checks = preflight::run(&settings);
    for check in checks.iter().filter(|check| check.outcome == Outcome::Warn) {
        tracing::warn!(check = check.name, finding = %check, "preflight");
    }
    let failures = preflight::failures(&checks);
    if !failures.is_empty() {
        return Err(failures.join("\n").into());
    }
    let lock = preflight::lock(&settings.data_dir).map_err(|failure| failure.to_string())?;
    let ip = settings.resolve_bind_ip().map_err(|error| {
        let addr = &settings.bind_addr;
        format!("bind-addr {addr}: {error}; give an address of this machine as host:port")
    })?;
    let peer_addr = SocketAddr::new(ip, settings.bind_port());
    let addrs = Addrs::new(&settings, ip);
    let (rpc_addr, _) = addrs.clients[0];
    let tls = Tls::start(&settings)?;
    addrs.warn_of_plaintext(&settings);
    let metrics = Arc::new(Metrics::new(&settings.data_dir));
    if let Some(addr) = addrs.metrics {
        metrics::serve(Arc::clone(&metrics), Arc::clone(&shared), addr)
            .map_err(|error| cannot_listen(addr, error))?;
    }
    let plan = startup::prepare(&settings, peer_addr, addrs.peer, &tls, &shared)?;
    let node = plan.config.raft.id;
    let password_jobs = auth::Hashers::count();
    let common = Common {
        hashers: auth::Hashers::start(password_jobs).map_err(runtime_failed)?,
        peers_are_open: settings.are_peers_open(),
        shared: Arc::clone(&shared),
        metrics,
        client_addrs: addrs.clients,
        limits: Limits {
            max_connections: open_files::max_connections(executors),
            progress_interval_ms: settings.watch_progress_ms.max(Limits::MIN_PROGRESS_INTERVAL_MS),
            password_jobs,
            bcrypt_cost: settings.bcrypt_cost,
            token_ttl_ms: settings.auth_token_ttl_s.saturating_mul(1000),
            ..Limits::new(plan.config.max_memory_bytes, executors)
        },
        tls,
        tunnels_gossip: settings.listeners.is_some(),
        hosts: settings.browser_hosts(),
        has_console: settings.console,
        may_heal: settings.heal_timeout_ms > 0,
        join_flags: settings.join_flags,
        hash_seed: startup::random_u64(),
        drain_timeout: Duration::from_millis(settings.drain_timeout_ms),
    };
    tracing::info!(name = settings.node_name, %peer_addr, %rpc_addr, executors, "starting");
    let result =
        run_executors(&settings, preflight::usable_io(settings.io, &checks), &common, plan);
    if shared.removed.load(Ordering::Acquire) {
        let archive = decommission::set_aside(&settings.data_dir, node).map_err(cannot_open)?;
        tracing::info!(archive = %archive.display(), "set this server's data aside");
    }
    drop(lock);
    tracing::info!("stopped");
    result
}

/// Explains that the client port or the metrics port cannot be used.
fn cannot_listen(addr: SocketAddr, cause: impl Display) -> String {
    format!("cannot listen on {addr}: {cause}; free the port, or choose another")
}

/// Explains that the data directory cannot be opened.
fn cannot_open(cause: impl Display) -> String {
    format!("cannot open the data directory: {cause}")
}

/// Explains that an executor could not be started.
fn runtime_failed(cause: impl Display) -> String {
    format!("the runtime failed: {cause}; `mokv doctor` checks what it needs")
}

/// Runs each executor on a thread, until all have ended. Returns early if one cannot start, because
/// the others would run on without it.
fn run_executors(
    settings: &Settings,
    io: Io,
    common: &Common,
    plan: Startup,
) -> Result<(), ServeError> {
    let (executors, is_pinned) = (settings.executor_count(), settings.shards == 0);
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
            let result = run_executor(Mesh::new(executor, executors), channels, common, plan).await;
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
async fn run_executor(
    mesh: Rc<Mesh>,
    channels: Channels,
    common: Common,
    plan: Option<Startup>,
) -> Result<(), ServeError> {
    if let Some(plan) = plan {
        let bind = plan.bind;
        let driver = Driver::open(plan, &common, &mesh).await?;
        let receiver = Rc::clone(&driver);
        mesh.connect(channels, move |batch| receiver.receive(batch));
        driver.recover(bind).await?;
        return executor::run_replica(driver).await;
    }
    let shard = ShardDriver::new(&mesh, common.limits, common.hash_seed);
    let receiver = Rc::clone(&shard);
    mesh.connect(channels, move |batch| receiver.receive(batch));
    // The store is loaded from the disk first, unless the server stops before.
    common.shared.reaches(Phase::Running).await;
    let serve = async {
        let listeners = executor::listen(&common)?;
        executor::serve_clients(&common, listeners, &shard, Priority::Consensus).await;
        Ok(())
    };
    let result = serve.await;
    common.shared.shards.fetch_sub(1, Ordering::AcqRel);
    result
}
