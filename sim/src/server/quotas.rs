//! Checks that the store's running total of used bytes for each prefix quota equals the size of the
//! keys under that prefix.

use super::{IterationContext, SimServer};
use crate::model::charge;
use crate::violation::CheckedProperty;
use mokv::store::RangeScan;

impl SimServer {
    /// Compares the used bytes of each quota with a full scan of its keys, whenever the store has
    /// changed. The first check in a process therefore also covers the totals that were computed
    /// while its snapshot was loaded.
    pub(super) fn check_quota_usage(&mut self, ctx: &mut IterationContext<'_>) {
        let replica = self.service.replica();
        let store = replica.store();
        if store.quotas().is_empty() || store.is_paused() || replica.is_loading() {
            return;
        }
        let state = (store.revision(), store.quotas().len());
        if self.quotas_checked_at.replace(state) == Some(state) {
            return;
        }

        for quota in store.quotas() {
            let prefix = &quota.prefix[..];
            let mut scan =
                RangeScan { next: prefix.into(), range_end: vec![0], revision: None, passes: 0 };
            let mut counted_bytes = 0;
            let scanned = store.scan(&mut scan, usize::MAX, |version| {
                let has_prefix = version.key().starts_with(prefix);
                if has_prefix {
                    counted_bytes += charge(version.key(), version.value());
                }
                has_prefix
            });
            scanned.expect("the present is readable");

            if quota.used_bytes != counted_bytes {
                let detail =
                    format!("{} has {quota:?}, whose keys take {counted_bytes} bytes", self.id);
                ctx.invariants.report(CheckedProperty::Quotas, detail);
            }
        }
    }
}
