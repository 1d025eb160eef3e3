//! Reads and writes the checksummed frames that a snapshot file consists of.
//!
//! A frame is a header, a payload, and zeros up to the next multiple of 4 KiB. The header consists
//! of six little-endian u32s: the checksum, a magic number, the kind, the frame's number, the
//! payload's length, and a count. Each checksum continues from that of the previous frame, so a
//! frame is valid only at its place in its own file. The parent module describes the payloads.

use bytes::{BufMut, Bytes, BytesMut};

use super::{MAX_FIELD_BYTES, SnapshotError};
use crate::aligned::aligned_buffer;
use crate::storage::op::BLOCK_BYTES;
use crate::types::{MAX_KEY_BYTES, MAX_TXN_BYTES};

/// The maximum size of a frame, including its zero padding. It bounds the buffers of readers.
pub const MAX_FRAME_BYTES: usize = 9 << 20;
/// The maximum size of a snapshot's first frame, the header.
pub(in crate::storage) const MAX_HEADER_BYTES: usize = 2 << 20;

/// The payload size at which a frame of key versions is full, and the next frame begins.
pub(super) const FULL_PAYLOAD_BYTES: usize = 256 << 10;

pub(super) const FRAME_HEADER_BYTES: usize = 24;
const MAGIC: u32 = 0x6e73_6b6d; // "mksn"

// A nearly full frame must still fit the largest key version and its padding.
const _: () = assert!(
    FRAME_HEADER_BYTES
        + FULL_PAYLOAD_BYTES
        + MAX_FIELD_BYTES
        + MAX_KEY_BYTES
        + MAX_TXN_BYTES
        + BLOCK_BYTES
        <= MAX_FRAME_BYTES
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    Header = 1,
    Items = 2,
    Footer = 3,
    Leases = 4,
    Auth = 5,
    Claims = 6,
    Section = 7,
    KeyLeases = 8,
}

/// A frame whose checksum is correct.
#[derive(Debug)]
pub(super) struct SnapshotFrame {
    pub(super) kind: FrameKind,
    /// The number of key versions or leases in the frame. In the header frame, the number of keys
    /// in the snapshot.
    pub(super) count: u32,
    pub(super) payload: Bytes,
}

/// Encodes consecutive frames. It numbers them, and chains each checksum to the previous one.
#[derive(Debug)]
pub(super) struct SnapshotFrameWriter {
    number: u32,
    prev_crc: u32,
}

/// Reads and verifies frames from bytes that arrive in chunks.
#[derive(Debug)]
pub(super) struct SnapshotFrameReader {
    /// The start of a frame that spans several chunks. Only such frames are copied.
    buffer: BytesMut,
    /// The unread bytes that follow `buffer`. Empty after
    /// [`next_frame`](SnapshotFrameReader::next_frame) has returned `None`.
    chunk: Bytes,
    number: u32,
    prev_crc: u32,
}

impl SnapshotFrameWriter {
    pub(super) fn new() -> SnapshotFrameWriter {
        SnapshotFrameWriter { number: 0, prev_crc: 0 }
    }

    pub(super) fn write(&mut self, kind: FrameKind, count: u32, payload: &[u8]) -> Bytes {
        self.write_raw(kind as u32, count, payload)
    }

    /// Encodes a frame whose kind is given as a number, so that tests can also write unknown kinds.
    pub(super) fn write_raw(&mut self, kind: u32, count: u32, payload: &[u8]) -> Bytes {
        let mut frame = open_frame(payload.len());
        frame.put_slice(payload);
        self.close(kind, count, frame)
    }

    /// Fills in the header, checksum and padding of a frame from [`open_frame`] whose payload has
    /// been appended.
    pub(super) fn close(&mut self, kind: u32, count: u32, mut frame: BytesMut) -> Bytes {
        debug_assert!(
            frame.len() >= FRAME_HEADER_BYTES,
            "an open frame starts with a blank header"
        );
        let len = frame.len();
        let padded = len.next_multiple_of(BLOCK_BYTES);
        assert!(padded <= MAX_FRAME_BYTES, "a frame of {padded} bytes is over the limit");

        let mut header = &mut frame[4..FRAME_HEADER_BYTES];
        for number in [MAGIC, kind, self.number, (len - FRAME_HEADER_BYTES) as u32, count] {
            header.put_u32_le(number);
        }
        self.prev_crc = chained_crc(self.prev_crc, &frame[4..]);
        frame[0..4].copy_from_slice(&self.prev_crc.to_le_bytes());

        frame.put_bytes(0, padded - len);
        self.number = self.number.checked_add(1).expect("a snapshot has fewer than 2^32 frames");
        frame.freeze()
    }
}

impl SnapshotFrameReader {
    pub(super) fn new() -> SnapshotFrameReader {
        SnapshotFrameReader { buffer: BytesMut::new(), chunk: Bytes::new(), number: 0, prev_crc: 0 }
    }

    /// Resets the reader to continue at a frame whose first bytes are `prefix`, for salvaging a
    /// corrupt file. `prev_crc` is the checksum of the previous frame. Returns the frame's stored
    /// checksum and its size, both unverified, or `None` if `prefix` is not a frame header.
    pub(super) fn resume(&mut self, prefix: &[u8], prev_crc: u32) -> Option<(u32, usize)> {
        let header = prefix.first_chunk::<FRAME_HEADER_BYTES>()?;
        let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        *self = SnapshotFrameReader { number: u32_at(12), prev_crc, ..SnapshotFrameReader::new() };
        let padded = (FRAME_HEADER_BYTES + u32_at(16) as usize).next_multiple_of(BLOCK_BYTES);
        (u32_at(4) == MAGIC).then_some((u32_at(0), padded.min(MAX_FRAME_BYTES)))
    }

    /// Returns the number of the next frame.
    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Returns whether any unread bytes remain.
    pub(super) fn has_more(&self) -> bool {
        !self.buffer.is_empty() || !self.chunk.is_empty()
    }

    pub(super) fn feed(&mut self, chunk: Bytes) {
        self.buffer.extend_from_slice(&std::mem::replace(&mut self.chunk, chunk));
        assert!(self.buffer.len() <= MAX_FRAME_BYTES, "take the parts before feeding more");
    }

    /// Returns the next `len` bytes without consuming them, or `None` if they have not all arrived.
    fn peek(&mut self, len: usize) -> Option<&[u8]> {
        if self.buffer.is_empty() && self.chunk.len() >= len {
            return Some(&self.chunk[..len]);
        }
        let missing = len.saturating_sub(self.buffer.len());
        self.buffer.reserve(missing);
        self.buffer.extend_from_slice(&self.chunk.split_to(missing.min(self.chunk.len())));
        self.buffer.get(..len)
    }

    /// Returns the next frame, or `None` until all of its bytes have arrived.
    pub(super) fn next_frame(&mut self) -> Result<Option<SnapshotFrame>, SnapshotError> {
        let corrupt = SnapshotError::Frame { number: self.number };
        let header = self
            .peek(FRAME_HEADER_BYTES)
            .and_then(|bytes| bytes.first_chunk::<FRAME_HEADER_BYTES>());
        let Some(&header) = header else { return Ok(None) };

        let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        let crc = u32_at(0);
        let kind = u32_at(8);
        let count = u32_at(20);
        let len = FRAME_HEADER_BYTES + u32_at(16) as usize;
        let padded = len.next_multiple_of(BLOCK_BYTES);
        if u32_at(4) != MAGIC || u32_at(12) != self.number || padded > MAX_FRAME_BYTES {
            return Err(corrupt);
        }

        if self.peek(padded).is_none() {
            return Ok(None);
        }
        let frame = if self.buffer.is_empty() {
            self.chunk.split_to(padded)
        } else {
            self.buffer.split_to(padded).freeze()
        };

        let is_padding_zero = frame[len..].iter().all(|byte| *byte == 0);
        if crc != chained_crc(self.prev_crc, &frame[4..len]) || !is_padding_zero {
            return Err(corrupt);
        }

        let kind = match kind {
            1 => FrameKind::Header,
            2 => FrameKind::Items,
            3 => FrameKind::Footer,
            4 => FrameKind::Leases,
            5 => FrameKind::Auth,
            6 => FrameKind::Claims,
            7 => FrameKind::Section,
            8 => FrameKind::KeyLeases,
            _ => return Err(SnapshotError::Content { number: self.number }),
        };

        self.prev_crc = crc;
        self.number = self.number.checked_add(1).ok_or(corrupt)?;
        Ok(Some(SnapshotFrame { kind, count, payload: frame.slice(FRAME_HEADER_BYTES..len) }))
    }
}

/// Returns a frame with a blank header and capacity for a payload of this size. The buffer is
/// aligned for direct I/O, so it is written to disk without a copy unless it outgrows that
/// capacity.
pub(super) fn open_frame(payload_bytes: usize) -> BytesMut {
    let padded = (FRAME_HEADER_BYTES + payload_bytes).next_multiple_of(BLOCK_BYTES);
    let mut frame = aligned_buffer(padded);
    frame.put_bytes(0, FRAME_HEADER_BYTES);
    frame
}

fn chained_crc(before: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.update(bytes);
    hasher.finalize()
}
