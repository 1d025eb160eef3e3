//! Defines the snapshot file, which holds the whole store at one log index. It is written once, and
//! sent to peers unchanged.
//!
//! A snapshot is a sequence of frames, each padded with zeros to whole blocks of 4 KiB: one header,
//! any number of frames of users, leases, items, lock claims and other sections, and one footer. An
//! *item* is one version of a key. *Lock claims* track the `Lock` and `Campaign` calls that rely on
//! each lock key. The *owner* of a lease is the user who granted it.
//!
//! ```text
//!  0        4       8      12       16       20      24
//!  +--------+-------+------+--------+--------+-------+-------------------+-----------+
//!  | crc32  | magic | kind | number | length | count | payload           | zeros     |
//!  +--------+-------+------+--------+--------+-------+-------------------+-----------+
//!     u32      u32     u32    u32      u32      u32     length bytes
//!
//!  header  kind 1   +---------+---------+-------+------+----------+-----------+-------------------+
//!                   | version | cluster | index | term | revision | compacted | configuration ... |
//!                   +---------+---------+-------+------+----------+-----------+-------------------+
//!                       u32       u64      u64     u64      u64        u64
//!                   `count` is the number of keys, or 0. It only helps the reader to reserve memory
//!  items   kind 2   `count` times the length of an `mvccpb.KeyValue`, a varint, and the message
//!  leases  kind 4   `count` times the id, the time to live in seconds, and the milliseconds that are
//!                   left or 0, each of 64 bits. The footer counts them as items
//!  key     kind 8   `count` times these varints: the difference from the previous id, the time to
//!  leases           live, the milliseconds that are left or 0, the spent seconds, the revision at
//!                   which the lease lost its key or 0, and in the former case the hash of that key
//!  users   kind 5   an `AuthSnapshotPart`. The footer counts the frame as one item
//!  claims  kind 6   a `ClaimSnapshotPart`, after all items. The footer counts the frame as one item
//!  others  kind 7   a `SnapshotSection`: the quotas, before all items; owners of leases; or the summary of
//!                   the compacted deletes. The footer counts the frame as one item
//!  footer  kind 3   +-------+
//!                   | items |
//!                   +-------+
//!                      u64
//! ```
//!
//! Version 1 has no compacted revision, and its items are:
//!
//! ```text
//!                   +---------+-----------+----------+---------+-----------+
//!                   | key len | value len | revision | key ... | value ... |
//!                   +---------+-----------+----------+---------+-----------+
//!                      u16        u32         u64
//! ```
//!
//! The snapshot version is one more than the [`StoreFormat`](crate::types::StoreFormat) of the
//! store. Version 2 has no leases and no users. Version 3 has no claims, no member list in its
//! configuration, and no value above 1.5 MiB. Versions 4 and 5 have no frames of kind 7, and
//! versions up to 6 none of kind 8.
//!
//! `number` counts the frames from 0. `crc32` covers a frame from byte 4 to its payload's end and
//! begins with the checksum of the frame before (the first one with 0). So each checksum covers all
//! frames so far, and the footer's covers the whole file. Lost frames, frames out of order and
//! frames of another snapshot are detected.
//!
//! The encoder and the decoder hold one frame at a time, whatever the size of the store.

mod decoder;
mod encoder;
mod frame;
mod leases;

use thiserror::Error;

pub use crate::storage::snapshot::decoder::{
    SnapshotDecoder, SnapshotPart, SnapshotSummary, read_intact_parts, read_parts, read_snapshot,
    snapshot_format,
};
pub(super) use crate::storage::snapshot::decoder::{read_header, version_of};
pub use crate::storage::snapshot::encoder::SnapshotEncoder;
pub use crate::storage::snapshot::frame::MAX_FRAME_BYTES;
pub(super) use crate::storage::snapshot::frame::MAX_HEADER_BYTES;

/// The first snapshot version, which stores only the current value of each key.
const FIRST_VERSION: u32 = 1;
/// The latest snapshot version. Each store format has its own.
pub const VERSION: u32 = FIRST_VERSION + crate::types::StoreFormat::LATEST.0 as u32;

/// The size of an item's header in version 1.
const V1_ITEM_HEADER_BYTES: usize = 14;
/// The maximum encoded size of an item, excluding its key and value, from version 2 on.
const MAX_FIELD_BYTES: usize = 64;

/// The reason why bytes are not a valid snapshot.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SnapshotError {
    /// A frame is corrupt, out of order, or from another snapshot.
    #[error("frame {number} is damaged")]
    Frame {
        /// The number of the expected frame, from 0.
        number: u32,
    },
    /// A frame's checksum is correct, but its content is invalid.
    #[error("frame {number} has invalid content")]
    Content {
        /// The number of the frame, from 0.
        number: u32,
    },
    /// The format version is unknown.
    #[error("the snapshot has format version {0}, this version of mokv reads 1 to {VERSION}")]
    Version(u32),
    /// The bytes end before the footer.
    #[error("the snapshot ends in the middle, after {frames} frames")]
    Unfinished {
        /// The number of complete frames.
        frames: u32,
    },
    /// There are bytes after the footer.
    #[error("there are bytes after the snapshot's end")]
    Trailing,
    /// The footer states a wrong number of items.
    #[error("the snapshot's footer states {said} items, but there are {found}")]
    Count {
        /// The number of items according to the footer.
        said: u64,
        /// The number of items that the frames contain.
        found: u64,
    },
}

/// The reason why bytes cannot be appended to a snapshot.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SnapshotWriteError {
    /// No snapshot was begun.
    #[error("no snapshot was begun")]
    NotBegun,
    /// The bytes would leave a gap or overlap.
    #[error("got snapshot bytes at offset {offset}, expected offset {expected}")]
    Misplaced {
        /// The offset at which the caller tried to write.
        offset: u64,
        /// The current end of the snapshot.
        expected: u64,
    },
    /// The bytes are not whole blocks.
    #[error("{len_bytes} bytes of a snapshot are not whole blocks of 4096")]
    Unaligned {
        /// The length of the rejected bytes.
        len_bytes: usize,
    },
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::mvccpb::KeyValue;
    use crate::storage::op::BLOCK_BYTES;
    use crate::types::{
        ClaimSnapshotPart, ClusterId, ClusterMember, Configuration, HistoryStart, Index, NodeId,
        Revision, SnapshotMeta, StoreFormat, StoredClaim, Term,
    };

    type Items = Vec<KeyValue>;

    /// The compacted revision of snapshots with history.
    const COMPACTED: Option<HistoryStart> =
        Some(HistoryStart { format: StoreFormat::LATEST, revision: Revision(5) });

    fn meta() -> SnapshotMeta {
        let member = ClusterMember {
            name: "one".into(),
            peer_addr: "one:8401".into(),
            rpc_addr: "one:8400".into(),
        };
        SnapshotMeta {
            index: Index(9),
            term: Term(4),
            revision: Revision(70),
            configuration: Configuration {
                voters: [NodeId(5)].into(),
                members: [(NodeId(5), member)].into(),
                ..Configuration::default()
            },
        }
    }

    fn encode(items: &Items) -> Vec<u8> {
        encode_as(items, COMPACTED)
    }

    fn encode_as(items: &Items, compacted: Option<HistoryStart>) -> Vec<u8> {
        let mut encoder = SnapshotEncoder::new(ClusterId(3), &meta(), compacted);
        let mut file = Vec::new();
        for item in items {
            file.extend(encoder.push(item).unwrap_or_default());
        }
        file.extend(encoder.finish());
        assert!(file.len().is_multiple_of(BLOCK_BYTES));
        file
    }

    /// Decodes a file that arrives in chunks of `chunk_bytes`.
    fn decode(file: &[u8], chunk_bytes: usize) -> Result<(SnapshotSummary, Items), SnapshotError> {
        let mut decoder = SnapshotDecoder::new();
        let mut items = Items::new();
        for chunk in file.chunks(chunk_bytes) {
            decoder.feed(chunk.to_vec());
            while let Some(part) = decoder.next_part()? {
                if let SnapshotPart::Items(part) = part {
                    items.extend(part);
                }
            }
        }
        Ok((decoder.finish()?, items))
    }

    fn item(key: Vec<u8>, value: Vec<u8>, revision: i64) -> KeyValue {
        KeyValue {
            key: key.into(),
            value: value.into(),
            mod_revision: revision,
            create_revision: revision,
            version: 1,
            lease: 0,
        }
    }

    fn large(count: i64) -> Items {
        (0..count).map(|n| item(n.to_le_bytes().to_vec(), vec![n as u8; 3000], n + 1)).collect()
    }

    #[test]
    fn an_empty_map_is_a_header_and_a_footer() {
        let file = encode(&Items::new());
        assert_eq!(file.len(), 2 * BLOCK_BYTES);
        let (summary, items) = decode(&file, file.len()).expect("a sound snapshot");
        assert_eq!((summary.cluster, summary.meta, summary.items), (ClusterId(3), meta(), 0));
        assert!(items.is_empty());
        assert_eq!(read_header(&file), Ok((ClusterId(3), meta())));
    }

    #[test]
    fn claims_follow_the_items() {
        let claims = vec![StoredClaim { key: "key".into(), id: 9 }];
        let items = large(1);
        let part = ClaimSnapshotPart { epoch: 2, claims };
        let mut encoder = SnapshotEncoder::new(ClusterId(3), &meta(), COMPACTED);
        assert_eq!(encoder.push(&items[0]), None);
        let mut decoder = SnapshotDecoder::new();
        decoder.feed([encoder.push_claims(&part), encoder.finish()].concat());
        let parts: Vec<_> = std::iter::from_fn(|| decoder.next_part().expect("valid")).collect();
        let expected =
            [SnapshotPart::Items(items), SnapshotPart::Claims(part), SnapshotPart::Footer];
        assert_eq!(parts[1..], expected);
    }

    #[test]
    fn the_header_announces_the_keys() {
        let mut decoder = SnapshotDecoder::new();
        decoder.feed(SnapshotEncoder::with_keys(ClusterId(3), &meta(), COMPACTED, 7).finish());
        assert_matches!(decoder.next_part(), Ok(Some(SnapshotPart::Header { keys: 7, .. })));
    }

    #[test]
    fn a_large_map_is_streamed_in_frames_of_bounded_size() {
        let items = large(1000);
        let mut encoder = SnapshotEncoder::new(ClusterId(3), &meta(), COMPACTED);
        let mut chunks: Vec<Bytes> = items.iter().filter_map(|item| encoder.push(item)).collect();
        chunks.push(encoder.finish());
        assert!(chunks.len() > 10);
        assert!(chunks.iter().all(|chunk| chunk.len() < 400 << 10));
        let (_, read) = decode(&chunks.concat(), 1 << 20).expect("a sound snapshot");
        assert_eq!(read, items);
    }

    #[test]
    fn a_truncated_or_extended_file_is_rejected() {
        let file = encode(&large(200));
        for blocks in 0..file.len() / BLOCK_BYTES {
            let cut = &file[..blocks * BLOCK_BYTES];
            assert_matches!(decode(cut, 1 << 16), Err(SnapshotError::Unfinished { .. }));
        }
        let longer = [file, vec![0; BLOCK_BYTES]].concat();
        assert_eq!(decode(&longer, 1 << 16).err(), Some(SnapshotError::Trailing));
    }

    #[test]
    fn a_frame_of_another_snapshot_is_rejected() {
        let ours = encode(&large(200));
        let mut other_items = large(200);
        other_items[0].lease = 1;
        let mut mixed = encode(&other_items);
        assert_eq!(mixed.len(), ours.len());
        // The last frames of both files hold the same items at the same offset. Only the checksum
        // chain from the earlier frames differs.
        let from = ours.len() - BLOCK_BYTES;
        mixed[from..].copy_from_slice(&ours[from..]);
        assert_matches!(decode(&mixed, 1 << 16), Err(SnapshotError::Frame { .. }));
    }

    #[test]
    fn a_footer_with_a_wrong_count_is_rejected() {
        let mut frames = frame::SnapshotFrameWriter::new();
        let header = encode(&Items::new());
        let length = u32::from_le_bytes(*header[16..].first_chunk().expect("a frame"));
        let mut file = frames.write_raw(1, 0, &header[24..24 + length as usize]).to_vec();
        file.extend(frames.write_raw(3, 0, &1u64.to_le_bytes()));
        assert_eq!(decode(&file, 4096).err(), Some(SnapshotError::Count { said: 1, found: 0 }));
    }

    fn some_bytes(len: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(any::<u8>(), len)
    }

    proptest! {
        #[test]
        fn reads_back_whole_in_chunks_of_any_size(
            items in proptest::collection::vec((some_bytes(1..20), some_bytes(0..50), 1i64..1 << 48), 0..30),
            chunk_bytes in 1usize..9000,
            has_history: bool,
        ) {
            let items: Items = items.into_iter().map(|(key, value, at)| item(key, value, at)).collect();
            let file = encode_as(&items, COMPACTED.filter(|_| has_history));
            let (summary, read) = decode(&file, chunk_bytes).expect("a sound snapshot");
            prop_assert_eq!(summary.items, items.len() as u64);
            prop_assert_eq!(read, items);
        }

        #[test]
        fn every_flipped_bit_is_detected(bit: usize) {
            let mut file = encode(&vec![item(b"key".to_vec(), b"value".to_vec(), 7)]);
            let bit = bit % (file.len() * 8);
            file[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode(&file, 4096).is_err());
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..9000)) {
            prop_assert!(decode(&bytes, 1000).is_err());
            let _ = read_header(&bytes);
        }

        #[test]
        fn garbage_with_a_valid_checksum_never_panics(
            kind in 0u32..8, count in 0u32..4, payload in some_bytes(0..80),
        ) {
            let mut writer = frame::SnapshotFrameWriter::new();
            let header = encode(&Items::new());
            let mut file = Vec::new();
            if kind != frame::FrameKind::Header as u32 {
                // Frames of items and footers are valid only after a header.
                let length = u32::from_le_bytes(*header[16..].first_chunk().expect("a frame"));
                file.extend(writer.write_raw(1, 0, &header[24..24 + length as usize]));
            }
            file.extend(writer.write_raw(kind, count, &payload));
            let _ = decode(&file, 4096);
        }
    }
}
