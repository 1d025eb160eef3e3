//! Runs a few fixed seeds in every `make test-all`. They are short enough for a build without
//! optimization. The `sim` program runs many more seeds, for longer.

use std::collections::BTreeSet;

use super::plan::{FaultKind, RunPlan};
use super::shrink::shrink;
use super::trace::RunTrace;
use super::{CoveragePoint, RunCounters, RunOutcome, run};

const SEEDS: u64 = 24;
/// Extra seeds that reach rare situations which the first `SEEDS` seeds miss.
const RARE_SEEDS: [u64; 10] = [24, 30, 31, 33, 34, 48, 72, 89, 105, 114];
const DURATION_MS: u64 = 40_000;

fn run_silently(plan: RunPlan) -> RunOutcome {
    run(plan, RunTrace::silent())
}

#[test]
fn a_few_seeds_inject_every_fault_and_find_no_violation() {
    let mut all = RunCounters::default();
    let mut seen = BTreeSet::new();
    for seed in (0..SEEDS).chain(RARE_SEEDS) {
        let outcome = run_silently(RunPlan::draw(seed, DURATION_MS));
        assert_eq!(outcome.violation, None, "seed {seed}");
        all += outcome.counters;
        seen.extend(outcome.plan.faults);
    }
    for fault in FaultKind::ALL {
        let is_struck = fault.is_constant() || all.faults[fault as usize] > 0;
        assert!(seen.contains(&fault) && is_struck, "{fault:?} never happens: choose other seeds");
    }
    assert!(all.entries > 500 && all.unknown_outcomes > 0, "the clients are at work: {all:?}");
    assert!(
        all.watch_events > 500 && all.renewals > 100 && all.locks > 10,
        "so are the sessions: {all:?}"
    );
    for (seen, name) in CoveragePoint::ALL {
        assert!(all.seen[*seen] > 0, "there are no {name}: choose other seeds");
    }
}

/// Regression seed: after a forced recovery, a member's address in the member list differs from its
/// advertised one, and round trips of a second make gossip suspect it. A copy must still not dial
/// the original at the listed address.
#[test]
fn a_copy_that_suspects_another_dials_no_original_at_its_listed_address() {
    assert_eq!(run_silently(RunPlan::draw(1_799_172_000_438, 60_000)).violation, None);
}

/// Regression seed: a voter changes its address during a forced recovery, and wiped machines must
/// still join. The order of a seed's events shifts with the code, so `scenarios/supervised.rs` also
/// scripts the order in which an `--initial-cluster` is outdated.
#[test]
fn emptied_servers_join_after_a_voter_has_moved() {
    assert_eq!(run_silently(RunPlan::draw(411_432, 60_000)).violation, None);
}

#[test]
fn the_same_seed_gives_the_same_run_and_others_differ() {
    let hashes = |duration_ms| {
        (0..3)
            .map(|seed| run_silently(RunPlan::draw(seed, duration_ms)).trace_hash)
            .collect::<Vec<_>>()
    };
    let first = hashes(10_000);
    assert_eq!(first, hashes(10_000));
    assert_eq!(BTreeSet::from_iter(&first).len(), 3, "{first:?}");
}

#[test]
fn a_readable_trace_does_not_change_the_run() {
    let plan = RunPlan::draw(5, 10_000);
    let read = run(plan.clone(), RunTrace::with_text(None));
    assert_eq!(read.trace_hash, run_silently(plan).trace_hash);
    assert!(!read.last_lines.is_empty());
}

#[test]
fn a_run_that_loses_power_is_shrunk_to_little_else() {
    let plan = RunPlan {
        faults: [FaultKind::PowerLoss, FaultKind::Kill, FaultKind::Loss].into(),
        ..RunPlan::draw(1, 9_600)
    };
    let loses_power = |plan: &RunPlan| {
        run_silently(plan.clone()).counters.faults[FaultKind::PowerLoss as usize] > 0
    };
    assert!(loses_power(&plan));
    let shrunk = shrink(plan, loses_power).plan;
    assert_eq!(shrunk.faults, BTreeSet::from([FaultKind::PowerLoss]));
    assert_eq!((shrunk.servers, shrunk.clients, shrunk.keys), (3, 1, 1));
    assert!(loses_power(&shrunk));
}
