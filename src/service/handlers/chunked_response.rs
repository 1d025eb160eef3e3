//! Sends a response that contains large ranges in chunks, over many time slices (bounded runs,
//! between which other calls run).
//!
//! To *collect* a range is to gather references to its keys' versions from the store. A *fragment*
//! is a part of the encoded response that starts and ends at field boundaries. A *chunk* is the
//! fragments that are sent together.
//!
//! In protobuf, the length of a message precedes its fields, also for a nested message. So the
//! response is first measured from its end to its start, and then sent. Its *outline* lists the
//! encoded fields and the ranges that are still to be read:
//!
//! ```text
//!   measure, last item first:   collect a range ──> divide it into fragments ──> keep or drop them
//!   send, first item first:     read a dropped range again ──> join fragments into a chunk
//! ```
//!
//! Only the first range and a limited number of other keys stay in memory after measuring. So a
//! transaction needs about the memory of its largest range, however many ranges it has. The caller
//! must keep a [`RevisionHold`](crate::store::RevisionHold) meanwhile, which stops the store from
//! freeing those versions, so that the second read returns the same keys.

use std::collections::VecDeque;

use prost::Message;

use crate::proto::etcdserverpb::{RangeRequest, ResponseHeader};
use crate::service::context::{BudgetKind, HandlerContext, HandlerResult, StreamStep, Suspend};
use crate::service::response::{KVS, KeyValues, MessageChunk, MessageFragment};
use crate::store::{MAX_RANGE_BYTES, RangeRead, StoreError};
use crate::types::Revision;

/// The memory that one collected version of a sorted range takes, without its key and value.
pub(super) const COLLECTED_BYTES: usize = 48;
/// A large response is measured before it is sent, which reads all its ranges. The first range
/// stays in memory until it is sent, and further ones while the kept keys total at most this
/// multiple of `keys_per_slice`. The others are read a second time, which bounds the memory.
const KEPT_SLICES: usize = 16;

/// One element in the description of a large protobuf response that is not built yet. The elements
/// are measured before any is sent, because each message begins with its length.
pub(super) enum OutlineItem {
    /// Encoded fields.
    Fields(Vec<u8>),
    /// The start of a nested message with this field number.
    Open(u8),
    /// The end of the innermost open message.
    Close,
    Keys(RangeKeys),
}

/// The keys of a range, encoded as the repeated field `tag`. If `tag` is [`KVS`], the other fields
/// of a `RangeResponse` are added too.
pub(super) struct RangeKeys {
    pub(super) tag: u8,
    pub(super) request: RangeRequest,
}

/// A part of a large response that has been counted toward the lengths of its enclosing messages,
/// and waits to be sent.
enum MeasuredItem {
    Kept(MessageFragment),
    /// A range whose keys were read to measure their size, and then freed to save memory. It is
    /// read again when it is next to be sent.
    Dropped(RangeKeys),
}

/// Says whether a range stays in memory between being measured and being sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeRetention {
    /// The range's keys are still being read. Whether they stay in memory until they are sent
    /// depends on their number.
    Undecided,
    /// The range's keys stay in memory after their size is measured, until they are sent.
    Kept,
    /// The range's keys are freed after their size is measured, to save memory, and are read again
    /// to be sent.
    Dropped,
}

/// The progress on one range of a large response. Its keys are first read from the store, and then
/// divided into parts of about `chunk_bytes`. Both take several steps, so that other calls can run.
struct RangeInProgress {
    tag: u8,
    reading: RangeRead,
    retention: RangeRetention,
    fragments: Vec<MessageFragment>,
    len_bytes: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ResponsePhase {
    #[default]
    Measuring,
    Measured,
    Sending,
}

/// A large response that is measured and then sent in chunks.
#[derive(Default)]
pub(super) struct ChunkedResponse {
    /// The revision for ranges that do not specify one.
    revision: Revision,
    /// The header for each `RangeResponse` in this response. Its `revision` is overwritten by each
    /// range's read.
    header: ResponseHeader,
    phase: ResponsePhase,
    /// The parts of the response whose encoded sizes are not known yet. They are measured from last
    /// to first, because a message's length precedes its fields.
    outline: Vec<OutlineItem>,
    read: Option<RangeInProgress>,
    /// The parts of the response whose encoded sizes are known and that are not sent yet, in the
    /// order of sending.
    measured: VecDeque<MeasuredItem>,
    /// The total size of the elements that are measured so far.
    len_bytes: usize,
    /// The response is measured from its end to its start. For each nested message that is partly
    /// measured, this holds the value of `len_bytes` at its end. The difference at its start is its
    /// length prefix.
    message_ends: Vec<usize>,
    /// The number of keys that stay in memory from being measured until they are sent. It decides
    /// whether further ranges may stay too, and how much memory the call reserves.
    kept_keys: usize,
    /// The number of keys in the largest range that was freed after measuring its size. Such ranges
    /// are read again one at a time for sending, so the call reserves memory for this many.
    dropped_keys: usize,
    /// The size of the response's parts other than the keys of its ranges, such as headers and
    /// length prefixes. They are already encoded, so the call reserves memory for all of them.
    copied_bytes: usize,
}

/// Returns an upper bound for the memory of a chunked response, for use before the sizes of its
/// ranges are known.
pub(super) fn max_memory_bytes(cx: &HandlerContext<'_>) -> usize {
    let limits = &cx.shared.limits;
    limits.chunk_bytes
        + (cx.replica.store().len() + KEPT_SLICES * limits.keys_per_slice) * COLLECTED_BYTES
}

impl RangeInProgress {
    fn new(tag: u8, reading: RangeRead) -> RangeInProgress {
        RangeInProgress {
            tag,
            reading,
            retention: RangeRetention::Undecided,
            fragments: Vec::new(),
            len_bytes: 0,
        }
    }
}

impl ChunkedResponse {
    pub(super) fn new(outline: Vec<OutlineItem>, revision: Revision) -> ChunkedResponse {
        ChunkedResponse { outline, revision, ..ChunkedResponse::default() }
    }

    /// Creates the chunked `RangeResponse` for a range whose versions are all collected.
    pub(super) fn of_range(reading: RangeRead, header: ResponseHeader) -> ChunkedResponse {
        let kept_keys = reading.result_count();
        let read = Some(RangeInProgress {
            retention: RangeRetention::Kept,
            ..RangeInProgress::new(KVS, reading)
        });
        ChunkedResponse { header, read, kept_keys, ..ChunkedResponse::default() }
    }

    /// Returns whether the first chunk has been sent. From then on, the response cannot be
    /// restarted.
    pub(super) fn is_sending(&self) -> bool {
        self.phase == ResponsePhase::Sending
    }

    /// Does one time slice of work, and returns the next chunk if it is ready. The caller must keep
    /// the store from freeing the versions that the ranges read.
    pub(super) fn next<M>(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<MessageChunk<M>>> {
        let limits = &cx.shared.limits;
        let mut left = limits.keys_per_slice;
        while let Some(work) = self.prepare(left, cx)? {
            left = left.saturating_sub(work.max(1));
            if left == 0 {
                return Err(Suspend::Yield);
            }
        }

        let is_first = !self.is_sending();
        if is_first {
            let keys_bytes = (self.kept_keys + self.dropped_keys) * COLLECTED_BYTES;
            let chunk_bytes = self.len_bytes.min(limits.chunk_bytes + limits.txn.bytes);
            cx.reserve(BudgetKind::ResponseBytes, self.copied_bytes + keys_bytes + chunk_bytes)?;
            self.phase = ResponsePhase::Sending;
        }

        let mut fragments = Vec::new();
        let mut bytes = 0;
        while let Some(MeasuredItem::Kept(fragment)) = self.measured.pop_front_if(|item| {
            matches!(item, MeasuredItem::Kept(_)) && bytes <= limits.chunk_bytes / 2
        }) {
            bytes += fragment.len_bytes();
            fragments.push(fragment);
        }

        let chunk = MessageChunk::Partial(is_first.then_some(self.len_bytes), fragments);
        Ok(if self.measured.is_empty() { StreamStep::Last(chunk) } else { StreamStep::More(chunk) })
    }

    /// Frees about `max_keys` versions. Returns whether none are left.
    pub(super) fn free_some(&mut self, max_keys: usize) -> bool {
        if let Some(RangeInProgress { reading, fragments, .. }) = &mut self.read
            && (!reading.discard(max_keys) || fragments.pop().is_some())
        {
            return false;
        }
        let mut freed = 0;
        while let Some(item) = self.measured.pop_back_if(|_| freed < max_keys) {
            freed += if let MeasuredItem::Kept(MessageFragment::Keys(keys)) = item {
                keys.count()
            } else {
                1
            };
        }
        self.measured.is_empty()
    }

    /// Does one step toward the next chunk of the response: measures the size of a part, or reads
    /// keys of a range. Returns the work done, in about one unit for each key, or `None` once a
    /// chunk is ready to be sent.
    fn prepare(
        &mut self,
        max_work: usize,
        cx: &HandlerContext<'_>,
    ) -> HandlerResult<Option<usize>> {
        if self.len_bytes > MAX_RANGE_BYTES {
            return Err(StoreError::LargeResponse.into());
        }
        if self.read.is_some() {
            return self.continue_read(max_work, cx).map(Some);
        }

        match self.outline.pop() {
            Some(OutlineItem::Fields(fields)) => self.prepend(MessageFragment::Fields(fields)),
            Some(OutlineItem::Close) => self.message_ends.push(self.len_bytes),
            Some(OutlineItem::Open(tag)) => {
                let end = self.message_ends.pop().expect("each message is closed");
                self.prepend(MessageFragment::Delimiter(tag, self.len_bytes - end));
            }
            Some(OutlineItem::Keys(keys)) => self.begin_read(keys),
            None if self.phase == ResponsePhase::Measuring => self.phase = ResponsePhase::Measured,
            // The size of the whole response is known, so it can be sent. If its next part is a
            // range whose keys were freed after measuring to save memory, read them again first.
            None => {
                match self.measured.pop_front_if(|item| matches!(item, MeasuredItem::Dropped(_))) {
                    Some(MeasuredItem::Dropped(keys)) => self.begin_read(keys),
                    _ => return Ok(None),
                }
            }
        }
        Ok(Some(1))
    }

    fn prepend(&mut self, fragment: MessageFragment) {
        self.len_bytes += fragment.len_bytes();
        self.copied_bytes += fragment.len_bytes();
        self.measured.push_front(MeasuredItem::Kept(fragment));
    }

    fn begin_read(&mut self, RangeKeys { tag, request }: RangeKeys) {
        self.read = Some(RangeInProgress::new(tag, RangeRead::new(request, self.revision)));
    }

    /// Does the next step for the range in `self.read`: reads more of its keys from the store or,
    /// once all are read, measures the next chunk of them. Returns the work done, in about one unit
    /// for each key.
    fn continue_read(&mut self, max_work: usize, cx: &HandlerContext<'_>) -> HandlerResult<usize> {
        let store = cx.replica.store();
        let limits = &cx.shared.limits;
        let read = self.read.as_mut().expect("a range is being read");

        if read.retention == RangeRetention::Undecided {
            let began = store.work();
            if store.advance_held_read(&mut read.reading, max_work)? {
                let key_count = read.reading.result_count();
                let is_first_range =
                    !self.outline.iter().rev().any(|item| matches!(item, OutlineItem::Keys(_)));
                let is_kept = is_first_range
                    || self.kept_keys + key_count <= KEPT_SLICES * limits.keys_per_slice;
                if is_kept {
                    self.kept_keys += key_count;
                    read.retention = RangeRetention::Kept;
                } else {
                    self.dropped_keys = self.dropped_keys.max(key_count);
                    read.retention = RangeRetention::Dropped;
                }
            }
            return Ok((store.work() - began) as usize);
        }

        if read.reading.result_count() == 0 {
            self.end_read();
            return Ok(1);
        }

        let versions = read.reading.take(limits.chunk_bytes);
        let keys = KeyValues::new(read.tag, versions.into(), read.reading.request().keys_only);
        let work = if read.reading.result_count() == 0 { keys.count() } else { max_work };
        let fragment = MessageFragment::Keys(keys);
        read.len_bytes += fragment.len_bytes();
        if read.retention == RangeRetention::Kept {
            read.fragments.push(fragment);
        }
        Ok(work)
    }

    /// Finishes the range in `self.read` by putting it at the front of `measured`, the parts that
    /// wait to be sent. If its keys were freed to save memory, puts its request there instead, to
    /// be read again.
    fn end_read(&mut self) {
        let RangeInProgress { tag, reading, retention, fragments, len_bytes } =
            self.read.take().expect("a range is being read");
        for fragment in fragments.into_iter().rev() {
            self.measured.push_front(MeasuredItem::Kept(fragment));
        }
        if retention == RangeRetention::Dropped {
            let request = reading.request().clone();
            self.measured.push_front(MeasuredItem::Dropped(RangeKeys { tag, request }));
        }
        if self.phase == ResponsePhase::Measuring {
            self.len_bytes += len_bytes;
            if tag == KVS {
                self.prepend(MessageFragment::Fields(reading.summary(self.header).encode_to_vec()));
            }
        }
    }
}
