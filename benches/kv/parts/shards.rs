//! Measures which share of the leader's CPU time its first executor uses when there are eight
//! executors.
//!
//! The first executor orders and applies all writes, so its CPU time per operation bounds the
//! throughput on many cores. Per-thread CPU clocks show that time even on a machine with few cores.
//! The resulting limit is derived, not measured, and omits the contention between many cores.
//!
//! Writes also cause deferred work: trimming the history, and snapshots. A short measurement would
//! miss most of that work, and would be valid only for a burst. So the history is kept small, and a
//! round of writes lasts from one snapshot of the leader to the next. etcd compacts nothing here,
//! and has rounds of the usual length.
//!
//! All calls go to the leader, which distributes the connections over its executors. The clusters
//! of all compared variants run at once, and are measured alternately within each row.
//! `secure-shards` adds TLS and a user, and omits etcd.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use std::{fs, slice};

use mokv::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use mokv::proto::mokv::v1::pipeline_call::Request;
use mokv::proto::mokv::v1::pipeline_result::Response;
use mokv::proto::mokv::v1::{PipelineCall, PipelineRequest, PipelineResponse};

use super::{BASELINE, BenchPart, BenchSession, ETCD, MOKV};
use crate::http2::{BenchEndpoint, GrpcConnection, GrpcStream};
use crate::keys::CallWorkload::{
    self, Get, LargePut, List, ObjectList, ObjectReplace, Page, Put, Replace, StaleGet,
};
use crate::keys::{self, KEYS, LIST_KEYS, OBJECTS, PIPELINE};
use crate::load::{self, LoadShape, micros_each};
use crate::report::cell;
use crate::store::{self, BenchStore, TlsMode};
use crate::watchers::{self, WATCH, WatcherGroup, watch};
use crate::{Result, auth};

pub(super) const PART: BenchPart = BenchPart {
    name: "shards",
    rows: || ROWS.map(|row| row.name(TlsMode::Off)).into(),
    run: |bench, names| run(bench, names, TlsMode::Off),
};

pub(super) const SECURE: BenchPart = BenchPart {
    name: "secure-shards",
    rows: || ROWS.map(|row| row.name(TlsMode::On)).into(),
    run: |bench, names| run(bench, names, TlsMode::On),
};

/// Reads come first, so that all variants have the same history for them. Large puts come last,
/// because they enlarge the snapshots.
const ROWS: [ShardRow; 13] = [
    ShardRow::new("get", "get", ShardTraffic::Unary(Get, 80)),
    ShardRow::new("pipelined-get", "pipelined get", ShardTraffic::Pipelined(Get)),
    ShardRow::new("stale-get", "stale get", ShardTraffic::Unary(StaleGet, 80)),
    ShardRow::new("page", "page of 100 keys", ShardTraffic::Unary(Page, 20)),
    ShardRow::new("list", "list of small values, 100 keys", ShardTraffic::Lists(List)),
    ShardRow::new("list2k", "list of 2 KiB, 100 keys", ShardTraffic::Lists(ObjectList)),
    ShardRow::new("list-puts", "list beside puts, 100 keys", ShardTraffic::ListsBesidePuts),
    ShardRow::new("event", "watch event", ShardTraffic::Events),
    ShardRow::new("put", "put", ShardTraffic::Unary(Put, 80)),
    ShardRow::new("pipelined-put", "pipelined put", ShardTraffic::Pipelined(Put)),
    ShardRow::new("txn", "transaction", ShardTraffic::Unary(Replace, 80)),
    ShardRow::new("txn2k", "transaction of 2 KiB, three watchers", ShardTraffic::WatchedTxns),
    ShardRow::new("put4k", "put of 4 KiB", ShardTraffic::LargePuts),
];

const EXECUTORS: [usize; 2] = [1, 8];
const CONNECTIONS: usize = 24;
/// The number of calls in one pipeline message. One message is in flight on each connection.
const PIPELINED_CALLS: u64 = 150;
/// The number of connections that list, each with one list in flight.
const LISTERS: usize = 8;
/// The number of listed keys that count as one operation.
const KEYS_PER_OPERATION: usize = 100;
/// The puts per second that change the listed keys. Their CPU time counts towards the lists.
const PUTS_BESIDE_LISTS: f64 = 2000.0;
/// The number of keys that get large values.
const LARGE_KEYS: usize = 1000;
/// The number of watch streams on each connection.
const STREAMS: usize = 40;
/// The number of watchers of all objects, like the API servers of Kubernetes.
const OBJECT_WATCHERS: usize = 3;

#[derive(Clone, Copy)]
struct ShardRow {
    suffix: &'static str,
    title: &'static str,
    traffic: ShardTraffic,
}

#[derive(Clone, Copy)]
enum ShardTraffic {
    /// Unary calls, with the given number in flight on each connection.
    Unary(CallWorkload, usize),
    Pipelined(CallWorkload),
    Lists(CallWorkload),
    ListsBesidePuts,
    /// Puts of a key that all streams watch. An operation is a delivered event.
    Events,
    /// Transactions whose watchers also get the previous values.
    WatchedTxns,
    LargePuts,
}

/// One of the compared clusters: a store with a given number of executors, filled with keys.
struct ClusterVariant {
    name: String,
    store: BenchStore,
    token: Option<String>,
}

/// The leader of a cluster during one measurement.
struct MeasuredLeader {
    endpoint: BenchEndpoint,
    process: u32,
    /// The `/proc` directory of the first executor's thread, or `None` for etcd.
    first_executor: Option<PathBuf>,
    duration: Duration,
}

/// The operations of a measurement, and the time that they took.
struct LeaderSample {
    operations: usize,
    elapsed: Duration,
    first_executor_cpu: Duration,
    leader_cpu: Duration,
}

fn run(bench: &mut BenchSession<'_>, names: &[String], tls: TlsMode) -> Result<()> {
    let mut stores = bench.measured();
    stores.retain(|store| tls == TlsMode::Off || *store != ETCD);
    let mut variants = Vec::new();
    for &store in &stores {
        for &executors in if store == ETCD { &EXECUTORS[..1] } else { &EXECUTORS } {
            variants.push(ClusterVariant::start(bench, store, executors, tls)?);
        }
    }

    // This benchmark has many rows and variants, so its measurements are shorter.
    let duration = bench.duration.mul_f64(0.6);
    let mut lines = Vec::new();
    for row in ROWS.into_iter().filter(|row| names.contains(&row.name(tls))) {
        let name = row.name(tls);
        if row.traffic.writes() {
            // Run one unrecorded round. It fills the history, and makes the first recorded round
            // begin just after a snapshot.
            for variant in variants.iter_mut().filter(|variant| variant.store.name != ETCD) {
                variant.measure(row.traffic, duration)?;
            }
        }

        for number in bench.round_order(&Vec::from_iter(0..variants.len())) {
            let variant = &mut variants[number];
            if variant.store.name != ETCD || !matches!(row.traffic, ShardTraffic::Pipelined(_)) {
                let figures = variant.measure(row.traffic, duration)?;
                bench.report.record(&name, &variant.name, &figures);
            }
        }
        lines.push(line(bench, &name, row.title));
    }

    let title = format!(
        "CPU time of an operation at the leader{}, by executors, in rounds of {duration:?}, or for writes from snapshot to snapshot{}:",
        if tls == TlsMode::On { " with TLS and a user" } else { "" },
        if stores.contains(&BASELINE) { ", mökv / baseline" } else { "" },
    );
    let header = "operation | 1: first executor, µs | 1: leader, µs | 1: a second | \
        8: first executor, µs | 8: leader, µs | 8: share | 8: a second | \
        etcd: leader, µs | etcd: a second";
    bench.report.table(&title, header, &lines);
    Ok(())
}

/// Returns the cells of a row.
fn line(bench: &BenchSession<'_>, row: &str, title: &str) -> Vec<String> {
    let of_mokv = |executors, figure| {
        let variants = [MOKV, BASELINE].map(|store| variant_name(store, executors));
        cell(variants.map(|variant| bench.report.median(row, &variant, figure)))
    };
    let of_etcd = |figure| cell([bench.report.median(row, ETCD, figure)]);

    let [one, many] = EXECUTORS;
    let mut cells = vec![title.to_owned()];
    cells.extend(["first_us", "leader_us", "per_second"].map(|figure| of_mokv(one, figure)));
    cells.extend(
        ["first_us", "leader_us", "share", "per_second"].map(|figure| of_mokv(many, figure)),
    );
    cells.extend(["leader_us", "per_second"].map(of_etcd));
    cells
}

fn variant_name(store: &str, executors: usize) -> String {
    if store == ETCD { store.to_owned() } else { format!("{store}-{executors}") }
}

impl ShardRow {
    const fn new(suffix: &'static str, title: &'static str, traffic: ShardTraffic) -> ShardRow {
        ShardRow { suffix, title, traffic }
    }

    fn name(self, tls: TlsMode) -> String {
        format!("{}shards-{}", if tls == TlsMode::On { "secure-" } else { "" }, self.suffix)
    }
}

impl ShardTraffic {
    /// Returns whether its operations are writes.
    fn writes(self) -> bool {
        match self {
            ShardTraffic::Unary(workload, _) | ShardTraffic::Pipelined(workload) => {
                workload.writes()
            }
            ShardTraffic::Lists(_) | ShardTraffic::ListsBesidePuts | ShardTraffic::Events => false,
            ShardTraffic::WatchedTxns | ShardTraffic::LargePuts => true,
        }
    }
}

impl ClusterVariant {
    fn start(
        bench: &BenchSession<'_>,
        store: &'static str,
        executors: usize,
        tls: TlsMode,
    ) -> Result<ClusterVariant> {
        let name = variant_name(store, executors);
        let flags =
            [&format!("--shards={executors}"), "--auth-token-ttl=1h", "--history-bytes=16MiB"];
        let store = bench.start_in(&name, store, &flags, tls)?;
        keys::fill(&store, KEYS)?;
        keys::fill_objects(&store)?;

        let mut leader = store.endpoints()?.swap_remove(0);
        if tls == TlsMode::On {
            load::block_on(Duration::ZERO, async {
                auth::add_users(&leader).await?;
                auth::enable(slice::from_mut(&mut leader)).await
            })?;
        }
        store.settle()?;
        Ok(ClusterVariant { name, store, token: leader.token })
    }

    /// Returns the figures of one round.
    fn measure(
        &mut self,
        traffic: ShardTraffic,
        duration: Duration,
    ) -> Result<Vec<(&'static str, f64)>> {
        let store = &mut self.store;
        store.leader = store.wait_for_leader()?;
        let leader = MeasuredLeader {
            endpoint: BenchEndpoint {
                token: self.token.clone(),
                ..store.endpoints()?.swap_remove(0)
            },
            process: store.leader_process()?,
            first_executor: if store.name == ETCD { None } else { Some(store.leader_executor(0)?) },
            duration,
        };
        let sample = if traffic.writes() && store.name != ETCD {
            load::block_on(duration, leader.measure_until_snapshot(traffic, store))?
        } else {
            load::block_on(duration, leader.measure(traffic))?
        };

        // Wait for remaining work, such as a snapshot, which would disturb the next variant's
        // measurement.
        store.settle()?;
        if store.wait_for_leader()? != store.leader {
            return Err(format!("the leader of {} changed during a measurement", self.name).into());
        }

        let leader_us = micros_each(sample.leader_cpu, sample.operations);
        let per_second = sample.operations as f64 / sample.elapsed.as_secs_f64();
        let mut figures = vec![("per_second", per_second), ("leader_us", leader_us)];
        if leader.first_executor.is_some() {
            let first_us = micros_each(sample.first_executor_cpu, sample.operations);
            figures.extend([("first_us", first_us), ("share", first_us / leader_us)]);
        }
        Ok(figures)
    }
}

impl MeasuredLeader {
    /// Runs the traffic. If its operations are writes, checks that the store has applied each once.
    async fn measure(&self, traffic: ShardTraffic) -> Result<LeaderSample> {
        let (before, _) = keys::revisions(&self.endpoint, 0).await?;
        let sample = match traffic {
            ShardTraffic::Unary(workload, calls) => {
                self.unary(LoadShape::new(workload, CONNECTIONS, calls)).await?
            }
            ShardTraffic::Pipelined(workload) => self.pipelined(workload).await?,
            ShardTraffic::Lists(workload) => self.lists(workload).await?,
            ShardTraffic::ListsBesidePuts => self.lists_beside_puts().await?,
            ShardTraffic::Events => self.events().await?,
            ShardTraffic::WatchedTxns => self.watched_txns().await?,
            ShardTraffic::LargePuts => {
                self.unary(LoadShape {
                    keys: LARGE_KEYS,
                    ..LoadShape::new(LargePut, CONNECTIONS, 30)
                })
                .await?
            }
        };

        let applied = keys::revisions(&self.endpoint, 0).await?.0 - before;
        if traffic.writes() && applied != sample.operations as i64 {
            return Err(
                format!("{} writes were answered, {applied} applied", sample.operations).into()
            );
        }
        Ok(sample)
    }

    /// Repeats the traffic until the leader has saved another snapshot.
    async fn measure_until_snapshot(
        &self,
        traffic: ShardTraffic,
        store: &BenchStore,
    ) -> Result<LeaderSample> {
        let leader = store.leader_index()?;
        let before = store.newest_snapshots()?.swap_remove(leader);

        self.time(async {
            let mut operations = 0;
            while store.newest_snapshots()?[leader] == before || operations == 0 {
                operations += self.measure(traffic).await?.operations;
            }
            Ok(operations)
        })
        .await
    }

    async fn unary(&self, load: LoadShape) -> Result<LeaderSample> {
        let connections = load.connect(slice::from_ref(&self.endpoint)).await?;
        let calls = load.measure_on(connections, self.duration, || Ok([]));
        self.time(async { Ok(calls.await?.calls) }).await
    }

    async fn pipelined(&self, workload: CallWorkload) -> Result<LeaderSample> {
        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut stream = GrpcStream::on(GrpcConnection::open(&self.endpoint, PIPELINE).await?);
            let _limits: PipelineResponse = stream.receive().await?;
            streams.push(stream);
        }

        let end = Instant::now() + self.duration;
        let loops = streams.into_iter().map(|stream| fill_pipeline(stream, workload, end));
        self.time(async { Ok(load::join(loops).await?.into_iter().sum()) }).await
    }

    async fn lists(&self, workload: CallWorkload) -> Result<LeaderSample> {
        let keys = if workload == List { LIST_KEYS } else { OBJECTS.len() };
        let mut sample = self.unary(LoadShape::new(workload, LISTERS, 1)).await?;
        sample.operations *= keys / KEYS_PER_OPERATION;
        Ok(sample)
    }

    async fn lists_beside_puts(&self) -> Result<LeaderSample> {
        let mut sample = None;
        let lists = async {
            sample = Some(self.lists(List).await?);
            Ok(())
        };
        let puts = LoadShape { keys: LIST_KEYS, ..LoadShape::new(Put, 1, 1) };
        puts.open_loop(slice::from_ref(&self.endpoint), PUTS_BESIDE_LISTS, lists).await?;
        Ok(sample.expect("the puts end after the lists"))
    }

    async fn events(&self) -> Result<LeaderSample> {
        let key = OBJECTS.end;
        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS {
            let connection = GrpcConnection::open(&self.endpoint, WATCH).await?;
            streams.push(WatcherGroup::on_separate_streams(connection, key, STREAMS).await?);
        }

        let puts = watchers::delays(&self.endpoint, streams, key, self.duration);
        self.time(async { Ok(puts.await?.len() * CONNECTIONS * STREAMS) }).await
    }

    async fn watched_txns(&self) -> Result<LeaderSample> {
        let range_end = keys::name(OBJECTS.end).into();
        let request = WatchCreateRequest { range_end, prev_kv: true, ..watch(OBJECTS.start) };
        let events = Rc::new(Cell::new(0));
        let mut counters = Vec::new();
        for _ in 0..OBJECT_WATCHERS {
            let stream = GrpcStream::on(GrpcConnection::open(&self.endpoint, WATCH).await?);
            let watcher = WatcherGroup::on(stream, vec![request.clone()]).await?;
            counters.push(count_events(watcher.stream, Rc::clone(&events)));
        }

        let load = LoadShape::new(ObjectReplace, CONNECTIONS, 10);
        let connections = load.connect(slice::from_ref(&self.endpoint)).await?;
        let writes = self.time(async {
            let calls = load.measure_on(connections, self.duration, || Ok([])).await?.calls;
            while events.get() < calls * OBJECT_WATCHERS {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(calls)
        });
        tokio::select! {
            sample = writes => sample,
            Err(error) = load::join(counters.into_iter()) => Err(error),
        }
    }

    /// Measures the elapsed time and the CPU time of `work`, which returns the number of its
    /// operations.
    async fn time(&self, work: impl Future<Output = Result<usize>>) -> Result<LeaderSample> {
        let first_executor_before = self.first_executor_cpu()?;
        let leader_before = store::cpu_of(self.process)?;
        let began = Instant::now();

        let operations = work.await?;
        Ok(LeaderSample {
            operations,
            elapsed: began.elapsed(),
            first_executor_cpu: self.first_executor_cpu()? - first_executor_before,
            leader_cpu: store::cpu_of(self.process)? - leader_before,
        })
    }

    fn first_executor_cpu(&self) -> Result<Duration> {
        let Some(thread) = &self.first_executor else { return Ok(Duration::ZERO) };
        let statistics = fs::read_to_string(thread.join("schedstat"))?;
        Ok(Duration::from_nanos(statistics.split(' ').next().unwrap_or_default().parse()?))
    }
}

/// Sends gets or puts until `end`, one message at a time. Returns the number of calls.
async fn fill_pipeline(
    mut stream: GrpcStream,
    workload: CallWorkload,
    end: Instant,
) -> Result<usize> {
    let mut prng = load::fresh_prng();
    let mut call = |id| {
        let key = prng.below(KEYS as u64) as usize;
        let request = if workload.writes() {
            Request::Put(keys::put(key))
        } else {
            Request::Range(keys::range(key))
        };
        PipelineCall { id, timeout_ms: 0, request: Some(request) }
    };

    let mut answered = 0;
    while answered == 0 || Instant::now() < end {
        let sent = answered + PIPELINED_CALLS;
        stream.send(&PipelineRequest { calls: (answered..sent).map(&mut call).collect() });
        while answered < sent {
            for result in stream.receive::<PipelineResponse>().await?.results {
                match result.response {
                    Some(Response::Put(_)) => {}
                    Some(Response::Range(range)) if range.kvs.len() == 1 => {}
                    other => return Err(format!("wrong result in a pipeline: {other:?}").into()),
                }
                answered += 1;
            }
        }
    }
    Ok(answered as usize)
}

/// Adds the number of a watch's events to `events`. Runs until an error occurs.
async fn count_events(mut stream: GrpcStream, events: Rc<Cell<usize>>) -> Result<()> {
    loop {
        let response: WatchResponse = stream.receive().await?;
        if response.canceled {
            return Err(format!("a watch ended: {response:?}").into());
        }
        events.update(|count| count + response.events.len());
    }
}
