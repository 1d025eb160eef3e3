//! Tests that a client which takes all the connections and memory that it can get does not hurt
//! other clients.

use bytes::Bytes;
use http::Request;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::grpc::framed;
use mokv_test_support::memory::resident_bytes;
use mokv_test_support::{skip, wire};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpSocket;

/// The connections that one client tries to hold, more than a server accepts.
const HELD_CONNECTIONS: u64 = 4200;
/// The maximum server memory that one client may occupy: half of the budgets for requests and
/// responses, plus buffers.
const MAX_HELD_BYTES: u64 = 600 << 20;

#[tokio::test]
async fn a_greedy_client_leaves_capacity_for_others() {
    skip::unless!(skip::open_files(2 * HELD_CONNECTIONS));
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("up to the maximum");
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let large = Bytes::from(vec![0; 1 << 20]);
    for i in 0..50 {
        client.set(format!("large/{i}"), large.clone()).await.expect("a write");
    }
    let addr = cluster.nodes[0].rpc_addr.clone();
    let pid = cluster.nodes[0].id();
    let before = resident_bytes(pid);
    let half = framed(&large).split_to(1 << 19);
    let mut held = Vec::new();
    for (name, connections, path, body, is_whole) in [
        ("requests", 30, "/api.KV/Set", half, false),
        ("lists", 20, "/api.KV/List", framed(b""), true),
        ("connections", HELD_CONNECTIONS, "", Bytes::new(), false),
    ] {
        for _ in 0..connections {
            held.push(hold(&addr, path, &body, is_whole).await);
        }
        let items = wire::list(&addr).await.expect("a list of another client");
        assert_eq!(items.len(), 50);
        client.set("large/0", large.clone()).await.expect("a write of another client");
        let grown = resident_bytes(pid).saturating_sub(before);
        println!("{name}: {} MiB more", grown >> 20);
        assert!(grown < MAX_HELD_BYTES, "{name}: the server needs {grown} bytes more");
    }
}

/// Connects from an IP address that the test's other clients do not use, and starts 16 calls of
/// `path`, or none if `path` is empty. The calls stay open until the returned value is dropped.
async fn hold(addr: &str, path: &str, body: &Bytes, is_whole: bool) -> impl Sized + use<> {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 2], 0).into()).expect("a loopback address");
    let socket = socket.connect(addr.parse().expect("an address")).await.expect("the port is open");
    let handshake = h2::client::handshake(socket).await;
    let (mut sender, connection) = handshake.expect("the server does not answer yet");
    let driver = tokio::spawn(connection);
    let mut calls = Vec::new();
    for _ in 0..if path.is_empty() { 0 } else { 16 } {
        let request = Request::post(format!("http://{addr}{path}"));
        let request = request.header("content-type", "application/grpc").body(());
        let request = request.expect("the headers are well formed");
        // The server may close the connection because of its limits.
        let Ok(ready) = sender.ready().await else { break };
        sender = ready;
        let Ok((response, mut stream)) = sender.send_request(request, false) else { break };
        let _ = stream.send_data(body.clone(), is_whole);
        calls.push((response, stream));
    }
    (driver, calls)
}
