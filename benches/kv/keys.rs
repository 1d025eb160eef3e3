//! Spreads calls over many keys, through etcd's API on both stores.
//!
//! `make bench-keys` runs it. Each round starts both stores with empty directories and gives each
//! [`ALL_KEYS`] keys. Then a closed loop in this process makes the calls: each response is followed
//! by the next request. All but the prefix reads choose among the first [`KEYS`] keys.

use std::cell::Cell;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

use ::mokv::prng::Prng;
use ::mokv::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use ::mokv::proto::etcdserverpb::request_op::Request;
use ::mokv::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use prost::Message;
use tokio::task::{JoinSet, LocalSet};

use crate::load::{Measurement, Shape};
use crate::ports::free_ports;
use crate::process::Process;
use crate::store::{self, Store};
use crate::table::{self, Row};
use crate::{Result, binary, etcd, http2, mokv};

const SHAPES: [Shape; 3] = [
    Shape { connections: 1, streams: 1 },
    Shape { connections: 50, streams: 1 },
    Shape { connections: 25, streams: 40 },
];
const KEYS: usize = 100_000;
const ALL_KEYS: usize = 1_000_000;
/// The keys with the same prefix: they differ in the last two digits.
const PREFIX_KEYS: usize = 100;
/// The bytes of a key and its value.
const PAYLOAD_BYTES: usize = 16 + 64;
/// The keys that are created together. The requests in flight must fit in an HTTP/2 window.
const BATCH: usize = 32;
/// The pause before memory is measured. Garbage is collected then, and a snapshot ends.
const REST: Duration = Duration::from_secs(10);
/// The transactions in flight while the keys are created.
const FILLERS: usize = 8;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";

#[derive(Clone, Copy, Debug)]
enum Workload {
    Put,
    /// The transaction with which Kubernetes changes an object.
    Update,
    Get,
    Prefix,
}

impl Workload {
    const ALL: [Workload; 4] = [Workload::Put, Workload::Update, Workload::Get, Workload::Prefix];

    fn name(self) -> &'static str {
        match self {
            Workload::Put => "put",
            Workload::Update => "put if unchanged",
            Workload::Get => "linearizable get",
            Workload::Prefix => "get of 100 keys",
        }
    }

    fn path(self) -> &'static str {
        match self {
            Workload::Put => PUT,
            Workload::Update => TXN,
            Workload::Get | Workload::Prefix => RANGE,
        }
    }
}

/// Measures both stores, and the memory that the keys need in each and in Redis.
pub(crate) fn run(data: &Path, rounds: usize, duration: Duration) -> Result<()> {
    println!("{ALL_KEYS} keys of 16 bytes with values of 64; {rounds} rounds, {duration:?} each");
    let mut rows: Vec<Row> = SHAPES
        .into_iter()
        .flat_map(|shape| Workload::ALL.map(|workload| Row::new(workload.name(), shape, false)))
        .collect();
    for round in 1..=rounds {
        let ours = measure(&mokv::start("mökv", &binary::mokv(), data, false)?, duration)?;
        let theirs = measure(&etcd::start(data, false)?, duration)?;
        for (row, (ours, theirs)) in rows.iter_mut().zip(ours.into_iter().zip(theirs)) {
            row.ours.push(ours);
            row.theirs.push(theirs);
        }
        println!("round {round} of {rounds} done");
    }
    match redis_memory(data) {
        Ok(bytes) => print_memory("redis", bytes),
        Err(error) => println!("redis: no figure (Debian package redis-server): {error}"),
    }
    table::print(&rows, "etcd");
    Ok(())
}

/// Fills a store, and measures each workload in each shape.
fn measure(store: &Store, duration: Duration) -> Result<Vec<Measurement>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let leader = store.leader_process()?;
        let before = store::memory_of(leader)?;
        fill(&store.leader).await?;
        tokio::time::sleep(REST).await;
        print_memory(store.name, store::memory_of(leader)? - before);
        let mut measured = Vec::new();
        for shape in SHAPES {
            for workload in Workload::ALL {
                measured.push(load(store, workload, shape, duration).await?);
            }
        }
        Ok(measured)
    })
}

fn print_memory(name: &str, bytes: usize) {
    let each = bytes / ALL_KEYS;
    let over = each.saturating_sub(PAYLOAD_BYTES);
    println!("{name}: {each} bytes of memory a key, {over} above the payload");
}

/// Creates all keys.
async fn fill(leader: &str) -> Result<()> {
    let mut batches = (0..ALL_KEYS).step_by(BATCH);
    let next = |_, _: Option<&[u8]>| {
        let first = batches.next()?;
        let keys = first..(first + BATCH).min(ALL_KEYS);
        let success = keys.map(|key| operation(Request::RequestPut(put(key)))).collect();
        Some(TxnRequest { success, ..TxnRequest::default() }.encode_to_vec())
    };
    http2::call(leader, TXN, FILLERS, next).await?;
    Ok(())
}

/// Makes calls of one kind for `duration`.
async fn load(
    store: &Store,
    workload: Workload,
    shape: Shape,
    duration: Duration,
) -> Result<Measurement> {
    let revisions = Rc::new(revisions(&store.leader).await?);
    let (servers, client) = (store.cpu()?, store::cpu_of("self", store::UTIME)?);
    let began = Instant::now();
    let mut connections = JoinSet::new();
    for connection in 0..shape.connections as usize {
        let streams = shape.streams as usize;
        let callers = connection * streams..(connection + 1) * streams;
        let callers = callers.map(|number| Caller::new(number, shape, &revisions)).collect();
        let leader = store.leader.clone();
        connections.spawn_local(call(leader, workload, callers, began + duration));
    }
    let calls = connections.join_all().await.into_iter().sum::<u64>();
    let elapsed = began.elapsed().as_secs_f64();
    let each = |now: Duration, before: Duration| (now - before).as_secs_f64() * 1e6 / calls as f64;
    Ok(Measurement {
        per_second: calls as f64 / elapsed,
        server_us: each(store.cpu()?, servers),
        client_us: each(store::cpu_of("self", store::UTIME)?, client),
    })
}

/// Makes the calls of a connection until `end`, and returns their number.
async fn call(leader: String, workload: Workload, mut callers: Vec<Caller>, end: Instant) -> u64 {
    let streams = callers.len();
    let next = |caller: usize, response: Option<&[u8]>| {
        let caller: &mut Caller = &mut callers[caller];
        if let Some(response) = response {
            caller.check(workload, response);
        }
        (Instant::now() < end).then(|| caller.request(workload))
    };
    let made = http2::call(&leader, workload.path(), streams, next).await;
    made.unwrap_or_else(|error| panic!("{error}"))
}

/// Reads the revisions of the keys that are updated.
async fn revisions(leader: &str) -> Result<Vec<Cell<i64>>> {
    let (key, range_end) = (name(0).into(), name(KEYS).into());
    let request = RangeRequest { key, range_end, keys_only: true, ..RangeRequest::default() };
    let mut revisions = Vec::new();
    let next = |_, response: Option<&[u8]>| {
        let Some(response) = response else { return Some(request.encode_to_vec()) };
        let response: RangeResponse = decode(response);
        revisions.extend(response.kvs.iter().map(|pair| Cell::new(pair.mod_revision)));
        None
    };
    http2::call(leader, RANGE, 1, next).await?;
    assert_eq!(revisions.len(), KEYS, "a store lacks keys");
    Ok(revisions)
}

/// Makes one call at a time.
struct Caller {
    number: usize,
    callers: usize,
    prng: Prng,
    /// The key of the last call.
    key: usize,
    /// The last revisions of the keys that are updated.
    revisions: Rc<Vec<Cell<i64>>>,
}

impl Caller {
    fn new(number: usize, shape: Shape, revisions: &Rc<Vec<Cell<i64>>>) -> Caller {
        let (callers, prng) = (shape.in_flight() as usize, Prng::new(number as u64));
        Caller { number, callers, prng, key: 0, revisions: revisions.clone() }
    }

    fn request(&mut self, workload: Workload) -> Vec<u8> {
        let mut below = |bound: usize| self.prng.below(bound as u64) as usize;
        self.key = match workload {
            Workload::Put | Workload::Get => below(KEYS),
            // No two callers update the same key.
            Workload::Update => below(KEYS / self.callers) * self.callers + self.number,
            Workload::Prefix => below(ALL_KEYS / PREFIX_KEYS) * PREFIX_KEYS,
        };
        let key = self.key;
        match workload {
            Workload::Put => put(key).encode_to_vec(),
            Workload::Update => update(key, self.revisions[key].get()).encode_to_vec(),
            Workload::Get => range(name(key)).encode_to_vec(),
            Workload::Prefix => {
                let range_end = name(key + PREFIX_KEYS).into();
                RangeRequest { range_end, ..range(name(key)) }.encode_to_vec()
            }
        }
    }

    fn check(&self, workload: Workload, response: &[u8]) {
        let keys = match workload {
            Workload::Put => 0,
            Workload::Update => {
                let response: TxnResponse = decode(response);
                assert!(response.succeeded, "another caller changed this key");
                let header = response.header.expect("a transaction has a revision");
                return self.revisions[self.key].set(header.revision);
            }
            Workload::Get => 1,
            Workload::Prefix => PREFIX_KEYS,
        };
        assert!(response.len() > keys * PAYLOAD_BYTES, "a response lacks keys");
    }
}

fn update(key: usize, revision: i64) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: name(key).into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        }],
        success: vec![operation(Request::RequestPut(put(key)))],
        failure: vec![operation(Request::RequestRange(range(name(key))))],
    }
}

pub(crate) fn name(key: usize) -> String {
    format!("{key:016}")
}

pub(crate) fn put(key: usize) -> PutRequest {
    PutRequest { key: name(key).into(), value: vec![b'v'; 64].into(), ..PutRequest::default() }
}

fn range(key: String) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

pub(crate) fn decode<M: Message + Default>(message: &[u8]) -> M {
    M::decode(message).expect("a store sends valid messages")
}

/// Returns the memory that Redis needs for the same keys.
fn redis_memory(data: &Path) -> Result<usize> {
    store::empty_directory(data)?;
    let port = free_ports(1)[0].to_string();
    let mut command = Command::new("redis-server");
    command.args(["--port", &port, "--save", "", "--appendonly", "no"]).current_dir(data);
    let redis = Process::spawn(&mut command, &data.join("redis.log"))?;
    let end = Instant::now() + Duration::from_secs(10);
    let mut socket = loop {
        match TcpStream::connect(format!("127.0.0.1:{port}")) {
            Ok(socket) => break socket,
            Err(error) if Instant::now() > end => return Err(error.into()),
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    };
    let before = store::memory_of(redis.id())?;
    let mut answers = BufReader::new(socket.try_clone()?).lines();
    for first in (0..ALL_KEYS).step_by(BATCH) {
        let keys = first..(first + BATCH).min(ALL_KEYS);
        let value = "v".repeat(64);
        let sets: String =
            keys.clone().map(|key| format!("SET {} {value}\r\n", name(key))).collect();
        socket.write_all(sets.as_bytes())?;
        for _ in keys {
            assert_eq!(answers.next().transpose()?.as_deref(), Some("+OK"), "redis refused a key");
        }
    }
    let memory = store::memory_of(redis.id())? - before;
    drop(redis);
    fs::remove_dir_all(data)?;
    Ok(memory)
}
