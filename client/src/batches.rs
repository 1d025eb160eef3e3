//! Reads any number of named keys or leases.
//!
//! A request can name only so many of them, so a read takes several *rounds*. A round is one large
//! request, or several concurrent ones. Its size adapts to the link, as that of a page does.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::adaptive::AdaptiveLimit;
use crate::client::{Client, Value};
use crate::failure::{CallKind, Error};
use crate::keys::Keys;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{RangeRequest, ResponseOp, TxnRequest};
use crate::proto::v1::{LeaseTtl, LeaseTtlsRequest};
use crate::reason::{ErrorReason, explain_unsupported};
use crate::request::{CallAttempt, extended_kv_client};

/// The most keys that one transaction reads. It is the default `max-txn-ops` of mökv and etcd.
const MAX_TXN_KEYS: usize = 128;
/// The most transactions in one round.
const MAX_CONCURRENT_TXNS: usize = 16;
/// The leases in one request, on the slowest and on the fastest link. The latter is the server's
/// limit.
const LEASES_PER_REQUEST: RangeInclusive<usize> = 1_000..=10_000;
/// The concurrent calls to a server that looks up one lease per call. Proxies allow about 100
/// streams per connection, and a member allows 1,024.
const CONCURRENT_LOOKUPS: RangeInclusive<usize> = 64..=512;

/// The times of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The time to live after a renewal.
    pub granted: Duration,
    /// The time that the lease has left, and at most `granted`. etcd and mökv 0.12.0 round it down
    /// to whole seconds.
    pub remaining: Duration,
    /// True if a put or an add with a TTL has created the lease, and no other key has used it.
    /// Always false behind etcd's gRPC proxy.
    pub belongs_to_key: bool,
}

impl LeaseTimes {
    fn new(granted_s: i64, remaining: Duration, belongs_to_key: bool) -> LeaseTimes {
        let granted = Duration::from_secs(granted_s.cast_unsigned());
        // A new leader extends every lease beyond its granted time.
        LeaseTimes { granted, remaining: remaining.min(granted), belongs_to_key }
    }
}

impl Client {
    /// Reads any number of keys linearizably, at one revision. Returns a result for each key in the
    /// same order, which is `None` if the key has no value. Also works on etcd.
    ///
    /// Up to 128 keys take one request. [`Options::timeout`](crate::Options::timeout) applies to
    /// each request.
    ///
    /// # Errors
    /// [`Error::Invalid`] when a key is empty, or the revision [was compacted](Error::is_compacted)
    /// before the last request.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Value>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(Keys::from));
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        // The first request fixes the revision, and finds the server's limit on operations.
        let mut width = keys.len().min(MAX_TXN_KEYS);
        let (mut values, revision) = loop {
            match self.get_in_txn(&keys[..width], 0).await {
                Err(error) if error.has_reason(ErrorReason::TooManyOperations) && width > 1 => {
                    width /= 2;
                }
                result => break result?,
            }
        };

        let sizes = width..=width * MAX_CONCURRENT_TXNS;
        let read = |round| self.get_concurrently(round, width, revision);
        values.extend(self.read_in_rounds(&keys[width..], sizes, read).await?);
        Ok(values)
    }

    /// Looks up any number of leases. Returns a result for each id in the same order, which is
    /// `None` if there is no such lease.
    ///
    /// One request looks up thousands of leases. On etcd and mökv 0.12.0, each takes its own call.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn lease_ttls(&self, ids: &[i64]) -> Result<Vec<Option<LeaseTimes>>, Error> {
        // Each call tries the better method first, because the cluster may have been upgraded.
        match self.read_in_rounds(ids, LEASES_PER_REQUEST, |ids| self.look_up_together(ids)).await {
            Err(error) if error.is_unsupported() => {
                self.read_in_rounds(ids, CONCURRENT_LOOKUPS, |ids| self.look_up_each(ids)).await
            }
            result => result,
        }
    }

    /// Passes `items` to `read`, a round at a time, and returns the result for each item. The
    /// number of items in a round adapts within `sizes`.
    async fn read_in_rounds<'a, I, T, Fut>(
        &self,
        mut items: &'a [I],
        sizes: RangeInclusive<usize>,
        read: impl Fn(&'a [I]) -> Fut,
    ) -> Result<Vec<T>, Error>
    where
        Fut: Future<Output = Result<Vec<T>, Error>>,
    {
        // A round must shrink before its first attempts time out. `AdaptiveLimit` shrinks at the
        // latest when a response takes 60% of the timeout that it is given.
        let mut limit = AdaptiveLimit::new(sizes, self.idle_timeout(CallKind::Read) * 5 / 3);
        let mut results = Vec::with_capacity(items.len());
        while !items.is_empty() {
            let (round, rest) = items.split_at(limit.get().min(items.len()));
            let began = Instant::now();
            results.extend(read(round).await?);
            limit.observe(limit.get(), round.len(), began.elapsed());
            items = rest;
        }
        Ok(results)
    }

    /// Reads `keys` at `revision`, in concurrent transactions of `width` keys.
    async fn get_concurrently(
        &self,
        keys: &[Keys],
        width: usize,
        revision: u64,
    ) -> Result<Vec<Option<Value>>, Error> {
        let reads = Vec::from_iter(keys.chunks(width).map(|keys| self.get_in_txn(keys, revision)));
        Ok(try_join_all(reads).await?.into_iter().flat_map(|(values, _)| values).collect())
    }

    /// Reads `keys` at `revision`, or at the current one if that is 0. Also returns the store's
    /// current revision.
    async fn get_in_txn(
        &self,
        keys: &[Keys],
        revision: u64,
    ) -> Result<(Vec<Option<Value>>, u64), Error> {
        let get = |key: &Keys| RangeRequest::new(key.clone()).at_revision(revision);
        let request = keys.iter().map(get).fold(TxnRequest::new(), TxnRequest::then);
        let response = self.txn_with_kind(CallKind::Read, request).await?;

        let current = response.revision();
        let value_of = |result: ResponseOp| match result.response? {
            Response::ResponseRange(mut range) => Some(range.kvs.pop().map(Value::from)),
            _ => None,
        };
        let values = response.responses.into_iter().filter_map(value_of).collect();
        Ok((check_count(values, keys.len())?, current))
    }

    /// Looks up leases in one request.
    async fn look_up_together(&self, ids: &[i64]) -> Result<Vec<Option<LeaseTimes>>, Error> {
        let send = |attempt: CallAttempt| async move {
            let request = attempt.request(LeaseTtlsRequest { ids: ids.to_vec() });
            let is_mokv = attempt.is_mokv();
            let response = extended_kv_client(attempt.channel).lease_ttls(request).await;
            Ok(response.map_err(|status| explain_unsupported(status, is_mokv))?.into_inner().leases)
        };
        let leases = self.call(CallKind::Read, send).await?;

        let times_of = |LeaseTtl { granted_ttl, remaining_ms, belongs_to_key }| {
            let remaining = Duration::from_millis(remaining_ms);
            (granted_ttl > 0).then(|| LeaseTimes::new(granted_ttl, remaining, belongs_to_key))
        };
        check_count(leases.into_iter().map(times_of).collect(), ids.len())
    }

    /// Looks up leases in concurrent calls of etcd's API.
    async fn look_up_each(&self, ids: &[i64]) -> Result<Vec<Option<LeaseTimes>>, Error> {
        let look_up = |id| async move {
            match self.time_to_live(id, false).await {
                Ok(lease) => {
                    let remaining = Duration::from_secs(lease.ttl.cast_unsigned());
                    Ok(Some(LeaseTimes::new(lease.granted_ttl, remaining, false)))
                }
                Err(error) if error.is_not_found() => Ok(None),
                Err(error) => Err(error),
            }
        };
        try_join_all(ids.iter().copied().map(look_up)).await
    }
}

/// Checks that a response has `count` results. With any other number, the caller would match them
/// with the wrong keys or leases.
fn check_count<T>(results: Vec<T>, count: usize) -> Result<Vec<T>, Error> {
    match results.len() == count {
        true => Ok(results),
        false => Err(Error::incomplete_response(CallKind::Read)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::proto::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
    use crate::proto::v1::LeaseTtlsResponse;
    use crate::{Options, fake};

    /// A fake server that has a lease for each odd id, with that number as its TTL in seconds.
    #[derive(Default)]
    struct LeaseServer {
        is_upgraded: AtomicBool,
        /// The number of ids in each call of `LeaseTtls`.
        batch_sizes: Mutex<Vec<usize>>,
    }

    impl LeaseServer {
        async fn client(self: Arc<Self>) -> Client {
            let addr = fake::serve(move |call| {
                let server = Arc::clone(&self);
                async move {
                    match call.uri().path() {
                        "/mokv.v1.KV/LeaseTtls" if server.is_upgraded.load(Relaxed) => {
                            fake::unary(call, |request| server.lease_ttls(request)).await
                        }
                        "/etcdserverpb.Lease/LeaseTimeToLive" => {
                            fake::unary(call, LeaseServer::time_to_live).await
                        }
                        _ => fake::unimplemented(),
                    }
                }
            });
            let limit = Duration::from_mins(1);
            let options = Options { timeout: limit, try_timeout: limit, ..Options::default() };
            Client::new([addr.await], options).unwrap()
        }

        fn lease_ttls(&self, LeaseTtlsRequest { ids }: LeaseTtlsRequest) -> LeaseTtlsResponse {
            self.batch_sizes.lock().unwrap().push(ids.len());
            let lease = |id| LeaseTtl {
                granted_ttl: id % 2 * id,
                remaining_ms: 2000,
                belongs_to_key: true,
            };
            LeaseTtlsResponse { header: None, leases: ids.into_iter().map(lease).collect() }
        }

        fn time_to_live(request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse {
            let ttl = if request.id % 2 == 1 { 2 } else { -1 };
            LeaseTimeToLiveResponse { ttl, granted_ttl: request.id, ..<_>::default() }
        }
    }

    async fn assert_lookup(client: &Client, count: u64, belongs_to_key: bool) {
        let times = |id: u64| {
            let [granted, remaining] = [id, id.min(2)].map(Duration::from_secs);
            (id % 2 == 1).then_some(LeaseTimes { granted, remaining, belongs_to_key })
        };
        let ids = Vec::from_iter(0..count.cast_signed());
        assert_eq!(client.lease_ttls(&ids).await, Ok((0..count).map(times).collect()));
    }

    #[tokio::test]
    async fn leases_are_looked_up_one_by_one_until_the_server_is_upgraded() {
        let server = Arc::<LeaseServer>::default();
        let client = Arc::clone(&server).client().await;
        assert_lookup(&client, 200, false).await;

        server.is_upgraded.store(true, Relaxed);
        assert_lookup(&client, 0, true).await;
        assert_lookup(&client, 40_000, true).await;
        let sizes = server.batch_sizes.lock().unwrap();
        assert_eq!(sizes[0], 1_000);
        assert!(sizes[1] > 1_000 && sizes.iter().all(|size| *size <= 10_000), "{sizes:?}");
    }
}
