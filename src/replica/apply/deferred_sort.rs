//! Speeds up recovery by deferring the store's sorted key index. Keys are inserted unsorted, and
//! the index is built in steps before the first read.
//!
//! ```text
//!   load the snapshot ──> apply the log ──> sort, within the budget of apply ──> caught up
//! ```
//!
//! The *budget* is the amount of store work that apply may do per millisecond.
//!
//! The store decides whether one sort at the end is cheaper than sorted inserts. For that it needs
//! an estimate of the keys still to come. A snapshot states its number of keys, and the rest of the
//! log is assumed to add keys at the same rate as its applied part.

use super::StoreApplier;
use crate::replica::action::ReplicaAction;
use crate::replica::config::ReplicaConfig;
use crate::replica::output::ReplicaOutput;
use crate::types::Index;

/// The log index and key count of the snapshot from which the store was loaded. Recovery measures
/// how many keys the log has added since, and extrapolates that to the unapplied entries. If many
/// keys are to come, one sort at the end is cheaper than keeping the key index sorted.
#[derive(Debug, Default)]
pub(super) struct BaseSnapshot {
    index: Index,
    /// The number of keys in the snapshot, or 0 if its header does not state it.
    key_count: usize,
}

impl BaseSnapshot {
    pub(super) fn new(index: Index, keys: usize) -> BaseSnapshot {
        BaseSnapshot { index, key_count: keys }
    }
}

impl<R> StoreApplier<R> {
    /// Tells the store how many keys of the snapshot are left to load. If there are many, the store
    /// stops updating its sorted key index, and rebuilds it with one sort at the end.
    pub(super) fn expect_snapshot_keys(
        &mut self,
        config: &ReplicaConfig,
        output: &mut ReplicaOutput<R>,
    ) {
        self.expect_keys(
            self.base_snapshot.key_count.saturating_sub(self.store.len()),
            config,
            output,
        );
    }

    /// Estimates how many keys the log entries up to index `last` will add, from the rate at which
    /// the entries since the snapshot have added keys. If there are many, the store stops updating
    /// its sorted key index, and rebuilds it later with one sort. The store must not be serving
    /// reads yet, because they need that index.
    pub(crate) fn expect_logged_keys(
        &mut self,
        last: Index,
        config: &ReplicaConfig,
        output: &mut ReplicaOutput<R>,
    ) {
        let added = self.store.len().saturating_sub(self.base_snapshot.key_count) as u64;
        let applied = self.applied.index.0.saturating_sub(self.base_snapshot.index.0);
        let left = last.0.saturating_sub(self.applied.index.0);
        self.expect_keys((added.saturating_mul(left) / applied.max(1)) as usize, config, output);
    }

    /// Tells the store that about `coming` more keys will be inserted. If one sort at the end is
    /// cheaper than that many sorted inserts, the store gives up its sorted key index, whose memory
    /// is then freed in the background.
    fn expect_keys(
        &mut self,
        coming: usize,
        config: &ReplicaConfig,
        output: &mut ReplicaOutput<R>,
    ) {
        // Keep the sorted key index if the remaining inserts fit into one millisecond's work limit
        // (`apply_work`). Rebuilding the index would not pay off for so few.
        if let Some(order) =
            self.store.defer_sorted_index(coming, config.tuning.apply_work as usize)
        {
            output.push(ReplicaAction::Free(Box::new(order)));
        }
    }

    /// Starts to build the sorted key index, if the store has deferred it. Apply waits until the
    /// sort is done.
    pub(crate) fn require_order(&mut self) {
        self.store.require_sorted_index();
    }

    /// Continues to rebuild the sorted key index, which recovery has skipped updating. Sorting and
    /// applying entries together may do `budget` units of work per millisecond, so that neither
    /// stalls the event loop.
    pub(crate) fn continue_sorting(&mut self, budget: u64, now_ms: u64) {
        self.backlog.renew_budget(budget, now_ms);
        if self.store.is_sorting() && self.backlog.remaining_work > 0 {
            let until = self.store.work().saturating_add(self.backlog.remaining_work);
            self.store.advance_sort(until);
            self.backlog.remaining_work = until.saturating_sub(self.store.work());
        }
    }
}
