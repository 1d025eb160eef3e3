//! Chooses the ports of a dev cluster: either at fixed offsets from a base port, or any free ones.
//!
//! A port that is found to be free and then released could be taken by another process before the
//! server binds it. So this process keeps a bound, non-listening socket on each free port. The
//! kernel then does not assign the port to any other socket, but the server can still bind it
//! explicitly. The port also stays reserved while the server restarts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use socket2::{Domain, Socket, Type};

use crate::cli::exit::{CliError, failed, usage};

/// The base port value that means "choose free ports".
pub(super) const ANY_FREE_PORT: u16 = 0;
/// The distance between the ports of two nodes.
const PORT_STEP: u16 = 10;

/// The ports of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodePorts {
    pub(super) rpc: u16,
    pub(super) peers: u16,
    pub(super) metrics: u16,
}

/// The sockets that reserve free ports until they are dropped.
#[derive(Default)]
pub(super) struct PortReservations(Vec<Socket>);

impl PortReservations {
    /// Returns the ports of each node.
    pub(super) fn choose(
        &mut self,
        nodes: u16,
        base_port: u16,
        metrics_base_port: u16,
    ) -> Result<Vec<NodePorts>, CliError> {
        let mut port = |base: u16, offset: u16| match base {
            ANY_FREE_PORT => self
                .reserve()
                .map_err(|error| failed!("cannot find a free port on 127.0.0.1: {error}")),
            _ => base
                .checked_add(offset)
                .ok_or_else(|| usage!("the ports of {nodes} nodes from {base} on go beyond 65535")),
        };
        let mut chosen = Vec::new();
        for offset in (0..nodes).map(|node| node * PORT_STEP) {
            chosen.push(NodePorts {
                rpc: port(base_port, offset)?,
                peers: port(base_port, offset + 1)?,
                metrics: port(metrics_base_port, offset)?,
            });
        }

        let mut all =
            Vec::from_iter(chosen.iter().flat_map(|node| [node.rpc, node.peers, node.metrics]));
        all.sort_unstable();
        match all.array_windows().find(|[port, next]| port == next) {
            Some([port, _]) => Err(usage!(
                "port {port} would be used twice; choose another --base-port or --metrics-base-port"
            )),
            None => Ok(chosen),
        }
    }

    /// Reserves a TCP port whose number is also free for UDP, which gossip needs.
    fn reserve(&mut self) -> io::Result<u16> {
        loop {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;

            // SO_REUSEADDR lets the server bind this port too. Set it only after binding: if it
            // were set before, the kernel could pick a port that another socket already shares.
            socket.set_reuse_address(true)?;
            let addr = socket.local_addr()?.as_socket().expect("the socket is of IPv4");
            self.0.push(socket);

            match UdpSocket::bind(addr) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                bound => return bound.map(|_| addr.port()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn ports_that_are_used_twice_or_exceed_the_limit_are_refused() {
        let error_for = |base, metrics| {
            PortReservations::default().choose(3, base, metrics).expect_err("invalid").to_string()
        };
        assert!(error_for(65520, 4000).contains("65535"));
        assert!(error_for(8400, 8410).contains("port 8410 would be used twice"));
    }

    #[test]
    fn a_free_port_stays_bound_and_a_server_can_listen_there() {
        let mut reservations = PortReservations::default();
        for ports in
            reservations.choose(3, ANY_FREE_PORT, ANY_FREE_PORT).expect("there are free ports")
        {
            for port in [ports.rpc, ports.peers, ports.metrics] {
                let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                let other = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
                let error = other.bind(&addr.into()).expect_err("it is reserved");
                assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
                TcpListener::bind(addr).expect("a listener has SO_REUSEADDR");
            }
        }
    }
}
