//! Lets a recovering store do without the order of its keys, and builds that in steps before the first read.
//!
//! ```text
//!   load the snapshot ──> apply the log ──> sort, within the budget of apply ──> caught up
//! ```
//!
//! The store decides whether a sort is cheaper than its inserts. It needs to know how many new keys are yet to
//! come: a snapshot announces its keys, and the rest of the log is taken to be like its applied part.

use super::Applier;
use crate::replica::action::Action;
use crate::replica::config::Config;
use crate::replica::output::Output;
use crate::types::Index;

/// The snapshot from which the store grows.
#[derive(Debug, Default)]
pub(super) struct Growth {
    index: Index,
    /// The number of its keys, or 0 if it does not tell.
    keys: usize,
}

impl Growth {
    pub(super) fn new(index: Index, keys: usize) -> Growth {
        Growth { index, keys }
    }
}

impl<R> Applier<R> {
    /// Tells the store how many keys of the snapshot are left to load.
    pub(super) fn expect_snapshot_keys(&mut self, config: &Config, output: &mut Output<R>) {
        self.expect_keys(self.growth.keys.saturating_sub(self.store.len()), config, output);
    }

    /// Tells the store how many keys the log up to entry `last` will probably add. The store has no reader yet.
    pub(crate) fn expect_logged_keys(
        &mut self,
        last: Index,
        config: &Config,
        output: &mut Output<R>,
    ) {
        let added = self.store.len().saturating_sub(self.growth.keys) as u64;
        let applied = self.applied.index.0.saturating_sub(self.growth.index.0);
        let left = last.0.saturating_sub(self.applied.index.0);
        self.expect_keys((added.saturating_mul(left) / applied.max(1)) as usize, config, output);
    }

    fn expect_keys(&mut self, coming: usize, config: &Config, output: &mut Output<R>) {
        // A sort is not worth its steps for the inserts of one budget.
        if let Some(order) = self.store.defer_order(coming, config.tuning.apply_work as usize) {
            output.push(Action::Free(Box::new(order)));
        }
    }

    /// Begins to build the order, if the store lacks it. Apply waits until that is done.
    pub(crate) fn need_order(&mut self) {
        self.store.need_order();
    }

    /// Continues to build the order, as far as the `budget` of this millisecond goes.
    pub(crate) fn continue_sorting(&mut self, budget: u64, now_ms: u64) {
        self.backlog.renew(budget, now_ms);
        if self.store.is_sorting() && self.backlog.left > 0 {
            let until = self.store.work().saturating_add(self.backlog.left);
            self.store.sort(until);
            self.backlog.left = until.saturating_sub(self.store.work());
        }
    }
}
