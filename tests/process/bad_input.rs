//! Tests that servers survive garbage, half-open connections and calls over the limits.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::grpc::{self, RawGrpcRequest, RawGrpcResponse};
use mokv_test_support::memory::status_bytes;
use mokv_test_support::scrape::http_get;
use mokv_test_support::wire::{self, GetRequest, SetRequest};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const MAX_KEY_BYTES: usize = 4 << 10;
const MAX_VALUE_BYTES: usize = 1 << 20;
/// The time limit for the server to close a connection that sent garbage and ended.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);
/// The number of concurrent half-open connections to each port.
const HALF_OPEN: usize = 100;

/// The number of concurrent scrapers that do not read.
const SCRAPERS: usize = 300;

const OK: u32 = 0;
const INVALID_ARGUMENT: u32 = 3;
const NOT_FOUND: u32 = 5;
const RESOURCE_EXHAUSTED: u32 = 8;
const UNIMPLEMENTED: u32 = 12;

#[tokio::test]
async fn servers_survive_garbage_on_every_port() {
    let cluster = Cluster::start(3).await;
    for node in &cluster.nodes {
        for garbage in garbage() {
            send_tcp(&node.rpc_addr, &garbage).await;
            send_tcp(&node.gossip_addr, &garbage).await;
            let mut socket = TcpStream::connect(&node.metrics_addr).await.expect("it is open");
            let _ = socket.write_all(&garbage).await;
        }
        let socket = UdpSocket::bind("127.0.0.1:0").expect("loopback has a free port");
        for garbage in garbage() {
            let packet = &garbage[..garbage.len().min(1400)];
            socket.send_to(packet, &node.gossip_addr).expect("a packet can be sent");
        }
    }
    assert_still_serves(cluster).await;
}

#[tokio::test]
async fn servers_survive_half_open_connections_on_every_port() {
    let cluster = Cluster::start(3).await;
    let mut open = Vec::new();
    for node in &cluster.nodes {
        for addr in [&node.rpc_addr, &node.gossip_addr, &node.metrics_addr] {
            for _ in 0..HALF_OPEN {
                open.push(TcpStream::connect(addr).await.expect("the port is open"));
            }
        }
    }
    assert_still_serves(cluster).await;
    drop(open);
}

#[tokio::test]
async fn a_scrape_that_announces_gigabytes_costs_no_memory() {
    let cluster = Cluster::start(1).await;
    let head = b"POST /metrics HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999\r\n\r\n";
    let node = &cluster.nodes[0];
    let peaks = || ["VmHWM:", "VmPeak:"].map(|field| status_bytes(node.id(), field));
    let before = peaks();
    send_tcp(&node.metrics_addr, &[&head[..], &vec![b'x'; 128 << 20]].concat()).await;
    let after = peaks();
    let is_level = after[0] < before[0] + (64 << 20) && after[1] < before[1] + (1 << 30);
    assert!(is_level, "resident and mapped bytes grew from {before:?} to {after:?}");
    assert_still_serves(cluster).await;
}

#[tokio::test]
async fn scrapers_that_do_not_read_are_bounded_and_delay_no_other() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let count = |what| fs::read_dir(format!("/proc/{}/{what}", node.id())).unwrap().count();
    let threads = count("task");
    let files = count("fd");
    let mut open = Vec::new();
    for _ in 0..SCRAPERS {
        let mut socket = TcpStream::connect(&node.metrics_addr).await.expect("the port is open");
        // The responses exceed the sockets' buffers. The server may close the connection early.
        let _ = socket.write_all(&b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n".repeat(1000)).await;
        open.push(socket);
    }
    http_get(&node.metrics_addr, "/metrics").await;
    assert!(count("task") <= threads + 1, "{} threads, {threads} before", count("task"));
    assert!(count("fd") < files + SCRAPERS / 2, "{} files, {files} before", count("fd"));
    assert_still_serves(cluster).await;
}

#[tokio::test]
async fn calls_over_the_limits_are_rejected_and_those_at_the_limits_are_not() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let set = async |key: String, value_bytes: usize| {
        let message = SetRequest { key, value: vec![b'v'; value_bytes].into() };
        wire::call(addr, "/api.KV/Set", &message).await.expect("the server answers")
    };
    assert_rejected(&set(String::new(), 1).await, INVALID_ARGUMENT, "key");
    assert_rejected(&set("k".repeat(MAX_KEY_BYTES + 1), 1).await, INVALID_ARGUMENT, "4096");
    assert_rejected(&set("k".to_owned(), MAX_VALUE_BYTES + 1).await, INVALID_ARGUMENT, "1048576");
    assert_rejected(&set("k".to_owned(), 16 << 20).await, RESOURCE_EXHAUSTED, "");
    let whole = set("k".repeat(MAX_KEY_BYTES), MAX_VALUE_BYTES).await;
    assert_eq!(whole.status, Some(OK), "{}", whole.message);
    assert_still_serves(cluster).await;
}

#[tokio::test]
async fn a_message_that_announces_gigabytes_is_rejected_before_it_arrives() {
    let cluster = Cluster::start(1).await;
    let mut body = BytesMut::new();
    body.put_u8(0);
    body.put_u32(u32::MAX);
    body.put_slice(b"and then little");
    let response = call(&cluster, "/api.KV/Set", &[], body.freeze()).await;
    assert_rejected(&response, RESOURCE_EXHAUSTED, "");
    assert_still_serves(cluster).await;
}

#[tokio::test]
async fn an_encoding_that_is_not_supported_is_named() {
    let cluster = Cluster::start(1).await;
    let mut body = BytesMut::from(&grpc::framed(b"not really snappy")[..]);
    body[0] = 1;
    let headers = &[("grpc-encoding", "snappy")];
    let response = call(&cluster, "/api.KV/Set", headers, body.freeze()).await;
    assert_rejected(&response, UNIMPLEMENTED, "snappy");
    assert_still_serves(cluster).await;
}

#[tokio::test]
async fn unknown_methods_and_malformed_messages_are_rejected() {
    let cluster = Cluster::start(1).await;
    let get = grpc::framed(&GetRequest { key: "missing".to_owned() }.encode_to_vec());
    assert_rejected(&call(&cluster, "/api.KV/Get", &[], get.clone()).await, NOT_FOUND, "");
    assert_rejected(&call(&cluster, "/api.KV/Rename", &[], get.clone()).await, UNIMPLEMENTED, "");
    assert_rejected(&call(&cluster, "/api.Nothing/Get", &[], get.clone()).await, UNIMPLEMENTED, "");
    let garbage = grpc::framed(&[0x0a, 0xff, 0xff, 0xff, 0xff]);
    assert_rejected(&call(&cluster, "/api.KV/Get", &[], garbage).await, INVALID_ARGUMENT, "");
    for body in [Bytes::new(), get.slice(..3), [get.clone(), get].concat().into()] {
        let response = call(&cluster, "/api.KV/Get", &[], body).await;
        assert!(response.status.is_some_and(|status| status != OK), "{response:?}");
    }
    assert_still_serves(cluster).await;
}

/// Checks that the members run without a panic, and serve writes and metrics.
async fn assert_still_serves(mut cluster: Cluster) {
    cluster.wait_until_ready().await;
    for number in cluster.running() {
        assert!(cluster.is_running(number), "node-{number} ended");
        assert!(!cluster.nodes[number].output().contains("panicked"));
        let addr = &cluster.nodes[number].rpc_addr;
        let set = SetRequest { key: "still".to_owned(), value: "here".into() };
        let response = wire::call(addr, "/api.KV/Set", &set).await.expect("it answers");
        assert_eq!(response.status, Some(OK), "{}", response.message);
        let metrics = http_get(&cluster.nodes[number].metrics_addr, "/metrics").await;
        assert!(metrics.contains("mokv_build_info"), "{metrics}");
    }
}

async fn call(
    cluster: &Cluster,
    path: &str,
    headers: &[(&'static str, &str)],
    body: Bytes,
) -> RawGrpcResponse {
    let addr = &cluster.nodes[0].rpc_addr;
    grpc::call(addr, &RawGrpcRequest { path, headers, body }).await.expect("the server answers")
}

fn assert_rejected(response: &RawGrpcResponse, status: u32, says: &str) {
    assert_eq!(response.status, Some(status), "{}", response.message);
    assert!(!response.message.is_empty(), "a refusal says why");
    assert!(response.message.contains(says), "`{says}` is not in: {}", response.message);
}

/// Returns invalid inputs: the first bytes of other protocols, truncated HTTP/2, and random bytes.
fn garbage() -> Vec<Vec<u8>> {
    let mut prng = mokv::prng::Prng::new(1);
    let noise = (0..8 << 10).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
    let mut preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    preface.extend([0xff; 64]);
    vec![
        b"\x01".to_vec(),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
        vec![0; 4096],
        vec![0xff; 4096],
        preface,
        noise,
    ]
}

/// Sends `bytes`, shuts down the write side, and waits until the server closes the connection.
async fn send_tcp(addr: &str, bytes: &[u8]) {
    let mut socket = TcpStream::connect(addr).await.expect("the port is open");
    let closed = timeout(CLOSE_LIMIT, async {
        // Each call may fail, because the server may close the connection at any byte.
        let _ = socket.write_all(bytes).await;
        let _ = socket.shutdown().await;
        let _ = socket.read_to_end(&mut Vec::new()).await;
    });
    let start = &bytes[..bytes.len().min(16)];
    closed.await.unwrap_or_else(|_| panic!("{addr} keeps a connection that sent {start:x?}..."));
}
