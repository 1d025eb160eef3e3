//! Accepts connections from peers, up to a limit, and serves each according to its hello.
//!
//! ```text
//!   accepted --> [handshake] --hello--> [link]       messages, until it breaks
//!                    |           \----> [push-pull]  one request, one reply
//!                    |            \---> [tunnel]     gossip packets, until it breaks
//!                    +--no hello in time, invalid, rejected--> closed
//! ```
//!
//! A new link from a peer replaces that peer's older link, because a peer dials again only when its link is broken. The dialer warns about a rejected handshake, because it can rate-limit the warning across its retries. The exception is a rejected certificate: only the acceptor has the reason, so it logs the warning.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_lite::future::{or, yield_now};

use super::connection::{Broken, PeerConnection};
use super::frame::{self, MAX_FRAME_BYTES};
use super::hello::{
    Answer, Hello, HelloError, PROTOCOL_VERSION, Purpose, Refusal, VERSION_FOR_OUTDATED,
};
use super::links::Links;
use super::local::LocalNode;
use super::push_pull;
use super::tunnel::{self, MAX_TUNNELS};
use crate::rpc::failure_log::FailureLog;
use crate::rpc::stream::{Scheme, Stream};
use crate::runtime::wait::within;
use crate::runtime::{self, Listener, Priority, Timer};
use crate::types::{Format, NodeId, Predecessor};

/// The most connections that have not sent their hello yet. At this limit, the acceptor closes the oldest one from the address that has the most. That spares real peers, which open few connections and send their hello immediately.
pub const MAX_HANDSHAKES: usize = 64;

/// The most incoming links. Any more are rejected.
pub const MAX_INBOUND_LINKS: usize = 128;

/// The most concurrent incoming push-pulls (full exchanges of gossip state). Any more are rejected.
pub const MAX_INBOUND_PUSH_PULLS: usize = 32;

/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The shortest interval between warnings about rejected certificates.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);

/// Accepts connections from peers, and tracks the open ones.
pub(super) struct Acceptor {
    local: Rc<LocalNode>,
    links: Rc<Links>,
    inbound: RefCell<BTreeMap<ConnectionId, Inbound>>,
    next_id: Cell<ConnectionId>,
    refused_certificates: RefCell<FailureLog>,
}

/// Numbers connections in the order of their arrival.
type ConnectionId = u64;

struct Inbound {
    connection: Rc<PeerConnection>,
    role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Handshake,
    Link(NodeId, Purpose),
    PushPull,
    Tunnel,
}

impl Acceptor {
    /// Creates an acceptor. When a peer connects, the acceptor makes the outgoing link to that peer in `links` redial immediately.
    pub(super) fn new(local: Rc<LocalNode>, links: Rc<Links>) -> Rc<Acceptor> {
        Rc::new(Acceptor {
            local,
            links,
            inbound: RefCell::default(),
            next_id: Cell::new(0),
            refused_certificates: RefCell::new(FailureLog::new(REFUSAL_INTERVAL)),
        })
    }

    /// Accepts connections until the future is dropped.
    pub(super) async fn run(self: Rc<Self>, listener: Listener, scheme: Scheme) {
        let mut failures = FailureLog::default();
        loop {
            match listener.accept().await {
                Ok(socket) => {
                    self.admit(Stream::accepted(socket, scheme, self.local.tls.as_deref()));
                    // `accept` never waits during a flood of connections, so let other tasks run.
                    yield_now().await;
                }
                Err(error) => {
                    let cause = error.to_string();
                    if failures.is_news(&cause, Instant::now()) {
                        tracing::warn!(%cause, "cannot accept peers' connections; retrying");
                    }
                    Timer::new(ACCEPT_PAUSE).await;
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
    fn admit(self: &Rc<Self>, stream: Stream) {
        let connection = match PeerConnection::new(stream) {
            Ok(connection) => connection,
            Err(cause) => {
                tracing::debug!(%cause, "a connection broke before it was served");
                return;
            }
        };

        self.make_room();
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let inbound = Inbound { connection: Rc::clone(&connection), role: Role::Handshake };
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
                if matches!(&cause, Broken::Io(it) if it.kind() == ErrorKind::PermissionDenied)
                    && acceptor.refused_certificates.borrow_mut().is_news("", Instant::now())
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

    /// Runs [`shake_hands`](Acceptor::shake_hands) in a task with a small CPU share. TLS handshakes are expensive, and anyone can start them, so they must not starve consensus.
    async fn run_handshake(
        self: &Rc<Self>,
        id: ConnectionId,
        connection: &Rc<PeerConnection>,
    ) -> Result<Option<Hello>, Broken> {
        let acceptor = Rc::clone(self);
        let connection = Rc::clone(connection);
        let handshake = async move { acceptor.shake_hands(id, &connection).await };
        runtime::spawn_at(Priority::Handshakes, handshake).await
    }

    /// Reads the connection's hello, and responds to it. Returns the hello, or `None` if the connection was rejected.
    async fn shake_hands(
        &self,
        id: ConnectionId,
        connection: &PeerConnection,
    ) -> Result<Option<Hello>, Broken> {
        let timeout = self.local.timeout.get();
        let came = within(timeout, connection.next_frame()).await;
        let hello = match Hello::decode(&came.ok_or(Broken::TimedOut(timeout))??) {
            Ok(hello) => hello,
            Err(error @ HelloError::Version(_)) => {
                self.answer(connection, PROTOCOL_VERSION, Some(Refusal::Version), None).await?;
                return Err(error.into());
            }
            Err(error @ (HelloError::Foreign | HelloError::Code(_))) => return Err(error.into()),
        };

        let is_peer = match &self.local.tls {
            Some(tls) => connection.is_peer(tls, None).await,
            None => true,
        };

        // The dialer may belong to the cluster that this one has replaced by a forced recovery. It is then fenced.
        let foreign =
            hello.foreign_dial(self.local.cluster.get(), connection.host()).filter(|_| is_peer);
        let predecessor = foreign.and_then(|dial| self.local.events.foreign_dial(dial));

        if is_peer && hello.purpose.refuses(hello.latest) {
            // The peer's release is too old. If it is a member, report it, so that the replica can log which member needs an upgrade.
            if hello.judge(self.local.node, self.local.cluster.get()).is_ok() {
                self.local.events.peer_linked(hello.from, hello.latest);
            }
            self.answer(connection, VERSION_FOR_OUTDATED, Some(Refusal::Version), None).await?;
            return Ok(None);
        }

        let refusal = match (is_peer, predecessor) {
            (true, None) => self.assign_role(id, &hello).err(),
            (true, Some(_)) => Some(Refusal::Superseded),
            (false, _) => Some(Refusal::Certificate),
        };
        self.answer(connection, PROTOCOL_VERSION, refusal, predecessor).await?;
        if let Some(refusal) = refusal {
            let remote = connection.remote();
            tracing::debug!(%remote, from = %hello.from, refusal = ?refusal, "refused a peer");
            return Ok(None);
        }
        Ok(Some(hello))
    }

    /// Serves an accepted connection until it ends.
    async fn serve(&self, hello: &Hello, connection: &PeerConnection) -> Result<(), Broken> {
        match hello.purpose {
            Purpose::Link => {
                let cause = self.serve_link(hello.from, hello.latest, connection).await;
                tracing::info!(peer = %hello.from, %cause, "a peer's link ended");
                Ok(())
            }
            Purpose::Express => Err(self.read_messages(hello.from, connection).await),
            Purpose::PushPull => push_pull::serve(&self.local, connection).await,
            Purpose::Tunnel => tunnel::serve(&self.local, connection).await,
        }
    }

    /// Assigns the role that the hello requests to a connection. Fails if the hello is not acceptable, or that role is at its limit.
    fn assign_role(&self, id: ConnectionId, hello: &Hello) -> Result<(), Refusal> {
        let judged = hello.judge(self.local.node, self.local.cluster.get());
        if let (Err(Refusal::NotMember), Some(cluster), Some(_)) = (judged, hello.cluster, hello.to)
        {
            self.local.events.named_by(cluster);
        }
        judged?;

        let mut inbound = self.inbound.borrow_mut();
        let (role, taken, limit) = match hello.purpose {
            Purpose::Link | Purpose::Express => {
                let role = Role::Link(hello.from, hello.purpose);
                for older in inbound.values().filter(|other| other.role == role) {
                    older.connection.close();
                }
                (role, count(&inbound, |role| matches!(role, Role::Link(..))), MAX_INBOUND_LINKS)
            }
            Purpose::PushPull => {
                let taken = count(&inbound, |role| role == Role::PushPull);
                (Role::PushPull, taken, MAX_INBOUND_PUSH_PULLS)
            }
            Purpose::Tunnel => {
                (Role::Tunnel, count(&inbound, |role| role == Role::Tunnel), MAX_TUNNELS)
            }
        };

        if taken >= limit {
            return Err(Refusal::Busy);
        }
        // The connection may have been evicted by the limit on handshakes while it was sending its hello.
        inbound.get_mut(&id).ok_or(Refusal::Busy)?.role = role;
        Ok(())
    }

    async fn answer(
        &self,
        connection: &PeerConnection,
        version: u16,
        refusal: Option<Refusal>,
        predecessor: Option<Predecessor>,
    ) -> Result<(), Broken> {
        let answer = Answer {
            refusal,
            version,
            cluster: self.local.cluster.get(),
            node: self.local.node,
            latest: Format::LATEST,
            predecessor,
        };
        connection.write_all(frame::built(|out| answer.encode(out))).await
    }

    async fn serve_link(
        &self,
        from: NodeId,
        latest: Format,
        connection: &PeerConnection,
    ) -> Broken {
        // The peer is reachable, so redial it now if the outgoing link is waiting in its backoff.
        self.links.nudge(from);
        self.local.events.peer_linked(from, latest);
        self.read_messages(from, connection).await
    }

    /// Passes the messages of an incoming link to the server, until the link breaks.
    async fn read_messages(&self, from: NodeId, connection: &PeerConnection) -> Broken {
        connection.allow(MAX_FRAME_BYTES);
        let events = &self.local.events;
        let read = async {
            loop {
                match connection.next_frame_reporting(|age| events.receiving(from, age)).await {
                    Ok(body) if body.is_empty() => {}
                    Ok(body) => events.message(from, body),
                    Err(broken) => return broken,
                }
            }
        };

        let watch = connection.watch(&self.local.timeout, || connection.send_keepalive());
        let broken = or(read, watch).await;

        // Redial immediately. If the peer's process has died, the dial is refused, and the server learns of the death without waiting for a timeout.
        self.links.nudge(from);
        broken
    }

    /// If `MAX_HANDSHAKES` connections are waiting for their hello, closes the oldest one from the address that has the most.
    fn make_room(&self) {
        let mut inbound = self.inbound.borrow_mut();
        if count(&inbound, |role| role == Role::Handshake) < MAX_HANDSHAKES {
            return;
        }

        let addr = |one: &Inbound| one.connection.origin();
        let waiting = || inbound.iter().filter(|(_, one)| one.role == Role::Handshake);
        let from = |ip: IpAddr| waiting().filter(|(_, other)| addr(other) == ip).count();
        let closed = waiting().max_by_key(|(id, one)| (from(addr(one)), Reverse(**id)));
        let closed = closed.map(|(id, _)| *id);
        if let Some(Inbound { connection, .. }) = closed.and_then(|id| inbound.remove(&id)) {
            let remote = connection.remote();
            tracing::debug!(%remote, "too many connections without a hello");
            connection.close();
        }
    }
}

fn count(inbound: &BTreeMap<ConnectionId, Inbound>, is_such: impl Fn(Role) -> bool) -> usize {
    inbound.values().filter(|one| is_such(one.role)).count()
}
