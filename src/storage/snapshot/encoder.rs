//! Encodes items into the frames of a snapshot.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::FIRST_VERSION;
use super::frame::{
    FRAME_HEADER_BYTES, FULL_PAYLOAD_BYTES, Frame, FrameKind, FrameWriter, open_frame,
};
use crate::proto::mvccpb::KeyValue;
use crate::types::{
    AuthPart, ClaimPart, ClusterId, Format, HistoryStart, Lease, MAX_KEY_BYTES, MAX_TXN_BYTES,
    SnapshotMeta, Supplement,
};

/// Encodes a snapshot, one frame at a time. The returned pieces, in order, are the file. Each piece
/// has whole blocks.
#[derive(Debug)]
pub struct SnapshotEncoder {
    version: u32,
    frames: FrameWriter,
    /// The header, until the first piece is returned.
    header: Option<Bytes>,
    /// The open frame of items, and their number.
    frame: BytesMut,
    count: u32,
    items: u64,
}

impl SnapshotEncoder {
    /// Begins a snapshot of `cluster`'s keys at `meta.index`. Without a `compacted` revision, it
    /// has version 1.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        meta: &SnapshotMeta,
        compacted: Option<HistoryStart>,
    ) -> SnapshotEncoder {
        SnapshotEncoder::with_keys(cluster, meta, compacted, 0)
    }

    /// Does the same, and tells the reader how many keys to prepare for.
    #[must_use]
    pub fn with_keys(
        cluster: ClusterId,
        meta: &SnapshotMeta,
        compacted: Option<HistoryStart>,
        keys: usize,
    ) -> SnapshotEncoder {
        let version = FIRST_VERSION + compacted.map_or(0, |start| u32::from(start.format.0));
        let mut header = BytesMut::new();
        header.put_u32_le(version);
        header.put_u64_le(cluster.0);
        header.put_u64_le(meta.index.0);
        header.put_u64_le(meta.term.0);
        header.put_u64_le(meta.revision.0);
        if let Some(compacted) = compacted {
            header.put_u64_le(compacted.revision.0);
        }
        meta.configuration.encode(&mut header);
        let mut frames = FrameWriter::new();
        let header = Some(frames.write(FrameKind::Header, keys.try_into().unwrap_or(0), &header));
        SnapshotEncoder { version, frames, header, frame: open_frame(0), count: 0, items: 0 }
    }

    /// Adds an item. Returns a piece of the file about every 256 KiB.
    #[must_use]
    pub fn push(&mut self, item: &KeyValue) -> Option<Bytes> {
        let KeyValue { key, value, mod_revision, .. } = item;
        let within = (1..=MAX_KEY_BYTES).contains(&key.len()) && value.len() <= MAX_TXN_BYTES;
        assert!(within, "an item outside the limits is in the store");
        if self.version == FIRST_VERSION {
            self.frame.put_u16_le(key.len() as u16);
            self.frame.put_u32_le(value.len() as u32);
            self.frame.put_i64_le(*mod_revision);
            self.frame.put_slice(key);
            self.frame.put_slice(value);
        } else {
            item.encode_length_delimited(&mut self.frame).expect("the buffer grows");
        }
        self.count += 1;
        self.items += 1;
        if self.frame.len() < FRAME_HEADER_BYTES + FULL_PAYLOAD_BYTES {
            return None;
        }
        // The last item of a frame takes it beyond the full size.
        let frame = self.close_frame(FULL_PAYLOAD_BYTES / 8 * 9);
        Some(self.piece(frame))
    }

    /// Adds up to 65,536 leases. Returns a piece of the file if there are any.
    #[must_use]
    pub fn push_leases(&mut self, leases: &[Lease]) -> Option<Bytes> {
        if leases.is_empty() {
            return None;
        }
        let numbers = |it: &Lease| [it.id.cast_unsigned(), it.ttl_s, it.left_ms.unwrap_or(0)];
        let payload: Vec<u8> = leases.iter().flat_map(numbers).flat_map(u64::to_le_bytes).collect();
        self.items += leases.len() as u64;
        let frame = self.frames.write(FrameKind::Leases, leases.len() as u32, &payload);
        Some(self.piece(frame))
    }

    /// Adds users and roles. Returns a piece of the file.
    #[must_use]
    pub fn push_auth(&mut self, part: &AuthPart) -> Bytes {
        self.items += 1;
        let frame = self.frames.write(FrameKind::Auth, 1, &part.encode_to_vec());
        self.piece(frame)
    }

    /// Adds claims, after all items. Returns a piece of the file.
    #[must_use]
    pub fn push_claims(&mut self, part: &ClaimPart) -> Bytes {
        self.items += 1;
        self.after_items(FrameKind::Claims, 1, &part.encode_to_vec())
    }

    /// Adds a supplement. Returns a piece of the file, unless its version has no supplements.
    #[must_use]
    pub fn push_supplement(&mut self, part: &Supplement) -> Option<Bytes> {
        if self.version < FIRST_VERSION + u32::from(Format::SHARED.0) {
            return None;
        }
        self.items += 1;
        Some(self.after_items(FrameKind::Supplement, 1, &part.to_bytes()))
    }

    /// Adds a frame of another snapshot. Returns a piece of the file.
    pub(super) fn push_frame(&mut self, frame: &Frame) -> Bytes {
        let frame = self.frames.write(frame.kind, frame.count, &frame.payload);
        self.piece(frame)
    }

    /// Returns the last piece of the file.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        self.after_items(FrameKind::Footer, 0, &self.items.to_le_bytes())
    }

    /// Returns a piece with the remaining items and a further frame.
    fn after_items(&mut self, kind: FrameKind, count: u32, payload: &[u8]) -> Bytes {
        let items = if self.count > 0 { self.close_frame(0) } else { Bytes::new() };
        let frame = self.frames.write(kind, count, payload);
        [self.piece(items), frame].concat().into()
    }

    /// Returns the frame of items, and opens one with capacity for `next_bytes`.
    fn close_frame(&mut self, next_bytes: usize) -> Bytes {
        let frame = std::mem::replace(&mut self.frame, open_frame(next_bytes));
        self.frames.close(FrameKind::Items as u32, std::mem::take(&mut self.count), frame)
    }

    /// Puts the header before the first frame.
    fn piece(&mut self, frame: Bytes) -> Bytes {
        match self.header.take() {
            Some(header) => [header, frame].concat().into(),
            None => frame,
        }
    }
}
