//! Compares the CPU time of one executable under two values of a flag, both saturated and at moderate rates.

use super::{Bench, ETCD, Part};
use crate::Result;
use crate::keys::Workload::{self, Get, Put};
use crate::load::Load;
use crate::report::cell;

pub(super) const IO: Part =
    Part { name: "io", rows: || BACK_ENDS.rows(), run: |bench, rows| BACK_ENDS.run(bench, rows) };
pub(super) const EXECUTORS: Part =
    Part { name: "executors", rows: || SHARDS.rows(), run: |bench, rows| SHARDS.run(bench, rows) };

const BACK_ENDS: Comparison = Comparison {
    prefix: "epoll",
    subject: "Back ends",
    flags: ["--io=auto", "--io=epoll"],
    legend: "io_uring / epoll",
};
const SHARDS: Comparison = Comparison {
    prefix: "executors",
    subject: "Executors",
    flags: ["--shards=4", "--shards=1"],
    legend: "four / one",
};

/// The loads to measure. Those that cause less background work come first, so that they disturb later ones less.
const ROWS: [Row; 7] = [
    Row::at(Get, 1000),
    Row::closed(Get, 51, 1),
    Row::closed(Get, 24, 40),
    Row::at(Put, 500),
    Row::at(Put, 2500),
    Row::closed(Put, 51, 1),
    Row::closed(Put, 24, 40),
];

/// Two ways to start the servers, each of which is measured with all [`ROWS`].
struct Comparison {
    /// The start of the name of each row.
    prefix: &'static str,
    subject: &'static str,
    flags: [&'static str; 2],
    legend: &'static str,
}

#[derive(Clone, Copy)]
struct Row {
    load: Load,
    /// The calls per second, or `None` for a closed loop.
    rate: Option<u32>,
}

impl Row {
    const fn at(workload: Workload, rate: u32) -> Row {
        Row { load: Load::new(workload, 3, 0), rate: Some(rate) }
    }

    const fn closed(workload: Workload, connections: usize, calls: usize) -> Row {
        Row { load: Load::new(workload, connections, calls), rate: None }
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

impl Comparison {
    fn name(&self, row: Row) -> String {
        format!("{}-{}", self.prefix, row.names().0)
    }

    fn rows(&self) -> Vec<String> {
        ROWS.map(|row| self.name(row)).into()
    }

    fn run(&self, bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
        let rows = Vec::from_iter(ROWS.into_iter().filter(|row| names.contains(&self.name(*row))));
        let stores = Vec::from_iter(bench.measured().into_iter().filter(|store| *store != ETCD));
        let sides = stores.iter().flat_map(|name| self.flags.map(|flag| (*name, flag)));

        for (name, flag) in bench.turns(&Vec::from_iter(sides)) {
            let store = bench.start_filled(name, &[flag], false)?;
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

    fn show(&self, bench: &mut Bench<'_>, store: &str, rows: &[Row]) {
        let sides = self.flags.map(|flag| format!("{store} {flag}"));
        let line = |row: &Row| {
            let [rate, p50, cpu] = ["per_second", "p50_ms", "cpu_us"].map(|figure| {
                sides.each_ref().map(|side| bench.report.median(&self.name(*row), side, figure))
            });
            let ratio = cpu[0] / cpu[1];
            vec![row.names().1, cell(rate), cell(p50), cell(cpu), cell([ratio])]
        };
        let lines = Vec::from_iter(rows.iter().map(line));

        let title = format!("{} of {store}, {}:", self.subject, self.legend);
        let header = "load | calls/s | p50, ms | CPU a call, µs | ratio";
        bench.report.table(&title, header, &lines);
    }
}
