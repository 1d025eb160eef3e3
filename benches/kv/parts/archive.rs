//! Measures `mokv archive run` with a local directory as the archive: its lag and memory under
//! load, an outage of the directory, and the speed of a restore.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use ::mokv::prng::Prng;
use mokv_test_support::binary;
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use prost::Message;

use super::{BenchPart, BenchSession, MOKV};
use crate::Result;
use crate::http2::{self, BenchEndpoint};
use crate::keys::{self, CallWorkload};
use crate::load::{self, LoadShape, quantile_ms};
use crate::report::number;
use crate::store::{self, BenchStore, TlsMode};

pub(super) const PART: BenchPart = BenchPart {
    name: "archive",
    rows: || [SMALL, LARGE, OUTAGE, REPLAY].map(Into::into).into(),
    run,
};

const SMALL: &str = "archive-small";
const LARGE: &str = "archive-large";
const OUTAGE: &str = "archive-outage";
const REPLAY: &str = "archive-replay";
const PUTS_PER_SECOND: f64 = 10_000.0;
/// The size of the values that make up the data. They are random, so they do not compress.
const VALUE_BYTES: usize = 1000;
/// The minimum duration of a load, and the duration of the outage, as multiples of `--seconds`.
const LOAD: u32 = 30;
const DOWN: u32 = 300;
/// The longest wait for a base backup, or for an archiver to catch up.
const LIMIT: Duration = Duration::from_mins(10);
/// The shortest retention that `mokv archive run` accepts.
const MIN_RETENTION: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running archiver. It reaches its directory through a symlink, which the benchmark removes to
/// cause an outage.
pub(super) struct RunningArchiver {
    process: Process,
    /// A member of the archived cluster.
    member: BenchEndpoint,
    metrics: String,
    link: PathBuf,
}

impl RunningArchiver {
    /// Starts an archiver with its files in `data`, and waits until it has caught up.
    pub(super) fn start(
        data: &Path,
        members: &[String],
        retention: Duration,
    ) -> Result<RunningArchiver> {
        let link = data.join("mount");
        store::empty_directory(&data.join("volume"))?;
        symlink("volume", &link)?;

        let addr = format!("127.0.0.1:{}", free_ports(1)[0]);
        let mut command = Command::new(binary::mokv());
        let endpoints = members.join(",");
        command.args(["archive", "run", "--metrics-addr", &addr, "--endpoints", &endpoints]);
        command.arg(format!("--retention={}ms", retention.as_millis())).arg(link.join("archive"));
        let process = Process::spawn(command.env("TMPDIR", data), &data.join("archiver.log"))?;
        store::wait_for_port(&addr)?;

        let member = BenchEndpoint::plain(&members[0]);
        let metrics = format!("http://{addr}/metrics");
        let archiver = RunningArchiver { process, member, metrics, link };
        archiver.catch_up()?;
        Ok(archiver)
    }

    /// Returns the directory of the archive.
    pub(super) fn path(&self) -> PathBuf {
        self.link.join("archive")
    }

    fn peak_mib(&self) -> Result<f64> {
        Ok((store::memory_of(self.process.id(), "VmHWM")? >> 20) as f64)
    }

    fn read_metrics<const N: usize>(&self, names: [&str; N]) -> Result<[f64; N]> {
        let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
        let text = agent.get(&self.metrics).call()?.body_mut().read_to_string()?;
        let value = |name: &str| {
            let start = format!("mokv_archive_{name} ");
            text.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok())
        };
        let values: Option<Vec<f64>> = names.into_iter().map(value).collect();
        Ok(values.and_then(|list| list.try_into().ok()).ok_or("a metric is missing")?)
    }

    /// Waits until the store's current revision is archived, and returns that revision.
    pub(super) fn catch_up(&self) -> Result<i64> {
        let (revision, _) = load::block_on(Duration::ZERO, keys::revisions(&self.member, 0))?;
        let end = Instant::now() + LIMIT;
        while Instant::now() < end {
            let [stored, bases] = self.read_metrics(["revision", "bases_total"])?;
            if stored >= revision as f64 && bases > 0.0 {
                return Ok(revision);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err(format!("the archiver does not catch up:\n{}", self.process.output()).into())
    }

    /// Makes puts for at least `duration`, and until `bases` more base backups are stored. Returns
    /// the figures of `HEADER`.
    fn measure(&self, store: &BenchStore, duration: Duration, bases: f64) -> Result<[f64; 7]> {
        let endpoints = store.endpoints()?;
        let [bases_before] = self.read_metrics(["bases_total"])?;
        let cpu = || Result::Ok([store.cpu()?, store::cpu_of(self.process.id())?]);
        let before = cpu()?;
        let began = Instant::now();

        let mut most_lag = 0.0_f64;
        let end = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let [lag, stored] = self.read_metrics(["lag_seconds", "bases_total"])?;
                most_lag = most_lag.max(lag);
                if began.elapsed() >= duration && stored >= bases_before + bases {
                    return Ok(());
                }
            }
        };
        let puts =
            LoadShape::new(CallWorkload::Put, 24, 1).open_loop(&endpoints, PUTS_PER_SECOND, end);
        let mut latencies = load::block_on(duration + LIMIT, puts)?;

        let after = cpu()?;
        let elapsed = began.elapsed();
        let [members, own] =
            [0, 1].map(|at| (after[at] - before[at]).div_duration_f64(elapsed) * 100.0);
        let peak_mib = self.peak_mib()?;
        let rate = latencies.len() as f64 / elapsed.as_secs_f64();
        let members_mib = (store.memory()? >> 20) as f64;
        Ok([rate, most_lag, peak_mib, own, quantile_ms(&mut latencies, 0.99), members, members_mib])
    }
}

const HEADER: &str = "archive | puts/s | greatest lag, s | peak memory, MiB | CPU, % of a core | put p99, ms \
                      | members' CPU, % | members' memory, MiB";
const FIGURES: [&str; 7] = [
    "per_second",
    "lag_s",
    "peak_mib",
    "cpu_percent",
    "p99_ms",
    "members_cpu_percent",
    "members_mib",
];

fn run(bench: &mut BenchSession<'_>, rows: &[String]) -> Result<()> {
    let count = bench.options.keys.map_or(100_000, usize::from);
    let mut lines = Vec::new();
    for row in rows.iter().filter(|row| [SMALL, LARGE, OUTAGE].contains(&row.as_str())) {
        let store = bench.start(MOKV, &[], TlsMode::Off)?;
        let length = LOAD * bench.duration;
        let count = if row == LARGE { 10 * count } else { count };
        fill(&store, count)?;

        // A base backup is due after half of the retention, so each load includes one.
        let archiver = RunningArchiver::start(
            &store.data,
            &store.members,
            if row == OUTAGE { LIMIT * 100 } else { length.max(MIN_RETENTION) },
        )?;

        let mut add = |title: String, figures: [f64; 7]| {
            bench.report.record(row, &title, &Vec::from_iter(FIGURES.into_iter().zip(figures)));
            lines.push([vec![title], figures.map(number).into()].concat());
        };
        let size = format!("{} MB", number((count * VALUE_BYTES) as f64 / 1e6));
        if row == OUTAGE {
            // Measure with the directory up too, as a control: the members keep ten minutes of
            // history, so their memory grows in both cases.
            add(format!("{size}, up"), archiver.measure(&store, DOWN * bench.duration, 0.0)?);
            fs::remove_file(&archiver.link)?;
            add(format!("{size}, down"), archiver.measure(&store, DOWN * bench.duration, 0.0)?);
            symlink("volume", &archiver.link)?;
        } else {
            add(size, archiver.measure(&store, length, 1.0)?);
        }

        let began = Instant::now();
        archiver.catch_up()?;
        bench.report.record(row, MOKV, &[("catch_up_s", began.elapsed().as_secs_f64())]);
        eprintln!("{row}: current {:.1?} after the last put", began.elapsed());
        if archiver.read_metrics(["holes_total"])? != [0.0] {
            return Err(format!("{row}: the archive has a hole").into());
        }

        drop(archiver);
        fs::remove_dir_all(store.data.join("volume"))?;
    }

    if !lines.is_empty() {
        bench.report.table("One archiver, while a directory is up or down:", HEADER, &lines);
    }
    if rows.iter().any(|row| row == REPLAY) {
        replay(bench, 10 * count)?;
    }
    Ok(())
}

/// Writes `count` keys with random values, distinct from the keys of the load.
fn fill(store: &BenchStore, count: usize) -> Result<()> {
    let mut keys = 0..count;
    let mut prng = Prng::new(1);
    let next = |_, _: Option<&[u8]>| {
        let value = (0..VALUE_BYTES / 8).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
        let put = keys::put(keys::KEYS + keys.next()?);
        Some(::mokv::proto::etcdserverpb::PutRequest { value, ..put }.encode_to_vec())
    };
    load::block_on(LIMIT, http2::call(&store.leader, keys::PUT, 256, next))?;
    store.settle()
}

/// Archives at least `count` puts. Then restores a quarter, half and all of them, starting from the
/// first, empty base backup.
fn replay(bench: &mut BenchSession<'_>, count: usize) -> Result<()> {
    let store = bench.start(MOKV, &[], TlsMode::Off)?;
    let rate = 4.0 * PUTS_PER_SECOND;
    let archiver = RunningArchiver::start(&store.data, &store.members, LIMIT * 100)?;
    let length = Duration::from_secs_f64(count as f64 / rate);
    let endpoints = store.endpoints()?;
    let end = async {
        tokio::time::sleep(length).await;
        Ok(())
    };
    load::block_on(
        length,
        LoadShape::new(CallWorkload::Put, 24, 1).open_loop(&endpoints, rate, end),
    )?;
    let last = archiver.catch_up()?;

    let archive = archiver.path();
    let data = store.data.clone();
    let restored = store.data.join("restored");
    drop((archiver, store));

    // Keep only the first base backup, so that each restore has to replay the log.
    let mut bases = Vec::from_iter(fs::read_dir(archive.join("timeline-1/base"))?.flatten());
    bases.sort_by_key(fs::DirEntry::file_name);
    bases[1..].iter().try_for_each(|base| fs::remove_file(base.path()))?;

    let mut lines = Vec::new();
    for revision in [last / 4, last / 2, last] {
        let name = format!("{revision} revisions");
        for _ in 0..bench.rounds {
            let mut command = Command::new(binary::mokv());
            command.args(["snapshot", "restore", "--at", &revision.to_string()]).arg(&archive);
            let began = Instant::now();
            let output = command.arg("--data-dir").arg(&restored).env("TMPDIR", &data).output()?;
            if !output.status.success() {
                return Err(String::from_utf8_lossy(&output.stderr).into());
            }
            bench.report.record(REPLAY, &name, &[("seconds", began.elapsed().as_secs_f64())]);
            fs::remove_dir_all(&restored)?;
        }
        let seconds = bench.report.median(REPLAY, &name, "seconds");
        lines.push([revision as f64, seconds, revision as f64 / seconds].map(number).into());
    }
    bench.report.table("A restore from an archive:", "revisions | seconds | revisions/s", &lines);
    Ok(fs::remove_dir_all(data.join("volume"))?)
}
