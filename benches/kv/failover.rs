//! Measures how long writes are unavailable after a leader dies or freezes, for mökv and etcd with
//! three members each.
//!
//! `make failover` runs it. Clients of the two followers put a new key with each call and read it
//! back, and never retry. Once per round, the leader gets SIGKILL or SIGSTOP. From then on, a new
//! probe write starts every few milliseconds, and the first acknowledged one ends the pause. Then
//! the leader is restarted or resumed, and every acknowledged key must exist with version 1.
//!
//! Half of mökv's clients use a pipeline. mökv also runs with TLS, a user and two executors.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ::mokv::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use ::mokv::proto::mokv::v1::pipeline_call::Request;
use ::mokv::proto::mokv::v1::pipeline_result::Response;
use ::mokv::proto::mokv::v1::{PipelineCall, PipelineRequest, PipelineResponse};
use mokv_test_support::binary;
use prost::Message;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::http2::{BenchEndpoint, GrpcConnection, GrpcStream};
use crate::keys::PIPELINE;
use crate::store::{self, BenchStore, TlsMode};
use crate::{Result, auth, etcd, load, mokv};

const MOKV: &str = "mökv";
const SECURE: &str = "mökv with TLS, a user and two executors";
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const CLIENTS: usize = 16;
/// The key of the probe writes that measure a pause. It starts with 0, because the benchmark user
/// may write only such keys.
const PROBE: &str = "0-probe";
/// The duration of the load before each signal.
const LOAD: Duration = Duration::from_millis(500);
/// The interval between new writes during a pause.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The time limit of a call, longer than any election.
const CALL_LIMIT: Duration = Duration::from_secs(10);
/// The maximum number of rounds for slow measurements: those with SIGSTOP, and those of etcd, whose
/// calls take 7 s to fail.
const MAX_SLOW_ROUNDS: usize = 20;

/// The results of one client's calls.
#[derive(Default)]
struct CallResults {
    /// The keys whose put was acknowledged.
    keys: Vec<String>,
    count: usize,
    failed: usize,
}

/// Measures both stores on empty data directories below `data`. If `baseline` is given, that mökv
/// executable is measured in place of etcd.
pub(crate) fn run(data: &Path, rounds: usize, baseline: Option<&Path>) -> Result<()> {
    let slow_rounds = rounds.min(MAX_SLOW_ROUNDS);
    for (signal, name, rounds) in
        [(Signal::KILL, "SIGKILL", rounds), (Signal::STOP, "SIGSTOP", slow_rounds)]
    {
        println!("{name} to the leader:");
        let ours =
            measure(mokv::start(MOKV, &binary::mokv(), data, TlsMode::Off)?, signal, rounds)?;
        let flags = ["--shards=2", "--auth-token-ttl=1h"];
        measure(
            mokv::start_with(SECURE, &binary::mokv(), &flags, data, TlsMode::On)?,
            signal,
            slow_rounds,
        )?;
        let theirs = match baseline {
            Some(path) => measure(
                mokv::start("baseline", path.as_ref(), data, TlsMode::Off)?,
                signal,
                rounds,
            )?,
            None => measure(etcd::start(data, TlsMode::Off)?, signal, slow_rounds)?,
        };
        println!("  ratio of the median pauses: {:.3}", ours.div_duration_f64(theirs));
    }
    Ok(())
}

/// Signals the leader of a store once per round. Prints the results, and returns the median pause.
fn measure(mut store: BenchStore, signal: Signal, rounds: usize) -> Result<Duration> {
    let mut members = store.endpoints()?;
    if store.name == SECURE {
        load::block_on(CALL_LIMIT, auth::add_users(&members[0]))?;
        load::block_on(CALL_LIMIT, auth::enable(&mut members))?;
    }
    members.rotate_right(store.leader_index()?);

    let has_pipelines = [MOKV, SECURE].contains(&store.name);
    let mut pauses = Vec::new();
    let mut count = 0;
    let mut failed = 0;

    for round in 0..rounds {
        store.leader = store.wait_for_leader()?;
        let at = store.leader_index()?;
        let mut others = members.clone();
        others.remove(at);

        let (pause, calls) = load::block_on(CALL_LIMIT, async {
            let stopping = Arc::new(AtomicBool::new(false));
            let clients = (0..CLIENTS).zip(others.iter().cycle()).map(|(client, member)| {
                let is_piped = has_pipelines && client < CLIENTS / 2;
                put_and_read(
                    member.clone(),
                    is_piped,
                    format!("0-{round}-{client}"),
                    stopping.clone(),
                )
            });

            let pause = async {
                tokio::time::sleep(LOAD).await;
                store.servers[at].process.signal(signal);
                let pause = first_acknowledged(&others).await;
                stopping.store(true, Ordering::Relaxed);
                Ok(pause)
            };
            tokio::try_join!(pause, load::join(clients))
        })?;

        pauses.push(pause);
        count += calls.iter().map(|client_calls| client_calls.count).sum::<usize>();
        failed += calls.iter().map(|client_calls| client_calls.failed).sum::<usize>();

        if signal == Signal::STOP {
            store.servers[at].process.signal(Signal::CONT);
        } else {
            store.servers[at].kill();
            store.servers[at].start()?;
        }

        // Wait until every member serves again. Otherwise the next round could leave the store
        // without a majority.
        for member in &members {
            store::retry(|| load::block_on(CALL_LIMIT, call(RANGE, member, &[PROBE])))?;
        }

        let readers =
            calls.into_iter().map(|client_calls| verify(members.clone(), client_calls.keys));
        load::block_on(CALL_LIMIT, load::join(readers))?;
    }

    pauses.sort_unstable();
    let at = |percent: usize| pauses[(pauses.len() - 1) * percent / 100];
    println!(
        "  {}: {rounds} rounds; pause p50 {:.1?}, p99 {:.1?}, longest {:.1?}; {failed} of {count} \
         calls failed; no acknowledged write is lost or applied twice",
        store.name,
        at(50),
        at(99),
        at(100)
    );
    Ok(at(50))
}

/// Puts and reads new keys until `stopping` is set.
async fn put_and_read(
    member: BenchEndpoint,
    is_piped: bool,
    prefix: String,
    stopping: Arc<AtomicBool>,
) -> Result<CallResults> {
    let mut calls = CallResults::default();
    let mut pipeline = None;
    if is_piped {
        let stream =
            pipeline.insert(GrpcStream::on(GrpcConnection::open(&member, PIPELINE).await?));
        stream.receive::<PipelineResponse>().await?.limits.ok_or("a pipeline has no limits")?;
    }

    while !stopping.load(Ordering::Relaxed) {
        let key = format!("{prefix}-{}", calls.count);
        let (is_put, is_read) = if let Some(stream) = &mut pipeline {
            let read = RangeRequest { key: key.clone().into(), ..<_>::default() };
            let put =
                PutRequest { key: read.key.clone(), value: read.key.clone(), ..<_>::default() };
            (piped(stream, Request::Put(put)).await?, piped(stream, Request::Range(read)).await?)
        } else {
            (
                call(PUT, &member, &[&key, &key]).await.is_ok(),
                call(RANGE, &member, &[&key]).await.is_ok(),
            )
        };

        calls.count += 2;
        calls.failed += usize::from(!is_put) + usize::from(!is_read);
        calls.keys.extend(is_put.then_some(key));
    }
    Ok(calls)
}

/// Makes one call in a pipeline, and returns whether it has succeeded.
async fn piped(stream: &mut GrpcStream, request: Request) -> Result<bool> {
    let call =
        PipelineCall { id: 0, timeout_ms: CALL_LIMIT.as_millis() as u32, request: Some(request) };
    stream.send(&PipelineRequest { calls: vec![call] });
    let result = stream.receive::<PipelineResponse>().await?.results.pop();
    Ok(!matches!(result.and_then(|result| result.response), None | Some(Response::Status(_))))
}

/// Reads the keys, distributed over all members. Fails unless each key was put exactly once.
async fn verify(members: Vec<BenchEndpoint>, keys: Vec<String>) -> Result<()> {
    for (first, member) in members.iter().enumerate() {
        let mut connection = GrpcConnection::open(member, RANGE).await?;
        for key in keys.iter().skip(first).step_by(members.len()) {
            let found =
                RangeResponse::decode(&*connection.call(&store::request(&[key])).await?)?.kvs;
            if !found.iter().map(|pair| pair.version).eq([1]) {
                return Err(format!("{key} was put once, and {} has {found:?}", member.addr).into());
            }
        }
    }
    Ok(())
}

/// Starts writes at the members in round-robin order until one is acknowledged, and returns how
/// long that took.
async fn first_acknowledged(members: &[BenchEndpoint]) -> Duration {
    let began = Instant::now();
    let mut writes = JoinSet::new();
    for member in members.iter().cycle() {
        let member = member.clone();
        writes.spawn_local(async move { call(PUT, &member, &[PROBE]).await });

        let pause = tokio::time::sleep(PROBE_INTERVAL);
        tokio::pin!(pause);
        loop {
            tokio::select! {
                () = &mut pause => break,
                Some(ended) = writes.join_next() => {
                    if matches!(ended, Ok(Ok(_))) {
                        return began.elapsed();
                    }
                }
            }
        }
    }
    unreachable!("there is always another member")
}

/// Makes one call on a new connection. Returns an error for any status but OK.
async fn call(path: &str, member: &BenchEndpoint, fields: &[&str]) -> Result<Vec<u8>> {
    let call =
        async { GrpcConnection::open(member, path).await?.call(&store::request(fields)).await };
    timeout(CALL_LIMIT, call).await?
}
