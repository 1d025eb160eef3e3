//! Runs a transaction that only reads, outside the log. It sees one revision while writes go on.

use super::txn::Transaction;
use super::{Reader, Store, StoreError};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::Revision;

/// A transaction that only reads. Unless it is continued to its end, [`Store::end_query`] must end it.
#[derive(Debug)]
pub struct Query {
    request: TxnRequest,
    /// While it pauses: its progress, and the pin that keeps its versions.
    paused: Option<(Transaction, u64)>,
}

impl Query {
    /// Creates the query of a [checked](super::check_txn) transaction that [only reads](super::is_read_only).
    #[must_use]
    pub fn new(request: TxnRequest) -> Query {
        Query { request, paused: None }
    }
}

impl Store {
    /// Continues a query for about `max_work`. At its end, it returns the response and the revision that
    /// was read. The query starts over if its versions were freed or a snapshot replaced the store.
    ///
    /// # Errors
    /// When an operation cannot be executed.
    pub fn query_on(
        &mut self,
        query: &mut Query,
        max_work: usize,
    ) -> Result<Option<(TxnResponse, Revision)>, StoreError> {
        let (mut txn, pin) = match query.paused.take() {
            Some((txn, pin)) if self.pins.contains_key(&pin) => (txn, Some(pin)),
            _ => (Transaction::new(query.request.clone(), true, self), None),
        };
        let result = txn.advance(self, self.work.after(max_work));
        if let Ok(None) = result {
            let pin = pin.unwrap_or_else(|| self.pin(self.first_read(query), Reader::Client));
            query.paused = Some((txn, pin));
        } else if let Some(pin) = pin {
            self.unpin(pin);
        }
        result
    }

    /// Ends a query.
    pub fn end_query(&mut self, query: &mut Query) {
        if let Some((_, pin)) = query.paused.take() {
            self.unpin(pin);
        }
    }

    /// Returns the first revision that a query can read.
    fn first_read(&self, Query { request, .. }: &Query) -> Revision {
        let named = request.success.iter().chain(&request.failure).filter_map(|operation| {
            let Some(Request::RequestRange(range)) = &operation.request else { return None };
            (range.revision > 0).then_some(Revision(range.revision.cast_unsigned()))
        });
        named.filter(|revision| *revision >= self.compacted).fold(self.revision, Revision::min)
    }
}
