//! Shrinks a non-linearizable history of one key to the few operations that cause the anomaly.
//!
//! This is delta debugging (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing
//! input", 2002). It removes chunks of steps, first halves and then smaller chunks, as long as the
//! rest is still not linearizable. [`RegisterHistory::reduced_to`] explains why the remaining steps
//! prove the violation.

use crate::history::ClientHistory;

use super::projection::RegisterHistory;
use super::register::{SearchOutcome, search};
use super::{AnomalyKind, HistoryAnomaly};

/// The maximum number of searches that shrinking one history may run.
const MAX_SEARCHES: usize = 300;
/// The maximum number of configurations that each of those searches may store.
const MAX_CONFIGURATIONS: usize = 20_000;

/// Shrinks a projection that is not linearizable, and returns a violation with the remaining
/// operations.
pub(super) fn explain(history: &ClientHistory, projection: RegisterHistory) -> HistoryAnomaly {
    let key = projection.key;
    let minimal = shrink(projection);
    let mut what = format!("no order of these operations on {key} explains what they found");
    let deletes = minimal.unknown_deletes_us.len();
    if deletes > 0 {
        what += &format!(", {deletes} deletes of unknown fate considered");
    }
    let ids = minimal.steps.iter().map(|step| step.id).collect();
    HistoryAnomaly::new(AnomalyKind::Register(key), what, history, ids)
}

/// Returns a small subset of `projection` that is not linearizable either.
fn shrink(mut projection: RegisterHistory) -> RegisterHistory {
    // First try to drop all steps that were invoked after the point at which the search failed.
    if let SearchOutcome::NotLinearizable { step } = search(&projection, MAX_CONFIGURATIONS) {
        let until_us = projection.steps[step].completed_us;
        let before = projection.reduced_to(|at| projection.steps[at].invoked_us <= until_us);
        if is_not_linearizable(&before) {
            projection = before;
        }
    }

    let mut chunk_len = projection.steps.len().div_ceil(2);
    let mut searches = 0;
    while chunk_len > 0 && searches < MAX_SEARCHES {
        let mut start = 0;
        while start < projection.steps.len() && searches < MAX_SEARCHES {
            let without = projection.reduced_to(|at| at < start || at >= start + chunk_len);
            searches += 1;
            if without.steps.len() < projection.steps.len() && is_not_linearizable(&without) {
                projection = without;
            } else {
                start += chunk_len;
            }
        }
        chunk_len /= 2;
    }
    projection
}

fn is_not_linearizable(projection: &RegisterHistory) -> bool {
    matches!(search(projection, MAX_CONFIGURATIONS), SearchOutcome::NotLinearizable { .. })
}
