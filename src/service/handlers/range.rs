//! Handles `etcdserverpb.KV/Range`.
//!
//! A large range collects its versions over many time slices, and is then sent in chunks (`assembly.rs`).

use super::assembly::{Assembly, COLLECTED_BYTES};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::Error;
use crate::service::response::{Encode, Parted, SmallRange};
use crate::store::{Hold, Reader, Reading, Version, check_range};

/// A whole `RangeResponse`, or one chunk of a large one.
pub type RangePart = Parted<SmallRange>;

pub(crate) fn range(
    request: &RangeRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<RangeRequest, RangePart>> {
    check_range(request)?;
    cx.read(request.serializable)?;
    if is_plain_get(request) {
        return get(request, cx).map(Reply::Done);
    }

    cx.turn()?;
    let limits = &cx.shared.limits;
    let mut reading = cx.replica.store().read(request.clone())?;
    let is_collected = cx.replica.reader().read_on(&mut reading, limits.turn_keys)?;

    let mut bytes = sending_bytes(&reading, cx);
    if !is_collected {
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let most_keys = cx.replica.store().len().min(limit.unwrap_or(usize::MAX));
        bytes += limits.part_bytes + most_keys * COLLECTED_BYTES;
    }
    if let Err(wait) = cx.reserve(Resource::ResponseBytes, bytes) {
        // Drop the collected versions, so that the call pins no memory while it waits. The next run reads them again.
        cx.replica.reader().give_up(&mut reading);
        return Err(wait);
    }

    if is_collected && bytes <= limits.part_bytes {
        let summary = reading.summary(cx.replica.header());
        let versions = reading.take(usize::MAX);
        return Ok(
            Parted::Whole(SmallRange::new(summary, versions.into(), request.keys_only)).into()
        );
    }

    let mut large = LargeRange { collecting: Some(reading), sending: None };
    if is_collected {
        large.begin_sending(cx);
    }
    Ok(Reply::Stream(Box::new(large)))
}

/// Returns the memory to reserve for sending the collected versions. Their keys and values are shared with the store, so only one encoded chunk counts.
fn sending_bytes(reading: &Reading, cx: &Context<'_>) -> usize {
    let largest_part_bytes = cx.shared.limits.part_bytes + cx.shared.limits.txn.bytes;
    reading.max_encoded_bytes().min(reading.found() * COLLECTED_BYTES + largest_part_bytes)
}

/// Returns whether a request reads the current version of one key, without a filter.
pub(crate) fn is_plain_get(request: &RangeRequest) -> bool {
    // All fields are listed, so that a new field fails to compile until it is considered here. `point_response` handles `keys_only`.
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

fn get(request: &RangeRequest, cx: &mut Context<'_>) -> Handled<RangePart> {
    let found = cx.replica.get(&request.key).cloned();
    let response = point_response(request, found, cx.replica.header());
    cx.reserve(Resource::ResponseBytes, response.len_bytes())?;
    Ok(response)
}

/// Returns the response to a [plain get](is_plain_get).
pub(crate) fn point_response(
    request: &RangeRequest,
    found: Option<Version>,
    header: ResponseHeader,
) -> RangePart {
    let header = Some(header);
    let count = i64::from(found.is_some());
    let summary = RangeResponse { header, count, ..RangeResponse::default() };
    Parted::Whole(SmallRange::new(summary, found.into_iter().collect(), request.keys_only))
}

/// A large range, which first collects its versions and then sends them. Exactly one of the two fields is set.
struct LargeRange {
    collecting: Option<Reading>,
    sending: Option<(Assembly, Hold)>,
}

impl LargeRange {
    fn begin_sending(&mut self, cx: &mut Context<'_>) {
        self.sending = self.collecting.take().map(|reading| {
            // The hold makes the collected versions count as history. If the store needs that memory, it drops the hold and the call ends.
            let hold = cx.replica.reader().hold(reading.revision(), Reader::Client);
            (Assembly::of_range(reading, cx.replica.header()), hold)
        });
    }
}

impl Stream<RangeRequest, RangePart> for LargeRange {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<RangePart>> {
        if let Some(reading) = &mut self.collecting {
            cx.whole_store()?;
            if cx.replica.reader().read_on(reading, cx.shared.limits.turn_keys)? {
                self.begin_sending(cx);
            }
            return Err(Halt::Turn);
        }
        match &mut self.sending {
            Some((assembly, hold)) if cx.replica.store().is_held(hold) => assembly.next(cx),
            _ => Err(Error::ReadEnded.into()),
        }
    }

    fn shed(&mut self, max_items: usize, _: &mut Context<'_>) -> bool {
        self.collecting.as_mut().is_none_or(|reading| reading.discard(max_items))
            && self.sending.as_mut().is_none_or(|(assembly, _)| assembly.shed(max_items))
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        self.collecting.iter_mut().for_each(|reading| cx.replica.reader().give_up(reading));
        self.sending.iter().for_each(|(_, hold)| cx.replica.reader().release(hold));
    }
}
