//! Reads the mark of the log's end without the code in `storage`, to check when it is written.

use super::SimDisk;
use super::ledger::{Block, living};
use mokv::storage::{Disk, FileName};

/// The offset of the block's sequence number in the mark.
const SEQUENCE_AT: usize = 28;

impl SimDisk {
    /// Returns the last block of the log that was reported durable.
    pub(crate) fn last_durable_block(&self) -> Option<Block> {
        self.ledger.last_durable(&living(self.bytes.files()))
    }

    /// Returns whether the mark reaches `block`, or a fault excuses that it does not.
    pub(crate) fn is_marked(&self, block: Option<Block>) -> bool {
        block.is_none_or(|block| match self.marked() {
            Some(sequence) => sequence >= block.sequence,
            None => self.was_full || self.unsettled.contains(&FileName::LogEnd),
        })
    }

    /// Returns whether the mark reaches the segment of the last durable block, or a fault excuses that.
    pub(crate) fn is_segment_marked(&self) -> bool {
        self.is_marked(self.last_durable_block().and_then(|last| self.ledger.first(last.segment)))
    }

    /// Returns the sequence number in the mark, unless the mark is missing or may be damaged.
    pub(super) fn marked(&self) -> Option<u64> {
        let bytes = self.bytes.read_at(FileName::LogEnd, 0, SEQUENCE_AT + 8).ok()?;
        let is_sound =
            bytes.iter().any(|byte| *byte != 0) && !self.unsettled.contains(&FileName::LogEnd);
        is_sound.then_some(u64::from_le_bytes(*bytes.get(SEQUENCE_AT..)?.first_chunk()?))
    }
}
