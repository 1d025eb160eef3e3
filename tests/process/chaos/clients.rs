//! Runs the clients of a chaos round, which record their calls and the responses for the
//! linearizability checker.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use mokv::types::Revision;
use mokv_checker::history::{CallResult, ClientCall, ClientHistory, WorkloadKey, WorkloadValue};
use mokv_client::{Client, Deleted, Error};
use mokv_test_support::poll;
use tokio::task::JoinSet;

use super::RECOVERY_LIMIT;
use super::faults::{self, Fault};
use super::leases::{self, Leases};
use super::security::{self, Endpoint};
use super::watches::{self, Watches};

/// The burst sizes of the clients of each member: one client for each entry, which makes that many
/// concurrent calls. Lists, large values and one call of each burst are unary, so about half of all
/// calls go through a pipeline.
const BURSTS: [u32; 3] = [1, 1, 6];
const LEASE_HOLDERS: usize = 8;
/// The time limit for the last leases to expire, and for the watchers to catch up. The wait is long
/// only on a busy machine.
const SETTLE_LIMIT: Duration = Duration::from_secs(30);
const KEYS: u64 = 24;
/// One in this many values is large, so that a minute of writes fills the log enough to trigger
/// snapshots.
const LARGE_EVERY: u64 = 4;
const LARGE_BYTES: usize = 32 << 10;
/// The interval at which the leader is recorded.
const LEADER_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two bursts of a client.
const PAUSE: Duration = Duration::from_millis(20);

/// One injected fault, with its effect or the reason why it had none.
#[derive(Clone, Debug)]
pub(super) struct FaultEvent {
    pub(super) fault: Fault,
    pub(super) began_us: u64,
    /// `None` until the fault is healed.
    pub(super) ended_us: Option<u64>,
    pub(super) effect: Result<String, String>,
}

/// The events of a run. Times are relative to its start.
#[derive(Clone, Debug, Default)]
pub(super) struct RunEvents {
    pub(super) history: ClientHistory,
    pub(super) watches: Watches,
    pub(super) leases: Leases,
    pub(super) faults: Vec<FaultEvent>,
    /// Samples of the leader: a time, and the member that was the leader then, if any.
    pub(super) leaders: Vec<(u64, Option<usize>)>,
    /// The time when the last fault was healed.
    pub(super) healed_us: Option<u64>,
}

/// Collects the events of a run from all tasks.
#[derive(Debug)]
pub(super) struct RunRecorder {
    began: Instant,
    recorded: Mutex<RunEvents>,
}

impl RunRecorder {
    pub(super) fn new() -> RunRecorder {
        RunRecorder { began: Instant::now(), recorded: Mutex::default() }
    }

    /// Returns the time since the beginning, and the events recorded so far.
    pub(super) fn now(&self) -> (u64, MutexGuard<'_, RunEvents>) {
        let recorded = self.recorded.lock().expect("a panic under the lock ends the round");
        // The time is read under the lock, so that the recorded times never decrease.
        (self.began.elapsed().as_micros() as u64, recorded)
    }

    fn note_leader(&self, leader: Option<usize>) {
        let (now_us, mut recorded) = self.now();
        recorded.leaders.push((now_us, leader));
    }

    /// Takes the events. Also works if a check has panicked and poisoned the lock.
    pub(super) fn take(&self) -> RunEvents {
        mem::take(&mut self.recorded.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Checks that no call failed that began after the cluster's time limit for recovering from the
    /// last fault.
    pub(super) fn check_recovery(&self) -> Result<(), String> {
        let recorded = self.now().1;
        let healed_us = recorded.healed_us.expect("the run ended");
        let calm_us = healed_us + RECOVERY_LIMIT.as_micros() as u64;
        let calls = recorded.history.operations.iter().filter(|call| call.invoked_us > calm_us);
        let (answered, failed): (Vec<_>, Vec<_>) = calls
            // Only lease holders send transactions, and they are aborted mid-call, so ignore their
            // failures.
            .filter(|call| call.call != ClientCall::Txn)
            .partition(|call| {
                call.completion().is_some_and(|(_, response)| *response != CallResult::NotDone)
            });
        assert!(!answered.is_empty(), "there was no call after the recovery");
        let Some(first) = failed.first() else { return Ok(()) };
        Err(format!("{} calls failed after the recovery, first {first:?}", failed.len()))
    }
}

/// Clients that run in the background.
pub(super) struct Clients {
    stopping: Arc<AtomicBool>,
    /// Dropping the set ends the tasks.
    tasks: JoinSet<()>,
    watchers: JoinSet<()>,
    holders: JoinSet<()>,
    anonymous_clients: JoinSet<()>,
    endpoints: Vec<Endpoint>,
}

impl Clients {
    /// Starts the clients of each member, the watchers, the lease holders, and the unauthenticated
    /// clients.
    pub(super) fn start(
        endpoints: &[Endpoint],
        recording: &Arc<RunRecorder>,
        prng: &mut Prng,
    ) -> Clients {
        let stopping = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        let mut callers = 0;
        for endpoint in endpoints {
            for calls in BURSTS {
                let client = endpoint.client();
                let recording = recording.clone();
                let stopping = stopping.clone();
                let first = callers;
                let mut prng = Prng::new(prng.next_u64());
                callers += calls;
                tasks.spawn(async move {
                    while !stopping.load(Ordering::Relaxed) {
                        let call =
                            |it| call_once(recording.clone(), client.clone(), it, prng.next_u64());
                        JoinSet::from_iter((first..first + calls).map(call)).join_all().await;
                        tokio::time::sleep(PAUSE).await;
                    }
                });
            }
        }
        let all = || endpoints.to_vec();
        tasks.spawn(record_leaders(recording.clone(), all(), stopping.clone()));
        let watchers = (0..watches::WATCHED.len())
            .map(|number| watches::run(number, recording.clone(), all(), prng.next_u64()))
            .collect();
        let holders = (callers..)
            .take(LEASE_HOLDERS)
            .map(|number| leases::run(number, recording.clone(), all(), prng.next_u64()))
            .collect();
        let secure = all().into_iter().filter(|endpoint| endpoint.security.is_some());
        let anonymous_clients = secure.map(security::run_anonymous_client).collect();
        Clients { stopping, tasks, watchers, holders, anonymous_clients, endpoints: all() }
    }

    /// Stops the lease holders, so that their leases expire.
    pub(super) fn abandon_leases(&mut self) {
        abort(&mut self.holders);
    }

    /// Waits until every client has the response to its last call, the leases have expired, and the
    /// watchers have reached the last revision.
    pub(super) async fn stop(mut self, recording: &RunRecorder) {
        self.stopping.store(true, Ordering::Relaxed);
        abort(&mut self.anonymous_clients);
        self.tasks.join_all().await;
        let end = Instant::now() + SETTLE_LIMIT;
        let mut last = 0;
        for endpoint in &self.endpoints {
            let (remaining, revision) =
                poll::until("a member lists its leases", 2 * SETTLE_LIMIT, async || {
                    let found = leases::remaining(endpoint).await;
                    let settled = found.filter(|(left, _)| left.is_empty() || Instant::now() > end);
                    settled.ok_or(&endpoint.addr)
                })
                .await;
            recording.now().1.leases.remaining.extend(remaining);
            last = revision;
        }
        poll::until("the watchers reach the last revision", SETTLE_LIMIT, async || {
            let reached = recording.now().1.watches.each_ref().map(|it| watches::reached(it));
            reached.iter().all(|it| *it >= last).ok_or((reached, last))
        })
        .await;
        abort(&mut self.watchers);
    }
}

/// Aborts tasks that never finish by themselves, and propagates a panic of any of them.
fn abort(tasks: &mut JoinSet<()>) {
    tasks.try_join_next().transpose().expect("no client panics");
    tasks.abort_all();
}

async fn record_leaders(
    recording: Arc<RunRecorder>,
    endpoints: Vec<Endpoint>,
    stopping: Arc<AtomicBool>,
) {
    while !stopping.load(Ordering::Relaxed) {
        let leader = faults::latest_leader(&faults::statuses(&endpoints).await);
        recording.note_leader(leader);
        tokio::time::sleep(LEADER_INTERVAL).await;
    }
}

async fn call_once(recording: Arc<RunRecorder>, client: Client, number: u32, seed: u64) {
    let mut prng = Prng::new(seed);
    let (id, call) = {
        let (now_us, mut recorded) = recording.now();
        let key = WorkloadKey(prng.below(KEYS) as u16);
        let call = match prng.below(100) {
            0..45 => ClientCall::Set {
                key,
                value: WorkloadValue(recorded.history.operations.len() as u64),
            },
            45..50 => ClientCall::Delete { key },
            50..90 => ClientCall::Get { key },
            90..95 => ClientCall::StaleGet { key },
            _ => ClientCall::List,
        };
        (recorded.history.invoke(number, call, now_us), call)
    };
    let response = match execute(&client, call).await.inspect_err(security::assert_admitted) {
        Ok(response) => response,
        Err(Error::NotFound) => CallResult::Read(None),
        Err(Error::OutcomeUnknown { .. }) => CallResult::Unknown,
        Err(_) => CallResult::NotDone,
    };
    let (now_us, mut recorded) = recording.now();
    recorded.history.complete(id, response, now_us);
}

async fn execute(client: &Client, call: ClientCall) -> Result<CallResult, Error> {
    Ok(match call {
        ClientCall::Set { key, value } => {
            CallResult::Written(Revision(client.set(key.to_string(), text_of(value)).await?))
        }
        ClientCall::Delete { key } => match client.delete(key.to_string()).await? {
            Deleted { revision, had_value: true } => CallResult::Written(Revision(revision)),
            Deleted { had_value: false, .. } => CallResult::Read(None),
        },
        ClientCall::Get { key } => read_result(client.get(key.to_string()).await?),
        ClientCall::StaleGet { key } => read_result(client.get_stale(key.to_string()).await?),
        ClientCall::Txn | ClientCall::Range => unreachable!("these clients do not send them"),
        ClientCall::List => {
            let mut list = client.list().await?;
            let mut items = BTreeMap::new();
            while let Some(item) = list.next().await? {
                if leases::lease_of(&item.key).is_some() {
                    continue;
                }
                let key = item.key.strip_prefix('k').and_then(|number| number.parse().ok());
                let key = WorkloadKey(key.expect("only these clients write"));
                items.insert(key, (value_of(&item.value), Revision(item.revision)));
            }
            CallResult::Listed(items)
        }
    })
}

fn read_result(read: mokv_client::Value) -> CallResult {
    CallResult::Read(Some((value_of(&read.value), Revision(read.revision))))
}

/// Returns the text that is stored for a value.
pub(super) fn text_of(value: WorkloadValue) -> String {
    let bytes = if value.0.is_multiple_of(LARGE_EVERY) { LARGE_BYTES } else { 0 };
    let digits = value.0.to_string();
    let padding = " ".repeat(bytes.saturating_sub(digits.len()));
    digits + &padding
}

pub(super) fn value_of(text: &[u8]) -> WorkloadValue {
    let text = str::from_utf8(text).expect("only these clients write");
    let digits = text.split_once(' ').map_or(text, |(digits, _)| digits);
    let value = WorkloadValue(digits.parse().expect("only these clients write"));
    assert!(text == text_of(value), "{value:?} came back with {} bytes", text.len());
    value
}
