//! Runs read-only transactions without going through the log. Each sees a single revision while writes continue.
//!
//! A small transaction runs in one step. For a large one, the store only chooses the branches, and the caller reads their ranges as ordinary range requests. That delays no write, so the limits on logged transactions do not apply.

use super::decide::Deciding;
use super::txn::Transaction;
use super::{Hold, Reader, Store, StoreError};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::Revision;

/// A large read-only transaction whose compares are being evaluated.
#[derive(Debug)]
pub struct Query(Transaction);

/// The requests passed to these methods must be [validated](super::check_txn) and [read-only](super::is_read_only).
impl Store {
    /// Runs a read-only transaction within `max_work`, and returns its response. Returns `None` if it is too large, and must run incrementally as a [`Query`].
    ///
    /// # Errors
    /// When the transaction reads a compacted or a future revision.
    pub fn query_at_once(
        &mut self,
        request: TxnRequest,
        max_work: usize,
    ) -> Result<Option<TxnResponse>, StoreError> {
        match Transaction::new(request, true, self).advance(self, self.work.after(max_work)) {
            Err(StoreError::LargeTxn) => Ok(None),
            result => Ok(result?.map(|(response, _)| response)),
        }
    }

    /// Begins a large read-only transaction at the current revision. The returned hold keeps all versions that it may read from being freed.
    pub fn query(&mut self, request: TxnRequest) -> (Query, Hold) {
        let hold = self.hold(self.first_read(&request), Reader::Client);
        (Query(Transaction::Deciding(Deciding::without_reads(request, self))), hold)
    }

    /// Continues a read-only transaction for about `max_work`. Its versions must still be [held](Store::is_held). Once the branches are chosen, returns the response with empty ranges, and the revision at which the caller must read those ranges.
    ///
    /// # Errors
    /// When the transaction reads a compacted or a future revision.
    pub fn query_on(
        &mut self,
        query: &mut Query,
        max_work: usize,
    ) -> Result<Option<(TxnResponse, Revision)>, StoreError> {
        query.0.advance(self, self.work.after(max_work))
    }

    /// Returns the oldest uncompacted revision that a transaction may read.
    fn first_read(&self, request: &TxnRequest) -> Revision {
        let operations = request.success.iter().chain(&request.failure);
        let named = operations.filter_map(|operation| match operation.request.as_ref()? {
            Request::RequestRange(it) if it.revision > 0 => {
                Some(Revision(it.revision.cast_unsigned()))
            }
            Request::RequestTxn(inner) => Some(self.first_read(inner)),
            _ => None,
        });
        named
            .filter(|revision| *revision >= self.retention.compacted)
            .fold(self.revision, Revision::min)
    }
}
