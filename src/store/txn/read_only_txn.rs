//! Runs read-only transactions without going through the log. Each sees a single revision while
//! writes continue.
//!
//! A small transaction runs in one step. For a large one, the store only chooses the branches, and
//! the caller reads their ranges as ordinary range requests. That delays no write, so the limits on
//! logged transactions do not apply. Meanwhile a *hold* keeps the store from freeing the old
//! versions that the transaction may read.
//!
//! `max_work` limits the effort of one call, in units of one visited key.

use super::RunningTxn;
use super::planner::TxnPlanner;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::store::{ReaderKind, RevisionHold, Store, StoreError, TxnResponseMode};
use crate::types::Revision;

/// A large read-only transaction whose compares are being evaluated.
#[derive(Debug)]
pub struct ReadOnlyTxn(RunningTxn);

/// The requests passed to these methods must be [validated](crate::store::check_txn) and
/// [read-only](crate::store::is_read_only).
impl Store {
    /// Runs a read-only transaction within `max_work`, and returns its response. Returns `None` if
    /// it is too large, and must run incrementally as a [`ReadOnlyTxn`].
    ///
    /// # Errors
    /// When the transaction reads a compacted or a future revision.
    pub fn try_query(
        &mut self,
        request: TxnRequest,
        max_work: usize,
    ) -> Result<Option<TxnResponse>, StoreError> {
        match RunningTxn::new(request, TxnResponseMode::Build, self)
            .advance(self, self.work.after(max_work))
        {
            Err(StoreError::LargeTxn) => Ok(None),
            result => Ok(result?.map(|(response, _)| response)),
        }
    }

    /// Begins a large read-only transaction at the current revision. The returned hold keeps all
    /// versions that it may read from being freed.
    pub fn begin_query(&mut self, request: TxnRequest) -> (ReadOnlyTxn, RevisionHold) {
        let hold = self.hold(self.oldest_read_revision(&request), ReaderKind::Client);
        (ReadOnlyTxn(RunningTxn::Planning(TxnPlanner::without_reads(request, self))), hold)
    }

    /// Continues a read-only transaction for about `max_work`. The hold from
    /// [`begin_query`](Store::begin_query) must still be [in effect](Store::is_held). Returns
    /// `None` until the branches are chosen. Then returns the response with empty ranges, and the
    /// revision at which the caller must read those ranges.
    ///
    /// # Errors
    /// When the transaction reads a compacted or a future revision.
    pub fn advance_query(
        &mut self,
        query: &mut ReadOnlyTxn,
        max_work: usize,
    ) -> Result<Option<(TxnResponse, Revision)>, StoreError> {
        query.0.advance(self, self.work.after(max_work))
    }

    /// Returns the oldest uncompacted revision that a transaction may read.
    fn oldest_read_revision(&self, request: &TxnRequest) -> Revision {
        let operations = request.success.iter().chain(&request.failure);
        let named = operations.filter_map(|operation| match operation.request.as_ref()? {
            Request::RequestRange(range) if range.revision > 0 => {
                Some(Revision(range.revision.cast_unsigned()))
            }
            Request::RequestTxn(inner) => Some(self.oldest_read_revision(inner)),
            _ => None,
        });
        named
            .filter(|revision| *revision >= self.retention.compacted)
            .fold(self.revision, Revision::min)
    }
}
