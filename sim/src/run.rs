//! Runs one seed from beginning to end: the fault phase, the liveness phase, and the operator's procedures.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::closing;
use super::history::History;
use super::nemesis::Nemesis;
use super::operator;
use super::plan::Plan;
use super::sessions;
use super::trace::Trace;
use super::violation::{Property, Violation};
use super::world::{Tally, World};

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The plan of the run.
    pub plan: Plan,
    /// The first violation, if any. [`hunt`] returns a violation of its target property even if others came first.
    pub violation: Option<Violation>,
    /// The hash of all events.
    pub trace_hash: u64,
    /// The last lines of the trace, if it keeps text.
    pub last_lines: Vec<String>,
    /// The counters of the run.
    pub tally: Tally,
    /// The history of all clients.
    pub history: History,
    /// The simulated duration, in ms.
    pub simulated_ms: u64,
}

/// Runs a plan. A failed assertion in the code under test is reported as a violation.
#[must_use]
pub fn run(plan: Plan, trace: Trace) -> Outcome {
    finish(World::new(sessions::of(&plan), plan, trace))
}

/// Runs a plan until the property with this name is violated. Violations of other invariants do not end the run, so that an early check cannot hide whether a later one works. The mutation tests use this.
#[must_use]
pub fn hunt(plan: Plan, property: &str) -> Outcome {
    let mut world = World::new(sessions::of(&plan), plan, Trace::silent());
    world.watch.hunted = Some(property.to_owned());
    finish(world)
}

fn finish(mut world: World) -> Outcome {
    let began_us = world.now_us;
    let result = catch_unwind(AssertUnwindSafe(|| live(&mut world)));
    let violation = match result {
        Ok(result) => result.err(),
        Err(panic) => {
            Some(Violation { property: Property::Assertion, detail: panic_text(panic.as_ref()) })
        }
    };
    let is_hunted = |it: &Violation| world.watch.hunted.as_deref() == Some(it.property.name());
    let violation = match violation {
        Some(hunted) if is_hunted(&hunted) => Some(hunted),
        other => world.watch.passed.take().or(other),
    };

    world.say_states();
    world.tally.entries = world.watch.all_entries();
    world.tally.seen = world.watch.counts;
    let history = world.workload.history().clone();
    world.tally.unknown =
        history.operations.iter().filter(|operation| operation.answer().is_none()).count() as u64;

    Outcome {
        trace_hash: world.trace.hash(),
        last_lines: world.trace.lines().map(str::to_owned).collect(),
        tally: world.tally,
        history,
        simulated_ms: (world.now_us - began_us) / 1_000,
        plan: world.plan,
        violation,
    }
}

fn live(world: &mut World) -> Result<(), Violation> {
    let end_us = world.now_us + world.plan.duration_ms * 1_000;
    let mut nemesis = Nemesis::new(&world.plan, world.now_us);
    while world.now_us < end_us {
        let until_us = nemesis.next_us().min(end_us);
        world.run_until(until_us)?;
        nemesis.act(world);
    }

    nemesis.end_all(world);
    // Waits for the end of the nemesis's quiet period, because the liveness phase begins with faults of its own.
    world.run_until(nemesis.quiet_until_us.max(world.now_us))?;
    closing::close(world)?;
    operator::act(world)
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}
