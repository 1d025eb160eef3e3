//! Detects writes that add data, so that a store above `quota-bytes` can reject them and still
//! accept all other writes.
//!
//! Writes ahead of a transaction in the log may change the result of its compares, so both branches
//! are checked. Its deletes and shrinking puts do not offset its growth, because many transactions
//! in flight could all count on freeing the same bytes.

use super::numbers::{MAX_DECIMAL_LEN, decimal_len};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::mokv::v1::AddRequest;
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
            Some(Request::RequestAdd(add)) => self.add_grows(add),
            Some(
                Request::RequestRange(_)
                | Request::RequestRenew(_)
                | Request::RequestDeleteRange(_),
            )
            | None => false,
        })
    }

    /// Returns whether an add would create its key, or make the number longer.
    fn add_grows(&self, add: &AddRequest) -> bool {
        // A value that is longer than any number cannot grow, and is not worth parsing here.
        let current = self.get(&add.key);
        current.is_none_or(|current| current.value_bytes() < MAX_DECIMAL_LEN)
            && self.sum(add, current).is_ok_and(|sum| self.put_grows(&add.key, decimal_len(sum)))
    }
}
