//! Checks that a running member could start again, for `mokv recover` and `mokv doctor --restart`.
//!
//! These are the checks of a normal start, except for the lock and the ports that the running
//! member itself holds.

use std::path::PathBuf;

use super::{CheckResult, PreflightCheck, StartKind, check_decision, data_format, network};
use crate::replica::lifecycle::startup::StartStep;
use crate::runtime::StreamAddress;
use crate::server::audit;
use crate::server::network::{ListenAddr, NetworkSettings};
use crate::server::plan::PendingStart;
use crate::server::settings::ServerSettings;

/// Checks that the member, which was started with the settings `running`, could restart with
/// `settings`.
pub(in crate::server) fn check_restart(
    running: &ServerSettings,
    settings: &ServerSettings,
) -> Result<(), String> {
    // Check for corrupt data files before anything else. The error message of a later check may
    // advise a restart, which would lose the intact data in memory if the files are corrupt.
    check_files(running)?;
    if settings.data_dir != running.data_dir {
        let dir = settings.data_dir.display();
        return Err(format!("its settings now name the data directory {dir}; undo that change"));
    }

    let network = without_ports_of(running.network.clone(), settings.network.clone());
    let mut checks =
        super::resolve_and_run(StartKind::Restart, &ServerSettings { network, ..settings.clone() });
    let is_unbound =
        |check: &PreflightCheck| check.name == network::NAME && check.outcome == CheckResult::Fail;
    let lacks_address = checks.iter().any(is_unbound);

    let decision =
        PendingStart::decide(settings, None).map_err(|error| error.to_string())?.decision;
    checks.extend(check_decision(settings, &decision));
    let mut failures = super::failures(&checks);
    if let StartStep::Fail(start_error) = &decision.step
        && failures.is_empty()
    {
        failures.push(start_error.to_string());
    }
    if lacks_address {
        failures.push(
            "If DNS is down, set listen-ip in the server's config file: it then needs no lookup"
                .to_owned(),
        );
    }
    if !failures.is_empty() {
        return Err(failures.join(". "));
    }

    if settings.audits() { audit::check(&settings.audit_log) } else { Ok(()) }
}

/// Runs the preflight checks for `mokv doctor --restart`, a separate process beside the running
/// member. The ports in `settings` and the lock of the data directory are assumed to be held by
/// that member, so they do not count as taken.
pub(super) fn run_beside_member(settings: &ServerSettings) -> Vec<PreflightCheck> {
    let network = without_ports_of(settings.network.clone(), settings.network.clone());
    let mut checks =
        super::resolve_and_run(StartKind::Restart, &ServerSettings { network, ..settings.clone() });

    // The running member holds the real ports, so the port checks have bound port 0 instead. Omit
    // those that passed, because "port 0 is free" tells the user nothing.
    checks
        .retain(|check| check.outcome != CheckResult::Ok || !network::PORTS.contains(&check.name));
    checks
}

/// Verifies the data files of a running member, and fails if they are corrupt. The member then must
/// not restart: while its cluster has no leader, it could not copy the data from the other members,
/// and its memory may hold the last intact copy.
fn check_files(settings: &ServerSettings) -> Result<(), String> {
    // Retry once, because a snapshot that completes during the verification removes files.
    let verify = || data_format::verify(&settings.data_dir).map(drop);
    verify().or_else(|_| verify()).map_err(|error| {
        format!(
            "{error}. Keep it running, save its data with `mokv snapshot save --stale FILE`, and restore \
             that (docs/restore.md)"
        )
    })
}

/// Returns `network` with port 0 in place of each port that `running` uses. Port 0 is always free,
/// so the checks still test its IP address. A Unix socket in use gets an empty path for the same
/// reason.
fn without_ports_of(mut running: NetworkSettings, mut network: NetworkSettings) -> NetworkSettings {
    let held = Vec::from_iter(listen_addrs(&mut running).map(|addr| addr.clone()));
    let holds = |port: u16| {
        held.iter().any(|addr| match addr {
            ListenAddr::OwnHost(own) => *own == port,
            ListenAddr::At(addr) => addr.as_ip().is_some_and(|addr| addr.port() == port),
        })
    };

    for addr in listen_addrs(&mut network) {
        let is_same = held.contains(addr);
        match addr {
            ListenAddr::OwnHost(port) if holds(*port) => *port = 0,
            ListenAddr::At(StreamAddress::Ip(addr)) if holds(addr.port()) => addr.set_port(0),
            ListenAddr::At(StreamAddress::Unix(path)) if is_same => *path = PathBuf::new(),
            _ => {}
        }
    }
    network
}

fn listen_addrs(network: &mut NetworkSettings) -> impl Iterator<Item = &mut ListenAddr> {
    let clients = network.clients.iter_mut().map(|(addr, _)| addr);
    clients.chain(network.peers.iter_mut().map(|(addr, _)| addr)).chain(&mut network.metrics)
}
