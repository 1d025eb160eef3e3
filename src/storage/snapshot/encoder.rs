//! Encodes items into the frames of a snapshot.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::FIRST_VERSION;
use super::frame::{FULL_PAYLOAD_BYTES, FrameKind, FrameWriter};
use crate::proto::mvccpb::KeyValue;
use crate::types::{
    AuthPart, ClusterId, HistoryStart, Lease, MAX_KEY_BYTES, MAX_TXN_BYTES, SnapshotMeta,
};

/// Encodes a snapshot, one frame at a time. The returned pieces, in order, are the file. Each piece
/// has whole blocks.
#[derive(Debug)]
pub struct SnapshotEncoder {
    version: u32,
    frames: FrameWriter,
    /// The header, until the first piece is returned.
    ready: BytesMut,
    payload: BytesMut,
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
        let ready = BytesMut::from(&frames.write(FrameKind::Header, 0, &header)[..]);
        SnapshotEncoder { version, frames, ready, payload: BytesMut::new(), count: 0, items: 0 }
    }

    /// Adds an item. Returns a piece of the file about every 256 KiB.
    #[must_use]
    pub fn push(&mut self, item: &KeyValue) -> Option<Bytes> {
        let KeyValue { key, value, mod_revision, .. } = item;
        let within = (1..=MAX_KEY_BYTES).contains(&key.len()) && value.len() <= MAX_TXN_BYTES;
        assert!(within, "an item outside the limits is in the store");
        if self.version == FIRST_VERSION {
            self.payload.put_u16_le(key.len() as u16);
            self.payload.put_u32_le(value.len() as u32);
            self.payload.put_i64_le(*mod_revision);
            self.payload.put_slice(key);
            self.payload.put_slice(value);
        } else {
            item.encode_length_delimited(&mut self.payload).expect("the buffer grows");
        }
        self.count += 1;
        self.items += 1;
        if self.payload.len() < FULL_PAYLOAD_BYTES {
            return None;
        }
        self.close_frame();
        Some(self.ready.split().freeze())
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
        self.ready.extend_from_slice(&self.frames.write(
            FrameKind::Leases,
            leases.len() as u32,
            &payload,
        ));
        Some(self.ready.split().freeze())
    }

    /// Adds users and roles. Returns a piece of the file.
    #[must_use]
    pub fn push_auth(&mut self, part: &AuthPart) -> Bytes {
        self.items += 1;
        self.ready.extend_from_slice(&self.frames.write(FrameKind::Auth, 1, &part.encode_to_vec()));
        self.ready.split().freeze()
    }

    /// Returns the last piece of the file.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        if self.count > 0 {
            self.close_frame();
        }
        let footer = self.frames.write(FrameKind::Footer, 0, &self.items.to_le_bytes());
        self.ready.extend_from_slice(&footer);
        self.ready.freeze()
    }

    fn close_frame(&mut self) {
        let frame = self.frames.write(FrameKind::Items, self.count, &self.payload);
        self.ready.extend_from_slice(&frame);
        self.payload.clear();
        self.count = 0;
    }
}
