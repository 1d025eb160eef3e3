//! Records the last durable block of the log in a separate file, the *end mark*. Without it,
//! recovery could not distinguish corruption at the end of the log from a write that a crash has
//! torn.
//!
//! ```text
//!  wal-08    | header | block 70 | block 71 | block 72 |
//!  log-end   node, block 71 -----------------^    a log that ends before block 71 is corrupt
//! ```
//!
//! The mark refers to a block only after that block is durable, so a crash never leaves the mark
//! ahead of the log. A mark that is missing, unreadable, outdated, torn or from another node causes
//! no error, and is simply written again. One copy is therefore enough, and it is safe to run an
//! older release in between that ignores the file.
//!
//! The file's name sorts before those of the segments. A tool that copies a running server's files
//! in name order thus copies the mark first, so the copied mark is never ahead of the copied log.
//!
//! The file holds one copy of a [record](super::dual_record). Its payload is the node id, the
//! block's sequence number, its segment and its last index, each u64 little-endian.
//! `replica/disk/end_mark_schedule.rs` decides when it is written.

use std::io::ErrorKind;

use super::DurableStorage;
use super::dual_record::{self, DualRecord, RecordKind};
use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, DiskReader, FileName, UNREADABLE};
use super::recovery::RecoveryError;
use super::wal::{LastBlock, SegmentId};
use crate::types::{Index, NodeId};

const FILE: FileName = FileName::LogEnd;

/// Tracks how far the end mark, the on-disk record of the log's last durable block, lags behind the
/// log.
#[derive(Debug)]
pub(super) struct LogEndMark {
    /// The last durable block of the log. The next write of the end mark file will record it, so
    /// that recovery can detect a log that has lost its end.
    wanted: LastBlock,
    /// The log block recorded by the most recently started write of the end mark file, or `None` if
    /// that file is missing or invalid. While it lags behind `wanted`, another write is needed.
    begun: Option<LastBlock>,
    /// The log block recorded by the most recently completed write of the end mark file. Recovery
    /// can detect the loss of blocks only up to this one.
    written: Option<LastBlock>,
}

impl LogEndMark {
    /// Creates the state for a log that ends with the block `last`. `stored` is the block that the
    /// end mark file names as the log's end, if that file is valid.
    pub(super) fn new(last: LastBlock, stored: Option<LastBlock>) -> LogEndMark {
        LogEndMark { wanted: last, begun: stored, written: stored }
    }

    /// Records that the log is durable up to the block `last`.
    pub(super) fn advance_to(&mut self, last: LastBlock) {
        if last.sequence > self.wanted.sequence {
            self.wanted = last;
        }
    }

    /// Returns whether `mark`, the log block that a write of the end mark file records, is missing
    /// or older than the log's last durable block.
    fn is_stale(&self, mark: Option<LastBlock>) -> bool {
        mark.is_none_or(|mark| mark.sequence < self.wanted.sequence)
    }
}

impl DurableStorage {
    /// Returns whether the end mark file names the log's last durable block, so that recovery would
    /// detect the loss of any durable block.
    #[must_use]
    pub fn is_end_marked(&self) -> bool {
        !self.end_mark.is_stale(self.end_mark.written)
    }

    /// Returns whether the end mark on disk points into the newest segment that has a durable
    /// block. Until it does, recovery could not detect the loss of that segment's file.
    #[must_use]
    pub fn is_segment_marked(&self) -> bool {
        let LogEndMark { wanted, written, .. } = self.end_mark;
        wanted.segment == written.map_or(LastBlock::NONE.segment, |mark| mark.segment)
    }

    /// Returns whether the caller should start a write of the end mark, the file that tells
    /// recovery how far the log must reach. That is so if the log has a durable block beyond the
    /// one that the last started write records.
    #[must_use]
    pub fn needs_mark(&self) -> bool {
        self.end_mark.is_stale(self.end_mark.begun)
    }

    /// Returns the operations that write the end mark. They may run concurrently with log writes.
    /// Call [`end_mark_written`](DurableStorage::end_mark_written) when they are done.
    #[must_use]
    pub fn write_end_mark(&mut self) -> Vec<DiskOp> {
        let block @ LastBlock { sequence, segment, index } = self.end_mark.wanted;
        let payload = [self.identity().node.0, sequence, segment.0, index.0].map(u64::to_le_bytes);
        let record = DualRecord::new(FILE, RecordKind::LogEnd).encode(payload.as_flattened());
        let write = BlockWrite::new(FILE, 0, vec![record]);

        let is_first_write = self.end_mark.begun.replace(block).is_none();
        let mut ops = if is_first_write {
            vec![DiskOp::Create { file: FILE, len_bytes: BLOCK_BYTES as u64 }, DiskOp::SyncDir]
        } else {
            Vec::new()
        };

        // If a later log block is already being written, don't wait for this mark to become
        // durable. The flush would delay that block, which will get its own mark anyway.
        let is_last = sequence >= self.wal.last_block().sequence;
        ops.push(if is_last { DiskOp::WriteDurable(write) } else { DiskOp::Write(write) });
        ops
    }

    /// Records that the operations of the last [`write_end_mark`](DurableStorage::write_end_mark)
    /// are done, so the file that tells recovery how far the log must reach now names a later
    /// block.
    pub fn end_mark_written(&mut self) {
        self.end_mark.written = self.end_mark.begun;
    }

    /// Records that the log lacks the entry `lost`, although that entry was once durable. The next
    /// end mark then points beyond the end of the log, so that recovery reports corruption instead
    /// of silently accepting a shorter log. Nothing may be appended afterwards.
    pub fn record_lost_entry(&mut self, lost: Index) {
        let sequence = self.wal.last_block().sequence + 1;
        let (segment, _) = self.wal.end();
        self.end_mark.advance_to(LastBlock { sequence, segment, index: lost });
    }
}

/// Checks that the log has not lost its end: it must reach the block that the end mark file of
/// `node` records as durable. Returns that block, or `None` if the file is missing, invalid or not
/// writable. The next write of the mark then creates the file again.
///
/// # Errors
/// When the log, which ends with the block `last`, is shorter than the mark, or when the read fails
/// with an error that may be transient.
pub(super) fn check(
    disk: &impl DiskReader,
    node: NodeId,
    last: LastBlock,
) -> Result<Option<LastBlock>, RecoveryError> {
    let no_mark_errors = [ErrorKind::NotFound, ErrorKind::PermissionDenied, UNREADABLE];
    let mark = match disk.read_at(FILE, 0, BLOCK_BYTES) {
        Ok(bytes) => decode(&bytes, node),
        Err(error) if no_mark_errors.contains(&error.kind()) => None,
        Err(source) => return Err(RecoveryError::Read { file: FILE, source }),
    };
    match mark {
        Some(LastBlock { sequence, segment, index }) if sequence > last.sequence => {
            let file = FileName::Segment(segment);
            Err(RecoveryError::LogTooShort { file, last: last.index, marked: index })
        }
        Some(mark) if disk.is_writable(FILE) => Ok(Some(mark)),
        _ => Ok(None),
    }
}

fn decode(file: &[u8], node: NodeId) -> Option<LastBlock> {
    // Treat a file shorter than one block as having no mark. Overwriting it would extend the file,
    // which can fail on a full disk.
    let (_, payload) = dual_record::decode(RecordKind::LogEnd, file.get(..BLOCK_BYTES)?)?;
    let numbers = <[[u8; 8]; 4]>::try_from(payload.as_chunks().0).ok()?;
    let [owner, sequence, segment, index] = numbers.map(u64::from_le_bytes);
    let mark = LastBlock { sequence, segment: SegmentId(segment), index: Index(index) };
    (owner == node.0).then_some(mark)
}
