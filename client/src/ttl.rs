//! Keys that expire: a put with a time to live (TTL), and its renewal.
//!
//! Such a key has a lease of its own, which the put creates. So a program needs no lease id, and
//! each job takes one request.

use std::time::Duration;

use bytes::Bytes;

use crate::batches::LeaseTimes;
use crate::client::{Client, Value};
use crate::failure::{CallKind, Error};
use crate::proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use crate::proto::v1::RenewRequest;

/// The most reads of a key whose lease disappears between the read and the lookup of that lease.
const MAX_KEY_READS: usize = 3;

impl Client {
    /// Writes one key that is removed after `ttl`, unless it is written again or renewed. `ttl` is
    /// rounded up to whole seconds. Returns the write's revision.
    ///
    /// # Errors
    /// [`Error::Invalid`] when `ttl` is zero; [`Error::is_unsupported`] when the cluster has no
    /// such keys; [`Error::OutcomeUnknown`] when the write may have happened.
    pub async fn set_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<u64, Error> {
        check_ttl(ttl)?;
        let put = PutRequest::new(key, value).with_ttl(ttl);
        Ok(self.txn(TxnRequest::new().then(put)).await?.revision())
    }

    /// Reads one key, and atomically [renews](Client::renew_key) it if it expires.
    ///
    /// # Errors
    /// Those of [`Client::renew_key`].
    pub async fn get_and_renew(&self, key: impl AsRef<[u8]>) -> Result<Value, Error> {
        let get = RangeRequest::new(key.as_ref());
        let response = self.txn(TxnRequest::new().then(get).then(RenewRequest::new(key))).await?;
        response.pairs().next().cloned().map(Value::from).ok_or(Error::NotFound)
    }

    /// Restarts the time to live of a key, and of all keys that share its lease. Returns that time,
    /// or `None` if the key never expires.
    ///
    /// A renewal needs permission to write those keys. It takes no revision, and is retried as a
    /// read is.
    ///
    /// # Errors
    /// [`Error::NotFound`] when the key has no value; [`Error::is_unsupported`] when the cluster
    /// cannot renew by key; [`Error::OutcomeUnknown`] when it may have been renewed, which is safe
    /// to repeat.
    pub async fn renew_key(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>, Error> {
        let response = self.txn(TxnRequest::new().then(RenewRequest::new(key))).await?;
        match response.renewals().next() {
            None => Err(Error::incomplete_response(CallKind::IdempotentWrite)),
            Some(renewal) if !renewal.exists => Err(Error::NotFound),
            Some(renewal) => {
                Ok((renewal.ttl > 0).then(|| Duration::from_secs(renewal.ttl.cast_unsigned())))
            }
        }
    }

    /// Returns the time that a key has left, or `None` if it never expires. Also works on etcd.
    ///
    /// # Errors
    /// [`Error::NotFound`] when the key has no value.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Duration>, Error> {
        Ok(self.lease_of(key).await?.map(|(_, times)| times.remaining))
    }

    /// Returns the id and the times of a key's lease, or `None` if the key has no lease.
    ///
    /// # Errors
    /// [`Error::NotFound`] when the key has no value, or when its lease has expired and etcd has
    /// not removed the key yet.
    pub async fn lease_of(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<(i64, LeaseTimes)>, Error> {
        let get = RangeRequest::new(key.as_ref());
        // If the lease is gone, the key may have moved to another one meanwhile, so read it again.
        for _ in 0..MAX_KEY_READS {
            let id = self.range(get.clone()).await?.kvs.pop().ok_or(Error::NotFound)?.lease;
            if id == 0 {
                return Ok(None);
            }
            if let Some(times) = self.lease_ttls(&[id]).await?.pop().flatten() {
                return Ok(Some((id, times)));
            }
        }
        Err(Error::NotFound)
    }
}

/// Rejects a TTL of zero, which could mean both "never" and "at once".
pub(crate) fn check_ttl(ttl: Duration) -> Result<(), Error> {
    if ttl.is_zero() {
        let message = "the TTL is zero; for a key that never expires, give no TTL".to_owned();
        return Err(Error::Invalid { message });
    }
    Ok(())
}
