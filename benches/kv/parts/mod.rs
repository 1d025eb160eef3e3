//! Runs the benchmarks of `make bench`, and writes their results. Each benchmark is a "part", and
//! has named rows that can be selected one by one.

mod archive;
mod cloud;
mod commands;
mod cores;
mod counters;
mod deletes;
mod event;
mod expiring;
mod flags;
mod ghz;
mod go_client;
mod growth;
mod idle_and_restart;
mod kubernetes;
mod large;
mod migrate;
mod million;
mod mirror;
mod neighbours;
mod observed;
mod overload;
mod pipeline;
mod plot;
mod python;
mod quotas;
mod rates;
mod recovery;
mod shards;
mod single_member;
mod table;
mod workloads;

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use mokv_test_support::binary;
use serde_json::json;

use crate::keys::{self, KEYS};
use crate::report::FigureReport;
use crate::store::{self, BenchStore, TlsMode};
use crate::{BenchOptions, Result, etcd, floor, machine, mokv};

const MOKV: &str = "mökv";
const ETCD: &str = etcd::NAME;
const BASELINE: &str = "baseline";
const FLOOR: &str = floor::NAME;
/// The order in which the stores' figures appear in a table cell.
const STORES: [&str; 3] = [MOKV, BASELINE, ETCD];

/// One benchmark: a group of rows that share their servers.
struct BenchPart {
    name: &'static str,
    rows: fn() -> Vec<String>,
    /// Measures the given rows, and prints them.
    run: fn(&mut BenchSession<'_>, &[String]) -> Result<()>,
}

const PARTS: &[BenchPart] = &[
    table::PART,
    ghz::PART,
    workloads::PART,
    pipeline::PART,
    go_client::PART,
    python::PART,
    rates::EVERYDAY,
    flags::IO,
    flags::EXECUTORS,
    event::PART,
    shards::PART,
    observed::PART,
    idle_and_restart::IDLE,
    million::PART,
    idle_and_restart::RESTART,
    shards::SECURE,
    cores::PART,
    recovery::PART,
    growth::PART,
    kubernetes::PART,
    archive::PART,
    single_member::SLOW_DISK,
    cloud::PART,
    overload::PART,
    neighbours::PART,
    quotas::PART,
    deletes::PART,
    migrate::PART,
    commands::PART,
    mirror::PART,
    counters::PART,
    expiring::PART,
];

/// The parts that run only if the command line names them.
const OPTIONAL: &[&str] = &[
    "ghz",
    "workloads",
    "go-client",
    "python",
    "restart",
    "secure-shards",
    "cores",
    "recovery",
    "growth",
    "kubernetes",
    "archive",
    "slow-disk",
    "cloud",
    "overload",
    "neighbours",
    "quotas",
    "deletes",
    "migrate",
    "commands",
    "mirror",
    "counters",
    "expiring",
];

/// The settings and the results of a run.
pub(crate) struct BenchSession<'a> {
    options: &'a BenchOptions,
    data: PathBuf,
    output: PathBuf,
    rounds: usize,
    /// The duration of one measurement, from `--seconds`.
    duration: Duration,
    report: FigureReport,
}

/// Lists the parts and their rows.
pub(crate) fn help() -> String {
    let parts = PARTS.iter().map(|part| format!("\n  {:15}{}", part.name, (part.rows)().join(" ")));
    let needs = "slow-disk, cloud and overload need root, FUSE and loop devices.\n\
                 cores needs root, and version 1 of control groups.";
    format!("Parts and their rows:{}\n\n{needs}", String::from_iter(parts))
}

impl<'a> BenchSession<'a> {
    pub(crate) fn new(
        options: &'a BenchOptions,
        data: PathBuf,
        output: PathBuf,
        rounds: usize,
        duration: Duration,
    ) -> BenchSession<'a> {
        BenchSession { options, data, output, rounds, duration, report: FigureReport::default() }
    }

    /// Runs the selected parts. A part that fails does not stop the others.
    pub(crate) fn run(mut self, machine: &str) -> Result<()> {
        let names = &self.options.names;
        let is_known = |name| {
            PARTS
                .iter()
                .any(|candidate| name == candidate.name || (candidate.rows)().contains(name))
        };
        if let Some(name) = names.iter().find(|name| !is_known(*name)) {
            return Err(format!("unknown part or row {name}\n{}", help()).into());
        }

        let mut programs = vec![machine::version(&binary::mokv())?];
        if let Some(path) = self.options.baseline.as_ref().filter(|_| !self.options.alone) {
            programs.push(format!("baseline {}", machine::version(path.as_ref())?));
        }
        if self.measured().contains(&ETCD) {
            programs.push(machine::version(&etcd::program())?);
        }
        let rounds = self.rounds;
        let seconds = self.duration.as_secs_f64();
        let method = format!("{}; medians of {rounds} rounds of {seconds} s", programs.join("; "));
        println!("{method}");
        fs::create_dir_all(&self.output)?;

        let began = Instant::now();
        let mut failed = Vec::new();
        for part in PARTS {
            let is_whole = names.iter().any(|name| name == part.name)
                || (names.is_empty() && !OPTIONAL.contains(&part.name));
            let mut rows = (part.rows)();
            rows.retain(|row| is_whole || names.contains(row));
            if rows.is_empty() {
                continue;
            }

            eprintln!("\n== {} (at {} s)", part.name, began.elapsed().as_secs());
            store::empty_directory(&self.data)?;
            let ticks = machine::CpuTicks::now()?;
            let result = (part.run)(&mut self, &rows);
            self.report.steal_time(part.name, ticks.stolen_percent()?);

            if let Err(error) = result {
                let logs = self.data.with_file_name(format!("bench-{}", part.name));
                store::empty_directory(&logs)?;
                fs::rename(&self.data, &logs)?;
                eprintln!(
                    "error: {}: {error}; the servers' logs are in {}",
                    part.name,
                    logs.display()
                );
                failed.push(part.name);
            }

            let results = json!({
                "machine": machine, "programs": programs, "rounds": rounds, "seconds": seconds,
                "failed": failed, "figures": self.report.json(),
            });
            fs::write(self.output.join("bench.json"), format!("{results:#}\n"))?;
            let markdown = format!("{machine}\n\n{method}\n{}", self.report.markdown);
            fs::write(self.output.join("bench.md"), markdown)?;
        }

        eprintln!("\nresults in {} after {} s", self.output.display(), began.elapsed().as_secs());
        if failed.is_empty() {
            Ok(())
        } else {
            Err(format!("failed: {}", failed.join(", ")).into())
        }
    }

    /// Returns the stores that are measured.
    fn measured(&self) -> Vec<&'static str> {
        match self.options {
            BenchOptions { alone: true, .. } => vec![MOKV],
            BenchOptions { baseline: None, .. } => vec![MOKV, ETCD],
            BenchOptions { with_etcd: false, .. } => vec![MOKV, BASELINE],
            _ => STORES.into(),
        }
    }

    /// Returns the order of the measurements: each of `variants` once per round. Every other round
    /// is reversed, so that a drift in the machine's speed affects all alike.
    fn round_order<T: Copy>(&self, variants: &[T]) -> Vec<T> {
        let both_ways = variants.iter().chain(variants.iter().rev());
        both_ways.cycle().take(self.rounds * variants.len()).copied().collect()
    }

    /// Returns the executable of the store `name`.
    fn program(&self, name: &str) -> OsString {
        match (name, &self.options.baseline) {
            (ETCD, _) => etcd::program(),
            (BASELINE, Some(path)) => path.into(),
            _ => binary::mokv(),
        }
    }

    /// Starts a cluster of three empty members. `flags` apply only to mökv.
    fn start(&self, name: &'static str, flags: &[&str], tls: TlsMode) -> Result<BenchStore> {
        self.start_in(if name == MOKV { "mokv" } else { name }, name, flags, tls)
    }

    /// Like `start`, in the subdirectory `directory`, so that several clusters of one store can run
    /// at once.
    fn start_in(
        &self,
        directory: &str,
        name: &'static str,
        flags: &[&str],
        tls: TlsMode,
    ) -> Result<BenchStore> {
        let data = self.data.join(directory);
        let store = match name {
            ETCD => etcd::start(&data, tls)?,
            FLOOR => floor::start(&data)?,
            _ => mokv::start_with(name, &self.program(name), flags, &data, tls)?,
        };
        let pids: Vec<_> =
            store.servers.iter().map(|server| server.process.id().to_string()).collect();
        eprintln!("{name}: pids {}, leader {}", pids.join(","), store.leader_process()?);
        Ok(store)
    }

    /// Returns the command for member `at`, without a data directory. The member listens at
    /// `client` and `peer`, and the members dial each other at `urls`. mökv is started with etcd's
    /// flags, with which it uses only TCP, so that a delay proxy carries all its messages.
    fn linked_member(
        &self,
        name: &str,
        at: usize,
        client: &str,
        peer: &str,
        urls: &[String],
    ) -> Command {
        let client = format!("http://{client}");
        let listed = urls.iter().enumerate().map(|(member, url)| format!("m{member}={url}"));

        let mut command = Command::new(self.program(name));
        if name == ETCD {
            command.arg(etcd::http_port_flag());
        } else {
            command.arg("etcd").env("MOKV_SHARDS", "1");
        }
        command
            .args(["--name", &format!("m{at}"), "--quota-backend-bytes=6442450944"])
            // At a lower level, etcd would log a warning for each slow call.
            .args(["--log-level", if name == ETCD { "error" } else { "info" }])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &format!("http://{peer}")])
            .args(["--initial-advertise-peer-urls", &urls[at]])
            .args(["--initial-cluster", &Vec::from_iter(listed).join(",")]);
        command
    }

    /// Starts three members, and gives them [`KEYS`] keys.
    fn start_filled(&self, name: &'static str, flags: &[&str], tls: TlsMode) -> Result<BenchStore> {
        let store = self.start(name, flags, tls)?;
        keys::fill(&store, KEYS)?;
        Ok(store)
    }

    /// Starts and prepares `stores`, and measures them alternately. While one store is measured,
    /// the others are paused.
    fn alternate(
        &mut self,
        stores: &[&'static str],
        prepare: impl Fn(&mut Self, &BenchStore) -> Result<()>,
        measure: impl Fn(&mut Self, &mut BenchStore) -> Result<()>,
    ) -> Result<()> {
        let mut started: Vec<BenchStore> = Vec::new();
        for name in stores {
            started.iter_mut().for_each(BenchStore::pause);
            started.push(self.start(name, &[], TlsMode::Off)?);
            prepare(self, &started[started.len() - 1])?;
        }
        for name in self.round_order(stores) {
            started.iter_mut().filter(|other| other.name != name).for_each(BenchStore::pause);
            for store in started.iter_mut().filter(|candidate| candidate.name == name) {
                store.resume()?;
                measure(self, store)?;
            }
        }
        Ok(())
    }

    /// Returns the median of a figure for mökv, the baseline and etcd. It is NaN for a store that
    /// was not measured.
    fn medians(&self, row: &str, figure: &str) -> [f64; 3] {
        STORES.map(|store| self.report.median(row, store, figure))
    }

    /// Returns the names of the measured stores, in the order of their figures in a table cell.
    fn legend(&self) -> String {
        self.measured().join(" / ")
    }
}
