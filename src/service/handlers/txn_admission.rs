//! Validates a write transaction, and reserves the budgets for its estimated cost before it is
//! proposed. This is called its *admission*.
//!
//! A *budget* is a limited resource that clients share. A transaction needs two: one for the keys
//! that it will visit when it is applied, which bounds the delay of the writes behind it, and one
//! for the memory of its response. Estimating a large transaction needs a *time slice*, which is
//! the call's turn for a bounded amount of work.

use prost::Message;

use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{RequestOp, TxnRequest};
use crate::service::context::{BudgetKind, HandlerContext, HandlerResult, ReadConsistency};
use crate::service::error::Error;
use crate::store::{TxnCost, TxnLimits, check_txn, deletes_own_put, has_extensions, is_read_only};
use crate::types::{Command, StoreFormat};

/// The maximum number of in-flight transactions whose cost could not be estimated reliably. To
/// enforce that, each is charged at least the budget for visited keys divided by this number.
const MAX_UNCERTAIN_TXNS: usize = 64;
/// The maximum size of a write that is encoded before it has reserved any memory. It must be small,
/// because no budget counts that encoded copy.
pub(crate) const MAX_ENCODED_BYTES: usize = 8 << 10;

/// Returns the encoding of a small transaction with writes, if it passes the checks of [`command`].
pub(crate) fn encode(request: &TxnRequest, limits: TxnLimits) -> Option<Vec<u8>> {
    let len_bytes = request.encoded_len();
    if len_bytes > MAX_ENCODED_BYTES || is_read_only(request) || check(request, limits).is_err() {
        return None;
    }

    let mut encoded = Vec::with_capacity(len_bytes);
    request.encode_raw(&mut encoded);
    Some(encoded)
}

/// Returns the command of a transaction, once it is admitted.
pub(super) fn command(request: TxnRequest, cx: &mut HandlerContext<'_>) -> HandlerResult<Command> {
    check(&request, cx.shared.limits.txn)?;
    admit(&request, cx)?;
    Ok(Command::Txn(Box::new(request)))
}

pub(super) fn check(request: &TxnRequest, limits: TxnLimits) -> Result<(), Error> {
    check_txn(request, limits)?;
    // Measure the re-encoded size, which is what gets logged. It can exceed what the client sent,
    // because some numbers have several encodings.
    if request.encoded_len() > limits.bytes { Err(Error::RequestTooLarge) } else { Ok(()) }
}

/// Returns whether a transaction uses only the current versions of single keys, and copies no
/// value. Its cost then hardly depends on the writes before it. So it can be estimated and proposed
/// together with those writes, before they are applied.
pub(crate) fn names_single_keys(request: &TxnRequest) -> bool {
    let is_single = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestRange(range)) => range.range_end.is_empty() && range.revision <= 0,
        Some(Request::RequestPut(put)) => !put.ignore_value,
        Some(Request::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(Request::RequestTxn(txn)) => names_single_keys(txn),
        Some(Request::RequestAdd(_) | Request::RequestRenew(_)) | None => true,
    };
    request.compare.iter().all(|compare| compare.range_end.is_empty())
        && request.success.iter().chain(&request.failure).all(is_single)
}

/// Returns the key that estimating a transaction will probably look up, so that it can be
/// prefetched.
pub(crate) fn likely_key(request: &TxnRequest) -> Option<&[u8]> {
    let read_key = || {
        request.success.iter().find_map(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => Some(&range.key[..]),
            _ => None,
        })
    };
    request.compare.first().map(|compare| &compare.key[..]).or_else(read_key)
}

/// Fails if a transaction needs a later format than the store has. A member of an older release
/// would ignore the fields that it does not know, and reach a different result.
pub(super) fn require_format_for(
    request: &TxnRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<()> {
    let format = cx.replica.store().format();
    if format < StoreFormat::EXTENDED_TXNS && has_extensions(request) {
        cx.require_format(StoreFormat::EXTENDED_TXNS)
    } else if format < StoreFormat::PUT_THEN_DELETE && deletes_own_put(request) {
        cx.require_format(StoreFormat::PUT_THEN_DELETE)
    } else {
        Ok(())
    }
}

/// Estimates the keys that a transaction will visit and the size of its response, so that both can
/// be reserved. Returns `None` if they are near or above the limits for one transaction, or if
/// estimating takes more than `max_work`. For a transaction with many keys, first yields until
/// other queued calls have run.
pub(super) fn estimate(
    request: &TxnRequest,
    max_work: usize,
    cx: &HandlerContext<'_>,
) -> HandlerResult<Option<TxnCost>> {
    let store = cx.replica.store();
    match store.estimate_cost(request, cx.shared.limits.small_txn_keys) {
        None => cx.wait_for_time_slice().map(|()| store.estimate_cost(request, max_work)),
        small => Ok(small),
    }
}

/// Waits until the call holds the budgets for the keys that a write transaction may visit, and for
/// its response. Every transaction of a client passes here on its way to the log, also in a group.
pub(crate) fn admit(request: &TxnRequest, cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
    if !cx.replica.has_caught_up() {
        // The estimate depends on the data, so this member must catch up first.
        cx.wait_until_readable(ReadConsistency::Linearizable)?;
    }
    require_format_for(request, cx)?;

    let store = cx.replica.store();
    let limits = &cx.shared.limits;
    let estimate = estimate(request, 4 * limits.keys_per_slice, cx)?.unwrap_or(TxnCost::MAX);
    let TxnCost { mut keys, bytes, has_ranges } = estimate;
    if estimate == TxnCost::MAX {
        store.check_uncharged_work(request)?;
    }
    if has_ranges && cx.replica.is_store_behind() {
        // Earlier writes that are not applied yet may add many keys to the ranges, so the estimate
        // may be far too low.
        keys = keys.max(limits.txn_keys / MAX_UNCERTAIN_TXNS);
    }
    cx.reserve(BudgetKind::TxnKeys, keys)?;
    cx.reserve(BudgetKind::ResponseBytes, bytes)
}
