//! Measures throughput, latency and CPU time in closed loops, with connections to all members.
//!
//! Each round starts new servers. The rows with large values choose among 10,000 keys: `put4k-3x64`
//! puts 4 KiB, and `put-mixed-3x64` puts log-uniform sizes from 300 bytes to 20 KiB. Each of these
//! rows puts 400 MB regardless of `--seconds`, and counts CPU time until the servers are idle
//! again.
//!
//! `txn-24x40` is the transaction with which Kubernetes changes an object. The rows that begin with
//! `api-` call mökv's own API, and are compared with etcd's put and get.

use super::{BenchPart, BenchSession, ETCD, MOKV, STORES, plot};
use crate::Result;
use crate::keys::CallWorkload::{self, ApiGet, ApiSet, Get, LargePut, MixedPut, Page, Put, Update};
use crate::load::LoadShape;
use crate::report::{cell, number};
use crate::store::TlsMode;

pub(super) const PART: BenchPart =
    BenchPart { name: "table", rows: || ROWS.map(ThroughputRow::name).into(), run };

const ROWS: [ThroughputRow; 16] = [
    ThroughputRow::new(Put, 24, 40),
    ThroughputRow::new(Put, 51, 1),
    ThroughputRow::new(Put, 999, 1),
    ThroughputRow::new(Put, 1, 1),
    ThroughputRow::large(LargePut),
    ThroughputRow::large(MixedPut),
    ThroughputRow::new(Get, 24, 40),
    ThroughputRow::new(Get, 51, 1),
    ThroughputRow::new(Get, 999, 1),
    ThroughputRow::new(Get, 1, 1),
    ThroughputRow::new(Update, 24, 40),
    ThroughputRow::new(Page, 24, 40),
    ThroughputRow { tls: TlsMode::On, ..ThroughputRow::new(Put, 24, 40) },
    ThroughputRow { tls: TlsMode::On, ..ThroughputRow::new(Get, 24, 40) },
    ThroughputRow::new(ApiSet, 24, 40),
    ThroughputRow::new(ApiGet, 24, 40),
];

/// The total size of the values that a row with large values puts. A new mökv member takes four or
/// five snapshots meanwhile.
const LARGE_VOLUME_BYTES: usize = 400_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
struct ThroughputRow {
    load: LoadShape,
    tls: TlsMode,
}

impl ThroughputRow {
    const fn new(workload: CallWorkload, connections: usize, calls: usize) -> ThroughputRow {
        ThroughputRow { load: LoadShape::new(workload, connections, calls), tls: TlsMode::Off }
    }

    const fn large(workload: CallWorkload) -> ThroughputRow {
        ThroughputRow {
            load: LoadShape { keys: 10_000, ..LoadShape::new(workload, 3, 64) },
            tls: TlsMode::Off,
        }
    }

    /// Returns the name that selects the row, and its title.
    fn names(self) -> (String, String) {
        let (name, title) = match self.load.workload {
            Put => ("put", "put"),
            LargePut => ("put4k", "put of 4 KiB"),
            MixedPut => ("put-mixed", "put of mixed sizes"),
            Get => ("get", "get"),
            Update => ("txn", "Kubernetes' transaction"),
            Page => ("page", "page of 100 keys"),
            ApiSet => ("api-set", "`api.KV/Set`"),
            ApiGet => ("api-get", "`api.KV/Get`"),
            other => unreachable!("no row has {other:?}"),
        };
        let (prefix, suffix) = if self.tls == TlsMode::On { ("tls-", ", TLS") } else { ("", "") };
        (format!("{prefix}{name}-{}", self.load), format!("{title} {}{suffix}", self.load))
    }

    fn name(self) -> String {
        self.names().0
    }

    /// Returns the row that `store` runs in place of this one. etcd lacks mökv's own API, so it
    /// runs its put or get instead.
    fn on(mut self, store: &str) -> ThroughputRow {
        match self.load.workload {
            ApiSet if store == ETCD => self.load.workload = Put,
            ApiGet if store == ETCD => self.load.workload = Get,
            _ => {}
        }
        self
    }
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let selected: Vec<_> =
        ROWS.into_iter().filter(|candidate| names.contains(&candidate.name())).collect();
    for tls in [TlsMode::Off, TlsMode::On] {
        for store in bench.round_order(&bench.measured()) {
            let mut rows: Vec<_> = ROWS.into();
            rows.retain(|row| {
                row.tls == tls && selected.iter().any(|chosen| chosen.on(store) == *row)
            });
            rows.sort_by_key(|row| row.load.workload);
            let (large, small): (Vec<_>, Vec<_>) =
                rows.into_iter().partition(|row| matches!(row.load.workload, LargePut | MixedPut));
            if !small.is_empty() {
                measure(bench, store, tls, &small)?;
            }
            large.into_iter().try_for_each(|row| measure_large(bench, store, row))?;
        }
    }
    show(bench, &selected)
}

/// Measures one round of `rows` on new servers.
fn measure(
    bench: &mut BenchSession<'_>,
    name: &'static str,
    tls: TlsMode,
    rows: &[ThroughputRow],
) -> Result<()> {
    let store = bench.start_filled(name, &[], tls)?;
    for row in rows {
        let measured = row.load.measure(&store, &store.endpoints()?, bench.duration);
        let measurement = measured.map_err(|error| format!("{} on {name}: {error}", row.name()))?;
        bench.report.record(&row.name(), name, &measurement.figures());
    }
    Ok(())
}

/// Measures one round of a row with large values, on new servers and for a fixed volume of puts.
/// Much of the cost comes from snapshots, which occur at fixed volumes. A round of fixed duration
/// would include one snapshot or none, or one caused by an earlier row.
fn measure_large(
    bench: &mut BenchSession<'_>,
    name: &'static str,
    row: ThroughputRow,
) -> Result<()> {
    let store = bench.start_filled(name, &[], row.tls)?;
    let measured = row.load.measure_volume(&store, LARGE_VOLUME_BYTES);
    let measurement = measured.map_err(|error| format!("{} on {name}: {error}", row.name()))?;
    bench.report.record(&row.name(), name, &measurement.figures());
    Ok(())
}

fn show(bench: &mut BenchSession<'_>, rows: &[ThroughputRow]) -> Result<()> {
    let mut lines = Vec::new();
    let mut bars = Vec::new();
    let plotted = if bench.measured().contains(&ETCD) { 2 } else { 1 };
    for row in rows {
        let [rate, p99, cpu] = ["per_second", "p99_ms", "cpu_us"].map(|figure| {
            STORES.map(|store| bench.report.median(&row.on(store).name(), store, figure))
        });
        lines.push(vec![
            row.names().1,
            cell(rate),
            cell([rate[0] / rate[1], rate[0] / rate[2]]),
            cell(p99),
            cell(cpu),
            number(cpu[0] / cpu[1]),
            number(cpu[2] / cpu[0]),
        ]);
        if row.tls == TlsMode::Off
            && matches!(row.load.workload, Put | LargePut | Get)
            && !bench.options.alone
        {
            bars.push((row.names().1, [rate[0] / rate[plotted], cpu[plotted] / cpu[0]]));
        }
    }

    let header = "connections x requests | requests/s | ratio | p99, ms | CPU per request, µs \
                  | of the baseline | etcd's ratio";
    bench.report.table(&format!("Requests at all members, {}:", bench.legend()), header, &lines);
    if bars.is_empty() {
        Ok(())
    } else {
        plot::draw(&bench.output.join("bench.svg"), [MOKV, STORES[plotted]], &bars)
    }
}
