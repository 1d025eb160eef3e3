//! Measures stores with a million keys: their memory, and the tail latency of puts across
//! snapshots.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Command;
use std::time::Duration;

use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;

use super::{BenchPart, BenchSession, STORES};
use crate::Result;
use crate::keys::{self, CallWorkload, PAYLOAD_BYTES, VALUE};
use crate::load::{self, LoadShape, quantile_ms};
use crate::report::{cell, number};
use crate::store::{self, BenchStore};

pub(super) const PART: BenchPart =
    BenchPart { name: "million", rows: || vec![MEMORY.into(), TAIL.into()], run };

const MEMORY: &str = "memory";
const TAIL: &str = "tail";
const REDIS: &str = "Redis";
/// The pause before memory is measured, as a multiple of `--seconds`. It lets garbage collection
/// and a running snapshot finish.
const REST: u32 = 10;
/// The minimum duration of the open loop, as a multiple of `--seconds`.
const OPEN_LOOP: u32 = 4;
/// The longest wait for a snapshot of every member.
const SNAPSHOT_LIMIT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of keys that are sent to Redis in one batch.
const BATCH: usize = 100;

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let count = bench.options.keys.map_or(1_000_000, usize::from);
    let [memory, tail] = [MEMORY, TAIL].map(|row| names.iter().any(|selected| selected == row));
    let each = |bytes: usize| [("bytes_a_key", bytes as f64 / count as f64)];

    bench.alternate(
        &bench.measured(),
        |bench, store| {
            let resident = || store::memory_of(store.leader_process()?, "VmRSS");
            let before = resident()?;
            keys::fill(store, count)?;
            if memory {
                std::thread::sleep(REST * bench.duration);
                bench.report.record(MEMORY, store.name, &each(resident()?.saturating_sub(before)));
            }
            Ok(())
        },
        |bench, store| if tail { measure_tail(bench, store, count) } else { Ok(()) },
    )?;

    let count_text = number(count as f64);
    if memory {
        match (!bench.options.alone).then(|| redis_memory(bench, count)) {
            Some(Ok(bytes)) => bench.report.record(MEMORY, REDIS, &each(bytes)),
            Some(Err(error)) => {
                eprintln!("no figure of Redis (Debian package redis-server): {error}")
            }
            None => {}
        }
        let [ours, baseline, etcd] = STORES;
        let bytes = [ours, baseline, etcd, REDIS]
            .map(|store_name| number(bench.report.median(MEMORY, store_name, "bytes_a_key")));
        let title = format!("Memory of the leader with {count_text} keys:");
        let line = [vec![format!("bytes for an item of {PAYLOAD_BYTES}")], bytes.into()].concat();
        bench.report.table(
            &title,
            &format!("memory | {ours} | {baseline} | {etcd} | {REDIS}"),
            &[line],
        );
    }

    if tail {
        let [rate, snapshots, p50, p99, p999] =
            ["per_second", "snapshots", "p50_ms", "p99_ms", "p999_ms"]
                .map(|figure| bench.medians(TAIL, figure));
        let ratios = [p999[0] / p999[1], p999[0] / p999[2]];
        let figures = [rate, snapshots, p50, p99, p999].map(cell).into();
        bench.report.table(
            &format!(
                "Open loop at half of the saturated rate, {count_text} keys, {}:",
                bench.legend()
            ),
            "request | requests/s | snapshots | p50, ms | p99, ms | p99.9, ms | ratio",
            &[[vec!["put".to_owned()], figures, vec![cell(ratios)]].concat()],
        );
    }
    Ok(())
}

/// Measures the saturated put rate, and then puts at half that rate until every member has taken a
/// snapshot.
fn measure_tail(bench: &mut BenchSession<'_>, store: &mut BenchStore, keys: usize) -> Result<()> {
    let load = LoadShape { keys, ..LoadShape::new(CallWorkload::Put, 24, 40) };
    let endpoints = store.endpoints()?;
    let rate = load.measure(store, &endpoints, bench.duration)?.per_second / 2.0;
    store.settle()?;

    let mut newest = store.newest_snapshots()?;
    let mut taken = vec![0; store.servers.len()];
    let end = async {
        let end = tokio::time::Instant::now() + OPEN_LOOP * bench.duration;
        while taken.contains(&0) || tokio::time::Instant::now() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
            let before = std::mem::replace(&mut newest, store.newest_snapshots()?);
            for (taken, (before, now)) in taken.iter_mut().zip(before.iter().zip(&newest)) {
                *taken += u32::from(before != now);
            }
        }
        Ok(())
    };
    let planned = OPEN_LOOP * bench.duration + SNAPSHOT_LIMIT;
    let mut latencies = load::block_on(planned, load.open_loop(&endpoints, rate, end))
        .map_err(|error| format!("{} after {taken:?} snapshots: {error}", store.name))?;

    let mut figures = vec![("per_second", rate), ("calls", latencies.len() as f64)];
    figures.push(("snapshots", f64::from(taken.iter().sum::<u32>())));
    for (figure, share) in [("p50_ms", 0.5), ("p99_ms", 0.99), ("p999_ms", 0.999)] {
        figures.push((figure, quantile_ms(&mut latencies, share)));
    }
    bench.report.record(TAIL, store.name, &figures);
    Ok(())
}

/// Returns the memory that Redis needs for the same keys.
fn redis_memory(bench: &BenchSession<'_>, count: usize) -> Result<usize> {
    let data = bench.data.join("redis");
    store::empty_directory(&data)?;
    let port = free_ports(1)[0].to_string();
    let mut command = Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]).current_dir(&data);
    let redis = Process::spawn(&mut command, &data.join("log"))?;

    let mut socket = store::wait_for_port(&format!("127.0.0.1:{port}"))?;
    let before = store::memory_of(redis.id(), "VmRSS")?;

    let mut replies = BufReader::new(socket.try_clone()?).lines();
    let value = str::from_utf8(&VALUE)?;
    for first in (0..count).step_by(BATCH) {
        let batch = first..(first + BATCH).min(count);
        let sets = batch.clone().map(|key| format!("SET {} {value}\r\n", keys::name(key)));
        socket.write_all(String::from_iter(sets).as_bytes())?;
        for _ in batch {
            replies
                .next()
                .transpose()?
                .filter(|reply| reply == "+OK")
                .ok_or("Redis refused a key")?;
        }
    }

    let bytes = store::memory_of(redis.id(), "VmRSS")? - before;
    drop(redis);
    fs::remove_dir_all(data)?;
    Ok(bytes)
}
