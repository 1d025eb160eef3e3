//! Runs one seed and prints its trace and its result.

use std::fs;
use std::io;
use std::path::Path;

use mokv_sim::history::ClientHistory;
use mokv_sim::run;
use mokv_sim::trace::RunTrace;

use crate::args::SimArgs;
use crate::report::{format_simulated, git_commit, named_counters};

/// Replays `seed`. Returns whether no violation was found.
pub(crate) fn replay(args: &SimArgs, seed: u64) -> io::Result<bool> {
    let outcome = run(args.plan(seed), RunTrace::with_text(Some(|line| println!("{line}"))));

    println!("\n{}", outcome.plan);
    for (name, count) in named_counters(&outcome.counters) {
        println!("{count:>9} {name}");
    }
    println!("simulated: {}", format_simulated(outcome.simulated_ms));
    println!("commit: {}", git_commit());
    println!("trace hash: {:016x}", outcome.trace_hash);

    if let Some(path) = &args.history {
        write_history(&outcome.history, path)?;
    }

    match &outcome.violation {
        None => println!("verdict: no violation"),
        Some(violation) => println!("verdict: VIOLATED {violation}"),
    }
    Ok(outcome.violation.is_none())
}

fn write_history(history: &ClientHistory, path: &Path) -> io::Result<()> {
    fs::write(path, history.to_json_lines())?;
    println!("history: {} operations in {}", history.operations.len(), path.display());
    Ok(())
}
