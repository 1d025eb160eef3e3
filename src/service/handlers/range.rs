//! Handles `etcdserverpb.KV/Range`.
//!
//! A *plain get* reads the current version of one key, and responds at once. Any other range first
//! *collects* references to its keys' versions. A large range does so over many *time slices*
//! (bounded runs, between which other calls run), and is then sent in *chunks*
//! (`chunked_response.rs`). Meanwhile a *hold* keeps the store from freeing its revision.

use super::chunked_response::{COLLECTED_BYTES, ChunkedResponse};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::service::response::{EncodeResponse, MessageChunk, SmallRange};
use crate::store::{RangeRead, ReaderKind, RevisionHold, Version, check_range};

/// A whole `RangeResponse`, or one chunk of a large one.
pub type RangeChunk = MessageChunk<SmallRange>;

pub(crate) fn range(
    request: &RangeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<RangeRequest, RangeChunk>> {
    check_range(request)?;
    cx.wait_until_readable(ReadConsistency::stale_if(request.serializable))?;
    if is_plain_get(request) {
        return get(request, cx).map(HandlerReply::Done);
    }

    cx.wait_for_time_slice()?;
    let limits = &cx.shared.limits;
    let mut reading = cx.replica.store().begin_read(request.clone())?;
    let is_collected = cx.replica.reader().advance_read(&mut reading, limits.keys_per_slice)?;

    let mut bytes = sending_bytes(&reading, cx);
    if !is_collected {
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let max_keys = cx.replica.store().len().min(limit.unwrap_or(usize::MAX));
        bytes += limits.chunk_bytes + max_keys * COLLECTED_BYTES;
    }
    if let Err(wait) = cx.reserve(BudgetKind::ResponseBytes, bytes) {
        // Drop the collected versions, so that the call keeps no memory in use while it waits. The
        // next run reads them again.
        cx.replica.reader().end_read(&mut reading);
        return Err(wait);
    }

    if is_collected && bytes <= limits.chunk_bytes {
        let summary = reading.summary(cx.replica.header());
        let versions = reading.take(usize::MAX);
        return Ok(MessageChunk::Whole(SmallRange::new(
            summary,
            versions.into(),
            request.keys_only,
        ))
        .into());
    }

    let mut large = LargeRange { collecting: Some(reading), sending: None };
    if is_collected {
        large.begin_sending(cx);
    }
    Ok(HandlerReply::Stream(Box::new(large)))
}

/// Returns the memory to reserve for sending the collected versions. Their keys and values are
/// shared with the store, so only one encoded chunk counts.
fn sending_bytes(reading: &RangeRead, cx: &HandlerContext<'_>) -> usize {
    let largest_chunk_bytes = cx.shared.limits.chunk_bytes + cx.shared.limits.txn.bytes;
    reading.max_encoded_bytes().min(reading.result_count() * COLLECTED_BYTES + largest_chunk_bytes)
}

/// Returns whether a request reads the current version of one key, without a filter.
pub(crate) fn is_plain_get(request: &RangeRequest) -> bool {
    // All fields are listed, so that a new field fails to compile until it is considered here.
    // `point_response` handles `keys_only`.
    let RangeRequest {
        key: _,
        serializable: _,
        keys_only: _,
        limit: _,
        sort_order: _,
        sort_target: _,
        ref range_end,
        count_only,
        revision,
        min_mod_revision: min_mod,
        max_mod_revision: max_mod,
        min_create_revision: min_create,
        max_create_revision: max_create,
    } = *request;
    let revisions = [revision, min_mod, max_mod, min_create, max_create];
    range_end.is_empty() && !count_only && revisions == [0; 5]
}

fn get(request: &RangeRequest, cx: &mut HandlerContext<'_>) -> HandlerResult<RangeChunk> {
    let version = cx.replica.get(&request.key).cloned();
    let response = point_response(request, version, cx.replica.header());
    cx.reserve(BudgetKind::ResponseBytes, response.len_bytes())?;
    Ok(response)
}

/// Returns the response to a [plain get](is_plain_get).
pub(crate) fn point_response(
    request: &RangeRequest,
    version: Option<Version>,
    header: ResponseHeader,
) -> RangeChunk {
    let header = Some(header);
    let count = i64::from(version.is_some());
    let summary = RangeResponse { header, count, ..RangeResponse::default() };
    MessageChunk::Whole(SmallRange::new(summary, version.into_iter().collect(), request.keys_only))
}

/// A large range, which first collects its versions and then sends them. Exactly one of the two
/// fields is set.
struct LargeRange {
    collecting: Option<RangeRead>,
    sending: Option<(ChunkedResponse, RevisionHold)>,
}

impl LargeRange {
    fn begin_sending(&mut self, cx: &mut HandlerContext<'_>) {
        self.sending = self.collecting.take().map(|reading| {
            // The response references the versions that it has read, so they stay in memory even if
            // their keys are overwritten. Pin their revision, so that the store counts that memory
            // as history. If the store needs the memory, it drops the pin and the call fails.
            let hold = cx.replica.reader().hold(reading.revision(), ReaderKind::Client);
            (ChunkedResponse::of_range(reading, cx.replica.header()), hold)
        });
    }
}

impl CallStream<RangeRequest, RangeChunk> for LargeRange {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<RangeChunk>> {
        if let Some(reading) = &mut self.collecting {
            cx.wait_until_caught_up()?;
            if cx.replica.reader().advance_read(reading, cx.shared.limits.keys_per_slice)? {
                self.begin_sending(cx);
            }
            return Err(Suspend::Yield);
        }
        match &mut self.sending {
            Some((chunked, hold)) if cx.replica.store().is_held(hold) => chunked.next(cx),
            _ => Err(Error::ReadEnded.into()),
        }
    }

    fn free_some(&mut self, max_items: usize, _: &mut HandlerContext<'_>) -> bool {
        self.collecting.as_mut().is_none_or(|reading| reading.discard(max_items))
            && self.sending.as_mut().is_none_or(|(chunked, _)| chunked.free_some(max_items))
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        if let Some(reading) = &mut self.collecting {
            cx.replica.reader().end_read(reading);
        }
        if let Some((_, hold)) = &self.sending {
            cx.replica.reader().release(hold);
        }
    }
}
