//! Encodes a block, the unit in which the log is written: a header that ties the block to its
//! position, followed by *records*. A record is one log entry in the encoding that the leader gave
//! it. Blocks are stored in *segments*, the files of the log.
//!
//! ```text
//!  0       4      8          16           24       28     32
//!  +-------+------+----------+------------+--------+------+--------------------------+-----+
//!  | crc32 | kind | sequence | base index | length | tags | record of base index + 1 | ... |
//!  +-------+------+----------+------------+--------+------+--------------------------+-----+
//!    u32     u32     u64         u64         u32     u32   <-------- `length` bytes ------->
//! ```
//!
//! A block begins at the next multiple of [`ALIGN_BYTES`] after the one before it. It need not be
//! aligned to the disk's own blocks of 4 KiB.
//!
//! Each record carries the leader's checksum. That checksum is also correct for an old record that
//! is left over in a reused file or from a torn write, so it cannot prove that the record belongs
//! to this block. The header provides that proof. `tags` is a checksum over the first eight bytes
//! of each record (its own checksum and its length), and `crc32` covers the block's
//! [`BlockPosition`] and the header from byte 4 on. A block is thus invalid if it was written by
//! another server, for another segment or offset, or with other records. Including the node id also
//! keeps a client from crafting a value that recovery would take for a block header.
//!
//! A *restart* block holds no records. It states that the log continues after `base index`, because
//! a snapshot covers everything before.
//!
//! Header and alignment add at most 39 bytes to the records of a block.

use bytes::{BufMut, Bytes, BytesMut};

use super::segment::SegmentId;
use crate::storage::op::BLOCK_BYTES;
use crate::types::{Entry, Index, MAX_ENTRY_BYTES, NodeId};

/// The size of the header that precedes each block, a batch of log entries that is written
/// together.
pub(super) const HEADER_BYTES: usize = 32;

/// The alignment of blocks within a segment. Recovery searches for blocks only at multiples of it.
pub(super) const ALIGN_BYTES: usize = 8;

/// The size of the largest block. It fits any one entry, and bounds the buffer of a write.
pub(super) const MAX_BLOCK_BYTES: usize = MAX_ENTRY_BYTES + BLOCK_BYTES;

pub(super) const KIND_ENTRIES: u32 = 0x6e65_6b6d; // "mken"
pub(super) const KIND_RESTART: u32 = 0x6572_6b6d; // "mkre"
/// The number of leading bytes of each encoded entry (record) that the header's `tags` checksum
/// covers: the entry's own checksum and its length.
const TAG_BYTES: usize = 8;

/// The position of a block, which is unique among all servers and segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockPosition {
    pub(super) node: NodeId,
    pub(super) segment: SegmentId,
    /// The offset in the file.
    pub(super) offset: u64,
}

/// A decoded block header whose checksum is correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockHeader {
    /// The sequence number of the block. These numbers are consecutive across segments.
    pub(super) sequence: u64,
    /// The index before the block's first entry. In a block that restarts the log after a snapshot,
    /// it is the snapshot's index.
    pub(super) base: Index,
    /// The size of the header, which depends on the version of the segment.
    pub(super) header_bytes: usize,
    /// The size of the records after the header.
    pub(super) length_bytes: u32,
    /// A checksum over the first eight bytes of each encoded entry in the block, which hold that
    /// entry's own checksum and length. It detects valid entries that an earlier write has left
    /// behind this header.
    pub(super) tags: u32,
    /// [`KIND_ENTRIES`] or [`KIND_RESTART`].
    pub(super) kind: u32,
}

/// The content of a valid block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BlockContent {
    /// Entries after `base`. They replace all existing entries after `base`.
    Entries(Vec<Entry>),
    /// The log continues after `base`, and all earlier entries are discarded.
    Restart,
}

/// Returns how many of `entries` fit into a block of at most `max_bytes`.
pub(super) fn count_fitting(entries: &[Entry], max_bytes: usize) -> usize {
    let mut size = HEADER_BYTES;
    entries
        .iter()
        .take_while(|entry| {
            size += entry.len_bytes();
            size <= max_bytes
        })
        .count()
}

/// Encodes a block of entries in parts, without copying the records.
pub(super) fn encode_entries(
    position: BlockPosition,
    sequence: u64,
    entries: &[Entry],
) -> Vec<Bytes> {
    let base = entries.first().expect("a block of entries has one").index().prev();
    let records: Vec<Bytes> = entries.iter().map(|entry| entry.record().clone()).collect();
    let length: usize = records.iter().map(Bytes::len).sum();
    debug_assert!(HEADER_BYTES + length <= MAX_BLOCK_BYTES, "the entries fit into one block");
    let header = BlockHeader {
        sequence,
        base,
        header_bytes: HEADER_BYTES,
        length_bytes: u32::try_from(length).expect("a block is bounded by MAX_BLOCK_BYTES"),
        tags: tags(&records),
        kind: KIND_ENTRIES,
    };
    std::iter::once(header.encode(position)).chain(records).collect()
}

/// Encodes a block that restarts the log after `base`.
pub(super) fn encode_restart(position: BlockPosition, sequence: u64, base: Index) -> Bytes {
    let header_bytes = HEADER_BYTES;
    let tags = tags(&[]);
    BlockHeader { sequence, base, header_bytes, length_bytes: 0, tags, kind: KIND_RESTART }
        .encode(position)
}

impl BlockHeader {
    fn encode(&self, position: BlockPosition) -> Bytes {
        let mut header = BytesMut::with_capacity(HEADER_BYTES);
        header.put_u32_le(0);
        header.put_u32_le(self.kind);
        header.put_u64_le(self.sequence);
        header.put_u64_le(self.base.0);
        header.put_u32_le(self.length_bytes);
        header.put_u32_le(self.tags);
        let crc = checksum(position, &header[4..]);
        header[0..4].copy_from_slice(&crc.to_le_bytes());
        header.freeze()
    }

    /// Decodes the header at the start of `bytes`. Returns `None` unless it is valid and was
    /// written for `position`.
    pub(super) fn decode(position: BlockPosition, bytes: &[u8]) -> Option<BlockHeader> {
        let header = bytes.first_chunk::<HEADER_BYTES>()?;
        let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        let u64_at = |at: usize| u64::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        // Check the kind before the checksum, because it is cheaper and recovery tries every
        // aligned offset of the free space.
        let kind = u32_at(4);
        if ![KIND_ENTRIES, KIND_RESTART].contains(&kind)
            || u32_at(0) != checksum(position, &header[4..])
        {
            return None;
        }

        let sequence = u64_at(8);
        let base = Index(u64_at(16));
        let length_bytes = u32_at(24);
        let tags = u32_at(28);
        Some(BlockHeader { sequence, base, header_bytes: HEADER_BYTES, length_bytes, tags, kind })
    }

    /// Returns the size of the block, header included.
    pub(super) fn len_bytes(&self) -> usize {
        self.header_bytes + self.length_bytes as usize
    }

    /// Decodes the records after the header. Returns `None` if any of them is corrupt or does not
    /// belong to this block.
    pub(super) fn content(&self, block: &Bytes) -> Option<BlockContent> {
        let end = self.len_bytes();
        if self.kind == KIND_RESTART && self.length_bytes == 0 {
            return Some(BlockContent::Restart);
        }
        if self.kind != KIND_ENTRIES || block.len() < end {
            return None;
        }

        let mut rest = block.slice(self.header_bytes..end);
        let mut entries = Vec::new();
        let mut index = self.base;
        while !rest.is_empty() {
            let entry = Entry::decode(&mut rest).ok()?;
            index = index.next();
            if entry.index() != index {
                return None;
            }
            entries.push(entry);
        }

        let tags = tags(entries.iter().map(Entry::record));
        (tags == self.tags).then_some(BlockContent::Entries(entries))
    }
}

fn checksum(position: BlockPosition, covered: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position.node.0.to_le_bytes());
    hasher.update(&position.segment.0.to_le_bytes());
    hasher.update(&position.offset.to_le_bytes());
    hasher.update(covered);
    hasher.finalize()
}

fn tags<'a>(records: impl IntoIterator<Item = &'a Bytes>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for record in records {
        hasher.update(&record[..TAG_BYTES]);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::{Command, EntryBuilder, EntryKind, Term};

    const POSITION: BlockPosition =
        BlockPosition { node: NodeId(1), segment: SegmentId(2), offset: 8192 };

    fn entry(index: u64, value_bytes: usize) -> Entry {
        let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
        let value = Bytes::from(vec![7; value_bytes]);
        builder.push(&Command::Set { key: Bytes::from_static(b"key"), value });
        builder.seal(Index(index), Term(3))
    }

    fn joined(parts: Vec<Bytes>) -> Bytes {
        Bytes::from(parts.concat())
    }

    fn decode(position: BlockPosition, block: &Bytes) -> Option<BlockContent> {
        BlockHeader::decode(position, block)?.content(block)
    }

    #[test]
    fn a_restart_reads_back() {
        let block = encode_restart(POSITION, 9, Index(70));
        let header = BlockHeader::decode(POSITION, &block).expect("sound");
        assert_eq!((header.sequence, header.base), (9, Index(70)));
        assert_eq!(header.content(&block), Some(BlockContent::Restart));
        assert_eq!(header.len_bytes(), block.len());
    }

    #[test]
    fn a_block_is_valid_only_at_its_position() {
        let block = joined(encode_entries(POSITION, 5, &[entry(1, 10)]));
        assert!(decode(POSITION, &block).is_some());
        assert_eq!(decode(BlockPosition { node: NodeId(2), ..POSITION }, &block), None);
        assert_eq!(decode(BlockPosition { segment: SegmentId(3), ..POSITION }, &block), None);
        assert_eq!(decode(BlockPosition { offset: 4096, ..POSITION }, &block), None);
    }

    #[test]
    fn a_valid_record_in_the_wrong_block_is_detected() {
        let ours = joined(encode_entries(POSITION, 5, &[entry(1, 10)]));
        let mut swapped = ours[..HEADER_BYTES].to_vec();
        let mut other = EntryBuilder::new(EntryKind::Commands, 0);
        let value = Bytes::from(vec![8; 10]);
        other.push(&Command::Set { key: Bytes::from_static(b"key"), value });
        swapped.extend_from_slice(other.seal(Index(1), Term(3)).record());
        assert_eq!(swapped.len(), ours.len());
        assert_eq!(decode(POSITION, &Bytes::from(swapped)), None);
    }

    #[test]
    fn a_block_takes_what_fits_and_no_more() {
        let entries = [entry(1, 100), entry(2, 100), entry(3, 100)];
        let two = HEADER_BYTES + entries[0].len_bytes() + entries[1].len_bytes();
        assert_eq!(count_fitting(&entries, two), 2);
        assert_eq!(count_fitting(&entries, two - 1), 1);
        assert_eq!(count_fitting(&entries, HEADER_BYTES), 0);
        assert_eq!(count_fitting(&entries, usize::MAX), 3);
    }

    proptest! {
        #[test]
        fn entries_read_back_and_any_flipped_bit_is_detected(
            sizes in proptest::collection::vec(0usize..200, 1..6), base in 0u64..1000, bit: usize,
        ) {
            let entries: Vec<Entry> =
                (base + 1..).zip(sizes).map(|(index, size)| entry(index, size)).collect();
            let block = joined(encode_entries(POSITION, 5, &entries));
            prop_assert_eq!(decode(POSITION, &block), Some(BlockContent::Entries(entries)));
            let mut corrupted = block.to_vec();
            let bit = bit % (corrupted.len() * 8);
            corrupted[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode(POSITION, &Bytes::from(corrupted)), None);
        }

        #[test]
        fn garbage_after_a_valid_header_never_panics(
            base: u64, length_bytes in 0u32..300, is_restart: bool,
            bytes in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let base = Index(base);
            let kind = if is_restart { KIND_RESTART } else { KIND_ENTRIES };
            let header = BlockHeader { sequence: 1, base, header_bytes: HEADER_BYTES, length_bytes, tags: 0, kind };
            let mut block = header.encode(POSITION).to_vec();
            block.extend(bytes);
            let _ = decode(POSITION, &Bytes::from(block));
        }

        #[test]
        fn garbage_is_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..96)) {
            prop_assert_eq!(BlockHeader::decode(POSITION, &bytes), None);
        }
    }
}
