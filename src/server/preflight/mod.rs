//! Checks everything that could stop a server, before it starts, and reports the real cause.
//!
//! Without these checks, faults would be hard to diagnose. glommio reports some faults late, some
//! by a panic, and some with a wrong cause. For example, it reports a seccomp profile that forbids
//! io_uring as a kernel that is too old. And a listening socket that shares its port (SO_REUSEPORT)
//! would take half of another server's connections without an error. These checks use only std and
//! plain system calls, in this order:
//!
//! ```text
//!   io_uring ─► memlock ─► address ─► data directory ─► disk space ─► TLS and JWT keys ─► ports
//! ```
//!
//! A failed check does not stop the later ones, so all faults are reported at once. Another process
//! may take a port after its check. Then the server fails to bind it, with a less clear error.

mod data_dir;
mod data_format;
mod disk_io;
mod file_access;
mod import;
mod io_uring;
mod life_cycle;
mod memlock;
mod network;
mod restart;

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

pub use data_dir::check_data_dir_is_set;
pub use data_format::known_formats;
pub use file_access::{OtherFiles, check_file_access};
pub(super) use restart::check_restart;

use super::data_dir::lock_to_read;
use super::jwt::JwtConfig;
use super::names;
use super::own_host::OwnHost;
use super::plan::PendingStart;
use super::settings::ServerSettings;
use super::tls::TlsContexts;
use crate::replica::lifecycle::startup::StartDecision;
use crate::rpc::tls::{TlsConfig, TlsContext};
use crate::runtime::IoBackend;
use crate::types::host_and_port;

/// One check and its result.
#[derive(Clone, Debug, Serialize)]
pub struct PreflightCheck {
    /// The name, such as `io_uring` or `rpc port`.
    pub name: &'static str,
    /// The result.
    pub outcome: CheckResult,
    /// The finding, or the cause of the failure, in one line.
    pub detail: String,
    /// The advice for the user, in one line. `None` if there is none, or if `detail` has it.
    pub fix: Option<String>,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, strum::AsRefStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum CheckResult {
    /// The check passed.
    Ok,
    /// A server can run, but the user should be warned.
    Warn,
    /// A server cannot run.
    Fail,
}

/// The kind of start that the checks precede.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StartKind {
    /// A normal start. No server should be running with these settings, so the ports and the lock
    /// of the data directory must be free.
    Start,
    /// The server is running and will restart. Until then, it holds its ports and the lock of its
    /// data directory.
    Restart,
}

/// Runs all checks for a server with these settings. This takes milliseconds, unless a lookup is
/// slow.
pub fn run(settings: &ServerSettings) -> Vec<PreflightCheck> {
    resolve_and_run(StartKind::Start, settings)
}

fn resolve_and_run(start_kind: StartKind, settings: &ServerSettings) -> Vec<PreflightCheck> {
    let own_host = settings.network.needs_own_address().then(|| names::own_address(settings));
    run_with_host(start_kind, settings, own_host)
}

/// Runs all checks for a start or a restart. `own_host` has the listen addresses found by resolving
/// the host name in `bind-addr`, and is `None` if all listeners have fixed addresses. If that
/// lookup has failed, the ports are not checked, because their addresses are unknown.
pub(super) fn run_with_host(
    start_kind: StartKind,
    settings: &ServerSettings,
    own_host: Option<Result<OwnHost, String>>,
) -> Vec<PreflightCheck> {
    let mut checks = check_io(settings);
    checks.push(network::check_address(settings, own_host.as_ref()));
    if let Some(unset) = check_data_dir_is_set(settings) {
        checks.push(unset);
    } else {
        checks.extend(data_dir::check(&settings.data_dir, start_kind));
        checks.extend(data_dir::check_inodes(&settings.data_dir));
        checks.extend(life_cycle::check_for_etcd(settings));
        checks.extend(life_cycle::check_for_other_data(settings));
    }
    checks.extend(check_keys(settings));
    if let Ok(own) = own_host.transpose() {
        checks.extend(network::check_all_ports(&settings.network, own.as_ref()));
    }
    checks
}

/// Runs the checks of `mokv doctor`: all checks of a start, a test of the disk, and a report of
/// what the next start will do. The `warnings` about the settings are listed before that report.
pub fn examine(
    settings: &ServerSettings,
    warnings: Vec<PreflightCheck>,
    start_kind: StartKind,
) -> Vec<PreflightCheck> {
    let mut checks = match start_kind {
        StartKind::Start => run(settings),
        StartKind::Restart => restart::run_beside_member(settings),
    };

    if settings.has_data_dir() {
        checks.push(disk_io::check(&settings.data_dir, usable_io(settings.io, &checks)));
    }
    checks.extend(warnings);
    check_certificates(settings).for_each(|check| add_or_replace(&mut checks, check));
    if !settings.has_data_dir() {
        return checks;
    }

    // Predict what the next start will do only if no server has locked the data directory. The
    // prediction reads the Raft log, which a running server would change meanwhile.
    let start = lock_to_read(&settings.data_dir)
        .ok()
        .and_then(|_lock| PendingStart::decide(settings, None).ok());
    let decision = start.map(|start| start.decision);
    if let Some(decision) = &decision {
        let mut decided = check_decision(settings, decision);
        if decision.state.awaits_import() {
            decided.extend(import::check(settings, &settings.effective().start_options()));
        }
        for check in decided {
            add_or_replace(&mut checks, check);
        }
    }

    checks.extend(life_cycle::check_data(settings, decision.map(|decided| decided.state)));
    checks
}

/// Adds `check` to `checks`. If a check of the same name has passed, `check` replaces it.
fn add_or_replace(checks: &mut Vec<PreflightCheck>, check: PreflightCheck) {
    match checks
        .iter_mut()
        .find(|existing| existing.name == check.name && existing.outcome == CheckResult::Ok)
    {
        Some(general) => *general = check,
        None => checks.push(check),
    }
}

/// Returns the warnings that a running server would log about its certificates.
fn check_certificates(
    ServerSettings { network, member, .. }: &ServerSettings,
) -> impl Iterator<Item = PreflightCheck> {
    let load_side = |config: &Option<TlsConfig>| load_tls(config.as_ref())?.ok().map(Arc::new);
    let contexts = TlsContexts::new(
        load_side(&network.client_tls),
        load_side(&network.peer_tls),
        network.verified_hosts(),
    );
    let texts = contexts.warnings().unwrap_or_default().messages(&member.advertise_rpc_addr);
    texts.into_iter().map(|text| PreflightCheck {
        outcome: CheckResult::Warn,
        ..PreflightCheck::ok("tls", text)
    })
}

/// Checks the peer address that the startup has chosen to advertise in `decision`, and that this
/// server's peer certificate is valid for the host of that address.
pub(super) fn check_decision(
    settings: &ServerSettings,
    decision: &StartDecision,
) -> Vec<PreflightCheck> {
    if decision.step.is_preliminary() {
        return Vec::new();
    }
    // Check here only that the peer certificate covers the advertised host. Skip a certificate that
    // peers would reject regardless of the host, because `check_tls` already reports it.
    let tls = load_tls(settings.network.peer_tls.as_ref()).and_then(Result::ok);
    let tls = tls.filter(|tls| tls.rejection_by_peers(None).is_none());
    let host = host_and_port(&decision.advertised.addr).map(|(host, _)| host);
    let rejection = tls.and_then(|tls| check_acceptance(settings, &tls, host));
    network::check_advertised(settings, decision).into_iter().chain(rejection).collect()
}

/// Returns `wanted`, or epoll if the checks rule io_uring out.
pub(super) fn usable_io(wanted: IoBackend, checks: &[PreflightCheck]) -> IoBackend {
    let mut io_checks =
        checks.iter().filter(|io_check| [io_uring::NAME, memlock::NAME].contains(&io_check.name));
    if io_checks.all(|check| check.outcome == CheckResult::Ok) { wanted } else { IoBackend::Epoll }
}

/// Checks the requirements of io_uring. With `--io auto`, the first unmet one is only a warning,
/// and the server falls back to epoll.
fn check_io(settings: &ServerSettings) -> Vec<PreflightCheck> {
    let mut io = settings.io;
    let mut run = |name, check: &dyn Fn() -> PreflightCheck| {
        // Do not try io_uring if it will not be used, because a seccomp filter may kill the process
        // for that.
        if io == IoBackend::Epoll {
            return PreflightCheck::ok(name, "not needed with epoll");
        }
        let mut check = check();
        if let Some(fix) = &mut check.fix {
            if io == IoBackend::Auto {
                *fix = format!("using epoll; for io_uring, {fix}");
                check.outcome = CheckResult::Warn;
                io = IoBackend::Epoll;
            } else {
                fix.push_str("; or use --io auto");
            }
        }
        check
    };

    let memlock = || memlock::check(settings.executor_count());
    vec![run(io_uring::NAME, &io_uring::check), run(memlock::NAME, &memlock)]
}

/// Returns one line for each failed check, which prevents a server from starting.
pub fn failures(checks: &[PreflightCheck]) -> Vec<String> {
    let failed = checks.iter().filter(|check| check.outcome == CheckResult::Fail);
    failed.map(|check| format!("{}: {check}", check.name)).collect()
}

/// Checks the certificates and keys that the settings name.
fn check_keys(settings: &ServerSettings) -> Vec<PreflightCheck> {
    let mut checks = check_tls(settings);
    checks.extend(settings.jwt.as_ref().and_then(check_jwt));
    checks
}

/// Fails if the JWT keys cannot be used, and otherwise warns of unknown options.
fn check_jwt(jwt: &JwtConfig) -> Option<PreflightCheck> {
    let (outcome, finding) = match jwt.load() {
        Err(problem) => (CheckResult::Fail, problem),
        Ok(_) if jwt.unknown.is_empty() => return None,
        Ok(_) => (CheckResult::Warn, format!("unknown options are ignored: {:?}", jwt.unknown)),
    };
    Some(PreflightCheck { outcome, ..PreflightCheck::ok("auth-token", finding) })
}

fn check_tls(settings: &ServerSettings) -> Vec<PreflightCheck> {
    let network = &settings.network;
    let clients = load_tls(network.client_tls.as_ref());
    let peers = load_tls(network.peer_tls.as_ref());
    let rejection = peers.iter().flatten().find_map(|tls| check_acceptance(settings, tls, None));
    let mut results =
        Vec::from_iter(clients.into_iter().chain(peers).map(|loaded| loaded.map(drop)));
    results.dedup();
    let checks = results.into_iter().map(|result| match result {
        Ok(()) => PreflightCheck::ok("tls", "the certificates and keys can be used"),
        Err(problem) => {
            PreflightCheck { outcome: CheckResult::Fail, ..PreflightCheck::ok("tls", problem) }
        }
    });
    checks.chain(rejection).collect()
}

/// Loads the certificates and keys of `config`. Returns `None` without TLS, and for a self-signed
/// certificate, which is created later.
fn load_tls(config: Option<&TlsConfig>) -> Option<Result<TlsContext, String>> {
    config
        .filter(|tls| tls.self_signed_years.is_none())
        .map(|tls| TlsContext::load(tls.clone(), &[]))
}

/// Reports a certificate that peers would reject when they dial `host`.
fn check_acceptance(
    settings: &ServerSettings,
    tls: &TlsContext,
    host: Option<&str>,
) -> Option<PreflightCheck> {
    // A certificate that peers would reject prevents the start only if the member has seeds to join
    // and requires TLS from its peers. A member without seeds, or one that also accepts plaintext,
    // works with any certificate, so it only gets a warning.
    let is_needed =
        !settings.member.start_join_addrs.is_empty() && settings.network.encrypts_peers();
    let outcome = if is_needed { CheckResult::Fail } else { CheckResult::Warn };
    Some(PreflightCheck { outcome, ..PreflightCheck::ok("tls", tls.rejection_by_peers(host)?) })
}

impl PreflightCheck {
    fn ok(name: &'static str, detail: impl Into<String>) -> PreflightCheck {
        PreflightCheck { name, outcome: CheckResult::Ok, detail: detail.into(), fix: None }
    }

    fn warn(
        name: &'static str,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> PreflightCheck {
        PreflightCheck { outcome: CheckResult::Warn, ..PreflightCheck::fail(name, cause, fix) }
    }

    fn fail(
        name: &'static str,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> PreflightCheck {
        PreflightCheck {
            name,
            outcome: CheckResult::Fail,
            detail: cause.into(),
            fix: Some(fix.into()),
        }
    }
}

impl fmt::Display for PreflightCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        self.fix.iter().try_for_each(|fix| write!(f, "; {fix}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_failures_are_reported_and_warnings_are_no_errors() {
        let checks = [
            PreflightCheck::ok("one", "fine"),
            PreflightCheck::fail("two", "it is broken", "mend it"),
            PreflightCheck::warn("three", "it is old", "renew it"),
            PreflightCheck::fail("four", "it is gone", "bring it back"),
        ];
        assert_eq!(
            failures(&checks),
            ["two: it is broken; mend it", "four: it is gone; bring it back"]
        );
    }
}
