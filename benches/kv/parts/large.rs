//! Helpers for the benchmarks with gigabytes of values and history. They fill a store, and measure
//! a member's restart and the time that an empty member needs to catch up.

use std::time::{Duration, Instant};
use std::{fmt, fs};

use mokv::prng::Prng;

use super::idle_and_restart::time_restart;
use super::{BenchSession, ETCD};
use crate::http2::{self, BenchEndpoint, GrpcConnection};
use crate::keys::{self, CallWorkload, PUT, RANGE};
use crate::load::{self, LoadShape};
use crate::report::number;
use crate::store::{self, BenchServer, BenchStore, POLL_INTERVAL, TlsMode};
use crate::{Result, etcd};

/// The number of overwritten values per key that remain in the history after a compaction.
const HISTORY: f64 = 0.6;
/// The puts per second while a member catches up. etcd is saturated at about five times this rate.
pub(super) const CATCH_UP_RATE: f64 = 500.0;
const CATCH_UP_LIMIT: Duration = Duration::from_mins(10);
const GET_LIMIT: Duration = Duration::from_secs(5);
/// The puts in flight while a store is filled, and the time limit for each.
const FILLERS: usize = 256;
const FILL_LIMIT: Duration = Duration::from_millis(2);
/// The disk space needed per byte of data: three members, each with two snapshots and a log.
const DISK_FACTOR: u64 = 9;
const SPARE_DISK_BYTES: u64 = 1_000_000_000;

/// The data with which a store is filled.
pub(super) struct LargeDataset {
    /// The name of the dataset's row in the report.
    pub(super) row: String,
    /// The put load that writes and overwrites the values.
    pub(super) load: LoadShape,
    /// The number of overwritten values.
    history: usize,
    /// The size of all values, including the overwritten ones.
    pub(super) bytes: f64,
}

/// The measurements of an empty member's catch-up.
pub(super) struct CatchUpResult {
    /// The time from the member's start until it has served a linearizable get.
    pub(super) seconds: f64,
    pub(super) cpu_s: f64,
    pub(super) peak_mb: f64,
    /// The latencies of the puts at the other members during the catch-up.
    pub(super) latencies: Vec<Duration>,
}

impl fmt::Display for LargeDataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = number(self.load.keys as f64);
        let mb = number(self.bytes / 1e6);
        let size = match self.load.workload {
            CallWorkload::Put => return write!(f, "{keys} small keys in random order"),
            CallWorkload::MixedPut => "300 bytes to 20 KiB",
            _ => "4 KiB",
        };
        write!(f, "{keys} values of {size}, {mb} MB with their history")
    }
}

impl LargeDataset {
    /// Returns a dataset of small keys, a million by default.
    pub(super) fn small(bench: &BenchSession<'_>, part: &str) -> LargeDataset {
        let keys = bench.options.keys.map_or(1_000_000, usize::from);
        let row = format!("{part}-small");
        let load = LoadShape { keys, ..LoadShape::new(CallWorkload::Put, 3, 0) };
        LargeDataset { row, load, history: 0, bytes: (keys * keys::PAYLOAD_BYTES) as f64 }
    }

    /// Returns a dataset for each selected size. Fails unless the disk has space for the largest.
    pub(super) fn select(
        bench: &BenchSession<'_>,
        part: &str,
        default: &[u64],
    ) -> Result<Vec<LargeDataset>> {
        let options = bench.options;
        let sizes = if options.sizes.is_empty() { default } else { &options.sizes };

        let largest = sizes.iter().max().unwrap_or(&0);
        let needed = largest.saturating_mul(DISK_FACTOR).saturating_add(SPARE_DISK_BYTES);
        let disk = rustix::fs::statvfs(&bench.data)?;
        if disk.f_bavail * disk.f_frsize < needed {
            let [needed, free] =
                [needed, disk.f_bavail * disk.f_frsize].map(|size_bytes| size_bytes as f64 / 1e9);
            let needed = number(needed);
            let free = number(free);
            let path = bench.data.display();
            return Err(
                format!("{path} needs {needed} GB, and has {free}; give smaller --sizes").into()
            );
        }
        let workload = if options.mixed { CallWorkload::MixedPut } else { CallWorkload::LargePut };
        let mean = (0..keys::KEYS).map(|key| workload.value(key).len()).sum::<usize>() / keys::KEYS;
        let data = |bytes: &u64| {
            let values = *bytes as usize / mean;
            let keys = (values as f64 / (1.0 + HISTORY)) as usize;
            let row = format!("{part}-{}mb", bytes / 1_000_000);
            let load = LoadShape { keys, ..LoadShape::new(workload, 3, 0) };
            LargeDataset { row, load, history: values - keys, bytes: *bytes as f64 }
        };
        Ok(sizes.iter().map(data).collect())
    }

    fn values(&self) -> usize {
        self.load.keys + self.history
    }

    /// Starts a store, and fills it as fast as it accepts the puts.
    pub(super) fn start(
        &self,
        bench: &mut BenchSession<'_>,
        name: &'static str,
    ) -> Result<BenchStore> {
        let store = bench.start(name, &[], TlsMode::Off)?;
        let began = Instant::now();
        self.fill(&store.leader)?;
        bench.report.record(&self.row, name, &[("fill_s", began.elapsed().as_secs_f64())]);
        Ok(store)
    }

    pub(super) fn fill(&self, member: &str) -> Result<()> {
        if self.load.workload == CallWorkload::Put {
            let mut keys = Vec::from_iter(0..self.load.keys);
            keys.sort_by_cached_key(|key| Prng::new(*key as u64).next_u64());
            return keys::create(member, keys.into_iter());
        }
        let mut keys = (0..self.load.keys).chain(0..self.history);
        let next = |_, _: Option<&[u8]>| {
            let mut message = Vec::new();
            self.load.workload.request(keys.next()?, &[], &mut message);
            Some(message)
        };
        let limit = FILL_LIMIT * self.values() as u32;
        load::block_on(limit, http2::call(member, PUT, FILLERS, next)).map(drop)
    }

    /// Measures the memory of the members, the restart of each, and the catch-up of an empty one.
    pub(super) fn recover(
        &self,
        bench: &mut BenchSession<'_>,
        mut store: BenchStore,
    ) -> Result<()> {
        let name = store.name;
        let members = store.servers.len();
        let resident = store.memory()? as f64 / members as f64 / self.bytes;
        bench.report.record(&self.row, name, &[("resident_bytes_a_byte", resident)]);

        // Restart every member, because each has a different amount of log to replay after its last
        // snapshot.
        for member in 0..members {
            let seconds = time_restart(&mut store, member, 0)?.0;
            let server = &store.servers[member];
            let cpu_s = store::cpu_of(server.process.id())?.as_secs_f64();
            let figures = [
                ("restart_s", seconds),
                ("restart_cpu_s", cpu_s),
                ("restart_peak_mb", peak_mb(server)?),
            ];
            bench.report.record(&self.row, name, &figures);
        }

        let CatchUpResult { seconds, peak_mb, .. } = self.catch_up(&mut store, CATCH_UP_RATE)?;
        bench.report.record(
            &self.row,
            name,
            &[("catch_up_s", seconds), ("catch_up_peak_mb", peak_mb)],
        );
        Ok(())
    }

    /// Replaces a follower by an empty member while the others take puts.
    pub(super) fn catch_up(
        &self,
        store: &mut BenchStore,
        per_second: f64,
    ) -> Result<CatchUpResult> {
        store.settle()?;
        store.leader = store.wait_for_leader()?;

        // Never pick the first member: without its data, mökv's first member would bootstrap a new
        // cluster.
        let at = if store.leader_index()? == 1 { 2 } else { 1 };
        let member = BenchEndpoint::plain(&store.members[at]);
        let mut others = store.endpoints()?;
        others.retain(|endpoint| endpoint.addr != member.addr);

        store.servers[at].kill();
        fs::remove_dir_all(store.servers[at].directory())?;
        // Sync now. The file system frees the blocks at its next commit, and the measured writes
        // would wait for that.
        rustix::fs::sync();
        if store.name == ETCD {
            etcd::add_again(store, at)?;
        }

        let server = &mut store.servers[at];
        let began = Instant::now();
        let mut seconds = 0.0;
        server.start()?;

        let request = store::request(&[&keys::name(0)]);
        let bytes = self.load.workload.value(0).len();
        let get = async || GrpcConnection::open(&member, RANGE).await?.call(&request).await;
        let end = async {
            loop {
                match tokio::time::timeout(GET_LIMIT, get()).await {
                    Ok(Ok(response)) if response.len() > bytes => break,
                    Ok(Ok(_)) => return Err("a member that has caught up lacks a value".into()),
                    _ if server.process.exit_status().is_some() => {
                        return Err("the empty member ended".into());
                    }
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
            seconds = began.elapsed().as_secs_f64();
            Ok(())
        };

        let latencies =
            load::block_on(CATCH_UP_LIMIT, self.load.open_loop(&others, per_second, end))?;
        let cpu_s = store::cpu_of(server.process.id())?.as_secs_f64();
        Ok(CatchUpResult { seconds, cpu_s, peak_mb: peak_mb(server)?, latencies })
    }
}

pub(super) fn peak_mb(server: &BenchServer) -> Result<f64> {
    Ok(store::memory_of(server.process.id(), "VmHWM")? as f64 / 1e6)
}
