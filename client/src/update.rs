//! Changes a key by a function of its value, with a comparison instead of a lock.

use bytes::Bytes;
use tokio::time::Instant;

use crate::client::{Client, Value};
use crate::failure::Error;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::proto::mvccpb::KeyValue;

impl Client {
    /// Replaces the value of a key by the result of `change`, atomically. `None` stands for no value, in
    /// the argument and in both results. The key keeps its lease, and an equal value is not written.
    ///
    /// If another client writes the key meanwhile, `change` runs again with the new value.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// client.update("guests", |old| Some([old.unwrap_or_default(), b"ann\n"].concat())).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::DeadlineExceeded`] when every try within [`Options::timeout`](crate::Options::timeout) met
    /// a conflict; [`Error::OutcomeUnknown`] when the last result may have been written.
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
        let (key, deadline) = (key.as_ref(), Instant::now() + self.pool.options().timeout);
        let mut old = self.range(RangeRequest::new(key)).await?.kvs.pop();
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
            let response = self.txn(request).await?;
            if response.succeeded {
                return Ok(new.map(|value| Value { value, revision: response.revision() }));
            }
            if Instant::now() >= deadline {
                let message = format!("other clients kept writing {}", key.escape_ascii());
                return Err(Error::DeadlineExceeded { message }.into());
            }
            old = response.pairs().next().cloned();
        }
    }
}
