//! Sends and receives the UDP packets of gossip. Outgoing packets wait in a bounded queue.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::future::or;

use super::local::LocalNode;
use super::seal::{self, OVERHEAD_BYTES, OpenError};
use crate::rpc::failure_log::FailureLogLimiter;
use crate::rpc::host_addresses::HostAddresses;
use crate::rpc::routes;
use crate::runtime::wait::WakeSignal;
use crate::runtime::{self, AsyncTimer, StreamAddress, UdpSocket};

/// The longest packet, in bytes. After encryption it still fits into an Ethernet frame, so it is
/// not fragmented.
pub const MAX_PACKET_BYTES: usize = MAX_DATAGRAM_BYTES - OVERHEAD_BYTES;
const MAX_DATAGRAM_BYTES: usize = 1472;

/// The most packets that wait to be sent. Any more are dropped, which gossip tolerates.
pub const MAX_QUEUED_PACKETS: usize = 1024;

/// The pause after a failed receive, so that a broken socket does not keep the core busy.
const RECEIVE_PAUSE: Duration = Duration::from_millis(100);

/// The UDP sockets of a server, one for each of its addresses.
pub(super) struct PacketSockets {
    /// The UDP socket that was bound at startup. Unlike the others, it stays open even if the
    /// machine loses its address.
    first: Rc<UdpSocket>,
    /// The UDP sockets at the other addresses of the server's host name. The references are weak,
    /// so that a socket closes when the future that receives from it is dropped, as happens when
    /// its address goes away.
    extra: RefCell<Vec<Weak<UdpSocket>>>,
    host: HostAddresses,
}

impl PacketSockets {
    pub(super) fn new(first: UdpSocket, host: HostAddresses) -> PacketSockets {
        PacketSockets { first: Rc::new(first), extra: RefCell::default(), host }
    }

    /// Passes the packets of all sockets to the server, until the future is dropped.
    pub(super) async fn receive_all(&self, local: &LocalNode) {
        let open = |addr| {
            let socket = Rc::new(UdpSocket::bind_exclusive(addr)?);
            let mut extra = self.extra.borrow_mut();
            extra.retain(|other| other.strong_count() > 0);
            extra.push(Rc::downgrade(&socket));
            Ok(async move { receive(local, &socket).await })
        };
        let serve_extra = self.host.clone().serve_extra(self.first.local, open);
        or(serve_extra, receive(local, &self.first)).await;
    }

    /// Returns the sockets from which gossip packets may be sent. The socket that was bound at
    /// startup stays open even if the host name no longer resolves to its address. It is left out
    /// then, unless it is the only one.
    pub(super) fn usable(&self) -> Vec<Rc<UdpSocket>> {
        let mut sockets = Vec::from_iter(self.extra.borrow().iter().filter_map(Weak::upgrade));
        if sockets.is_empty() || self.host.current().contains(&self.first.local.ip()) {
            sockets.insert(0, Rc::clone(&self.first));
        }
        sockets
    }

    /// Returns the first address in `to` that one of the sockets can reach, and the socket to send
    /// from.
    fn route(&self, to: &[StreamAddress]) -> Option<(Rc<UdpSocket>, SocketAddr)> {
        let sockets = self.usable();
        let route_to = |to: SocketAddr| Some((Rc::clone(choose_source_socket(&sockets, to)?), to));

        // If no socket can reach any address, use the first socket anyway, so that the failed send
        // is logged.
        let mut addrs = to.iter().filter_map(StreamAddress::as_ip);
        addrs.clone().find_map(route_to).or_else(|| Some((Rc::clone(&self.first), addrs.next()?)))
    }
}

/// Returns the socket whose address the kernel would use as the source for `to`, or else the first
/// socket that can reach `to`.
///
/// The choice matters because the peer replies to the packet's source address, and routers may drop
/// a packet whose source belongs to another network.
fn choose_source_socket(sockets: &[Rc<UdpSocket>], to: SocketAddr) -> Option<&Rc<UdpSocket>> {
    let reaching = sockets.iter().filter(|socket| socket.can_send_to(to));
    let source = if reaching.clone().count() > 1 { routes::source_for(to) } else { None };

    reaching.min_by_key(|socket| {
        let from = socket.local.ip();
        // A packet from a loopback address cannot leave the machine.
        (Some(from) != source, from.is_loopback() != to.ip().is_loopback())
    })
}

/// The queue of outgoing packets.
#[derive(Debug, Default)]
pub(super) struct PacketQueue {
    /// Each packet, with the addresses of its receiver. It is sent to the first reachable one.
    packets: RefCell<VecDeque<(Vec<StreamAddress>, Bytes)>>,
    /// Raised when a packet is queued or the queue is closed.
    filled: WakeSignal,
    closed: Cell<bool>,
    failures: RefCell<FailureLogLimiter>,
}

impl PacketQueue {
    /// Queues a packet for the first of the addresses `to` that a socket reaches.
    ///
    /// # Panics
    /// When the packet is over [`MAX_PACKET_BYTES`]. Gossip limits its packets to less.
    pub(super) fn push(&self, to: Vec<StreamAddress>, packet: Bytes) {
        let length = packet.len();
        assert!(length <= MAX_PACKET_BYTES, "a packet of {length} bytes is over the limit");
        let mut packets = self.packets.borrow_mut();
        if self.closed.get() || packets.len() >= MAX_QUEUED_PACKETS {
            tracing::debug!(?to, "dropped a packet: the queue is full or closed");
            return;
        }
        packets.push_back((to, packet));
        drop(packets);
        self.filled.raise();
    }

    /// Rejects new packets. Queued ones are still sent.
    pub(super) fn close(&self) {
        self.closed.set(true);
        self.filled.raise();
    }

    /// Sends queued packets until the queue is closed and empty.
    pub(super) async fn send_to(&self, local: &LocalNode, sockets: &PacketSockets) {
        while !self.closed.get() {
            self.filled.wait().await;
            self.drain_to(local, sockets).await;
        }
    }

    /// Sends packets until the queue is empty: encrypted if there is a gossip key, and in plaintext
    /// if that is allowed.
    async fn drain_to(&self, local: &LocalNode, sockets: &PacketSockets) {
        loop {
            let packet = self.packets.borrow_mut().pop_front();
            let Some((to, packet)) = packet else { return };
            let Some((socket, to)) = sockets.route(&to) else { continue };
            if let Some(key_ring) = local.tls.as_ref().and_then(|tls| tls.key_ring()) {
                self.send(&socket, to, &seal::seal(&key_ring, &local.replay_guard, &packet)).await;
            }
            if local.allows_plaintext {
                // While a cluster changes over to TLS, the receiver may have no gossip key yet, so
                // also send the packet in plaintext.
                self.send(&socket, to, &packet).await;
            }
        }
    }

    async fn send(&self, socket: &UdpSocket, to: SocketAddr, bytes: &[u8]) {
        if let Err(error) = socket.send_to(bytes, to).await {
            let cause = error.to_string();
            if self.failures.borrow_mut().should_log(&cause, Instant::now()) {
                tracing::warn!(%to, %cause, "cannot send packets");
            }
        }
    }
}

/// Passes each received packet to the server until the future is dropped.
async fn receive(local: &LocalNode, socket: &UdpSocket) {
    // The extra byte detects packets over the limit, which the kernel would truncate silently.
    let mut buffer = [0; MAX_DATAGRAM_BYTES + 1];
    let mut failures = FailureLogLimiter::default();
    let mut invalid_packets = FailureLogLimiter::default();
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((length, from)) => match decrypt(local, &buffer[..length]) {
                Ok(packet) if packet.len() > MAX_PACKET_BYTES => {
                    tracing::debug!(%from, "a packet over the limit was dropped");
                }
                Ok(packet) => local.events.packet(&from.to_string(), &packet),
                Err(OpenError::Replayed) => tracing::debug!(%from, "dropped an old gossip packet"),
                Err(cause) => {
                    // Anyone can send such packets, so all causes share one rate limit.
                    if invalid_packets.should_log("", Instant::now()) {
                        tracing::warn!(%from, %cause, "dropped a gossip packet");
                    }
                }
            },
            Err(error) => {
                let cause = error.to_string();
                if failures.should_log(&cause, Instant::now()) {
                    tracing::warn!(%cause, "cannot receive packets; retrying");
                }
                AsyncTimer::new(RECEIVE_PAUSE).await;
            }
        }
        runtime::yield_if_needed().await;
    }
}

/// Decrypts a received datagram. If no key fits and this server allows plaintext, returns the
/// datagram unchanged.
fn decrypt(local: &LocalNode, bytes: &[u8]) -> Result<Vec<u8>, OpenError> {
    let key_ring =
        local.tls.as_ref().and_then(|tls| tls.key_ring()).ok_or(OpenError::NoMatchingKey);
    match key_ring.and_then(|key_ring| seal::open(&key_ring, &local.replay_guard, bytes)) {
        Err(OpenError::NoMatchingKey) if local.allows_plaintext => Ok(bytes.to_vec()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::IoBackend;

    #[test]
    fn a_packet_leaves_from_the_source_of_its_route_or_else_from_the_first_socket() {
        let source_among = |lasts: [u8; 2]| {
            let bind = |last| UdpSocket::bind_exclusive(([127, 0, 0, last], 0).into()).unwrap();
            let sockets = lasts.map(|last| Rc::new(bind(last)));
            choose_source_socket(&sockets, ([127, 0, 0, 3], 8401).into())
                .unwrap()
                .local
                .ip()
                .to_string()
        };

        // The kernel uses 127.0.0.1 as the source for every loopback address, even where 127.0.0.2
        // has the longer common prefix.
        let sources =
            runtime::block_on(IoBackend::Epoll, async { [[2, 1], [9, 2]].map(source_among) });
        assert_eq!(sources.unwrap(), ["127.0.0.1", "127.0.0.9"]);
    }
}
