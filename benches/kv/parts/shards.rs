//! Measures how much work a second executor takes from the replica's executor.
//!
//! All connections go to the leader. The kernel gives each to one of its executors, by a hash of the
//! port. Only that executor answers the connection's pings, so a burst of pings shows which it is.
//! With `--shards 2`, the load uses only connections of the other executor.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::{Bench, MOKV, Part};
use crate::Result;
use crate::http2::{Connection, Endpoint, Stream};
use crate::keys::{KEYS, Workload};
use crate::load::{self, Load, micros_each};
use crate::report::{Target, number, pair};
use crate::store::Store;
use crate::watch::watchers::{self, WATCH, Watchers, watch};

pub(super) const PART: Part =
    Part { name: "shards", rows: || ROWS.map(|it| it.name.to_owned()).into(), run };

#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    title: &'static str,
    /// `None` for events: a watcher of one key takes the place of each call in flight.
    workload: Option<Workload>,
    /// The most CPU time of the replica's executor, as a share of that with one executor.
    target: f64,
}

const ROWS: [Row; 3] = [
    Row { name: "shards-get", title: "get", workload: Some(Workload::Get), target: 1.0 / 3.0 },
    Row { name: "shards-put", title: "put", workload: Some(Workload::Put), target: 0.5 },
    Row { name: "shards-event", title: "delivered event", workload: None, target: 1.0 / 3.0 },
];
const SIDES: [&str; 2] = ["--shards=1", "--shards=2"];
/// The CPU time of the leader's two executors, and of all servers.
const FIGURES: [&str; 3] = ["replica_executor_us", "other_executor_us", "cpu_us"];
const CONNECTIONS: usize = 24;
const CALLS: usize = 40;
const PINGS: usize = 1000;
/// The most connections that are tried. About half are of the other executor.
const ATTEMPTS: usize = 20 * CONNECTIONS;
const CORES: [f64; 3] = [4.0, 8.0, 16.0];

/// The leader and the statistics of its executors' threads.
struct Leader<'a> {
    store: &'a Store,
    executors: [Option<PathBuf>; 2],
}

fn run(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let rows: Vec<_> =
        ROWS.into_iter().filter(|row| names.iter().any(|it| it == row.name)).collect();
    for side in bench.turns(&SIDES) {
        let store = bench.start_filled(MOKV, &[side], false)?;
        let leader = Leader::find(&store)?;
        for row in &rows {
            store.settle()?;
            let cpu = load::block_on(bench.duration, leader.measure(row.workload, bench.duration))?;
            bench.report.record(row.name, side, &Vec::from_iter(FIGURES.into_iter().zip(cpu)));
        }
    }
    let (mut shares, mut ceilings) = (Vec::new(), Vec::new());
    for row in rows {
        let [replica, other, total] =
            FIGURES.map(|figure| SIDES.map(|side| bench.report.median(row.name, side, figure)));
        let judged = |cpu: [f64; 2], target| {
            let ratio = cpu[1] / cpu[0];
            vec![pair(cpu), number(ratio), Target::AtMost(target).judge(ratio)]
        };
        let title = vec![row.title.to_owned()];
        let (share, sum) = (judged(replica, row.target), judged(total, 1.25));
        shares.push([title.clone(), share, vec![number(other[1])], sum].concat());
        // Each executor has an equal share of the connections. The busiest one is the limit.
        let ceiling = |cores: f64| {
            let first = (replica[0] + (cores - 1.0) * replica[1]) / cores;
            let busiest = first.max(other[1] / cores);
            format!("{} ({:.1}×)", number(1e6 / busiest), replica[0] / busiest)
        };
        ceilings.push([title, vec![number(1e6 / replica[0])], CORES.map(ceiling).into()].concat());
    }
    bench.report.table(
        "CPU time at the leader in µs, one executor / two with all connections on the other:",
        "24x40 | replica's executor | ratio | target | other executor | all servers | ratio | target",
        &shares,
    );
    let title = "Projection, not measured: the most operations a second at the leader:";
    bench.report.table(title, "24x40 | 1 core | 4 cores | 8 cores | 16 cores", &ceilings);
    Ok(())
}

impl Leader<'_> {
    fn find(store: &Store) -> Result<Leader<'_>> {
        let mut executors = [None, None];
        // Threads are listed by age. Those that an executor starts may inherit its name.
        for thread in fs::read_dir(format!("/proc/{}/task", store.leader_process()?))? {
            let thread = thread?.path();
            let name = fs::read_to_string(thread.join("comm")).unwrap_or_default();
            if let Some(number) = ["mokv-0\n", "mokv-1\n"].iter().position(|it| *it == name) {
                executors[number].get_or_insert(thread.join("schedstat"));
            }
        }
        executors[0].as_ref().ok_or("the leader has no thread mokv-0")?;
        Ok(Leader { store, executors })
    }

    /// Returns the clocks of [`FIGURES`].
    fn clocks(&self) -> Result<[Duration; 3]> {
        let read = |executor: &Option<PathBuf>| -> Result<Duration> {
            let Some(path) = executor else { return Ok(Duration::ZERO) };
            let statistics = fs::read_to_string(path)?;
            Ok(Duration::from_nanos(statistics.split(' ').next().unwrap_or_default().parse()?))
        };
        Ok([read(&self.executors[0])?, read(&self.executors[1])?, self.store.cpu()?])
    }

    /// Opens connections that the last executor serves.
    async fn connect(&self, path: &str) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for _ in 0..ATTEMPTS {
            let mut connection =
                Connection::open(&Endpoint::plain(&self.store.leader), path).await?;
            let before = self.clocks()?;
            connection.ping(PINGS).await?;
            let after = self.clocks()?;
            if self.executors[1].is_none() || after[1] - before[1] > 4 * (after[0] - before[0]) {
                connections.push(connection);
            }
            if connections.len() == CONNECTIONS {
                return Ok(connections);
            }
        }
        Err("too few connections are clearly on the other executor".into())
    }

    /// Returns the microseconds of each clock for a call or a delivered event.
    async fn measure(&self, workload: Option<Workload>, duration: Duration) -> Result<[f64; 3]> {
        let connections = self.connect(workload.map_or(WATCH, Workload::path)).await?;
        if let Some(workload) = workload {
            let load = Load::new(workload, CONNECTIONS, CALLS);
            return Ok(load.measure_on(connections, duration, || self.clocks()).await?.cpu_us);
        }
        let create = |it| Watchers::on(Stream::on(it), vec![watch(KEYS); CALLS]);
        let streams = load::join(connections.into_iter().map(create)).await?;
        let before = self.clocks()?;
        let events = watchers::delays(self.store, streams, KEYS, duration).await?.len()
            * CONNECTIONS
            * CALLS;
        let after = self.clocks()?;
        Ok(std::array::from_fn(|i| micros_each(after[i] - before[i], events)))
    }
}
