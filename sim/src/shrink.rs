//! Shrinks a failing plan to a small one that fails in the same way.
//!
//! A run with seven servers and twenty faults hides the one fault that matters. So parts of the
//! plan are removed one by one, and stay removed if the failure remains. This is delta debugging
//! (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002) over a few
//! parameters instead of lines of input.
//!
//! ```text
//!   shorter ──> fewer faults ──> fewer kinds of request ──> servers ──> clients ──> keys ──> requests
//!      ^                                                                                       |
//!      +────────────────────────── again, while anything shrinks ──────────────────────────────+
//! ```
//!
//! Removing one fault changes all random choices of a run. So each smaller plan is also tried with
//! some of the following seeds.

use std::collections::BTreeSet;

use super::plan::{RequestKind, RunPlan};

/// The most simulation runs that shrinking one plan may take.
pub const MAX_TRIES: usize = 600;
/// The number of consecutive seeds with which each smaller plan is tried.
const SEEDS_PER_PLAN: u64 = 3;
/// The granularity of shortened durations, in ms. It is a hundredth of a minute, because
/// `--minutes` must be able to state them.
const DURATION_STEP_MS: u64 = 600;
/// The fewest servers of a cluster that tolerates the loss of one.
const MIN_SERVERS: usize = 3;

/// One way to shrink a plan. It returns candidates that are smaller in one dimension, the smallest
/// first.
type ShrinkStep = fn(&RunPlan) -> Vec<RunPlan>;

/// The ways to shrink a plan, in the order in which they are tried. Duration comes first, because a
/// shorter run makes all later tries cheaper.
const SHRINK_STEPS: [ShrinkStep; 8] = [
    shorter,
    fewer_procedures,
    fewer_faults,
    fewer_request_kinds,
    fewer_servers,
    fewer_clients,
    fewer_keys,
    fewer_requests,
];

/// The result of shrinking a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShrunkPlan {
    /// The smallest failing plan that was found.
    pub plan: RunPlan,
    /// The number of simulation runs that shrinking took.
    pub tries: usize,
}

/// Shrinks `plan`, which fails. `fails` runs a plan and returns whether it fails in the same way.
pub fn shrink(plan: RunPlan, fails: impl FnMut(&RunPlan) -> bool) -> ShrunkPlan {
    let mut search = ShrinkSearch { fails, tries: 0 };
    let mut best = plan;
    loop {
        let before = best.clone();
        for step in SHRINK_STEPS {
            while let Some(smaller) = search.first_failing(step(&best)) {
                best = smaller;
            }
        }
        if best == before || search.tries >= MAX_TRIES {
            return ShrunkPlan { plan: best, tries: search.tries };
        }
    }
}

/// Runs candidate plans, and counts the runs.
struct ShrinkSearch<F> {
    fails: F,
    tries: usize,
}

impl<F: FnMut(&RunPlan) -> bool> ShrinkSearch<F> {
    fn first_failing(&mut self, candidates: Vec<RunPlan>) -> Option<RunPlan> {
        candidates.into_iter().find_map(|plan| self.try_nearby_seeds(plan))
    }

    fn try_nearby_seeds(&mut self, plan: RunPlan) -> Option<RunPlan> {
        for step in 0..SEEDS_PER_PLAN {
            if self.tries >= MAX_TRIES {
                return None;
            }
            self.tries += 1;
            let plan = RunPlan { seed: plan.seed.wrapping_add(step), ..plan.clone() };
            if (self.fails)(&plan) {
                return Some(plan);
            }
        }
        None
    }
}

fn shorter(plan: &RunPlan) -> Vec<RunPlan> {
    let steps = plan.duration_ms / DURATION_STEP_MS;
    let candidates = smaller_numbers(steps, 0).into_iter();
    candidates
        .map(|steps| RunPlan { duration_ms: steps * DURATION_STEP_MS, ..plan.clone() })
        .collect()
}

fn fewer_procedures(plan: &RunPlan) -> Vec<RunPlan> {
    let without = |index| {
        let mut plan = plan.clone();
        plan.procedures.remove(index);
        plan
    };
    (0..plan.procedures.len()).map(without).collect()
}

fn fewer_faults(plan: &RunPlan) -> Vec<RunPlan> {
    let candidates = smaller_sets(&plan.faults).into_iter();
    candidates.map(|faults| RunPlan { faults, ..plan.clone() }).collect()
}

/// Returns plans with fewer kinds of requests. Each keeps at least one kind, because an idle
/// cluster reveals little.
fn fewer_request_kinds(plan: &RunPlan) -> Vec<RunPlan> {
    let candidates = smaller_sets::<RequestKind>(&plan.requests).into_iter();
    let candidates = candidates.filter(|requests| !requests.is_empty());
    candidates.map(|requests| RunPlan { requests, ..plan.clone() }).collect()
}

fn fewer_servers(plan: &RunPlan) -> Vec<RunPlan> {
    let candidates = MIN_SERVERS..plan.servers;
    candidates.map(|servers| RunPlan { servers, ..plan.clone() }).collect()
}

fn fewer_clients(plan: &RunPlan) -> Vec<RunPlan> {
    let candidates = smaller_numbers(plan.clients as u64, 1).into_iter();
    let clients = candidates.map(|clients| RunPlan { clients: clients as usize, ..plan.clone() });
    let watchers = (0..plan.watchers).map(|watchers| RunPlan { watchers, ..plan.clone() });
    let holders = (0..plan.holders).map(|holders| RunPlan { holders, ..plan.clone() });
    let users = (0..plan.users).map(|users| RunPlan { users, ..plan.clone() });
    clients.chain(watchers).chain(holders).chain(users).collect()
}

fn fewer_keys(plan: &RunPlan) -> Vec<RunPlan> {
    let candidates = smaller_numbers(u64::from(plan.keys), 1).into_iter();
    candidates.map(|keys| RunPlan { keys: keys as u16, ..plan.clone() }).collect()
}

fn fewer_requests(plan: &RunPlan) -> Vec<RunPlan> {
    let candidates = smaller_numbers(plan.max_requests as u64, 1).into_iter();
    candidates.map(|requests| RunPlan { max_requests: requests as usize, ..plan.clone() }).collect()
}

/// Returns up to four numbers below `number`: `min`, and then the points a half, three quarters and
/// seven eighths of the way from there to `number`.
fn smaller_numbers(number: u64, min: u64) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut distance = number.saturating_sub(min);
    while distance > 0 && numbers.len() < 4 {
        numbers.push(number - distance);
        distance /= 2;
    }
    numbers
}

/// Returns ever larger subsets of `set`: the empty set, then `set` without each half, without each
/// quarter, and so on.
fn smaller_sets<T: Copy + Ord>(set: &BTreeSet<T>) -> Vec<BTreeSet<T>> {
    let all: Vec<T> = set.iter().copied().collect();
    let mut sets = Vec::new();
    let mut size = all.len();
    while size > 0 {
        let left_out = all.chunks(size);
        sets.extend(
            left_out.map(|out| set.iter().copied().filter(|item| !out.contains(item)).collect()),
        );
        size /= 2;
    }
    sets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::FaultKind;

    /// Returns a plan with all faults and requests.
    fn large() -> RunPlan {
        RunPlan {
            servers: 7,
            faults: FaultKind::ALL.into(),
            requests: RequestKind::ALL.into(),
            ..RunPlan::draw(7, 600_000)
        }
    }

    #[test]
    fn parts_that_the_failure_does_not_need_are_removed() {
        let needs = |plan: &RunPlan| {
            plan.has(FaultKind::Pause)
                && plan.has(FaultKind::Wipe)
                && plan.requests.contains(&RequestKind::Get)
                && plan.servers >= 4
                && plan.duration_ms >= 45_000
        };
        let ShrunkPlan { plan, tries } = shrink(large(), needs);
        assert!(needs(&plan), "it still fails");
        assert_eq!(plan.faults, BTreeSet::from([FaultKind::Pause, FaultKind::Wipe]));
        assert_eq!(plan.requests, BTreeSet::from([RequestKind::Get]));
        assert_eq!((plan.servers, plan.clients, plan.keys, plan.max_requests), (4, 1, 1, 1));
        assert!(plan.duration_ms < 60_000, "{} ms", plan.duration_ms);
        assert!(tries <= MAX_TRIES);
    }

    #[test]
    fn a_random_failure_is_tried_with_more_seeds() {
        let plan = RunPlan { seed: 3, ..large() };
        let ShrunkPlan { plan, .. } = shrink(plan, |plan| plan.seed % 3 == 2 || plan.servers == 7);
        assert_eq!((plan.servers, plan.faults.len()), (3, 0));
    }

    #[test]
    fn a_plan_that_cannot_be_shrunk_stays_the_same() {
        let plan = large();
        let shrunk = shrink(plan.clone(), |_| false);
        assert_eq!(shrunk.plan, plan);
    }

    #[test]
    fn a_search_ends() {
        let mut runs = 0;
        let mut odd = |_: &RunPlan| {
            runs += 1;
            runs % 7 == 0
        };
        assert!(shrink(large(), &mut odd).tries <= MAX_TRIES);
    }
}
