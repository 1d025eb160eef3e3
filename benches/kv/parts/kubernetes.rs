//! Finds the largest Kubernetes cluster whose traffic a store keeps up with.
//!
//! Each of N nodes has a lease object that is updated every 10 s, and a pod that is updated every
//! 100 s. Three API servers, one at each member, share these writes. Each API server caches both
//! kinds of objects through a watch, and lists them in pages once a minute. One of them compacts
//! once a minute.
//!
//! As in Kubernetes 1.38, the watches request no previous values, and gets are served from the
//! cache. Such a get learns the store's revision by reading a missing key, and waits until the
//! watch has reached that revision. A watch of one kind sees no changes of other kinds, so the API
//! server requests progress notifications.
//!
//! A number of nodes passes if the p99 write latency stays below 100 ms for three minutes, no event
//! or get is delayed by a second, and the store retains the last minute of history. No real API
//! servers are involved, so the result does not show their limits.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{
    CompactionRequest, RangeRequest, RangeResponse, TxnResponse, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse,
};
use prost::Message;
use tokio::time::{sleep_until, timeout_at};

use super::{BenchPart, BenchSession, ETCD};
use crate::Result;
use crate::http2::{self, BenchEndpoint, GrpcConnection, GrpcStream};
use crate::keys::{self, COMPACT, RANGE, TXN};
use crate::load::{self, quantile_ms};
use crate::report::{cell, number};
use crate::store::TlsMode;
use crate::watchers::WATCH;

pub(super) const PART: BenchPart =
    BenchPart { name: "kubernetes", rows: || vec!["kubernetes".into()], run };

const KINDS: [ObjectKind; 2] = [
    ObjectKind { prefix: "/registry/leases/kube-node-lease", value_bytes: 500, period_s: 10.0 },
    ObjectKind { prefix: "/registry/pods/default", value_bytes: 4096, period_s: 100.0 },
];
const API_SERVERS: usize = 3;
const PAGE_KEYS: i64 = 500;
const MINUTE: Duration = Duration::from_mins(1);
const PROBE: Duration = Duration::from_secs(20);
const CONFIRMATION: Duration = Duration::from_mins(3);
const MAX_P99_MS: f64 = 100.0;
const MAX_LAG: Duration = Duration::from_secs(1);
/// The pause between two gets of one kind at one API server.
const GET_INTERVAL: Duration = Duration::from_millis(50);
/// The time after which Kubernetes repeats a progress request.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of writes in flight on a connection.
const MAX_BACKLOG: usize = 1000;
/// The ratio between the cluster sizes of two consecutive trials. The search ends at the first size
/// that passes while the next larger one fails.
const STEP: f64 = 1.2;
/// The memory limit: three quarters of 6 GiB, which a container of that size would give.
const MEMORY: &str = "--max-memory-bytes=4608MiB";

#[derive(Clone, Copy)]
struct ObjectKind {
    prefix: &'static str,
    value_bytes: usize,
    period_s: f64,
}

/// The objects of one kind during one trial.
struct ObjectSet {
    kind: ObjectKind,
    revisions: Vec<Cell<i64>>,
    /// The revision at which the last object was created.
    created: i64,
    began: Instant,
    duration: Duration,
    /// The latencies of the gets, of all kinds.
    gets: Rc<RefCell<Vec<Duration>>>,
}

/// A get that waits until the watch of its API server has reached `revision`.
struct CachedGet {
    began: Instant,
    revision: i64,
    /// The time at which to send the next progress request.
    next_request_at: Instant,
}

type TrafficTask = Pin<Box<dyn Future<Output = Result<Vec<Duration>>>>>;

fn run(bench: &mut BenchSession<'_>, _: &[String]) -> Result<()> {
    for name in bench.measured() {
        let first =
            bench.options.keys.map_or(130_000, usize::from) / if name == ETCD { 8 } else { 1 };
        let nodes = |step: i32| (first as f64 * STEP.powi(step) / 100.0).round() as usize * 100;

        // Search with short trials, upwards or downwards from the first size.
        let mut step = 0;
        if probe(bench, name, nodes(step), PROBE)? {
            while probe(bench, name, nodes(step + 1), PROBE)? {
                step += 1;
            }
        } else {
            step -= 1;
            while !probe(bench, name, nodes(step), PROBE)? {
                step -= 1;
            }
        }
        // Confirm the size with a long trial, and step down until one passes.
        while !probe(bench, name, nodes(step), CONFIRMATION)? {
            step -= 1;
        }
        bench.report.record(PART.name, name, &[("nodes", nodes(step) as f64)]);
    }

    let nodes = bench.medians(PART.name, "nodes");
    let ratios = [nodes[0] / nodes[1], nodes[0] / nodes[2]];
    let line = vec!["nodes".into(), cell(nodes), cell(ratios)];
    let header = format!("largest cluster | {} | ratio", bench.legend());
    bench.report.table("The traffic of Kubernetes:", &header, &[line]);
    Ok(())
}

/// Runs one trial on new servers, and returns whether they keep up with `nodes` nodes.
fn probe(
    bench: &BenchSession<'_>,
    name: &'static str,
    nodes: usize,
    duration: Duration,
) -> Result<bool> {
    if nodes == 0 {
        return Err(format!("{name} keeps up with no cluster").into());
    }

    let store = bench.start(name, &[MEMORY], TlsMode::Off)?;
    let create = |kind: ObjectKind| load::block_on(duration, kind.create(&store.leader, nodes));
    let revisions = KINDS.into_iter().map(create).collect::<Result<Vec<_>>>()?;
    store.settle()?;

    let began = Instant::now();
    let endpoints = store.endpoints()?;
    let cpu = store.cpu()?;
    let mut tasks: Vec<TrafficTask> =
        vec![Box::pin(compact(endpoints[0].clone(), began, duration))];
    let gets = Rc::<RefCell<_>>::default();
    for (kind, revisions) in KINDS.into_iter().zip(revisions) {
        let created = revisions.iter().map(Cell::get).max().unwrap_or(0);
        let objects = Rc::new(ObjectSet {
            kind,
            revisions,
            created,
            began,
            duration,
            gets: Rc::clone(&gets),
        });
        for (number, member) in endpoints.iter().enumerate() {
            tasks.push(Box::pin(objects.clone().write(member.clone(), number)));
            tasks.push(Box::pin(objects.clone().watch(member.clone())));
            tasks.push(Box::pin(objects.clone().list(member.clone(), number)));
        }
    }

    let times = load::block_on(duration, load::join(tasks.into_iter()));
    let p99_ms = times.map(|times| quantile_ms(&mut times.concat(), 0.99));
    let cores = (store.cpu()? - cpu).div_duration_f64(began.elapsed());
    let result = p99_ms.as_ref().map_or_else(ToString::to_string, |ms| {
        let [median, p99] =
            [0.5, 0.99].map(|share| number(quantile_ms(&mut gets.borrow_mut(), share)));
        format!("p99 of writes {} ms; gets {median} ms, p99 {p99} ms", number(*ms))
    });
    eprintln!("  {name}, {nodes} nodes for {duration:?}: {result}; {cores:.2} cores");
    Ok(p99_ms.is_ok_and(|ms| ms < MAX_P99_MS))
}

impl ObjectKind {
    fn range(self) -> (Bytes, Bytes) {
        (format!("{}/", self.prefix).into(), format!("{}0", self.prefix).into())
    }

    /// Returns the transaction with which Kubernetes updates an object. The value begins with the
    /// planned time of the write, so that watchers can measure their lag.
    fn update(self, node: usize, revision: i64, planned: Duration) -> Vec<u8> {
        let mut value = (planned.as_micros() as u64).to_be_bytes().to_vec();
        value.resize(self.value_bytes, b'v');
        keys::update(format!("{}/node-{node:07}", self.prefix).into(), value.into(), revision)
            .encode_to_vec()
    }

    /// Creates the objects, and returns their revisions.
    async fn create(self, member: &str, nodes: usize) -> Result<Vec<Cell<i64>>> {
        let revisions = vec![Cell::new(0); nodes];
        let mut callers = [0; 256];
        let mut rest = 0..nodes;
        http2::call(member, TXN, callers.len(), |caller, response| {
            if let Some(response) = response {
                revisions[callers[caller]].set(txn_revision(response).ok()?);
            }
            callers[caller] = rest.next()?;
            Some(self.update(callers[caller], 0, Duration::ZERO))
        })
        .await?;
        Ok(revisions)
    }
}

impl ObjectSet {
    fn planned(&self, write: u64) -> Duration {
        Duration::from_secs_f64(write as f64 * self.kind.period_s / self.revisions.len() as f64)
    }

    fn writes(&self) -> u64 {
        (self.duration.as_secs_f64() * self.revisions.len() as f64 / self.kind.period_s) as u64
    }

    /// Makes one API server's share of the writes, each at its planned time. Returns their
    /// latencies.
    async fn write(self: Rc<Self>, member: BenchEndpoint, number: usize) -> Result<Vec<Duration>> {
        let mut connection = GrpcConnection::open(&member, TXN).await?;
        let mut writes = (number as u64..self.writes()).step_by(API_SERVERS).peekable();
        let mut times = Vec::new();
        let node = |write: u64| write as usize % self.revisions.len();

        loop {
            while connection.backlog() < MAX_BACKLOG
                && let Some(write) =
                    writes.next_if(|next_write| self.planned(*next_write) <= self.began.elapsed())
            {
                let revision = self.revisions[node(write)].get();
                connection
                    .send(write, &self.kind.update(node(write), revision, self.planned(write)));
            }
            connection.flush().await?;

            let next = writes.peek().filter(|_| connection.backlog() < MAX_BACKLOG);
            let due = next.map(|write| (self.began + self.planned(*write)).into());
            match due {
                Some(due) => timeout_at(due, connection.read()).await.unwrap_or(Ok(()))?,
                None if connection.backlog() > 0 => connection.read().await?,
                None => return Ok(times),
            }

            while let Some((write, response)) = connection.response()? {
                self.revisions[node(write)].set(txn_revision(response)?);
                times.push(self.began.elapsed() - self.planned(write));
            }
        }
    }

    /// Receives the event of every write, and makes cached gets meanwhile. Fails if an event or a
    /// get takes longer than `MAX_LAG`.
    async fn watch(self: Rc<Self>, member: BenchEndpoint) -> Result<Vec<Duration>> {
        let mut stream = GrpcStream::open(&member.addr, WATCH).await?;
        let mut reader = GrpcConnection::open(&member, RANGE).await?;
        let (key, range_end) = self.kind.range();
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: self.created + 1,
            ..<_>::default()
        };
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });

        let mut missing = self.writes();
        let mut cached = self.created;
        let mut waiting: Option<CachedGet> = None;
        let mut next_get = Instant::now();
        while missing > 0 {
            if waiting.is_none() && Instant::now() >= next_get {
                waiting = Some(self.begin_get(&mut reader).await?);
            }
            if let Some(get) = waiting.take_if(|get| get.revision <= cached) {
                self.gets.borrow_mut().push(get.began.elapsed());
                next_get = Instant::now() + GET_INTERVAL;
            }
            if let Some(get) = &mut waiting {
                get.ask_for_progress(&mut stream)?;
            }

            let response: WatchResponse = stream.receive().await?;
            missing -= response.events.len() as u64;
            cached = cached.max(self.revision_after(response)?);
        }
        Ok(Vec::new())
    }

    /// Starts a cached get by reading the store's current revision.
    async fn begin_get(&self, reader: &mut GrpcConnection) -> Result<CachedGet> {
        let began = Instant::now();
        let request = RangeRequest { key: self.kind.prefix.into(), limit: 1, ..<_>::default() };
        let response = RangeResponse::decode(&*reader.call(&request.encode_to_vec()).await?)?;
        Ok(CachedGet {
            began,
            revision: response.header.unwrap_or_default().revision,
            next_request_at: began,
        })
    }

    /// Checks a watch response. Returns the revision up to which the cache is complete after it.
    fn revision_after(&self, response: WatchResponse) -> Result<i64> {
        if response.canceled {
            return Err("a watch was cancelled".into());
        }
        if response.created {
            return Ok(0);
        }

        // A response without events reports progress.
        let mut revision = response.header.unwrap_or_default().revision;
        for event in response.events {
            let mut pair = event.kv.ok_or("an event lacks its value")?;
            if self.began.elapsed() > Duration::from_micros(pair.value.get_u64()) + MAX_LAG {
                return Err("a watcher is a second behind".into());
            }
            revision = pair.mod_revision;
        }
        Ok(revision)
    }

    /// Lists all objects at one revision, once a minute. The lists of the API servers are
    /// staggered.
    async fn list(self: Rc<Self>, member: BenchEndpoint, number: usize) -> Result<Vec<Duration>> {
        for at in minutes(MINUTE * number as u32 / API_SERVERS as u32, self.duration) {
            sleep_until((self.began + at).into()).await;
            // Use a new connection each time. An idle one would not acknowledge the server's pings.
            let mut connection = GrpcConnection::open(&member, RANGE).await?;
            let (key, range_end) = self.kind.range();
            let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..<_>::default() };
            let mut listed = 0;
            while listed < self.revisions.len() {
                let page = RangeResponse::decode(Bytes::from(
                    connection.call(&request.encode_to_vec()).await?,
                ))?;
                listed += page.kvs.len();
                request.key = [&page.kvs.last().ok_or("a list lacks objects")?.key[..], b"\0"]
                    .concat()
                    .into();
                if request.revision == 0 {
                    request.revision = page.header.unwrap_or_default().revision;
                }
            }
        }
        Ok(Vec::new())
    }
}

impl CachedGet {
    fn ask_for_progress(&mut self, stream: &mut GrpcStream) -> Result<()> {
        if self.began.elapsed() > MAX_LAG {
            return Err("a get has waited for a second".into());
        }
        if Instant::now() >= self.next_request_at {
            self.next_request_at = Instant::now() + PROGRESS_INTERVAL;
            let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
            stream.send(&WatchRequest { request_union: Some(request) });
        }
        Ok(())
    }
}

/// Compacts once a minute, to the revision that the store had at the previous compaction.
async fn compact(
    member: BenchEndpoint,
    began: Instant,
    duration: Duration,
) -> Result<Vec<Duration>> {
    let mut revision = keys::revisions(&member, 0).await?.0 / 2;
    for at in minutes(PROBE / 2, duration) {
        sleep_until((began + at).into()).await;
        let mut connection = GrpcConnection::open(&member, COMPACT).await?;
        connection.call(&CompactionRequest { revision, physical: false }.encode_to_vec()).await?;
        revision = keys::revisions(&member, 0).await?.0;
    }
    Ok(Vec::new())
}

fn minutes(first: Duration, end: Duration) -> impl Iterator<Item = Duration> {
    (0..).map(move |minute| first + MINUTE * minute).take_while(move |at| *at < end)
}

/// Returns the revision of a transaction that has succeeded.
fn txn_revision(response: &[u8]) -> Result<i64> {
    let response = TxnResponse::decode(response)?;
    Ok(response.header.filter(|_| response.succeeded).ok_or("an update met a conflict")?.revision)
}
