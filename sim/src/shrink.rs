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

use super::plan::{Plan, Request};

/// The most simulation runs that shrinking one plan may take.
pub const MAX_TRIES: usize = 600;
/// The number of consecutive seeds with which each smaller plan is tried.
const SEEDS_A_PLAN: u64 = 3;
/// The granularity of shortened durations, in ms. It is a hundredth of a minute, because `--minutes` must be able to state them.
const DURATION_STEP_MS: u64 = 600;
/// The fewest servers of a cluster that tolerates the loss of one.
const MIN_SERVERS: usize = 3;

/// One way to shrink a plan. It returns candidates that are smaller in one dimension, the smallest first.
type Cut = fn(&Plan) -> Vec<Plan>;

/// The ways to shrink a plan, in the order in which they are tried. Duration comes first, because a shorter run makes all later tries cheaper.
const CUTS: [Cut; 8] = [
    shorter,
    fewer_procedures,
    fewer_faults,
    fewer_kinds,
    fewer_servers,
    fewer_clients,
    fewer_keys,
    fewer_requests,
];

/// The result of shrinking a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shrunk {
    /// The smallest failing plan that was found.
    pub plan: Plan,
    /// The number of simulation runs that shrinking took.
    pub tries: usize,
}

/// Shrinks `plan`, which fails. `fails` runs a plan and returns whether it fails in the same way.
pub fn shrink(plan: Plan, fails: impl FnMut(&Plan) -> bool) -> Shrunk {
    let mut search = Search { fails, tries: 0 };
    let mut best = plan;
    loop {
        let before = best.clone();
        for cut in CUTS {
            while let Some(smaller) = search.first_failing(cut(&best)) {
                best = smaller;
            }
        }
        if best == before || search.tries >= MAX_TRIES {
            return Shrunk { plan: best, tries: search.tries };
        }
    }
}

/// Runs candidate plans, and counts the runs.
struct Search<F> {
    fails: F,
    tries: usize,
}

impl<F: FnMut(&Plan) -> bool> Search<F> {
    fn first_failing(&mut self, candidates: Vec<Plan>) -> Option<Plan> {
        candidates.into_iter().find_map(|plan| self.with_some_seed(plan))
    }

    fn with_some_seed(&mut self, plan: Plan) -> Option<Plan> {
        for step in 0..SEEDS_A_PLAN {
            if self.tries >= MAX_TRIES {
                return None;
            }
            self.tries += 1;
            let plan = Plan { seed: plan.seed.wrapping_add(step), ..plan.clone() };
            if (self.fails)(&plan) {
                return Some(plan);
            }
        }
        None
    }
}

fn shorter(plan: &Plan) -> Vec<Plan> {
    let steps = plan.duration_ms / DURATION_STEP_MS;
    let cuts = smaller_numbers(steps, 0).into_iter();
    cuts.map(|steps| Plan { duration_ms: steps * DURATION_STEP_MS, ..plan.clone() }).collect()
}

fn fewer_procedures(plan: &Plan) -> Vec<Plan> {
    let without = |at| {
        let mut plan = plan.clone();
        plan.procedures.remove(at);
        plan
    };
    (0..plan.procedures.len()).map(without).collect()
}

fn fewer_faults(plan: &Plan) -> Vec<Plan> {
    let cuts = smaller_sets(&plan.faults).into_iter();
    cuts.map(|faults| Plan { faults, ..plan.clone() }).collect()
}

/// Returns plans with fewer kinds of requests. Each keeps at least one kind, because an idle cluster reveals little.
fn fewer_kinds(plan: &Plan) -> Vec<Plan> {
    let cuts = smaller_sets::<Request>(&plan.requests).into_iter();
    let cuts = cuts.filter(|requests| !requests.is_empty());
    cuts.map(|requests| Plan { requests, ..plan.clone() }).collect()
}

fn fewer_servers(plan: &Plan) -> Vec<Plan> {
    let cuts = MIN_SERVERS..plan.servers;
    cuts.map(|servers| Plan { servers, ..plan.clone() }).collect()
}

fn fewer_clients(plan: &Plan) -> Vec<Plan> {
    let cuts = smaller_numbers(plan.clients as u64, 1).into_iter();
    let clients = cuts.map(|clients| Plan { clients: clients as usize, ..plan.clone() });
    let watchers = (0..plan.watchers).map(|watchers| Plan { watchers, ..plan.clone() });
    let holders = (0..plan.holders).map(|holders| Plan { holders, ..plan.clone() });
    let users = (0..plan.users).map(|users| Plan { users, ..plan.clone() });
    clients.chain(watchers).chain(holders).chain(users).collect()
}

fn fewer_keys(plan: &Plan) -> Vec<Plan> {
    let cuts = smaller_numbers(u64::from(plan.keys), 1).into_iter();
    cuts.map(|keys| Plan { keys: keys as u16, ..plan.clone() }).collect()
}

fn fewer_requests(plan: &Plan) -> Vec<Plan> {
    let cuts = smaller_numbers(plan.max_requests as u64, 1).into_iter();
    cuts.map(|requests| Plan { max_requests: requests as usize, ..plan.clone() }).collect()
}

/// Returns up to four numbers below `number`: `least`, and then the points a half, three quarters and seven eighths of the way from there to `number`.
fn smaller_numbers(number: u64, least: u64) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut away = number.saturating_sub(least);
    while away > 0 && numbers.len() < 4 {
        numbers.push(number - away);
        away /= 2;
    }
    numbers
}

/// Returns ever larger subsets of `set`: the empty set, then `set` without each half, without each quarter, and so on.
fn smaller_sets<T: Copy + Ord>(set: &BTreeSet<T>) -> Vec<BTreeSet<T>> {
    let all: Vec<T> = set.iter().copied().collect();
    let mut sets = Vec::new();
    let mut size = all.len();
    while size > 0 {
        let left_out = all.chunks(size);
        sets.extend(
            left_out.map(|out| set.iter().copied().filter(|one| !out.contains(one)).collect()),
        );
        size /= 2;
    }
    sets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Fault;

    /// Returns a plan with all faults and requests.
    fn large() -> Plan {
        Plan {
            servers: 7,
            faults: Fault::ALL.into(),
            requests: Request::ALL.into(),
            ..Plan::draw(7, 600_000)
        }
    }

    #[test]
    fn parts_that_the_failure_does_not_need_are_removed() {
        let needs = |plan: &Plan| {
            plan.has(Fault::Pause)
                && plan.has(Fault::Wipe)
                && plan.requests.contains(&Request::Get)
                && plan.servers >= 4
                && plan.duration_ms >= 45_000
        };
        let Shrunk { plan, tries } = shrink(large(), needs);
        assert!(needs(&plan), "it still fails");
        assert_eq!(plan.faults, BTreeSet::from([Fault::Pause, Fault::Wipe]));
        assert_eq!(plan.requests, BTreeSet::from([Request::Get]));
        assert_eq!((plan.servers, plan.clients, plan.keys, plan.max_requests), (4, 1, 1, 1));
        assert!(plan.duration_ms < 60_000, "{} ms", plan.duration_ms);
        assert!(tries <= MAX_TRIES);
    }

    #[test]
    fn a_random_failure_is_tried_with_more_seeds() {
        let plan = Plan { seed: 3, ..large() };
        let Shrunk { plan, .. } = shrink(plan, |plan| plan.seed % 3 == 2 || plan.servers == 7);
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
        let mut odd = |_: &Plan| {
            runs += 1;
            runs % 7 == 0
        };
        assert!(shrink(large(), &mut odd).tries <= MAX_TRIES);
    }
}
