//! Accepts connections from peers, up to a limit, and serves each according to its hello, the first
//! frame, which names the dialer and the connection's purpose.
//!
//! A link carries Raft messages in one direction. A push-pull is gossip's full exchange of state. A
//! tunnel carries gossip packets over TCP. A dialer is fenced if a forced recovery has replaced its
//! cluster with this one: the rejection tells it so.
//!
//! ```text
//!   accepted --> [handshake] --hello--> [link]       messages, until it breaks
//!                    |           \----> [push-pull]  one request, one reply
//!                    |            \---> [tunnel]     gossip packets, until it breaks
//!                    +--no hello in time, invalid, rejected--> closed
//! ```
//!
//! A new link from a peer replaces that peer's older link, because a peer dials again only when its
//! link is broken. The dialer warns about a rejected handshake, because it can rate-limit the
//! warning across its retries. The exception is a rejected certificate: only the acceptor has the
//! reason, so it logs the warning.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_lite::future::{or, yield_now};

use super::connection::{PeerConnection, PeerConnectionError};
use super::frame::{self, MAX_FRAME_BYTES};
use super::hello::{
    ConnectionPurpose, HandshakeRejection, HelloError, HelloResponse, PROTOCOL_VERSION, PeerHello,
    VERSION_FOR_OUTDATED,
};
use super::links::PeerLinkTable;
use super::local::LocalNode;
use super::push_pull;
use super::tunnel::{self, MAX_TUNNELS};
use crate::rpc::failure_log::FailureLogLimiter;
use crate::rpc::stream::{ListenerScheme, MaybeTlsStream};
use crate::runtime::wait::within;
use crate::runtime::{self, AsyncTimer, StreamListener, TaskPriority};
use crate::types::{NodeId, PredecessorLog, StoreFormat};

/// The most connections that have not sent their hello yet. At this limit, the acceptor closes the
/// oldest one from the address that has the most. That spares real peers, which open few
/// connections and send their hello immediately.
pub const MAX_HANDSHAKES: usize = 64;

/// The most incoming links (connections that carry Raft messages). Any more are rejected.
pub const MAX_INBOUND_LINKS: usize = 128;

/// The most concurrent incoming push-pulls (full exchanges of gossip state). Any more are rejected.
pub const MAX_INBOUND_PUSH_PULLS: usize = 32;

/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The shortest interval between warnings about rejected certificates.
const CERTIFICATE_WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// Accepts connections from peers, and tracks the open ones.
pub(super) struct PeerAcceptor {
    local: Rc<LocalNode>,
    links: Rc<PeerLinkTable>,
    inbound: RefCell<BTreeMap<ConnectionId, InboundConnection>>,
    next_id: Cell<ConnectionId>,
    rejected_certificates: RefCell<FailureLogLimiter>,
}

/// Numbers connections in the order of their arrival.
type ConnectionId = u64;

struct InboundConnection {
    connection: Rc<PeerConnection>,
    role: InboundRole,
}

/// The current use of an incoming connection. Each kind has its own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InboundRole {
    /// The connection's hello has not been accepted yet.
    Handshake,
    /// The connection carries this peer's Raft messages, as its normal link or its link for urgent
    /// messages.
    Link(NodeId, ConnectionPurpose),
    PushPull,
    Tunnel,
}

impl PeerAcceptor {
    /// Creates an acceptor. When a peer connects, the acceptor makes the outgoing link to that peer
    /// in `links` redial immediately.
    pub(super) fn new(local: Rc<LocalNode>, links: Rc<PeerLinkTable>) -> Rc<PeerAcceptor> {
        Rc::new(PeerAcceptor {
            local,
            links,
            inbound: RefCell::default(),
            next_id: Cell::new(0),
            rejected_certificates: RefCell::new(FailureLogLimiter::new(
                CERTIFICATE_WARNING_INTERVAL,
            )),
        })
    }

    /// Accepts connections until the future is dropped.
    pub(super) async fn run(self: Rc<Self>, listener: StreamListener, scheme: ListenerScheme) {
        let mut failures = FailureLogLimiter::default();
        loop {
            match listener.accept().await {
                Ok(socket) => {
                    self.admit(MaybeTlsStream::accepted(socket, scheme, self.local.tls.as_deref()));
                    // `accept` never waits during a flood of connections, so let other tasks run.
                    yield_now().await;
                }
                Err(error) => {
                    let cause = error.to_string();
                    if failures.should_log(&cause, Instant::now()) {
                        tracing::warn!(%cause, "cannot accept peers' connections; retrying");
                    }
                    AsyncTimer::new(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Closes all connections.
    pub(super) fn close_all(&self) {
        for inbound in self.inbound.borrow().values() {
            inbound.connection.close();
        }
    }

    /// Registers a new connection, and spawns the task that performs its handshake and serves it.
    fn admit(self: &Rc<Self>, stream: MaybeTlsStream) {
        let connection = match PeerConnection::new(stream) {
            Ok(connection) => connection,
            Err(cause) => {
                tracing::debug!(%cause, "a connection broke before it was served");
                return;
            }
        };

        self.evict_handshake_if_full();
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let inbound =
            InboundConnection { connection: Rc::clone(&connection), role: InboundRole::Handshake };
        self.inbound.borrow_mut().insert(id, inbound);

        let acceptor = Rc::clone(self);
        runtime::spawn(async move {
            let served = match acceptor.run_handshake(id, &connection).await {
                Ok(Some(hello)) => acceptor.serve(&hello, &connection).await,
                Ok(None) => Ok(()),
                Err(cause) => Err(cause),
            };
            if let Err(cause) = served {
                let remote = connection.remote();
                // Anyone can send invalid certificates, so all causes share one rate limit.
                if matches!(&cause, PeerConnectionError::Io(error) if error.kind() == ErrorKind::PermissionDenied)
                    && acceptor.rejected_certificates.borrow_mut().should_log("", Instant::now())
                {
                    tracing::warn!(%remote, %cause, "refused the certificate of a peer");
                } else {
                    tracing::debug!(%remote, %cause, "a peer's connection ended");
                }
            }
            acceptor.inbound.borrow_mut().remove(&id);
        })
        .detach();
    }

    /// Runs [`handshake`](PeerAcceptor::handshake) in a task with a small CPU share. TLS handshakes
    /// are expensive, and anyone can start them, so they must not starve consensus.
    async fn run_handshake(
        self: &Rc<Self>,
        id: ConnectionId,
        connection: &Rc<PeerConnection>,
    ) -> Result<Option<PeerHello>, PeerConnectionError> {
        let acceptor = Rc::clone(self);
        let connection = Rc::clone(connection);
        let task = async move { acceptor.handshake(id, &connection).await };
        runtime::spawn_with_priority(TaskPriority::Handshakes, task).await
    }

    /// Reads the connection's hello, and responds to it. Returns the hello, or `None` if the
    /// connection was rejected.
    async fn handshake(
        &self,
        id: ConnectionId,
        connection: &PeerConnection,
    ) -> Result<Option<PeerHello>, PeerConnectionError> {
        let timeout = self.local.timeout.get();
        let frame = within(timeout, connection.next_frame()).await;
        let hello = match PeerHello::decode(&frame.ok_or(PeerConnectionError::TimedOut(timeout))??)
        {
            Ok(hello) => hello,
            Err(error @ HelloError::Version(_)) => {
                self.send_response(
                    connection,
                    PROTOCOL_VERSION,
                    Some(HandshakeRejection::Version),
                    None,
                )
                .await?;
                return Err(error.into());
            }
            Err(error @ (HelloError::Malformed | HelloError::UnknownCode(_))) => {
                return Err(error.into());
            }
        };

        let is_peer = match &self.local.tls {
            Some(tls) => connection.is_peer(tls, None).await,
            None => true,
        };

        // The dialer may belong to the cluster that this one has replaced by a forced recovery. The
        // server then returns a `predecessor`, and the dialer is rejected as `Fenced`, which tells
        // it that its cluster is obsolete.
        let foreign = if is_peer {
            hello.foreign_dial(self.local.cluster.get(), connection.host())
        } else {
            None
        };
        let predecessor = foreign.and_then(|dial| self.local.events.foreign_dial(dial));

        if is_peer && hello.purpose.is_too_old(hello.latest_format) {
            // The peer's release is too old, so its connection for Raft messages is rejected below.
            // If it belongs to this cluster, first report its store format through `peer_linked`,
            // so that the log can name the member that needs an upgrade.
            if hello.validate(self.local.node, self.local.cluster.get()).is_ok() {
                self.local.events.peer_linked(hello.from, hello.latest_format);
            }
            self.send_response(
                connection,
                VERSION_FOR_OUTDATED,
                Some(HandshakeRejection::Version),
                None,
            )
            .await?;
            return Ok(None);
        }

        let rejection = match (is_peer, predecessor) {
            (true, None) => self.assign_role(id, &hello).err(),
            (true, Some(_)) => Some(HandshakeRejection::Fenced),
            (false, _) => Some(HandshakeRejection::Certificate),
        };
        self.send_response(connection, PROTOCOL_VERSION, rejection, predecessor).await?;
        if let Some(rejection) = rejection {
            let remote = connection.remote();
            tracing::debug!(%remote, from = %hello.from, refusal = ?rejection, "refused a peer");
            return Ok(None);
        }
        Ok(Some(hello))
    }

    /// Serves an accepted connection until it ends.
    async fn serve(
        &self,
        hello: &PeerHello,
        connection: &PeerConnection,
    ) -> Result<(), PeerConnectionError> {
        match hello.purpose {
            ConnectionPurpose::Link => {
                let cause = self.serve_link(hello.from, hello.latest_format, connection).await;
                tracing::info!(peer = %hello.from, %cause, "a peer's link ended");
                Ok(())
            }
            ConnectionPurpose::UrgentLink => Err(self.read_messages(hello.from, connection).await),
            ConnectionPurpose::PushPull => push_pull::serve(&self.local, connection).await,
            ConnectionPurpose::Tunnel => tunnel::serve(&self.local, connection).await,
        }
    }

    /// Assigns the role that the hello requests to a connection. Fails if the hello is not
    /// acceptable, or that role is at its limit.
    fn assign_role(&self, id: ConnectionId, hello: &PeerHello) -> Result<(), HandshakeRejection> {
        let checked = hello.validate(self.local.node, self.local.cluster.get());
        // This server has not joined a cluster, but a member of one has dialed it by its node id.
        // Report that before rejecting the connection: it shows that the dialer's cluster has added
        // this server.
        if let (Err(HandshakeRejection::NotMember), Some(cluster), Some(_)) =
            (checked, hello.cluster, hello.to)
        {
            self.local.events.dialed_by_member(cluster);
        }
        checked?;

        let mut inbound = self.inbound.borrow_mut();
        let (role, open_count, limit) = match hello.purpose {
            ConnectionPurpose::Link | ConnectionPurpose::UrgentLink => {
                let role = InboundRole::Link(hello.from, hello.purpose);
                for older in inbound.values().filter(|other| other.role == role) {
                    older.connection.close();
                }
                (
                    role,
                    count(&inbound, |role| matches!(role, InboundRole::Link(..))),
                    MAX_INBOUND_LINKS,
                )
            }
            ConnectionPurpose::PushPull => {
                let open_count = count(&inbound, |role| role == InboundRole::PushPull);
                (InboundRole::PushPull, open_count, MAX_INBOUND_PUSH_PULLS)
            }
            ConnectionPurpose::Tunnel => (
                InboundRole::Tunnel,
                count(&inbound, |role| role == InboundRole::Tunnel),
                MAX_TUNNELS,
            ),
        };

        if open_count >= limit {
            return Err(HandshakeRejection::Busy);
        }
        // The entry is gone if this connection was closed in the meantime, because too many
        // connections were in their handshake at once.
        inbound.get_mut(&id).ok_or(HandshakeRejection::Busy)?.role = role;
        Ok(())
    }

    async fn send_response(
        &self,
        connection: &PeerConnection,
        version: u16,
        rejection: Option<HandshakeRejection>,
        predecessor: Option<PredecessorLog>,
    ) -> Result<(), PeerConnectionError> {
        let response = HelloResponse {
            rejection,
            version,
            cluster: self.local.cluster.get(),
            node: self.local.node,
            latest_format: StoreFormat::LATEST,
            predecessor,
        };
        connection.write_all(frame::build(|out| response.encode(out))).await
    }

    /// Reports a new incoming link to the server, and passes on its messages until it breaks.
    /// `latest` is the newest store format that the peer supports.
    async fn serve_link(
        &self,
        from: NodeId,
        latest: StoreFormat,
        connection: &PeerConnection,
    ) -> PeerConnectionError {
        // The peer is reachable, so redial it now if the outgoing link is waiting in its backoff.
        self.links.reconnect_now(from);
        self.local.events.peer_linked(from, latest);
        self.read_messages(from, connection).await
    }

    /// Passes the messages of an incoming link to the server, until the link breaks.
    async fn read_messages(
        &self,
        from: NodeId,
        connection: &PeerConnection,
    ) -> PeerConnectionError {
        connection.set_frame_limit(MAX_FRAME_BYTES);
        let events = &self.local.events;
        let read = async {
            loop {
                match connection
                    .next_frame_reporting(|age| events.message_arriving(from, age))
                    .await
                {
                    Ok(body) if body.is_empty() => {}
                    Ok(body) => events.message(from, body),
                    Err(error) => return error,
                }
            }
        };

        let monitor =
            connection.monitor_liveness(&self.local.timeout, || connection.send_keepalive());
        let error = or(read, monitor).await;

        // Redial immediately. If the peer's process has died, the dial is refused, and the server
        // learns of the death without waiting for a timeout.
        self.links.reconnect_now(from);
        error
    }

    /// If `MAX_HANDSHAKES` connections are waiting for their hello, closes the oldest one from the
    /// address that has the most.
    fn evict_handshake_if_full(&self) {
        let mut inbound = self.inbound.borrow_mut();
        if count(&inbound, |role| role == InboundRole::Handshake) < MAX_HANDSHAKES {
            return;
        }

        let addr = |candidate: &InboundConnection| candidate.connection.origin();
        let waiting =
            || inbound.iter().filter(|(_, candidate)| candidate.role == InboundRole::Handshake);
        let from = |ip: IpAddr| waiting().filter(|(_, other)| addr(other) == ip).count();
        let evicted =
            waiting().max_by_key(|(id, candidate)| (from(addr(candidate)), Reverse(**id)));
        let evicted = evicted.map(|(id, _)| *id);
        if let Some(InboundConnection { connection, .. }) =
            evicted.and_then(|id| inbound.remove(&id))
        {
            let remote = connection.remote();
            tracing::debug!(%remote, "too many connections without a hello");
            connection.close();
        }
    }
}

fn count(
    inbound: &BTreeMap<ConnectionId, InboundConnection>,
    matches_role: impl Fn(InboundRole) -> bool,
) -> usize {
    inbound.values().filter(|candidate| matches_role(candidate.role)).count()
}
