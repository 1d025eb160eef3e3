//! Checks the sums that the quotas of prefixes rely on.

use super::{Server, Turn};
use crate::violation::Property;
use mokv::store::Scan;

impl Server {
    /// Compares each sum with a plain count of the store's keys, after each change of the store. The first check of a
    /// process thus sees what its snapshot has loaded.
    pub(super) fn check_sums(&mut self, turn: &mut Turn<'_>) {
        let replica = self.service.replica();
        let store = replica.store();
        if !replica.has_prefix_quotas() || store.is_paused() || replica.is_loading() {
            return;
        }
        if self.summed_at.replace(store.revision()) == Some(store.revision()) {
            return;
        }

        for (quota, sum) in replica.prefix_quotas() {
            let prefix = quota.prefix.as_bytes();
            let mut scan =
                Scan { next: prefix.into(), range_end: vec![0], revision: None, passes: 0 };
            let mut counted = 0;
            let scanned = store.scan(&mut scan, usize::MAX, |version| {
                let is_below = version.key().starts_with(prefix);
                counted += usize::from(is_below) * (version.key().len() + version.value().len());
                is_below
            });
            scanned.expect("the present is readable");

            if sum != counted {
                let detail = format!("{} sums {quota:?} to {sum} bytes, not {counted}", self.id);
                turn.watch.report(Property::StateMachineSafety, detail);
            }
        }
    }
}
