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
//! The replica is the state machine of Raft, gossip and the store. The service owns the replica and
//! handles client calls, and the driver does the I/O for both.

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

pub use crate::replica::lifecycle::startup::{HistoryPolicy, InitialState, MemberSettings};
pub use crate::replica::{
    AdviceNote, ClusterWaitReason, FlagNames, LOST_MAJORITY_REMEDY, MembershipPolicy,
};
pub use crate::rpc::ListenerScheme;
pub use crate::rpc::client_port::ListenerServices;
pub use crate::rpc::tls::{
    NamedFile, PeerRule, TlsConfig, certificates, crypto_provider, pem, server_verifier,
};
pub use crate::runtime::{IoBackend, StreamAddress, private};
pub use crate::service::ETCD_VERSION;
pub use crate::store::{
    LEASE_BYTES, MAX_NAME_BYTES, MAX_USER_ROLES, ROOT, check_role_size, key_memory_bytes,
};
pub use crate::types::{
    KEY_CHARGE_BYTES, MAX_KEY_BYTES, MAX_TXN_BYTES, StoreFormat, host_and_port,
};
pub use crate::types::{are_valid_urls, urls_overlap};
pub use error::ServeError;
pub use host::machine::{log_memory_limit, memory_limit_bytes};
pub use host::seccomp;
pub use jwt::JwtConfig;
pub use metrics::serve_metrics;
pub use network::{ListenAddr, NetworkSettings};
pub use settings::{LogFormat, MAX_NODE_NAME_BYTES, ServerSettings, SettingsError};
// Exported for `cli::manual`, which generates the manual's tables of errors and metrics.
pub use {
    crate::service::{ApiFamily, Error as CallError, GrpcCode, WriteOutcome as CallOutcome},
    fail_stop::{EXIT_DISK_FAILED, EXIT_DUPLICATE},
    metrics::all_metrics,
};

use crate::replica::lifecycle::startup::{self, AfterRemoval, MemberDir, StartError, StartRemedy};
use crate::rpc::client_port::{PortConfig, SharedUsageCounters, StartupGate};
use crate::service::{ClientLimits, JwtKeys, TxnLimits};
use crate::storage::SEGMENT_BYTES;
use crate::types::NodeId;
use data_dir::{DataDirLock, DetectedCorruption, NotStarted, StdFiles};
use error::{cannot_listen, cannot_open, runtime_failed};
use executor::ExecutorContext;
use host::{machine, open_files, signals};
use metrics::Metrics;
use network::ResolvedListeners;
use preflight::{CheckResult, PreflightCheck};
use shared::SharedServerState;

/// Runs a server, and blocks until a signal stops it or it is removed from its cluster. `reread`
/// reads the settings again; it is called for `mokv recover`, to check that the server could
/// restart.
///
/// # Errors
/// When the server cannot start, or its runtime fails.
pub fn run(
    mut settings: ServerSettings,
    reread: recovery::SettingsReader,
) -> Result<(), ServeError> {
    let executors = settings.executor_count();
    // Store the number of executors (event-loop threads) in the settings, so that all later code
    // sees the same number. The default depends on the available cores, and a container's CPU limit
    // may change while the server runs.
    settings.shards.get_or_insert(executors);
    let shared = Arc::new(SharedServerState::default());
    let inherited_connections = data_dir::inherited_connections();
    // Install the handlers early: the kernel ignores signals to a container's PID 1 if it has no
    // handler for them.
    signals::watch(Arc::clone(&shared), logging::exit).map_err(runtime_failed)?;

    let Some(own_host) = find_own_host(&settings, &shared) else { return Ok(()) };
    let checks = preflight::run_with_host(preflight::StartKind::Start, &settings, own_host.clone());
    report_checks(&checks)?;
    let Some(mut lock) = plan::lock(&settings, &shared)? else { return Ok(()) };
    recovery::start_responder(&settings, reread, Arc::clone(&shared)).map_err(runtime_failed)?;

    let own_ip =
        own_host.transpose()?.map(|host| host.follow(&shared.own_addresses)).transpose()?;
    let mut listeners = settings.network.listeners(own_ip);
    let _ports = listeners.choose_ports().map_err(|error| cannot_listen("port 0", error))?;
    advertise_free_port(&mut settings, &listeners);
    let tls = settings.network.start_tls()?;
    let jwt = load_jwt(&settings)?;
    warn_of_plaintext(&settings, &listeners, &shared);
    if settings.audits() {
        audit::start(&settings.audit_log)?;
    }
    let metrics = start_metrics(&settings, listeners.metrics, &shared)?;

    let order = recovery::awaited_order(&settings, &shared);
    let start = plan::PendingStart::decide(&settings, order).map_err(cannot_open)?;
    report_checks(&preflight::check_decision(&settings, &start.decision))?;
    let peer_tls = tls.peers.clone();
    let plan = match plan::prepare(&settings, start, own_ip, listeners.peers, peer_tls, &shared) {
        Ok(plan) => plan,
        Err(NotStarted::Stopped) => return Ok(()),
        Err(NotStarted::Rejected(error)) => return Err(abort_start(&error, lock)),
        Err(NotStarted::Failed(error)) => return Err(error),
    };

    let mut files = plan.files.clone();
    let member_dir = plan.member_dir;
    let node = plan.config.raft.id;
    lock.add(&settings.data_dir, &files.path(member_dir.relative_path()))?;
    let peer_addr = plan.config.gossip.identity.addr;
    let rpc_addr = listeners.clients[0].0.clone();
    let limits = limits(&settings, plan.config.max_memory_bytes);
    let context = ExecutorContext {
        bcrypt_pool: auth::BcryptPool::start(limits.password_jobs).map_err(runtime_failed)?,
        peers_are_open: settings.network.are_peers_open(),
        shared: Arc::clone(&shared),
        metrics,
        call_log: call_log::CallLog::new(&settings),
        listeners: listeners.clients,
        port: port_config(&settings, &tls, jwt),
        tls,
        limits,
        may_heal: settings.member.heal_timeout_ms > 0,
        flag_names: settings.member.flag_names,
        hash_seed: machine::random_u64(),
    };

    tracing::info!(name = settings.member.node_name, %peer_addr, %rpc_addr, executors, "starting");
    let io = preflight::usable_io(settings.io, &checks);
    let result = executor::run_all(&settings, io, &context, plan, inherited_connections);
    complete_shutdown(&mut files, member_dir, node, &shared)?;
    drop(lock);
    tracing::info!("stopped");
    result
}

/// Resolves the host name in `bind-addr` to find the IP addresses to listen on, and retries until
/// DNS has an address of this machine. Returns `Some(None)` without a lookup if all listeners have
/// fixed addresses, and `None` if a signal ends the wait.
fn find_own_host(
    settings: &ServerSettings,
    shared: &SharedServerState,
) -> Option<Option<Result<own_host::OwnHost, String>>> {
    if settings.network.needs_own_address() {
        names::wait_for_own_address(settings, shared).map(Some)
    } else {
        Some(None)
    }
}

/// Returns the configuration that all client listeners share.
fn port_config(
    settings: &ServerSettings,
    tls: &tls::TlsContexts,
    jwt: Option<Arc<JwtKeys>>,
) -> PortConfig {
    PortConfig {
        tls: tls.clients.clone(),
        allowed_hosts: settings.browser_hosts(),
        has_console: settings.console,
        jwt,
        totals: SharedUsageCounters::default(),
        startup_gate: StartupGate::holding(),
    }
}

/// Loads the JWT keys, if `auth-token` configures any.
fn load_jwt(settings: &ServerSettings) -> Result<Option<Arc<JwtKeys>>, String> {
    let jwt = settings.jwt.as_ref().map(JwtConfig::load).transpose();
    Ok(jwt.map_err(|problem| format!("auth-token: {problem}"))?.map(Arc::new))
}

/// Creates the metrics. If `addr` is set, serves them and the health probes there.
fn start_metrics(
    settings: &ServerSettings,
    addr: Option<std::net::SocketAddr>,
    shared: &Arc<SharedServerState>,
) -> Result<Arc<Metrics>, ServeError> {
    let metrics = Arc::new(if settings.etcd_monitoring {
        Metrics::with_etcd_series(&settings.data_dir)
    } else {
        Metrics::new(&settings.data_dir)
    });
    if let Some(addr) = addr {
        metrics::serve(Arc::clone(&metrics), Arc::clone(shared), addr)
            .map_err(|error| cannot_listen(addr, error))?;
    }
    Ok(metrics)
}

/// Prepares the exit after the state of the data directory has prevented a start, and returns the
/// error to report. Depending on the cause, it removes the lock file, or suppresses the `fatal` log
/// line after which a start script would delete the data.
fn abort_start(error: &StartError, lock: DataDirLock) -> ServeError {
    match error.remedy {
        // The directory has only etcd's data, which mökv could not import, so leave no lock file of
        // mökv in it.
        StartRemedy::Import => lock.remove(),
        StartRemedy::RejoinOrResume | StartRemedy::RestartWithoutForce => {
            logging::suppress_fatal_line()
        }
        // The data is corrupt, and cannot be replaced with a copy from the other members. If the
        // process has restarted itself to attempt that, exit with the message and the exit code of
        // the corruption that caused the restart.
        StartRemedy::Salvage(_) => {
            if let Some(corruption) = DetectedCorruption::inherited() {
                corruption.stop();
            }
        }
        StartRemedy::Retry
        | StartRemedy::Upgrade
        | StartRemedy::KeepOne
        | StartRemedy::RestoreAgain
        | StartRemedy::Rejoin => {}
    }
    error.to_string().into()
}

/// Does the last work of a shutdown, after all executors have ended. If the server was removed from
/// its cluster, moves its data aside into a subdirectory. Restarts the process if the server must
/// join its cluster again, or if `mokv recover` has asked it to force a new cluster.
fn complete_shutdown(
    files: &mut StdFiles,
    member_dir: MemberDir,
    node: NodeId,
    shared: &SharedServerState,
) -> Result<(), String> {
    let Some(shutdown_reason) = shared.shutdown_reason.get() else {
        let Some(order) = shared.recovery_order() else { return Ok(()) };
        data_dir::restart_to_recover(order);
        return Err("cannot restart; start this server again, and repeat `mokv recover`".to_owned());
    };

    let quarantine =
        startup::record_shutdown(files, member_dir, node, shutdown_reason, SEGMENT_BYTES)
            .map_err(cannot_open)?;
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

/// Logs the warnings among `checks`. Returns an error that lists all failed checks, if there are
/// any.
fn report_checks(checks: &[PreflightCheck]) -> Result<(), ServeError> {
    for check in checks.iter().filter(|check| check.outcome == CheckResult::Warn) {
        tracing::warn!(check = check.name, finding = %check, "preflight");
    }
    let failures = preflight::failures(checks);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}

/// Derives the service's limits from the settings and the memory limit.
fn limits(settings: &ServerSettings, memory_bytes: usize) -> ClientLimits {
    let executors = settings.executor_count();
    let limits = ClientLimits::new(memory_bytes, executors);
    let capped = |setting: &str, given: usize, ceiling: usize| {
        if given > ceiling {
            tracing::warn!(given, ceiling, "{setting} is above its ceiling, which applies instead");
        }
        given.min(ceiling)
    };
    let or_never = |ms| if ms == 0 { u64::MAX } else { ms };

    // The keepalive settings allow a client to be unresponsive for the ping interval plus the ping
    // timeout. Such a client does not read its responses either. Raise the timeouts for unread
    // responses to at least that sum, or they would disconnect the client sooner than configured.
    let keepalive_interval_ms = or_never(settings.keepalive_interval_ms);
    let keepalive_timeout_ms = or_never(settings.keepalive_timeout_ms);
    let max_pause_ms = keepalive_interval_ms.saturating_add(keepalive_timeout_ms);
    ClientLimits {
        keepalive_interval_ms,
        keepalive_timeout_ms,
        max_unread_ms: limits.max_unread_ms.max(max_pause_ms),
        max_unread_stream_ms: limits.max_unread_stream_ms.max(max_pause_ms),
        txn: TxnLimits {
            bytes: capped(
                "max-request-bytes",
                settings.max_request_bytes,
                TxnLimits::CEILING.bytes,
            ),
            operations: capped("max-txn-ops", settings.max_txn_ops, TxnLimits::CEILING.operations),
        },
        max_connections: open_files::max_connections(limits.max_connections, executors),
        progress_interval_ms: settings
            .watch_progress_ms
            .max(ClientLimits::MIN_PROGRESS_INTERVAL_MS),
        password_jobs: auth::BcryptPool::thread_count(),
        bcrypt_cost: settings.bcrypt_cost,
        token_ttl_ms: settings.auth_token_ttl_s.saturating_mul(1000),
        drain_ms: settings.drain_timeout_ms,
        slow_call_ms: or_never(settings.slow_call_ms),
        slow_store_ms: or_never(settings.slow_store_ms),
        audit_enabled: settings.audits(),
        await_auth: settings.await_auth,
        ..limits
    }
}

/// Replaces port 0 in the advertised client addresses by the port that the first client listener
/// has got.
fn advertise_free_port(settings: &mut ServerSettings, listeners: &ResolvedListeners) {
    let Some(first) = listeners.clients.iter().find_map(|(addr, _)| addr.as_ip()) else { return };
    for addr in
        settings.network.client_urls.iter_mut().chain([&mut settings.member.advertise_rpc_addr])
    {
        if let Some(host) = addr.strip_suffix(":0").filter(|_| !addr.starts_with("unix")) {
            *addr = format!("{host}:{}", first.port());
        }
    }
}

/// Logs a warning if other machines can reach the data in plaintext, and another if peers need not
/// use the configured TLS.
fn warn_of_plaintext(
    settings: &ServerSettings,
    listeners: &ResolvedListeners,
    shared: &SharedServerState,
) {
    let FlagNames { tls, to_require_tls, .. } = settings.member.flag_names;
    let ports = listeners.plaintext_ports(&shared.own_addresses.current());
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
