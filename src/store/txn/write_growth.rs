//! Detects writes that add data, so that a store above `quota-bytes` can reject them and still
//! accept all other writes.
//!
//! Writes ahead of a transaction in the log may change the result of its compares, so both branches
//! are checked. Its deletes and shrinking puts do not offset its growth, because many transactions
//! in flight could all count on freeing the same bytes.

use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::store::{Store, Version};

impl Store {
    /// Returns whether a put would create `key`, or make its value larger.
    #[must_use]
    pub fn put_grows(&self, key: &[u8], value_bytes: usize) -> bool {
        key.len() + value_bytes > self.get(key).map_or(0, Version::payload_bytes)
    }

    /// Returns whether any put in any branch of a transaction would create a key or make its value
    /// larger.
    #[must_use]
    pub fn txn_grows(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => self.put_grows(&put.key, put.value.len()),
            Some(Request::RequestTxn(txn)) => self.txn_grows(txn),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
        })
    }
}
