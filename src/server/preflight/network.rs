//! Checks that the host name resolves to an address of this machine, and that the ports are free.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use super::{Check, Settings, retry};
use crate::rpc::peer;
use crate::server::listeners::Addrs;

/// The longest wait for a host name. A pod's own name enters the cluster's DNS only some seconds
/// after the pod has started.
const RESOLVE_PATIENCE: Duration = Duration::from_secs(10);
/// The longest wait for a port. The kernel closes the sockets of a killed server some milliseconds
/// after its process is gone.
const PORT_PATIENCE: Duration = Duration::from_secs(1);

/// Resolves the host of `bind-addr` and binds any free port there, which works only on an address
/// of this machine. Returns the address if it can be used.
pub(super) fn check_address(settings: &Settings) -> (Check, Option<IpAddr>) {
    const NAME: &str = "address";
    const FIX: &str = "give --bind-addr with a name or address of this machine";
    let host = settings.bind_host();
    let fail = |cause: String| (Check::fail(NAME, cause, FIX), None);
    let ip = match retry(RESOLVE_PATIENCE, || settings.resolve_bind_ip()) {
        Ok(ip) => ip,
        Err(error) if settings.listeners.is_some() => {
            let cause =
                format!("the host of this member's peer URL, {host}, does not resolve: {error}");
            return (Check::fail(NAME, cause, "correct --initial-advertise-peer-urls"), None);
        }
        Err(error) => {
            return fail(format!("the host of bind-addr, {host}, does not resolve: {error}"));
        }
    };
    let shown = if host == ip.to_string() { host.to_owned() } else { format!("{host}, {ip},") };
    if settings.listeners.is_some() {
        // The server listens elsewhere, so this may be the address of a proxy.
        return (Check::ok(NAME, format!("{shown} is advertised")), Some(ip));
    }
    match TcpListener::bind((ip, 0)) {
        Ok(_) => (Check::ok(NAME, format!("{shown} is of this machine")), Some(ip)),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            fail(format!("{shown} is not an address of this machine"))
        }
        Err(error) => fail(format!("{shown} cannot be used: {error}")),
    }
}

/// Checks each of the server's ports. The server's own sockets share their ports (SO_REUSEPORT), so
/// a later bind would not fail if another process used one.
pub(super) fn check_ports(settings: &Settings, ip: IpAddr) -> Vec<Check> {
    let Addrs { clients, peer, metrics } = Addrs::new(settings, ip);
    let clients = clients.into_iter().map(|(addr, _)| ("rpc port", "tcp", addr));
    let ports = clients
        .chain([("peer port", "tcp", peer), ("gossip port", "udp", peer)])
        .chain(metrics.map(|addr| ("metrics port", "tcp", addr)));
    ports.map(|(name, protocol, addr)| check_port(name, protocol, addr)).collect()
}

fn check_port(name: &'static str, protocol: &str, addr: SocketAddr) -> Check {
    let is_taken = if protocol == "udp" { peer::is_udp_taken } else { peer::is_tcp_taken };
    let free = retry(PORT_PATIENCE, || match is_taken(addr) {
        Ok(true) => Err(io::Error::from(ErrorKind::AddrInUse)),
        other => other,
    });
    let Err(error) = free else {
        return Check::ok(name, format!("{addr}/{protocol} is free"));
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
    Check::fail(name, format!("{addr}/{protocol} {cause}"), fix)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::super::Outcome;
    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn failure(check: &Check) -> String {
        assert_eq!(check.outcome, Outcome::Fail, "{}: {check}", check.name);
        check.to_string()
    }

    #[test]
    fn a_port_in_use_is_reported_with_a_fix() {
        let other = TcpListener::bind((LOOPBACK, 0)).expect("a free port");
        let port = other.local_addr().expect("bound").port();
        let settings = Settings { rpc_port: port, ..Settings::default() };
        let rpc = &check_ports(&settings, LOOPBACK)[0];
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
        let check = check_port("rpc port", "tcp", addr);
        assert!(failure(&check).contains("in use"));
    }

    #[test]
    fn the_gossip_port_is_checked_for_udp() {
        let other = UdpSocket::bind((LOOPBACK, 0)).expect("a free port");
        let addr = other.local_addr().expect("bound");
        let settings = Settings { bind_addr: addr.to_string(), ..Settings::default() };
        let gossip = &check_ports(&settings, LOOPBACK)[2];
        assert!(failure(gossip).contains("/udp is in use"));
    }

    #[test]
    fn an_address_of_another_machine_is_reported_as_such() {
        // 192.0.2.0/24 is reserved for documentation: no machine has it (RFC 5737).
        let settings = Settings { bind_addr: "192.0.2.1:8401".to_owned(), ..Settings::default() };
        let (check, ip) = check_address(&settings);
        assert_eq!(ip, None);
        assert!(failure(&check).starts_with("192.0.2.1 is not an address of this machine"));
    }
}
