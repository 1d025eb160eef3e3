//! Measures a single member with millions of keys that have a TTL. Each row runs once.
//!
//! | row | keys | measures |
//! |---|---|---|
//! | `expiring-memory` | `--keys` | the resident memory of a key |
//! | `expiring-snapshot` | `--keys` | another client's puts during a snapshot, and during a backup |
//! | `expiring-expiry` | `--keys` | the same while 20,000 further keys expire each second |
//! | `expiring-backup` | 30% of them | `mokv snapshot save` and `mokv snapshot restore` |
//! | `expiring-archive` | 30% of them | `mokv archive run` and `mokv snapshot restore` |
//! | `expiring-export` | 30% of them | `mokv export` and `mokv import` |
//!
//! The snapshot is an ordinary one, triggered by filling the log with no-op transactions. The other
//! client's puts to the idle member show the delays that the machine itself causes.
//!
//! Each restore starts a new member, which must contain all keys. In a sample, each key must have
//! its value, its own lease, and its granted and remaining TTL. Keys from an archive start with
//! their full TTL. The archiver starts after a quarter of the puts, so it receives the remaining
//! keys through its watch.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, slice, thread};

use bytes::Bytes;
use mokv::proto::etcdserverpb as pb;
use mokv_client::{Client, LeaseTimes, PutRequest, RangeRequest, TxnRequest};
use prost::Message;

use super::archive::RunningArchiver;
use super::commands::succeed;
use super::{BenchPart, BenchSession, MOKV, single_member};
use crate::Result;
use crate::http2::{BenchEndpoint, GrpcConnection};
use crate::keys::{self, PAYLOAD_BYTES, VALUE};
use crate::load::{self, quantile_ms};
use crate::report::number;
use crate::store::{self, BenchServer};

pub(super) const PART: BenchPart = BenchPart {
    name: "expiring",
    rows: || [MEMORY, SNAPSHOT, EXPIRY, BACKUP, ARCHIVE, EXPORT].map(String::from).into(),
    run,
};

const MEMORY: &str = "expiring-memory";
const SNAPSHOT: &str = "expiring-snapshot";
const EXPIRY: &str = "expiring-expiry";
const BACKUP: &str = "expiring-backup";
const ARCHIVE: &str = "expiring-archive";
const EXPORT: &str = "expiring-export";

const DEFAULT_KEYS: usize = 10_000_000;
/// The member's memory limit is the first amount, plus the second for each key.
const BASE_MEMORY_BYTES: usize = 2 << 30;
const MEMORY_BYTES_PER_KEY: usize = 500;
/// The pause before memory is measured, and the duration of the puts to an otherwise idle member,
/// as a multiple of `--seconds`.
const REST: u32 = 10;
const EXPIRIES_PER_SECOND: usize = 20_000;
const EXPIRY_SECONDS: usize = 10;
/// The size of a transaction that only lengthens the log.
const PADDING_BYTES: usize = 256 << 10;
/// The time before and after a snapshot in which puts count too. The member prepares a snapshot
/// before its file appears, and removes older files afterwards.
const SNAPSHOT_MARGIN: Duration = Duration::from_secs(1);
/// The pause after each put of the other client.
const PUT_PAUSE: Duration = Duration::from_millis(1);
/// The approximate number of keys that are checked after a restore.
const SAMPLE_KEYS: usize = 1000;
/// The time by which a TTL may differ from the expected one. A member spreads the expiries of keys
/// that it gets at once.
const TTL_TOLERANCE: Duration = Duration::from_mins(2);
const LIMIT: Duration = Duration::from_mins(10);

fn run(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    let count = bench.options.keys.map_or(DEFAULT_KEYS, usize::from);
    let (copy_rows, member_rows): (Vec<&str>, Vec<&str>) =
        rows.iter().map(String::as_str).partition(|row| matches!(*row, BACKUP | ARCHIVE | EXPORT));

    if !member_rows.is_empty() {
        let member = measure_memory(bench, count)?;
        measure_delays(bench, &member, &member_rows, count)?;
    }

    let copied = (3 * count).div_ceil(10);
    let mut lines = Vec::new();
    for row in copy_rows {
        let began = Instant::now();
        let (path, save_s) = save(bench, row, copied)?;
        let (member, restore_s) = restore(bench, row, &path, copied)?;
        check_restored(&member.addr, row, copied, began)
            .map_err(|error| format!("{row}: {error}"))?;

        bench.report.record(row, MOKV, &[("save_s", save_s), ("restore_s", restore_s)]);
        lines.push(vec![row.to_owned(), number(save_s), number(restore_s)]);
    }
    let title = format!("{} keys with a TTL, restored and checked:", number(copied as f64));
    bench.report.table(&title, "row | saved, s | restored and served, s", &lines);

    // The files take gigabytes.
    store::empty_directory(&bench.data)
}

/// A running single-member cluster.
struct ExpiringMember {
    server: BenchServer,
    addr: String,
}

impl ExpiringMember {
    /// Starts a member with enough memory for `count` keys. It is empty, unless there is a backup
    /// or an archive to restore.
    fn start(
        bench: &BenchSession<'_>,
        backup: Option<&Path>,
        count: usize,
    ) -> Result<ExpiringMember> {
        let data = bench.data.join("member");
        store::empty_directory(&data)?;
        if let Some(backup) = backup {
            succeed(command(bench, "snapshot restore").arg(backup).arg("--data-dir").arg(&data))?;
        }

        let limit_bytes = BASE_MEMORY_BYTES + count * MEMORY_BYTES_PER_KEY;
        let limit = format!("--max-memory-bytes={limit_bytes}");
        let (server, addr) = single_member::resume(bench, MOKV, &["--shards=1", &limit], &data)?;
        Ok(ExpiringMember { server, addr })
    }

    /// Creates keys that have half of their TTL left.
    fn fill(&self, numbers: Range<usize>) -> Result<()> {
        let put = |key| {
            let ttl_s = granted_ttl(key).as_secs().cast_signed();
            pb::PutRequest { ttl: Some(ttl_s), remaining_ttl: Some(ttl_s / 2), ..keys::put(key) }
        };
        keys::put_all(&self.addr, numbers.map(put))
    }
}

/// Returns the TTL of a key: about a day. Neighbours have different ones, so that a key which is
/// restored with another key's lease fails its check.
fn granted_ttl(key: usize) -> Duration {
    Duration::from_hours(24) + Duration::from_secs(key as u64 % 997)
}

/// Returns a command of `mokv`, such as `snapshot save`.
fn command(bench: &BenchSession<'_>, words: &str) -> Command {
    let mut command = Command::new(bench.program(MOKV));
    command.args(words.split(' ')).env("TMPDIR", &bench.data);
    command
}

/// Fails unless the member has exactly `count` keys, besides that of the other client.
fn check_count(addr: &str, count: usize) -> Result<()> {
    let request = pb::RangeRequest { range_end: "1".into(), count_only: true, ..keys::range(0) };
    let response = store::call(addr, keys::RANGE, &request.encode_to_vec())?;
    match store::decode::<pb::RangeResponse>(&response)?.count {
        found if found == count as i64 => Ok(()),
        found => Err(format!("the member has {found} keys instead of {count}").into()),
    }
}

/// Fills a member, and reports its memory. Returns the member, which is writing no snapshot.
fn measure_memory(bench: &mut BenchSession<'_>, count: usize) -> Result<ExpiringMember> {
    let member = ExpiringMember::start(bench, None, count)?;
    let memory = |field: &str| store::memory_of(member.server.process.id(), field);
    let empty_bytes = memory("VmRSS")?;

    let began = Instant::now();
    member.fill(0..count)?;
    let fill_s = began.elapsed().as_secs_f64();
    check_count(&member.addr, count)?;

    thread::sleep(REST * bench.duration);
    store::retry(|| match store::partial_snapshot(&member.server.directory())? {
        Some(path) => Err(format!("{} stays incomplete", path.display()).into()),
        None => Ok(()),
    })?;

    let per_key = |bytes: usize| bytes.saturating_sub(empty_bytes) as f64 / count as f64;
    let figures = [
        ("fill_s", fill_s),
        ("bytes_a_key", per_key(memory("VmRSS")?)),
        ("peak_bytes_a_key", per_key(memory("VmHWM")?)),
    ];
    bench.report.record(MEMORY, MOKV, &figures);

    let title = format!("One member, whose keys have a TTL and {PAYLOAD_BYTES} bytes of data:");
    let line = [vec![number(count as f64)], figures.map(|figure| number(figure.1)).into()].concat();
    bench.report.table(&title, "keys | written in, s | bytes per key | at the peak", &[line]);
    Ok(member)
}

/// Reports the latency of another client's puts during the work of `rows`.
fn measure_delays(
    bench: &mut BenchSession<'_>,
    member: &ExpiringMember,
    rows: &[&str],
    count: usize,
) -> Result<()> {
    let addr = member.addr.as_str();
    let mut results = Vec::new();
    if rows.contains(&SNAPSHOT) {
        results.push((SNAPSHOT, "a snapshot", beside_puts(addr, || write_snapshot(member))?));

        // Discard the backup, so that only the member writes to the disk.
        let back_up = || {
            let began = Instant::now();
            succeed(command(bench, "snapshot save - --endpoints").arg(addr).stdout(Stdio::null()))?;
            Ok(began)
        };
        results.push((SNAPSHOT, "a backup", beside_puts(addr, back_up)?));
    }
    if rows.contains(&EXPIRY) {
        let figures = beside_puts(addr, || expire_keys(addr, count))?;
        results.push((EXPIRY, "20,000 expiries per second", figures));
    }

    // Measure an idle member too, which shows the delays of the machine and its disk.
    if let Some(&(row, ..)) = results.last() {
        let rest = || {
            let began = Instant::now();
            thread::sleep(REST * bench.duration);
            Ok(began)
        };
        results.push((row, "nothing", beside_puts(addr, rest)?));
    }

    let mut lines = Vec::new();
    for (row, work, figures) in results {
        bench.report.record(row, work, &figures);
        lines.push([vec![work.to_owned()], figures.map(|figure| number(figure.1)).into()].concat());
    }
    let header = "during | seconds | p99, ms | longest put, ms";
    bench.report.table("The puts of another client:", header, &lines);
    Ok(())
}

/// Runs `work` while another thread makes one put after another. `work` returns the time from which
/// these puts count, so that it can exclude its preparation.
fn beside_puts(
    addr: &str,
    work: impl FnOnce() -> Result<Instant>,
) -> Result<[(&'static str, f64); 3]> {
    let is_done = AtomicBool::new(false);
    let (began, puts) = thread::scope(|scope| {
        let client = scope.spawn(|| {
            load::block_on(LIMIT, put_until(addr, &is_done)).map_err(|error| error.to_string())
        });
        let began = work();
        is_done.store(true, Ordering::Relaxed);
        (began, client.join().expect("the client does not panic"))
    });

    let began = began?;
    let counted = puts?.into_iter().filter(|put| put.end >= began);
    let mut latencies = Vec::from_iter(counted.map(|put| put.end - put.start));
    Ok([
        ("seconds", began.elapsed().as_secs_f64()),
        ("p99_ms", quantile_ms(&mut latencies, 0.99)),
        ("longest_ms", quantile_ms(&mut latencies, 1.0)),
    ])
}

/// Makes puts until one ends after `is_done` is set. Returns the start and the end of each.
async fn put_until(addr: &str, is_done: &AtomicBool) -> Result<Vec<Range<Instant>>> {
    let mut connection = GrpcConnection::open(&BenchEndpoint::plain(addr), keys::PUT).await?;
    let request = store::request(&["other", "v"]);
    let mut puts = Vec::new();
    loop {
        let is_last = is_done.load(Ordering::Relaxed);
        let start = Instant::now();
        connection.call(&request).await?;
        puts.push(start..Instant::now());
        if is_last {
            return Ok(puts);
        }
        tokio::time::sleep(PUT_PAUSE).await;
    }
}

/// Lengthens the log until the member begins a snapshot, and waits for its end. Returns the time
/// from which puts count.
fn write_snapshot(member: &ExpiringMember) -> Result<Instant> {
    // The put is in the branch that does not run, so it enters the log but not the store.
    let value = Bytes::from(vec![b'v'; PADDING_BYTES]);
    let padding = TxnRequest::new().otherwise(PutRequest::new("padding", value));

    let partial = load::block_on(LIMIT, async {
        let client = single_member::connect(&member.addr)?;
        loop {
            client.txn(padding.clone()).await?;
            if let Some(path) = store::partial_snapshot(&member.server.directory())? {
                return Ok(path);
            }
        }
    })?;
    let began = Instant::now() - SNAPSHOT_MARGIN;

    store::retry(|| Ok(fs::metadata(partial.with_extension(""))?))?;
    thread::sleep(SNAPSHOT_MARGIN);
    Ok(began)
}

/// Scatters keys with short TTLs among the `count` others, and waits until all have expired. The
/// keys of each second expire together. Returns the time of the last put.
fn expire_keys(addr: &str, count: usize) -> Result<Instant> {
    let mut prng = load::fresh_prng();
    let put = |number: usize| pb::PutRequest {
        key: format!("{}/{number}", keys::name(prng.below(count as u64) as usize)).into(),
        ttl: Some(1 + (number / EXPIRIES_PER_SECOND) as i64),
        ..keys::put(number)
    };

    // Put the longest TTLs first. In the other order, the duration of the puts would stretch the
    // expiries, and lower their rate.
    keys::put_all(addr, (0..EXPIRY_SECONDS * EXPIRIES_PER_SECOND).rev().map(put))?;
    let began = Instant::now();
    store::retry(|| check_count(addr, count))?;
    Ok(began)
}

/// Fills a new member, and saves its keys as `row` says. Returns the path of the copy, and the
/// seconds from the last put until the copy is complete.
fn save(bench: &BenchSession<'_>, row: &str, count: usize) -> Result<(PathBuf, f64)> {
    let member = ExpiringMember::start(bench, None, count)?;
    if row == ARCHIVE {
        // Start the archiver during the puts, so that both its base backup and its log have keys.
        member.fill(0..count / 4)?;
        let members = slice::from_ref(&member.addr);
        let archiver = RunningArchiver::start(&bench.data, members, Duration::from_hours(24))?;
        member.fill(count / 4..count)?;

        let began = Instant::now();
        archiver.catch_up()?;
        return Ok((archiver.path(), began.elapsed().as_secs_f64()));
    }

    member.fill(0..count)?;
    let file = bench.data.join(row);
    let words = if row == EXPORT { "export" } else { "snapshot save" };
    let began = Instant::now();
    succeed(command(bench, words).arg(&file).arg("--endpoints").arg(&member.addr))?;
    Ok((file, began.elapsed().as_secs_f64()))
}

/// Restores the copy at `path` into a new member. Returns the member, and the seconds until it
/// serves the keys.
fn restore(
    bench: &BenchSession<'_>,
    row: &str,
    path: &Path,
    count: usize,
) -> Result<(ExpiringMember, f64)> {
    let began = Instant::now();
    let member = ExpiringMember::start(bench, (row != EXPORT).then_some(path), count)?;
    if row == EXPORT {
        succeed(command(bench, "import").arg(path).arg("--endpoints").arg(&member.addr))?;
    }
    Ok((member, began.elapsed().as_secs_f64()))
}

/// Checks the number of restored keys, and a sample of them. The originals were put after `began`.
fn check_restored(addr: &str, row: &str, count: usize, began: Instant) -> Result<()> {
    check_count(addr, count)?;
    load::block_on(LIMIT, async {
        let client = single_member::connect(addr)?;
        for key in (0..count).rev().step_by(count.div_ceil(SAMPLE_KEYS)) {
            // An archive records no renewals, so its leases start again with their whole TTL.
            let remaining = if row == ARCHIVE { granted_ttl(key) } else { granted_ttl(key) / 2 };
            check_key(&client, key, remaining, began.elapsed() + TTL_TOLERANCE).await?;

            client.renew_key(keys::name(key)).await?;
            check_key(&client, key, granted_ttl(key), TTL_TOLERANCE).await?;
        }
        Ok(())
    })
}

/// Checks that a key has its value and a lease of its own, with its TTL and about `expected` left.
async fn check_key(
    client: &Client,
    key: usize,
    expected: Duration,
    tolerance: Duration,
) -> Result<()> {
    let pair = client.range(RangeRequest::new(keys::name(key))).await?.kvs.pop();
    let Some(pair) = pair.filter(|pair| pair.value == VALUE[..]) else {
        return Err(format!("key {key} has lost its value").into());
    };
    let times = client.lease_ttls(&[pair.lease]).await?.pop().flatten();
    let Some(LeaseTimes { granted, remaining, belongs_to_key: true, .. }) = times else {
        return Err(format!("key {key} has no lease of its own").into());
    };

    let ttl = granted_ttl(key);
    if granted != ttl || remaining.abs_diff(expected) > tolerance {
        let found = format!("{remaining:?} of {granted:?}");
        return Err(
            format!("key {key} has {found} left, instead of {expected:?} of {ttl:?}").into()
        );
    }
    Ok(())
}
