//! Sends a response that contains large ranges in chunks, over many time slices.
//!
//! In protobuf, the length of a message precedes its fields, also for a nested message. So the response is first measured from its end to its start, and then sent. Its *outline* lists the encoded fields and the ranges that are still to be read:
//!
//! ```text
//!   measure, last item first:   collect a range ──> divide it into fragments ──> keep or drop them
//!   send, first item first:     read a dropped range again ──> join fragments into a chunk
//! ```
//!
//! Only the first range and a limited number of other keys stay in memory after measuring. So a transaction needs about the memory of its largest range, however many ranges it has. The caller must [hold](crate::store::Hold) the versions meanwhile, so that the second read returns the same keys.

use std::collections::VecDeque;

use prost::Message;

use crate::proto::etcdserverpb::{RangeRequest, ResponseHeader};
use crate::service::context::{Context, Halt, Handled, Next, Resource};
use crate::service::response::{Fragment, KVS, KeyValues, Parted};
use crate::store::{MAX_RANGE_BYTES, Reading, StoreError};
use crate::types::Revision;

/// The memory that one collected version of a sorted range takes, without its key and value.
pub(super) const COLLECTED_BYTES: usize = 48;
/// Ranges after the first stay in memory while the kept keys total at most this many time slices of work. Other ranges are dropped and read again.
const KEPT_TURNS: usize = 16;

/// An element of a response's outline, whose encoded size is not known yet.
pub(super) enum Piece {
    /// Encoded fields.
    Fields(Vec<u8>),
    /// The start of a nested message with this field number.
    Open(u8),
    /// The end of the innermost open message.
    Close,
    Keys(Keys),
}

/// The keys of a range, encoded as the repeated field `tag`. If `tag` is [`KVS`], the other fields of a `RangeResponse` are added too.
pub(super) struct Keys {
    pub(super) tag: u8,
    pub(super) request: RangeRequest,
}

/// An element of a response whose encoded size is known.
enum Measured {
    Kept(Fragment),
    /// A range that was freed after measuring, and must be read again to be sent.
    Dropped(Keys),
}

/// The state of the range that is currently being collected from the store, or divided into fragments.
struct Read {
    tag: u8,
    reading: Reading,
    /// True if the fragments stay in memory until they are sent. `None` while the range is still being collected.
    is_kept: Option<bool>,
    fragments: Vec<Fragment>,
    len_bytes: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Measuring,
    Measured,
    Sending,
}

/// A large response that is measured and then sent in chunks.
#[derive(Default)]
pub(super) struct Assembly {
    /// The revision for ranges that do not specify one.
    revision: Revision,
    /// The header for each `RangeResponse`. Each range replaces the revision in it.
    header: ResponseHeader,
    phase: Phase,
    pieces: Vec<Piece>,
    read: Option<Read>,
    measured: VecDeque<Measured>,
    /// The total size of the elements that are measured so far.
    len_bytes: usize,
    /// For each nested message whose end but not start has been measured, the value of `len_bytes` at its end.
    ends: Vec<usize>,
    /// The number of keys in the ranges that stay in memory.
    kept_keys: usize,
    /// The number of keys in the largest range that must be read again.
    dropped_keys: usize,
    /// The size of the encoded fields.
    copied_bytes: usize,
}

/// Returns an upper bound for the memory of a chunked response, for use before the sizes of its ranges are known.
pub(super) fn max_memory_bytes(cx: &Context<'_>) -> usize {
    let limits = &cx.shared.limits;
    limits.part_bytes + (cx.replica.store().len() + KEPT_TURNS * limits.turn_keys) * COLLECTED_BYTES
}

impl Read {
    fn new(tag: u8, reading: Reading) -> Read {
        Read { tag, reading, is_kept: None, fragments: Vec::new(), len_bytes: 0 }
    }
}

impl Assembly {
    pub(super) fn new(pieces: Vec<Piece>, revision: Revision) -> Assembly {
        Assembly { pieces, revision, ..Assembly::default() }
    }

    /// Creates the chunked `RangeResponse` for a range whose versions are all collected.
    pub(super) fn of_range(reading: Reading, header: ResponseHeader) -> Assembly {
        let kept_keys = reading.found();
        let read = Some(Read { is_kept: Some(true), ..Read::new(KVS, reading) });
        Assembly { header, read, kept_keys, ..Assembly::default() }
    }

    /// Returns whether the first chunk has been sent. From then on, the response cannot be restarted.
    pub(super) fn is_sending(&self) -> bool {
        self.phase == Phase::Sending
    }

    /// Does one time slice of work, and returns the next chunk if it is ready. The caller must hold the versions.
    pub(super) fn next<M>(&mut self, cx: &mut Context<'_>) -> Handled<Next<Parted<M>>> {
        let limits = &cx.shared.limits;
        let mut left = limits.turn_keys;
        while let Some(work) = self.prepare(left, cx)? {
            left = left.saturating_sub(work.max(1));
            if left == 0 {
                return Err(Halt::Turn);
            }
        }

        let is_first = !self.is_sending();
        if is_first {
            let keys_bytes = (self.kept_keys + self.dropped_keys) * COLLECTED_BYTES;
            let part_bytes = self.len_bytes.min(limits.part_bytes + limits.txn.bytes);
            cx.reserve(Resource::ResponseBytes, self.copied_bytes + keys_bytes + part_bytes)?;
            self.phase = Phase::Sending;
        }

        let mut fragments = Vec::new();
        let mut bytes = 0;
        while let Some(Measured::Kept(fragment)) = self
            .measured
            .pop_front_if(|it| matches!(it, Measured::Kept(_)) && bytes <= limits.part_bytes / 2)
        {
            bytes += fragment.len_bytes();
            fragments.push(fragment);
        }

        let part = Parted::Part(is_first.then_some(self.len_bytes), fragments);
        Ok(if self.measured.is_empty() { Next::Last(part) } else { Next::More(part) })
    }

    /// Frees about `max_keys` versions. Returns whether none are left.
    pub(super) fn shed(&mut self, max_keys: usize) -> bool {
        if let Some(Read { reading, fragments, .. }) = &mut self.read
            && (!reading.discard(max_keys) || fragments.pop().is_some())
        {
            return false;
        }
        let mut freed = 0;
        while let Some(piece) = self.measured.pop_back_if(|_| freed < max_keys) {
            freed += if let Measured::Kept(Fragment::Keys(it)) = piece { it.count() } else { 1 };
        }
        self.measured.is_empty()
    }

    /// Does one step of measuring or reading, and returns the work that it took. Returns `None` once a chunk can be sent.
    fn prepare(&mut self, max_work: usize, cx: &Context<'_>) -> Handled<Option<usize>> {
        if self.len_bytes > MAX_RANGE_BYTES {
            return Err(StoreError::LargeResponse.into());
        }
        if self.read.is_some() {
            return self.read_on(max_work, cx).map(Some);
        }

        match self.pieces.pop() {
            Some(Piece::Fields(fields)) => self.prepend(Fragment::Fields(fields)),
            Some(Piece::Close) => self.ends.push(self.len_bytes),
            Some(Piece::Open(tag)) => {
                let end = self.ends.pop().expect("each message is closed");
                self.prepend(Fragment::Delimiter(tag, self.len_bytes - end));
            }
            Some(Piece::Keys(keys)) => self.begin_read(keys),
            None if self.phase == Phase::Measuring => self.phase = Phase::Measured,
            None => match self.measured.pop_front_if(|it| matches!(it, Measured::Dropped(_))) {
                Some(Measured::Dropped(keys)) => self.begin_read(keys),
                _ => return Ok(None),
            },
        }
        Ok(Some(1))
    }

    fn prepend(&mut self, fragment: Fragment) {
        self.len_bytes += fragment.len_bytes();
        self.copied_bytes += fragment.len_bytes();
        self.measured.push_front(Measured::Kept(fragment));
    }

    fn begin_read(&mut self, Keys { tag, request }: Keys) {
        self.read = Some(Read::new(tag, Reading::new(request, self.revision)));
    }

    /// Continues to collect or divide the current range, and returns the work that this took.
    fn read_on(&mut self, max_work: usize, cx: &Context<'_>) -> Handled<usize> {
        let store = cx.replica.store();
        let limits = &cx.shared.limits;
        let read = self.read.as_mut().expect("a range is being read");

        let Some(is_kept) = read.is_kept else {
            let began = store.work();
            if store.collect(&mut read.reading, max_work)? {
                let found = read.reading.found();
                let is_next = !self.pieces.iter().rev().any(|it| matches!(it, Piece::Keys(_)));
                let is_kept = is_next || self.kept_keys + found <= KEPT_TURNS * limits.turn_keys;
                match is_kept {
                    true => self.kept_keys += found,
                    false => self.dropped_keys = self.dropped_keys.max(found),
                }
                read.is_kept = Some(is_kept);
            }
            return Ok((store.work() - began) as usize);
        };

        if read.reading.found() == 0 {
            self.end_read();
            return Ok(1);
        }

        let versions = read.reading.take(limits.part_bytes);
        let keys = KeyValues::new(read.tag, versions.into(), read.reading.request().keys_only);
        let work = if read.reading.found() == 0 { keys.count() } else { max_work };
        let fragment = Fragment::Keys(keys);
        read.len_bytes += fragment.len_bytes();
        read.fragments.extend(is_kept.then_some(fragment));
        Ok(work)
    }

    fn end_read(&mut self) {
        let Read { tag, reading, is_kept, fragments, len_bytes } =
            self.read.take().expect("a range is being read");
        fragments.into_iter().rev().for_each(|it| self.measured.push_front(Measured::Kept(it)));
        if is_kept == Some(false) {
            let request = reading.request().clone();
            self.measured.push_front(Measured::Dropped(Keys { tag, request }));
        }
        if self.phase == Phase::Measuring {
            self.len_bytes += len_bytes;
            if tag == KVS {
                self.prepend(Fragment::Fields(reading.summary(self.header).encode_to_vec()));
            }
        }
    }
}
