//! Carries the expiry of keys from an export to an import. Without it, a lock would be held for ever.
//!
//! ```text
//!   lease 7 with 20 s left ── TimesLeft ──> "lease":"7","ttl":20 ── Successors ──> a new lease of 20 s
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mokv_client::{Client, Error, KeyValue};
use tokio::task::JoinSet;

use super::format::{Entry, Expiry};

/// The most calls for leases in flight. Each key may have a lease of its own.
const MAX_CALLS: usize = 64;

/// The seconds that leases had left when an export first met them, by their ids.
#[derive(Default)]
pub(in crate::cli::commands) struct TimesLeft(BTreeMap<i64, u64>);

/// The leases that an import has granted, by the exported ids. One that has ended is `None`.
#[derive(Default)]
pub(super) struct Successors(BTreeMap<i64, Option<i64>>);

impl TimesLeft {
    /// Asks for the leases of these keys that are not yet known.
    pub(in crate::cli::commands) async fn ask(
        &mut self,
        client: &Client,
        pairs: &[KeyValue],
    ) -> Result<(), Error> {
        let ids = pairs.iter().map(|pair| pair.lease);
        let unknown = BTreeSet::from_iter(ids.filter(|id| *id != 0 && !self.0.contains_key(id)));
        let calls = unknown.into_iter().map(|id| (id, seconds_left(client.clone(), id)));
        self.0.extend(concurrently(calls).await?);
        Ok(())
    }

    pub(in crate::cli::commands) fn of(&self, pair: &KeyValue) -> Option<Expiry> {
        Some(Expiry { lease: pair.lease, seconds: *self.0.get(&pair.lease)? })
    }
}

impl Successors {
    /// Grants a lease for each exported one that these entries are the first to need.
    pub(super) async fn grant(
        &mut self,
        client: &Client,
        entries: impl Iterator<Item = &Entry>,
    ) -> Result<(), Error> {
        let new =
            entries.filter_map(|entry| entry.expiry).filter(|it| !self.0.contains_key(&it.lease));
        let new = BTreeMap::from_iter(new.map(|expiry| (expiry.lease, expiry.seconds)));

        let grant = |client: Client, seconds| async move {
            match seconds {
                0 => Ok(None),
                _ => Ok(Some(client.grant(Duration::from_secs(seconds)).await?.id)),
            }
        };
        let calls = new.into_iter().map(|(id, seconds)| (id, grant(client.clone(), seconds)));
        self.0.extend(concurrently(calls).await?);
        Ok(())
    }

    /// Returns the lease for the put of an entry, which is 0 for a permanent key, or `None` if it has ended.
    pub(super) fn of(&self, entry: &Entry) -> Option<i64> {
        entry.expiry.map_or(Some(0), |expiry| self.0[&expiry.lease])
    }

    /// Notes which leases of these entries have ended since their grant. Returns whether any has.
    pub(super) async fn find_ended(
        &mut self,
        client: &Client,
        entries: impl Iterator<Item = &Entry>,
    ) -> Result<bool, Error> {
        let granted = entries.filter_map(|entry| Some((entry.expiry?.lease, self.of(entry)?)));
        let granted = BTreeMap::from_iter(granted).into_iter();
        let calls = granted.map(|(exported, id)| (exported, seconds_left(client.clone(), id)));

        let mut ended = concurrently(calls).await?;
        ended.retain(|(_, seconds)| *seconds == 0);
        self.0.extend(ended.iter().map(|(exported, _)| (*exported, None)));
        Ok(!ended.is_empty())
    }
}

/// Returns 0 only for a lease that has ended. Servers round down.
async fn seconds_left(client: Client, id: i64) -> Result<u64, Error> {
    match client.time_to_live(id, false).await {
        // A new leader extends each lease beyond its time to live.
        Ok(lease) => Ok(lease.ttl.min(lease.granted_ttl).max(1).cast_unsigned()),
        Err(error) if error.is_not_found() => Ok(0),
        Err(error) => Err(error),
    }
}

/// Makes a call for each lease. Returns the results in any order.
async fn concurrently<T: Send + 'static>(
    mut calls: impl Iterator<Item = (i64, impl Future<Output = Result<T, Error>> + Send + 'static)>,
) -> Result<Vec<(i64, T)>, Error> {
    let (mut running, mut results) = (JoinSet::new(), Vec::new());
    loop {
        for (id, call) in calls.by_ref().take(MAX_CALLS - running.len()) {
            running.spawn(async move { call.await.map(|result| (id, result)) });
        }
        match running.join_next().await {
            Some(result) => results.push(result.expect("a call does not panic")?),
            None => return Ok(results),
        }
    }
}
