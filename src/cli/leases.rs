//! Looks up the remaining time of leases, and formats their ids and errors, for the commands that
//! handle keys with leases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, KeyValue, Pages};

use super::bulk::request_window::CallLimiter;
use super::exit::CliError;

/// The lease of an exported key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseExpiry {
    /// The lease id in the cluster that was exported. Keys with the same id must expire together.
    pub(super) lease: i64,
    /// The time that the lease had left, or 0 if it had ended.
    pub(super) seconds: u64,
}

/// The longest time that reading a page of keys may have taken for an export to prefetch the next
/// page while it looks up leases. On a slower link, the page and the lookups would delay each other
/// until their attempts time out.
const MAX_PREFETCH_PAGE_TIME: Duration = Duration::from_millis(150);

/// The remaining TTLs of the leases that an export encounters. Each lease is looked up once, with
/// the first page of keys that uses it, so all its keys are exported with the same TTL.
#[derive(Default)]
pub(super) struct LeaseTtlCache {
    /// The seconds that each lease had left when it was looked up, by lease id. 0 means that it had
    /// ended.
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

impl LeaseTtlCache {
    /// Returns the next page of an export's range scan, after caching the remaining TTL of each
    /// lease that its keys use. If this page was read quickly, the following page is fetched during
    /// those lookups, to save a round trip.
    pub(super) async fn next_page(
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

    pub(super) fn expiry_of(&self, pair: &KeyValue) -> Option<LeaseExpiry> {
        Some(LeaseExpiry { lease: pair.lease, seconds: *self.seconds.get(&pair.lease)? })
    }
}

/// Returns the remaining seconds of a lease, or 0 if it has ended. Servers round down, so a live
/// lease is reported with at least 1 second.
pub(super) async fn seconds_left(client: &Client, id: i64) -> Result<u64, Error> {
    match client.time_to_live(id, false).await {
        // A new leader extends every lease beyond its granted time to live, so cap the result at
        // that.
        Ok(lease) => Ok(lease.ttl.min(lease.granted_ttl).max(1).cast_unsigned()),
        Err(error) if error.is_not_found() => Ok(0),
        Err(error) => Err(error),
    }
}

/// Returns an error mapper for a call about the lease `id`, which reports `NotFound` as a missing
/// lease.
pub(super) fn lease_error(id: i64) -> impl Fn(Error) -> CliError {
    move |error| if error == Error::NotFound { CliError::NoLease(id) } else { error.into() }
}

/// Formats a lease id as 16 hexadecimal digits, the form in which commands print and accept it.
pub(super) fn hex_id(id: i64) -> String {
    format!("{id:016x}")
}
