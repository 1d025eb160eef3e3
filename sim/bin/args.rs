//! Parses the command line of `sim`, and formats the options that reproduce a given plan.

use std::collections::BTreeSet;
use std::fmt::{Debug, Write};
use std::path::PathBuf;
use std::thread;

use clap::Parser;
use mokv_sim::plan::{
    BootstrapMode, FaultKind, MAX_USERS, OperatorProcedure, RequestKind, RunPlan,
};
use mokv_sim::speeds::MachineSpeeds;

const DEFAULT_MINUTES: f64 = 10.0;
const MS_PER_MINUTE: f64 = 60_000.0;
/// The command line name of an empty set of faults or procedures.
const NONE: &str = "none";

/// Simulate whole clusters, one thread and one seed each, and check their invariants
#[derive(Debug, Parser)]
#[command(name = "sim")]
pub(crate) struct SimArgs {
    /// Run this many seeds
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) seeds: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    pub(crate) start: u64,
    /// Run seeds for this many minutes instead, from a seed on that no earlier soak has used
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["seeds", "start"])]
    pub(crate) soak: Option<f64>,
    /// Run only this seed and print its trace
    #[arg(long, value_name = "SEED", conflicts_with_all = ["seeds", "start", "soak"])]
    pub(crate) seed: Option<u64>,
    /// Write the client history of that seed to FILE as JSON lines
    #[arg(long, value_name = "FILE", requires = "seed")]
    pub(crate) history: Option<PathBuf>,
    /// The length of the fault phase of each seed, in simulated minutes [default: 10]
    #[arg(long)]
    minutes: Option<f64>,
    /// The number of seeds that run in parallel [default: one per core]
    #[arg(long)]
    jobs: Option<usize>,
    /// Stop after this many failed seeds
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub(crate) max_failures: u64,
    /// Run seeds in turn until one violates this property, and print the result as JSON; for `make mutations`
    #[arg(long, value_name = "PROPERTY", conflicts_with_all = ["soak", "seed"])]
    pub(crate) first_failure: Option<String>,
    #[command(flatten, next_help_heading = "Override values that the seed draws")]
    overrides: PlanOverrides,
}

/// Options that replace values which the seed would draw.
#[derive(Debug, Default, clap::Args)]
struct PlanOverrides {
    /// The number of servers at the start
    #[arg(long)]
    servers: Option<usize>,
    /// The enabled faults, such as Kill,Pause; or none
    #[arg(long, value_parser = parse_faults)]
    faults: Option<BTreeSet<FaultKind>>,
    /// The mean time between two faults
    #[arg(long)]
    fault_interval_ms: Option<u64>,
    /// The kinds of client requests, such as Set,Get
    #[arg(long, value_parser = parse_requests)]
    requests: Option<BTreeSet<RequestKind>>,
    /// The number of concurrent clients
    #[arg(long)]
    clients: Option<usize>,
    /// The most requests of all clients together
    #[arg(long)]
    max_requests: Option<usize>,
    /// The number of different keys
    #[arg(long)]
    keys: Option<u16>,
    /// The largest value, in bytes
    #[arg(long)]
    value_bytes: Option<usize>,
    /// The least and the greatest latency of a message, such as 50,400
    #[arg(long, value_parser = parse_range)]
    latency_us: Option<(u64, u64)>,
    /// The size of the log after which a server takes a snapshot
    #[arg(long)]
    snapshot_log_bytes: Option<u64>,
    /// 1 if the disks have room for a log of the size of a snapshot, else 0
    #[arg(long)]
    long_logs: Option<u8>,
    /// The size of the log that is retained behind a snapshot
    #[arg(long)]
    retained_log_bytes: Option<u64>,
    /// The size of a log segment
    #[arg(long)]
    segment_bytes: Option<u64>,
    /// The size of the chunks in which a snapshot is sent
    #[arg(long)]
    chunk_bytes: Option<usize>,
    /// The most bytes of entries in one append
    #[arg(long)]
    append_bytes: Option<usize>,
    /// The most appends in flight to a follower
    #[arg(long)]
    appends: Option<usize>,
    /// The servers that bootstrap the cluster: One or Together
    #[arg(long, value_parser = parse_founding)]
    founding: Option<BootstrapMode>,
    /// Dead voters are removed after this time; 0: never
    #[arg(long)]
    dead_after_ms: Option<u64>,
    /// The time for which history is kept; 0: only its size counts
    #[arg(long)]
    history_ms: Option<u64>,
    /// The memory limit of each server
    #[arg(long)]
    max_memory_bytes: Option<usize>,
    /// The size of a part of a response, which also scales the budgets
    #[arg(long)]
    part_bytes: Option<usize>,
    /// The number of executors of each server
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    executors: Option<u8>,
    /// The number of clients with watches
    #[arg(long)]
    watchers: Option<usize>,
    /// The number of clients with leases and locks
    #[arg(long)]
    holders: Option<usize>,
    /// The number of users besides root; 0: no access control
    #[arg(long, value_parser = clap::value_parser!(u8).range(..=MAX_USERS as i64))]
    users: Option<u8>,
    /// The time that a unit of the store's work or a turn of a call takes
    #[arg(long)]
    work_us: Option<u64>,
    /// The number of non-voters
    #[arg(long)]
    non_voters: Option<usize>,
    /// 1 gives the machines different priorities for leadership; 0 does not
    #[arg(long)]
    priorities: Option<u8>,
    /// The slow machines as bits, their flush and round trip in µs, Mbit/s, and parts of a core
    #[arg(long, value_parser = parse_speeds)]
    speeds: Option<MachineSpeeds>,
    /// The procedures of the operator, such as Force,Restore; or none
    #[arg(long, value_parser = parse_procedures)]
    procedures: Option<Box<[OperatorProcedure]>>,
}

impl SimArgs {
    /// Returns the plan of `seed`, with the overrides of the command line.
    pub(crate) fn plan(&self, seed: u64) -> RunPlan {
        let drawn = RunPlan::draw(seed, duration_ms(self.minutes.unwrap_or(DEFAULT_MINUTES)));
        self.overrides.apply(drawn)
    }

    /// Returns the number of threads that run seeds.
    pub(crate) fn jobs(&self) -> usize {
        let cores = || thread::available_parallelism().map_or(1, usize::from);
        self.jobs.unwrap_or_else(cores).max(1)
    }
}

impl PlanOverrides {
    fn apply(&self, drawn: RunPlan) -> RunPlan {
        RunPlan {
            seed: drawn.seed,
            duration_ms: drawn.duration_ms,
            finalize_after_ms: drawn.finalize_after_ms,
            servers: self.servers.unwrap_or(drawn.servers),
            faults: self.faults.clone().unwrap_or(drawn.faults),
            fault_interval_ms: self.fault_interval_ms.unwrap_or(drawn.fault_interval_ms),
            requests: self.requests.clone().unwrap_or(drawn.requests),
            clients: self.clients.unwrap_or(drawn.clients),
            max_requests: self.max_requests.unwrap_or(drawn.max_requests),
            keys: self.keys.unwrap_or(drawn.keys),
            value_bytes: self.value_bytes.unwrap_or(drawn.value_bytes),
            latency_us: self.latency_us.unwrap_or(drawn.latency_us),
            snapshot_log_bytes: self.snapshot_log_bytes.unwrap_or(drawn.snapshot_log_bytes),
            has_long_logs: self.long_logs.map_or(drawn.has_long_logs, |flag| flag > 0),
            retained_log_bytes: self.retained_log_bytes.unwrap_or(drawn.retained_log_bytes),
            segment_bytes: self.segment_bytes.unwrap_or(drawn.segment_bytes),
            chunk_bytes: self.chunk_bytes.unwrap_or(drawn.chunk_bytes),
            append_bytes: self.append_bytes.unwrap_or(drawn.append_bytes),
            appends: self.appends.unwrap_or(drawn.appends),
            bootstrap_mode: self.founding.unwrap_or(drawn.bootstrap_mode),
            dead_after_ms: self.dead_after_ms.unwrap_or(drawn.dead_after_ms),
            history_ms: self.history_ms.unwrap_or(drawn.history_ms),
            max_memory_bytes: self.max_memory_bytes.unwrap_or(drawn.max_memory_bytes),
            part_bytes: self.part_bytes.unwrap_or(drawn.part_bytes),
            executors: self.executors.map_or(drawn.executors, usize::from),
            watchers: self.watchers.unwrap_or(drawn.watchers),
            holders: self.holders.unwrap_or(drawn.holders),
            users: self.users.map_or(drawn.users, usize::from),
            work_us: self.work_us.unwrap_or(drawn.work_us),
            check_interval_ms: drawn.check_interval_ms,
            non_voters: self.non_voters.unwrap_or(drawn.non_voters),
            has_priorities: self.priorities.map_or(drawn.has_priorities, |count| count > 0),
            speeds: self.speeds.unwrap_or(drawn.speeds),
            has_production_limits: drawn.has_production_limits,
            procedures: self.procedures.clone().map_or(drawn.procedures, Vec::from),
        }
    }
}

/// Returns the command line options that reproduce `plan`: its seed, and an override for each value
/// that differs from the value that the seed draws.
pub(crate) fn options_for(plan: &RunPlan) -> String {
    let drawn = RunPlan::draw(plan.seed, duration_ms(DEFAULT_MINUTES));
    let mut options = format!("--seed {}", plan.seed);

    let mut add_if_differs = |name: &str, drawn: String, wanted: String| {
        if drawn != wanted {
            write!(options, " --{name} {wanted}").expect("a String accepts all");
        }
    };
    let number = |number: u64| number.to_string();
    let range = |(from, to): (u64, u64)| format!("{from},{to}");
    let mut add_number =
        |name: &str, drawn: u64, wanted: u64| add_if_differs(name, number(drawn), number(wanted));

    add_number("servers", drawn.servers as u64, plan.servers as u64);
    add_number("fault-interval-ms", drawn.fault_interval_ms, plan.fault_interval_ms);
    add_number("clients", drawn.clients as u64, plan.clients as u64);
    add_number("max-requests", drawn.max_requests as u64, plan.max_requests as u64);
    add_number("keys", drawn.keys.into(), plan.keys.into());
    add_number("value-bytes", drawn.value_bytes as u64, plan.value_bytes as u64);
    add_number("snapshot-log-bytes", drawn.snapshot_log_bytes, plan.snapshot_log_bytes);
    add_number("long-logs", drawn.has_long_logs.into(), plan.has_long_logs.into());
    add_number("retained-log-bytes", drawn.retained_log_bytes, plan.retained_log_bytes);
    add_number("segment-bytes", drawn.segment_bytes, plan.segment_bytes);
    add_number("chunk-bytes", drawn.chunk_bytes as u64, plan.chunk_bytes as u64);
    add_number("append-bytes", drawn.append_bytes as u64, plan.append_bytes as u64);
    add_number("appends", drawn.appends as u64, plan.appends as u64);
    add_number("dead-after-ms", drawn.dead_after_ms, plan.dead_after_ms);
    add_number("history-ms", drawn.history_ms, plan.history_ms);
    add_number("max-memory-bytes", drawn.max_memory_bytes as u64, plan.max_memory_bytes as u64);
    add_number("part-bytes", drawn.part_bytes as u64, plan.part_bytes as u64);
    add_number("executors", drawn.executors as u64, plan.executors as u64);
    add_number("watchers", drawn.watchers as u64, plan.watchers as u64);
    add_number("holders", drawn.holders as u64, plan.holders as u64);
    add_number("users", drawn.users as u64, plan.users as u64);
    add_number("non-voters", drawn.non_voters as u64, plan.non_voters as u64);
    add_number("priorities", drawn.has_priorities.into(), plan.has_priorities.into());
    add_number("work-us", drawn.work_us, plan.work_us);

    add_if_differs("speeds", drawn.speeds.to_string(), plan.speeds.to_string());
    add_if_differs(
        "founding",
        format!("{:?}", drawn.bootstrap_mode),
        format!("{:?}", plan.bootstrap_mode),
    );
    add_if_differs("latency-us", range(drawn.latency_us), range(plan.latency_us));
    add_if_differs("minutes", format_minutes(drawn.duration_ms), format_minutes(plan.duration_ms));
    add_if_differs("requests", join_names(&drawn.requests), join_names(&plan.requests));
    add_if_differs("procedures", join_names(&drawn.procedures), join_names(&plan.procedures));
    add_if_differs("faults", join_names(&drawn.faults), join_names(&plan.faults));

    options
}

fn duration_ms(minutes: f64) -> u64 {
    (minutes * MS_PER_MINUTE).round() as u64
}

fn format_minutes(duration_ms: u64) -> String {
    (duration_ms as f64 / MS_PER_MINUTE).to_string()
}

/// Formats enum variants as the comma-separated list that the command line accepts.
fn join_names(all: impl IntoIterator<Item: Debug>) -> String {
    let names = Vec::from_iter(all.into_iter().map(|item| format!("{item:?}")));
    if names.is_empty() { NONE.to_owned() } else { names.join(",") }
}

fn parse_procedures(text: &str) -> Result<Box<[OperatorProcedure]>, String> {
    let names = text.split(',').filter(|_| text != NONE);
    names.map(|name| parse_one(name, &OperatorProcedure::ALL)).collect()
}

fn parse_faults(text: &str) -> Result<BTreeSet<FaultKind>, String> {
    if text == NONE { Ok(BTreeSet::new()) } else { parse_set(text, &FaultKind::ALL) }
}

fn parse_founding(text: &str) -> Result<BootstrapMode, String> {
    parse_one(text, &[BootstrapMode::One, BootstrapMode::Together, BootstrapMode::Majority])
}

fn parse_requests(text: &str) -> Result<BTreeSet<RequestKind>, String> {
    parse_set(text, &RequestKind::ALL)
}

fn parse_set<T: Copy + Debug + Ord>(text: &str, all: &[T]) -> Result<BTreeSet<T>, String> {
    text.split(',').map(|name| parse_one(name, all)).collect()
}

fn parse_one<T: Copy + Debug>(name: &str, all: &[T]) -> Result<T, String> {
    let known = all.iter().copied().find(|item| format!("{item:?}") == name);
    known.ok_or_else(|| format!("unknown name {name}; use one of {all:?}"))
}

fn parse_speeds(text: &str) -> Result<MachineSpeeds, String> {
    let numbers: Result<Vec<u64>, _> = text.split(',').map(str::parse).collect();
    let Ok(&[hosts, flush_us, round_trip_us, mbits, core_parts]) = numbers.as_deref() else {
        return Err("give five numbers, such as 7,2000000,0,10,0".to_owned());
    };
    Ok(MachineSpeeds { hosts, flush_us, round_trip_us, mbits, core_parts })
}

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let numbers =
        text.split_once(',').and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
    let range = numbers.ok_or_else(|| "give two numbers, such as 50,400".to_owned())?;
    if range.0 > range.1 { Err("the range is empty".to_owned()) } else { Ok(range) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(options: &str) -> SimArgs {
        SimArgs::parse_from(["sim"].into_iter().chain(options.split(' ')))
    }

    #[test]
    fn a_drawn_plan_needs_only_its_seed() {
        let plan = RunPlan::draw(77, 600_000);
        assert_eq!(options_for(&plan), "--seed 77");
        assert_eq!(parsed("--seed 77").plan(77), plan);
    }

    #[test]
    fn the_options_of_a_plan_reproduce_it() {
        let shrunk = RunPlan {
            servers: 3,
            duration_ms: 24_600,
            faults: [FaultKind::Kill, FaultKind::Pause].into(),
            requests: [RequestKind::Get].into(),
            clients: 1,
            latency_us: (1, 2),
            bootstrap_mode: BootstrapMode::One,
            dead_after_ms: 7_000,
            ..RunPlan::draw(77, 600_000)
        };
        let none = RunPlan { faults: BTreeSet::new(), ..shrunk.clone() };
        // These fields have no command line option, so they always come from the seed.
        let RunPlan { seed, check_interval_ms, finalize_after_ms: finish_after_ms, .. } =
            RunPlan::draw(78, 600_000);
        let other_seed = RunPlan {
            seed,
            check_interval_ms,
            finalize_after_ms: finish_after_ms,
            ..shrunk.clone()
        };
        for plan in [shrunk, none, other_seed] {
            let options = options_for(&plan);
            assert_eq!(parsed(&options).plan(plan.seed), plan, "{options}");
        }
    }

    #[test]
    fn unknown_names_are_rejected() {
        assert!(parse_faults("Kill,Kil").expect_err("it is misspelt").contains("Kil"));
        assert!(parse_requests("").is_err());
        assert!(parse_range("5,4").is_err());
    }
}
