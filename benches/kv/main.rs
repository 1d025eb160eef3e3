//! Benchmarks that compare mökv with etcd or with another build of mökv, each with three members on
//! this machine.
//!
//! `make bench` runs the benchmarks in `parts`, and docs/performance.md describes the method. To
//! keep the comparison fair:
//!
//! - Both stores get the same bytes from the same load generator.
//! - Both use their defaults: puts are durable on a majority, and reads are linearizable.
//! - etcd has a separate port for HTTP, which makes its gRPC over TLS faster.
//! - With TLS, the members of both stores also authenticate each other.
//! - Writes are checked against the store's revision, and reads by the size of the responses. A
//!   single failed call ends its benchmark.
//!
//! `make failover` measures the downtime after a leader's failure instead: see `failover`.
#![allow(clippy::print_stdout, reason = "printing is what a bench does")]

mod auth;
mod channel;
mod disk;
mod etcd;
mod failover;
mod floor;
mod http2;
mod keys;
mod link;
mod load;
mod machine;
mod mokv;
mod parts;
mod report;
mod store;
mod valkey;
mod watchers;

use std::error::Error;
use std::fs::{self, File};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, panic};

use clap::Parser;
use rustix::process::{Pid, Signal, getpgid, kill_process};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Measures mökv beside etcd.
#[derive(Parser)]
#[command(bin_name = "make bench", after_help = parts::help())]
struct BenchOptions {
    /// Parts and rows to measure [default: all but ghz, workloads, go-client, python, restart, secure-shards, cores, recovery, growth, kubernetes, archive, slow-disk, cloud, overload, neighbours, quotas, deletes, migrate, commands, mirror, counters and expiring]
    names: Vec<String>,
    /// Number of rounds [default: 5; with counters or python: 3; failover: 200]
    #[arg(long, env = "MOKV_BENCH_ROUNDS")]
    rounds: Option<NonZeroUsize>,
    /// Length of a measurement [default: 1]
    #[arg(long, env = "MOKV_BENCH_SECONDS", value_parser = seconds)]
    seconds: Option<Duration>,
    /// Another binary of mökv, which takes the place of etcd
    #[arg(long, env = "MOKV_BASELINE")]
    baseline: Option<PathBuf>,
    /// Measures etcd as well as the baseline
    #[arg(long, conflicts_with = "alone")]
    with_etcd: bool,
    /// Measures neither etcd, Valkey nor the baseline
    #[arg(long)]
    alone: bool,
    /// Number of keys of memory, tail, recovery-small, migrate-small and mirror [default: 1000000], of restart, quotas and expiring [10000000], of deletes [300000] and of commands [30000]; only size of growth; first size of kubernetes [130000] and of archive [100000]
    #[arg(long)]
    keys: Option<NonZeroUsize>,
    /// Sizes of the values with their history, comma separated [default: recovery: 1GB; migrate: 100MB,1GB]
    #[arg(long, value_delimiter = ',', value_parser = size)]
    sizes: Vec<u64>,
    /// Gives recovery and migrate values from 300 bytes to 20 KiB, instead of 4 KiB
    #[arg(long)]
    mixed: bool,
    /// Back ends of mökv in neighbours, comma separated
    #[arg(long, value_delimiter = ',', default_value = "auto", value_parser = ["auto", "uring", "epoll"])]
    io: Vec<String>,
    /// Numbers of mökv's executors in neighbours, comma separated
    #[arg(long, value_delimiter = ',', default_value = "1")]
    executors: Vec<NonZeroUsize>,
    /// Directory for the results [default: target/bench]
    #[arg(long)]
    output: Option<PathBuf>,
}

fn main() -> ExitCode {
    kill_children_on_panic();
    let result = match Vec::from_iter(env::args().skip(1)).split_first() {
        Some((first, arguments)) if first == floor::MEMBER => floor::member(arguments),
        Some((first, arguments)) if first == disk::DEVICE => disk::run_device(arguments),
        _ => run(&BenchOptions::parse()),
    };
    let result = result.inspect_err(|error| eprintln!("error: {error}"));
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Installs a panic hook that kills the child processes. A release build aborts on a panic, so no
/// destructor would stop the servers.
fn kill_children_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            for id in
                children.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?))
            {
                // Skip the process of a slow disk. It leads its own process group, and unmounts
                // itself.
                if getpgid(Some(id)) != Ok(id) {
                    let _has_ended = kill_process(id, Signal::KILL);
                }
            }
        }
    }));
}

fn run(options: &BenchOptions) -> Result<()> {
    let temporary =
        env::current_exe()?.ancestors().nth(2).ok_or("no target directory")?.join("tmp");
    fs::create_dir_all(&temporary)?;
    let lock = File::create(temporary.join("bench.lock"))?;
    lock.try_lock().map_err(|_| "another bench uses this directory; wait for its end")?;

    let data = temporary.join("bench");
    let machine = machine::describe(&data)?;
    println!("{machine}");

    let rounds = |default| options.rounds.map_or(default, NonZeroUsize::get);
    let duration = options.seconds.unwrap_or(Duration::from_secs(1));
    match options.names.split_first() {
        Some((first, _)) if first == "failover" => {
            failover::run(&data, rounds(200), options.baseline.as_deref())
        }
        _ => {
            let output = options.output.clone().unwrap_or(temporary.with_file_name("bench"));
            // A round of `counters` starts sixteen clusters, and one of `python` takes a minute.
            let is_long =
                |name: &String| name.starts_with("counters") || name.starts_with("python");
            let rounds = rounds(if options.names.iter().any(is_long) { 3 } else { 5 });
            parts::BenchSession::new(options, data, output, rounds, duration).run(&machine)
        }
    }
}

fn size(text: &str) -> std::result::Result<u64, &'static str> {
    let bytes = parse_size::parse_size(text).ok().filter(|size_bytes| *size_bytes >= 1_000_000);
    bytes.ok_or("give a size of at least 1MB, such as 300MB or 3GB")
}

fn seconds(text: &str) -> std::result::Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|value| (0.01..=3600.0).contains(value));
    seconds.map(Duration::from_secs_f64).ok_or("give a number from 0.01 to 3600")
}
