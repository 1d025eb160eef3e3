//! Tests that `mokv top` identifies the clients that cause load, among many clients and a million
//! keys.

use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use mokv_test_support::cli;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::grpc::{self, RawGrpcRequest, framed};
use mokv_test_support::keys::{key, write_all};
use mokv_test_support::wire::{GetRequest, SetRequest};
use prost::Message;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::interval;

const KEYS: u64 = 1_000_000;
const CLIENTS: u64 = 200;

async fn connect(addr: &str) -> h2::client::SendRequest<bytes::Bytes> {
    let socket = TcpStream::connect(addr).await.expect("the port is open");
    socket.set_nodelay(true).expect("it is TCP");
    let (sender, connection) = h2::client::handshake(socket).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);
    sender
}

/// Repeats a call at an interval, on its own connection.
async fn repeat(
    addr: String,
    agent: String,
    path: &str,
    pause_ms: u64,
    message: impl Fn(u64) -> Vec<u8>,
) {
    let sender = connect(&addr).await;
    let mut ticks = interval(Duration::from_millis(pause_ms));
    for number in 0.. {
        ticks.tick().await;
        let call = RawGrpcRequest {
            path,
            headers: &[("user-agent", &agent)],
            body: framed(&message(number)),
        };
        let response = grpc::exchange(sender.clone(), &addr, &call).await.expect("it answers");
        assert_eq!(response.status, Some(0), "{}", response.message);
    }
}

/// Watches the prefix `hot/`, and never reads the events.
async fn stall(addr: String) {
    let request = http::Request::post(format!("http://{addr}/etcdserverpb.Watch/Watch"));
    let request =
        request.header("content-type", "application/grpc").header("user-agent", "stalled");
    let mut sender = connect(&addr).await.ready().await.expect("the connection is open");
    let (_response, mut stream) =
        sender.send_request(request.body(()).expect("valid"), false).expect("open");
    let create =
        WatchCreateRequest { key: "hot/".into(), range_end: "hot0".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    stream.send_data(framed(&create.encode_to_vec()), false).expect("it is open");
    std::future::pending().await
}

#[tokio::test]
async fn top_names_a_lister_a_hot_writer_and_a_stalled_watcher_among_many_clients_and_keys() {
    let mut cluster = Cluster::empty().with_long_timeouts();
    cluster.settings = "shards: 4\n".to_owned();
    let cluster = cluster.grow(3).await;
    write_all(&cluster.client(), KEYS).await;
    let addr = |number: u64| cluster.nodes[number as usize % 3].rpc_addr.clone();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let get = move |number| {
            GetRequest { key: key((client * 4_999 + number * 7) % KEYS) }.encode_to_vec()
        };
        clients.spawn(repeat(addr(client), format!("ordinary-{client}"), "/api.KV/Get", 250, get));
    }
    let range = RangeRequest {
        key: "key-0000000".into(),
        range_end: "key-0000001".into(),
        ..Default::default()
    };
    let list = move |_| range.encode_to_vec();
    clients.spawn(repeat(addr(0), "lister".into(), "/etcdserverpb.KV/Range", 2_000, list));
    let set =
        |_| SetRequest { key: "hot/\x1b[2J".into(), value: vec![0; 1_000].into() }.encode_to_vec();
    clients.spawn(repeat(addr(1), "writer".into(), "/api.KV/Set", 10, set));
    clients.spawn(stall(addr(2)));

    let began = Instant::now();
    let first = addr(0);
    let (json, table) =
        tokio::join!(cli::at(&first, "top -o json --limit 3"), cli::at(&first, "top"));
    println!("after {:?}:\n{}", began.elapsed(), table.stdout);
    let top = json.ok().parse::<Value>().expect("it is JSON");
    let table = table.ok();
    let example = |table: &str, field: &str, text: &str| {
        let rows = top[table].as_array().expect("a table");
        let row = rows.iter().find(|row| row[field] == text || row["example"][field] == text);
        row.unwrap_or_else(|| panic!("no {text} among the {table} of {top:#}"))["example"].clone()
    };
    assert_eq!(example("clients", "agent", "lister")["key"], "key-0000000");
    assert_eq!(example("clients", "agent", "writer")["key"], "hot/\x1b[2J");
    assert_eq!(example("prefixes", "name", "key-0000000")["agent"], "lister");
    assert_eq!(example("keys", "name", "hot/\x1b[2J")["member"], "node-1");
    let watch = &top["watches"][0];
    assert_eq!([&watch["agent"], &watch["key"], &watch["member"]], ["stalled", "hot/", "node-2"]);
    assert!(watch["behind_revisions"].as_u64() > Some(0), "{watch}");
    for part in ["Range key-0000000*", r"Set hot/\x1b[2J", "\nhot/*"] {
        assert!(table.contains(part) && !table.contains('\x1b'), "no {part} in\n{table}");
    }
    assert!(clients.try_join_next().is_none(), "a client has failed");

    let mut gateway = TcpStream::connect(&first).await.expect("the port is open");
    gateway
        .write_all(b"POST /v3/mokv/top HTTP/1.0\r\nContent-Length: 2\r\n\r\n{}")
        .await
        .expect("it reads");
    let mut response = String::new();
    gateway.read_to_string(&mut response).await.expect("it answers");
    let body: Value =
        response.split_once("\r\n\r\n").and_then(|it| it.1.parse().ok()).expect(&response);
    assert!(body["total"]["calls"].as_f64() > Some(1.0), "{body}");

    let folders = cli::at(&first, "du --separator - -o plain").await.ok();
    let fields = Vec::from_iter(folders.lines().flat_map(|line| line.split('\t').skip(2)));
    assert_eq!(fields, ["1000000", "key-", "1", r"hot/\x1b[2J"]);
}
