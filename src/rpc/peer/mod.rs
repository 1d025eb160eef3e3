//! The transport between servers: Raft messages and gossip, on one TCP and UDP port.
//!
//! ```text
//!   server A                                 server B
//!   +--------+   link A->B: TCP, frames      +--------+     A link is long-lived and carries
//!   | link   |------------------------------>|acceptor|     messages one way, so each pair of
//!   |acceptor|<------------------------------| link   |     members has two connections.
//!   |        |   link B->A                   |        |
//!   |        |                               |        |
//!   |        |   push-pull: TCP, short       |        |     Gossip's full exchange: one request,
//!   |        |- - - - - - - - - - - - - - - >|        |     one reply, closed.
//!   |        |                               |        |
//!   |        |   packets: UDP                |        |     Gossip's probes and updates.
//!   |        |<. . . . . . . . . . . . . . .>|        |
//!   +--------+                               +--------+
//! ```
//!
//! Each connection begins with a handshake (`hello`), in which the acceptor may refuse. All data on
//! it is split into frames (`frame`) with a length and a checksum. The transport never resends a
//! message, because Raft and gossip tolerate loss. A link delivers messages whole and in order.
//! While it is up, only messages that `send` reported as dropped are lost.
//!
//! While a link carries many bytes, urgent messages take a second connection and overtake them.
//!
//! With [`Credentials`], connections use mutual TLS, and packets are encrypted with a shared key
//! (`seal`). Without them there is no encryption and no authentication: only members may reach the
//! port. A server without a gossip key sends its packets over TCP (`tunnel`).
//!
//! The transport runs on the executor that started it.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::rpc::credentials::Credentials;
use crate::runtime::{self, Priority, Task, TcpListener, UdpSocket, wait};
use crate::types::{ClusterId, Format, NodeId, Timing};

mod acceptor;
mod connection;
mod datagram;
mod dial;
mod frame;
mod hello;
mod link;
mod links;
mod outbox;
mod port;
mod push_pull;
mod retry;
mod seal;
mod tunnel;

pub use acceptor::{MAX_HANDSHAKES, MAX_INBOUND_LINKS, MAX_INBOUND_PUSH_PULLS};
pub use datagram::{MAX_PACKET_BYTES, MAX_QUEUED_PACKETS};
pub use frame::MAX_FRAME_BYTES;
pub use outbox::MAX_LINK_BUFFER_BYTES;
pub use port::{is_tcp_taken, is_udp_taken};
pub use push_pull::{MAX_OUTGOING_PUSH_PULLS, MAX_PUSH_PULL_BYTES};
pub(super) use seal::KeyRing;

use acceptor::Acceptor;
use datagram::PacketQueue;
use hello::Purpose;
use links::Links;
use retry::FailureLogs;
use seal::Timestamps;
use tunnel::Tunnels;

/// The time to send queued packets at shutdown.
const PACKET_FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// The address and identity of this server.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The address of both sockets. Port 0 selects a free port.
    pub bind: SocketAddr,
    /// The id of this server.
    pub node: NodeId,
    /// The seed for the jitter of reconnects. It must differ between servers.
    pub seed: u64,
    /// `None` for plaintext.
    pub credentials: Option<Arc<Credentials>>,
    /// Sends packets over TCP instead of UDP, with this address as their sender.
    pub tunnel_from: Option<SocketAddr>,
}

/// Receives the events of the transport. No method may block or panic. The transport never calls
/// them from inside a call of [`PeerTransport`], so they may call the transport.
pub trait PeerEvents: 'static {
    /// Handles a message from `from`, of 1 to [`MAX_FRAME_BYTES`]. Messages of one link come in
    /// order. `body` may share a read buffer with other messages.
    fn message(&self, from: NodeId, body: Bytes);
    /// Notes a further part of a message from `from`, whose first part came `since` ago. It is
    /// called only for messages that take a while.
    fn receiving(&self, from: NodeId, since: Duration);
    /// Notes that no process listens at the address of `peer`.
    fn dial_refused(&self, peer: NodeId);
    /// Notes that the link to `peer` is up, so messages can be sent.
    fn link_up(&self, peer: NodeId);
    /// Notes that the link to `peer` is down. Unsent messages are lost. The transport redials until
    /// the peer is removed.
    fn link_down(&self, peer: NodeId);
    /// Notes that `peer`, which knows formats up to `latest`, made a link to this server. Messages
    /// on its earlier link may be lost.
    fn peer_linked(&self, peer: NodeId, latest: Format);
    /// Notes that a member of `cluster` dialed this server, which has no cluster. So the
    /// configuration of that cluster contains this server.
    fn named_by(&self, cluster: ClusterId);
    /// Handles a UDP packet of up to [`MAX_PACKET_BYTES`]. The sender's address is not verified.
    fn packet(&self, from: SocketAddr, bytes: &[u8]);
    /// Returns the reply to a push-pull, of up to [`MAX_PUSH_PULL_BYTES`], or `None` to decline.
    fn push_pull_request(&self, from: SocketAddr, body: Bytes) -> Option<Bytes>;
    /// Handles the result of [`push_pull`](PeerTransport::push_pull): the reply or the cause of the
    /// failure.
    fn push_pull_reply(&self, to: SocketAddr, result: Result<Bytes, String>);
}

/// The reason why the transport cannot start.
#[derive(Debug, Error)]
pub enum PeerError {
    /// Another process uses the port.
    #[error(
        "{protocol} port {} on {} is in use by another process; stop it, or bind another address",
        addr.port(),
        addr.ip()
    )]
    PortInUse {
        /// "tcp" or "udp".
        protocol: &'static str,
        /// The requested address.
        addr: SocketAddr,
    },
    /// The address cannot be bound.
    #[error("cannot bind {protocol} address {addr}: {source}; is it an address of this machine?")]
    Bind {
        /// "tcp" or "udp".
        protocol: &'static str,
        /// The requested address.
        addr: SocketAddr,
        /// The error of the system.
        source: io::Error,
    },
}

/// The transport of one server, on one executor. It runs until [`shutdown`](Self::shutdown).
pub struct PeerTransport {
    local: Rc<Local>,
    addr: SocketAddr,
    links: Rc<Links>,
    /// The second links to the peers whose first one has been busy.
    express: Rc<Links>,
    acceptor: Rc<Acceptor>,
    packets: Rc<PacketQueue>,
    tunnels: Option<Rc<Tunnels>>,
    outgoing_push_pulls: Rc<Cell<usize>>,
    push_pull_failures: Rc<RefCell<FailureLogs>>,
    /// `None` after the shutdown.
    tasks: RefCell<Option<Tasks>>,
}

/// The tasks that own the sockets.
struct Tasks {
    accepting: Task<()>,
    receiving: Task<()>,
    sending: Task<()>,
}

/// The state that all parts of the transport share.
struct Local {
    node: NodeId,
    seed: u64,
    /// `None` until this server has joined or bootstrapped a cluster.
    cluster: Cell<Option<ClusterId>>,
    credentials: Option<Arc<Credentials>>,
    timestamps: Timestamps,
    /// The limit for a handshake, and for the silence on a connection.
    timeout: Cell<Duration>,
    events: Rc<dyn PeerEvents>,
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
        let (listener, socket, addr) = bind(config.bind)?;
        let socket = Rc::new(socket);
        let local = Rc::new(Local {
            node: config.node,
            seed: config.seed,
            cluster: Cell::new(None),
            credentials: config.credentials,
            timestamps: Timestamps::default(),
            timeout: Cell::new(Duration::from_millis(Timing::default().link_ms())),
            events,
        });
        let links = Links::new(Rc::clone(&local), Purpose::Link);
        let express = Links::new(Rc::clone(&local), Purpose::Express);
        let acceptor = Acceptor::new(Rc::clone(&local), Rc::clone(&links));
        let packets = Rc::new(PacketQueue::default());
        let receiving = {
            let (local, socket) = (Rc::clone(&local), Rc::clone(&socket));
            spawn_later(async move { datagram::receive(&local, &socket).await })
        };
        let sending = {
            let (local, packets) = (Rc::clone(&local), Rc::clone(&packets));
            spawn_later(async move { packets.send_to(&local, &socket).await })
        };
        let accepting = spawn_later(Rc::clone(&acceptor).run(listener));
        Ok(PeerTransport {
            tunnels: config.tunnel_from.map(|sender| Tunnels::new(Rc::clone(&local), sender)),
            local,
            addr,
            links,
            express,
            acceptor,
            packets,
            outgoing_push_pulls: Rc::default(),
            push_pull_failures: Rc::default(),
            tasks: RefCell::new(Some(Tasks { accepting, receiving, sending })),
        })
    }

    /// Returns the address of both sockets, with the port that was bound.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Makes this server a member of `cluster`. Before that, it neither makes nor accepts links.
    /// Existing links stay up.
    pub fn set_cluster(&self, cluster: ClusterId) {
        if self.local.cluster.replace(Some(cluster)) != Some(cluster) {
            self.links.nudge_all();
        }
    }

    /// Keeps a link to server `id` at `addr`, a `host:port` that is resolved at each attempt. A
    /// changed address is dialed at once.
    ///
    /// # Panics
    /// When `id` is this server.
    pub fn set_peer(&self, id: NodeId, addr: String) {
        self.express.remove(id);
        self.links.set(id, addr);
    }

    /// Removes the link to server `id`, after a moment to send its queued messages.
    pub fn remove_peer(&self, id: NodeId) {
        self.express.remove(id);
        self.links.remove(id);
    }

    /// Sets the timeouts of connections.
    pub fn set_timing(&self, timing: &Timing) {
        self.local.timeout.set(Duration::from_millis(timing.link_ms()));
    }

    /// Queues a message for server `to`: `write` appends 1 to [`MAX_FRAME_BYTES`] to the link's
    /// buffer and must not change earlier bytes. All messages of one turn of the executor leave
    /// together. Returns false if the link is down or [`MAX_LINK_BUFFER_BYTES`] are waiting. The
    /// message is then dropped and `write` is not called. True does not guarantee delivery.
    ///
    /// # Panics
    /// When the message is empty or over the limit, or `write` calls the transport.
    pub fn send(&self, to: NodeId, write: impl FnOnce(&mut BytesMut)) -> bool {
        self.links.send(to, write)
    }

    /// Does the same for a message that may overtake earlier ones. The peer must know format 3.
    pub fn send_urgent(&self, to: NodeId, write: impl Fn(&mut BytesMut)) -> bool {
        let is_busy = self.links.is_busy(to);
        if is_busy {
            self.express.mirror(to, &self.links);
        }
        is_busy && self.express.send(to, &write) || self.links.send(to, write)
    }

    /// Queues a packet. Drops it if [`MAX_QUEUED_PACKETS`] are waiting.
    ///
    /// # Panics
    /// When it is over [`MAX_PACKET_BYTES`].
    pub fn send_packet(&self, to: SocketAddr, bytes: Bytes) {
        match &self.tunnels {
            Some(tunnels) => tunnels.send(to, &bytes),
            None => self.packets.push(to, bytes),
        }
    }

    /// Starts a push-pull with the server at `to`. `push_pull_reply` always reports the result.
    pub fn push_pull(&self, to: SocketAddr, body: Bytes) {
        let (local, under_way) = (Rc::clone(&self.local), Rc::clone(&self.outgoing_push_pulls));
        let failures = Rc::clone(&self.push_pull_failures);
        let full = under_way.get() >= MAX_OUTGOING_PUSH_PULLS;
        under_way.set(under_way.get() + 1);
        spawn_later(async move {
            let result = if full {
                Err(format!("{MAX_OUTGOING_PUSH_PULLS} push-pulls are under way already"))
            } else {
                push_pull::ask(&local, to, body).await
            };
            under_way.set(under_way.get() - 1);
            if let Err(cause) = &result
                && failures.borrow_mut().is_news(to, cause, Instant::now())
            {
                let cluster = local.cluster.get().map(|id| id.to_string()).unwrap_or_default();
                tracing::warn!(%to, cause, cluster, "cannot exchange gossip; retrying");
            }
            local.events.push_pull_reply(to, result);
        })
        .detach();
    }

    /// Stops accepting, sends queued messages for at most a second, and closes all connections.
    pub async fn shutdown(&self) {
        let Some(tasks) = self.tasks.take() else { return };
        tasks.accepting.cancel().await;
        tasks.receiving.cancel().await;
        futures_lite::future::zip(self.links.close(), self.express.close()).await;
        self.packets.close();
        let flushed = async {
            tasks.sending.await;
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

/// Spawns a task that starts after the caller has returned. A task that starts at once could call
/// back into the caller of the transport.
fn spawn_later(task: impl Future<Output = ()> + 'static) -> Task<()> {
    runtime::spawn_at(Priority::Consensus, task)
}

/// Binds both sockets to one address, after checking that no other process uses it.
fn bind(addr: SocketAddr) -> Result<(TcpListener, UdpSocket, SocketAddr), PeerError> {
    if addr.port() != 0 {
        refuse_if_taken("tcp", addr, port::is_tcp_taken(addr))?;
        refuse_if_taken("udp", addr, port::is_udp_taken(addr))?;
    }
    let cannot = |protocol| move |source| PeerError::Bind { protocol, addr, source };
    let listener = TcpListener::bind(addr).map_err(cannot("tcp"))?;
    let bound = listener.local_addr().map_err(cannot("tcp"))?;
    let socket = UdpSocket::bind(bound).map_err(cannot("udp"))?;
    Ok((listener, socket, bound))
}

fn refuse_if_taken(
    protocol: &'static str,
    addr: SocketAddr,
    taken: io::Result<bool>,
) -> Result<(), PeerError> {
    match taken {
        Ok(false) => Ok(()),
        Ok(true) => Err(PeerError::PortInUse { protocol, addr }),
        Err(source) => Err(PeerError::Bind { protocol, addr, source }),
    }
}

#[cfg(test)]
mod tests;
