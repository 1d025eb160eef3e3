//! Resolves the DNS names in the settings: the server's own name, and those of its seeds (the
//! addresses at which it looks for its cluster).
//!
//! A server waits for its own name to resolve only if it needs that to choose its listen addresses.
//! Its peers resolve the advertised name themselves.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::own_host::{OwnHost, SeedRoutes, is_placeholder, probe, resolve};
use super::settings::ServerSettings;
use super::shared::{ServerPhase, SharedServerState};
use crate::replica::ResolvedSeeds;
use crate::rpc::{nss, routes};
use crate::types::host_and_port;

/// The pause between two lookups of the server's own name.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between two warnings that the server waits for its name.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout of a DNS lookup at startup that only checks or describes a peer address. It is short
/// because the server can start without the result.
const OPTIONAL_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Resolves the host name in the setting `bind-addr`, and chooses which of its IP addresses the
/// server listens on. Only addresses that belong to this machine qualify. May block on DNS.
///
/// # Errors
/// When the host has no address on this machine.
pub(super) fn own_address(settings: &ServerSettings) -> Result<OwnHost, String> {
    let host = settings.bind_host().unwrap_or_default();
    let resolved = resolve(host)
        .map_err(|error| format!("the host of bind-addr, {host}, does not resolve: {error}"))?;

    let mut local = Vec::new();
    let mut problem = format!("{host} has no address");
    for ip in resolved.iter().copied() {
        let label = if host == ip.to_string() { host.to_owned() } else { format!("{host}, {ip},") };
        match probe(ip) {
            Ok(()) => local.push(ip),
            Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
                problem = format!("{label} is not an address of this machine");
            }
            Err(error) => problem = format!("{label} cannot be used: {error}"),
        }
    }
    if local.is_empty() {
        return Err(problem);
    }

    let routes = match local.iter().any(|ip| is_placeholder(host, *ip)) {
        true => SeedRoutes::find(settings.member.start_join_addrs.clone()),
        false => SeedRoutes::default(),
    };
    Ok(OwnHost::new(host, resolved, &local, routes, settings.network.needs_certificates()))
}

/// Calls [`own_address`], and retries while the name has no address on this machine, because DNS
/// may be down or not updated yet. Returns `None` if the server is stopped in the meantime.
pub(super) fn wait_for_own_address(
    settings: &ServerSettings,
    shared: &SharedServerState,
) -> Option<Result<OwnHost, String>> {
    let is_name = settings.bind_host().is_some_and(|host| host.parse::<IpAddr>().is_err());
    let mut warned_at: Option<Instant> = None;
    while !shared.has_reached(ServerPhase::Draining) {
        match own_address(settings) {
            Err(cause) if is_name => {
                if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                    warned_at = Some(Instant::now());
                    tracing::warn!(
                        cause,
                        "waiting for DNS; with --listen-ip a server needs no lookup"
                    );
                }
                thread::sleep(RETRY_INTERVAL);
            }
            found => return Some(found),
        }
    }
    None
}

/// Caches the DNS lookups that a server makes while it starts. Each host is resolved only once, so
/// that a DNS change cannot give two startup decisions different answers.
#[derive(Default)]
pub(super) struct HostCache(RefCell<BTreeMap<String, Option<Vec<IpAddr>>>>);

impl HostCache {
    /// Resolves `host`, and returns those of its IP addresses that belong to this machine. Returns
    /// `None` if DNS cannot tell: the lookup fails or times out, or yields only 127.0.1.1, to which
    /// Debian maps any machine's own name.
    pub(super) fn local_ips(&self, host: &str) -> Option<Vec<IpAddr>> {
        let all =
            self.resolve(host).filter(|all| !all.iter().all(|ip| is_placeholder(host, *ip)))?;
        Some(all.into_iter().filter(|ip| routes::is_local(*ip)).collect())
    }

    fn resolve(&self, host: &str) -> Option<Vec<IpAddr>> {
        let look_up = || {
            let name = host.to_owned();
            let (sender, found) = mpsc::channel();
            thread::Builder::new().spawn(move || sender.send(resolve(&name))).ok()?;
            found.recv_timeout(OPTIONAL_LOOKUP_TIMEOUT).ok()?.ok()
        };
        let named = || self.0.borrow_mut().entry(host.to_owned()).or_insert_with(look_up).clone();
        host.parse().ok().map(|ip| vec![ip]).or_else(named)
    }
}

/// Returns the IP address and port that this server gossips along with its advertised `host:port`,
/// `addr`. It prefers the listen address `own`, then the result of DNS, then an address of a
/// network interface. The result is only a hint, because peers resolve the advertised name
/// themselves.
pub(super) fn gossip_hint(addr: &str, own: Option<IpAddr>, hosts: &HostCache) -> SocketAddr {
    let (host, port) = host_and_port(addr).unwrap_or(("127.0.0.1", 0));
    let known = own.or_else(|| hosts.resolve(host)?.first().copied());
    let ip = known.filter(|ip| !ip.is_unspecified() && !is_placeholder(host, *ip));
    let ip = ip.or_else(|| nss::interface_addresses().first().copied());
    SocketAddr::new(ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), port)
}

/// Resolves each `host:port` in `addrs`. A name that does not resolve gets an empty list. May
/// block.
pub(super) fn look_up(addrs: Vec<String>) -> BTreeMap<String, Vec<SocketAddr>> {
    let resolve = |addr: String| {
        let found = addr.to_socket_addrs().map_or_default(Vec::from_iter);
        (addr, found)
    };
    addrs.into_iter().map(resolve).collect()
}

/// Resolves the seed addresses `names`. Returns the seeds, and the names that did not resolve. Logs
/// each such name unless it is in `reported`. May block.
pub(super) fn resolve_seeds(
    names: &[String],
    reported: &BTreeSet<String>,
) -> (ResolvedSeeds, BTreeSet<String>) {
    let mut seeds = ResolvedSeeds::default();
    let mut unresolved = BTreeSet::new();
    for name in names {
        match host_and_port(name).map(|name| name.to_socket_addrs()) {
            None => seeds.resolved.push(vec![name.clone()]),
            Some(Ok(addrs)) => seeds.resolved.push(addrs.map(|addr| addr.to_string()).collect()),
            Some(Err(error)) => {
                seeds.unresolved.push(name.clone());
                if !reported.contains(name) {
                    tracing::warn!(seed = name, %error, "a seed's name cannot be resolved");
                }
                unresolved.insert(name.clone());
            }
        }
    }
    (seeds, unresolved)
}
