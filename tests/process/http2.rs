//! Tests HTTP/2 flow control frame by frame, because particular clients and proxies depend on its
//! details.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use mokv::proto::api::{GetRequest, SetRequest};
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use mokv::proto::mokv::v1::{PipelineCall, PipelineRequest, pipeline_call};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::grpc::framed;
use mokv_test_support::memory::status_bytes;
use prost::Message;
use rustix::process::Signal;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
/// The payload of a client's RST_STREAM.
const CANCEL: [u8; 4] = [0, 0, 0, 8];

const DEFAULT_WINDOW_BYTES: i64 = 65_535;
const FRAME_BYTES: usize = 16 << 10;
/// The size of a request's first part: enough for the server to see that the request is large, and
/// less than any flow-control window.
const START_BYTES: usize = 4_000;
/// The setting INITIAL_WINDOW_SIZE = 0, with which a client accepts no response data.
const NO_WINDOW: &[u8] = b"\0\x04\0\0\0\0";
/// `:status: 204` in HPACK.
const NO_CONTENT: u8 = 0x89;

#[tokio::test]
async fn plain_uploads_get_their_window_without_a_change_of_the_settings() {
    let cluster = start(128).await;
    let mut client = Connection::open(&cluster, b"").acknowledged();

    for _ in 0..3 {
        let value = vec![7; 300_000];
        let id = client.put(value.len());
        client.send(id, &value[..START_BYTES], 0);
        client.until(|client| client.window(id) >= value.len() as i64);
        client.finish(id, &value[START_BYTES..]);
        assert_eq!(client.streams[&id].head, Some(NO_CONTENT));
    }

    // The initial window must never change: httpx fails if it shrinks, and Java's client hangs if
    // it grows.
    assert_eq!(client.first_windows, [DEFAULT_WINDOW_BYTES]);
}

#[tokio::test]
async fn a_rejected_upload_can_be_sent_to_its_end() {
    let cluster = start(128).await;
    let mut client = Connection::open(&cluster, b"").acknowledged();

    let value = vec![7; 20 << 20];
    let id = client.put(value.len());
    client.finish(id, &value);
    let body = String::from_utf8_lossy(&client.streams[&id].body);
    assert!(body.contains(r#""code":8"#), "{body}");
}

#[tokio::test]
async fn the_grpc_window_shrinks_once_and_no_frame_comes_between_two_calls() {
    let cluster = start(128).await;
    let mut client = Connection::open(&cluster, b"");

    // As nginx does, the client makes its first call before it acknowledges the settings.
    for value_bytes in [30_000, 100, 1_000_000, 1_000_000] {
        let id = client.call("/api.KV/Set");
        let request = set(value_bytes);
        let (start, rest) = request.split_at(request.len().min(START_BYTES) - 1);
        client.send(id, start, 0);
        client.ping();
        client.finish(id, rest);
        assert!(!client.streams[&id].body.is_empty(), "{value_bytes} bytes were refused");

        // The response to the first ping may precede other frames of the same event-loop iteration,
        // so ping twice.
        let frames = client.frames;
        client = client.acknowledged();
        client.ping();
        client.ping();
        assert_eq!(client.frames, frames + 2, "nginx would close the connection");
    }
    assert_eq!(client.first_windows, [DEFAULT_WINDOW_BYTES, 5_461]);
}

#[tokio::test]
async fn padding_does_not_use_up_a_window() {
    let cluster = start(128).await;
    let mut client = Connection::open(&cluster, b"").acknowledged();

    let id = client.call("/api.KV/Set");
    for part in set(100_000).chunks(100) {
        let padded = [&[255], part, &[0; 255]].concat();
        client.until(|client| client.window(id) >= padded.len() as i64);
        client.send(id, &padded, PADDED);
    }
    client.finish(id, b"");
    assert!(!client.streams[&id].body.is_empty());
}

#[tokio::test]
async fn data_after_a_reset_ends_no_connection_and_takes_none_of_its_window() {
    let mut cluster = start(128).await;
    let mut client = Connection::open(&cluster, b"").acknowledged();
    let request = set(100_000);

    // grpc-java resets a call at its deadline, and may then send more data for it. Pause the
    // server, so that these frames arrive just as the server ends the call itself.
    let id = client.call_with("/api.KV/Set", b"\0\x0cgrpc-timeout\x04300m");
    client.send(id, &request[..START_BYTES], 0);
    client.ping();
    cluster.signal(0, Signal::STOP);
    tokio::time::sleep(Duration::from_millis(400)).await;
    client.write(RST_STREAM, 0, id, &CANCEL);
    client.send(id, &request[START_BYTES..2 * START_BYTES], 0);
    cluster.signal(0, Signal::CONT);
    client.until(|client| client.streams[&id].is_reset);

    // Together, these frames are several times as large as the connection's window.
    for _ in 0..500 {
        let id = client.call("/api.KV/Set");
        client.write(RST_STREAM, 0, id, &CANCEL);
        client.send(id, &request[..FRAME_BYTES], 0);
    }
    let id = client.call("/api.KV/Set");
    client.finish(id, &request);
    assert!(!client.streams[&id].body.is_empty());
}

#[tokio::test]
async fn a_frozen_client_blocks_no_other_at_its_address() {
    let cluster = start(128).await;
    let mut other = Connection::open(&cluster, b"").acknowledged();

    // The frozen client's requests fill this IP address's half of the request budget, and of the
    // budget for waiting requests.
    let mut frozen = Connection::open(&cluster, b"").acknowledged();
    frozen.answers_pings = false;
    let request = set(500_000);
    for _ in 0..1000 {
        let id = frozen.call("/api.KV/Set");
        frozen.send(id, &request[..2 * START_BYTES], 0);
    }
    frozen.ping();

    // Without fair queueing among connections, these puts would wait until all requests of the
    // frozen client have timed out.
    let puts = [4_000, 4_000, 1_000_000, 1_000_000].map(|it| (other.call("/api.KV/Set"), set(it)));
    for (id, request) in &puts {
        other.send(*id, &request[..START_BYTES], 0);
    }
    for (id, request) in &puts {
        other.finish(*id, &request[START_BYTES..]);
        assert!(!other.streams[id].body.is_empty(), "{} bytes were refused", request.len());
    }
    frozen.ping();
    let open = frozen.streams.values().filter(|stream| !stream.has_ended).count();
    assert!(open > 500, "only {open} requests of the frozen client are left");
}

#[tokio::test]
async fn a_burst_that_blocks_its_proxy_borrows_memory() {
    assert_eq!(burst_behind_proxy(&start(256).await, 30), 30);
}

#[tokio::test]
async fn a_proxy_that_stops_at_each_waiting_request_stalls_once() {
    let cluster = start(256).await;
    let mut proxy = Connection::open(&cluster, b"").acknowledged();

    // Like HAProxy, this proxy forwards nothing more until the server has granted a window to its
    // latest request.
    let request = set(1_000_000);
    let mut ids = Vec::new();
    for _ in 0..30 {
        let id = proxy.call("/api.KV/Set");
        proxy.send(id, &request[..START_BYTES], 0);
        proxy.until(|proxy| proxy.streams[&id].credit_bytes > 0);
        ids.push(id);
    }
    assert_eq!(proxy.pings, 2, "two pings prove a stall");

    for id in ids {
        proxy.finish(id, &request[START_BYTES..]);
        assert!(!proxy.streams[&id].body.is_empty(), "a put was refused");
    }
}

#[tokio::test]
async fn a_burst_that_blocks_its_proxy_is_rejected_beyond_the_free_memory() {
    let cluster = start(256).await;
    let succeeded = burst_behind_proxy(&cluster, 500);
    assert!((30..=128 + 8).contains(&succeeded), "{succeeded} puts succeeded");
    assert_fits(&cluster, 256);
}

#[tokio::test]
async fn a_client_that_ignores_its_windows_stays_within_the_budgets() {
    let cluster = start(128).await;

    // No request is ever completed, so each request that is not rejected keeps its memory.
    let mut client = Connection::open(&cluster, b"").acknowledged();
    client.answers_pings = false;
    let request = set(1_000_000);
    for _ in 0..300 {
        let id = client.call("/api.KV/Set");
        client.send(id, &request[..request.len() - 1], 0);
    }
    client.ping();
    let rejected = client.streams.values().filter(|stream| stream.has_ended).count();
    assert!(rejected > 250, "{rejected} were refused");
    drop(client);

    // The client grants no window, so the server cannot send its responses, and must stop reading
    // further messages.
    let create = WatchCreateRequest { key: vec![b'k'; 4_000].into(), ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let get = pipeline_call::Request::Get(GetRequest { key: "k".repeat(100), stale: true });
    let call = PipelineCall { id: 1, timeout_ms: 0, request: Some(get) };
    let [few, many] = [10, 1000].map(|calls| PipelineRequest { calls: vec![call.clone(); calls] });
    for (path, message) in [
        ("/etcdserverpb.Watch/Watch", watch.encode_to_vec()),
        ("/mokv.v1.Pipeline/Run", few.encode_to_vec()),
        ("/mokv.v1.Pipeline/Run", many.encode_to_vec()),
    ] {
        let mut client = Connection::open(&cluster, NO_WINDOW).acknowledged();
        let id = client.call(path);
        let mebibyte = framed(&message).repeat((1 << 20) / message.len());
        for _ in 0..200 {
            client.send(id, &mebibyte, 0);
        }
        client.ping();
    }

    assert_fits(&cluster, 128);
    cluster.client().set("k", vec![7; 1 << 20]).await.expect("the budgets are free again");
}

async fn start(memory_mib: u64) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.settings = format!("max-memory-bytes: {memory_mib}MiB\n");
    cluster.grow(1).await.with_long_timeouts()
}

/// Checks that the member's peak memory fits in a container of the size that the manual recommends.
fn assert_fits(cluster: &Cluster, memory_mib: u64) {
    let peak_mib = status_bytes(cluster.nodes[0].id(), "VmHWM:") >> 20;
    println!("the peak is {peak_mib} MiB with a limit of {memory_mib}");
    assert!(3 * peak_mib <= 4 * memory_mib);
}

fn set(value_bytes: usize) -> Bytes {
    framed(&SetRequest { key: "k".into(), value: vec![7; value_bytes].into() }.encode_to_vec())
}

/// Sends puts of 1 MB like a proxy with a full buffer: no put continues until the server has
/// granted a window to each put or rejected it. Returns the number of puts that succeed.
fn burst_behind_proxy(cluster: &Cluster, puts: usize) -> usize {
    let mut proxy = Connection::open(cluster, b"").acknowledged();
    let request = set(1_000_000);
    let ids: Vec<_> = (0..puts).map(|_| proxy.call("/api.KV/Set")).collect();
    for &id in &ids {
        proxy.send(id, &request[..START_BYTES], 0);
    }

    let is_unblocked = |stream: &Stream| stream.has_ended || stream.credit_bytes > 0;
    proxy.until(|proxy| proxy.streams.values().all(is_unblocked));
    for &id in &ids {
        proxy.send(id, &request[START_BYTES..], END_STREAM);
    }

    proxy.until(|proxy| proxy.streams.values().all(|stream| stream.has_ended));
    proxy.streams.values().filter(|stream| !stream.body.is_empty()).count()
}

/// A raw HTTP/2 client, which reads frames only while it waits for a condition.
struct Connection {
    socket: TcpStream,
    window_bytes: i64,
    /// The initial stream window from each SETTINGS frame of the server.
    first_windows: Vec<i64>,
    streams: BTreeMap<u32, Stream>,
    /// The number of frames that the server has sent.
    frames: usize,
    /// The number of the server's pings that this client has acknowledged.
    pings: usize,
    is_acknowledged: bool,
    is_pinging: bool,
    answers_pings: bool,
}

#[derive(Default)]
struct Stream {
    /// The bytes that the server has granted, minus the bytes sent.
    credit_bytes: i64,
    /// The first byte of the response's header fields.
    head: Option<u8>,
    body: Vec<u8>,
    has_ended: bool,
    is_reset: bool,
}

impl Connection {
    /// Connects with these settings, and waits until the server has acknowledged them.
    fn open(cluster: &Cluster, settings: &[u8]) -> Connection {
        let mut socket = TcpStream::connect(&cluster.nodes[0].rpc_addr).expect("the port is open");
        socket.set_nodelay(true).expect("it is TCP");
        socket.set_read_timeout(Some(READY_LIMIT)).expect("the timeout is not zero");
        socket.set_write_timeout(Some(READY_LIMIT)).expect("the timeout is not zero");
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("the server reads");

        let mut connection = Connection {
            socket,
            window_bytes: DEFAULT_WINDOW_BYTES,
            first_windows: Vec::new(),
            streams: BTreeMap::new(),
            frames: 0,
            pings: 0,
            is_acknowledged: false,
            is_pinging: false,
            answers_pings: true,
        };
        connection.write(SETTINGS, 0, 0, settings);
        connection.ping();
        connection
    }

    /// Acknowledges the server's first SETTINGS frame, and from now on every later one.
    fn acknowledged(mut self) -> Connection {
        if !std::mem::replace(&mut self.is_acknowledged, true) {
            self.write(SETTINGS, ACK, 0, b"");
        }
        self
    }

    /// Starts a gRPC call, and returns its stream id.
    fn call(&mut self, path: &str) -> u32 {
        self.call_with(path, b"")
    }

    /// Starts a gRPC call with the extra HPACK-encoded header `fields`, and returns its stream id.
    fn call_with(&mut self, path: &str, fields: &[u8]) -> u32 {
        let path = [&[path.len() as u8], path.as_bytes()].concat();
        self.begin(&[b"\x83\x86\x04", &path[..], b"\x0f\x10\x10application/grpc", fields].concat())
    }

    /// Begins a `PUT /kv/k` with a `Content-Length`.
    fn put(&mut self, value_bytes: usize) -> u32 {
        let length = value_bytes.to_string();
        let length = [&[length.len() as u8], length.as_bytes()].concat();
        self.begin(&[b"\x02\x03PUT\x86\x04\x05/kv/k\x0f\x0d", &length[..]].concat())
    }

    fn begin(&mut self, fields: &[u8]) -> u32 {
        let id = 2 * self.streams.len() as u32 + 1;
        self.streams.insert(id, Stream::default());
        self.write(HEADERS, END_HEADERS, id, fields);
        id
    }

    fn window(&self, id: u32) -> i64 {
        self.first_windows.last().expect("the server has sent one") + self.streams[&id].credit_bytes
    }

    /// Sends `bytes` regardless of the stream's window, unless the server resets the stream. The
    /// last frame has `flags`.
    fn send(&mut self, id: u32, mut bytes: &[u8], flags: u8) {
        while !self.streams[&id].is_reset {
            let (frame, rest) = bytes.split_at(bytes.len().min(FRAME_BYTES));
            self.until(|connection| connection.window_bytes >= frame.len() as i64);
            self.window_bytes -= frame.len() as i64;
            self.streams.get_mut(&id).expect("it is open").credit_bytes -= frame.len() as i64;
            self.write(DATA, if rest.is_empty() { flags } else { 0 }, id, frame);

            if rest.is_empty() {
                return;
            }
            bytes = rest;
        }
    }

    /// Sends the rest of a request within the stream's window, and waits for the response.
    fn finish(&mut self, id: u32, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            self.until(|connection| connection.window(id) > 0);
            assert!(!self.streams[&id].is_reset, "{} bytes are unsent", bytes.len());
            let (part, rest) = bytes.split_at(bytes.len().min(self.window(id) as usize));
            self.send(id, part, 0);
            bytes = rest;
        }
        self.send(id, b"", END_STREAM);
        self.until(|connection| connection.streams[&id].has_ended);
    }

    /// Waits until the server has read all that was sent.
    fn ping(&mut self) {
        self.write(PING, 0, 0, b"mokvmokv");
        self.is_pinging = true;
        self.until(|connection| !connection.is_pinging);
    }

    fn until(&mut self, condition: impl Fn(&Connection) -> bool) {
        while !condition(self) {
            self.receive();
        }
    }

    fn write(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        let len = (payload.len() as u32).to_be_bytes();
        let frame = [&len[1..], &[kind, flags], &id.to_be_bytes(), payload].concat();
        self.socket.write_all(&frame).expect("the server reads");
    }

    fn receive(&mut self) {
        let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
        let mut head = [0; 9];
        self.socket.read_exact(&mut head).expect("the server sends the awaited frame");
        let mut payload = vec![0; number(&head[..3]) as usize];
        self.socket.read_exact(&mut payload).expect("the frame is whole");
        self.frames += 1;

        let kind = head[3];
        let flags = head[4];
        match (kind, self.streams.get_mut(&number(&head[5..]))) {
            (GOAWAY, _) => panic!("the server closes the connection: {payload:?}"),
            (PING, _) if flags == ACK => self.is_pinging = false,
            (PING, _) if self.answers_pings => {
                self.pings += 1;
                self.write(PING, ACK, 0, &payload);
            }
            (SETTINGS, _) if flags != ACK => {
                let window = payload.chunks(6).find(|setting| setting.starts_with(&[0, 4]));
                self.first_windows.extend(window.map(|setting| i64::from(number(&setting[2..]))));
                if self.is_acknowledged {
                    self.write(SETTINGS, ACK, 0, b"");
                }
            }
            (WINDOW_UPDATE, None) => self.window_bytes += i64::from(number(&payload)),
            (WINDOW_UPDATE, Some(stream)) => stream.credit_bytes += i64::from(number(&payload)),
            (HEADERS, Some(stream)) => {
                stream.head.get_or_insert(payload[0]);
                stream.has_ended |= flags & END_STREAM != 0;
            }
            (DATA, Some(stream)) => {
                stream.body.extend(payload);
                stream.has_ended |= flags & END_STREAM != 0;
            }
            (RST_STREAM, Some(stream)) => {
                stream.has_ended = true;
                stream.is_reset = true;
            }
            _ => {}
        }
    }
}
