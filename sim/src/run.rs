//! Runs one seed from beginning to end: the fault phase, the liveness phase, and the operator's
//! procedures.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::history::ClientHistory;
use super::liveness;
use super::nemesis::Nemesis;
use super::operator;
use super::plan::RunPlan;
use super::sessions;
use super::trace::RunTrace;
use super::violation::{CheckedProperty, PropertyViolation};
use super::world::{RunCounters, SimWorld};

/// The result of a run.
#[derive(Debug)]
pub struct RunOutcome {
    /// The plan of the run.
    pub plan: RunPlan,
    /// The first violation, if any. [`run_until_violated`] returns a violation of its target
    /// property even if others came first.
    pub violation: Option<PropertyViolation>,
    /// The hash of all events.
    pub trace_hash: u64,
    /// The last lines of the trace, if it keeps text.
    pub last_lines: Vec<String>,
    /// The counters of the run.
    pub counters: RunCounters,
    /// The history of all clients.
    pub history: ClientHistory,
    /// The simulated duration, in ms.
    pub simulated_ms: u64,
}

/// Runs a plan. A failed assertion in the code under test is reported as a violation.
#[must_use]
pub fn run(plan: RunPlan, trace: RunTrace) -> RunOutcome {
    run_world(SimWorld::new(sessions::for_plan(&plan), plan, trace))
}

/// Runs a plan until the property with this name is violated. Violations of other invariants do not
/// end the run, so that an early check cannot hide whether a later one works. The mutation tests
/// use this.
#[must_use]
pub fn run_until_violated(plan: RunPlan, property: &str) -> RunOutcome {
    let mut world = SimWorld::new(sessions::for_plan(&plan), plan, RunTrace::silent());
    world.invariants.target_property = Some(property.to_owned());
    run_world(world)
}

fn run_world(mut world: SimWorld) -> RunOutcome {
    let start_us = world.now_us;
    let result = catch_unwind(AssertUnwindSafe(|| run_phases(&mut world)));
    let violation = match result {
        Ok(result) => result.err(),
        Err(panic) => Some(PropertyViolation {
            property: CheckedProperty::Assertion,
            detail: panic_text(panic.as_ref()),
        }),
    };
    let is_target = |candidate: &PropertyViolation| {
        world.invariants.target_property.as_deref() == Some(candidate.property.name())
    };
    let violation = match violation {
        Some(target) if is_target(&target) => Some(target),
        other => world.invariants.other_violation.take().or(other),
    };

    world.log_final_states();
    world.counters.entries = world.invariants.total_committed_count();
    world.counters.seen = world.invariants.counts;
    let history = world.workload.history().clone();
    world.counters.unknown_outcomes =
        history.operations.iter().filter(|operation| operation.completion().is_none()).count()
            as u64;

    RunOutcome {
        trace_hash: world.trace.hash(),
        last_lines: world.trace.lines().map(str::to_owned).collect(),
        counters: world.counters,
        history,
        simulated_ms: (world.now_us - start_us) / 1_000,
        plan: world.plan,
        violation,
    }
}

fn run_phases(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let end_us = world.now_us + world.plan.duration_ms * 1_000;
    let mut nemesis = Nemesis::new(&world.plan, world.now_us);
    while world.now_us < end_us {
        let until_us = nemesis.next_us().min(end_us);
        world.run_until(until_us)?;
        nemesis.act(world);
    }

    nemesis.end_all(world);
    // Waits for the end of the nemesis's quiet period, because the liveness phase begins with
    // faults of its own.
    world.run_until(nemesis.quiet_until_us.max(world.now_us))?;
    liveness::run_liveness_phase(world)?;
    operator::run_procedures(world)
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}
