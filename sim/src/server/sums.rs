//! Checks that the store's running total of used bytes for each prefix quota equals the size of the keys under that prefix.

use super::{Server, Turn};
use crate::model::charge;
use crate::violation::Property;
use mokv::store::Scan;

impl Server {
    /// Compares the used bytes of each quota with a full scan of its keys, whenever the store has changed. The first check in a process therefore also covers the totals that were computed while its snapshot was loaded.
    pub(super) fn check_sums(&mut self, turn: &mut Turn<'_>) {
        let replica = self.service.replica();
        let store = replica.store();
        if store.quotas().is_empty() || store.is_paused() || replica.is_loading() {
            return;
        }
        let state = (store.revision(), store.quotas().len());
        if self.summed_at.replace(state) == Some(state) {
            return;
        }

        for quota in store.quotas() {
            let prefix = &quota.prefix[..];
            let mut scan =
                Scan { next: prefix.into(), range_end: vec![0], revision: None, passes: 0 };
            let mut counted = 0;
            let scanned = store.scan(&mut scan, usize::MAX, |version| {
                let is_below = version.key().starts_with(prefix);
                if is_below {
                    counted += charge(version.key(), version.value());
                }
                is_below
            });
            scanned.expect("the present is readable");

            if quota.used_bytes != counted {
                let detail = format!("{} has {quota:?}, whose keys take {counted} bytes", self.id);
                turn.watch.report(Property::Quotas, detail);
            }
        }
    }
}
