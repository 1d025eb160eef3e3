//! Compares the leases of the store with those of the model.

use super::{IterationContext, SimServer};
use mokv::types::Index;

impl SimServer {
    /// Checks the leases once for each entry at which this server is fully up to date. The model
    /// has no earlier states of its leases, so a server that lags behind cannot be checked.
    pub(super) fn check_leases(&mut self, ctx: &mut IterationContext<'_>) {
        let replica = self.service.replica();
        let committed = Index(ctx.invariants.committed_count_of(self.id));
        if committed <= self.leases_checked_at
            || replica.raft().summary().commit != committed
            || replica.is_loading()
            || self.is_dead
            || self.has_corrupt_memory()
        {
            return;
        }

        if replica.status().applied == committed && self.cluster().is_some() {
            self.leases_checked_at = committed;
            ctx.invariants.check_stored_leases(self.id, replica.store());
        }
    }
}
