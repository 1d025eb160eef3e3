//! Checks that the host name resolves to an address of this machine, and that the ports are free.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::{CheckResult, PreflightCheck, ServerSettings};
use crate::replica::AddressLocality;
use crate::replica::lifecycle::startup::{AdvertisedAddress, StartDecision, StoredMemberEntry};
use crate::rpc::{peer, routes};
use crate::runtime::StreamAddress;
use crate::server::network::{NetworkSettings, ResolvedListeners};
use crate::server::own_host::{OwnHost, format_ips, is_placeholder};
use crate::server::retry::retry;
use crate::types::{addresses, host_and_port};

pub(super) const NAME: &str = "address";
/// The names under which the port checks are reported.
pub(super) const PORTS: [&str; 4] = ["rpc port", "peer port", "gossip port", "metrics port"];
/// How long to wait for a port to become free. The kernel closes the sockets of a killed server
/// some milliseconds after its process is gone.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the host name in `bind-addr` resolves to addresses on which this machine can listen.
/// `own` is the result of that lookup. It is `None` if all listeners have fixed addresses, and the
/// check then only reports the advertised host.
pub(super) fn check_address(
    settings: &ServerSettings,
    own: Option<&Result<OwnHost, String>>,
) -> PreflightCheck {
    let host = settings.bind_host().unwrap_or(&settings.bind_addr);
    match own {
        None if settings.network.has_implied_peer_urls => PreflightCheck::ok(
            NAME,
            format!("{host} is advertised, unless the member has a stored address"),
        ),
        None => PreflightCheck::ok(NAME, format!("{host} is advertised")),
        Some(Ok(own)) => check_own_host(host, own),
        Some(Err(cause)) => PreflightCheck::fail(
            NAME,
            cause,
            "give --bind-addr with a name or address of this machine",
        ),
    }
}

/// Checks the addresses that the server has chosen to listen on for `host`. Fails if the server
/// must not start with them. Warns if other machines may not reach them, or if some addresses of
/// `host` are left out.
fn check_own_host(host: &str, own: &OwnHost) -> PreflightCheck {
    let ips = format_ips(&own.listening);
    if let Some((cause, fix)) = own.start_error() {
        return PreflightCheck::fail(NAME, cause, fix);
    }
    if is_placeholder(host, own.first) && own.is_unreachable() {
        let cause =
            format!("{host} is {ips} on this machine, where no other can reach this server");
        return PreflightCheck::warn(
            NAME,
            cause,
            "give --listen-ip with the address that others dial",
        );
    }
    match own.omission_warning() {
        Some((cause, fix)) => {
            PreflightCheck::warn(NAME, format!("listening on {ips}; {cause}"), fix)
        }
        None if !own.listening.iter().any(|ip| routes::is_local(*ip)) => PreflightCheck::warn(
            NAME,
            format!("listening on {ips}, which this machine can bind but does not have"),
            "unless that is a floating address, give --bind-addr with a name or address of this machine",
        ),
        None if host == ips => PreflightCheck::ok(NAME, format!("{host} is of this machine")),
        None => PreflightCheck::ok(NAME, format!("{host}, {ips}, is of this machine")),
    }
}

/// Reports the peer address that the server will advertise. Warns if that address comes from the
/// data directory and belongs to another machine, or if etcd's member list has another address for
/// this member. Returns `None` if it is simply the address that the operator has configured.
pub(super) fn check_advertised(
    settings: &ServerSettings,
    decision: &StartDecision,
) -> Option<PreflightCheck> {
    let AdvertisedAddress { addr, locality, .. } = &decision.advertised;
    let configured = &settings.bind_addr;
    let host = host_and_port(addr).map_or(&**addr, |(host, _)| host);
    let is_unlisted = |urls: &[String]| {
        !urls.is_empty()
            && addresses(urls).all(|listed_addr| !listed_addr.eq_ignore_ascii_case(addr))
    };
    Some(match &decision.stored_entry {
        _ if *locality == AddressLocality::StoredForeign => PreflightCheck::warn(
            NAME,
            format!("the stored address {addr} is not of this machine, so this may be a copy"),
            "if the member has moved or is behind NAT, list all members in --initial-cluster",
        ),
        Some(StoredMemberEntry::EtcdPeerUrls(urls)) if is_unlisted(urls) => PreflightCheck::warn(
            NAME,
            format!("{addr} is advertised, but etcd lists this member at {}", urls.join(",")),
            "correct the flags, or run `etcdctl member update` before the freeze",
        ),
        _ if addr != configured => PreflightCheck::ok(
            NAME,
            format!("{host} is advertised: the stored address {addr} replaces {configured}"),
        ),
        _ if settings.network.has_implied_peer_urls => {
            PreflightCheck::ok(NAME, format!("{host} is advertised"))
        }
        _ => return None,
    })
}

/// Checks that the server's ports are free at each address that it will listen on. A port in use is
/// a failure only at the first address, which the server requires. At any further address of its
/// host name it is a warning, because the server can start without that listener.
pub(super) fn check_all_ports(
    network: &NetworkSettings,
    own: Option<&OwnHost>,
) -> Vec<PreflightCheck> {
    let mut checks = check_ports(network.listeners(own.map(|own| own.first)), PORT_TIMEOUT);
    for ip in own.iter().flat_map(|own| &own.listening[1..]) {
        // No need to wait here: the check of the primary address has already waited for the sockets
        // of a killed server to close.
        for mut check in check_ports(network.listeners(Some(*ip)), Duration::ZERO) {
            if check.outcome == CheckResult::Fail {
                check.outcome = CheckResult::Warn;
            }
            checks.push(check);
        }
    }
    checks
}

/// Checks that each of the server's ports is free. The server's own sockets use SO_REUSEPORT, so
/// its later bind would not fail if another process used a port.
fn check_ports(
    ResolvedListeners { clients, peers, metrics }: ResolvedListeners,
    timeout: Duration,
) -> Vec<PreflightCheck> {
    let [rpc_port, peer_port, gossip_port, metrics_port] = PORTS;
    let gossip = peers.iter().find_map(|(addr, _)| addr.as_ip());
    let clients = clients.into_iter().map(|(addr, _)| (rpc_port, "tcp", addr));
    let ports = clients
        .chain(peers.into_iter().map(|(addr, _)| (peer_port, "tcp", addr)))
        .chain(gossip.map(|addr| (gossip_port, "udp", addr.into())))
        .chain(metrics.map(|addr| (metrics_port, "tcp", addr.into())));

    let check = |(name, protocol, addr): (_, _, StreamAddress)| match &addr {
        StreamAddress::Ip(addr) => check_port(name, protocol, *addr, timeout),
        StreamAddress::Unix(path) => {
            match retry(timeout, || UnixStream::connect(path).err().ok_or(())) {
                Ok(_) => PreflightCheck::ok(name, format!("{addr} is free")),
                Err(()) => PreflightCheck::fail(
                    name,
                    format!("{addr} is in use by another process"),
                    "stop it, or choose another file",
                ),
            }
        }
    };
    ports.map(check).collect()
}

/// Checks that `addr` is free for `protocol`, which is `tcp` or `udp`. Retries for up to `timeout`.
fn check_port(
    name: &'static str,
    protocol: &str,
    addr: SocketAddr,
    timeout: Duration,
) -> PreflightCheck {
    let is_taken = if protocol == "udp" { peer::is_udp_taken } else { peer::is_tcp_taken };
    let free = retry(timeout, || match is_taken(addr) {
        Ok(true) => Err(io::Error::from(ErrorKind::AddrInUse)),
        other => other,
    });
    let Err(error) = free else {
        return PreflightCheck::ok(name, format!("{addr}/{protocol} is free"));
    };
    let (cause, fix) = match error.kind() {
        ErrorKind::AddrInUse => (
            "is in use by another process".to_owned(),
            format!(
                "stop it (ss -ln{}p 'sport = :{}' shows it) or choose another {name}",
                &protocol[..1],
                addr.port()
            ),
        ),
        ErrorKind::AddrNotAvailable => (
            "is not an address of this machine".to_owned(),
            "listen on one that is, or on 0.0.0.0".to_owned(),
        ),
        ErrorKind::PermissionDenied => (
            format!("is not allowed to this user: {error}"),
            format!("choose a {name} of 1024 or more"),
        ),
        _ => (format!("cannot be used: {error}"), format!("choose another {name}")),
    };
    PreflightCheck::fail(name, format!("{addr}/{protocol} {cause}"), fix)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpListener, UdpSocket};

    use super::*;
    use crate::rpc::ListenerScheme;
    use crate::server::names::own_address;

    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn failure(check: &PreflightCheck) -> String {
        assert_eq!(check.outcome, CheckResult::Fail, "{}: {check}", check.name);
        check.to_string()
    }

    #[test]
    fn a_port_in_use_is_reported_with_a_fix() {
        let other = TcpListener::bind((LOOPBACK, 0)).expect("a free port");
        let port = other.local_addr().expect("bound").port();
        let rpc = &check_port("rpc port", "tcp", (LOOPBACK, port).into(), Duration::ZERO);
        assert_eq!(
            failure(rpc),
            format!(
                "127.0.0.1:{port}/tcp is in use by another process; stop it \
                 (ss -lntp 'sport = :{port}' shows it) or choose another rpc port"
            )
        );
    }

    #[test]
    fn a_port_that_another_socket_shares_is_in_use() {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)
            .expect("a socket");
        socket.set_reuse_port(true).expect("a Linux socket can share its port");
        socket.bind(&SocketAddr::new(LOOPBACK, 0).into()).expect("a free port");
        socket.listen(1).expect("a bound socket listens");
        let addr = socket.local_addr().expect("bound").as_socket().expect("an IP socket");
        let check = check_port("rpc port", "tcp", addr, Duration::ZERO);
        assert!(failure(&check).contains("in use"));
    }

    #[test]
    fn the_gossip_port_is_checked_for_udp() {
        let other = UdpSocket::bind((LOOPBACK, 0)).expect("a free port");
        let addr = other.local_addr().expect("bound");
        let peers = vec![(addr.into(), ListenerScheme::Plaintext)];
        let listeners = ResolvedListeners { clients: Vec::new(), peers, metrics: None };
        let gossip = &check_ports(listeners, Duration::ZERO)[1];
        assert!(failure(gossip).contains("/udp is in use"));
    }

    #[test]
    fn an_address_of_another_machine_is_reported_as_such() {
        // 192.0.2.0/24 is reserved for documentation: no machine has it (RFC 5737).
        let settings =
            ServerSettings { bind_addr: "192.0.2.1:8401".to_owned(), ..ServerSettings::default() };
        let check = check_address(&settings, Some(&own_address(&settings)));
        assert!(failure(&check).starts_with("192.0.2.1 is not an address of this machine"));
    }
}
