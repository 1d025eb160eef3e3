//! Records the end of the log in another file, so that recovery can tell damage there from a crash.
//!
//! ```text
//!  wal-08    | header | block 70 | block 71 | block 72 |
//!  log-end   node, block 71 -----------------^    a log that ends before block 71 is damaged
//! ```
//!
//! The mark names a block only after that block is durable, so no crash leaves a mark above the log.
//! A mark that is missing, unreadable, older, torn or another node's proves nothing, and is written again. So
//! one copy is enough, and releases that ignore the file may run in between.
//!
//! The file's name sorts before the segments. A tool that copies a running server in the order of
//! names thus gets a mark that its copy of the log reaches.
//!
//! The file has one copy of a [record](super::dual_record). Its payload is the node id, the block's
//! sequence number, its segment and its last index, each u64 little-endian. `replica/disk/marking.rs`
//! decides when it is written.

use std::io::ErrorKind;

use super::Storage;
use super::dual_record::{self, DualRecord, RecordKind};
use super::op::{BLOCK_BYTES, BlockWrite, Disk, DiskOp, FileName, UNREADABLE};
use super::recovery::RecoveryError;
use super::wal::{LastBlock, SegmentId};
use crate::types::{Index, NodeId};

const FILE: FileName = FileName::LogEnd;

/// The state of the mark.
#[derive(Debug)]
pub(super) struct EndMark {
    /// The block that the mark should name.
    wanted: LastBlock,
    /// The block in the last write that has begun. `None` if the file has no sound mark.
    begun: Option<LastBlock>,
    /// The block in the last write that is done.
    written: Option<LastBlock>,
}

impl EndMark {
    /// Creates the state of a log that ends with `last`, and whose file has the mark `found`.
    pub(super) fn new(last: LastBlock, found: Option<LastBlock>) -> EndMark {
        EndMark { wanted: last, begun: found, written: found }
    }

    /// Notes that the log is durable up to `last`.
    pub(super) fn follow(&mut self, last: LastBlock) {
        if last.sequence > self.wanted.sequence {
            self.wanted = last;
        }
    }

    fn is_below(&self, mark: Option<LastBlock>) -> bool {
        mark.is_none_or(|mark| mark.sequence < self.wanted.sequence)
    }
}

impl Storage {
    /// Returns whether the mark names the last durable block.
    #[must_use]
    pub fn is_marked(&self) -> bool {
        !self.end_mark.is_below(self.end_mark.written)
    }

    /// Returns whether the mark names a block of the last segment that has any. Otherwise the loss
    /// of that file would leave no trace.
    #[must_use]
    pub fn is_segment_marked(&self) -> bool {
        let EndMark { wanted, written, .. } = self.end_mark;
        wanted.segment == written.map_or(LastBlock::NONE.segment, |mark| mark.segment)
    }

    /// Returns whether a block is durable that no write of the mark has named.
    #[must_use]
    pub fn needs_mark(&self) -> bool {
        self.end_mark.is_below(self.end_mark.begun)
    }

    /// Writes the mark, beside the other ops. Call [`marked`](Storage::marked) when that is done.
    #[must_use]
    pub fn mark(&mut self) -> Vec<DiskOp> {
        let block @ LastBlock { sequence, segment, index } = self.end_mark.wanted;
        let payload = [self.identity().node.0, sequence, segment.0, index.0].map(u64::to_le_bytes);
        let record = DualRecord::new(FILE, RecordKind::LogEnd).encode(payload.as_flattened());
        let write = BlockWrite::new(FILE, 0, vec![record]);
        let mut ops = match self.end_mark.begun.replace(block) {
            Some(_) => Vec::new(),
            None => {
                vec![DiskOp::Create { file: FILE, len_bytes: BLOCK_BYTES as u64 }, DiskOp::SyncDir]
            }
        };
        // A flush would delay a block that is being written, and that block gets a mark of its own.
        let is_last = sequence >= self.wal.last_block().sequence;
        ops.push(if is_last { DiskOp::WriteDurable(write) } else { DiskOp::Write(write) });
        ops
    }

    /// Notes that the ops of the last [`mark`](Storage::mark) are done.
    pub fn marked(&mut self) {
        self.end_mark.written = self.end_mark.begun;
    }

    /// Makes the next mark say that the log had the entry `lost`, so that recovery reports damage.
    /// Nothing may be appended afterwards.
    pub fn note_lost(&mut self, lost: Index) {
        let sequence = self.wal.last_block().sequence + 1;
        let segment = self.wal.end().0;
        self.end_mark.follow(LastBlock { sequence, segment, index: lost });
    }
}

/// Returns the mark of `node`, if there is a sound one in a file that can be overwritten. Otherwise the next
/// mark creates the file.
///
/// # Errors
/// When the log, which ends with `last`, does not reach the mark, or a later read of the file may succeed.
pub(super) fn check(
    disk: &impl Disk,
    node: NodeId,
    last: LastBlock,
) -> Result<Option<LastBlock>, RecoveryError> {
    let without_mark = [ErrorKind::NotFound, ErrorKind::PermissionDenied, UNREADABLE];
    let mark = match disk.read_at(FILE, 0, BLOCK_BYTES) {
        Ok(bytes) => decode(&bytes, node),
        Err(error) if without_mark.contains(&error.kind()) => None,
        Err(source) => return Err(RecoveryError::Read { file: FILE, source }),
    };
    match mark {
        Some(LastBlock { sequence, segment, index }) if sequence > last.sequence => {
            let file = FileName::Segment(segment);
            Err(RecoveryError::Shortened { file, last: last.index, marked: index })
        }
        mark => Ok(mark.filter(|_| disk.is_writable(FILE))),
    }
}

fn decode(file: &[u8], node: NodeId) -> Option<LastBlock> {
    // A write must never extend the file, because the disk may be full.
    let (_, payload) = dual_record::decode(RecordKind::LogEnd, file.get(..BLOCK_BYTES)?)?;
    let numbers = <[[u8; 8]; 4]>::try_from(payload.as_chunks().0).ok()?;
    let [owner, sequence, segment, index] = numbers.map(u64::from_le_bytes);
    let mark = LastBlock { sequence, segment: SegmentId(segment), index: Index(index) };
    (owner == node.0).then_some(mark)
}
