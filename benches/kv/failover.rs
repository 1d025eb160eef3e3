//! Measures the time without writes after a leader dies or freezes: mökv and etcd, three members each.
//!
//! `make failover` runs it. Clients of the two followers put a new key with each call and read it, and
//! never retry. Once per round, the leader gets SIGKILL or SIGSTOP. From then on, a further write begins
//! every few milliseconds, and the first acknowledged one ends the pause. Then the leader restarts or
//! continues, and every acknowledged key must exist in its first version.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ::mokv::proto::etcdserverpb::RangeResponse;
use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::grpc::{self, Answer, Call};
use crate::store::{self, Store};
use crate::{Result, binary, etcd, mokv};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const CLIENTS: usize = 16;
/// The key of the writes that measure a pause.
const PROBE: &str = "probe";
/// The duration of the load before each signal.
const LOAD: Duration = Duration::from_millis(500);
/// The interval between new writes during a pause.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The time limit of a call, longer than any election.
const CALL_LIMIT: Duration = Duration::from_secs(10);
/// The most rounds with SIGSTOP, and of etcd, whose calls take 7 s to fail.
const MAX_SLOW_ROUNDS: usize = 20;

/// The results of clients.
#[derive(Default)]
struct Calls {
    /// The keys whose put was acknowledged.
    keys: Vec<String>,
    count: usize,
    failed: usize,
}

/// Measures both stores on empty data directories below `data`. A `baseline` takes the place of etcd.
pub(crate) fn run(data: &Path, rounds: usize, baseline: Option<&Path>) -> Result<()> {
    let few = rounds.min(MAX_SLOW_ROUNDS);
    for (signal, name, rounds) in
        [(Signal::KILL, "SIGKILL", rounds), (Signal::STOP, "SIGSTOP", few)]
    {
        println!("{name} to the leader:");
        let ours = measure(mokv::start("mökv", &binary::mokv(), data, false)?, signal, rounds)?;
        let theirs = match baseline {
            Some(path) => {
                measure(mokv::start("baseline", path.as_ref(), data, false)?, signal, rounds)?
            }
            None => measure(etcd::start(data, false)?, signal, few)?,
        };
        println!("  ratio of the median pauses: {:.3}", ours.div_duration_f64(theirs));
    }
    Ok(())
}

/// Signals the leader of a store once per round. Prints the results, and returns the median pause.
fn measure(mut store: Store, signal: Signal, rounds: usize) -> Result<Duration> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut pauses, mut count, mut failed) = (Vec::new(), 0, 0);
    for round in 0..rounds {
        store.leader = store.wait_for_leader()?;
        let at = store.leader_index()?;
        let mut others = store.members.clone();
        others.remove(at);
        let (pause, calls) = runtime.block_on(async {
            let stopping = Arc::new(AtomicBool::new(false));
            let clients = (0..CLIENTS).zip(others.iter().cycle()).map(|(client, member)| {
                put_and_read(member.clone(), format!("{round}-{client}"), stopping.clone())
            });
            let clients: JoinSet<_> = clients.collect();
            tokio::time::sleep(LOAD).await;
            store.servers[at].process.signal(signal);
            let pause = first_acknowledged(&others).await;
            stopping.store(true, Ordering::Relaxed);
            (pause, clients.join_all().await)
        });
        pauses.push(pause);
        count += calls.iter().map(|it| it.count).sum::<usize>();
        failed += calls.iter().map(|it| it.failed).sum::<usize>();
        if signal == Signal::STOP {
            store.servers[at].process.signal(Signal::CONT);
        } else {
            store.servers[at].kill();
            store.servers[at].start()?;
        }
        // Otherwise the next round could cost the store its majority.
        for member in &store.members {
            store.wait_for_value(member, PROBE)?;
        }
        runtime.block_on(verify(&store, calls))?;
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
async fn put_and_read(member: String, prefix: String, stopping: Arc<AtomicBool>) -> Calls {
    let mut calls = Calls::default();
    while !stopping.load(Ordering::Relaxed) {
        let key = format!("{prefix}-{}", calls.count);
        let put = call(PUT, &member, &store::request(&[&key, &key])).await;
        let read = call(RANGE, &member, &store::request(&[&key])).await;
        calls.count += 2;
        calls.failed += usize::from(put.is_err()) + usize::from(read.is_err());
        calls.keys.extend(put.ok().map(|_| key));
    }
    calls
}

/// Reads the keys through all members in turn. Fails unless each was put exactly once.
async fn verify(store: &Store, calls: Vec<Calls>) -> Result<()> {
    let readers = calls.into_iter().map(|Calls { keys, .. }| {
        let members = store.members.clone();
        async move {
            for (key, member) in keys.iter().zip(members.iter().cycle()) {
                let answer = call(RANGE, member, &store::request(&[key])).await?;
                let found: RangeResponse = store::decode(&answer).map_err(|it| it.to_string())?;
                if !found.kvs.iter().map(|it| it.version).eq([1]) {
                    return Err(format!("{key} was put once, and {member} has {:?}", found.kvs));
                }
            }
            Ok(())
        }
    });
    let results = readers.collect::<JoinSet<_>>().join_all().await;
    Ok(results.into_iter().collect::<std::result::Result<(), String>>()?)
}

/// Writes to the members in turn until a write is acknowledged, and returns how long that took.
async fn first_acknowledged(members: &[String]) -> Duration {
    let began = Instant::now();
    let mut writes = JoinSet::new();
    for member in members.iter().cycle() {
        let member = member.clone();
        let probe = store::request(&[PROBE]);
        writes.spawn(async move { call(PUT, &member, &probe).await });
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

/// Makes one call. Returns an error for any status but OK.
async fn call(path: &str, member: &str, message: &[u8]) -> std::result::Result<Answer, String> {
    let call = Call { path, headers: &[], body: grpc::framed(message) };
    let answer = tokio::time::timeout(CALL_LIMIT, grpc::call(member, &call)).await;
    let answer = answer.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    if answer.status == Some(0) { Ok(answer) } else { Err(answer.message) }
}
