//! Compares the CPU time of one executable under two values of a flag, both saturated and at
//! moderate rates.

use super::{BenchPart, BenchSession, ETCD};
use crate::Result;
use crate::keys::CallWorkload::{self, Get, Put};
use crate::load::LoadShape;
use crate::report::cell;
use crate::store::TlsMode;

pub(super) const IO: BenchPart = BenchPart {
    name: "io",
    rows: || BACK_ENDS.rows(),
    run: |bench, rows| BACK_ENDS.run(bench, rows),
};
pub(super) const EXECUTORS: BenchPart = BenchPart {
    name: "executors",
    rows: || SHARDS.rows(),
    run: |bench, rows| SHARDS.run(bench, rows),
};

const BACK_ENDS: FlagComparison = FlagComparison {
    prefix: "epoll",
    subject: "Back ends",
    flags: ["--io=auto", "--io=epoll"],
    legend: "io_uring / epoll",
};
const SHARDS: FlagComparison = FlagComparison {
    prefix: "executors",
    subject: "Executors",
    flags: ["--shards=4", "--shards=1"],
    legend: "four / one",
};

/// The loads to measure. Those that cause less background work come first, so that they disturb
/// later ones less.
const ROWS: [FlagRow; 7] = [
    FlagRow::at(Get, 1000),
    FlagRow::closed(Get, 51, 1),
    FlagRow::closed(Get, 24, 40),
    FlagRow::at(Put, 500),
    FlagRow::at(Put, 2500),
    FlagRow::closed(Put, 51, 1),
    FlagRow::closed(Put, 24, 40),
];

/// Two ways to start the servers, each of which is measured with all [`ROWS`].
struct FlagComparison {
    /// The start of the name of each row.
    prefix: &'static str,
    subject: &'static str,
    flags: [&'static str; 2],
    legend: &'static str,
}

#[derive(Clone, Copy)]
struct FlagRow {
    load: LoadShape,
    /// The calls per second, or `None` for a closed loop.
    rate: Option<u32>,
}

impl FlagRow {
    const fn at(workload: CallWorkload, rate: u32) -> FlagRow {
        FlagRow { load: LoadShape::new(workload, 3, 0), rate: Some(rate) }
    }

    const fn closed(workload: CallWorkload, connections: usize, calls: usize) -> FlagRow {
        FlagRow { load: LoadShape::new(workload, connections, calls), rate: None }
    }

    /// Returns the suffix of the name that selects the row, and the row's title.
    fn names(self) -> (String, String) {
        let call = if self.load.workload == Put { "put" } else { "get" };
        let load = self.load;
        match self.rate {
            Some(rate) => (format!("{call}-{rate}"), format!("{call} at {rate}/s")),
            None => (format!("{call}-{load}"), format!("{call} {load}")),
        }
    }
}

impl FlagComparison {
    fn name(&self, row: FlagRow) -> String {
        format!("{}-{}", self.prefix, row.names().0)
    }

    fn rows(&self) -> Vec<String> {
        ROWS.map(|row| self.name(row)).into()
    }

    fn run(&self, bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
        let rows = Vec::from_iter(ROWS.into_iter().filter(|row| names.contains(&self.name(*row))));
        let stores = Vec::from_iter(bench.measured().into_iter().filter(|store| *store != ETCD));
        let variants = stores.iter().flat_map(|name| self.flags.map(|flag| (*name, flag)));

        for (name, flag) in bench.round_order(&Vec::from_iter(variants)) {
            let store = bench.start_filled(name, &[flag], TlsMode::Off)?;
            for row in &rows {
                let figures: Vec<_> = match row.rate {
                    Some(rate) => row.load.measure_at(&store, rate, bench.duration)?.into(),
                    None => row
                        .load
                        .measure(&store, &store.endpoints()?, bench.duration)?
                        .figures()
                        .into(),
                };
                bench.report.record(&self.name(*row), &format!("{name} {flag}"), &figures);
            }
        }

        for name in stores {
            self.show(bench, name, &rows);
        }
        Ok(())
    }

    fn show(&self, bench: &mut BenchSession<'_>, store: &str, rows: &[FlagRow]) {
        let variants = self.flags.map(|flag| format!("{store} {flag}"));
        let line = |row: &FlagRow| {
            let [rate, p50, cpu] = ["per_second", "p50_ms", "cpu_us"].map(|figure| {
                variants
                    .each_ref()
                    .map(|variant| bench.report.median(&self.name(*row), variant, figure))
            });
            let ratio = cpu[0] / cpu[1];
            vec![row.names().1, cell(rate), cell(p50), cell(cpu), cell([ratio])]
        };
        let lines = Vec::from_iter(rows.iter().map(line));

        let title = format!("{} of {store}, {}:", self.subject, self.legend);
        let header = "load | requests/s | p50, ms | CPU per request, µs | ratio";
        bench.report.table(&title, header, &lines);
    }
}
