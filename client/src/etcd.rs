//! Calls of etcd's API: ranges of keys, earlier revisions and transactions.

use bytes::Bytes;
use tonic::transport::Channel;

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};

/// The longest response that a server sends.
pub(crate) const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

impl Client {
    /// Reads keys, as they are now or were at a revision.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the revision was compacted or does not exist yet.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.call(Intent::Read, |this| {
            let request = this.request(request.clone());
            async move { Ok(connect(this.channel).range(request).await?.into_inner()) }
        })
        .await
    }

    /// Executes a transaction: if all comparisons are true, one list of operations, or else the
    /// other.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when it may have been executed. Any other error means it was not.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.txn_as(Intent::Write, request).await
    }

    pub(crate) async fn txn_as(
        &self,
        intent: Intent,
        request: TxnRequest,
    ) -> Result<TxnResponse, Error> {
        self.call(intent, |this| {
            let request = this.request(request.clone());
            async move { Ok(connect(this.channel).txn(request).await?.into_inner()) }
        })
        .await
    }

    /// Writes one key if `revision` is that of its last write, or 0 and the key has no value.
    /// Returns the revision of the new write, or `None` if the key has another one.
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
    /// [`Error::NotFound`] when there is no such lease; [`Error::OutcomeUnknown`] when the write may
    /// have happened.
    pub async fn set_with_lease(
        &self,
        key: impl Into<String>,
        value: impl Into<Bytes>,
        lease: i64,
    ) -> Result<u64, Error> {
        let put =
            PutRequest { key: key.into().into(), value: value.into(), lease, ..Default::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let response = self.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        Ok(response.header.unwrap_or_default().revision.cast_unsigned())
    }

    /// Writes one key as [`Client::set_if_revision`] does, and attaches it to `lease` unless that is 0.
    ///
    /// # Errors
    /// Those of [`Client::set_with_lease`].
    pub async fn set_with_lease_if_revision(
        &self,
        key: impl Into<String>,
        value: impl Into<Bytes>,
        lease: i64,
        revision: u64,
    ) -> Result<Option<u64>, Error> {
        let (key, value) = (Bytes::from(key.into()), value.into());
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        self.write_if_revision(key, revision, Request::RequestPut(put)).await
    }

    /// Removes one key if `revision` is that of its last write, or 0 and the key has no value.
    /// Returns the revision of the delete, or `None` if the key has another one.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn delete_if_revision(
        &self,
        key: impl Into<String>,
        revision: u64,
    ) -> Result<Option<u64>, Error> {
        let key = Bytes::from(key.into());
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        self.write_if_revision(key, revision, Request::RequestDeleteRange(delete)).await
    }

    async fn write_if_revision(
        &self,
        key: Bytes,
        revision: u64,
        write: Request,
    ) -> Result<Option<u64>, Error> {
        let is_unchanged = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key,
            target_union: Some(TargetUnion::ModRevision(revision.cast_signed())),
            ..Compare::default()
        };
        let request = TxnRequest {
            compare: vec![is_unchanged],
            success: vec![RequestOp { request: Some(write) }],
            failure: Vec::new(),
        };
        let response = self.txn(request).await?;
        let written = response.header.filter(|_| response.succeeded);
        Ok(written.map(|header| header.revision.cast_unsigned()))
    }
}

pub(crate) fn connect(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Returns the end of the range of all keys that begin with `prefix`.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else {
        // The range has no end.
        return Bytes::from_static(&[0]);
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_prefix_ends_before_the_next_one() {
        assert_eq!(prefix_end(b"ab"), "ac");
        assert_eq!(prefix_end(b"a\xff\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), "\0");
    }
}
