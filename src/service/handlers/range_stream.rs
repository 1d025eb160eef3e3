//! Handles `etcdserverpb.KV/RangeStream`: counts the keys of a range, and then sends them a page at a time. Unlike `Range`, it has no size limit.

use prost::Message;

use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::Error;
use crate::store::{Reading, Version, View, check_range, has_filters, is_by_key, messages};
use crate::types::Revision;

pub(crate) fn range_stream(
    request: &RangeRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<RangeRequest, RangeStreamResponse>> {
    check_range(request)?;
    if !is_by_key(request) {
        return Err(Error::NotStreamable("custom sort orders").into());
    }
    if has_filters(request) {
        return Err(Error::NotStreamable("revision filters").into());
    }

    cx.read(request.serializable)?;
    let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
    let counting = cx.replica.store().read(RangeRequest { count_only: true, ..request.clone() })?;
    let view = cx.replica.reader().open_view(positive(request.revision).map(Revision))?;
    let limit = if request.count_only { Some(0) } else { positive(request.limit) };

    Ok(Reply::Stream(Box::new(Pages {
        counting,
        view: view.starting_at(&request.key),
        keys_only: request.keys_only,
        summary: None,
        left: limit.map_or(usize::MAX, |limit| limit as usize),
        page: Vec::new(),
    })))
}

struct Pages {
    counting: Reading,
    view: View,
    keys_only: bool,
    /// The fields of the last response other than its keys. `None` until the range is counted.
    summary: Option<RangeResponse>,
    /// The maximum number of keys that remain to be read.
    left: usize,
    /// The next versions to send, while the call waits for the memory budget of its response.
    page: Vec<Version>,
}

impl Pages {
    fn count(&mut self, cx: &mut Context<'_>) -> Handled<()> {
        if !cx.replica.reader().read_on(&mut self.counting, cx.shared.limits.turn_keys)? {
            return Err(Halt::Turn);
        }
        // If its versions were freed, the count has restarted at another revision, and no longer matches the view that the pages come from.
        if !cx.replica.store().is_open(&self.view)
            || self.counting.revision() != self.view.revision()
        {
            return Err(Error::ReadEnded.into());
        }
        let summary = self.counting.summary(cx.replica.header());
        let count = summary.count as usize;
        self.summary = Some(RangeResponse { more: self.left > 0 && count > self.left, ..summary });
        self.left = self.left.min(count);
        Ok(())
    }
}

impl Stream<RangeRequest, RangeStreamResponse> for Pages {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<RangeStreamResponse>> {
        if self.summary.is_none() {
            self.count(cx)?;
        }

        if self.page.is_empty() && self.left > 0 {
            cx.release(Resource::ResponseBytes);
            let page = cx.replica.reader().next_page(&mut self.view, cx.shared.limits.part_bytes);
            self.page = page.ok_or(Error::ReadEnded)?.versions;
            self.page.truncate(self.left);
            self.left -= self.page.len();
            return Err(Halt::Turn);
        }

        let summary = self.summary.clone().filter(|_| self.left == 0).unwrap_or_default();
        let part = RangeResponse { kvs: messages(&self.page, !self.keys_only), ..summary };
        cx.reserve(Resource::ResponseBytes, part.encoded_len())?;
        self.page.clear();
        let response = RangeStreamResponse { range_response: Some(part) };
        Ok(if self.left == 0 { Next::Last(response) } else { Next::More(response) })
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.replica.reader().give_up(&mut self.counting);
        cx.replica.reader().close(&self.view);
    }
}
