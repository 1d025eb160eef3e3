//! Atomic read-modify-write of one key, by compare-and-swap with retries instead of a lock.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Value};
use crate::failure::Error;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::proto::mvccpb::KeyValue;

/// The factor by which the backoff grows. It starts from the duration of one attempt.
const BACKOFF_FACTOR: u32 = 4;
/// The longest pause between two attempts.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

impl Client {
    /// Atomically replaces the value of a key by the result of `change`. `None` means that the key
    /// does not exist: in the argument of `change`, in its result, and in the result of this call.
    /// The key keeps its lease. An unchanged value is not written.
    ///
    /// If another client writes the key meanwhile, `change` runs again with the new value. After
    /// repeated conflicts, the call backs off for a random and growing time.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// client.update("guests", |old| Some([old.unwrap_or_default(), b"ann\n"].concat())).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::DeadlineExceeded`] when every attempt within
    /// [`Options::timeout`](crate::Options::timeout) met a conflict; [`Error::OutcomeUnknown`] when
    /// the last result may have been written.
    pub async fn update<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Value>, Error> {
        self.try_update(key, |old| Ok(change(old))).await
    }

    /// Updates a key as [`Client::update`] does, unless `change` fails.
    ///
    /// # Errors
    /// The error of `change`, after which nothing was written, and those of [`Client::update`].
    pub async fn try_update<V: Into<Bytes>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Result<Option<V>, E>,
    ) -> Result<Option<Value>, E> {
        let key = key.as_ref();
        let deadline = Instant::now() + self.pool.options().timeout;
        let mut old = self.range(RangeRequest::new(key)).await?.kvs.pop();
        let mut conflicts = 0;
        let mut backoff = Duration::ZERO;

        loop {
            let new: Option<Bytes> = change(old.as_ref().map(|old| &old.value[..]))?.map(V::into);
            let revision = old.as_ref().map_or(0, KeyValue::revision);
            if new.as_ref() == old.as_ref().map(|old| &old.value) {
                return Ok(new.map(|value| Value { value, revision }));
            }

            let write: RequestOp = match new.clone() {
                Some(value) => {
                    PutRequest { ignore_lease: old.is_some(), ..PutRequest::new(key, value) }.into()
                }
                None => DeleteRangeRequest::new(key).into(),
            };
            let request = TxnRequest::new()
                .when(Compare::revision(key).equals(revision))
                .then(write)
                .otherwise(RangeRequest::new(key));
            let began = Instant::now();
            let response = self.txn(request).await?;
            if response.succeeded {
                return Ok(new.map(|value| Value { value, revision: response.revision() }));
            }

            if Instant::now() >= deadline {
                let message = format!("other clients kept writing {}", key.escape_ascii());
                return Err(Error::DeadlineExceeded { message }.into());
            }

            conflicts += 1;
            // Every second retry is immediate, with the value from the failed transaction. If all
            // retries backed off, a client that updates without pauses would always win.
            old = if conflicts % 2 == 1 {
                response.pairs().next().cloned()
            } else {
                let limit = MAX_BACKOFF.min(deadline.saturating_duration_since(Instant::now()) / 8);
                backoff = (backoff.max(began.elapsed()) * BACKOFF_FACTOR).min(limit);
                sleep(jitter(backoff)).await;
                self.range(RangeRequest::new(key)).await?.kvs.pop()
            };
        }
    }
}

/// Returns a random time up to `limit`.
fn jitter(limit: Duration) -> Duration {
    limit.mul_f64(RandomState::new().hash_one(()) as f64 / u64::MAX as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, fake};

    #[tokio::test]
    async fn an_update_that_keeps_losing_backs_off() {
        // The fake server's empty response has `succeeded: false`, which the client treats as a
        // conflict.
        let addr = fake::serve(|call| async move {
            match call.uri().path().starts_with("/etcdserverpb.KV/") {
                true => fake::unary(call, |()| ()).await,
                false => fake::unimplemented(),
            }
        });
        let options = Options { timeout: Duration::from_mins(10), ..Options::default() };
        let client = Client::new([addr.await], options).unwrap();
        let mut tries = 0;
        let update = client.update("key", |_| {
            tries += 1;
            Some("value")
        });
        tokio::time::timeout(Duration::from_secs(1), update).await.unwrap_err();
        assert!(tries < 60, "{tries}");
    }
}
