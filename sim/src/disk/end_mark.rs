//! Reads the end mark, the file that names the last durable block of the write-ahead log. It does
//! not use the code in `storage`, so the simulator can check independently that servers write the
//! mark in time.

use super::SimDisk;
use super::ledger::{LedgerBlock, live_segments};
use mokv::storage::{DiskReader, FileName};

/// The offset in the end mark of the sequence number of the marked block.
const SEQUENCE_OFFSET: usize = 28;

impl SimDisk {
    /// Returns the last block of the log that was reported durable.
    pub(crate) fn last_durable_block(&self) -> Option<LedgerBlock> {
        self.ledger.last_durable(&live_segments(self.bytes.files()))
    }

    /// Returns whether the end mark names `block` or a later block. A missing mark also counts if a
    /// full disk, an interrupted write or a corruption explains it.
    pub(crate) fn is_marked(&self, block: Option<LedgerBlock>) -> bool {
        block.is_none_or(|block| match self.marked_sequence() {
            Some(sequence) => sequence >= block.sequence,
            None => self.was_full || self.suspect_files.contains(&FileName::LogEnd),
        })
    }

    /// Returns whether the end mark names a block in the segment of the last durable block, or is
    /// missing because of an injected fault.
    pub(crate) fn is_segment_marked(&self) -> bool {
        self.is_marked(
            self.last_durable_block().and_then(|last| self.ledger.first_block(last.segment)),
        )
    }

    /// Returns the sequence number in the end mark, or `None` if the mark is missing or may be
    /// corrupt.
    pub(super) fn marked_sequence(&self) -> Option<u64> {
        let bytes = self.bytes.read_at(FileName::LogEnd, 0, SEQUENCE_OFFSET + 8).ok()?;
        let is_intact =
            bytes.iter().any(|byte| *byte != 0) && !self.suspect_files.contains(&FileName::LogEnd);
        is_intact.then_some(u64::from_le_bytes(*bytes.get(SEQUENCE_OFFSET..)?.first_chunk()?))
    }
}
