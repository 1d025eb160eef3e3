//! Measures throughput, latency and CPU time in closed loops, with connections to all members.

use super::{Bench, ETCD, MOKV, Part, plot};
use crate::Result;
use crate::keys::Workload::{self, ApiGet, ApiSet, Get, LargePut, Page, Put, Update};
use crate::load::Load;
use crate::report::{Target, number, pair};

pub(super) const PART: Part =
    Part { name: "table", rows: || ROWS.iter().map(|(row, _)| row.name()).collect(), run };

/// The rows, with the least ratio of etcd's CPU time to mökv's.
const ROWS: [(Row, Option<f64>); 19] = [
    (Row::new(Put, 24, 40), Some(10.0)),
    (Row::new(Put, 51, 1), Some(6.0)),
    (Row::new(Put, 999, 1), Some(8.0)),
    (Row::new(Put, 1, 1), Some(2.5)),
    (
        Row { load: Load { keys: 10_000, ..Load::new(LargePut, 3, 64) }, setup: Setup::Plain },
        Some(6.0),
    ),
    (Row::new(Get, 24, 40), Some(8.0)),
    (Row::new(Get, 51, 1), Some(5.0)),
    (Row::new(Get, 999, 1), Some(6.0)),
    (Row::new(Get, 1, 1), Some(3.0)),
    (Row::new(Update, 24, 40), None),
    (Row::new(Page, 24, 40), None),
    (Row::new(Put, 24, 40).with(Setup::Tls), None),
    (Row::new(Get, 24, 40).with(Setup::Tls), None),
    (Row::new(ApiSet, 24, 40), None),
    (Row::new(ApiGet, 24, 40), None),
    (Row::new(Put, 24, 40).with(Setup::Epoll), None),
    (Row::new(Get, 24, 40).with(Setup::Epoll), None),
    (Row::new(Put, 51, 1).with(Setup::Epoll), None),
    (Row::new(Get, 51, 1).with(Setup::Epoll), None),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Plain,
    Tls,
    Epoll,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Row {
    load: Load,
    setup: Setup,
}

impl Row {
    const fn new(workload: Workload, connections: usize, calls: usize) -> Row {
        Row { load: Load::new(workload, connections, calls), setup: Setup::Plain }
    }

    const fn with(self, setup: Setup) -> Row {
        Row { setup, ..self }
    }

    /// Returns the name that selects the row, and its title.
    fn names(self) -> (String, String) {
        let (name, title) = match self.load.workload {
            Put => ("put", "put"),
            LargePut => ("put4k", "put of 4 KiB"),
            Get | Workload::File => ("get", "get"),
            Update => ("txn", "Kubernetes' transaction"),
            Page => ("page", "page of 100 keys"),
            ApiSet => ("api-set", "`api.KV/Set`"),
            ApiGet => ("api-get", "`api.KV/Get`"),
        };
        let (prefix, suffix) = match self.setup {
            Setup::Plain => ("", ""),
            Setup::Tls => ("tls-", ", TLS"),
            Setup::Epoll => ("epoll-", ", epoll"),
        };
        (format!("{prefix}{name}-{}", self.load), format!("{title} {}{suffix}", self.load))
    }

    fn name(self) -> String {
        self.names().0
    }

    /// Returns the row that `store` runs for this one. etcd has one API and one back end.
    fn on(mut self, store: &str) -> Row {
        if store != MOKV && self.setup == Setup::Epoll {
            self.setup = Setup::Plain;
        }
        match self.load.workload {
            ApiSet if store == ETCD => self.load.workload = Put,
            ApiGet if store == ETCD => self.load.workload = Get,
            _ => {}
        }
        self
    }
}

fn run(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let selected: Vec<_> = ROWS.into_iter().filter(|it| names.contains(&it.0.name())).collect();
    for setup in [Setup::Plain, Setup::Epoll, Setup::Tls] {
        for store in bench.turns(&bench.measured()) {
            let mut rows: Vec<_> = ROWS.into_iter().map(|it| it.0).collect();
            rows.retain(|row| {
                row.setup == setup && selected.iter().any(|it| it.0.on(store) == *row)
            });
            rows.sort_by_key(|row| row.load.workload);
            if !rows.is_empty() {
                measure(bench, store, setup, &rows)?;
            }
        }
    }
    show(bench, &selected)
}

/// Measures one round of `rows` on new servers.
fn measure(bench: &mut Bench<'_>, name: &'static str, setup: Setup, rows: &[Row]) -> Result<()> {
    let flags: &[_] = if setup == Setup::Epoll { &["--io=epoll"] } else { &[] };
    let store = bench.start_filled(name, flags, setup == Setup::Tls)?;
    for row in rows {
        let measured = row.load.measure(&store, &store.endpoints()?, bench.duration);
        let it = measured.map_err(|error| format!("{} on {name}: {error}", row.name()))?;
        bench.report.record(&row.name(), name, &it.figures());
    }
    Ok(())
}

fn show(bench: &mut Bench<'_>, rows: &[(Row, Option<f64>)]) -> Result<()> {
    let (mut lines, mut bars) = (Vec::new(), Vec::new());
    for (row, target) in rows {
        let [rate, p99, cpu] = ["per_second", "p99_ms", "cpu_us"].map(|figure| {
            bench.stores.map(|store| bench.report.median(&row.on(store).name(), store, figure))
        });
        let (title, ratios) = (row.names().1, [rate[0] / rate[1], cpu[1] / cpu[0]]);
        let verdict = target.map(|it| bench.judge(ETCD, Target::AtLeast(it), ratios[1]));
        let [faster, cheaper] = ratios.map(number);
        let cells = [title.clone(), pair(rate), faster, pair(p99), pair(cpu), cheaper];
        lines.push(cells.into_iter().chain([verdict.unwrap_or_default()]).collect());
        if target.is_some() && !bench.options.alone {
            bars.push((title, ratios));
        }
    }
    let header =
        "connections x calls | calls/s | ratio | p99, ms | CPU a call, µs | ratio | target";
    bench.report.table(&format!("Calls at all members, {}:", bench.legend()), header, &lines);
    if bars.is_empty() {
        Ok(())
    } else {
        plot::draw(&bench.output.join("bench.svg"), bench.stores, &bars)
    }
}
