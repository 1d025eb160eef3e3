//! Tests that clients that flood a server do not hurt others.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_client::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use mokv_client::etcdserverpb::request_op::Request as OneOf;
use mokv_client::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::keys::write_all;

/// The time for which each flood lasts.
const FLOOD: Duration = Duration::from_secs(5);
/// The time limit for a write during a flood. The write queues behind the flooding connections,
/// which share the executor time that the replica does not use.
const WRITE_LIMIT: Duration = Duration::from_secs(4);
/// The number of keys that each list reads.
const KEYS: u64 = 20_000;
/// The number of keys that each large transaction compares.
const COMPARED_KEYS: u64 = 60_000;
/// The number of large transactions that are sent at once.
const LARGE_TXNS: usize = 200;
/// The number of lists that a client starts before it cancels them.
const LISTS: usize = 16;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PRIORITY: &[u8] = b"\0\0\x05\x02\0\0\0\0\x03\0\0\0\0\x10";
const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0mokvmokv";
const WINDOW_UPDATE: &[u8] = b"\0\0\x04\x08\0\0\0\0\0\0\0\0\x01";
/// `:method: POST`, `:scheme: http`, `:path: /api.KV/List`, `content-type: application/grpc`.
const LIST_HEADERS: &[u8] = b"\x83\x86\x04\x0c/api.KV/List\x0f\x10\x10application/grpc";
/// The maximum number of lines that a server may log during a flood.
const MAX_LOG_LINES: usize = 100;

#[tokio::test]
async fn no_number_of_large_transactions_causes_an_election() {
    let cluster = Cluster::start(3).await.with_long_timeouts();
    let client = Arc::new(cluster.client());
    write_all(&client, COMPARED_KEYS).await;
    let before = cluster.status(0).await.expect("it serves");
    // This compare covers all keys, which makes the transaction expensive.
    let compare = Compare {
        range_end: vec![0].into(),
        key: vec![0].into(),
        target: CompareTarget::Create.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::CreateRevision(i64::MAX)),
    };
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let put = RequestOp { request: Some(OneOf::RequestPut(put)) };
    let request = TxnRequest { compare: vec![compare], success: vec![put], failure: Vec::new() };
    let txns: Vec<_> = (0..LARGE_TXNS)
        .map(|_| {
            let client = Arc::clone(&client);
            let request = request.clone();
            tokio::spawn(async move { client.txn(request).await })
        })
        .collect();
    for txn in txns {
        let response = txn.await.expect("it does not panic").expect("it waits for its turn");
        assert!(response.succeeded);
    }
    let after = cluster.status(0).await.expect("it serves");
    assert_eq!((after.term, after.leader), (before.term, before.leader));
}

#[tokio::test]
async fn no_flood_of_a_client_causes_an_election_or_stalls_writes() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    write_all(&client, KEYS).await;
    for (name, connections, frame) in [
        ("cancelled lists", 8, None),
        ("priorities", 100, Some(PRIORITY)),
        ("settings", 100, Some(SETTINGS)),
        ("pings", 100, Some(PING)),
        ("window updates", 100, Some(WINDOW_UPDATE)),
    ] {
        let before = cluster.status(0).await.expect("it serves");
        let leader = cluster.leader().await;
        let log_lines = || cluster.nodes[leader].output().lines().count();
        let logged_before = log_lines();
        let flood = Flood::start(&cluster.nodes[leader].rpc_addr, connections, frame);
        let began = Instant::now();
        let mut longest = Duration::ZERO;
        let mut writes = 0;
        while began.elapsed() < FLOOD {
            let started = Instant::now();
            client.set("key", Bytes::from_static(b"value")).await.expect("a write during a flood");
            longest = longest.max(started.elapsed());
            writes += 1;
        }
        let bytes = flood.stop();
        let logged = log_lines() - logged_before;
        assert!(logged <= MAX_LOG_LINES, "{name}: the server logged {logged} lines");
        cluster.wait_until_ready().await;
        let after = cluster.status(0).await.expect("it serves");
        println!("{name}: {} MiB; {writes} writes, the longest took {longest:?}", bytes >> 20);
        assert_eq!(after.term, before.term, "{name} caused an election");
        assert!(longest < WRITE_LIMIT, "{name}: a write took {longest:?}");
    }
}

/// A thread that sends frames on many connections, as fast as the server reads them.
struct Flood {
    is_over: Arc<AtomicBool>,
    sender: JoinHandle<u64>,
}

impl Flood {
    /// Starts a flood that repeats `frame` on each connection. Without a frame, it starts and
    /// cancels lists.
    fn start(addr: &str, connections: usize, frame: Option<&'static [u8]>) -> Flood {
        let addr = addr.to_owned();
        let is_over = Arc::new(AtomicBool::new(false));
        let over = Arc::clone(&is_over);
        let sender = thread::spawn(move || {
            // Lower this thread's priority, so that the flood does not take CPU time from the
            // servers.
            rustix::process::setpriority_process(None, 19)
                .expect("a thread may lower its priority");
            let mut open: Vec<Connection> =
                (0..connections).map(|_| Connection::open(&addr, frame)).collect();
            let mut sent = 0;
            while !over.load(Ordering::Relaxed) {
                for connection in &mut open {
                    match connection.send_and_discard() {
                        Ok(bytes) => sent += bytes,
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        Err(_closed) => *connection = Connection::open(&addr, frame),
                    }
                }
            }
            sent
        });
        Flood { is_over, sender }
    }

    /// Returns the number of bytes that were sent.
    fn stop(self) -> u64 {
        self.is_over.store(true, Ordering::Relaxed);
        self.sender.join().expect("the flood does not fail")
    }
}

struct Connection {
    socket: TcpStream,
    frame: Option<&'static [u8]>,
    next_stream: u32,
    /// Bytes that the socket has not taken yet.
    unsent: Vec<u8>,
}

impl Connection {
    fn open(addr: &str, frame: Option<&'static [u8]>) -> Connection {
        let socket = TcpStream::connect(addr).expect("the port is open");
        socket.set_nonblocking(true).expect("a socket can be nonblocking");
        Connection { socket, frame, next_stream: 1, unsent: PREFACE.to_vec() }
    }

    /// Sends as much as the server accepts, and discards its responses.
    fn send_and_discard(&mut self) -> io::Result<u64> {
        let mut is_answered = false;
        while let Ok(1..) = self.socket.read(&mut [0; 64 << 10]) {
            is_answered = true;
        }
        if self.unsent.is_empty() {
            match self.frame {
                Some(frame) => self.unsent = frame.repeat(1000),
                None if is_answered => self.put_lists(),
                None => {}
            }
        }
        let sent = self.socket.write(&self.unsent)?;
        self.unsent.drain(..sent);
        Ok(sent as u64)
    }

    /// Queues frames that cancel the running lists and start new ones.
    fn put_lists(&mut self) {
        for stream in (1..self.next_stream).step_by(2).rev().take(LISTS) {
            put_frame(&mut self.unsent, 3, 0, stream, &[0, 0, 0, 8]);
        }
        for _ in 0..LISTS {
            put_frame(&mut self.unsent, 1, 4, self.next_stream, LIST_HEADERS);
            put_frame(&mut self.unsent, 0, 1, self.next_stream, &[0; 5]);
            self.next_stream += 2;
        }
    }
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let len = u8::try_from(payload.len()).expect("frames of this test are short");
    out.extend([0, 0, len, kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(payload);
}
