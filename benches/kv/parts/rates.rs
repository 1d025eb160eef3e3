//! Measures puts at fixed rates, as most clusters see them: small ones, and overwrites of much data.

use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::CompactionRequest;
use prost::Message;

use super::rest::time_restart;
use super::{BASELINE, Bench, ETCD, Part};
use crate::Result;
use crate::http2::{self, Connection, Endpoint};
use crate::keys::{self, PUT, Workload};
use crate::load::{self, Load, micros_each, quantile_ms};
use crate::report::{Target, number, pair};
use crate::store::Store;

pub(super) const EVERYDAY: Part = Part {
    name: "everyday",
    rows: || RATES.map(|rate| format!("put-{rate}")).into(),
    run: everyday,
};
pub(super) const LARGE: Part = Part { name: "large", rows: || vec!["large".into()], run: large };

const RATES: [u32; 2] = [500, 2500];
const LARGE_RATE: f64 = 2500.0;
const LARGE_KEYS: usize = 250_000;
const VALUE_BYTES: f64 = 4096.0;
/// The overwritten values that a compaction leaves, for each key.
const HISTORY: f64 = 0.6;
const COMPACT_INTERVAL: Duration = Duration::from_secs(5);

fn everyday(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let rows = RATES.map(|rate| (format!("put-{rate}"), f64::from(rate)));
    let rows = Vec::from_iter(rows.into_iter().filter(|row| names.contains(&row.0)));
    let measure = |bench: &mut Bench<'_>, store: &mut Store| {
        for (row, rate) in &rows {
            let (load, duration, endpoints) =
                (Load::new(Workload::Put, 3, 0), 2 * bench.duration, store.endpoints()?);
            let end = async {
                tokio::time::sleep(duration).await;
                Ok(())
            };
            let before = store.cpu()?;
            let mut times = load::block_on(duration, load.open_loop(&endpoints, *rate, end))?;
            let cpu_us = micros_each(store.cpu()? - before, times.len());
            bench.report.record(
                row,
                store.name,
                &[("cpu_us", cpu_us), ("p50_ms", quantile_ms(&mut times, 0.5))],
            );
        }
        Ok(())
    };
    bench.alternate(&bench.measured(), |_, store| keys::fill(store, keys::KEYS), measure)?;
    let line = |(row, rate): &(String, f64)| {
        let cpu = bench.medians(row, "cpu_us");
        let verdict = bench.judge(ETCD, Target::AtLeast(3.0), cpu[1] / cpu[0]);
        vec![
            number(*rate),
            pair(bench.medians(row, "p50_ms")),
            pair(cpu),
            number(cpu[1] / cpu[0]),
            verdict,
        ]
    };
    let (title, lines) = (
        format!("Puts at a fixed rate, {}:", bench.legend()),
        Vec::from_iter(rows.iter().map(line)),
    );
    bench.report.table(&title, "puts/s | p50, ms | CPU a put, µs | ratio | target", &lines);
    Ok(())
}

/// Has one round, in which as many bytes are put as the store has with its history.
fn large(bench: &mut Bench<'_>, _: &[String]) -> Result<()> {
    let keys = bench.options.keys.map_or(LARGE_KEYS, usize::from);
    let history = (keys as f64 * HISTORY) as usize;
    for name in bench.measured() {
        let mut store = bench.start(name, &[], false)?;
        let planned = Duration::from_secs_f64((keys + history) as f64 / LARGE_RATE);
        let (load, endpoints) =
            (Load { keys, ..Load::new(Workload::LargePut, 3, 0) }, store.endpoints()?);
        load::block_on(planned, fill(&store, (0..keys).chain(0..history)))?;
        // The first snapshot of the full size may be still to come.
        let snapshots = store.newest_snapshots()?;
        let is_warm = || {
            Ok(name == ETCD
                || std::iter::zip(store.newest_snapshots()?, &snapshots).all(|it| it.0 > *it.1))
        };
        load::block_on(
            planned,
            load.open_loop(&endpoints, LARGE_RATE, compact(&endpoints[0], history, is_warm)),
        )?;
        let (cpu, disk, began) = (store.cpu()?, store.written_bytes()?, Instant::now());
        let end = compact(&endpoints[0], history, || Ok(began.elapsed() >= planned));
        let puts = load::block_on(planned, load.open_loop(&endpoints, LARGE_RATE, end))?.len();
        let members = store.servers.len() as f64;
        let figures = [
            (
                "disk_bytes_a_byte",
                (store.written_bytes()? - disk) as f64 / members / puts as f64 / VALUE_BYTES,
            ),
            ("resident_mb", store.memory()? as f64 / members / 1e6),
            ("cpu_us", micros_each(store.cpu()? - cpu, puts)),
        ];
        bench.report.record(LARGE.name, name, &figures);
        // Each member is at another point between two snapshots.
        for member in 0..store.servers.len() {
            let seconds = time_restart(&mut store, member, 0)?.0;
            bench.report.record(LARGE.name, name, &[("restart_s", seconds)]);
        }
    }
    report_large(bench, keys, history);
    Ok(())
}

fn report_large(bench: &mut Bench<'_>, keys: usize, history: usize) {
    let [disk, memory, cpu, restart] = ["disk_bytes_a_byte", "resident_mb", "cpu_us", "restart_s"]
        .map(|it| bench.medians(LARGE.name, it));
    let data_mb = (keys + history) as f64 * VALUE_BYTES / 1e6;
    let lines = [
        [
            "bytes written to a disk for each byte put".into(),
            pair(disk),
            Target::AtMost(3.0).judge(disk[0]),
        ],
        [
            "resident memory of a member, MB".into(),
            pair(memory),
            Target::AtMost(1.15 * data_mb + 210.0).judge(memory[0]),
        ],
        [
            "CPU a put, µs".into(),
            pair(cpu),
            bench.judge(ETCD, Target::AtLeast(3.0), cpu[1] / cpu[0]),
        ],
        [
            "restart until it serves, s".into(),
            pair(restart),
            bench.judge(BASELINE, Target::AtMost(1.5), restart[0] / restart[1]),
        ],
    ];
    let title = format!(
        "{} values of 4 KiB, {} MB with their history, overwritten at 2,500/s:",
        number(keys as f64),
        number(data_mb)
    );
    bench.report.table(
        &title,
        &format!("measure | {} | target", bench.legend()),
        &lines.map(Vec::from),
    );
}

async fn fill(store: &Store, mut keys: impl Iterator<Item = usize>) -> Result<u64> {
    let next = |_, _: Option<&[u8]>| {
        let mut message = Vec::new();
        Workload::LargePut.request(keys.next()?, &[], &mut message);
        Some(message)
    };
    http2::call(&store.leader, PUT, 128, next).await
}

/// Compacts all but the last `history` revisions at intervals, until `is_done`.
async fn compact(
    member: &Endpoint,
    history: usize,
    is_done: impl Fn() -> Result<bool>,
) -> Result<()> {
    let mut connection = Connection::open(member, keys::COMPACT).await?;
    while !is_done()? {
        tokio::time::sleep(COMPACT_INTERVAL).await;
        let revision = keys::revisions(member, 0).await?.0 - history as i64;
        connection.call(&CompactionRequest { revision, physical: false }.encode_to_vec()).await?;
    }
    Ok(())
}
