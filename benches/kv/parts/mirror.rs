//! Compares `mokv mirror` with that of the baseline, or with `etcdctl make-mirror`. Each copies
//! from a single etcd member to a single mökv member.
//!
//! The copy rate includes the tool's start-up. etcdctl is stopped 5 s after its first key, because
//! it would need hours over a distant link. After the copy by `mokv mirror`, the source gets 3,000
//! puts per second for 5 s. The lag is the time until the target has the last of these puts.
//! The time to the exit counts from SIGTERM, and is mostly the final comparison of both clusters.

use std::num::NonZeroUsize;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, thread};

use bytes::Bytes;
use mokv_client::{Keys, PutRequest, RangeRequest, TxnRequest};
use mokv_test_support::process::Process;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::single_member::{self, connect};
use super::{BenchPart, BenchSession, ETCD, MOKV};
use crate::report::cell;
use crate::store::{self, POLL_INTERVAL};
use crate::{Result, keys, link, load};

pub(super) const PART: BenchPart =
    BenchPart { name: "mirror", rows: || ROWS.map(|row| row.name.into()).into(), run };

/// The rows. Consecutive rows with the same keys and values share one source server.
const ROWS: [MirrorRow; 4] = [
    MirrorRow {
        name: "mirror-near",
        is_far: false,
        value_bytes: keys::VALUE.len(),
        key_divisor: 1,
    },
    MirrorRow { name: "mirror-far", is_far: true, value_bytes: keys::VALUE.len(), key_divisor: 1 },
    MirrorRow {
        name: "mirror-tenth",
        is_far: false,
        value_bytes: keys::VALUE.len(),
        key_divisor: 10,
    },
    MirrorRow {
        name: "mirror-large-values",
        is_far: false,
        value_bytes: 16 << 10,
        key_divisor: 50,
    },
];
const FIGURES: [&str; 5] =
    ["keys_per_second", "peak_mib", "writes_per_second", "lag_ms", "exit_ms"];

const DEFAULT_KEYS: usize = 1_000_000;
/// The number of large values that one transaction creates.
const LARGE_BATCH: usize = 32;
/// The common prefix of all keys.
const PREFIX: &str = "0";
/// The puts to the source while the mirror follows it: 30 every 10 ms, or 3,000 per second.
const WRITES: (usize, Duration) = (30, Duration::from_millis(10));
/// The duration of the puts to the source, and of etcdctl's copy, as a multiple of `--seconds`.
const LENGTH: u32 = 5;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest wait for a copy, or for the last write.
const LIMIT: Duration = Duration::from_mins(10);

#[derive(Clone, Copy)]
struct MirrorRow {
    name: &'static str,
    /// If set, the target is behind a link with a round trip of [`link::FAR`].
    is_far: bool,
    value_bytes: usize,
    /// The row has this many times fewer keys than `--keys`.
    key_divisor: usize,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows = Vec::from_iter(
        ROWS.into_iter().filter(|row| names.iter().any(|selected| selected == row.name)),
    );
    let tools = bench.measured();

    let mut lines = Vec::new();
    for rows in
        rows.chunk_by(|a, b| (a.value_bytes, a.key_divisor) == (b.value_bytes, b.key_divisor))
    {
        let keys = bench
            .options
            .keys
            .map_or(DEFAULT_KEYS, NonZeroUsize::get)
            .div_ceil(rows[0].key_divisor);
        let (_source, addr) = single_member::start(bench, ETCD, &[], &bench.data.join("source"))?;
        fill(&addr, keys, rows[0].value_bytes)?;

        for row in rows {
            for tool in bench.round_order(&tools) {
                let figures = measure(bench, tool, *row, &addr, keys)?;
                bench.report.record(
                    row.name,
                    tool,
                    &Vec::from_iter(FIGURES.into_iter().zip(figures)),
                );
            }
            let cells = FIGURES.map(|figure| cell(bench.medians(row.name, figure)));
            lines.push([row.name.to_owned(), keys.to_string()].into_iter().chain(cells).collect());
        }
    }

    let header = "row | keys | copied keys/s | peak memory, MiB | writes/s at the source | lag after them, ms | from the signal to the exit, ms";
    let title = format!("A mirror from etcd, by the tool of {}:", bench.legend());
    bench.report.table(&title, header, &lines);
    Ok(())
}

fn fill(addr: &str, count: usize, value_bytes: usize) -> Result<()> {
    if value_bytes == keys::VALUE.len() {
        return keys::create(addr, 0..count);
    }

    // Use the client crate, because the lightweight load generator lacks the stream flow control
    // that large requests need.
    load::block_on(LIMIT, async {
        let client = connect(addr)?;
        let value = Bytes::from(vec![b'v'; value_bytes]);
        for first in (0..count).step_by(LARGE_BATCH) {
            let puts = (first..count.min(first + LARGE_BATCH))
                .map(|key| PutRequest::new(keys::name(key), value.clone()));
            client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
        }
        Ok(())
    })
}

/// Returns the [`FIGURES`] of one tool, with a new target.
fn measure(
    bench: &BenchSession<'_>,
    tool: &str,
    row: MirrorRow,
    source: &str,
    keys: usize,
) -> Result<[f64; 5]> {
    let (_target, target) =
        single_member::start(bench, MOKV, &["--shards=1"], &bench.data.join("target"))?;
    let endpoint = if row.is_far { link::distant(target.clone())? } else { target.clone() };
    let mut command = Command::new(match tool {
        ETCD => env::var_os("ETCDCTL").unwrap_or_else(|| "etcdctl".into()),
        _ => bench.program(tool),
    });
    match tool {
        ETCD => command.args(["make-mirror", "--prefix", PREFIX, "--endpoints", source, &endpoint]),
        _ => command.args(["mirror", PREFIX, "--from", source, "--endpoints", &endpoint]),
    };

    let length = bench.duration * LENGTH;
    let mut mirror = Process::spawn(&mut command, &bench.data.join("mirror.log"))?;
    // Stop etcdctl early, because it would need hours for a million keys over a distant link.
    let rate = copy_rate(&mut mirror, &target, keys, if tool == ETCD { length } else { LIMIT })?;
    let peak_mib = |mirror: &Process| {
        store::memory_of(mirror.id(), "VmHWM").map(|bytes| bytes as f64 / f64::from(1 << 20))
    };
    if tool == ETCD {
        return Ok([rate, peak_mib(&mirror)?, f64::NAN, f64::NAN, f64::NAN]);
    }

    let (writes, lag_ms) = if row.key_divisor == 1 {
        let (writes, lag) = load::block_on(LIMIT, follow(source, &target, keys, length))?;
        (writes, lag.as_secs_f64() * 1000.0)
    } else {
        (f64::NAN, f64::NAN)
    };

    // The memory includes the final comparison, so it is read until the process is gone.
    let mut peak = peak_mib(&mirror)?;
    let signalled = Instant::now();
    mirror.signal(Signal::TERM);
    while mirror.exit_status().is_none() && signalled.elapsed() < LIMIT {
        peak = peak_mib(&mirror).unwrap_or(peak);
        thread::sleep(EXIT_POLL_INTERVAL);
    }
    if !mirror.exit_status().is_some_and(|status| status.success()) {
        return Err(format!("the mirror has not exited with 0: {}", mirror.output()).into());
    }
    Ok([rate, peak, writes, lag_ms, signalled.elapsed().as_secs_f64() * 1000.0])
}

/// Returns the keys per second that reach the target. Measures until the target has all keys, or
/// for `limit` after the first key.
fn copy_rate(mirror: &mut Process, target: &str, keys: usize, limit: Duration) -> Result<f64> {
    let began = Instant::now();
    let mut first = None;
    loop {
        thread::sleep(POLL_INTERVAL);
        let count = load::block_on(Duration::ZERO, async {
            Ok(connect(target)?
                .range(RangeRequest::new(Keys::prefix(PREFIX)).count_only())
                .await?
                .count)
        })?;

        if count > 0 && first.get_or_insert_with(Instant::now).elapsed() >= limit
            || count == keys as i64
        {
            return Ok(count as f64 / began.elapsed().as_secs_f64());
        }
        if mirror.exit_status().is_some() || began.elapsed() > LIMIT {
            return Err(format!("the copy has ended at {count} keys: {}", mirror.output()).into());
        }
    }
}

/// Overwrites keys of the source. Returns the rate of these puts, and the time until the target has
/// the last one.
async fn follow(
    source: &str,
    target: &str,
    keys: usize,
    length: Duration,
) -> Result<(f64, Duration)> {
    let source = connect(source)?;
    let target = connect(target)?;
    let mut prng = load::fresh_prng();
    let mut ticks = interval(WRITES.1);
    let mut puts = JoinSet::new();
    let began = Instant::now();
    for _ in 0..length.div_duration_f64(WRITES.1) as usize {
        ticks.tick().await;
        for _ in 0..WRITES.0 {
            let source = source.clone();
            let key = keys::name(prng.below(keys as u64) as usize);
            puts.spawn(
                async move { source.send_put(PutRequest::new(key, &keys::VALUE[..])).await },
            );
        }
    }
    let count =
        puts.join_all().await.into_iter().collect::<std::result::Result<Vec<_>, _>>()?.len();
    let rate = count as f64 / began.elapsed().as_secs_f64();

    let key = keys::name(0);
    let mark = format!("{:064}", prng.next_u64());
    source.send_put(PutRequest::new(&key, mark.clone())).await?;
    let written = Instant::now();
    while target.get(&key).await?.value != mark {
        sleep(Duration::from_millis(1)).await;
    }
    Ok((rate, written.elapsed()))
}
