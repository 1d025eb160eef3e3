//! Makes the calls of `mokv bench`, and counts them.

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

/// The estimated memory that a store uses per key version, in addition to the key prefix and the value.
const VERSION_BYTES: u64 = 200;
/// The maximum number of calls, and of bytes, in flight while the keys are first written.
const FILLERS: (u64, u64) = (256, 8 << 20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Workload {
    /// Only puts
    Put,
    /// Only gets
    Get,
    /// As many gets as puts
    Mixed,
}

/// Why a benchmark stops before its duration is over.
pub(super) enum Stop {
    Memory,
    Signal(i32),
    /// A call failed with an error that later calls would get too.
    Refusal(Error),
}

/// The state that all benchmark threads share.
pub(super) struct Load {
    prefix: String,
    keys: u64,
    value: Bytes,
    random: RandomState,
    /// The memory budget left for puts. It is tracked locally, because with large values the store could fill up between two polls of its usage.
    left_bytes: AtomicU64,
    began: OnceLock<Instant>,
    begun_calls: AtomicU64,
    answered: AtomicU64,
    stop: OnceLock<Stop>,
    stopping: CancellationToken,
}

/// The latencies and errors of the measured calls.
pub(super) struct Tally {
    /// The latencies of the successful calls, in microseconds and to about 1%.
    latencies: DDSketch,
    pub(super) errors: u64,
    pub(super) error: Option<Error>,
    pub(super) elapsed: Duration,
}

impl Workload {
    pub(super) fn reads(self) -> bool {
        self != Workload::Put
    }
}

impl Load {
    pub(super) fn new(prefix: String, keys: u64, value_bytes: usize, max_bytes: u64) -> Load {
        let (random, began, begun_calls, answered, stop, stopping) = Default::default();
        let value = vec![b'v'; value_bytes].into();
        let left_bytes = max_bytes.into();
        Load {
            prefix,
            keys,
            value,
            random,
            left_bytes,
            began,
            begun_calls,
            answered,
            stop,
            stopping,
        }
    }

    /// Returns the estimated space that one put takes in the store. The factor of 1.5 allows for etcd's partly empty database pages.
    pub(super) fn put_bytes(&self) -> u64 {
        VERSION_BYTES + (self.prefix.len() + self.value.len()) as u64 * 3 / 2
    }

    /// Stops starting new calls. Calls in flight are not cancelled but awaited, so that no put lands after the keys are removed.
    pub(super) fn stop(&self, reason: Stop) {
        self.stop.get_or_init(|| reason);
        self.stopping.cancel();
    }

    pub(super) fn stopped(&self) -> Option<&Stop> {
        self.stop.get()
    }

    pub(super) fn answered(&self) -> u64 {
        self.answered.load(Relaxed)
    }

    /// Writes each key once.
    pub(super) async fn fill(self: &Arc<Self>, client: &Client) {
        let tasks = (FILLERS.1 / self.put_bytes()).clamp(1, FILLERS.0);
        let fill = |first| {
            let load = Arc::clone(self);
            let client = client.clone();
            async move {
                for key in (first..load.keys).step_by(tasks as usize) {
                    match load.call(&client, key, true).await {
                        Some(Ok(())) => {}
                        Some(Err(error)) => load.stop(Stop::Refusal(error)),
                        None => break,
                    }
                }
            }
        };
        (0..tasks).map(fill).collect::<JoinSet<_>>().join_all().await;
    }

    /// Makes calls in `tasks` tasks on this thread until `duration` is over. `rate` is the total of all threads, in calls per second.
    pub(super) async fn run(
        self: Arc<Self>,
        client: Client,
        tasks: u64,
        workload: Workload,
        duration: Duration,
        rate: Option<u32>,
    ) -> Tally {
        // A first call connects and logs in, so that this is not measured. If it fails, the measured calls report the error.
        let _ = client.space().await;

        let tally = Rc::<RefCell<Tally>>::default();
        let all = LocalSet::new();
        for _ in 0..tasks {
            let load = Arc::clone(&self);
            let client = client.clone();
            let tally = Rc::clone(&tally);
            all.spawn_local(async move {
                let began = *load.began.get_or_init(Instant::now);
                let end = began + duration;
                loop {
                    let number = load.begun_calls.fetch_add(1, Relaxed);
                    let now = Instant::now();
                    // With a rate, each call has a scheduled time. A late call is timed from then, to avoid coordinated omission.
                    let mut from = rate.map_or(now, |it| began + Duration::from_secs(number) / it);
                    if from > now {
                        load.stopping.run_until_cancelled(sleep_until(from.min(end))).await;
                        from = Instant::now();
                    }

                    if from.max(now) >= end {
                        return;
                    }

                    let puts =
                        workload == Workload::Put || workload == Workload::Mixed && number % 2 == 1;
                    let key = load.random.hash_one(number) % load.keys;
                    let Some(result) = load.call(&client, key, puts).await else { return };
                    tally.borrow_mut().count(result, from.elapsed());
                }
            });
        }

        all.await;
        Tally { elapsed: self.began.get().map_or_default(Instant::elapsed), ..tally.take() }
    }

    /// Makes one call, unless the load has stopped.
    async fn call(&self, client: &Client, key: u64, puts: bool) -> Option<Result<(), Error>> {
        let take = |left: u64| left.checked_sub(self.put_bytes());
        if puts && self.left_bytes.try_update(Relaxed, Relaxed, take).is_err() {
            self.stop(Stop::Memory);
        }

        let key = self.stopped().is_none().then(|| format!("{}{key}", self.prefix))?;
        let result = match puts {
            true => client.send_put(PutRequest::new(key, self.value.clone())).await.map(drop),
            false => client.range(RangeRequest::new(&key)).await.and_then(|found| {
                found
                    .kvs
                    .first()
                    .filter(|it| it.value == self.value)
                    .map(drop)
                    .ok_or(Error::NotFound)
            }),
        };

        match &result {
            Ok(()) => _ = self.answered.fetch_add(1, Relaxed),
            Err(it @ (Error::Invalid { .. } | Error::Other { .. })) => {
                self.stop(Stop::Refusal(it.clone()));
            }
            // The call may have failed without any I/O. Yield, or this task would spin and starve the others.
            Err(_) => tokio::task::yield_now().await,
        }
        Some(result)
    }
}

impl Default for Tally {
    fn default() -> Tally {
        let latencies = DDSketch::new(Config::defaults());
        Tally { latencies, errors: 0, error: None, elapsed: Duration::ZERO }
    }
}

impl Tally {
    fn count(&mut self, result: Result<(), Error>, latency: Duration) {
        match result {
            Ok(()) => self.latencies.add(latency.as_secs_f64() * 1e6),
            Err(error) => (self.errors, self.error) = (self.errors + 1, Some(error)),
        }
    }

    pub(super) fn plus(mut self, other: Tally) -> Tally {
        self.latencies.merge(&other.latencies).expect("all have one configuration");
        let errors = self.errors + other.errors;
        let elapsed = self.elapsed.max(other.elapsed);
        Tally { latencies: self.latencies, errors, error: self.error.or(other.error), elapsed }
    }

    pub(super) fn successes(&self) -> u64 {
        self.latencies.count() as u64
    }

    /// Returns the latency at the quantile `share` (0 to 1) of the successful calls.
    pub(super) fn latency_ms(&self, share: f64) -> Option<f64> {
        Some(self.latencies.quantile(share).ok()??.min(self.latencies.max()?).round() / 1e3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentiles_of_all_threads_are_within_two_percent() {
        let tally = |all_ms: std::ops::Range<u64>| {
            let mut tally = Tally::default();
            all_ms.for_each(|ms| tally.count(Ok(()), Duration::from_millis(ms)));
            tally
        };
        let parts = [500..990, 1..3, 0..0, 990..1001, 3..500].map(tally);
        let sum = parts.into_iter().fold(Tally::default(), Tally::plus);
        assert_eq!((sum.successes(), tally(0..0).latency_ms(0.5)), (1000, None));
        for share in [0.1, 0.5, 0.9, 0.999, 1.0] {
            let found_ms = sum.latency_ms(share).expect("there are calls");
            assert!((found_ms / share - 1000.0).abs() < 20.0, "{share}: {found_ms}");
        }
    }
}
