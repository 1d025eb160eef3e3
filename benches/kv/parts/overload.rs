//! Offers a cluster more puts than its links or its disks can carry, and counts the puts that
//! complete within their deadline.
//!
//! A closed loop first measures the capacity of each store. Puts then arrive at all members at a
//! multiple of that rate. Each put has a deadline, and is retried once if it fails. Meanwhile a
//! quiet client makes small puts and renews a lease.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use mokv::proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use mokv_test_support::grpc;
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::cloud::{CloudCluster, CloudConditions, ZONES};
use super::{BenchPart, BenchSession};
use crate::channel::GrpcChannel;
use crate::load::{self, quantile_ms};
use crate::report::cell;
use crate::{Result, keys, store};

pub(super) const PART: BenchPart =
    BenchPart { name: "overload", rows: || ROWS.map(|row| row.name.into()).into(), run };

/// The time per byte at 2 MB/s. At this speed the cluster reaches its limit long before this
/// machine does.
const SLOW_BYTE: Duration = Duration::from_nanos(500);
const SLOW_LINKS: CloudConditions = CloudConditions { link_byte: SLOW_BYTE, ..ZONES };
const SLOW_DISKS: CloudConditions = CloudConditions { disk_byte: SLOW_BYTE, ..ZONES };

const ROWS: [OverloadRow; 4] = [
    OverloadRow { name: "overload-links", conditions: SLOW_LINKS, onset: OverloadOnset::Settled },
    OverloadRow { name: "overload-disks", conditions: SLOW_DISKS, onset: OverloadOnset::Settled },
    OverloadRow { name: "overload-zeroing", conditions: SLOW_DISKS, onset: OverloadOnset::Zeroing },
    OverloadRow { name: "overload-sudden", conditions: SLOW_DISKS, onset: OverloadOnset::Sudden },
];
const FIGURES: [&str; 6] =
    ["capacity", "percent", "quiet_failed", "before_ms", "quiet_ms", "after_ms"];

const VALUE_BYTES: usize = 16_000;
const DEADLINE: Duration = Duration::from_secs(2);
/// The time for queues and retries to build up before the measurement.
const RAMP: Duration = Duration::from_secs(4);
/// The length of a measurement, as a multiple of `--seconds`.
const LENGTH: u32 = 4;
/// The calls in flight at each member while the capacity is measured.
const CLOSED_CALLS: usize = 8;
const QUIET_HOST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
const LEASE: i64 = 7;

struct OverloadRow {
    name: &'static str,
    conditions: CloudConditions,
    onset: OverloadOnset,
}

/// The state of the cluster when the overload begins.
#[derive(Clone, Copy, PartialEq)]
enum OverloadOnset {
    /// The cluster's latest writes ran at the limited speed, and the next segment of mökv's log is
    /// ready.
    Settled,
    /// mökv is still filling the next segment of its log with zeros.
    Zeroing,
    /// The cluster's latest writes ran at full speed, as on a cloud volume whose burst credits then
    /// run out.
    Sudden,
}

impl OverloadRow {
    /// Returns the multiples of the capacity that are offered.
    fn factors(&self) -> &'static [f64] {
        if self.onset == OverloadOnset::Settled { &[0.5, 2.0, 10.0] } else { &[2.0] }
    }
}

/// The client that overloads the cluster.
struct OverloadWriter {
    channels: Vec<GrpcChannel>,
    body: Bytes,
    answered: Cell<u32>,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let mut lines = Vec::new();
    for row in ROWS.iter().filter(|row| names.iter().any(|name| name == row.name)) {
        for name in bench.round_order(&bench.measured()) {
            for &factor in row.factors() {
                measure(bench, name, row, factor)
                    .map_err(|error| format!("{} on {name}: {error}", row.name))?;
            }
        }
        for name in row.factors().iter().map(|factor| format!("{}: {factor}", row.name)) {
            let cells = FIGURES.map(|figure| cell(bench.medians(&name, figure)));
            lines.push([name].into_iter().chain(cells).collect());
        }
    }

    let title =
        format!("Puts at a multiple of the capacity, beside a quiet client, {}:", bench.legend());
    let header = "row | capacity, puts/s | answered in time, % of it | quiet calls that failed | \
        quiet put before, ms | during, ms | 2 s after, ms";
    bench.report.table(&title, header, &lines);
    Ok(())
}

/// Measures one factor of a row on a new cluster.
fn measure(
    bench: &mut BenchSession<'_>,
    name: &'static str,
    row: &OverloadRow,
    factor: f64,
) -> Result<()> {
    let mut cluster = CloudCluster::start(bench, name)?;
    let members = cluster.store.members.clone();
    let duration = bench.duration * LENGTH;
    let grant = LeaseGrantRequest { id: LEASE, ttl: 3_600 }.encode_to_vec();
    store::call(&cluster.store.leader, "/etcdserverpb.Lease/LeaseGrant", &grant)?;

    cluster.set_conditions(&row.conditions)?;
    let capacity = load::block_on(duration, capacity(&members, duration))?;

    // The closed loop has made mökv start zeroing its next log segment. Remove the delays, so that
    // the zeroing finishes quickly.
    if row.onset != OverloadOnset::Zeroing {
        cluster.set_conditions(&CloudConditions::default())?;
        std::thread::sleep(DEADLINE);
        cluster.store.resume()?;
        if row.onset == OverloadOnset::Sudden {
            load::block_on(duration, burst(&members))?;
        }
        cluster.set_conditions(&row.conditions)?;
    }

    let figures = load::block_on(duration, offer(&members, capacity, factor, duration))?;
    let figures = Vec::from_iter(FIGURES.into_iter().zip(figures));
    bench.report.record(&format!("{}: {factor}", row.name), name, &figures);
    Ok(())
}

/// Returns the puts per second that a closed loop achieves.
async fn capacity(members: &[String], duration: Duration) -> Result<f64> {
    let writer = OverloadWriter::connect(members).await?;
    let mut loops = JoinSet::<()>::new();
    for number in 0..CLOSED_CALLS * members.len() {
        let writer = Rc::clone(&writer);
        loops.spawn_local(async move { while writer.put(number).await {} });
    }

    sleep(DEADLINE / 2).await;
    writer.answered.set(0);
    sleep(duration).await;
    let answered = writer.answered.get();

    // Keep writing until the log has passed a quarter of its segment, which starts the zeroing of
    // the next one. The last puts complete at the limited speed, so the cluster's latency estimates
    // reflect that speed.
    sleep(DEADLINE / 2).await;
    drop(loops);
    sleep(DEADLINE).await;
    match answered {
        0 => Err("no put was answered".into()),
        answered => Ok(f64::from(answered) / duration.as_secs_f64()),
    }
}

/// Makes as many concurrent puts as the closed loop has in flight, once.
async fn burst(members: &[String]) -> Result<()> {
    let writer = OverloadWriter::connect(members).await?;
    let mut puts = JoinSet::new();
    for number in 0..CLOSED_CALLS * members.len() {
        let writer = Rc::clone(&writer);
        puts.spawn_local(async move { writer.put(number).await });
    }
    puts.join_all().await;
    Ok(())
}

/// Returns the [`FIGURES`] of one load.
async fn offer(
    members: &[String],
    capacity: f64,
    factor: f64,
    duration: Duration,
) -> Result<[f64; 6]> {
    let writer = OverloadWriter::connect(members).await?;
    let quiet = connect(QUIET_HOST, members).await?;
    let (_, before_ms) = quiet_calls(&quiet, DEADLINE / 4).await;

    let load = tokio::task::spawn_local(Rc::clone(&writer).arrive(capacity * factor));
    let (failed_early, _) = quiet_calls(&quiet, RAMP).await;
    writer.answered.set(0);
    let began = Instant::now();
    let (failed, quiet_ms) = quiet_calls(&quiet, duration).await;
    let percent =
        100.0 * f64::from(writer.answered.get()) / began.elapsed().as_secs_f64() / capacity;

    load.abort();
    sleep(DEADLINE).await;
    let (_, after_ms) = quiet_calls(&quiet, DEADLINE / 4).await;
    Ok([capacity, percent, (failed_early + failed) as f64, before_ms, quiet_ms, after_ms])
}

/// Makes puts and lease renewals at the members in round-robin order. Returns the number of
/// failures, and the median latency of a put. A failed put counts with the latency of its deadline.
async fn quiet_calls(channels: &[GrpcChannel], duration: Duration) -> (usize, f64) {
    let put = grpc::framed(&store::request(&["quiet", "v"]));
    let renewal = grpc::framed(&LeaseKeepAliveRequest { id: LEASE }.encode_to_vec());
    let end = Instant::now() + duration;

    let mut failures = 0;
    let mut times = Vec::new();
    for channel in channels.iter().cycle().take_while(|_| Instant::now() < end) {
        let (put, renewal, ()) = tokio::join!(
            channel.call(keys::PUT, &put, DEADLINE),
            channel.call("/etcdserverpb.Lease/LeaseKeepAlive", &renewal, DEADLINE),
            sleep(Duration::from_millis(50)),
        );
        failures += usize::from(put.is_err()) + usize::from(renewal.is_err());
        times.push(put.unwrap_or(DEADLINE));
    }
    (failures, quantile_ms(&mut times, 0.5))
}

async fn connect(source: Ipv4Addr, members: &[String]) -> Result<Vec<GrpcChannel>> {
    let mut channels = Vec::new();
    for member in members {
        channels.push(GrpcChannel::open(source, member).await?);
    }
    Ok(channels)
}

impl OverloadWriter {
    async fn connect(members: &[String]) -> Result<Rc<OverloadWriter>> {
        let channels = connect(Ipv4Addr::LOCALHOST, members).await?;
        let body = grpc::framed(&store::request(&["job", &"v".repeat(VALUE_BYTES)]));
        Ok(Rc::new(OverloadWriter { channels, body, answered: Cell::new(0) }))
    }

    /// Makes one put, and returns whether it succeeded before its deadline.
    async fn put(&self, number: usize) -> bool {
        let channel = &self.channels[number % self.channels.len()];
        let is_answered = channel.call(keys::PUT, &self.body, DEADLINE).await.is_ok();
        self.answered.update(|count| count + u32::from(is_answered));
        is_answered
    }

    /// Starts puts at a fixed rate, and retries each failed one once. Dropping the future cancels
    /// the puts in flight.
    async fn arrive(self: Rc<Self>, per_second: f64) {
        let began = Instant::now();
        let mut puts = JoinSet::new();
        for number in 0..usize::MAX {
            sleep_until(began + Duration::from_secs_f64(number as f64 / per_second)).await;
            let writer = Rc::clone(&self);
            puts.spawn_local(
                async move { writer.put(number).await || writer.put(number + 1).await },
            );
            while puts.try_join_next().is_some() {}
        }
    }
}
