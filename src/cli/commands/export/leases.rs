//! Carries the expiry of keys over from an export to an import. The export records the remaining
//! time of each lease, and the import grants a new lease for that time. Without this, an imported
//! lock would be held forever. A key with a TTL of its own needs no grant, because its put creates
//! the lease.
//!
//! ```text
//!   lease 7 with 20 s left ── export ──> "lease":"7","ttl":20 ── import ──> a new lease of 20 s
//!   20 s left of a key's 60 s ─────────> "ttl":20,"key_ttl":60 ───────────> a put with both times
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use mokv_client::{Client, Error, PutRequest};
use tokio::sync::OnceCell;

use super::format::ImportEntry;
use crate::backup::LeaseExpiry;
use crate::cli::bulk::request_window::CallLimiter;
use crate::cli::leases::find_ended;

/// The leases that an import has granted in place of the exported ones.
#[derive(Default)]
pub(super) struct ImportedLeases {
    /// Maps an exported lease id to the new id, or to `None` if the new lease has ended. The
    /// `OnceCell` makes concurrent batches that need the same lease wait for a single grant.
    granted: RefCell<BTreeMap<i64, Rc<OnceCell<Option<i64>>>>>,
    /// True once the cluster has rejected a put with a TTL, so that such keys need a grant too.
    lacks_key_ttls: Cell<bool>,
    calls: CallLimiter,
}

impl ImportedLeases {
    /// Returns whether keys with a TTL of their own are still put without a grant.
    pub(super) fn may_put_ttls(&self) -> bool {
        !self.lacks_key_ttls.get()
    }

    /// Makes later calls of [`grant`](ImportedLeases::grant) include the keys with their own TTL.
    pub(super) fn stop_putting_ttls(&self) {
        self.lacks_key_ttls.set(true);
    }

    /// Grants a new lease for each exported lease of `entries` that needs one, and has none yet.
    pub(super) async fn grant(
        &self,
        client: &Client,
        entries: impl Iterator<Item = &ImportEntry>,
    ) -> Result<(), Error> {
        let needs_grant = |expiry: &LeaseExpiry| {
            let is_put_with_ttl = expiry.key_ttl_s.is_some() && self.may_put_ttls();
            expiry.seconds > 0 && !is_put_with_ttl && self.new_lease(expiry.lease).is_none()
        };
        let expiries = entries.filter_map(|entry| entry.expiry).filter(needs_grant);
        let needed = BTreeMap::from_iter(expiries.map(|expiry| (expiry.lease, expiry.seconds)));

        let grant = async |seconds| {
            client.grant(Duration::from_secs(seconds)).await.map(|lease| Some(lease.id))
        };
        let grant_once = async |(exported, seconds)| {
            let new_lease = Rc::clone(self.granted.borrow_mut().entry(exported).or_default());
            new_lease.get_or_try_init(|| grant(seconds)).await.map(drop)
        };
        self.calls.call_each(needed, grant_once).await.map(drop)
    }

    /// Returns whether the lease of `entry` had ended before the export, or its new one has ended.
    pub(super) fn has_ended(&self, entry: &ImportEntry) -> bool {
        entry
            .expiry
            .is_some_and(|expiry| expiry.seconds == 0 || self.new_lease(expiry.lease) == Some(None))
    }

    /// Returns the put of an entry whose lease has not ended. Call [`ImportedLeases::grant`] for
    /// the entry first.
    pub(super) fn put(&self, entry: &ImportEntry) -> PutRequest {
        let put = PutRequest::new(&entry.key, entry.value.clone());
        let Some(LeaseExpiry { lease, seconds, key_ttl_s }) = entry.expiry else { return put };
        match (self.new_lease(lease).flatten(), key_ttl_s) {
            (Some(id), _) => put.lease(id),
            (None, Some(ttl_s)) => put
                .with_ttl(Duration::from_secs(ttl_s))
                .with_remaining_ttl(Duration::from_secs(seconds)),
            (None, None) => unreachable!("an ordinary lease is granted before its put"),
        }
    }

    /// Asks the cluster which of the new leases of `entries` have ended since their grant, and
    /// marks them. Returns whether any entry's lease has ended.
    pub(super) async fn mark_ended(
        &self,
        client: &Client,
        mut entries: impl Iterator<Item = &ImportEntry> + Clone,
    ) -> Result<bool, Error> {
        let exported = entries.clone().filter_map(|entry| Some(entry.expiry?.lease));
        let exported_by_new =
            BTreeMap::from_iter(exported.filter_map(|id| Some((self.new_lease(id)??, id))));
        for id in find_ended(client, exported_by_new.keys().copied().collect()).await? {
            self.granted.borrow_mut().insert(exported_by_new[&id], Rc::new(OnceCell::from(None)));
        }

        // Test all entries, and not only the leases that were queried above. Another batch of the
        // import, running concurrently, may already have marked a lease as ended, so it was not
        // queried. The caller must still learn of it, to retry its write without that lease's keys.
        Ok(entries.any(|entry| self.has_ended(entry)))
    }

    /// Returns the entry of `granted` for an exported lease, or `None` if no grant has completed.
    fn new_lease(&self, exported: i64) -> Option<Option<i64>> {
        self.granted.borrow().get(&exported)?.get().copied()
    }
}
