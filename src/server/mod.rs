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
//! An executor is a single-threaded event loop. With only one executor, no request crosses cores.

mod audit;
mod auth;
pub mod backup;
mod call_log;
pub mod data_dir;
mod disk;
mod error;
mod event_log;
mod executor;
mod fail_stop;
mod host;
pub mod journal;
mod jwt;
pub mod logging;
mod metrics;
mod names;
mod network;
mod own_host;
mod plan;
pub mod preflight;
mod progress;
mod readiness;
pub mod recovery;
mod retry;
mod settings;
mod shared;
mod spool;
mod tls;

use std::sync::Arc;

pub use crate::replica::startup::{HistoryPolicy, InitialState, MemberSettings};
pub use crate::replica::{Caveat, FlagNames, LOST_MAJORITY_REMEDY, MembershipPolicy, Waiting};
pub use crate::rpc::Scheme;
pub use crate::rpc::client::Services;
pub use crate::rpc::tls::{
    NamedFile, PeerRule, TlsConfig, certificates, crypto_provider, pem, server_verifier,
};
pub use crate::runtime::{Address, Io, private};
pub use crate::service::ETCD_VERSION;
pub use crate::store::{
    LEASE_BYTES, MAX_NAME_BYTES, MAX_USER_ROLES, ROOT, check_role_size, key_memory_bytes,
};
pub use crate::types::{Format, KEY_CHARGE_BYTES, MAX_KEY_BYTES, MAX_TXN_BYTES, host_and_port};
pub use crate::types::{are_urls, overlap};
pub use error::ServeError;
pub use host::filter;
pub use host::machine::{log_memory_limit, memory_limit_bytes};
pub use jwt::JwtConfig;
pub use metrics::serve_metrics;
pub use network::{ListenAddr, Network};
pub use settings::{LogFormat, MAX_NODE_NAME_BYTES, Settings, SettingsError};
// Exported for `cli::manual`, which generates the manual's tables of errors and metrics.
pub use {
    crate::service::{Api, Code, Error as CallError, Outcome as CallOutcome},
    fail_stop::{EXIT_DISK_FAILED, EXIT_DUPLICATE},
    metrics::all_metrics,
};

use crate::replica::startup::{self, AfterRemoval, Home, Refusal, Remedy};
use crate::rpc::client::{Lobby, PortConfig, Totals};
use crate::service::{Limits, TxnLimits};
use crate::storage::SEGMENT_BYTES;
use crate::types::NodeId;
use data_dir::{Damage, Lock, NotStarted, StdFiles};
use error::{cannot_listen, cannot_open, runtime_failed};
use executor::Common;
use host::{machine, open_files, signals};
use metrics::Metrics;
use network::Listeners;
use preflight::{Check, Outcome};
use shared::Shared;

/// Runs a server, and blocks until a signal stops it or it is removed from its cluster. `reread` reads the settings again; it is called for `mokv recover`, to check that the server could restart.
///
/// # Errors
/// When the server cannot start, or its runtime fails.
pub fn run(mut settings: Settings, reread: recovery::Reread) -> Result<(), ServeError> {
    let executors = settings.executor_count();
    // Fix the number of executors now, because the CPU limit of a container may change while the server runs.
    settings.shards.get_or_insert(executors);
    let shared = Arc::new(Shared::default());
    let held = data_dir::inherited_connections();
    // Install the handlers early: the kernel ignores signals to a container's PID 1 if it has no handler for them.
    signals::watch(Arc::clone(&shared), logging::exit).map_err(runtime_failed)?;

    let Some(own_host) = find_own_host(&settings, &shared) else { return Ok(()) };
    let checks = preflight::run_at(preflight::Occasion::Start, &settings, own_host.clone());
    report(&checks)?;
    let Some(mut lock) = plan::lock(&settings, &shared)? else { return Ok(()) };
    recovery::respond(&settings, reread, Arc::clone(&shared)).map_err(runtime_failed)?;

    let own = own_host.transpose()?.map(|host| host.follow(&shared.own_addresses)).transpose()?;
    let mut listeners = settings.network.listeners(own);
    let _ports = listeners.choose_ports().map_err(|error| cannot_listen("port 0", error))?;
    advertise_free_port(&mut settings, &listeners);
    let tls = settings.network.start_tls()?;
    let jwt = load_jwt(&settings)?;
    warn_of_plaintext(&settings, &listeners, &shared);
    settings.audits().then(|| audit::start(&settings.audit_log)).transpose()?;
    let metrics = start_metrics(&settings, listeners.metrics, &shared)?;

    let order = recovery::awaited_order(&settings, &shared);
    let start = plan::Start::decide(&settings, order).map_err(cannot_open)?;
    report(&preflight::check_decision(&settings, &start.decision))?;
    let peer_tls = tls.peers.clone();
    let plan = match plan::prepare(&settings, start, own, listeners.peers, peer_tls, &shared) {
        Ok(plan) => plan,
        Err(NotStarted::Stopped) => return Ok(()),
        Err(NotStarted::Refused(refusal)) => return Err(refuse(&refusal, lock)),
        Err(NotStarted::Failed(error)) => return Err(error),
    };

    let mut files = plan.files.clone();
    let home = plan.home;
    let node = plan.config.raft.id;
    lock.add(&settings.data_dir, &files.path(home.dir()))?;
    let peer_addr = plan.config.gossip.identity.addr;
    let rpc_addr = listeners.clients[0].0.clone();
    let limits = limits(&settings, plan.config.max_memory_bytes);
    let common = Common {
        hashers: auth::Hashers::start(limits.password_jobs).map_err(runtime_failed)?,
        peers_are_open: settings.network.are_peers_open(),
        shared: Arc::clone(&shared),
        metrics,
        call_log: call_log::CallLog::new(&settings),
        listeners: listeners.clients,
        port: PortConfig {
            tls: tls.clients.clone(),
            hosts: settings.browser_hosts(),
            has_console: settings.console,
            jwt,
            totals: Totals::default(),
            lobby: Lobby::holding(),
        },
        tls,
        limits,
        may_heal: settings.member.heal_timeout_ms > 0,
        flag_names: settings.member.flag_names,
        hash_seed: machine::random_u64(),
    };

    tracing::info!(name = settings.member.node_name, %peer_addr, %rpc_addr, executors, "starting");
    let io = preflight::usable_io(settings.io, &checks);
    let result = executor::run_all(&settings, io, &common, plan, held);
    record_ending(&mut files, home, node, &shared)?;
    drop(lock);
    tracing::info!("stopped");
    result
}

/// Resolves the server's own host, if its listeners need that, and waits for DNS if necessary. Returns `None` if a signal ends the wait, and `Some(None)` if no lookup is needed.
fn find_own_host(
    settings: &Settings,
    shared: &Shared,
) -> Option<Option<Result<own_host::OwnHost, String>>> {
    if settings.network.needs_own_address() {
        names::wait_for_own_address(settings, shared).map(Some)
    } else {
        Some(None)
    }
}

/// Loads the JWT keys, if `auth-token` configures any.
fn load_jwt(settings: &Settings) -> Result<Option<Arc<crate::service::Jwt>>, String> {
    let jwt = settings.jwt.as_ref().map(JwtConfig::load).transpose();
    Ok(jwt.map_err(|problem| format!("auth-token: {problem}"))?.map(Arc::new))
}

/// Creates the metrics. If `addr` is set, serves them and the health probes there.
fn start_metrics(
    settings: &Settings,
    addr: Option<std::net::SocketAddr>,
    shared: &Arc<Shared>,
) -> Result<Arc<Metrics>, ServeError> {
    let metrics = Arc::new(Metrics::new(&settings.data_dir, settings.etcd_monitoring));
    if let Some(addr) = addr {
        metrics::serve(Arc::clone(&metrics), Arc::clone(shared), addr)
            .map_err(|error| cannot_listen(addr, error))?;
    }
    Ok(metrics)
}

/// Prepares the exit after a failed start, depending on what the operator must do, and returns the error to report.
fn refuse(refusal: &Refusal, lock: Lock) -> ServeError {
    match refusal.remedy {
        // The directory still belongs to etcd, so leave no lock file in it.
        Remedy::Import => lock.remove(),
        Remedy::RejoinOrResume | Remedy::Unforce => logging::spare_data(),
        // If the process has restarted to heal and cannot, exit with the message and the code for the original corruption.
        Remedy::Salvage(_) => {
            if let Some(damage) = Damage::inherited() {
                damage.stop();
            }
        }
        Remedy::Retry
        | Remedy::Upgrade
        | Remedy::KeepOne
        | Remedy::RestoreAgain
        | Remedy::Rejoin => {}
    }
    refusal.to_string().into()
}

/// Completes a shutdown. Quarantines the data of a removed server, and restarts the process if it must rejoin or `mokv recover` has requested that.
fn record_ending(
    files: &mut StdFiles,
    home: Home,
    node: NodeId,
    shared: &Shared,
) -> Result<(), String> {
    let Some(ending) = shared.ending.get() else {
        let Some(order) = shared.recovery_order() else { return Ok(()) };
        data_dir::restart_to_recover(order);
        return Err("cannot restart; start this server again, and repeat `mokv recover`".to_owned());
    };

    let quarantine = startup::end(files, home, node, ending, SEGMENT_BYTES).map_err(cannot_open)?;
    if let Some(quarantine) = &quarantine {
        tracing::info!(archive = %files.path(quarantine).display(), "set this server's data aside");
    }

    let cause = match shared.after_removal().cloned() {
        None | Some(AfterRemoval::Stop | AfterRemoval::StayOut) => return Ok(()),
        Some(AfterRemoval::Fail) => {
            "a later server has had this name and address, as after a start without the data volume"
        }
        Some(AfterRemoval::Rejoin(mut rejoin)) => {
            rejoin.quarantines.extend(quarantine);
            data_dir::restart_to_rejoin(&rejoin);
            "cannot restart"
        }
    };
    Err(format!("{cause}; start this server again, and it joins its cluster"))
}

/// Logs the warnings among `checks`. Returns an error that lists all failed checks, if there are any.
fn report(checks: &[Check]) -> Result<(), ServeError> {
    for check in checks.iter().filter(|check| check.outcome == Outcome::Warn) {
        tracing::warn!(check = check.name, finding = %check, "preflight");
    }
    let failures = preflight::failures(checks);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}

/// Derives the service's limits from the settings and the memory limit.
fn limits(settings: &Settings, memory_bytes: usize) -> Limits {
    let executors = settings.executor_count();
    let limits = Limits::new(memory_bytes, executors);
    let within = |setting: &str, given: usize, ceiling: usize| {
        if given > ceiling {
            tracing::warn!(given, ceiling, "{setting} is above its ceiling, which applies instead");
        }
        given.min(ceiling)
    };
    let or_never = |ms| if ms == 0 { u64::MAX } else { ms };

    // A client that may pause for the whole keepalive period reads nothing in that time either, so the timeouts for unread data must be at least as long.
    let keepalive_interval_ms = or_never(settings.keepalive_interval_ms);
    let keepalive_timeout_ms = or_never(settings.keepalive_timeout_ms);
    let max_pause_ms = keepalive_interval_ms.saturating_add(keepalive_timeout_ms);
    Limits {
        keepalive_interval_ms,
        keepalive_timeout_ms,
        max_unread_ms: limits.max_unread_ms.max(max_pause_ms),
        max_unread_stream_ms: limits.max_unread_stream_ms.max(max_pause_ms),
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
        slow_call_ms: or_never(settings.slow_call_ms),
        slow_store_ms: or_never(settings.slow_store_ms),
        audits: settings.audits(),
        await_auth: settings.await_auth,
        ..limits
    }
}

/// Replaces port 0 in the advertised client addresses by the port that the first client listener has got.
fn advertise_free_port(settings: &mut Settings, listeners: &Listeners) {
    let Some(first) = listeners.clients.iter().find_map(|(addr, _)| addr.as_ip()) else { return };
    for addr in
        settings.network.client_urls.iter_mut().chain([&mut settings.member.advertise_rpc_addr])
    {
        if let Some(host) = addr.strip_suffix(":0").filter(|_| !addr.starts_with("unix")) {
            *addr = format!("{host}:{}", first.port());
        }
    }
}

fn warn_of_plaintext(settings: &Settings, listeners: &Listeners, shared: &Shared) {
    let FlagNames { tls, to_require_tls, .. } = settings.member.flag_names;
    let ports = listeners.open_ports(&shared.own_addresses.current());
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
