//! Generates the load of `mokv bench`: makes puts and gets from many tasks, and records their
//! latencies and errors.

use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{Client, Error, PutRequest, RangeRequest};
use serde::Serialize;
use sketches_ddsketch::{Config, DDSketch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// The estimated memory that a store uses per key version, in addition to the key prefix and the
/// value.
const VERSION_OVERHEAD_BYTES: u64 = 200;
/// The maximum number of puts in flight while the keys are first written.
const MAX_FILL_CALLS: u64 = 256;
/// The maximum size of the puts in flight while the keys are first written.
const MAX_FILL_BYTES: u64 = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum BenchWorkload {
    /// Puts only
    Put,
    /// Gets only
    Get,
    /// Equal numbers of gets and puts
    Mixed,
}

/// Why a benchmark stops before its duration is over.
pub(super) enum BenchStopReason {
    /// The benchmark has used half of the memory, disk space or quota that was free at its start.
    /// It stops there so that it does not fill up the cluster.
    Memory,
    Signal(i32),
    /// A call failed with an error that later calls would get too.
    Error(Error),
}

/// The state that all benchmark threads share.
pub(super) struct BenchLoad {
    prefix: String,
    /// The number of keys. Their names are `prefix` followed by 0, 1, 2 and so on.
    keys: u64,
    value: Bytes,
    random: RandomState,
    /// How many more bytes the benchmark's puts may add to the store before the benchmark stops.
    /// Each put subtracts its estimated size. Polling the cluster's free space is not enough,
    /// because large values could fill the store between two polls.
    remaining_bytes: AtomicU64,
    /// When the first task began its measured calls. All threads count the duration and the
    /// `--rate` schedule from it.
    started_at: OnceLock<Instant>,
    /// Numbers the measured calls across all threads. A call's number determines its key, whether
    /// it is a put or a get in a mixed workload, and its start time under `--rate`.
    started_call_count: AtomicU64,
    success_count: AtomicU64,
    stop: OnceLock<BenchStopReason>,
    stopping: CancellationToken,
}

/// The latencies and errors of the measured calls.
pub(super) struct BenchStats {
    /// The latencies of the successful calls, in microseconds and to about 1%.
    latencies: DDSketch,
    pub(super) errors: u64,
    /// One of the errors, as an example for the report.
    pub(super) error: Option<Error>,
    pub(super) elapsed: Duration,
}

/// The kind of a single call of a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BenchCall {
    Put,
    Get,
}

impl BenchWorkload {
    pub(super) fn reads(self) -> bool {
        self != BenchWorkload::Put
    }
}

impl BenchLoad {
    pub(super) fn new(prefix: String, keys: u64, value_bytes: usize, max_bytes: u64) -> BenchLoad {
        BenchLoad {
            prefix,
            keys,
            value: vec![b'v'; value_bytes].into(),
            random: RandomState::default(),
            remaining_bytes: max_bytes.into(),
            started_at: OnceLock::new(),
            started_call_count: AtomicU64::new(0),
            success_count: AtomicU64::new(0),
            stop: OnceLock::new(),
            stopping: CancellationToken::new(),
        }
    }

    /// Returns the estimated space that one put takes in the store. The factor of 1.5 allows for
    /// etcd's partly empty database pages.
    pub(super) fn put_bytes(&self) -> u64 {
        VERSION_OVERHEAD_BYTES + (self.prefix.len() + self.value.len()) as u64 * 3 / 2
    }

    /// Stops starting new calls. Calls in flight are not cancelled but awaited, so that no put
    /// lands after the keys are removed.
    pub(super) fn stop(&self, reason: BenchStopReason) {
        self.stop.get_or_init(|| reason);
        self.stopping.cancel();
    }

    pub(super) fn stop_reason(&self) -> Option<&BenchStopReason> {
        self.stop.get()
    }

    pub(super) fn success_count(&self) -> u64 {
        self.success_count.load(Relaxed)
    }

    /// Writes each key once.
    pub(super) async fn fill(self: &Arc<Self>, client: &Client) {
        let tasks = (MAX_FILL_BYTES / self.put_bytes()).clamp(1, MAX_FILL_CALLS);
        let fill = |first| {
            let load = Arc::clone(self);
            let client = client.clone();
            async move {
                for key in (first..load.keys).step_by(tasks as usize) {
                    match load.call(&client, key, BenchCall::Put).await {
                        Some(Ok(())) => {}
                        Some(Err(error)) => load.stop(BenchStopReason::Error(error)),
                        None => break,
                    }
                }
            }
        };
        (0..tasks).map(fill).collect::<JoinSet<_>>().join_all().await;
    }

    /// Makes calls in `tasks` tasks on this thread until `duration` is over. `rate` is the total of
    /// all threads, in calls per second.
    pub(super) async fn run(
        self: Arc<Self>,
        client: Client,
        tasks: u64,
        workload: BenchWorkload,
        duration: Duration,
        rate: Option<u32>,
    ) -> BenchStats {
        // A first call connects and logs in, so that this is not measured. If it fails, the
        // measured calls report the error.
        let _ = client.space().await;

        let stats = Rc::<RefCell<BenchStats>>::default();
        let local_tasks = LocalSet::new();
        for _ in 0..tasks {
            let load = Arc::clone(&self);
            let client = client.clone();
            let stats = Rc::clone(&stats);
            local_tasks.spawn_local(async move {
                let started_at = *load.started_at.get_or_init(Instant::now);
                let end = started_at + duration;
                loop {
                    let number = load.started_call_count.fetch_add(1, Relaxed);
                    let now = Instant::now();
                    // With a rate, each call has a scheduled time. A late call is timed from then,
                    // to avoid coordinated omission.
                    let mut timed_from = rate.map_or(now, |calls_per_second| {
                        started_at + Duration::from_secs(number) / calls_per_second
                    });
                    if timed_from > now {
                        load.stopping.run_until_cancelled(sleep_until(timed_from.min(end))).await;
                        timed_from = Instant::now();
                    }

                    if timed_from.max(now) >= end {
                        return;
                    }

                    let is_put = workload == BenchWorkload::Put
                        || workload == BenchWorkload::Mixed && number % 2 == 1;
                    let key = load.random.hash_one(number) % load.keys;
                    let call = if is_put { BenchCall::Put } else { BenchCall::Get };
                    let Some(result) = load.call(&client, key, call).await else { return };
                    stats.borrow_mut().record(result, timed_from.elapsed());
                }
            });
        }

        local_tasks.await;
        BenchStats {
            elapsed: self.started_at.get().map_or_default(Instant::elapsed),
            ..stats.take()
        }
    }

    /// Makes one call for the key with the number `key`. Returns `None`, without a call, once the
    /// benchmark has been told to stop.
    async fn call(&self, client: &Client, key: u64, call: BenchCall) -> Option<Result<(), Error>> {
        let take = |left: u64| left.checked_sub(self.put_bytes());
        if call == BenchCall::Put
            && self.remaining_bytes.try_update(Relaxed, Relaxed, take).is_err()
        {
            self.stop(BenchStopReason::Memory);
        }

        if self.stop_reason().is_some() {
            return None;
        }

        let key = format!("{}{key}", self.prefix);
        let result = match call {
            BenchCall::Put => {
                client.send_put(PutRequest::new(key, self.value.clone())).await.map(drop)
            }
            BenchCall::Get => client.range(RangeRequest::new(&key)).await.and_then(|response| {
                response
                    .kvs
                    .first()
                    .filter(|kv| kv.value == self.value)
                    .map(drop)
                    .ok_or(Error::NotFound)
            }),
        };

        match &result {
            Ok(()) => _ = self.success_count.fetch_add(1, Relaxed),
            Err(error @ (Error::Invalid { .. } | Error::Other { .. })) => {
                self.stop(BenchStopReason::Error(error.clone()));
            }
            // The call may have failed without any I/O. Yield, or this task would spin and starve
            // the others.
            Err(_) => tokio::task::yield_now().await,
        }
        Some(result)
    }
}

impl Default for BenchStats {
    fn default() -> BenchStats {
        let latencies = DDSketch::new(Config::defaults());
        BenchStats { latencies, errors: 0, error: None, elapsed: Duration::ZERO }
    }
}

impl BenchStats {
    fn record(&mut self, result: Result<(), Error>, latency: Duration) {
        match result {
            Ok(()) => self.latencies.add(latency.as_secs_f64() * 1e6),
            Err(error) => {
                self.errors += 1;
                self.error = Some(error);
            }
        }
    }

    pub(super) fn merge(mut self, other: BenchStats) -> BenchStats {
        self.latencies.merge(&other.latencies).expect("all have one configuration");
        let errors = self.errors + other.errors;
        let elapsed = self.elapsed.max(other.elapsed);
        BenchStats { latencies: self.latencies, errors, error: self.error.or(other.error), elapsed }
    }

    pub(super) fn successes(&self) -> u64 {
        self.latencies.count() as u64
    }

    /// Returns the latency at the quantile `quantile` (0 to 1) of the successful calls.
    pub(super) fn latency_ms(&self, quantile: f64) -> Option<f64> {
        let estimate_micros = self.latencies.quantile(quantile).ok()??;
        let max_micros = self.latencies.max()?;
        Some(estimate_micros.min(max_micros).round() / 1e3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentiles_of_all_threads_are_within_two_percent() {
        let stats = |all_ms: std::ops::Range<u64>| {
            let mut stats = BenchStats::default();
            all_ms.for_each(|ms| stats.record(Ok(()), Duration::from_millis(ms)));
            stats
        };
        let parts = [500..990, 1..3, 0..0, 990..1001, 3..500].map(stats);
        let sum = parts.into_iter().fold(BenchStats::default(), BenchStats::merge);
        assert_eq!((sum.successes(), stats(0..0).latency_ms(0.5)), (1000, None));
        for quantile in [0.1, 0.5, 0.9, 0.999, 1.0] {
            let measured_ms = sum.latency_ms(quantile).expect("there are calls");
            assert!((measured_ms / quantile - 1000.0).abs() < 20.0, "{quantile}: {measured_ms}");
        }
    }
}
