//! Executes etcd transactions after they have been planned (`planner.rs`). Planning has checked
//! everything, so execution cannot fail.
//!
//! Execution counts its effort on the store's *work meter*. When the meter reaches the caller's
//! `pause_at`, execution *pauses* and is resumed later. It may pause between two operations, and
//! within an operation on a range. All writes get the next revision, and the store advances to that
//! revision only after the last write. Readers therefore see all of the writes or none.

pub(super) mod compare;
pub(super) mod cost_estimate;
pub(super) mod numbers;
pub(super) mod planner;
mod puts;
pub(super) mod read_only_txn;
pub(super) mod validate;
pub(super) mod write_growth;

use std::collections::VecDeque;

use bytes::Bytes;

use super::read::range::{RangeCounting, RangeRead, upper_bound};
use super::work_meter::VISIT_BYTES;
use super::{KeyValueContent, Store, StoreError, Version, messages};
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::proto::mokv::v1::{AddRequest, RenewRequest};
use crate::proto::mvccpb::KeyValue;
use crate::types::Revision;
use planner::TxnPlanner;

/// The maximum number of keys that one step of a delete visits.
pub(super) const DELETE_STEP_KEYS: usize = 256;
/// The encoded size of the results that one step adds to a response.
const RESPONSE_STEP_BYTES: usize = 8 << 10;

/// Selects whether this member builds the response of a transaction that it applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnResponseMode {
    /// The caller needs the response.
    Build,
    /// No client waits for the response on this member.
    Skip,
}

/// A transaction in progress. It is first planned and then executed, and can pause in both phases.
#[derive(Debug)]
pub(super) enum RunningTxn {
    Planning(TxnPlanner),
    Executing(TxnExecution),
}

/// A transaction that is being executed.
#[derive(Debug)]
pub(super) struct TxnExecution {
    /// The revision at which reads see the store. After the first write it is the revision of the
    /// writes, so that later reads see them.
    revision: Revision,
    /// False if no client waits for the response on this member. The writes are then applied
    /// without building a response.
    responds: bool,
    plan: VecDeque<TxnStep>,
    /// The partial response of the innermost transaction that is being executed.
    response: Option<TxnResponse>,
    /// The partial responses of the enclosing transactions, outermost first.
    outer: Vec<TxnResponse>,
}

/// One step in the plan of a transaction. An operation that is not finished pushes its continuation
/// to the front of the plan.
#[derive(Debug)]
pub(super) enum TxnStep {
    /// Starts the response of the transaction, or of a nested one.
    Begin {
        succeeded: bool,
    },
    /// Ends the innermost transaction, and adds its response to that of the enclosing one.
    End,
    Put(PutRequest),
    /// An add, and the sum that planning has computed for it.
    Add(AddRequest, i64),
    Renew(RenewRequest),
    Delete(DeleteRangeRequest),
    /// Continues a range delete: the remaining range, and the partial response.
    Deleting(DeleteRangeRequest, Box<DeleteRangeResponse>),
    Range(RangeRequest),
    /// Adds an empty response for a range that the caller reads itself.
    OmittedRange,
    /// Continues a range read.
    Reading(Box<RangeRead>),
    /// Converts the results of a completed read to messages, and appends them to those converted so
    /// far.
    Respond(Box<RangeRead>, Vec<KeyValue>),
}

/// Returns whether a transaction only reads, regardless of the result of its compares.
#[must_use]
pub fn is_read_only(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(txn)) => is_read_only(txn),
        Some(
            Request::RequestPut(_)
            | Request::RequestAdd(_)
            | Request::RequestRenew(_)
            | Request::RequestDeleteRange(_),
        )
        | None => false,
    })
}

/// Returns whether a transaction may put a value.
#[must_use]
pub fn has_puts(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Request::RequestPut(_) | Request::RequestAdd(_)) => true,
        Some(Request::RequestTxn(txn)) => has_puts(txn),
        Some(
            Request::RequestRange(_) | Request::RequestRenew(_) | Request::RequestDeleteRange(_),
        )
        | None => false,
    })
}

/// Returns whether a transaction uses anything that etcd's API lacks, and therefore needs
/// [`StoreFormat::EXTENDED_TXNS`](crate::types::StoreFormat::EXTENDED_TXNS).
#[must_use]
pub fn has_extensions(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    request
        .compare
        .iter()
        .any(|compare| matches!(compare.target_union, Some(TargetUnion::Number(_))))
        || operations.any(|operation| match &operation.request {
            Some(Request::RequestAdd(_) | Request::RequestRenew(_)) => true,
            Some(Request::RequestPut(put)) => is_extended_put(put),
            Some(Request::RequestTxn(txn)) => has_extensions(txn),
            Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
        })
}

/// Returns whether a put has an option that etcd's API lacks.
#[must_use]
pub fn is_extended_put(put: &PutRequest) -> bool {
    put.ttl.is_some() || put.remaining_ttl.is_some() || put.version.is_some()
}

/// Returns whether a transaction may compare, read or delete a range of keys.
pub(super) fn has_ranges(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    request.compare.iter().any(|compare| !compare.range_end.is_empty())
        || operations.any(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => !range.range_end.is_empty(),
            Some(Request::RequestDeleteRange(delete)) => !delete.range_end.is_empty(),
            Some(Request::RequestTxn(txn)) => has_ranges(txn),
            Some(Request::RequestPut(_) | Request::RequestAdd(_) | Request::RequestRenew(_))
            | None => false,
        })
}

/// Returns the key of `operation` if it is a put.
pub(super) fn put_key(operation: &RequestOp) -> Option<&[u8]> {
    let Some(Request::RequestPut(put)) = &operation.request else { return None };
    Some(&put.key)
}

impl RunningTxn {
    /// Begins a [validated](super::check_txn) transaction.
    pub(super) fn new(request: TxnRequest, mode: TxnResponseMode, store: &Store) -> RunningTxn {
        RunningTxn::Planning(TxnPlanner::new(request, mode, store))
    }

    /// Continues the transaction until the work meter reaches `pause_at`. Once it is complete,
    /// returns the response and a revision: that of its writes, or the one that it read if it wrote
    /// nothing.
    pub(super) fn advance(
        &mut self,
        store: &mut Store,
        pause_at: u64,
    ) -> Result<Option<(TxnResponse, Revision)>, StoreError> {
        if let RunningTxn::Planning(planner) = self
            && planner.advance(store, pause_at)?
        {
            let revision = planner.revision;
            let responds = planner.responds;
            let plan = std::mem::take(&mut planner.plan);
            let outer = Vec::new();
            *self = RunningTxn::Executing(TxnExecution {
                revision,
                responds,
                plan,
                response: None,
                outer,
            });
        }

        let RunningTxn::Executing(execution) = self else { return Ok(None) };
        Ok(store.execute(execution, pause_at).map(|response| (response, execution.revision)))
    }
}

impl Store {
    /// Runs the steps of the plan until the work meter reaches `pause_at`. Returns the response
    /// after the last step.
    fn execute(&mut self, execution: &mut TxnExecution, pause_at: u64) -> Option<TxnResponse> {
        while let Some(step) = execution.plan.pop_front() {
            let response = self.run_step(step, execution, pause_at);
            if let Some(open) = &mut execution.response
                && execution.responds
                && response.is_some()
            {
                open.responses.push(ResponseOp { response });
            }
            if self.work() >= pause_at && !execution.plan.is_empty() {
                return None;
            }
        }

        debug_assert!(execution.outer.is_empty(), "every nested transaction has ended");
        execution.response.take()
    }

    /// Runs one step. Returns the response of the step's operation if that operation is now
    /// finished.
    fn run_step(
        &mut self,
        step: TxnStep,
        execution: &mut TxnExecution,
        pause_at: u64,
    ) -> Option<Response> {
        let TxnExecution { revision, responds, plan, response, outer } = execution;
        match step {
            TxnStep::Begin { succeeded } => {
                // As in etcd, the header of a nested transaction's response has no revision.
                let inner =
                    TxnResponse { header: header(Revision(0)), succeeded, responses: vec![] };
                outer.extend(response.replace(inner));
            }
            TxnStep::End => return response.replace(outer.pop()?).map(Response::ResponseTxn),
            TxnStep::Put(put) => {
                *revision = self.next_revision();
                return Some(Response::ResponsePut(self.execute_put(&put, *revision, *responds)));
            }
            TxnStep::Add(add, sum) => {
                *revision = self.next_revision();
                return Some(Response::ResponseAdd(self.execute_add(&add, sum, *revision)));
            }
            TxnStep::Renew(renew) => {
                return Some(Response::ResponseRenew(self.execute_renew(&renew, *revision)));
            }
            TxnStep::Delete(delete) => {
                self.counts.deletes += 1;
                if !delete.range_end.is_empty() {
                    self.older
                        .reserve(self.count_live(&delete.key, upper_bound(&delete.range_end)));
                }
                return self.continue_delete(
                    delete,
                    DeleteRangeResponse::default(),
                    execution,
                    pause_at,
                );
            }
            TxnStep::Deleting(delete, so_far) => {
                return self.continue_delete(delete, *so_far, execution, pause_at);
            }
            TxnStep::Range(range) => {
                plan.push_front(TxnStep::Reading(Box::new(RangeRead::new(range, *revision))));
            }
            TxnStep::OmittedRange => {
                return Some(Response::ResponseRange(RangeResponse::default()));
            }
            TxnStep::Reading(mut reading) => {
                if self.visit_range(&mut reading, pause_at, usize::MAX, RangeCounting::All) {
                    reading.finish();
                    plan.push_front(TxnStep::Respond(reading, Vec::new()));
                } else {
                    plan.push_front(TxnStep::Reading(reading));
                }
            }
            TxnStep::Respond(reading, kvs) => return self.continue_response(reading, kvs, plan),
        }
        None
    }

    /// Converts the next results of a read to messages. Returns the response after the last one, and
    /// otherwise schedules the continuation.
    fn continue_response(
        &self,
        mut reading: Box<RangeRead>,
        mut kvs: Vec<KeyValue>,
        plan: &mut VecDeque<TxnStep>,
    ) -> Option<Response> {
        let versions = reading.take(RESPONSE_STEP_BYTES);
        let content = KeyValueContent::keys_only_if(reading.request.keys_only);
        self.add_messages(&versions, content, &mut kvs);
        if reading.result_count() == 0 {
            let summary = reading.summary(ResponseHeader::default());
            return Some(Response::ResponseRange(RangeResponse { kvs, ..summary }));
        }
        kvs.reserve(reading.result_count());
        plan.push_front(TxnStep::Respond(reading, kvs));
        None
    }

    /// Appends `versions` to a response. Large values are shared rather than copied here, but still
    /// count as work, because the transport will copy them.
    fn add_messages(
        &self,
        versions: &[Version],
        content: KeyValueContent,
        kvs: &mut Vec<KeyValue>,
    ) {
        let added = messages(versions, content);
        let bytes: usize = added.iter().map(|item| item.key.len() + item.value.len()).sum();
        self.work.charge(added.len().max(bytes / VISIT_BYTES));
        if kvs.is_empty() { *kvs = added } else { kvs.extend(added) }
    }

    /// Deletes the next batch of keys in a range. Returns the response after the last batch, and
    /// otherwise schedules the continuation.
    fn continue_delete(
        &mut self,
        mut request: DeleteRangeRequest,
        mut response: DeleteRangeResponse,
        execution: &mut TxnExecution,
        pause_at: u64,
    ) -> Option<Response> {
        let max_keys = self.work.remaining(pause_at).clamp(1, DELETE_STEP_KEYS);
        let at = self.next_revision();

        // Fetch one key more than the batch. If it exists, the next batch starts there.
        let mut versions: Vec<Version> = match &request.range_end[..] {
            [] => self.newest.get(&request.key).into_iter().cloned().collect(),
            end => self
                .sorted_index()
                .range_at(&request.key, upper_bound(end), at)
                .take(max_keys + 1)
                .cloned()
                .collect(),
        };

        let next = if versions.len() > max_keys { versions.pop() } else { None };
        // Drop the keys that are already deleted from the batch. Visiting them still counts as
        // work.
        self.work.charge(1 + versions.extract_if(.., |version| version.is_deleted()).count());
        if !versions.is_empty() {
            execution.revision = at;
        }

        response.deleted += versions.len() as i64;
        if request.prev_kv && execution.responds {
            self.add_messages(&versions, KeyValueContent::Full, &mut response.prev_kvs);
        }
        self.delete_all(versions, at);

        let Some(next) = next else {
            response.header = header(execution.revision);
            return Some(Response::ResponseDeleteRange(response));
        };
        request.key = Bytes::copy_from_slice(next.key());
        execution.plan.push_front(TxnStep::Deleting(request, Box::new(response)));
        None
    }
}

fn header(revision: Revision) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: revision.0.cast_signed(), ..ResponseHeader::default() })
}
