//! Runs a transaction that only reads, outside the log. It sees one revision while writes go on.
//!
//! A small one runs at once. Of a large one, the store only chooses the branches, and the caller reads
//! their ranges as plain ones. It delays no write, so it is charged nothing.

use super::decide::Deciding;
use super::txn::Transaction;
use super::{Hold, Reader, Store, StoreError};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::Revision;

/// A large transaction that only reads, until its branches are chosen.
#[derive(Debug)]
pub struct Query(Transaction);

/// Each request is [checked](super::check_txn) and [only reads](super::is_read_only).
impl Store {
    /// Returns the response to a transaction, or `None` if it needs a [`Query`].
    ///
    /// # Errors
    /// When it reads a revision that is not kept or does not exist yet.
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

    /// Begins a query at the present revision, and holds all versions that it can read.
    pub fn query(&mut self, request: TxnRequest) -> (Query, Hold) {
        let hold = self.hold(self.first_read(&request), Reader::Client);
        (Query(Transaction::Deciding(Deciding::without_reads(request, self))), hold)
    }

    /// Continues a query whose versions [are held](Store::is_held), for about `max_work`. At its end, it
    /// returns the response with empty ranges, and the revision at which to read them.
    ///
    /// # Errors
    /// When it reads a revision that is not kept or does not exist yet.
    pub fn query_on(
        &mut self,
        query: &mut Query,
        max_work: usize,
    ) -> Result<Option<(TxnResponse, Revision)>, StoreError> {
        query.0.advance(self, self.work.after(max_work))
    }

    /// Returns the first revision that a transaction can read.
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
