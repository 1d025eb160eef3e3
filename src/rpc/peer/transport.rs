//! The interface of the peer transport: starts and stops it, and queues the server's outgoing
//! messages and packets.
//!
//! A message belongs to Raft, and travels on a link: a TCP connection to one peer that is redialed
//! when it breaks. A packet belongs to gossip, and travels over UDP, or else through a tunnel, a
//! TCP connection that replaces UDP. A push-pull is gossip's full exchange of state, on a short TCP
//! connection.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use super::acceptor::PeerAcceptor;
use super::datagram::{PacketQueue, PacketSockets};
use super::events::PeerEvents;
use super::hello::ConnectionPurpose;
use super::links::PeerLinkTable;
use super::local::{LocalNode, spawn_later};
use super::port;
use super::push_pull::{self, MAX_OUTGOING_PUSH_PULLS};
use super::resolver::PeerResolver;
use super::retry::AddressLogLimiters;
use super::seal::PacketReplayGuard;
use super::tunnel::GossipTunnels;
use crate::rpc::host_addresses::HostAddresses;
use crate::rpc::stream::ListenerScheme;
use crate::rpc::tls::TlsContext;
use crate::runtime::{StreamAddress, StreamListener, TaskHandle, UdpSocket, wait};
use crate::types::{AdaptiveTiming, ClusterId, Entry, NodeId};

/// The time to send queued packets at shutdown.
const PACKET_FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// The address and identity of this server.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The addresses to listen on. The first one with a port also receives UDP. Port 0 selects a
    /// free port.
    pub listeners: Vec<(StreamAddress, ListenerScheme)>,
    /// The extra IP addresses at which the same ports also listen.
    pub host: HostAddresses,
    /// The id of this server.
    pub node: NodeId,
    /// The seed for the jitter of reconnects. It must differ between servers.
    pub seed: u64,
    /// `None` for plaintext.
    pub tls: Option<Arc<TlsContext>>,
    /// If set, gossip packets go through TCP tunnels instead of UDP, and peers send their replies
    /// to this address.
    pub tunnel_from: Option<String>,
}

/// The reason why the transport cannot start.
#[derive(Debug, Error)]
pub enum PeerError {
    /// Another process uses the address.
    #[error("{addr}/{protocol} is in use by another process; stop it, or bind another address")]
    PortInUse {
        /// "tcp" or "udp".
        protocol: &'static str,
        /// The requested address.
        addr: SocketAddr,
    },
    /// The address cannot be bound.
    #[error("cannot listen on {addr}: {source}; is it an address of this machine?")]
    Bind {
        /// The requested address.
        addr: StreamAddress,
        /// The error of the system.
        source: io::Error,
    },
}

/// The transport of one server, on one executor. It runs until [`shutdown`](Self::shutdown).
pub struct PeerTransport {
    local: Rc<LocalNode>,
    addr: Option<SocketAddr>,
    links: Rc<PeerLinkTable>,
    /// The extra connections on which urgent messages, such as heartbeats, bypass a backlog on the
    /// main connection to a peer. One is opened only when such a backlog first occurs.
    urgent_links: Rc<PeerLinkTable>,
    acceptor: Rc<PeerAcceptor>,
    packets: Rc<PacketQueue>,
    tunnels: Option<Rc<GossipTunnels>>,
    outgoing_push_pulls: Rc<Cell<usize>>,
    push_pull_failures: Rc<RefCell<AddressLogLimiters>>,
    /// `None` after the shutdown.
    tasks: RefCell<Option<TransportTasks>>,
}

/// The tasks that own the sockets.
struct TransportTasks {
    receiving: Vec<TaskHandle<()>>,
    sending: Option<TaskHandle<()>>,
    sockets: Option<Rc<PacketSockets>>,
}

impl PeerTransport {
    /// Binds the port and starts to serve it. Must be called on an executor.
    ///
    /// # Errors
    /// When the port is in use or the address cannot be bound.
    pub fn start(
        config: PeerConfig,
        events: Rc<dyn PeerEvents>,
    ) -> Result<PeerTransport, PeerError> {
        let listen =
            |(addr, scheme): &(StreamAddress, ListenerScheme)| Ok((listen(addr)?, *scheme));
        let listeners = config.listeners.iter().map(listen).collect::<Result<Vec<_>, _>>()?;
        let addr = listeners.iter().find_map(|(listener, _)| listener.addr().as_ip());
        let socket = addr.map(bind_udp).transpose()?;
        let sockets = socket.map(|first| Rc::new(PacketSockets::new(first, config.host.clone())));

        let local = Rc::new(LocalNode {
            node: config.node,
            seed: config.seed,
            cluster: Cell::new(None),
            tls: config.tls,
            allows_plaintext: listeners.iter().any(|(_, scheme)| *scheme != ListenerScheme::Tls),
            resolver: PeerResolver::new(config.host.current().iter().any(IpAddr::is_ipv4)),
            replay_guard: PacketReplayGuard::default(),
            timeout: Cell::new(Duration::from_millis(AdaptiveTiming::default().link_ms())),
            events,
        });

        let links = PeerLinkTable::new(Rc::clone(&local), ConnectionPurpose::Link);
        let urgent_links = PeerLinkTable::new(Rc::clone(&local), ConnectionPurpose::UrgentLink);
        let acceptor = PeerAcceptor::new(Rc::clone(&local), Rc::clone(&links));
        let packets = Rc::new(PacketQueue::default());

        let mut receiving = Vec::new();
        for (listener, scheme) in listeners {
            let acceptor = Rc::clone(&acceptor);
            let first = listener.addr().as_ip();
            let accept = move |listener| Rc::clone(&acceptor).run(listener, scheme);
            receiving.push(spawn_later(accept(listener)));

            let open = move |addr| StreamListener::bind_exclusive(addr).map(&accept);
            let serve_extra = first.map(|first| config.host.clone().serve_extra(first, open));
            receiving.extend(serve_extra.map(spawn_later));
        }

        receiving.extend(sockets.clone().map(|sockets| {
            let local = Rc::clone(&local);
            spawn_later(async move { sockets.receive_all(&local).await })
        }));
        let sending = sockets.clone().map(|sockets| {
            let local = Rc::clone(&local);
            let packets = Rc::clone(&packets);
            spawn_later(async move { packets.send_to(&local, &sockets).await })
        });

        Ok(PeerTransport {
            tunnels: config.tunnel_from.map(|sender| GossipTunnels::new(Rc::clone(&local), sender)),
            local,
            addr,
            links,
            urgent_links,
            acceptor,
            packets,
            outgoing_push_pulls: Rc::default(),
            push_pull_failures: Rc::default(),
            tasks: RefCell::new(Some(TransportTasks { receiving, sending, sockets })),
        })
    }

    /// Returns the address of the first TCP listener, with the port that was actually bound.
    #[must_use]
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Makes this server a member of `cluster`. Before that, it neither makes nor accepts links.
    /// Existing links stay up.
    pub fn set_cluster(&self, cluster: ClusterId) {
        if self.local.cluster.replace(Some(cluster)) != Some(cluster) {
            self.links.reconnect_all_now();
        }
    }

    /// Keeps a link to server `id` at `addr`, a `host:port` that is resolved at each attempt. A
    /// changed address is dialed at once.
    ///
    /// # Panics
    /// When `id` is this server.
    pub fn set_peer(&self, id: NodeId, addr: String) {
        self.urgent_links.remove(id);
        self.links.set(id, addr);
    }

    /// Removes the link to server `id`. The link first sends its queued messages, for at most a
    /// second.
    pub fn remove_peer(&self, id: NodeId) {
        self.urgent_links.remove(id);
        self.links.remove(id);
    }

    /// Sets the timeouts of connections.
    pub fn set_timing(&self, timing: &AdaptiveTiming) {
        self.local.timeout.set(Duration::from_millis(timing.link_ms()));
    }

    /// Queues a message of 1 to [`MAX_FRAME_BYTES`](crate::rpc::peer::MAX_FRAME_BYTES) for server
    /// `to`. All messages that are queued before the calling task yields leave in one write.
    ///
    /// `write` appends the first part of the message to the link's buffer, and must not change
    /// earlier bytes. It returns the log entries that form the rest of the message, so that large
    /// ones need no copy.
    ///
    /// Returns false if the link is down or its buffer is full. The message is then dropped, and
    /// `write` is not called. True does not guarantee delivery.
    ///
    /// # Panics
    /// When the message is empty or over the limit, or `write` calls the transport.
    pub fn send<'a>(&self, to: NodeId, write: impl FnOnce(&mut BytesMut) -> &'a [Entry]) -> bool {
        self.links.send(to, write)
    }

    /// Queues a message as `send` does, but allows it to overtake earlier ones, as a heartbeat
    /// should. If the connection to the peer has a backlog, opens a second one, and sends the
    /// message there once that is up.
    pub fn send_urgent<'a>(
        &self,
        to: NodeId,
        write: impl Fn(&mut BytesMut) -> &'a [Entry],
    ) -> bool {
        let is_busy = self.links.is_busy(to);
        if is_busy {
            self.urgent_links.copy_from(to, &self.links);
        }
        is_busy && self.urgent_links.send(to, &write) || self.links.send(to, write)
    }

    /// Queues a packet. Drops it if [`MAX_QUEUED_PACKETS`](crate::rpc::peer::MAX_QUEUED_PACKETS)
    /// are waiting, or `to` does not resolve.
    ///
    /// # Panics
    /// When the packet is over [`MAX_PACKET_BYTES`](crate::rpc::peer::MAX_PACKET_BYTES).
    pub fn send_packet(&self, to: String, bytes: Bytes) {
        if let Some(tunnels) = &self.tunnels {
            return tunnels.send(to, &bytes);
        }
        if let Some(addrs) = self.local.resolver.cached(&to) {
            return self.packets.push(addrs, bytes);
        }
        let local = Rc::clone(&self.local);
        let packets = Rc::clone(&self.packets);
        spawn_later(async move {
            // A failed lookup is not logged here, because the TCP connections to the same name log
            // it.
            if let Ok(addrs) = local.resolver.resolve(&to).await {
                packets.push(addrs, bytes);
            }
        })
        .detach();
    }

    /// Starts a push-pull (gossip's full state exchange) with the server at `to`. Its result,
    /// success or failure, is always reported to `push_pull_reply`.
    pub fn push_pull(&self, to: String, body: Bytes) {
        let local = Rc::clone(&self.local);
        let in_flight = Rc::clone(&self.outgoing_push_pulls);
        let failures = Rc::clone(&self.push_pull_failures);
        let full = in_flight.get() >= MAX_OUTGOING_PUSH_PULLS;
        in_flight.update(|count| count + 1);

        spawn_later(async move {
            let result = if full {
                Err(format!("{MAX_OUTGOING_PUSH_PULLS} push-pulls are under way already"))
            } else {
                push_pull::request_state(&local, &to, body).await
            };
            in_flight.update(|count| count - 1);
            if let Err(cause) = &result
                && failures.borrow_mut().should_log(&to, cause, Instant::now())
            {
                let cluster = local.cluster.get().map_or_default(|id| id.to_string());
                tracing::warn!(%to, cause, cluster, "cannot exchange gossip; retrying");
            }
            local.events.push_pull_reply(&to, result);
        })
        .detach();
    }

    /// Stops accepting, sends queued messages for at most a second, and closes all connections.
    pub async fn shutdown(&self) {
        let Some(tasks) = self.tasks.take() else { return };

        // Hold references to the UDP sockets, so that the queued gossip packets can still be sent.
        // Some sockets are owned by the receiving tasks, and would close when those are cancelled
        // below.
        let _sockets = tasks.sockets.map(|sockets| sockets.usable());
        for task in tasks.receiving {
            task.cancel().await;
        }

        futures_lite::future::zip(self.links.close(), self.urgent_links.close()).await;
        self.packets.close();
        let flushed = async {
            if let Some(sending) = tasks.sending {
                sending.await;
            }
            if let Some(tunnels) = &self.tunnels {
                tunnels.close().await;
            }
        };
        if wait::within(PACKET_FLUSH_TIMEOUT, flushed).await.is_none() {
            tracing::debug!("some packets were not sent before the end");
        }

        self.acceptor.close_all();
    }
}

/// Listens on an address, after checking that no other process uses it.
fn listen(addr: &StreamAddress) -> Result<StreamListener, PeerError> {
    addr.as_ip().map_or(Ok(()), |addr| fail_if_taken("tcp", addr, port::is_tcp_taken(addr)))?;
    StreamListener::bind(addr).map_err(|source| PeerError::Bind { addr: addr.clone(), source })
}

fn bind_udp(addr: SocketAddr) -> Result<UdpSocket, PeerError> {
    fail_if_taken("udp", addr, port::is_udp_taken(addr))?;
    UdpSocket::bind(addr).map_err(|source| PeerError::Bind { addr: addr.into(), source })
}

fn fail_if_taken(
    protocol: &'static str,
    addr: SocketAddr,
    taken: io::Result<bool>,
) -> Result<(), PeerError> {
    match taken {
        Ok(false) => Ok(()),
        Ok(true) => Err(PeerError::PortInUse { protocol, addr }),
        Err(source) => Err(PeerError::Bind { addr: addr.into(), source }),
    }
}
