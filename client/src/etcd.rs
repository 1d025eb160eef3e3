//! Calls of etcd's API: ranges of keys, earlier revisions and transactions.

use bytes::Bytes;

use crate::builders::saturating_i64;
use crate::client::Client;
use crate::failure::{CallKind, Error, MissingResource};
use crate::keys::Keys;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use crate::request::etcd_kv_client;

impl Client {
    /// Reads keys in one response, as they are now or were at a revision. [`RangeRequest::new`]
    /// builds the request.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the revision was compacted or does not exist yet.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.send(CallKind::Read, &request).await
    }

    /// Writes one key. Unlike [`Client::set`], it accepts any bytes as the key, and options such as
    /// a lease or a TTL. [`PutRequest::new`] builds the request.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn send_put(&self, request: PutRequest) -> Result<PutResponse, Error> {
        let lease = request.lease;
        let response = match request.has_extensions() {
            true => Box::pin(self.put_in_txn(request)).await,
            false => self.send(CallKind::Write, &request).await,
        };
        response.map_err(self.map_not_found(MissingResource::Lease(lease)))
    }

    /// Sends a put with an extension, which only a transaction can carry.
    async fn put_in_txn(&self, request: PutRequest) -> Result<PutResponse, Error> {
        let mut txn = self.txn_with_kind(CallKind::Write, TxnRequest::new().then(request)).await?;
        match txn.responses.pop().and_then(|result| result.response) {
            Some(Response::ResponsePut(put)) => Ok(PutResponse { header: txn.header, ..put }),
            _ => Err(Error::incomplete_response(CallKind::Write)),
        }
    }

    /// Executes a transaction: its `then` operations if all comparisons are true, or else its
    /// `otherwise` operations. [`TxnRequest::new`] builds the request.
    ///
    /// A transaction that renews keys and otherwise only reads is safe to repeat, so the client
    /// retries it as it does a read.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when it may have been executed. Any other error means that it
    /// wrote nothing. [`Error::is_unsupported`] when the cluster lacks one of its operations.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        if request.deletes_empty_prefix() {
            let message = "the prefix of a delete is empty; to delete all keys, use Client::delete_all or Keys::all";
            return Err(Error::Invalid { message: message.to_owned() });
        }
        let kind = if request.only_renews() { CallKind::IdempotentWrite } else { CallKind::Write };
        self.txn_with_kind(kind, request)
            .await
            .map_err(self.map_not_found(MissingResource::LeaseOfPut))
    }

    pub(crate) async fn txn_with_kind(
        &self,
        kind: CallKind,
        request: TxnRequest,
    ) -> Result<TxnResponse, Error> {
        let mut response = self.send(kind, &request).await?;
        response.copy_header_to_nested();
        Ok(response)
    }

    /// Writes one key if its last write has `revision`. With `revision` 0, writes it only if it
    /// does not exist. Returns the revision of the new write, or `None` if the condition was false.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn set_if_revision(
        &self,
        key: impl Into<String>,
        value: impl Into<Bytes>,
        revision: u64,
    ) -> Result<Option<u64>, Error> {
        self.set_with_lease_if_revision(key, value, 0, revision).await
    }

    /// Writes one key that is removed when `lease` ends. Returns the write's revision.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such lease; [`Error::Invalid`] when `lease` is 0;
    /// [`Error::OutcomeUnknown`] when the write may have happened.
    pub async fn set_with_lease(
        &self,
        key: impl Into<String>,
        value: impl Into<Bytes>,
        lease: i64,
    ) -> Result<u64, Error> {
        if lease == 0 {
            let message = "the id of the lease is 0; for a key that never expires, use Client::set";
            return Err(Error::Invalid { message: message.to_owned() });
        }
        let put = PutRequest::new(key.into(), value).lease(lease);
        let response = self.txn(TxnRequest::new().then(put)).await;
        Ok(response.map_err(self.map_not_found(MissingResource::Lease(lease)))?.revision())
    }

    /// Writes one key as [`Client::set_if_revision`] does, and attaches it to `lease` unless that
    /// is 0.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such lease; [`Error::OutcomeUnknown`] when the write
    /// may have happened.
    pub async fn set_with_lease_if_revision(
        &self,
        key: impl Into<String>,
        value: impl Into<Bytes>,
        lease: i64,
        revision: u64,
    ) -> Result<Option<u64>, Error> {
        let key = key.into();
        let put = PutRequest::new(&key, value).lease(lease);
        self.write_if_revision(&key, revision, put)
            .await
            .map_err(self.map_not_found(MissingResource::Lease(lease)))
    }

    /// Removes one key if its last write has `revision`. With `revision` 0, the condition is that
    /// the key does not exist. Returns the revision of the delete, or `None` if the condition was
    /// false.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn delete_if_revision(
        &self,
        key: impl Into<String>,
        revision: u64,
    ) -> Result<Option<u64>, Error> {
        let key = key.into();
        self.write_if_revision(&key, revision, DeleteRangeRequest::new(&key)).await
    }

    /// Removes all keys that begin with `prefix`, at one revision. Returns their number.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the prefix is empty; [`Error::OutcomeUnknown`] when the write may
    /// have happened. Any other error means it did not.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, Error> {
        let delete = DeleteRangeRequest::new(Keys::prefix(prefix));
        Ok(self.txn(TxnRequest::new().then(delete)).await?.deleted())
    }

    /// Removes all keys of the cluster, at one revision. Returns their number.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn delete_all(&self) -> Result<u64, Error> {
        Ok(self.txn(TxnRequest::new().then(DeleteRangeRequest::new(Keys::all()))).await?.deleted())
    }

    /// Discards the history before `revision`. Reads and watches can no longer use those earlier
    /// revisions.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the revision [was compacted](Error::is_compacted) or does not exist
    /// yet; [`Error::OutcomeUnknown`] when the history may have been dropped.
    pub async fn compact(&self, revision: u64) -> Result<(), Error> {
        let request = CompactionRequest { revision: saturating_i64(revision), physical: false };
        self.call(CallKind::Write, |attempt| {
            let request = attempt.request(request);
            async move { etcd_kv_client(attempt.channel).compact(request).await.map(drop) }
        })
        .await
    }

    async fn write_if_revision(
        &self,
        key: &str,
        revision: u64,
        write: impl Into<RequestOp>,
    ) -> Result<Option<u64>, Error> {
        let request = TxnRequest::new().when(Compare::revision(key).equals(revision)).then(write);
        let response = self.txn(request).await?;
        Ok(response.succeeded.then(|| response.revision()))
    }
}
