//! Measures how much work a second executor takes from the replica's executor.
//!
//! All connections go to the leader. The kernel gives each to one of its executors, by a hash of the
//! port. Only that executor answers the connection's pings, so a burst of pings shows which it is.
//! With `--shards 2`, the load uses only connections of the other executor.
//!
//! The part `cores` divides them equally instead, and caps each executor's thread, so that the load
//! generator has room beside two of them. It needs root, and version 1 of control groups.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{Bench, MOKV, Part, auth};
use crate::Result;
use crate::http2::{Connection, Endpoint, Stream};
use crate::keys::{KEYS, Workload};
use crate::load::{self, Load, micros_each};
use crate::report::{Target, cell, number};
use crate::store::Store;
use crate::watch::watchers::{self, WATCH, Watchers, watch};

pub(super) const PART: Part =
    Part { name: "shards", rows: || ROWS.map(|it| it.name.to_owned()).into(), run };

pub(super) const CORES: Part = Part { name: "cores", rows: || vec!["cores".into()], run: cores };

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
    Row { name: "shards-event", title: "delivered event", workload: None, target: 0.25 },
];
const SIDES: [&str; 2] = ["--shards=1", "--shards=2"];
/// The CPU time of the leader's two executors, and of all servers.
const FIGURES: [&str; 3] = ["replica_executor_us", "other_executor_us", "cpu_us"];
const CONNECTIONS: usize = 24;
const CALLS: usize = 40;
const PINGS: usize = 1000;
/// The most connections that are tried. About half are of the other executor.
const ATTEMPTS: usize = 20 * CONNECTIONS;
/// The CPU time of a capped thread in each period, in µs.
const QUOTA_US: [(&str, &str); 2] = [("cpu.cfs_period_us", "20000"), ("cpu.cfs_quota_us", "8000")];
const CPU_GROUPS: &str = "/sys/fs/cgroup/cpu";
/// The keys that are written independently, so that capped executors always have events to send.
const WATCHED_KEYS: usize = 4;

/// The leader and the statistics of its executors' threads.
struct Leader<'a> {
    store: &'a Store,
    endpoint: Endpoint,
    executors: [Option<PathBuf>; 2],
}

/// A control group that caps one thread. It can be removed once that has ended.
struct Cap(PathBuf);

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
    let mut shares = Vec::new();
    for row in rows {
        let [replica, other, total] =
            FIGURES.map(|figure| SIDES.map(|side| bench.report.median(row.name, side, figure)));
        let judged = |cpu: [f64; 2], target| {
            let ratio = cpu[1] / cpu[0];
            vec![cell(cpu), number(ratio), Target::AtMost(target).judge(ratio)]
        };
        let title = vec![row.title.to_owned()];
        let (share, sum) = (judged(replica, row.target), judged(total, 1.25));
        shares.push([title, share, vec![number(other[1])], sum].concat());
    }
    bench.report.table(
        "CPU time at the leader in µs, one executor / two with all connections on the other:",
        "24x40 | replica's executor | ratio | target | other executor | all servers | ratio | target",
        &shares,
    );
    Ok(())
}

fn cores(bench: &mut Bench<'_>, _: &[String]) -> Result<()> {
    let rows = ["gets", "delivered events"];
    for side in bench.turns(&SIDES) {
        let mut caps = Vec::new();
        let store = bench.start_filled(MOKV, &[side], true)?;
        let mut leader = Leader::find(&store)?;
        load::block_on(bench.duration, async {
            auth::add_users(&leader.endpoint).await?;
            auth::enable(std::slice::from_mut(&mut leader.endpoint)).await
        })?;
        for thread in leader.executors.iter().flatten() {
            caps.push(Cap::new(thread)?);
        }
        let rates = load::block_on(bench.duration, leader.rates(bench.duration))?;
        bench.report.record(CORES.name, side, &Vec::from_iter(rows.into_iter().zip(rates)));
    }
    let line = |row: &str| {
        let rates = SIDES.map(|side| bench.report.median(CORES.name, side, row));
        let ratio = rates[1] / rates[0];
        vec![row.to_owned(), cell(rates), number(ratio), Target::AtLeast(1.6).judge(ratio)]
    };
    let (title, lines) =
        ("With TLS and access control, and 40% of a core for each executor:", rows.map(line));
    bench.report.table(title, "a second | one executor / two | ratio | target", &lines);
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
                executors[number].get_or_insert(thread);
            }
        }
        executors[0].as_ref().ok_or("the leader has no thread mokv-0")?;
        Ok(Leader { store, endpoint: store.endpoints()?.swap_remove(0), executors })
    }

    /// Returns the clocks of [`FIGURES`].
    fn clocks(&self) -> Result<[Duration; 3]> {
        let read = |executor: &Option<PathBuf>| -> Result<Duration> {
            let Some(path) = executor else { return Ok(Duration::ZERO) };
            let statistics = fs::read_to_string(path.join("schedstat"))?;
            Ok(Duration::from_nanos(statistics.split(' ').next().unwrap_or_default().parse()?))
        };
        Ok([read(&self.executors[0])?, read(&self.executors[1])?, self.store.cpu()?])
    }

    /// Opens connections that the last executor serves, or with `divides` each executor in turn.
    async fn connect(&self, path: &str, divides: bool) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for _ in 0..ATTEMPTS {
            let mut connection = Connection::open(&self.endpoint, path).await?;
            let before = self.clocks()?;
            connection.ping(PINGS).await?;
            let after = self.clocks()?;
            let wanted = if divides { connections.len() % 2 } else { 1 };
            let used = |executor: usize| after[executor] - before[executor];
            if self.executors[1].is_none() || used(wanted) > 4 * used(1 - wanted) {
                connections.push(connection);
            }
            if connections.len() == CONNECTIONS {
                return Ok(connections);
            }
        }
        Err("too few connections are clearly on one executor".into())
    }

    /// Returns the microseconds of each clock for a call or a delivered event.
    async fn measure(&self, workload: Option<Workload>, duration: Duration) -> Result<[f64; 3]> {
        let connections = self.connect(workload.map_or(WATCH, Workload::path), false).await?;
        if let Some(workload) = workload {
            let load = Load::new(workload, CONNECTIONS, CALLS);
            return Ok(load.measure_on(connections, duration, || self.clocks()).await?.cpu_us);
        }
        let create = |it| Watchers::on(Stream::on(it), vec![watch(KEYS); CALLS]);
        let streams = load::join(connections.into_iter().map(create)).await?;
        let before = self.clocks()?;
        let events = watchers::delays(&self.endpoint, streams, KEYS, duration).await?.len()
            * CONNECTIONS
            * CALLS;
        let after = self.clocks()?;
        Ok(std::array::from_fn(|i| micros_each(after[i] - before[i], events)))
    }

    /// Returns the gets and the delivered events a second.
    async fn rates(&self, duration: Duration) -> Result<[f64; 2]> {
        let load = Load::new(Workload::Get, CONNECTIONS, CALLS);
        let connections = self.connect(load.workload.path(), true).await?;
        let gets = load.measure_on(connections, duration, || self.clocks()).await?.per_second;
        let (mut connections, mut groups) = (self.connect(WATCH, true).await?, Vec::new());
        for key in 0..WATCHED_KEYS {
            let create = |it| Watchers::on(Stream::on(it), vec![watch(key); CALLS * WATCHED_KEYS]);
            groups.push((
                key,
                load::join(connections.drain(..CONNECTIONS / WATCHED_KEYS).map(create)).await?,
            ));
        }
        let write = |(key, streams)| {
            let leader = self.endpoint.clone();
            async move { Ok(watchers::delays(&leader, streams, key, duration).await?.len()) }
        };
        let began = Instant::now();
        let puts: usize = load::join(groups.into_iter().map(write)).await?.into_iter().sum();
        Ok([gets, (puts * CONNECTIONS * CALLS) as f64 / began.elapsed().as_secs_f64()])
    }
}

impl Cap {
    fn new(thread: &Path) -> Result<Cap> {
        let id = thread.file_name().unwrap_or_default().to_string_lossy();
        let cap = Cap(Path::new(CPU_GROUPS).join(format!("mokv-bench-{id}")));
        fs::create_dir(&cap.0)
            .map_err(|error| format!("cannot create a group in {CPU_GROUPS}: {error}"))?;
        QUOTA_US
            .into_iter()
            .chain([("tasks", &*id)])
            .try_for_each(|it| fs::write(cap.0.join(it.0), it.1))?;
        Ok(cap)
    }
}

impl Drop for Cap {
    fn drop(&mut self) {
        // An empty group that stays does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}
