//! Serves transactions whose responses have too many keys to collect in one step.
//!
//! The store collects the response of an ordinary transaction all at once, so it limits the number
//! of returned keys. This module runs a larger transaction without collecting its keys. It then
//! reads them at one fixed revision, a slice at a time, and sends the response in pieces called
//! *chunks*. Only the limits of a plain range apply to such a response.
//!
//! - [`LargeQuery`] serves a read-only transaction. The store evaluates the compares and chooses
//!   the branches. The ranges are then read at the same revision.
//! - [`LargeDelete`] serves a transaction whose deletes have `prev_kv`. Apply has rejected it as
//!   too large, without effect. It is proposed again without `prev_kv`, and the deleted keys are
//!   then read at the revision before it.
//!
//! Both take a *hold*, which keeps their revision readable despite compactions. The store may
//! cancel a hold for lack of memory. Both describe their response in an *outline*, which lists the
//! encoded fields and the ranges that are still to be read (`chunked_response.rs`).
//!
//! Without `prev_kv`, apply does not check the permission to read. That is safe because `guard.rs`
//! checks the client's original request before each run of the call, and so before the proposal and
//! before each chunk.

use prost::Message;

use super::chunked_response::{ChunkedResponse, OutlineItem, RangeKeys, max_memory_bytes};
use super::txn_admission;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, ResponseOp, TxnRequest, TxnResponse,
};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerResult, StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::service::response::{KVS, MessageChunk};
use crate::store::{
    CommandEffect, ReadOnlyTxn, ReaderKind, RevisionHold, StoreError, TxnCost, TxnDeletes,
    deletes_own_put,
};
use crate::types::Revision;

/// The protobuf field number of `responses` in a `TxnResponse`.
const RESPONSES: u8 = 3;
/// The field numbers of the kinds of result in a `ResponseOp`.
const RESPONSE_RANGE: u8 = 1;
const RESPONSE_DELETE_RANGE: u8 = 3;
const RESPONSE_TXN: u8 = 4;
/// The field number of `prev_kvs` in a `DeleteRangeResponse`.
const PREV_KVS: u8 = 3;

/// Serves a large read-only transaction. If the store frees its versions before the first chunk is
/// sent, it starts over at the current revision.
pub(super) struct LargeQuery {
    request: TxnRequest,
    query: ReadOnlyTxn,
    hold: RevisionHold,
    /// The chunked response. `None` until the compares are evaluated and the branches chosen.
    chunked: Option<ChunkedResponse>,
}

impl LargeQuery {
    pub(super) fn new(request: TxnRequest, cx: &mut HandlerContext<'_>) -> LargeQuery {
        let (query, hold) = cx.replica.reader().begin_query(request.clone());
        LargeQuery { request, query, hold, chunked: None }
    }
}

impl CallStream<TxnRequest, MessageChunk<TxnResponse>> for LargeQuery {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<MessageChunk<TxnResponse>>> {
        let keys_per_slice = cx.shared.limits.keys_per_slice;
        if !cx.replica.store().is_held(&self.hold) {
            // The store has freed the revision that the transaction was reading, for example for
            // lack of memory. Start over at the current revision, unless a part of the response was
            // already sent.
            if self.chunked.as_ref().is_some_and(ChunkedResponse::is_sending) {
                return Err(Error::ReadEnded.into());
            }
            // First free the keys that the abandoned attempt has collected. `free_some` frees one
            // slice per run, so that it does not block the thread, and returns true once none are
            // left.
            if self.free_some(keys_per_slice, cx) {
                cx.wait_until_caught_up()?;
                *self = LargeQuery::new(std::mem::take(&mut self.request), cx);
            }
        } else if let Some(chunked) = &mut self.chunked {
            return chunked.next(cx);
        } else if let Some((response, at)) =
            cx.replica.reader().advance_query(&mut self.query, keys_per_slice)?
        {
            let mut outline =
                OutlineBuilder { has_unread_ranges: true, ..OutlineBuilder::default() };
            let header = Some(cx.header_at(at));
            outline.add_txn(&self.request, TxnResponse { header, ..response });
            self.chunked = Some(ChunkedResponse::new(outline.items, at));
        }
        Err(Suspend::Yield)
    }

    fn free_some(&mut self, max_items: usize, _: &mut HandlerContext<'_>) -> bool {
        self.chunked.as_mut().is_none_or(|chunked| chunked.free_some(max_items))
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        cx.replica.reader().release(&self.hold);
    }
}

/// Serves a transaction whose deletes have `prev_kv`, and cover too many keys to collect them while
/// its log entry is applied. It is committed without `prev_kv`, and the deleted keys are then read
/// at the previous revision.
pub(super) struct LargeDelete {
    request: TxnRequest,
    /// The transaction that is logged: `request` without `prev_kv` in its deletes.
    logged: TxnRequest,
    /// True if the call is a `DeleteRange` and not a `Txn`, so that its response is a
    /// `DeleteRangeResponse`.
    is_delete_range: bool,
    /// Pins the revision before the delete, so that the deleted keys can still be read for
    /// `prev_kvs`. It is pinned before the proposal, because a compaction may be applied together
    /// with the delete.
    hold: Option<RevisionHold>,
    chunked: ChunkedResponse,
}

impl LargeDelete {
    /// Prepares to retry a transaction that failed with [`StoreError::LargeTxn`] because it returns
    /// too many keys. The retry omits `prev_kv`, and reads the deleted keys afterwards. Fails if no
    /// delete has `prev_kv`, or if the transaction deletes a key that it has put.
    pub(super) fn new(
        request: TxnRequest,
        is_delete_range: bool,
        cx: &HandlerContext<'_>,
    ) -> HandlerResult<LargeDelete> {
        let mut logged = request.clone();
        // The deleted keys are read at the revision before the transaction. That would miss a value
        // that the transaction itself puts and then deletes.
        if !clear_prev_kv(&mut logged) || deletes_own_put(&request) {
            return Err(StoreError::LargeTxn.into());
        }
        // A call in a pipeline (a stream that carries many calls) cannot have such a large
        // response. Fail now, or the client would get that error only after the keys were deleted.
        if cx.state.is_pipelined {
            return Err(Error::RangeTooLarge(cx.shared.limits.txn.message_bytes()).into());
        }
        Ok(LargeDelete {
            request,
            logged,
            is_delete_range,
            hold: None,
            chunked: ChunkedResponse::default(),
        })
    }

    /// Commits the transaction with `prev_kv` cleared, so that applying it collects no keys. Then
    /// sets up `chunked`, which reads the deleted keys at the previous revision and sends them as
    /// `prev_kvs`.
    fn commit(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
        let (header, effect) = cx.commit(|cx| {
            // An earlier attempt may still keep old versions from being freed. Release them, so
            // that the call keeps no memory in use while it waits for a budget.
            if let Some(hold) = self.hold.take() {
                cx.replica.reader().release(&hold);
            }
            let command = txn_admission::command(self.logged.clone(), cx)?;
            cx.reserve(BudgetKind::ResponseBytes, max_memory_bytes(cx).max(TxnCost::MAX.bytes))?;
            let mut store = cx.replica.reader();
            self.hold = Some(store.hold(store.revision(), ReaderKind::Delete));
            Ok(command)
        })?;
        let CommandEffect::Txn(mut response) = effect else {
            return Err(Error::OutcomeUnknown.into());
        };

        let at = Revision(header.revision.cast_unsigned());
        let header = Some(header);
        cx.state.executed_at = Some(at);
        cx.release(BudgetKind::TxnKeys);
        if let Some(hold) = &self.hold {
            // The store cancels a hold that retains too much history, and the deleted keys are now
            // history. Do not count them against this hold, or the next compaction could cancel it
            // before they are sent.
            cx.replica.reader().exempt_history(hold, at);
        }

        let mut outline = OutlineBuilder::default();
        if self.is_delete_range
            && let Some(Request::RequestDeleteRange(delete)) = &self.request.success[0].request
            && let Some(Response::ResponseDeleteRange(deleted)) =
                response.responses.pop().and_then(|result| result.response)
        {
            outline.add_delete(delete, &DeleteRangeResponse { header, ..deleted });
        } else {
            outline.add_txn(&self.request, TxnResponse { header, ..*response });
        }
        self.chunked = ChunkedResponse::new(outline.items, at.prev());
        Ok(())
    }
}

impl<Q, M> CallStream<Q, MessageChunk<M>> for LargeDelete {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<MessageChunk<M>>> {
        let Some(at) = cx.state.executed_at else {
            self.commit(cx)?;
            // Yield before sending the deleted keys, so that the caller's permission to read them
            // is checked again. It may have been revoked during the commit, and a call that resumes
            // with a commit's result skips that check.
            return Err(Suspend::Yield);
        };
        let store = cx.replica.store();
        if !self.hold.as_ref().is_some_and(|hold| store.is_held(hold)) {
            return Err(Error::ReadEnded.into());
        }
        // A follower whose log is full delegates a delete to the leader, and gets the result before
        // it has applied the delete itself (`replica/requests/delegate.rs`). The deleted keys are
        // read from the local store, so sleep briefly and check again. `sleep_or_fail` returns the
        // error instead once the call has no time left.
        if store.revision() < at {
            return Err(cx.sleep_or_fail(Error::NotCaughtUp));
        }
        self.chunked.next(cx)
    }

    fn free_some(&mut self, max_items: usize, _: &mut HandlerContext<'_>) -> bool {
        self.chunked.free_some(max_items)
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        if let Some(hold) = &self.hold {
            cx.replica.reader().release(hold);
        }
    }
}

/// Clears `prev_kv` in all deletes, including nested ones. Returns whether any delete had it set.
fn clear_prev_kv(request: &mut TxnRequest) -> bool {
    let mut had_any = false;
    for operation in request.success.iter_mut().chain(&mut request.failure) {
        had_any |= match &mut operation.request {
            Some(Request::RequestDeleteRange(delete)) => std::mem::take(&mut delete.prev_kv),
            Some(Request::RequestTxn(inner)) => clear_prev_kv(inner),
            _ => false,
        };
    }
    had_any
}

/// Describes a large transaction response as a list of parts that `ChunkedResponse` sends. Small
/// fields are encoded at once. For the keys of a range or of `prev_kvs`, the list has only the
/// request, which is read later.
#[derive(Default)]
struct OutlineBuilder {
    /// True if the store has evaluated the transaction without reading its ranges, as for a large
    /// read-only one. Their empty results are then replaced by requests to read the keys later.
    has_unread_ranges: bool,
    items: Vec<OutlineItem>,
    /// The deletes that were added so far. A key that two of them cover is returned only by the
    /// first.
    deleted: TxnDeletes,
}

impl OutlineBuilder {
    fn add_txn(&mut self, request: &TxnRequest, mut response: TxnResponse) {
        let operations = if response.succeeded { &request.success } else { &request.failure };
        let results = std::mem::take(&mut response.responses);
        self.items.push(OutlineItem::Fields(response.encode_to_vec()));
        for (operation, result) in operations.iter().zip(results) {
            self.nest(RESPONSES, |outline| outline.add_result(operation.request.as_ref(), result));
        }
    }

    fn add_result(&mut self, operation: Option<&Request>, result: ResponseOp) {
        match (operation, result.response) {
            (Some(Request::RequestRange(range)), _) if self.has_unread_ranges => {
                let keys = OutlineItem::Keys(RangeKeys { tag: KVS, request: range.clone() });
                self.nest(RESPONSE_RANGE, |outline| outline.items.push(keys));
            }
            (
                Some(Request::RequestDeleteRange(delete)),
                Some(Response::ResponseDeleteRange(done)),
            ) => {
                self.nest(RESPONSE_DELETE_RANGE, |outline| outline.add_delete(delete, &done));
            }
            (Some(Request::RequestTxn(inner)), Some(Response::ResponseTxn(done))) => {
                self.nest(RESPONSE_TXN, |outline| outline.add_txn(inner, done));
            }
            (_, response) => {
                self.items.push(OutlineItem::Fields(ResponseOp { response }.encode_to_vec()))
            }
        }
    }

    fn add_delete(&mut self, request: &DeleteRangeRequest, response: &DeleteRangeResponse) {
        self.items.push(OutlineItem::Fields(response.encode_to_vec()));
        let ranges = self.deleted.add(request).into_iter();
        // `prev_kvs` is filled by reading the deleted range at the revision before the response's.
        // Skip that if nothing was deleted: the transaction may then have created no revision, and
        // the read would find keys that an earlier write has deleted.
        if request.prev_kv && response.deleted > 0 {
            self.items.extend(
                ranges.map(|request| OutlineItem::Keys(RangeKeys { tag: PREV_KVS, request })),
            );
        }
    }

    /// Adds a nested message with the field number `tag`, whose content `add` supplies.
    fn nest(&mut self, tag: u8, add: impl FnOnce(&mut OutlineBuilder)) {
        self.items.push(OutlineItem::Open(tag));
        add(self);
        self.items.push(OutlineItem::Close);
    }
}
