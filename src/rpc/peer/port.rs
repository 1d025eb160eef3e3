//! Checks that a port is free. The runtime binds with SO_REUSEPORT, so without this check, a second
//! process on the same address would not fail, but would silently receive half of the connections.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use socket2::Type;

use crate::runtime::{PortSharing, bind_ip_socket};

/// The timeout of the test connection. If it expires, the port counts as taken.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true if a process listens on the TCP address, or if that cannot be ruled out.
///
/// A failed exclusive bind does not prove that. It also fails if only connections in TIME_WAIT are
/// left from before a restart, which a shared bind tolerates. So if the bind fails, this function
/// tries to connect.
///
/// # Errors
/// When the address cannot be bound for another reason, for example because it is not local.
pub fn is_tcp_taken(addr: SocketAddr) -> io::Result<bool> {
    match bind_ip_socket(addr, Type::STREAM, PortSharing::Exclusive) {
        Ok(_) => Ok(false),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            match TcpStream::connect_timeout(&addr, PROBE_TIMEOUT) {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(false),
                Ok(_) | Err(_) => Ok(true),
            }
        }
        Err(error) => Err(error),
    }
}

/// Returns true if a process uses the UDP address.
///
/// # Errors
/// When the address cannot be bound for another reason.
pub fn is_udp_taken(addr: SocketAddr) -> io::Result<bool> {
    match bind_ip_socket(addr, Type::DGRAM, PortSharing::Exclusive) {
        Ok(_) => Ok(false),
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(true),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, UdpSocket};

    use socket2::{Domain, Socket};

    use super::*;

    const ANY_PORT: SocketAddr =
        SocketAddr::V4(std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 0));

    fn sharing_listener(addr: SocketAddr) -> TcpListener {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        rustix::net::sockopt::set_socket_reuseport(&socket, true).expect("an option of Linux");
        socket.bind(&addr.into()).expect("a sharing bind");
        socket.listen(8).expect("a bound socket listens");
        socket.into()
    }

    #[test]
    fn a_listener_that_shares_its_port_is_detected() {
        let listener = sharing_listener(ANY_PORT);
        let addr = listener.local_addr().expect("it is bound");
        assert!(is_tcp_taken(addr).expect("a local address"));
    }

    #[test]
    fn connections_in_time_wait_do_not_take_the_port() {
        let listener = sharing_listener(ANY_PORT);
        let addr = listener.local_addr().expect("it is bound");
        let mut client = TcpStream::connect(addr).expect("it listens");
        // The server closes first, so the connection in TIME_WAIT is on the listener's port.
        drop(listener.accept().expect("a client waits"));
        assert_eq!(client.read(&mut [0]).expect("a clean end"), 0);
        drop((client, listener));
        assert!(!is_tcp_taken(addr).expect("a local address"));
        sharing_listener(addr);
    }

    #[test]
    fn a_bound_udp_socket_is_detected() {
        let socket = UdpSocket::bind(ANY_PORT).expect("any port");
        let addr = socket.local_addr().expect("it is bound");
        assert!(is_udp_taken(addr).expect("a local address"));
        drop(socket);
        assert!(!is_udp_taken(addr).expect("a local address"));
    }

    #[test]
    fn an_address_of_another_machine_is_an_error_not_a_taken_port() {
        let elsewhere = SocketAddr::from(([192, 0, 2, 1], 8401));
        assert!(is_tcp_taken(elsewhere).is_err());
        assert!(is_udp_taken(elsewhere).is_err());
    }
}
