//! Runs a server: the replica, the disk, the peer links and the client connections.
//!
//! ```text
//!  executor 0                                      executor 1 ...
//!  +-----------------------------------------+     +------------------------------+
//!  | driver    service <-> disk, peer links  | <-> | shards   a part of the keys  |
//!  | calls     gRPC connections              |     |          gRPC connections    |
//!  +-----------------------------------------+     +------------------------------+
//! ```
//!
//! With one executor, no request crosses cores.

mod auth;
pub mod backup;
mod calls;
mod decommission;
mod disk;
mod driver;
mod event_log;
mod executor;
mod fail_stop;
mod forced;
mod healing;
mod inquiry;
mod jwt;
pub mod logging;
mod machine;
mod marks;
mod memory;
mod mesh;
mod metrics;
mod names;
mod network;
mod open_files;
pub mod preflight;
mod quota;
mod readiness;
mod restored;
mod settings;
mod shards;
mod shared;
mod signals;
mod startup;

use std::error::Error;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;

pub use crate::rpc::Scheme;
pub use crate::rpc::client::Services;
pub use crate::rpc::tls::{NamedFile, PeerRule, TlsConfig, certificates, pem, server_verifier};
pub use crate::runtime::{Address, Io};
pub use crate::service::ETCD_VERSION;
pub use crate::types::MAX_KEY_BYTES;
pub use decommission::was_member;
pub use jwt::JwtConfig;
pub use network::{ListenAddr, Network};
pub use settings::{
    FlagNames, LogFormat, MAX_NODE_NAME_BYTES, Retention, Settings, SettingsError, host_and_port,
};
// `cli::manual` generates the tables of docs/errors.md from these.
#[cfg(test)]
pub(crate) use {
    crate::service::Code,
    fail_stop::{EXIT_DISK_FAILED, EXIT_DUPLICATE},
};

use crate::rpc::client::{PortConfig, Totals};
use crate::runtime::{self, Priority};
use crate::service::{Limits, SERVICE_EXECUTOR, Shard, TxnLimits};
use crate::types::NodeId;
use driver::Driver;
use executor::Common;
use mesh::{Channels, Mesh};
use metrics::Metrics;
use network::Listeners;
use preflight::{Check, Outcome};
use shards::ShardDriver;
use shared::{Phase, Shared};
use startup::Startup;

/// The reason why a server cannot start or had to stop. The message says what to do.
pub type ServeError = Box<dyn Error + Send + Sync>;

/// Runs a server until a signal stops it or it is removed from its cluster. Blocks.
///
/// # Errors
/// When the server cannot start, or its runtime fails.
pub fn run(mut settings: Settings) -> Result<(), ServeError> {
    let executors = settings.executor_count();
    // The cores of a container may change, and the number of executors must not.
    settings.shards.get_or_insert(executors);
    let shared = Arc::new(Shared::new(executors));
    // Comes first: the kernel ignores signals to PID 1 of a container that have no handler.
    signals::watch(Arc::clone(&shared)).map_err(runtime_failed)?;
    let own = settings
        .network
        .needs_own_address()
        .then(|| names::wait_for_own_address(&settings, &shared));
    let Some(own) = own.map_or(Some(None), |found| found.map(Some)) else { return Ok(()) };
    let checks = preflight::run_at(&settings, own.clone());
    report(&checks)?;
    let lock = preflight::lock(&settings.data_dir).map_err(|failure| failure.to_string())?;
    let own = own.transpose()?;
    let mut listeners = settings.network.listeners(own);
    let _ports = listeners.choose_ports().map_err(|error| cannot_listen("port 0", error))?;
    advertise_free_port(&mut settings, &listeners);
    let tls = settings.network.start_tls()?;
    let jwt = settings.jwt.as_ref().map(JwtConfig::load).transpose();
    let jwt = jwt.map_err(|problem| format!("auth-token: {problem}"))?.map(Arc::new);
    warn_of_plaintext(&settings, &listeners);
    let metrics = Arc::new(Metrics::new(&settings.data_dir, settings.etcd_monitoring));
    if let Some(addr) = listeners.metrics {
        metrics::serve(Arc::clone(&metrics), Arc::clone(&shared), addr)
            .map_err(|error| cannot_listen(addr, error))?;
    }
    let peer_addr = names::gossip_hint(&settings, own);
    let plan = match startup::prepare(&settings, peer_addr, listeners.peers, tls.peers, &shared) {
        Err(error) if error.is::<inquiry::Stopped>() => return Ok(()),
        plan => plan?,
    };
    let (node, rpc_addr) = (plan.config.raft.id, listeners.clients[0].0.clone());
    let limits = limits(&settings, plan.config.max_memory_bytes);
    let common = Common {
        hashers: auth::Hashers::start(limits.password_jobs).map_err(runtime_failed)?,
        peers_are_open: settings.network.are_peers_open(),
        shared: Arc::clone(&shared),
        metrics,
        listeners: listeners.clients,
        port: PortConfig {
            tls: tls.clients,
            hosts: settings.browser_hosts(),
            has_console: settings.console,
            jwt,
            totals: Totals::default(),
        },
        limits,
        may_heal: settings.heal_timeout_ms > 0,
        flag_names: settings.flag_names,
        hash_seed: startup::random_u64(),
    };
    tracing::info!(name = settings.node_name, %peer_addr, %rpc_addr, executors, "starting");
    let result =
        run_executors(&settings, preflight::usable_io(settings.io, &checks), &common, plan);
    if shared.removed.load(Ordering::Acquire) {
        leave(&settings, node, shared.expelled.load(Ordering::Acquire)).map_err(cannot_open)?;
    }
    drop(lock);
    tracing::info!("stopped");
    result
}

/// Logs the warnings among the checks, and returns their failures.
fn report(checks: &[Check]) -> Result<(), ServeError> {
    for check in checks.iter().filter(|check| check.outcome == Outcome::Warn) {
        tracing::warn!(check = check.name, finding = %check, "preflight");
    }
    let failures = preflight::failures(checks);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}

/// Sets the data of a removed server aside. If that `is_final`, no server starts there again.
fn leave(settings: &Settings, node: NodeId, is_final: bool) -> std::io::Result<()> {
    if is_final {
        marks::set(&settings.data_dir, marks::EXPELLED)?;
    }
    let archive = decommission::set_aside(&settings.data_dir, node)?;
    tracing::info!(archive = %archive.display(), "set this server's data aside");
    Ok(())
}

fn limits(settings: &Settings, memory_bytes: usize) -> Limits {
    let executors = settings.executor_count();
    let limits = Limits::new(memory_bytes, executors);
    let within = |setting: &str, given: usize, ceiling: usize| {
        if given > ceiling {
            tracing::warn!(given, ceiling, "{setting} is above its ceiling, which applies instead");
        }
        given.min(ceiling)
    };
    Limits {
        txn: TxnLimits {
            bytes: within(
                "max-request-bytes",
                settings.max_request_bytes,
                TxnLimits::CEILING.bytes,
            ),
            operations: within("max-txn-ops", settings.max_txn_ops, TxnLimits::CEILING.operations),
        },
        max_connections: open_files::max_connections(limits.max_connections, executors),
        progress_interval_ms: settings.watch_progress_ms.max(Limits::MIN_PROGRESS_INTERVAL_MS),
        password_jobs: auth::Hashers::count(),
        bcrypt_cost: settings.bcrypt_cost,
        token_ttl_ms: settings.auth_token_ttl_s.saturating_mul(1000),
        drain_ms: settings.drain_timeout_ms,
        ..limits
    }
}

/// Replaces port 0 in the addresses for clients by the port of the first listener.
fn advertise_free_port(settings: &mut Settings, listeners: &Listeners) {
    let Some(first) = listeners.clients.iter().find_map(|(addr, _)| addr.as_ip()) else { return };
    for addr in settings.network.client_urls.iter_mut().chain([&mut settings.advertise_rpc_addr]) {
        if let Some(host) = addr.strip_suffix(":0").filter(|_| !addr.starts_with("unix")) {
            *addr = format!("{host}:{}", first.port());
        }
    }
}

fn warn_of_plaintext(settings: &Settings, listeners: &Listeners) {
    let (FlagNames { tls, to_require_tls, .. }, ports) =
        (settings.flag_names, listeners.open_ports());
    if !ports.is_empty() {
        tracing::warn!(
            "plaintext is accepted: anyone who reaches port {} can read and change all data; see {tls}",
            ports.join(" or ")
        );
    }
    if settings.network.peer_tls.is_some() && !settings.network.encrypts_peers() {
        tracing::warn!(
            "peers may still use plaintext, and need no certificate; once all members have one, {to_require_tls}"
        );
    }
}

/// Explains that the client port or the metrics port cannot be used.
fn cannot_listen(addr: impl Display, cause: impl Display) -> String {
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
        let peers = plan.peers.clone();
        let driver = Driver::open(plan, &common, &mesh).await?;
        let receiver = Rc::clone(&driver);
        mesh.connect(channels, move |batch| receiver.receive(batch));
        driver.recover(peers).await?;
        return executor::run_replica(driver).await;
    }
    let shard = ShardDriver::new(&mesh, common.limits, common.hash_seed);
    let receiver = Rc::clone(&shard);
    mesh.connect(channels, move |batch| receiver.step(|shard| shard.receive(batch)));
    let reporter = Rc::clone(&shard);
    runtime::spawn(executor::every(metrics::PUBLISH_INTERVAL, move || {
        reporter.step(Shard::report)
    }))
    .detach();
    // The store is loaded from the disk first, unless the server stops before.
    common.shared.reaches(Phase::Running).await;
    let serve = async {
        let listeners = executor::listen(&common, false)?;
        executor::serve_clients(&common, listeners, &shard, Priority::Consensus).await;
        Ok(())
    };
    let result = serve.await;
    common.shared.shards.fetch_sub(1, Ordering::AcqRel);
    result
}
