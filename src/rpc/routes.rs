//! Queries the kernel's routing table. It does that by connecting a UDP socket, which selects a
//! route but sends nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The port of the discard service. A route does not depend on it, but `connect` needs one.
const ANY_PORT: u16 = 9;

/// Returns the address from which this machine sends to `to`, or `None` if it has no route.
pub(crate) fn source_for(to: SocketAddr) -> Option<IpAddr> {
    let any = match to {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Returns whether packets for `ip` stay on this machine.
///
/// A successful `bind` does not prove that. With `ip_nonlocal_bind`, which setups with keepalived
/// enable, any address can be bound.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let addr = SocketAddr::new(ip, ANY_PORT);
    match ip {
        // Connect from `ip` to itself, which fails if `ip` is not local. The source is bound
        // explicitly, because the kernel would not choose a secondary address by itself.
        IpAddr::V4(_) => UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(addr)).is_ok(),
        // With IPv6, connecting from `ip` to itself can succeed even if `ip` is not local. Instead,
        // ask which source address the kernel chooses for reaching `ip`. For a local destination,
        // that is `ip` itself (rule 1 of RFC 6724).
        IpAddr::V6(_) => ip.is_unspecified() || source_for(addr) == Some(ip),
    }
}
