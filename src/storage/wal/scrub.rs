//! Verifies the log segments (files) of a running server, and removes corrupt ones in these steps:
//!
//! ```text
//!   the log continues in a new segment ──> a snapshot covers the older ones ──> they are removed
//! ```
//!
//! A segment is a header followed by numbered *blocks* of entries. Recovery takes the start of the
//! log from the first block of the oldest segment, so the new segment needs a block before the
//! older ones can be removed. If no entry is appended to it, a *restart* block is written there,
//! which holds no entries and states that the log continues after the snapshot.

use bytes::Bytes;

use super::block::{BlockHeader, BlockPosition};
use super::replay::{align, decode_header};
use super::segment::SegmentHeader;
use super::{SegmentId, WriteAheadLog};
use crate::storage::op::{BLOCK_BYTES, DiskOp};
use crate::types::{Index, NodeId};

/// Verifies the header, the durable blocks and the length of one segment, one chunk at a time.
#[derive(Debug)]
pub(in crate::storage) struct SegmentScan {
    node: NodeId,
    pub(in crate::storage) id: SegmentId,
    file_bytes: u64,
    /// The offset after the last block to verify.
    end_bytes: u64,
    /// The offset of the first byte that has not been verified yet.
    pub(in crate::storage) offset: u64,
    /// The segment's layout version and the expected sequence number of the next block. `None`
    /// until the header has been read.
    next: Option<(u32, u64)>,
    /// The size of the block at `offset` if the last chunk ended within that block, and
    /// otherwise 0.
    block_bytes: usize,
}

impl SegmentScan {
    /// Returns the offset and the size of the next read. The size is at most `chunk_bytes`, unless
    /// a single block is larger.
    pub(in crate::storage) fn next_read(&self, chunk_bytes: usize) -> (u64, usize) {
        match self.end_bytes.saturating_sub(self.offset) as usize {
            // Finally, check the file's length: a read of two bytes at its last offset must return
            // exactly one.
            0 => (self.file_bytes - 1, 2),
            left_bytes => (self.offset, left_bytes.min(chunk_bytes.max(self.block_bytes))),
        }
    }

    /// Verifies the next chunk of the segment, and returns whether it was the last chunk. Returns
    /// `None` if verification fails, which means that the segment is corrupt.
    pub(in crate::storage) fn verify(&mut self, chunk: &Bytes) -> Option<bool> {
        let start = self.offset;
        // All blocks are verified, so this chunk is the read that checks the file's length.
        if start >= self.end_bytes {
            return (chunk.len() == 1).then_some(true);
        }

        if self.next.is_none() {
            let header = SegmentHeader::decode(chunk).ok()?;
            let expected = (self.node, self.id, self.file_bytes);
            if (header.node, header.id, header.file_bytes) != expected {
                return None;
            }
            self.next = Some((header.version, header.first_sequence));
            self.offset = BLOCK_BYTES as u64;
        }

        while self.offset < self.end_bytes {
            let rest = chunk.slice(chunk.len().min((self.offset - start) as usize)..);
            let is_first = self.offset == start;
            let block = self.header_of(&rest);

            // The chunk may end within this block, so read again from the block's start. If the
            // chunk already started here and the block's size was known, another read cannot help,
            // and the block is corrupt.
            if block.is_none_or(|block| block.len_bytes() > rest.len()) {
                let known_bytes = if is_first { self.block_bytes } else { 0 };
                self.block_bytes = block.map_or(0, |block| block.len_bytes());
                let can_read_more = !is_first || self.block_bytes > known_bytes;
                return if can_read_more { Some(false) } else { None };
            }

            let (block, (version, sequence)) = block.zip(self.next)?;
            // The block's entries must be intact, and it must have the expected sequence number.
            block.content(&rest).filter(|_| block.sequence == sequence)?;
            self.offset = align(version, self.offset + block.len_bytes() as u64);
            self.next = Some((version, sequence + 1));
            self.block_bytes = 0;
        }
        Some(false)
    }

    fn header_of(&self, bytes: &[u8]) -> Option<BlockHeader> {
        let position = BlockPosition { node: self.node, segment: self.id, offset: self.offset };
        let (version, _) = self.next?;
        decode_header(version, position, bytes)
    }
}

impl WriteAheadLog {
    /// Returns the segment and the offset at which the next block begins.
    pub(in crate::storage) fn end(&self) -> (SegmentId, u64) {
        (self.active().id, self.tail_bytes)
    }

    /// Returns a scan for each segment, up to a position that [`end`](WriteAheadLog::end) has
    /// returned earlier.
    pub(in crate::storage) fn scans(
        &self,
        (last, tail_bytes): (SegmentId, u64),
    ) -> impl Iterator<Item = SegmentScan> {
        self.segments.iter().filter(move |segment| segment.id <= last).map(move |segment| {
            SegmentScan {
                node: self.node,
                id: segment.id,
                file_bytes: segment.file_bytes,
                end_bytes: if segment.id == last { tail_bytes } else { segment.end_bytes },
                offset: 0,
                next: None,
                block_bytes: 0,
            }
        })
    }

    /// Returns whether the segment is still part of the log. Once it is not, its file may be reused
    /// and overwritten.
    pub(in crate::storage) fn contains_segment(&self, id: SegmentId) -> bool {
        id >= self.segments[0].id
    }

    /// Records corruption in a segment that is still [part of the
    /// log](WriteAheadLog::contains_segment).
    pub(in crate::storage) fn record_corruption(&mut self, id: SegmentId) {
        debug_assert!(self.contains_segment(id), "the corrupt segment is part of the log");
        self.corrupt_segment = self.corrupt_segment.max(Some(id));
    }

    pub(in crate::storage) fn is_corrupt(&self) -> bool {
        self.corrupt_segment.is_some()
    }

    /// Returns the index that a snapshot must reach before the corrupt segments can be removed.
    /// Returns `None` if there are none, or if the log has not yet moved on to a later segment.
    pub(in crate::storage) fn last_index_to_snapshot(&self) -> Option<Index> {
        let corrupt = self.corrupt_segment.filter(|corrupt| *corrupt < self.active().id)?;
        let later = self.segments.iter().filter(|segment| segment.id > corrupt);
        Some(later.filter_map(|segment| segment.first).min().map_or(self.last, Index::prev))
    }

    /// Adds the operations for the next step in removing the corrupt segments. `snapshot` is the
    /// index of the newest durable snapshot.
    pub(in crate::storage) fn repair(&mut self, snapshot: Index, ops: &mut Vec<DiskOp>) {
        let Some(corrupt) = self.corrupt_segment else { return };
        if corrupt == self.active().id {
            // Move on to a new segment only once a preallocated spare file is ready for it.
            // Creating a file here could block the log on a full disk.
            if !self.spares.ready.is_empty() {
                self.add_segment(corrupt.next(), ops);
            }
        } else if self.active().first.is_none() && self.last == snapshot {
            self.restart(snapshot, ops);
        } else {
            self.truncate_before(snapshot.next(), ops);
        }
    }
}
