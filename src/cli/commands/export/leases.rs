//! Carries the expiry of keys over from an export to an import. The export records the remaining
//! time of each lease, and the import grants a new lease for that time. Without this, an imported
//! lock would be held forever.
//!
//! ```text
//!   lease 7 with 20 s left ── export ──> "lease":"7","ttl":20 ── import ──> a new lease of 20 s
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use mokv_client::{Client, Error};
use tokio::sync::OnceCell;

use super::format::ImportEntry;
use crate::cli::bulk::request_window::CallLimiter;
use crate::cli::leases::seconds_left;

/// The leases that an import has granted in place of the exported ones.
#[derive(Default)]
pub(super) struct ImportedLeases {
    /// Maps an exported lease id to the new id, or to `None` if the lease has ended. The `OnceCell`
    /// makes concurrent batches that need the same lease wait for a single grant.
    granted: RefCell<BTreeMap<i64, Rc<OnceCell<Option<i64>>>>>,
    calls: CallLimiter,
}

impl ImportedLeases {
    /// Grants a new lease for each exported lease of `entries` that has none yet.
    pub(super) async fn grant(
        &self,
        client: &Client,
        entries: impl Iterator<Item = &ImportEntry>,
    ) -> Result<(), Error> {
        let expiries = entries.filter_map(|entry| entry.expiry);
        let mut needed = BTreeMap::from_iter(expiries.map(|expiry| (expiry.lease, expiry.seconds)));
        needed.retain(|exported, _| {
            !self.granted.borrow().get(exported).is_some_and(|cell| cell.initialized())
        });

        let grant = async |seconds| match seconds {
            0 => Ok(None),
            _ => client.grant(Duration::from_secs(seconds)).await.map(|lease| Some(lease.id)),
        };
        let grant_once = async |(exported, seconds)| {
            let new_lease = Rc::clone(self.granted.borrow_mut().entry(exported).or_default());
            new_lease.get_or_try_init(|| grant(seconds)).await.map(drop)
        };
        self.calls.call_each(needed, grant_once).await.map(drop)
    }

    /// Returns the lease id for the put of `entry`: 0 for a key without a lease, or `None` if its
    /// lease has ended. Call [`ImportedLeases::grant`] for the entry first.
    pub(super) fn lease_for(&self, entry: &ImportEntry) -> Option<i64> {
        let Some(expiry) = entry.expiry else { return Some(0) };
        *self.granted.borrow()[&expiry.lease].get().expect("the lease was granted")
    }

    /// Asks the cluster which of the new leases of `entries` have ended since their grant, and
    /// marks them. Returns whether any entry's lease has ended.
    pub(super) async fn mark_ended(
        &self,
        client: &Client,
        mut entries: impl Iterator<Item = &ImportEntry> + Clone,
    ) -> Result<bool, Error> {
        let granted =
            entries.clone().filter_map(|entry| Some((entry.expiry?.lease, self.lease_for(entry)?)));
        let check = async |(exported, id)| {
            if seconds_left(client, id).await? == 0 {
                self.granted.borrow_mut().insert(exported, Rc::new(OnceCell::from(None)));
            }
            Ok::<_, Error>(())
        };
        self.calls.call_each(BTreeMap::from_iter(granted), check).await?;

        // Test all entries, and not only the leases that were queried above. Another batch of the
        // import, running concurrently, may already have marked a lease as ended, so it was not
        // queried. The caller must still learn of it, to retry its write without that lease's keys.
        Ok(entries.any(|entry| self.lease_for(entry).is_none()))
    }
}
