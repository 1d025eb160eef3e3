//! Measures the time without writes after a leader is killed: mökv and etcd, three members each.
//!
//! `make failover` runs it. Writers set a new key with each call, through all members in turn. Once
//! per round, SIGKILL ends the leader. From then on, a new write begins every few milliseconds at
//! one of the other members, and the first acknowledged one ends the outage. Then the killed member
//! restarts, and every acknowledged key is read.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::grpc::{self, Answer, Call};
use crate::store::{self, Store};
use crate::{Result, binary, etcd, mokv};

const WRITERS: usize = 16;
const READERS: usize = 16;
/// The key of the writes that measure an outage.
const PROBE: &str = "probe";
/// The duration of the load before each kill.
const LOAD: Duration = Duration::from_millis(500);
/// The interval between new writes during an outage.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The time limit of a call, longer than any election.
const CALL_LIMIT: Duration = Duration::from_secs(10);

/// Measures both stores on empty data directories below `data`.
pub(crate) fn run(data: &Path, rounds: usize) -> Result<()> {
    measure(mokv::start("mökv", &binary::mokv(), data, false)?, rounds)?;
    measure(etcd::start(data, false)?, rounds)
}

/// Kills the leader of a store once per round, and prints how long writes failed.
fn measure(mut store: Store, rounds: usize) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut outages = Vec::new();
    let mut writes = 0;
    for round in 0..rounds {
        let leader = store.wait_for_leader()?;
        let at = store.members.iter().position(|member| *member == leader);
        let at = at.ok_or("the leader is no member")?;
        let (outage, keys) = runtime.block_on(async {
            let stopping = Arc::new(AtomicBool::new(false));
            let mut writers = JoinSet::new();
            for writer in 0..WRITERS {
                let (members, prefix) = (store.members.clone(), format!("{round}-{writer}"));
                writers.spawn(write(store.put_path, members, prefix, stopping.clone()));
            }
            tokio::time::sleep(LOAD).await;
            store.servers[at].kill();
            let mut others = store.members.clone();
            others.remove(at);
            let outage = first_acknowledged(store.put_path, &others).await;
            stopping.store(true, Ordering::Relaxed);
            (outage, writers.join_all().await.concat())
        });
        outages.push(outage);
        writes += keys.len();
        store.servers[at].start()?;
        // Otherwise the next kill could cost the store its majority.
        for member in &store.members {
            store.wait_for_value(member, PROBE)?;
        }
        runtime.block_on(read(&store, &keys))?;
    }
    outages.sort_unstable();
    let at = |percent: usize| outages[(outages.len() - 1) * percent / 100];
    println!(
        "{}: {rounds} leaders killed, next acknowledged write after p50 {:.1?}, p99 {:.1?}, \
         longest {:.1?}; none of {writes} acknowledged writes lost",
        store.name,
        at(50),
        at(99),
        at(100)
    );
    Ok(())
}

/// Sets keys through all members in turn until `stopping` is set. Returns the acknowledged ones.
async fn write(
    path: &'static str,
    members: Vec<String>,
    prefix: String,
    stopping: Arc<AtomicBool>,
) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for (number, member) in members.iter().cycle().enumerate() {
        if stopping.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{prefix}-{number}");
        if call(path, member, &store::request(&[&key, &key])).await.is_ok() {
            acknowledged.push(key);
        }
    }
    acknowledged
}

/// Reads the keys through all members in turn. Fails if one does not have its value.
async fn read(store: &Store, keys: &[String]) -> Result<()> {
    let mut readers = JoinSet::new();
    for keys in keys.chunks(keys.len().div_ceil(READERS).max(1)) {
        let (keys, members) = (keys.to_vec(), store.members.clone());
        let (path, value) = (store.get_path, store.value);
        readers.spawn(async move {
            for (key, member) in keys.iter().zip(members.iter().cycle()) {
                let answer = call(path, member, &store::request(&[key])).await;
                let found = answer.and_then(|it| value(&it).map_err(|error| error.to_string()));
                if found.as_deref() != Ok(key.as_bytes()) {
                    return Err(format!(
                        "{member} lost the acknowledged write of {key}: {found:?}"
                    ));
                }
            }
            Ok(())
        });
    }
    Ok(readers.join_all().await.into_iter().collect::<std::result::Result<(), String>>()?)
}

/// Writes to the members in turn until a write is acknowledged, and returns how long that took.
async fn first_acknowledged(path: &'static str, members: &[String]) -> Duration {
    let began = Instant::now();
    let mut writes = JoinSet::new();
    for member in members.iter().cycle() {
        let member = member.clone();
        let probe = store::request(&[PROBE]);
        writes.spawn(async move { call(path, &member, &probe).await });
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
