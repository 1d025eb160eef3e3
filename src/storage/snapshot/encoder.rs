//! Encodes a store's key versions, leases, users and other state into a snapshot file.
//!
//! The file is a sequence of checksummed *frames*, whose layout the parent module shows. An *item*
//! is one version of a key. Items are collected in an open frame until it is full. Every other kind
//! of data gets its own frame at once.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::frame::{
    FRAME_HEADER_BYTES, FULL_PAYLOAD_BYTES, FrameKind, SnapshotFrame, SnapshotFrameWriter,
    open_frame,
};
use super::{FIRST_VERSION, leases};
use crate::proto::mvccpb::KeyValue;
use crate::types::{
    AuthSnapshotPart, ClaimSnapshotPart, ClusterId, HistoryStart, Lease, MAX_KEY_BYTES,
    MAX_TXN_BYTES, SnapshotMeta, SnapshotSection, StoreFormat,
};

/// Encodes a snapshot, one frame at a time. The returned chunks, concatenated in order, form the
/// file. Each chunk consists of whole 4 KiB blocks.
#[derive(Debug)]
pub struct SnapshotEncoder {
    version: u32,
    frames: SnapshotFrameWriter,
    /// The encoded first frame of the file, with the snapshot's metadata. It is prepended to the
    /// first bytes that the encoder returns, and is `None` afterwards.
    header: Option<Bytes>,
    /// The frame to which items are currently being added.
    frame: BytesMut,
    frame_item_count: u32,
    /// The total that the footer will state: one per key version, per lease, and per frame of
    /// users, lock claims or other sections.
    item_count: u64,
}

impl SnapshotEncoder {
    /// Begins a snapshot of `cluster`'s store at `meta.index`. If `compacted` is `None`, the
    /// snapshot has version 1, which has no history.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        meta: &SnapshotMeta,
        compacted: Option<HistoryStart>,
    ) -> SnapshotEncoder {
        SnapshotEncoder::with_keys(cluster, meta, compacted, 0)
    }

    /// Begins a snapshot like [`new`](SnapshotEncoder::new), and records the number of keys in the
    /// header so that a reader can reserve memory.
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

        let mut frames = SnapshotFrameWriter::new();
        let header = Some(frames.write(FrameKind::Header, keys.try_into().unwrap_or(0), &header));
        SnapshotEncoder {
            version,
            frames,
            header,
            frame: open_frame(0),
            frame_item_count: 0,
            item_count: 0,
        }
    }

    /// Adds a key version to the snapshot. Versions are buffered, and about every 256 KiB the next
    /// bytes of the file are returned for the caller to write.
    #[must_use]
    pub fn push(&mut self, item: &KeyValue) -> Option<Bytes> {
        let KeyValue { key, value, mod_revision, .. } = item;
        let is_within_limits =
            (1..=MAX_KEY_BYTES).contains(&key.len()) && value.len() <= MAX_TXN_BYTES;
        assert!(is_within_limits, "an item outside the limits is in the store");

        if self.version == FIRST_VERSION {
            self.frame.put_u16_le(key.len() as u16);
            self.frame.put_u32_le(value.len() as u32);
            self.frame.put_i64_le(*mod_revision);
            self.frame.put_slice(key);
            self.frame.put_slice(value);
        } else {
            item.encode_length_delimited(&mut self.frame).expect("the buffer grows");
        }

        self.frame_item_count += 1;
        self.item_count += 1;
        if self.frame.len() < FRAME_HEADER_BYTES + FULL_PAYLOAD_BYTES {
            return None;
        }

        // Reserve an eighth more for the next frame, because its last item will take it beyond the
        // nominal size.
        let frame = self.close_frame(FULL_PAYLOAD_BYTES / 8 * 9);
        Some(self.with_header(frame))
    }

    /// Adds up to 65,536 leases. Returns a chunk of the file, or `None` if `leases` is empty. If
    /// this snapshot version predates key leases, they are written as ordinary ones.
    #[must_use]
    pub fn push_leases(&mut self, leases: &[Lease]) -> Option<Bytes> {
        let has_kinds = self.version >= FIRST_VERSION + u32::from(StoreFormat::KEY_LEASES.0);
        let (of_keys, ordinary): (Vec<_>, Vec<_>) =
            leases.iter().partition(|lease| has_kinds && lease.belongs_to_key());
        self.item_count += leases.len() as u64;

        let frames = [
            (FrameKind::Leases, ordinary.len(), leases::encode_ordinary(&ordinary)),
            (FrameKind::KeyLeases, of_keys.len(), leases::encode_key_leases(&of_keys)),
        ];
        let written = frames
            .into_iter()
            .filter(|(_, count, _)| *count > 0)
            .map(|(kind, count, payload)| self.frames.write(kind, count as u32, &payload))
            .reduce(|first, second| [first, second].concat().into())?;
        Some(self.with_header(written))
    }

    /// Adds users and roles to the snapshot. Returns the next bytes of the file, for the caller to
    /// write.
    #[must_use]
    pub fn push_auth(&mut self, part: &AuthSnapshotPart) -> Bytes {
        self.item_count += 1;
        let frame = self.frames.write(FrameKind::Auth, 1, &part.encode_to_vec());
        self.with_header(frame)
    }

    /// Adds lock claims, which track the calls that rely on each lock key. They must follow all key
    /// versions. Returns a chunk of the file.
    #[must_use]
    pub fn push_claims(&mut self, part: &ClaimSnapshotPart) -> Bytes {
        self.item_count += 1;
        self.write_after_items(FrameKind::Claims, 1, &part.encode_to_vec())
    }

    /// Adds a section (quotas, owners of leases, or the summary of compacted deletes), and returns
    /// a chunk of the file. Returns `None` and drops the section if this snapshot version predates
    /// sections.
    #[must_use]
    pub fn push_section(&mut self, part: &SnapshotSection) -> Option<Bytes> {
        if self.version < FIRST_VERSION + u32::from(StoreFormat::QUOTAS.0) {
            return None;
        }
        self.item_count += 1;
        Some(self.write_after_items(FrameKind::Section, 1, &part.to_bytes()))
    }

    /// Copies a frame of another snapshot into this one, with a new frame number and checksum.
    /// Returns the next bytes of the file, for the caller to write.
    pub(super) fn push_frame(&mut self, frame: &SnapshotFrame) -> Bytes {
        let frame = self.frames.write(frame.kind, frame.count, &frame.payload);
        self.with_header(frame)
    }

    /// Adds the footer, and returns the last chunk of the file.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        self.write_after_items(FrameKind::Footer, 0, &self.item_count.to_le_bytes())
    }

    /// Closes the current frame of items, if it has any, and writes another frame after it. Returns
    /// both as one chunk.
    fn write_after_items(&mut self, kind: FrameKind, count: u32, payload: &[u8]) -> Bytes {
        let items = if self.frame_item_count > 0 { self.close_frame(0) } else { Bytes::new() };
        let frame = self.frames.write(kind, count, payload);
        [self.with_header(items), frame].concat().into()
    }

    /// Closes and returns the current frame of items, and opens a new one with capacity for
    /// `next_bytes`.
    fn close_frame(&mut self, next_bytes: usize) -> Bytes {
        debug_assert!(self.frame_item_count > 0, "a frame of items is never empty");
        let frame = std::mem::replace(&mut self.frame, open_frame(next_bytes));
        self.frames.close(
            FrameKind::Items as u32,
            std::mem::take(&mut self.frame_item_count),
            frame,
        )
    }

    /// Returns the bytes to write for `frame`. The first call prepends the snapshot's header, which
    /// must begin the file.
    fn with_header(&mut self, frame: Bytes) -> Bytes {
        match self.header.take() {
            Some(header) => [header, frame].concat().into(),
            None => frame,
        }
    }
}
