//! `etcdserverpb.KV/Range`.
//!
//! The response is one message, whose length comes first. So a large range has three phases, each
//! of many turns: it collects its versions, divides them into parts of known size, and sends those.

use std::collections::VecDeque;

use super::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use super::error::Error;
use super::response::{Encode, RangePart};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::store::{MAX_RANGE_BYTES, Reading, StoreError, Version, check_range};

/// The memory of a collected version in a sorted range, without its key and value.
const COLLECTED_BYTES: usize = 48;

pub(super) fn range(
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
        // A waiting call holds no versions.
        cx.replica.reader().give_up(&mut reading);
        return Err(wait);
    }
    if is_collected && bytes <= limits.part_bytes {
        let part = RangePart::new(reading.take(usize::MAX).into(), request.keys_only);
        return Ok(Reply::Done(part.first(reading.summary(cx.replica.header()), 0)));
    }
    cx.replica.reader().hold(&mut reading);
    let phase = if is_collected { Phase::Dividing } else { Phase::Collecting };
    let (keys_only, parts) = (request.keys_only, VecDeque::new());
    Ok(Reply::Stream(Box::new(LargeRange { reading, keys_only, phase, parts })))
}

/// Returns the memory of a response that is sent in parts. The store counts its keys and values.
fn sending_bytes(reading: &Reading, cx: &Context<'_>) -> usize {
    let largest_part_bytes = cx.shared.limits.part_bytes + cx.shared.limits.txn.bytes;
    reading.max_encoded_bytes().min(reading.found() * COLLECTED_BYTES + largest_part_bytes)
}

/// Returns whether a request reads the present version of one key, without a filter.
pub(super) fn is_plain_get(request: &RangeRequest) -> bool {
    let revisions = [
        request.revision,
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    request.range_end.is_empty() && !request.count_only && revisions == [0; 5]
}

fn get(request: &RangeRequest, cx: &mut Context<'_>) -> Handled<RangePart> {
    let found = cx.replica.get(&request.key).cloned();
    let response = point_response(request, found, cx.replica.header());
    cx.reserve(Resource::ResponseBytes, response.len_bytes())?;
    Ok(response)
}

/// Returns the response to a [plain get](is_plain_get).
pub(super) fn point_response(
    request: &RangeRequest,
    found: Option<Version>,
    header: ResponseHeader,
) -> RangePart {
    let (header, count) = (Some(header), i64::from(found.is_some()));
    let summary = RangeResponse { header, count, ..RangeResponse::default() };
    RangePart::new(found.into_iter().collect(), request.keys_only).first(summary, 0)
}

struct LargeRange {
    reading: Reading,
    keys_only: bool,
    phase: Phase,
    parts: VecDeque<RangePart>,
}

enum Phase {
    Collecting,
    Dividing,
    Sending,
}

impl Stream<RangeRequest, RangePart> for LargeRange {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<RangePart>> {
        let part = match self.phase {
            Phase::Collecting => {
                cx.whole_store()?;
                if cx.replica.reader().read_on(&mut self.reading, cx.shared.limits.turn_keys)? {
                    self.phase = Phase::Dividing;
                    cx.replica.reader().hold(&mut self.reading);
                    cx.reserve(Resource::ResponseBytes, sending_bytes(&self.reading, cx))?;
                }
                return Err(Halt::Turn);
            }
            _ if !cx.replica.reader().hold(&mut self.reading) => {
                return Err(Error::ReadEnded.into());
            }
            Phase::Dividing => {
                let versions = self.reading.take(cx.shared.limits.part_bytes);
                let part = RangePart::new(versions.into(), self.keys_only);
                if part.len_bytes() > 0 {
                    self.parts.push_back(part);
                    return Err(Halt::Turn);
                }
                self.phase = Phase::Sending;
                let first = self.parts.pop_front().unwrap_or(part);
                let later_bytes = self.parts.iter().map(Encode::len_bytes).sum();
                let first = first.first(self.reading.summary(cx.replica.header()), later_bytes);
                if first.len_bytes() + later_bytes > MAX_RANGE_BYTES {
                    return Err(StoreError::LargeResponse.into());
                }
                first
            }
            Phase::Sending => self.parts.pop_front().expect("the last part ends the stream"),
        };
        Ok(if self.parts.is_empty() { Next::Last(part) } else { Next::More(part) })
    }

    fn shed(&mut self, max_items: usize, _: &mut Context<'_>) -> bool {
        self.parts.pop_back();
        self.reading.discard(max_items) && self.parts.is_empty()
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        cx.replica.reader().give_up(&mut self.reading);
    }
}
