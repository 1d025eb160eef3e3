//! Shrinks a non-linearizable history of one key to the few operations that cause the anomaly.
//!
//! This is delta debugging (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002). It removes chunks of steps, first halves and then smaller chunks, as long as the rest is still not linearizable. [`Projection::reduced_to`] explains why the remaining steps prove the violation.

use crate::history::History;

use super::projection::Projection;
use super::register::{Verdict, search};
use super::{Kind, Violation};

/// The maximum number of searches that shrinking one history may run.
const MAX_SEARCHES: usize = 300;
/// The maximum number of configurations that each of those searches may store.
const MAX_CONFIGURATIONS: usize = 20_000;

/// Shrinks a projection that is not linearizable, and returns a violation with the remaining operations.
pub(super) fn explain(history: &History, projection: Projection) -> Violation {
    let key = projection.key;
    let core = shrink(projection);
    let mut what = format!("no order of these operations on {key} explains what they found");
    let deletes = core.unknown_deletes_us.len();
    if deletes > 0 {
        what += &format!(", {deletes} deletes of unknown fate considered");
    }
    let ids = core.steps.iter().map(|step| step.id).collect();
    Violation::new(Kind::Register(key), what, history, ids)
}

/// Returns a small subset of `projection` that is not linearizable either.
fn shrink(mut projection: Projection) -> Projection {
    // First try to drop all steps that were invoked after the point at which the search failed.
    if let Verdict::Stuck { step } = search(&projection, MAX_CONFIGURATIONS) {
        let until_us = projection.steps[step].answered_us;
        let before = projection.reduced_to(|at| projection.steps[at].called_us <= until_us);
        if is_stuck(&before) {
            projection = before;
        }
    }

    let mut part = projection.steps.len().div_ceil(2);
    let mut searches = 0;
    while part > 0 && searches < MAX_SEARCHES {
        let mut start = 0;
        while start < projection.steps.len() && searches < MAX_SEARCHES {
            let without = projection.reduced_to(|at| at < start || at >= start + part);
            searches += 1;
            if without.steps.len() < projection.steps.len() && is_stuck(&without) {
                projection = without;
            } else {
                start += part;
            }
        }
        part /= 2;
    }
    projection
}

fn is_stuck(projection: &Projection) -> bool {
    matches!(search(projection, MAX_CONFIGURATIONS), Verdict::Stuck { .. })
}
