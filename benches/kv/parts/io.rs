//! Compares the CPU time of a binary on its default back end, io_uring, with that on epoll.

use super::{Bench, ETCD, Part};
use crate::Result;
use crate::keys::Workload::{self, Get, Put};
use crate::load::Load;
use crate::report::{Target, cell};

pub(super) const PART: Part = Part { name: "io", rows: || ROWS.map(Row::name).into(), run };

/// The rows. Those that leave less work behind come first.
const ROWS: [Row; 7] = [
    Row::at(Get, 1000),
    Row::closed(Get, 51, 1),
    Row::closed(Get, 24, 40),
    Row::at(Put, 500),
    Row::at(Put, 2500),
    Row::closed(Put, 51, 1),
    Row::closed(Put, 24, 40),
];
const BACK_ENDS: [&str; 2] = ["--io=auto", "--io=epoll"];

#[derive(Clone, Copy)]
struct Row {
    load: Load,
    /// The calls a second, or `None` for a closed loop.
    rate: Option<u32>,
}

impl Row {
    const fn at(workload: Workload, rate: u32) -> Row {
        Row { load: Load::new(workload, 3, 0), rate: Some(rate) }
    }

    const fn closed(workload: Workload, connections: usize, calls: usize) -> Row {
        Row { load: Load::new(workload, connections, calls), rate: None }
    }

    /// Returns the name that selects the row, and its title.
    fn names(self) -> (String, String) {
        let (call, load) = (if self.load.workload == Put { "put" } else { "get" }, self.load);
        match self.rate {
            Some(rate) => (format!("epoll-{call}-{rate}"), format!("{call} at {rate}/s")),
            None => (format!("epoll-{call}-{load}"), format!("{call} {load}")),
        }
    }

    fn name(self) -> String {
        self.names().0
    }
}

fn run(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let rows = Vec::from_iter(ROWS.into_iter().filter(|row| names.contains(&row.name())));
    let stores = Vec::from_iter(bench.measured().into_iter().filter(|it| *it != ETCD));
    let sides = Vec::from_iter(stores.iter().flat_map(|name| BACK_ENDS.map(|flag| (*name, flag))));
    for (name, flag) in bench.turns(&sides) {
        let (store, side) = (bench.start_filled(name, &[flag], false)?, format!("{name} {flag}"));
        for row in &rows {
            let figures: Vec<_> = match row.rate {
                Some(rate) => row.load.measure_at(&store, rate, bench.duration)?.into(),
                None => {
                    row.load.measure(&store, &store.endpoints()?, bench.duration)?.figures().into()
                }
            };
            bench.report.record(&row.name(), &side, &figures);
        }
    }
    for name in stores {
        let line = |row: &Row| {
            let [rate, p50, cpu] = ["per_second", "p50_ms", "cpu_us"].map(|figure| {
                BACK_ENDS
                    .map(|it| bench.report.median(&row.name(), &format!("{name} {it}"), figure))
            });
            let ratio = cpu[0] / cpu[1];
            let verdict = Target::AtMost(1.0).judge(ratio);
            vec![row.names().1, cell(rate), cell(p50), cell(cpu), cell([ratio]), verdict]
        };
        let lines = Vec::from_iter(rows.iter().map(line));
        let header = "load | calls/s | p50, ms | CPU a call, µs | ratio | target";
        bench.report.table(&format!("Back ends of {name}, io_uring / epoll:"), header, &lines);
    }
    Ok(())
}
