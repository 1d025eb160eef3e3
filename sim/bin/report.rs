//! Prints the results of `sim`: a table of totals over all seeds, and a report for each failed seed.

use std::process::Command;
use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use indicatif::HumanCount;
use mokv_sim::plan::Fault;
use mokv_sim::{Outcome, Seen, Tally};

use crate::args::options_for;
use crate::sweep::{Analysis, Totals};

/// The number of trace lines in the report of a failed seed. A replay with `--seed` prints the whole trace.
const LAST_LINES: usize = 40;
const REPLAY: &str = "make binaries && target/checked/sim";

/// Prints the violation of a failed seed, its plan, and the command that replays it.
pub(crate) fn failure(outcome: &Outcome) {
    let Outcome { plan, simulated_ms, trace_hash, .. } = outcome;
    println!("\n=== seed {} failed, commit {}", plan.seed, commit());
    if let Some(violation) = &outcome.violation {
        println!("violated after {}: {violation}", simulated(*simulated_ms));
    }
    println!("plan: {plan}");
    println!("trace hash: {trace_hash:016x}");
    println!("replay: {REPLAY} {}", options_for(plan));
    println!("shrinking the plan; this can take minutes");
}

/// Prints the last events of a failed seed, and the smallest plan that fails in the same way.
pub(crate) fn analysis(Analysis { last_lines, is_repeatable, shrunk }: &Analysis) {
    println!("\n=== last events of seed {}", shrunk.plan.seed);
    for line in &last_lines[last_lines.len().saturating_sub(LAST_LINES)..] {
        println!("  {line}");
    }
    if !is_repeatable {
        println!("NOT REPEATABLE: the same plan gave another trace");
    }
    println!("shrunk in {} runs: {}", shrunk.tries, shrunk.plan);
    println!("replay: {REPLAY} {}\n", options_for(&shrunk.plan));
}

/// Prints the totals of all runs.
pub(crate) fn summary(totals: &Totals, wall: Duration) {
    let Totals { seeds, failures, simulated_ms, cpu, tally, trace_hash, .. } = totals;
    println!("{}", faults_table(totals));

    let mut table = table(&["all seeds", ""]);
    table.add_row(["seeds".to_owned(), HumanCount(*seeds).to_string()]);
    table.add_row(["simulated time".to_owned(), simulated(*simulated_ms)]);
    table.add_row(["CPU time of all cores".to_owned(), format!("{:.1} s", cpu.as_secs_f64())]);
    table.add_row(["wall time".to_owned(), format!("{:.1} s", wall.as_secs_f64())]);
    for (name, count) in counts(tally) {
        table.add_row([name.to_owned(), HumanCount(count).to_string()]);
    }
    table.add_row(["violations".to_owned(), HumanCount(*failures).to_string()]);
    println!("{table}");

    println!("{}x real time on one core", HumanCount(totals.rate() as u64));
    println!("trace hash of all seeds: {trace_hash:016x}");
    println!("commit {}: {failures} of {} seeds failed", commit(), HumanCount(*seeds));
}

/// Returns each counter with the label under which reports print it.
pub(crate) fn counts(tally: &Tally) -> impl Iterator<Item = (&'static str, u64)> {
    let totals = [
        ("events", tally.events),
        ("starts of a process", tally.starts),
        ("deaths of a process", tally.deaths),
        ("volumes lost", tally.wipes),
        ("damage found by recovery", tally.damage_found),
        ("stores that differed", tally.differed),
        ("members healed", tally.healed),
        ("disks repaired in use", tally.repaired),
        ("faults injected", tally.faults.iter().sum()),
        ("requests", tally.requests),
        ("requests of unknown outcome", tally.unknown),
        ("entries committed", tally.entries),
        ("events watched", tally.watched),
        ("leases granted or renewed", tally.renewals),
        ("locks acquired", tally.locks),
        ("milliseconds of work", tally.work_us / 1_000),
    ];
    totals.into_iter().chain(Seen::ALL.iter().map(|(seen, name)| (*name, tally.seen[*seen])))
}

/// Formats a simulated duration.
pub(crate) fn simulated(ms: u64) -> String {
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
pub(crate) fn commit() -> String {
    let told =
        Command::new("git").args(["describe", "--always", "--dirty", "--abbrev=12"]).output();
    match told {
        Ok(told) if told.status.success() => {
            String::from_utf8_lossy(&told.stdout).trim().to_owned()
        }
        _ => "unknown".to_owned(),
    }
}

fn faults_table(totals: &Totals) -> Table {
    let mut table = table(&["fault", "seeds with it", "injected"]);
    for fault in Fault::ALL {
        let struck = match fault.is_constant() {
            true => "all the time".to_owned(),
            false => HumanCount(totals.tally.faults[fault as usize]).to_string(),
        };
        let seeds = HumanCount(totals.seeds_with[fault as usize]).to_string();
        table.add_row([format!("{fault:?}"), seeds, struck]);
    }
    table
}

/// Creates a table whose columns, except for the first, are numbers.
fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}
