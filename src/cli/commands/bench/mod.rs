//! Measures the throughput and latency of a cluster of mökv or etcd: `mokv bench`.
//!
//! A run writes only under a new random prefix, uses at most half of the cluster's free space, and
//! deletes its keys at the end. The `load` module makes the calls.

mod load;

use std::hash::{BuildHasher, RandomState};
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::value_parser;
use indicatif::{HumanBytes, ProgressBar};
use mokv_client::{Client, Keys, MAX_VALUE_BYTES, RangeRequest, Space};
use serde::Serialize;
use tokio::task::JoinSet;

use self::load::{BenchLoad, BenchStats, BenchStopReason, BenchWorkload};
use crate::cli::client::{ClientArgs, ClientConnector};
use crate::cli::exit::{CliError, failed, note, print_stderr, warn_if_unoptimised, warning};
use crate::cli::input::{confirm, values};
use crate::cli::output::{OutputFormat, print_rows};
use crate::cli::process::signals::{SignalReceiver, signal_exit_code};

const HELP: &str = "\
The benchmark writes only under a new prefix, which it deletes when it finishes or on Ctrl-C. It \
uses at most half of the free memory, disk space and quota; etcd reports only its backend quota. \
It never compacts, so its writes remain in the history and may displace older history. If the \
cluster contains keys, it asks for confirmation first.

Gets are linearizable, and puts are durable on a majority. With --rate, the latency of a delayed \
request is measured from its scheduled time.

Output:
  table  CALLS, ERRORS, CALLS/S, P50, P90, P99, P99.9, MAX (the default)
  plain  the same, tab-separated, without a header
  json   {\"workload\", \"calls\", \"errors\", \"seconds\", \"calls_per_second\", \"p50_ms\", \"p90_ms\", \
\"p99_ms\", \"p999_ms\", \"max_ms\", \"stopped_by\"}

`calls` includes failed requests; the other figures do not. Exits with 1 if any request failed, or \
if none was sent.";

/// How often progress is printed and the cluster's free space is checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of attempts to remove the benchmark's keys. An overloaded cluster may need
/// several.
const MAX_REMOVAL_ATTEMPTS: usize = 5;
/// etcd's default quota, which is assumed if neither the server nor `--quota` gives one.
const DEFAULT_QUOTA_BYTES: usize = 2 << 30;

/// Measures throughput and latency.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct BenchArgs {
    /// The type of requests to send
    workload: BenchWorkload,
    /// The number of concurrent requests
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u64).range(1..=100_000))]
    concurrency: u64,
    /// The duration of the benchmark
    #[arg(long, default_value = "10s", value_parser = parse_run_time)]
    duration: Duration,
    /// The number of keys; each request picks one at random
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// The size of each value, up to 1MiB
    #[arg(long, value_name = "SIZE", default_value = "64", value_parser = parse_value_size)]
    value_size: usize,
    /// The number of requests per second [default: as many as possible]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// The number of client threads, each with its own connections [default: half of the cores, up
    /// to 8]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=256))]
    threads: Option<u64>,
    /// Create the benchmark's keys under this prefix, for a user who can write only certain keys
    #[arg(long, default_value = "mokv-bench/")]
    prefix: String,
    /// The backend quota of etcd before 3.6, which does not report it [default: 2GiB]
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
    quota: Option<usize>,
    /// Do not ask for confirmation, even if the cluster contains keys
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Serialize)]
struct BenchReport {
    workload: BenchWorkload,
    calls: u64,
    errors: u64,
    seconds: f64,
    calls_per_second: f64,
    p50_ms: Option<f64>,
    p90_ms: Option<f64>,
    p99_ms: Option<f64>,
    p999_ms: Option<f64>,
    max_ms: Option<f64>,
    stopped_by: &'static str,
}

/// One benchmark run in progress. Its keys must be removed at the end.
struct BenchRun<'a> {
    args: &'a BenchArgs,
    client: Client,
    connector: ClientConnector,
    load: Arc<BenchLoad>,
    /// The cluster's free space for data at the start of the run.
    free_bytes: u64,
}

impl BenchArgs {
    fn free_bytes(&self, space: Space) -> u64 {
        let quota = self.quota.unwrap_or(DEFAULT_QUOTA_BYTES) as u64;
        space.free_bytes.unwrap_or(quota.saturating_sub(space.used_bytes))
    }
}

fn parse_run_time(text: &str) -> Result<Duration, String> {
    const YEAR: Duration = Duration::from_hours(365 * 24);
    let limit = values::time_limit(text)?;
    if limit <= YEAR { Ok(limit) } else { Err("give at most 365d".to_owned()) }
}

fn parse_value_size(text: &str) -> Result<usize, String> {
    let bytes = if text.trim() == "0" { 0 } else { values::size(text)? };
    if bytes <= MAX_VALUE_BYTES { Ok(bytes) } else { Err("give at most 1MiB".to_owned()) }
}

pub(crate) fn run(args: &BenchArgs) -> Result<(), CliError> {
    warn_if_unoptimised();
    args.client.run_with_connector(|client, connector| async move {
        let prefix = format!("{}{:016x}/", args.prefix, RandomState::new().hash_one(()));
        let space = client.space().await?;
        if space.free_bytes.is_none() && args.quota.is_none() {
            warning!("this etcd does not tell its quota; if that is below 2GiB, give --quota");
        }

        let free_bytes = args.free_bytes(space);
        let load = Arc::new(BenchLoad::new(prefix.clone(), args.keys, args.value_size, free_bytes / 2));
        let needed_bytes = load.put_bytes() * if args.workload.reads() { args.keys } else { 1 };
        if needed_bytes > free_bytes / 2 {
            let needed = HumanBytes(needed_bytes);
            let free = HumanBytes(free_bytes);
            return Err(failed!("the keys need {needed}, which is over half of the free {free}; lower --keys or --value-size"));
        }

        if !args.yes && has_keys(&client).await? {
            confirm("This cluster has keys, and the load will slow its clients. Its writes stay in the history, and may take half of the free space. Go on?").await?;
        }

        let mut signals = SignalReceiver::forwarded()?;
        let run = BenchRun { args, client, connector, load: Arc::clone(&load), free_bytes };
        // On the first signal, stop making calls but still delete the benchmark's keys. On a second
        // signal, exit without waiting for that delete.
        let interrupted = async {
            load.stop(BenchStopReason::Signal(signals.next().await.as_raw()));
            note!("stopping, and removing the keys");
            signals.next().await;
            "interrupted again".to_owned()
        };

        let removal = args.client.advice("delete").flag("prefix").operand(&prefix);
        let keys_left_error = |why| CliError::Failed(why).with_remedy(format!("remove the keys with `{removal}`"));
        let (measured, removed) = tokio::select! {
            results = async { (run.measure().await, remove(&run.client, &prefix).await) } => results,
            why = interrupted => return Err(keys_left_error(why)),
        };

        let reported = measured.and_then(|stats| run.report(&stats));
        if removed.is_ok() && load.success_count() > 0 {
            tokio::select! { () = run.report_leftover_history(&prefix) => {}, _ = signals.next() => {} }
        }

        match (removed, load.stop_reason()) {
            // The user may not write under the prefix, so no key is left behind.
            (Err(error), _) if error.is_permission_denied() && load.success_count() == 0 => reported,
            (Err(error), _) => Err(keys_left_error(error.to_string())),
            (Ok(()), Some(BenchStopReason::Signal(signal))) => std::process::exit(signal_exit_code(*signal)),
            (Ok(()), _) => reported,
        }
    })
}

/// Returns whether the cluster has any keys. Assumes that it does if the user lacks the permission
/// to count them.
async fn has_keys(client: &Client) -> Result<bool, CliError> {
    match client.range(RangeRequest::new(Keys::prefix("")).count_only()).await {
        Err(error) if error.is_permission_denied() => Ok(true),
        response => Ok(response?.count > 0),
    }
}

async fn remove(client: &Client, prefix: &str) -> Result<(), mokv_client::Error> {
    for _ in 1..MAX_REMOVAL_ATTEMPTS {
        if client.delete_prefix(prefix).await.is_ok() {
            return Ok(());
        }
    }
    client.delete_prefix(prefix).await.map(drop)
}

impl BenchRun<'_> {
    /// Writes the keys if the workload reads them, then runs the load on all threads and merges
    /// their statistics.
    async fn measure(&self) -> Result<BenchStats, CliError> {
        let BenchArgs { workload, concurrency, duration, rate, threads, keys, .. } = *self.args;
        if workload.reads() {
            self.with_progress(&format!("writing {keys} keys"), self.load.fill(&self.client)).await;
        }

        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        let threads = threads.unwrap_or((cores / 2).clamp(1, 8)).min(concurrency);
        let mut running = JoinSet::new();
        for thread in 0..threads {
            let load = Arc::clone(&self.load);
            let connector = self.connector.clone();
            // Divides `concurrency` among the threads, including the remainder.
            let tasks = (concurrency + thread) / threads;
            running.spawn_blocking(move || {
                connector
                    .run(async |client| Ok(load.run(client, tasks, workload, duration, rate).await))
            });
        }

        let thread_stats = self.with_progress("measuring", running.join_all()).await;
        thread_stats.into_iter().try_fold(BenchStats::default(), |sum, stats| Ok(sum.merge(stats?)))
    }

    /// Shows the progress of `work`, and stops the load once half of the free space is used.
    async fn with_progress<T>(&self, stage: &str, work: impl Future<Output = T>) -> T {
        let bar = ProgressBar::new_spinner();
        let began = Instant::now();

        let show = async {
            loop {
                let before = self.load.success_count();
                tokio::time::sleep(INTERVAL).await;
                let seconds = began.elapsed().as_secs();
                let calls = self.load.success_count() - before;
                let line = format!("mokv: {stage}: {seconds} s, {calls} calls a second");
                if io::stderr().is_terminal() { bar.set_message(line) } else { print_stderr(&line) }
            }
        };

        let guard = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if self
                    .client
                    .space()
                    .await
                    .is_ok_and(|space| self.args.free_bytes(space) < self.free_bytes / 2)
                {
                    self.load.stop(BenchStopReason::Memory);
                }
            }
        };

        let output = tokio::select! { output = work => output, never = show => never, never = guard => never };
        bar.finish_and_clear();
        output
    }

    /// Prints how much space the run's history still takes, and the commands that free it.
    async fn report_leftover_history(&self, prefix: &str) {
        let (space, read) =
            tokio::join!(self.client.space(), self.client.range(RangeRequest::new(prefix)));
        let space_note = space.map_or(String::new(), |usage| {
            let [before, now] = [self.free_bytes, self.args.free_bytes(usage)].map(HumanBytes);
            format!("; the room for data was {before}, and is {now}")
        });
        let revision =
            read.map_or("REVISION".to_owned(), |response| response.revision().to_string());
        let compact = self.args.client.etcdctl_advice("compact").operand(revision);
        let defrag = self.args.client.etcdctl_advice("defrag").flag("cluster");
        note!("the keys are removed, but their history stays until a compaction{space_note}");
        note!("to drop the history of all keys now, run `{compact}`, and on etcd also `{defrag}`");
    }

    /// Prints the results. Fails if any call failed, or if none was made.
    fn report(&self, stats: &BenchStats) -> Result<(), CliError> {
        let stopped_by = match self.load.stop_reason() {
            None => "duration",
            Some(BenchStopReason::Error(error)) if stats.successes() == 0 => {
                return Err(error.clone().into());
            }
            Some(BenchStopReason::Error(_)) => "error",
            Some(BenchStopReason::Signal(_)) => "signal",
            Some(BenchStopReason::Memory) => {
                note!("stopped early, at half of the free memory, disk or quota");
                "memory"
            }
        };

        let latencies = [0.5, 0.9, 0.99, 0.999, 1.0].map(|quantile| stats.latency_ms(quantile));
        let [p50_ms, p90_ms, p99_ms, p999_ms, max_ms] = latencies;
        let errors = stats.errors;
        let seconds = stats.elapsed.as_millis().max(1) as f64 / 1e3;
        let report = BenchReport {
            workload: self.args.workload,
            calls: stats.successes() + errors,
            errors,
            seconds,
            calls_per_second: (stats.successes() as f64 / seconds).round(),
            p50_ms,
            p90_ms,
            p99_ms,
            p999_ms,
            max_ms,
            stopped_by,
        };

        let [p50, p90, p99, p999, max] =
            latencies.map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms:.2} ms")));
        let calls = report.calls.to_string();
        let rate = report.calls_per_second.to_string();
        let row = [calls, errors.to_string(), rate, p50, p90, p99, p999, max];
        let header = ["CALLS", "ERRORS", "CALLS/S", "P50", "P90", "P99", "P99.9", "MAX"];
        let format = self.args.client.output.unwrap_or(OutputFormat::Table);
        let printed = print_rows(format, &header, [row], &report);

        // Report failed calls even if printing failed too. A closed pipe on stdout makes `mokv`
        // exit with 0, which would hide them.
        match &stats.error {
            Some(error) => Err(failed!("{errors} calls failed, such as: {error}")),
            None if report.calls == 0 => Err(failed!(
                "no call was measured; raise --duration, or lower --keys or --value-size"
            )),
            None => printed,
        }
    }
}
