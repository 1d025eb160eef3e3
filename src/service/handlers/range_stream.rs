//! Handles `etcdserverpb.KV/RangeStream`: counts the keys of a range, and then sends them a *page*
//! (a bounded number) at a time. Unlike `Range`, it has no size limit.
//!
//! The pages come from a *view*, which is the store at one revision while writes continue. The view
//! starts at the range's first key and has no end, so the count says where to stop.

use prost::Message;

use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::store::{
    KeyValueContent, RangeRead, StoreView, Version, check_range, has_filters, is_by_key, messages,
};
use crate::types::Revision;

pub(crate) fn range_stream(
    request: &RangeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<RangeRequest, RangeStreamResponse>> {
    check_range(request)?;
    if !is_by_key(request) {
        return Err(Error::NotStreamable("custom sort orders").into());
    }
    if has_filters(request) {
        return Err(Error::NotStreamable("revision filters").into());
    }

    cx.wait_until_readable(ReadConsistency::stale_if(request.serializable))?;
    let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
    let counting =
        cx.replica.store().begin_read(RangeRequest { count_only: true, ..request.clone() })?;
    let view = cx.replica.reader().open_view(positive(request.revision).map(Revision))?;
    let limit = if request.count_only { Some(0) } else { positive(request.limit) };

    Ok(HandlerReply::Stream(Box::new(RangePageStream {
        counting,
        view: view.starting_at(&request.key),
        keys_only: request.keys_only,
        summary: None,
        remaining_keys: limit.map_or(usize::MAX, |limit| limit as usize),
        page: Vec::new(),
    })))
}

struct RangePageStream {
    counting: RangeRead,
    view: StoreView,
    keys_only: bool,
    /// The fields of the last response other than its keys. `None` until the range is counted.
    summary: Option<RangeResponse>,
    /// The maximum number of keys that remain to be read.
    remaining_keys: usize,
    /// The next versions to send, while the call waits for the memory budget of its response.
    page: Vec<Version>,
}

impl RangePageStream {
    /// Continues to count the keys of the range, and yields until that is done. Then sets `summary`
    /// and `remaining_keys`.
    fn count(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
        if !cx.replica.reader().advance_read(&mut self.counting, cx.shared.limits.keys_per_slice)? {
            return Err(Suspend::Yield);
        }
        // The keys are counted and sent by two separate reads, which must see the same revision. If
        // the store has freed that revision, the count has restarted at a newer one and may not
        // match the keys, so fail.
        if !cx.replica.store().is_open(&self.view)
            || self.counting.revision() != self.view.revision()
        {
            return Err(Error::ReadEnded.into());
        }
        let summary = self.counting.summary(cx.replica.header());
        let count = summary.count as usize;
        self.summary = Some(RangeResponse {
            more: self.remaining_keys > 0 && count > self.remaining_keys,
            ..summary
        });
        self.remaining_keys = self.remaining_keys.min(count);
        Ok(())
    }
}

impl CallStream<RangeRequest, RangeStreamResponse> for RangePageStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<RangeStreamResponse>> {
        if self.summary.is_none() {
            self.count(cx)?;
        }

        if self.page.is_empty() && self.remaining_keys > 0 {
            cx.release(BudgetKind::ResponseBytes);
            let page = cx.replica.reader().next_page(&mut self.view, cx.shared.limits.chunk_bytes);
            self.page = page.ok_or(Error::ReadEnded)?.versions;
            self.page.truncate(self.remaining_keys);
            self.remaining_keys -= self.page.len();
            return Err(Suspend::Yield);
        }

        // Only the last response has the header and the count.
        let summary = if self.remaining_keys == 0 {
            self.summary.clone().unwrap_or_default()
        } else {
            RangeResponse::default()
        };
        let part = RangeResponse {
            kvs: messages(&self.page, KeyValueContent::keys_only_if(self.keys_only)),
            ..summary
        };
        cx.reserve(BudgetKind::ResponseBytes, part.encoded_len())?;
        self.page.clear();
        let response = RangeStreamResponse { range_response: Some(part) };
        Ok(if self.remaining_keys == 0 {
            StreamStep::Last(response)
        } else {
            StreamStep::More(response)
        })
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        cx.replica.reader().end_read(&mut self.counting);
        cx.replica.reader().close(&self.view);
    }
}
