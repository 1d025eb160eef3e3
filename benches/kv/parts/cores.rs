//! Measures the throughput of one executor and of two, with all connections at the leader.
//!
//! The CPU time of each executor's thread is capped, so that the load generator has enough CPU next
//! to two of them. That needs root, and cgroups v1.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{BenchPart, BenchSession, MOKV};
use crate::http2::{BenchEndpoint, GrpcConnection, GrpcStream};
use crate::keys::CallWorkload;
use crate::load::{self, LoadShape};
use crate::report::{cell, number};
use crate::store::TlsMode;
use crate::watchers::{self, WATCH, WatcherGroup, watch};
use crate::{Result, auth};

pub(super) const PART: BenchPart = BenchPart { name: "cores", rows: || vec!["cores".into()], run };

const VARIANTS: [(&str, usize); 2] = [("--shards=1", 1), ("--shards=2", 2)];
const CONNECTIONS: usize = 24;
const CALLS: usize = 40;
/// The cgroup settings that cap a thread: 8 ms of CPU time in each period of 20 ms.
const QUOTA_US: [(&str, &str); 2] = [("cpu.cfs_period_us", "20000"), ("cpu.cfs_quota_us", "8000")];
const CPU_GROUPS: &str = "/sys/fs/cgroup/cpu";
/// The number of keys that are written concurrently, so that the capped executors always have
/// events to send.
const WATCHED_KEYS: usize = 4;

/// A cgroup that caps one thread's CPU time. It can be removed only after the thread has exited.
struct CpuCap(PathBuf);

fn run(bench: &mut BenchSession<'_>, _: &[String]) -> Result<()> {
    let rows = ["gets", "delivered events"];
    for (variant, executors) in bench.round_order(&VARIANTS) {
        let mut caps = Vec::new();
        let store = bench.start_filled(MOKV, &[variant], TlsMode::On)?;
        let mut leader = store.endpoints()?.swap_remove(0);
        load::block_on(bench.duration, async {
            auth::add_users(&leader).await?;
            auth::enable(std::slice::from_mut(&mut leader)).await
        })?;

        for number in 0..executors {
            caps.push(CpuCap::new(&store.leader_executor(number)?)?);
        }
        let rates = load::block_on(bench.duration, rates(&leader, bench.duration))?;
        bench.report.record(PART.name, variant, &Vec::from_iter(rows.into_iter().zip(rates)));
    }

    let line = |row: &str| {
        let rates = VARIANTS.map(|(variant, _)| bench.report.median(PART.name, variant, row));
        let ratio = rates[1] / rates[0];
        vec![row.to_owned(), cell(rates), number(ratio)]
    };
    let title = "With TLS and access control, and 40% of a core for each executor:";
    let lines = rows.map(line);
    bench.report.table(title, "per second | one executor / two | ratio", &lines);
    Ok(())
}

/// Returns the gets per second and the delivered events per second.
async fn rates(leader: &BenchEndpoint, duration: Duration) -> Result<[f64; 2]> {
    let load = LoadShape::new(CallWorkload::Get, CONNECTIONS, CALLS);
    let connections = load.connect(std::slice::from_ref(leader)).await?;
    let gets = load.measure_on(connections, duration, || Ok([])).await?.per_second;

    let mut groups = Vec::new();
    for key in 0..WATCHED_KEYS {
        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS / WATCHED_KEYS {
            let stream = GrpcStream::on(GrpcConnection::open(leader, WATCH).await?);
            streams.push(WatcherGroup::on(stream, vec![watch(key); CALLS * WATCHED_KEYS]).await?);
        }
        groups.push((key, streams));
    }

    let write = |(key, streams)| {
        let leader = leader.clone();
        async move { Ok(watchers::delays(&leader, streams, key, duration).await?.len()) }
    };
    let began = Instant::now();
    let puts: usize = load::join(groups.into_iter().map(write)).await?.into_iter().sum();
    Ok([gets, (puts * CONNECTIONS * CALLS) as f64 / began.elapsed().as_secs_f64()])
}

impl CpuCap {
    fn new(thread: &Path) -> Result<CpuCap> {
        let id = thread.file_name().unwrap_or_default().to_string_lossy();
        let cap = CpuCap(Path::new(CPU_GROUPS).join(format!("mokv-bench-{id}")));
        fs::create_dir(&cap.0)
            .map_err(|error| format!("cannot create a group in {CPU_GROUPS}: {error}"))?;
        QUOTA_US
            .into_iter()
            .chain([("tasks", &*id)])
            .try_for_each(|setting| fs::write(cap.0.join(setting.0), setting.1))?;
        Ok(cap)
    }
}

impl Drop for CpuCap {
    fn drop(&mut self) {
        // Ignore a failure, because a leftover empty cgroup does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}
