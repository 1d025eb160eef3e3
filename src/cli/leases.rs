//! Looks up the remaining time of leases, and formats their ids and errors, for the commands that
//! handle keys with leases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, KeyValue, LeaseTimes, Pages};

use super::exit::CliError;
use crate::backup::LeaseExpiry;

/// The longest time that reading a page of keys may have taken for an export to prefetch the next
/// page while it looks up leases. On a slower link, the page and the lookups would delay each other
/// until their attempts time out.
const MAX_PREFETCH_PAGE_TIME: Duration = Duration::from_millis(150);

/// The remaining TTLs of the leases that an export encounters, by lease id.
#[derive(Default)]
pub(super) struct LeaseTtlCache {
    /// The ordinary leases. Each is looked up once, with the first page of keys that uses it, so
    /// all its keys are exported with the same TTL.
    shared: BTreeMap<i64, LeaseExpiry>,
    /// The leases of the current page that belong to a key or have ended. There can be one for each
    /// exported key, so they are not kept for later pages.
    of_page: BTreeMap<i64, LeaseExpiry>,
    /// The next page, if it was fetched during the lease lookups for the previous one.
    prefetched: Option<TimedPage>,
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

        self.of_page.clear();
        let ids = page.iter().flatten().map(|pair| pair.lease);
        let unknown =
            BTreeSet::from_iter(ids.filter(|id| *id != 0 && !self.shared.contains_key(id)));
        if unknown.is_empty() {
            return Ok(page);
        }

        let prefetched = async {
            if elapsed <= MAX_PREFETCH_PAGE_TIME { Some(read_timed(pages).await) } else { None }
        };
        let (expiries, prefetched) = tokio::join!(look_up(client, unknown), prefetched);
        self.prefetched = prefetched;
        for expiry in expiries? {
            let is_shared = expiry.seconds > 0 && expiry.key_ttl_s.is_none();
            let cache = if is_shared { &mut self.shared } else { &mut self.of_page };
            cache.insert(expiry.lease, expiry);
        }
        Ok(page)
    }

    /// Returns the expiry of a key of the current page, if it has a lease.
    pub(super) fn expiry_of(&self, pair: &KeyValue) -> Option<LeaseExpiry> {
        self.of_page.get(&pair.lease).or_else(|| self.shared.get(&pair.lease)).copied()
    }
}

/// Returns the expiry of each of these leases.
async fn look_up(client: &Client, ids: BTreeSet<i64>) -> Result<Vec<LeaseExpiry>, Error> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }

    let ids = Vec::from_iter(ids);
    let found = client.lease_ttls(&ids).await?;
    let expiries = ids.into_iter().zip(found).map(|(id, times)| match times {
        Some(LeaseTimes { granted, remaining, belongs_to_key, .. }) => {
            LeaseExpiry::live(id, granted.as_secs(), remaining.as_secs(), belongs_to_key)
        }
        None => LeaseExpiry::ended(id),
    });
    Ok(expiries.collect())
}

/// Returns those of the leases `ids` that no longer exist.
pub(super) async fn find_ended(
    client: &Client,
    ids: BTreeSet<i64>,
) -> Result<BTreeSet<i64>, Error> {
    let ended = look_up(client, ids).await?.into_iter().filter(|expiry| expiry.seconds == 0);
    Ok(ended.map(|expiry| expiry.lease).collect())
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
