//! Carries the expiry of keys over from an export to an import. The export records the remaining
//! time of each lease, and the import grants a new lease for that time. Without this, an imported
//! lock would be held forever.
//!
//! ```text
//!   lease 7 with 20 s left ── export ──> "lease":"7","ttl":20 ── import ──> a new lease of 20 s
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, KeyValue, Pages};
use tokio::sync::OnceCell;

use super::format::{ImportEntry, LeaseExpiry};
use crate::cli::bulk::request_window::CallLimiter;

/// If a page arrived within this time, the export prefetches the next page while it looks up
/// leases. On a slower link, the page and the lookups would delay each other until their attempts
/// time out.
const MAX_PREFETCH_PAGE_TIME: Duration = Duration::from_millis(150);

/// Looks up and caches the remaining time of each lease, at the point where an export first sees
/// it.
#[derive(Default)]
pub(in crate::cli::commands) struct LeaseTtlCache {
    /// The remaining seconds, by lease id.
    seconds: BTreeMap<i64, u64>,
    /// The next page, if it was fetched during the lease lookups for the previous one.
    prefetched: Option<TimedPage>,
    calls: CallLimiter,
}

/// The result of reading a page, and the time that it took.
type TimedPage = (Result<Option<Vec<KeyValue>>, Error>, Duration);

async fn read_timed(pages: &mut Pages) -> TimedPage {
    let began = Instant::now();
    (pages.next().await, began.elapsed())
}

/// The leases that an import has granted in place of the exported ones.
#[derive(Default)]
pub(super) struct ImportedLeases {
    /// Maps an exported lease id to the new id, or to `None` if the lease has ended. The `OnceCell`
    /// makes concurrent batches that need the same lease wait for a single grant.
    granted: RefCell<BTreeMap<i64, Rc<OnceCell<Option<i64>>>>>,
    calls: CallLimiter,
}

impl LeaseTtlCache {
    /// Returns the next page of keys, after looking up the remaining time of their leases. On a
    /// fast link, it prefetches the following page during those lookups.
    pub(in crate::cli::commands) async fn next_page(
        &mut self,
        client: &Client,
        pages: &mut Pages,
    ) -> Result<Option<Vec<KeyValue>>, Error> {
        let (page, elapsed) = match self.prefetched.take() {
            Some(read) => read,
            None => read_timed(pages).await,
        };
        let page = page?;

        let ids = page.iter().flatten().map(|pair| pair.lease);
        let unknown =
            BTreeSet::from_iter(ids.filter(|id| *id != 0 && !self.seconds.contains_key(id)));
        if !unknown.is_empty() {
            let fetch_ttl = async |id| seconds_left(client, id).await.map(|seconds| (id, seconds));
            let prefetched = async {
                if elapsed <= MAX_PREFETCH_PAGE_TIME { Some(read_timed(pages).await) } else { None }
            };
            let (ttls, prefetched) =
                tokio::join!(self.calls.call_each(unknown, fetch_ttl), prefetched);
            self.seconds.extend(ttls?);
            self.prefetched = prefetched;
        }
        Ok(page)
    }

    pub(in crate::cli::commands) fn expiry_of(&self, pair: &KeyValue) -> Option<LeaseExpiry> {
        Some(LeaseExpiry { lease: pair.lease, seconds: *self.seconds.get(&pair.lease)? })
    }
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

        // Check the map and not just the responses above: a concurrent batch may have marked the
        // lease first.
        Ok(entries.any(|entry| self.lease_for(entry).is_none()))
    }
}

/// Returns the remaining seconds of a lease, or 0 if it has ended. Servers round down, so a live
/// lease is reported with at least 1 second.
pub(in crate::cli::commands) async fn seconds_left(client: &Client, id: i64) -> Result<u64, Error> {
    match client.time_to_live(id, false).await {
        // A new leader extends every lease beyond its granted time to live, so cap the result at
        // that.
        Ok(lease) => Ok(lease.ttl.min(lease.granted_ttl).max(1).cast_unsigned()),
        Err(error) if error.is_not_found() => Ok(0),
        Err(error) => Err(error),
    }
}
