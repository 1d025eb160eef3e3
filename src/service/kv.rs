//! `etcdserverpb.KV`, except for `Range`.
//!
//! Every write of this API is a transaction. Plain puts and deletes are logged as those of `api.KV`,
//! which are smaller.

use prost::Message;

use super::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use super::error::Error;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{self as pb, RequestOp, TxnRequest, TxnResponse};
use crate::store::{
    Effect, Estimate, MAX_TXN_VISITS, Query, StoreError, TxnLimits, check_txn, is_read_only,
};
use crate::types::{Command, Format, MAX_KEY_BYTES, MAX_VALUE_BYTES, Revision, UserId};

/// The most transactions in flight whose cost the store could not tell at their admission.
const UNCERTAIN_TXNS: usize = 64;

pub(super) fn put(request: &pb::PutRequest, cx: &mut Context<'_>) -> Handled<pb::PutResponse> {
    let (header, effect) = cx.commit(|cx| {
        let pb::PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
        let has_options = *lease != 0 || *prev_kv || *ignore_value || *ignore_lease;
        let is_large =
            value.len() > MAX_VALUE_BYTES || key.len() + value.len() > cx.shared.limits.txn.bytes;
        if has_options || !is_storable(key) || is_large {
            return single(Request::RequestPut(request.clone()), cx);
        }
        Ok(Command::Set { key: key.clone(), value: value.clone() })
    })?;
    let prev_kv = match only_response(effect) {
        Some(Response::ResponsePut(response)) => response.prev_kv,
        _ => None,
    };
    Ok(pb::PutResponse { header: Some(header), prev_kv })
}

pub(super) fn delete_range(
    request: &pb::DeleteRangeRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::DeleteRangeResponse> {
    let (header, effect) = cx.commit(|cx| {
        if request.prev_kv || !request.range_end.is_empty() || !is_storable(&request.key) {
            return single(Request::RequestDeleteRange(request.clone()), cx);
        }
        Ok(Command::Delete { key: request.key.clone() })
    })?;
    let deleted = i64::from(effect == Effect::Changed);
    let response = match only_response(effect) {
        Some(Response::ResponseDeleteRange(response)) => response,
        _ => pb::DeleteRangeResponse { deleted, ..pb::DeleteRangeResponse::default() },
    };
    Ok(pb::DeleteRangeResponse { header: Some(header), ..response })
}

pub(super) fn txn(
    request: &TxnRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<TxnRequest, TxnResponse>> {
    if !is_read_only(request) {
        return commit_txn(request, cx).map(Reply::Done);
    }
    check(request, cx.shared.limits.txn)?;
    cx.read(is_serializable(request))?;
    admit(request, false, cx)?;
    let mut query = Query::new(request.clone());
    Ok(match continue_query(&mut query, cx)? {
        Some(response) => Reply::Done(response),
        None => Reply::Stream(Box::new(query)),
    })
}

/// Waits until a transaction is applied.
pub(super) fn commit_txn(request: &TxnRequest, cx: &mut Context<'_>) -> Handled<TxnResponse> {
    let (header, Effect::Txn(response)) = cx.commit(|cx| command(request.clone(), cx))? else {
        // Only a faulty leader reports a transaction as a write of the first format.
        return Err(Error::OutcomeUnknown.into());
    };
    Ok(TxnResponse { header: Some(header), ..*response })
}

pub(super) fn compact(
    request: &pb::CompactionRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::CompactionResponse> {
    let revision = Revision(u64::try_from(request.revision).unwrap_or(0));
    let (header, _) = cx.commit(|cx| {
        if !cx.replica.has_caught_up() {
            cx.read(false)?;
        }
        // Without a user, it would pass as the leader's own compaction, which needs no right.
        let (command, has_users) =
            (Command::Compact(revision), cx.replica.store().format() >= Format::GUARDED);
        Ok(if has_users { command.by(UserId::NOBODY) } else { command })
    })?;
    Ok(pb::CompactionResponse { header: Some(header) })
}

impl Stream<TxnRequest, TxnResponse> for Query {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<TxnResponse>> {
        cx.whole_store()?;
        continue_query(self, cx)?.map(Next::Last).ok_or(Halt::Turn)
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.replica.reader().end_query(self);
    }
}

fn continue_query(query: &mut Query, cx: &mut Context<'_>) -> Handled<Option<TxnResponse>> {
    let end = cx.replica.reader().query_on(query, cx.shared.limits.turn_keys)?;
    Ok(end.map(|(response, at)| TxnResponse { header: Some(cx.header_at(at)), ..response }))
}

/// Returns the command of a transaction with one operation.
fn single(operation: Request, cx: &mut Context<'_>) -> Handled<Command> {
    let success = vec![RequestOp { request: Some(operation) }];
    command(TxnRequest { success, ..TxnRequest::default() }, cx)
}

pub(super) fn command(request: TxnRequest, cx: &mut Context<'_>) -> Handled<Command> {
    check(&request, cx.shared.limits.txn)?;
    if !cx.replica.has_caught_up() {
        // The cost of a transaction depends on the data.
        cx.read(false)?;
    }
    admit(&request, true, cx)?;
    Ok(Command::Txn(Box::new(request)))
}

fn check(request: &TxnRequest, limits: TxnLimits) -> Result<(), Error> {
    check_txn(request, limits)?;
    // This may be more than the client sent: some numbers have several encodings.
    if request.encoded_len() > limits.bytes { Err(Error::RequestTooLarge) } else { Ok(()) }
}

/// Waits until the budgets cover the keys that a transaction may visit, and its response.
fn admit(request: &TxnRequest, is_logged: bool, cx: &mut Context<'_>) -> Handled<()> {
    let (store, limits) = (cx.replica.store(), &cx.shared.limits);
    let estimate = match store.estimate(request, limits.small_txn_keys) {
        Some(estimate) => estimate,
        // Members of that format neither limit a transaction nor pause within it.
        None if store.format() < Format::METERED => {
            cx.turn()?;
            store.estimate(request, MAX_TXN_VISITS).ok_or(StoreError::LargeTxn)?
        }
        None => {
            cx.turn()?;
            store.estimate(request, 4 * limits.turn_keys).unwrap_or(Estimate::MOST)
        }
    };
    let Estimate { mut keys, bytes, has_ranges } = estimate;
    if is_logged && estimate == Estimate::MOST {
        store.check_work(request)?;
    }
    if is_logged && has_ranges && cx.replica.is_store_behind() {
        // The writes before it may fill its ranges.
        keys = keys.max(limits.txn_keys / UNCERTAIN_TXNS);
    }
    cx.reserve(Resource::TxnKeys, keys)?;
    cx.reserve(Resource::ResponseBytes, bytes)
}

/// Returns whether all operations are serializable ranges. etcd answers those without a quorum.
/// Compares alone stay linearizable here.
pub(super) fn is_serializable(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure).peekable();
    operations.peek().is_some()
        && operations.all(|operation| {
            matches!(&operation.request, Some(Request::RequestRange(range)) if range.serializable)
        })
}

fn is_storable(key: &[u8]) -> bool {
    (1..=MAX_KEY_BYTES).contains(&key.len())
}

/// Returns the response of a transaction with one operation.
fn only_response(effect: Effect) -> Option<Response> {
    match effect {
        Effect::Txn(mut response) => response.responses.pop()?.response,
        Effect::Changed | Effect::Unchanged | Effect::Granted(_) => None,
    }
}
