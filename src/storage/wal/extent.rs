//! Maps log indexes to byte ranges in the segments, so that old entries can be read from disk while
//! the log is being appended to.
//!
//! ```text
//!   wal-07  | 1-40 | 41-55 | 56-70 | 68-80 | 81-92 |      68-80 replaced 68-70
//!           '-- extent from 1 -----+-- from 68 ----'
//! ```
//!
//! A *segment* is a file of the log, and a *block* is a batch of entries in it. The drawing shows
//! five blocks with the indexes of their entries. A block may replace earlier entries, when a
//! follower's log conflicts with the leader's.
//!
//! An *extent* is a run of blocks in one segment, in which no block replaces earlier entries. Its
//! valid entries end where those of the next extent begin.

use std::collections::VecDeque;

use bytes::Bytes;

use super::SegmentId;
use super::block::{BlockContent, BlockPosition};
use super::replay::{align, decode_header};
use crate::storage::op::FileName;
use crate::types::{Entry, Index};

/// An extent (a run of blocks that is read as a whole) stops growing once its size reaches the
/// segment's size divided by this number. That bounds the size of a read.
const EXTENTS_PER_SEGMENT: u64 = 32;

/// The extents of a log, in ascending order of their entries' indexes.
#[derive(Debug, Default)]
pub(super) struct ExtentIndex(VecDeque<LogExtent>);

/// A byte range of a segment, and the range of log entries to take from it.
#[derive(Clone, Copy, Debug)]
pub struct LogExtent {
    /// The position of the first block.
    pub(super) position: BlockPosition,
    /// The version of the segment.
    pub(super) version: u32,
    /// The offset after the last block.
    pub(super) end_bytes: u64,
    pub(super) first: Index,
    pub(super) last: Index,
}

impl ExtentIndex {
    /// Adds a block, which replaces all entries from its first index on. `file_bytes` is the size
    /// of its segment. The block is merged into the last extent if it directly follows it and that
    /// extent is still small.
    pub(super) fn push(&mut self, block: LogExtent, file_bytes: u64) {
        while self.0.pop_back_if(|extent| extent.first >= block.first).is_some() {}
        if let Some(previous) = self.0.back_mut() {
            let is_contiguous =
                (previous.position.segment, previous.end_bytes, previous.last.next())
                    == (block.position.segment, block.position.offset, block.first);
            if is_contiguous && (previous.len_bytes() as u64) < file_bytes / EXTENTS_PER_SEGMENT {
                previous.end_bytes = block.end_bytes;
                previous.last = block.last;
                return;
            }
            previous.last = block.first.prev();
        }
        self.0.push_back(block);
    }

    /// Drops the extents of the segments before `first_kept`.
    pub(super) fn drop_before(&mut self, first_kept: SegmentId) {
        while self.0.pop_front_if(|extent| extent.position.segment < first_kept).is_some() {}
    }

    /// Returns the extent that contains the entry at `first`, narrowed to start at that entry.
    pub(super) fn find(&self, first: Index) -> Option<LogExtent> {
        let extent = self.0.get(self.0.partition_point(|extent| extent.last < first))?;
        (extent.first <= first).then_some(LogExtent { first, ..*extent })
    }
}

impl LogExtent {
    pub(in crate::storage) fn segment(&self) -> SegmentId {
        self.position.segment
    }

    /// Returns the file to read.
    #[must_use]
    pub fn file(&self) -> FileName {
        FileName::Segment(self.position.segment)
    }

    /// Returns the offset to read at.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.position.offset
    }

    /// Returns the number of bytes to read.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        (self.end_bytes - self.position.offset) as usize
    }

    /// Decodes the extent's entries from the bytes that were read, and stops at the first invalid
    /// block. Such a block may be corrupt or not written yet, or the file may have been reused for
    /// another segment.
    #[must_use]
    pub(in crate::storage) fn entries(&self, bytes: &Bytes) -> Vec<Entry> {
        let mut position = self.position;
        let mut wanted = Vec::new();
        loop {
            let block_start = (position.offset - self.position.offset) as usize;
            let rest = bytes.slice(bytes.len().min(block_start)..);
            let Some(block) = decode_header(self.version, position, &rest) else { break };
            let Some(BlockContent::Entries(entries)) = block.content(&rest) else { break };

            let is_wanted = |entry: &Entry| (self.first..=self.last).contains(&entry.index());
            wanted.extend(entries.into_iter().filter(is_wanted));
            position.offset = align(self.version, position.offset + block.len_bytes() as u64);
        }
        wanted
    }
}
