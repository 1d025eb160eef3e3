//! Reduces the contradiction on one key to the few operations that cause it.
//!
//! Removes parts of the steps, halves first, then smaller parts, while the remaining steps still
//! have no order (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input",
//! 2002). [`Projection::reduced_to`] explains why the remaining steps prove the violation.

use crate::history::History;

use super::projection::Projection;
use super::register::{Verdict, search};
use super::{Kind, Violation};

/// The most searches for one explanation.
const MAX_SEARCHES: usize = 300;
/// The most configurations of each search.
const MAX_CONFIGURATIONS: usize = 20_000;

/// Returns the violation of a projection that has no order.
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

/// Returns a small part of the projection that has no order either.
fn shrink(mut projection: Projection) -> Projection {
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
