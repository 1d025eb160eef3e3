//! Tests of two or three transports on one executor, and of raw connections to a transport.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};

use super::connection::{PeerConnection, PeerConnectionError};
use super::dial::dial_peer;
use super::hello::{ConnectionPurpose, HelloResponse, PROTOCOL_VERSION, PeerHello};
use super::local::LocalNode;
use super::*;
use crate::rpc::stream::{ListenerScheme, MaybeTlsStream};
use crate::rpc::tls::{TlsConfig, TlsContext};
use crate::runtime::{self, AsyncTimer, IoBackend, StreamListener, wait};
use crate::types::{
    AdaptiveTiming, ClusterId, Command, Entry, EntryBuilder, EntryKind, ForeignDial, Index, NodeId,
    PredecessorLog, StoreFormat, SuccessorCluster, Term,
};

mod delivery;
mod gossip;
mod hostile;
mod port_tls;
mod tls;

const CLUSTER: ClusterId = ClusterId(7);
const FOREIGN_CLUSTER: ClusterId = ClusterId(8);
const A: NodeId = NodeId(0xa);
const B: NodeId = NodeId(0xb);
const C: NodeId = NodeId(0xc);

/// The time after which a test gives up.
const DEADLINE: Duration = Duration::from_secs(20);

/// Records the events of a transport and replies to push-pulls.
#[derive(Default)]
struct RecordedEvents {
    messages: RefCell<Vec<(NodeId, Bytes)>>,
    /// Each link that came up (true) or went down (false), in order.
    link_changes: RefCell<Vec<(NodeId, bool)>>,
    /// The peers that made a link to this server.
    callers: RefCell<Vec<NodeId>>,
    /// The peers whose machine refused a dial.
    refused: RefCell<Vec<NodeId>>,
    /// The peers whose dial failed for any other reason.
    failed: RefCell<Vec<NodeId>>,
    successors: RefCell<Vec<(NodeId, SuccessorCluster)>>,
    foreign_dials: RefCell<Vec<ForeignDial>>,
    /// The value that `foreign_dial` returns.
    predecessor: Cell<Option<PredecessorLog>>,
    /// For each progress report of a slowly arriving message, the time since its first part.
    ages: RefCell<Vec<Duration>>,
    named_by: RefCell<Vec<ClusterId>>,
    packets: RefCell<Vec<(String, Bytes)>>,
    replies: RefCell<Vec<Result<Bytes, String>>>,
}

impl RecordedEvents {
    fn is_up(&self, peer: NodeId) -> bool {
        self.link_changes
            .borrow()
            .iter()
            .rev()
            .find(|(id, _)| *id == peer)
            .is_some_and(|(_, up)| *up)
    }

    fn bodies(&self) -> Vec<Bytes> {
        self.messages.borrow().iter().map(|(_, body)| body.clone()).collect()
    }
}

impl PeerEvents for RecordedEvents {
    fn message(&self, from: NodeId, body: Bytes) {
        self.messages.borrow_mut().push((from, body));
    }

    fn message_arriving(&self, _: NodeId, since: Duration) {
        self.ages.borrow_mut().push(since);
    }

    fn dial_refused(&self, peer: NodeId) {
        self.refused.borrow_mut().push(peer);
    }

    fn dial_failed(&self, peer: NodeId) {
        self.failed.borrow_mut().push(peer);
    }

    fn fenced(&self, peer: NodeId, successor: SuccessorCluster) {
        self.successors.borrow_mut().push((peer, successor));
    }

    fn foreign_dial(&self, dial: ForeignDial) -> Option<PredecessorLog> {
        self.foreign_dials.borrow_mut().push(dial);
        self.predecessor.get()
    }

    fn link_up(&self, peer: NodeId) {
        self.link_changes.borrow_mut().push((peer, true));
    }

    fn link_down(&self, peer: NodeId) {
        self.link_changes.borrow_mut().push((peer, false));
    }

    fn peer_linked(&self, peer: NodeId, _: StoreFormat) {
        self.callers.borrow_mut().push(peer);
    }

    fn dialed_by_member(&self, cluster: ClusterId) {
        self.named_by.borrow_mut().push(cluster);
    }

    fn packet(&self, from: &str, bytes: &[u8]) {
        self.packets.borrow_mut().push((from.to_owned(), Bytes::copy_from_slice(bytes)));
    }

    fn push_pull_request(&self, _from: &str, body: Bytes) -> Option<Bytes> {
        (body != "decline me").then(|| Bytes::from([&b"you said "[..], &body].concat()))
    }

    fn push_pull_reply(&self, _to: &str, result: Result<Bytes, String>) {
        self.replies.borrow_mut().push(result);
    }
}

struct Node {
    id: NodeId,
    transport: PeerTransport,
    recorded: Rc<RecordedEvents>,
}

impl Node {
    /// Starts a server without a cluster, on a free port.
    fn outsider(node: NodeId) -> Node {
        Node::at(node, SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port")
    }

    /// Starts a member of the cluster, on a free port.
    fn member(node: NodeId) -> Node {
        let outsider = Node::outsider(node);
        outsider.transport.set_cluster(CLUSTER);
        outsider
    }

    fn at(node: NodeId, bind: SocketAddr) -> Result<Node, PeerError> {
        Node::with(PeerConfig {
            listeners: vec![(bind.into(), ListenerScheme::Plaintext)],
            ..config(node, None)
        })
    }

    fn with(config: PeerConfig) -> Result<Node, PeerError> {
        let id = config.node;
        let recorded = Rc::new(RecordedEvents::default());
        let transport = PeerTransport::start(config, Rc::clone(&recorded) as Rc<dyn PeerEvents>)?;
        Ok(Node { id, transport, recorded })
    }

    fn addr(&self) -> SocketAddr {
        self.transport.local_addr().expect("it has a port")
    }

    fn target(&self) -> String {
        self.addr().to_string()
    }

    fn send(&self, to: NodeId, body: &[u8]) -> bool {
        self.transport.send(to, message(body, &[]))
    }

    /// Makes a link to `peer` and waits until both ends have reported it.
    async fn link_to(&self, id: NodeId, peer: &Node) {
        self.transport.set_peer(id, peer.addr().to_string());
        until("the link is up", || self.recorded.is_up(id)).await;
        until("the peer is told", || peer.recorded.callers.borrow().contains(&self.id)).await;
    }

    async fn replies(&self, count: usize) -> Vec<Result<Bytes, String>> {
        until("the replies came", || self.recorded.replies.borrow().len() == count).await;
        self.recorded.replies.take()
    }
}

/// The bytes of a message before its entries.
pub(super) const APPEND_HEAD: &[u8] = b"the head of an append";

fn message<'a>(head: &'a [u8], entries: &'a [Entry]) -> impl Fn(&mut BytesMut) -> &'a [Entry] {
    move |out| {
        out.put_slice(head);
        entries
    }
}

/// Returns an entry whose record has `len_bytes`, at least 40.
pub(super) fn entry(len_bytes: usize) -> Entry {
    let pattern = Vec::from_iter(0..251).repeat(len_bytes / 251 + 1);
    let value = Bytes::from(pattern).slice(..len_bytes - 40);
    let mut builder = EntryBuilder::new(EntryKind::Commands, len_bytes);
    builder.push(&Command::Set { key: "k".into(), value });
    builder.seal(Index(len_bytes as u64), Term(1))
}

/// Returns the frame of an append, as the format defines it.
pub(super) fn copied_frame(entries: &[Entry]) -> Vec<u8> {
    let mut body = APPEND_HEAD.to_vec();
    entries.iter().for_each(|entry| body.extend_from_slice(entry.record()));
    [&(body.len() as u32).to_le_bytes()[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat()
}

/// Sends more appends at once than a socket's buffers can hold, so that writes end in the middle of
/// messages.
async fn exchange_large_appends(a: &Node, b: &Node) {
    a.link_to(b.id, b).await;
    let sizes = [1_000_000, 50, 4_095, 4_096, 70_001, 300, 16 << 10];
    let entries = Vec::from_iter(sizes.into_iter().cycle().take(8 * sizes.len()).map(entry));
    let appends = [&entries[..], &[], &entries[1..2], &entries[3..], &entries[6..7]];
    for entries in appends {
        assert!(a.transport.send(b.id, message(APPEND_HEAD, entries)));
    }

    // The receiver verifies the checksum of each frame.
    until("all came", || b.recorded.messages.borrow().len() == appends.len()).await;
    for (body, entries) in b.recorded.bodies().iter().zip(appends) {
        assert!(body[..] == copied_frame(entries)[frame::HEADER_BYTES..]);
    }
}

fn run_on_both(scenario: impl AsyncFn()) {
    for io in [IoBackend::Auto, IoBackend::Epoll] {
        runtime::block_on(io, scenario()).expect("an executor");
    }
}

/// Returns the configuration of a server on a free port.
fn config(node: NodeId, tls: Option<&TlsConfig>) -> PeerConfig {
    let scheme = if tls.is_some() { ListenerScheme::Tls } else { ListenerScheme::Plaintext };
    let tls = tls.map(|tls| Arc::new(TlsContext::load(tls.clone(), &[]).expect("valid files")));
    let listeners = vec![(SocketAddr::from(([127, 0, 0, 1], 0)).into(), scheme)];
    PeerConfig { listeners, host: Default::default(), node, seed: node.0, tls, tunnel_from: None }
}

fn listen() -> StreamListener {
    StreamListener::bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("a free port")
}

fn run<T>(scenario: impl Future<Output = T>) -> T {
    runtime::block_on(IoBackend::Auto, scenario).expect("an executor")
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < DEADLINE, "timed out: {what}");
        AsyncTimer::new(Duration::from_millis(1)).await;
    }
}

/// Returns the local state for a dialer that the test drives directly, without a transport.
fn non_member(node: NodeId, cluster: Option<ClusterId>) -> LocalNode {
    LocalNode {
        node,
        seed: 0,
        cluster: Cell::new(cluster),
        tls: None,
        allows_plaintext: true,
        resolver: Default::default(),
        replay_guard: Default::default(),
        timeout: Cell::new(Duration::from_millis(AdaptiveTiming::default().link_ms())),
        events: Rc::new(RecordedEvents::default()),
    }
}

async fn raw_link(from: NodeId, to: &Node) -> Rc<PeerConnection> {
    dial_peer(&non_member(from, Some(CLUSTER)), &to.target(), ConnectionPurpose::Link, None)
        .await
        .expect("accepted")
}

async fn rejection_message(
    hello: (ConnectionPurpose, Option<ClusterId>, Option<NodeId>),
    to: &Node,
) -> String {
    let (purpose, cluster, wanted) = hello;
    match dial_peer(&non_member(C, cluster), &to.target(), purpose, wanted).await {
        Err(
            PeerConnectionError::Rejected(cause) | PeerConnectionError::OtherCluster { cause, .. },
        ) => cause,
        Err(other) => panic!("refused otherwise: {other}"),
        Ok(_) => panic!("not refused"),
    }
}

/// Accepts one link without a transport.
async fn accept_raw_link(listener: &StreamListener, node: NodeId) -> Rc<PeerConnection> {
    let stream = listener.accept().await.expect("a dialer comes");
    let connection =
        PeerConnection::new(MaybeTlsStream::plaintext(stream)).expect("it is connected");
    PeerHello::decode(&connection.next_frame().await.expect("a hello")).expect("of this protocol");
    let answer = HelloResponse {
        rejection: None,
        version: PROTOCOL_VERSION,
        cluster: Some(CLUSTER),
        node,
        latest_format: StoreFormat::LATEST,
        predecessor: None,
    };
    connection.write_all(frame::build(|out| answer.encode(out))).await.expect("it reads");
    connection.set_frame_limit(MAX_FRAME_BYTES);
    connection
}

async fn is_closed(connection: &PeerConnection) -> bool {
    loop {
        match wait::within(DEADLINE, connection.next_frame()).await {
            Some(Ok(_)) => {}
            Some(Err(_)) => return true,
            None => return false,
        }
    }
}
