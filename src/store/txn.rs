//! Executes etcd's transactions, once they are decided (`decide`). Execution cannot fail.
//!
//! It may pause between two operations, and within the delete of a range. All writes have the next
//! revision, and the store moves to it after the last one. So readers see all of them or none.

use std::vec;

use bytes::Bytes;

use super::decide::Decision;
use super::range::upper_bound;
use super::{Store, StoreError, Version, messages};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse,
};
use crate::types::Revision;

/// The most keys that one step of a delete visits.
pub(super) const DELETE_KEYS: u64 = 256;

/// A transaction that is being executed.
#[derive(Debug)]
pub(super) struct Execution {
    /// The revision that its reads see: that of its writes, after the first one.
    revision: Revision,
    /// False if no client waits for the response on this member. Reads are then skipped.
    responds: bool,
    branch: Branch,
    /// The branches that contain `branch`, outermost first.
    outer: Vec<Branch>,
    /// The rest of a range to delete, and the response so far.
    deleting: Option<(DeleteRangeRequest, DeleteRangeResponse)>,
}

/// The remaining operations of a transaction or of one in it, and the response so far.
#[derive(Debug)]
struct Branch {
    operations: vec::IntoIter<RequestOp>,
    inner: vec::IntoIter<Decision>,
    response: TxnResponse,
}

impl Branch {
    fn new(request: TxnRequest, Decision { succeeded, inner }: Decision) -> Branch {
        let operations = if succeeded { request.success } else { request.failure };
        // As in etcd, the header of an inner transaction has no revision.
        let response =
            TxnResponse { header: header(Revision(0)), succeeded, responses: Vec::new() };
        Branch { operations: operations.into_iter(), inner: inner.into_iter(), response }
    }
}

/// Returns whether a transaction only reads, whatever the result of its compares.
#[must_use]
pub fn is_read_only(request: &TxnRequest) -> bool {
    let is_read =
        |operation: &RequestOp| matches!(operation.request, Some(Request::RequestRange(_)));
    request.success.iter().chain(&request.failure).all(is_read)
}

/// Returns whether a transaction may put a value.
#[must_use]
pub fn has_puts(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(txn)) => has_puts(txn),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
    })
}

/// Returns the key of an operation that is a put.
pub(super) fn put_key(operation: &RequestOp) -> Option<&[u8]> {
    let Some(Request::RequestPut(put)) = &operation.request else { return None };
    Some(&put.key)
}

impl Store {
    /// Executes a [checked](super::check_txn) transaction that only reads.
    ///
    /// # Errors
    /// When an operation cannot be executed.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, StoreError> {
        let decision = self.decide(request).0?;
        let mut execution = self.execution(request.clone(), decision, true);
        Ok(self.execute(&mut execution, u64::MAX).expect("the work is not limited"))
    }

    pub(super) fn execution(
        &self,
        request: TxnRequest,
        decision: Decision,
        responds: bool,
    ) -> Execution {
        let branch = Branch::new(request, decision);
        Execution { revision: self.revision, responds, branch, outer: Vec::new(), deleting: None }
    }

    /// Continues a transaction until the store's work reaches `until`. Returns the response at
    /// its end.
    pub(super) fn execute(&mut self, execution: &mut Execution, until: u64) -> Option<TxnResponse> {
        while self.work < until {
            let response = if execution.deleting.is_some() {
                self.continue_delete(execution, DELETE_KEYS.min(until - self.work) as usize)
            } else if let Some(RequestOp { request }) = execution.branch.operations.next() {
                request.and_then(|request| self.begin_operation(execution, request))
            } else if let Some(outer) = execution.outer.pop() {
                Some(Response::ResponseTxn(
                    std::mem::replace(&mut execution.branch, outer).response,
                ))
            } else {
                self.revision = execution.revision;
                return Some(std::mem::take(&mut execution.branch.response));
            };
            if execution.responds && response.is_some() {
                execution.branch.response.responses.push(ResponseOp { response });
            }
        }
        None
    }

    /// Begins an operation. Returns its response if it takes one step.
    fn begin_operation(&mut self, execution: &mut Execution, request: Request) -> Option<Response> {
        let Execution { revision, responds, branch, outer, deleting } = execution;
        match request {
            Request::RequestRange(range) => {
                return responds.then(|| Response::ResponseRange(self.range(range, *revision)));
            }
            Request::RequestPut(put) => {
                *revision = self.next_revision();
                return Some(Response::ResponsePut(self.execute_put(&put, *revision, *responds)));
            }
            Request::RequestDeleteRange(delete) => {
                if !delete.range_end.is_empty() {
                    self.older.reserve(self.count(&delete.key, upper_bound(&delete.range_end)));
                }
                *deleting = Some((delete, DeleteRangeResponse::default()))
            }
            Request::RequestTxn(txn) => {
                let decision = branch.inner.next().expect("each transaction is decided");
                outer.push(std::mem::replace(branch, Branch::new(txn, decision)));
            }
        }
        None
    }

    fn execute_put(&mut self, request: &PutRequest, at: Revision, responds: bool) -> PutResponse {
        let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
        let previous = self.get(key).cloned();
        let kept = previous.as_ref().map(Version::item);
        let value = match kept.filter(|_| *ignore_value) {
            Some(kept) => kept.value.unwrap_or_default(),
            None => value,
        };
        let lease = kept.filter(|_| *ignore_lease).map_or(*lease, |kept| kept.lease);
        self.put(key, value, lease, at);
        let previous = previous.filter(|_| *prev_kv && responds);
        PutResponse { header: header(at), prev_kv: messages(previous.as_slice(), true).pop() }
    }

    /// Deletes up to `max_keys` further keys of a range. Returns the response after the last one.
    fn continue_delete(&mut self, execution: &mut Execution, max_keys: usize) -> Option<Response> {
        let (mut request, mut response) = execution.deleting.take()?;
        let at = self.next_revision();
        let mut found: Vec<Version> = match &request.range_end[..] {
            [] => self.newest.get(&request.key).into_iter().cloned().collect(),
            end => self
                .order
                .range_at(&request.key, upper_bound(end), at)
                .take(max_keys + 1)
                .cloned()
                .collect(),
        };
        let next = if found.len() > max_keys { found.pop() } else { None };
        self.work += 1 + found.extract_if(.., |version| version.is_deleted()).count() as u64;
        if !found.is_empty() {
            execution.revision = at;
        }
        response.deleted += found.len() as i64;
        if request.prev_kv && execution.responds {
            response.prev_kvs.extend(messages(&found, true));
        }
        self.delete_all(found, at);
        let Some(next) = next else {
            response.header = header(execution.revision);
            return Some(Response::ResponseDeleteRange(response));
        };
        request.key = Bytes::copy_from_slice(next.key());
        execution.deleting = Some((request, response));
        None
    }
}

fn header(revision: Revision) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: revision.0.cast_signed(), ..ResponseHeader::default() })
}
