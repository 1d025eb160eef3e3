//! Runs writers that never write a key twice, and verifies the result.
//!
//! Every attempt writes a new key, and each applied write increments the revision by one. So these
//! conditions hold at the end, whatever crashed in between:
//!
//! - Each acknowledged key is listed with its value and the revision of its acknowledgement: no
//!   acknowledged write is lost, and none was applied again later.
//! - No key is listed whose write was rejected.
//! - The outcome of every other listed key was unknown.
//! - The revisions of the listed keys are exactly 1 to n, and every member reports the revision n.
//!   If any write had been applied twice, its first revision would be missing.
//! - All members list the same keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_client::{Client, Error};
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::poll::{self, ensure};
use crate::wire;

/// The time limit for the progress that a test waits for under load.
const PROGRESS_LIMIT: Duration = Duration::from_secs(30);
/// The pause of a writer after a failure, so that it does not spin.
const FAILED_PAUSE: Duration = Duration::from_millis(5);

/// The outcomes of the writes so far.
#[derive(Debug, Default)]
pub struct WriteLedger {
    /// The revision of each acknowledged write.
    acked: BTreeMap<String, u64>,
    /// Writes that may or may not have happened.
    unknown: BTreeSet<String>,
    /// Writes that were rejected, and so certainly had no effect.
    rejected: BTreeSet<String>,
    /// The number of revisions that the test has created by other means than the writers.
    pub other_revisions: u64,
    /// Errors that no write should return.
    faults: Vec<String>,
    /// A start time, and the time at which the first write that began after it was acknowledged.
    resumed: Option<(Instant, Option<Instant>)>,
}

/// Writers that run in the background of a test.
#[derive(Debug)]
pub struct Writers {
    ledger: Arc<Mutex<WriteLedger>>,
    stopping: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Writers {
    /// Starts `count` writers, each with one write in flight. Every call of this function for the
    /// same cluster needs a different `label`, because no key may be written twice.
    pub fn start(
        ledger: &Arc<Mutex<WriteLedger>>,
        client: &Client,
        label: &str,
        count: usize,
    ) -> Writers {
        let stopping = Arc::new(AtomicBool::new(false));
        let tasks = (0..count).map(|writer| {
            let ledger = ledger.clone();
            let client = client.clone();
            let stopping = stopping.clone();
            let prefix = format!("{label}-{writer}");
            let mut keys = (0u64..).map(move |number| format!("{prefix}-{number}"));
            tokio::spawn(async move {
                while !stopping.load(Ordering::Relaxed) {
                    let key = keys.next().expect("there is always another number");
                    write_once(&ledger, &client, key).await;
                }
            })
        });
        let tasks = tasks.collect();
        Writers { ledger: ledger.clone(), stopping, tasks }
    }

    /// Waits until `count` more writes have been acknowledged.
    pub async fn wait_for_acks(&self, count: usize) {
        let start = self.lock().acked.len();
        poll::until(&format!("{count} more writes"), PROGRESS_LIMIT, async || {
            let acked = self.lock().acked.len() - start;
            ensure(acked >= count, format!("{acked} were acknowledged"))
        })
        .await;
    }

    /// Returns the time from `since` to the first acknowledgement of a write that began after it.
    pub async fn time_to_resume(&self, since: Instant) -> Duration {
        self.lock().resumed = Some((since, None));
        poll::until("writes resume", PROGRESS_LIMIT, async || {
            let resumed = self.lock().resumed;
            let ended = resumed.and_then(|(_, ended)| ended).ok_or("no write was acknowledged")?;
            Ok::<_, &str>(ended - since)
        })
        .await
    }

    /// Stops the writers after their current write.
    pub async fn stop(self) {
        self.stopping.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("no writer panics");
        }
    }

    fn lock(&self) -> MutexGuard<'_, WriteLedger> {
        self.ledger.lock().expect("nobody panics with the ledger")
    }
}

async fn write_once(ledger: &Mutex<WriteLedger>, client: &Client, key: String) {
    let began = Instant::now();
    let result = client.set(key.clone(), value_of(&key)).await;
    let failed = result.is_err();
    ledger.lock().expect("nobody panics with the ledger").record(key, result, began);
    if failed {
        tokio::time::sleep(FAILED_PAUSE).await;
    }
}

/// Returns the value that is written to `key`.
pub fn value_of(key: &str) -> Bytes {
    Bytes::from(format!("the value of {key}"))
}

/// Compares the data of every running member with the ledger. All writers must have stopped.
pub async fn verify(ledger: &Mutex<WriteLedger>, cluster: &Cluster) {
    // Take the ledger out of its mutex, which cannot be held across the awaits below. No writer is
    // running, so none needs it.
    let held = std::mem::take(&mut *ledger.lock().expect("nobody panics with the ledger"));
    held.verify(cluster).await;
    let acked = held.acked.len();
    let unknown = held.unknown.len();
    let rejected = held.rejected.len();
    println!(
        "{acked} writes acknowledged, {unknown} unknown, {rejected} refused: all as they should"
    );
    *ledger.lock().expect("nobody panics with the ledger") = held;
}

impl WriteLedger {
    fn record(&mut self, key: String, result: Result<u64, Error>, began: Instant) {
        match result {
            Ok(revision) => {
                self.acked.insert(key, revision);
                if let Some((since, first @ None)) = &mut self.resumed
                    && began > *since
                {
                    *first = Some(Instant::now());
                }
            }
            Err(Error::OutcomeUnknown { .. }) => {
                self.unknown.insert(key);
            }
            Err(Error::Unavailable { .. } | Error::DeadlineExceeded { .. }) => {
                self.rejected.insert(key);
            }
            Err(other) => self.faults.push(format!("{key}: {other:?}")),
        }
    }

    /// Returns a key whose write was acknowledged.
    pub fn any_acked(&self) -> String {
        self.acked.keys().next().expect("some write was acknowledged").clone()
    }

    /// Returns the number of writes that were rejected or whose outcome is unknown.
    pub fn failures(&self) -> usize {
        self.rejected.len() + self.unknown.len()
    }

    async fn verify(&self, cluster: &Cluster) {
        assert!(self.faults.is_empty(), "writes ended in other ways: {:?}", self.faults);
        // Poll, because a write with an unknown outcome may still be applied between the lists of
        // two members.
        let items = poll::until("all members list the same", PROGRESS_LIMIT, async || {
            let mut lists = Vec::new();
            for number in cluster.running() {
                lists.push((number, wire::list(&cluster.nodes[number].rpc_addr).await?));
            }
            let (_, first) = lists.pop().expect("some member runs");
            let other = lists.iter().find(|(_, items)| *items != first);
            ensure(other.is_none(), format!("node-{:?} differs", other.map(|(number, _)| number)))?;
            Ok::<_, String>(first)
        })
        .await;
        self.check(&items);
        for number in cluster.running() {
            let status = cluster.status(number).await.expect("a member that lists knows its state");
            let revision = 1 + self.other_revisions + items.len() as u64;
            assert_eq!(status.revision, revision, "revision and writes of node-{number}");
        }
    }

    fn check(&self, items: &wire::Items) {
        for (key, revision) in &self.acked {
            let expected = (value_of(key), *revision);
            assert_eq!(items.get(key), Some(&expected), "{key} was acknowledged");
        }
        for key in items.keys() {
            assert!(!self.rejected.contains(key), "{key} was refused, and there it is");
            let written = self.acked.contains_key(key) || self.unknown.contains(key);
            assert!(written, "{key} was never written");
        }
        let revisions: BTreeSet<u64> = items.values().map(|(_, revision)| *revision).collect();
        // The empty store has revision 1.
        let last = 1 + self.other_revisions + items.len() as u64;
        let whole = revisions.iter().filter(|it| (2..=last).contains(*it)).count() == items.len();
        assert!(whole, "a revision is missing: some write was applied twice");
    }
}
