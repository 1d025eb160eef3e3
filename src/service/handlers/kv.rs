//! Handles `etcdserverpb.KV`, except for `Range`, and `mokv.v1.KV/Txn`, which extends its `Txn`.
//!
//! Every write of this API is logically a transaction. A *plain* put or delete, which has one key
//! and no options, goes into the Raft log as a smaller command, the same as in mökv's own API
//! `api.KV`.
//!
//! A handler that calls `cx.commit` runs twice: the first run proposes the command, and the second
//! gets its *effect*, the result of applying it. A *budget* is a limited resource that calls wait
//! for, such as memory for responses. A *time slice* is a bounded run of one call. Transactions
//! that return too many keys for one response from apply continue in `large_txn.rs`.

use super::chunked_response::max_memory_bytes;
use super::large_txn::{LargeDelete, LargeQuery};
use super::txn_admission::{admit, check, command, estimate, require_format_for};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{self as pb, RequestOp, ResponseHeader, TxnRequest, TxnResponse};
use crate::service::context::{
    BudgetKind, CallWrite, HandlerContext, HandlerReply, HandlerResult, ReadConsistency, Suspend,
};
use crate::service::error::Error;
use crate::service::response::MessageChunk;
use crate::store::{CommandEffect, StoreError, TxnLimits, is_read_only};
use crate::types::{Command, MAX_KEY_BYTES, MAX_VALUE_BYTES, Revision, UserId};

pub(crate) fn put(
    request: &pb::PutRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::PutResponse> {
    let (header, effect) = cx.commit(|cx| match plain_put(request, cx.shared.limits.txn) {
        Some(command) => Ok(command),
        None => command(single_op_txn(Request::RequestPut(request.clone())), cx),
    })?;
    Ok(put_response(header, effect))
}

/// Returns the short command for a valid put without options, or `None` if the put needs a
/// transaction.
pub(crate) fn plain_put(request: &pb::PutRequest, limits: TxnLimits) -> Option<Command> {
    // The other fields are extensions, which `Method::decode` has rejected.
    let pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease, .. } = request;
    let has_options = *lease != 0 || *prev_kv || *ignore_value || *ignore_lease;
    let is_large = value.len() > MAX_VALUE_BYTES || key.len() + value.len() > limits.bytes;

    let is_plain = !has_options && is_storable(key) && !is_large;
    is_plain.then(|| Command::Set { key: key.clone(), value: value.clone() })
}

/// Returns the command for a valid put whose only options concern its lease. Such a put reads no
/// value, so it need not reserve memory before it is proposed.
pub(crate) fn leased_put(request: &pb::PutRequest, limits: TxnLimits) -> Option<Command> {
    if request.prev_kv || request.ignore_value {
        return None;
    }

    let txn = single_op_txn(Request::RequestPut(request.clone()));
    check(&txn, limits).is_ok().then(|| Command::Txn(Box::new(txn)))
}

pub(crate) fn put_response(header: ResponseHeader, effect: CommandEffect) -> pb::PutResponse {
    let prev_kv = match only_response(effect) {
        Some(Response::ResponsePut(response)) => response.prev_kv,
        _ => None,
    };
    pb::PutResponse { header: Some(header), prev_kv }
}

pub(crate) fn delete_range(
    request: &pb::DeleteRangeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::DeleteRangeRequest, MessageChunk<pb::DeleteRangeResponse>>> {
    match commit_delete(request, cx) {
        Err(Suspend::Fail(Error::Store(StoreError::LargeTxn))) => {
            let request = single_op_txn(Request::RequestDeleteRange(request.clone()));
            Ok(HandlerReply::Stream(Box::new(LargeDelete::new(request, true, cx)?)))
        }
        result => Ok(MessageChunk::Whole(result?).into()),
    }
}

/// Waits until a delete is applied.
pub(crate) fn commit_delete(
    request: &pb::DeleteRangeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::DeleteRangeResponse> {
    let (header, effect) = cx.commit(|cx| match plain_delete(request) {
        Some(command) => Ok(command),
        None => command(single_op_txn(Request::RequestDeleteRange(request.clone())), cx),
    })?;
    Ok(delete_response(header, effect))
}

/// Returns the short command for a valid delete of one key without options, or `None` if the
/// delete needs a transaction.
pub(crate) fn plain_delete(request: &pb::DeleteRangeRequest) -> Option<Command> {
    let pb::DeleteRangeRequest { key, range_end, prev_kv } = request;
    let is_plain = !prev_kv && range_end.is_empty() && is_storable(key);
    is_plain.then(|| Command::Delete { key: key.clone() })
}

pub(crate) fn delete_response(
    header: ResponseHeader,
    effect: CommandEffect,
) -> pb::DeleteRangeResponse {
    let deleted = i64::from(effect == CommandEffect::Changed);
    let response = match only_response(effect) {
        Some(Response::ResponseDeleteRange(response)) => response,
        _ => pb::DeleteRangeResponse { deleted, ..pb::DeleteRangeResponse::default() },
    };
    pb::DeleteRangeResponse { header: Some(header), ..response }
}

pub(crate) fn txn(
    request: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<TxnRequest, MessageChunk<TxnResponse>>> {
    if is_read_only(request) {
        return query(request, cx);
    }
    match commit_request(request, cx) {
        Err(Suspend::Fail(Error::Store(StoreError::LargeTxn))) => {
            Ok(HandlerReply::Stream(Box::new(LargeDelete::new(request.clone(), false, cx)?)))
        }
        result => Ok(MessageChunk::Whole(result?).into()),
    }
}

/// Serves a read-only transaction from the store, without writing to the log.
fn query(
    request: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<TxnRequest, MessageChunk<TxnResponse>>> {
    let limits = &cx.shared.limits;
    check(request, limits.txn)?;
    cx.wait_until_readable(ReadConsistency::stale_if(is_serializable(request)))?;
    require_format_for(request, cx)?;

    let estimate = estimate(request, 4 * limits.keys_per_slice, cx)?;
    cx.reserve(
        BudgetKind::ResponseBytes,
        estimate.map_or_else(|| max_memory_bytes(cx), |cost| cost.bytes),
    )?;

    // Execute a read-only transaction in one go if it fits the work that a call may do before
    // others run (`keys_per_slice`). Each key counts twice: once for finding it, and once for
    // copying it.
    if estimate.is_some_and(|estimate| 2 * estimate.keys <= limits.keys_per_slice)
        && let Some(response) =
            cx.replica.reader().try_query(request.clone(), limits.keys_per_slice)?
    {
        let header = Some(cx.header_at(cx.replica.store().revision()));
        return Ok(MessageChunk::Whole(TxnResponse { header, ..response }).into());
    }

    Ok(HandlerReply::Stream(Box::new(LargeQuery::new(request.clone(), cx))))
}

/// Commits the transaction that is the call's request, and waits until it is applied. If the
/// transport has already encoded the transaction for the log, uses that encoding.
pub(super) fn commit_request(
    request: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<TxnResponse> {
    if cx.state.is_txn_encoded && cx.state.applied.is_none() {
        admit(request, cx)?;
        return Err(Suspend::WaitForCommit(CallWrite::EncodedTxn(cx.state.caller.user?)));
    }
    commit_txn(request, cx)
}

/// Waits until a transaction is applied.
pub(crate) fn commit_txn(
    request: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<TxnResponse> {
    let (header, effect) = cx.commit(|cx| command(request.clone(), cx))?;
    Ok(txn_response(header, effect)?)
}

pub(crate) fn txn_response(
    header: ResponseHeader,
    effect: CommandEffect,
) -> Result<TxnResponse, Error> {
    // Applying a transaction always gives `CommandEffect::Txn`. But a member with a full disk gets
    // the result from the leader instead, and a faulty leader could send it in an old format that
    // lacks the response. The outcome is then unknown.
    let CommandEffect::Txn(response) = effect else { return Err(Error::OutcomeUnknown) };
    Ok(TxnResponse { header: Some(header), ..*response })
}

pub(crate) fn compact(
    request: &pb::CompactionRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::CompactionResponse> {
    let revision = Revision(u64::try_from(request.revision).unwrap_or(0));
    let (header, _) = cx.commit(|cx| {
        if !cx.replica.has_caught_up() {
            cx.wait_until_readable(ReadConsistency::Linearizable)?;
        }
        // Always attach a user, even the placeholder `NOBODY`, which `commit` replaces by the
        // caller if there is one. A command without a user counts as the leader's automatic
        // compaction, and would skip the permission check.
        Ok(Command::Compact(revision).with_user(UserId::NOBODY))
    })?;
    Ok(pb::CompactionResponse { header: Some(header) })
}

/// Returns a transaction with one operation.
fn single_op_txn(operation: Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(operation) }], ..TxnRequest::default() }
}

/// Returns whether all operations of a transaction are serializable ranges, which etcd serves
/// without a quorum. In mökv, a transaction that has only compares stays linearizable.
pub(crate) fn is_serializable(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure).peekable();
    operations.peek().is_some()
        && operations.all(|operation| {
            matches!(&operation.request, Some(Request::RequestRange(range)) if range.serializable)
        })
}

/// Returns whether a transaction at most reads keys and renews their leases, in all its branches.
/// Like any renewal, it is then safe to repeat, and has no line in the audit log.
pub(crate) fn changes_no_key(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_) | Request::RequestRenew(_)) => true,
        Some(Request::RequestTxn(txn)) => changes_no_key(txn),
        Some(Request::RequestPut(_) | Request::RequestAdd(_) | Request::RequestDeleteRange(_))
        | None => false,
    })
}

/// Returns the put of a transaction that has no other operation, in either branch.
pub(crate) fn only_put(request: &TxnRequest) -> Option<&pb::PutRequest> {
    let (([only], []) | ([], [only])) = (&request.success[..], &request.failure[..]) else {
        return None;
    };
    if let Some(Request::RequestPut(put)) = &only.request { Some(put) } else { None }
}

fn is_storable(key: &[u8]) -> bool {
    (1..=MAX_KEY_BYTES).contains(&key.len())
}

/// Returns the response of a transaction with one operation.
fn only_response(effect: CommandEffect) -> Option<Response> {
    match effect {
        CommandEffect::Txn(mut response) => response.responses.pop()?.response,
        CommandEffect::Changed | CommandEffect::Unchanged | CommandEffect::Granted(_) => None,
    }
}
