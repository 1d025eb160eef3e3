//! Tells whether a write would enlarge a key, so that a store above `quota-bytes` can still take the others.
//!
//! Earlier writes may change the result of a transaction's compares, so both branches count. Its deletes and shrinking
//! puts earn it nothing, because many transactions in flight could all count on the same bytes.

use super::{Store, Version};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;

impl Store {
    /// Returns whether a put creates a key, or makes it larger.
    #[must_use]
    pub fn put_grows(&self, key: &[u8], value_bytes: usize) -> bool {
        key.len() + value_bytes > self.get(key).map_or(0, Version::payload_bytes)
    }

    /// Returns whether a put in any branch of a transaction does so.
    #[must_use]
    pub fn txn_grows(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => self.put_grows(&put.key, put.value.len()),
            Some(Request::RequestTxn(txn)) => self.txn_grows(txn),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
        })
    }
}
