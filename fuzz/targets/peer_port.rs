//! Sends the input to the peer port, both as the bytes of a TCP connection and as a UDP packet.

#![no_main]

mod port;

use std::net::{SocketAddr, UdpSocket};
use std::rc::Rc;
use std::sync::LazyLock;
use std::sync::mpsc::Sender;

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::rpc::ListenerScheme;
use mokv::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use mokv::types::{ClusterId, ForeignDial, NodeId, PredecessorLog, StoreFormat};

fuzz_target!(|input: &[u8]| {
    static ADDR: LazyLock<SocketAddr> = LazyLock::new(|| port::start(run));
    let packets = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let _ = packets.send_to(input, *ADDR);
    port::send(*ADDR, input);
});

async fn run(started: Sender<SocketAddr>) {
    let listeners = vec![(SocketAddr::from(([127, 0, 0, 1], 0)).into(), ListenerScheme::Plaintext)];
    let host = Default::default();
    let config =
        PeerConfig { listeners, host, node: NodeId(1), seed: 1, tls: None, tunnel_from: None };
    let transport = PeerTransport::start(config, Rc::new(Ignored)).expect("a free port");
    transport.set_cluster(ClusterId(7));
    started.send(transport.local_addr().expect("it has a port")).expect("the fuzzer waits");
    std::future::pending::<()>().await;
}

/// Ignores the transport's events. For dials to an even node id, claims to have replaced the
/// foreign cluster, so that the fencing code runs too.
struct Ignored;

impl PeerEvents for Ignored {
    fn message(&self, _from: NodeId, _body: Bytes) {}
    fn message_arriving(&self, _from: NodeId, _since: std::time::Duration) {}
    fn dial_refused(&self, _peer: NodeId) {}
    fn foreign_dial(&self, dial: ForeignDial) -> Option<PredecessorLog> {
        let cluster = dial.cluster.0;
        let node = dial.to.0;
        node.is_multiple_of(2).then(|| PredecessorLog { cluster, node, ..Default::default() })
    }
    fn link_up(&self, _peer: NodeId) {}
    fn link_down(&self, _peer: NodeId) {}
    fn peer_linked(&self, _peer: NodeId, _format: StoreFormat) {}
    fn dialed_by_member(&self, _cluster: ClusterId) {}
    fn packet(&self, _from: &str, _bytes: &[u8]) {}
    fn push_pull_request(&self, _from: &str, body: Bytes) -> Option<Bytes> {
        Some(body)
    }
    fn push_pull_reply(&self, _to: &str, _result: Result<Bytes, String>) {}
}
