//! Prints the results of `sim`: a table of totals over all seeds, and a report for each failed
//! seed.

use std::process::Command;
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use indicatif::HumanCount;
use mokv_sim::plan::FaultKind;
use mokv_sim::{CoveragePoint, RunCounters, RunOutcome};

use crate::args::options_for;
use crate::sweep::{FailureAnalysis, SweepTotals};

/// The number of trace lines in the report of a failed seed. A replay with `--seed` prints the
/// whole trace.
const LAST_LINES: usize = 40;
const REPLAY_COMMAND: &str = "make binaries && target/checked/sim";

/// Prints the violation of a failed seed, its plan, and the command that replays it.
pub(crate) fn print_failure(outcome: &RunOutcome) {
    let RunOutcome { plan, simulated_ms, trace_hash, .. } = outcome;
    println!("\n=== seed {} failed, commit {}", plan.seed, git_commit());
    if let Some(violation) = &outcome.violation {
        println!("violated after {}: {violation}", format_simulated(*simulated_ms));
    }
    println!("plan: {plan}");
    println!("trace hash: {trace_hash:016x}");
    println!("replay: {REPLAY_COMMAND} {}", options_for(plan));
    println!("shrinking the plan; this can take minutes");
}

/// Prints the last events of a failed seed, and the smallest plan that fails in the same way.
pub(crate) fn print_analysis(
    FailureAnalysis { last_lines, is_repeatable, shrunk }: &FailureAnalysis,
) {
    println!("\n=== last events of seed {}", shrunk.plan.seed);
    for line in &last_lines[last_lines.len().saturating_sub(LAST_LINES)..] {
        println!("  {line}");
    }
    if !is_repeatable {
        println!("NOT REPEATABLE: the same plan gave another trace");
    }
    println!("shrunk in {} runs: {}", shrunk.tries, shrunk.plan);
    println!("replay: {REPLAY_COMMAND} {}\n", options_for(&shrunk.plan));
}

/// Prints the totals of all runs.
pub(crate) fn print_summary(totals: &SweepTotals, wall_time: Duration) {
    let SweepTotals { seeds, failures, simulated_ms, cpu, counters, trace_hash, .. } = totals;
    println!("{}", faults_table(totals));

    let mut table = new_table(&["all seeds", ""]);
    table.add_row(["seeds".to_owned(), HumanCount(*seeds).to_string()]);
    table.add_row(["simulated time".to_owned(), format_simulated(*simulated_ms)]);
    table.add_row(["CPU time of all cores".to_owned(), format!("{:.1} s", cpu.as_secs_f64())]);
    table.add_row(["wall time".to_owned(), format!("{:.1} s", wall_time.as_secs_f64())]);
    for (name, count) in named_counters(counters) {
        table.add_row([name.to_owned(), HumanCount(count).to_string()]);
    }
    table.add_row(["violations".to_owned(), HumanCount(*failures).to_string()]);
    println!("{table}");

    println!("{}x real time on one core", HumanCount(totals.speedup() as u64));
    println!("trace hash of all seeds: {trace_hash:016x}");
    println!("commit {}: {failures} of {} seeds failed", git_commit(), HumanCount(*seeds));
}

/// Returns each counter with the label under which reports print it.
pub(crate) fn named_counters(counters: &RunCounters) -> impl Iterator<Item = (&'static str, u64)> {
    let totals = [
        ("events", counters.events),
        ("starts of a process", counters.starts),
        ("deaths of a process", counters.deaths),
        ("volumes lost", counters.wipes),
        ("damage found by recovery", counters.corruptions_detected),
        ("stores that differed", counters.diverged_stores),
        ("members healed", counters.healed),
        ("disks repaired in use", counters.repaired),
        ("faults injected", counters.faults.iter().sum()),
        ("requests", counters.requests),
        ("requests of unknown outcome", counters.unknown_outcomes),
        ("entries committed", counters.entries),
        ("events watched", counters.watch_events),
        ("leases granted or renewed", counters.renewals),
        ("locks acquired", counters.locks),
        ("milliseconds of work", counters.work_us / 1_000),
    ];
    totals
        .into_iter()
        .chain(CoveragePoint::ALL.iter().map(|(seen, name)| (*name, counters.seen[*seen])))
}

/// Formats a simulated duration.
pub(crate) fn format_simulated(ms: u64) -> String {
    let minutes = ms / 60_000;
    let seconds = ms % 60_000 / 1_000;
    if minutes == 0 {
        format!("{:.1} s", ms as f64 / 1e3)
    } else if minutes < 60 {
        format!("{minutes} min {seconds} s")
    } else {
        format!("{} h {} min", HumanCount(minutes / 60), minutes % 60)
    }
}

/// Returns the git commit of the working directory, or "unknown" if `git describe` fails.
pub(crate) fn git_commit() -> String {
    let output =
        Command::new("git").args(["describe", "--always", "--dirty", "--abbrev=12"]).output();
    match output {
        Ok(output) if output.status.success() => {
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        }
        _ => "unknown".to_owned(),
    }
}

fn faults_table(totals: &SweepTotals) -> Table {
    let mut table = new_table(&["fault", "seeds with it", "injected"]);
    for fault in FaultKind::ALL {
        let injected = match fault.is_constant() {
            true => "all the time".to_owned(),
            false => HumanCount(totals.counters.faults[fault as usize]).to_string(),
        };
        let seeds = HumanCount(totals.seeds_per_fault[fault as usize]).to_string();
        table.add_row([format!("{fault:?}"), seeds, injected]);
    }
    table
}

/// Creates a table whose columns, except for the first, are numbers.
fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}
