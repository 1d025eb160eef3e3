//! Tracks where the blocks of the write-ahead log are on a simulated disk. The ledger derives this
//! from the disk operations alone, and not from the code in `storage` that reads them back. So the
//! simulator has an independent answer to which corruption recovery must detect.
//!
//! A block is one durable write to a segment. A write that was begun and not reported done may be
//! whole or torn. If recovery finds it torn, the next block overwrites it, and the ledger drops it.
//!
//! ```text
//!  segment   | header | durable | durable | begun |   free
//!                       covered   ^ covered only by a later durable block or a later segment
//! ```
//!
//! A block is *covered* if later durable data proves that it existed: a later durable block of its
//! segment, a later segment, whose header counts the blocks before it, or the end mark
//! (`storage/end_mark.rs`). Only corruption of a covered block can be distinguished from a torn
//! write: see `storage/wal/replay.rs`.

use std::collections::BTreeMap;

use mokv::storage::{BLOCK_BYTES, DiskOp, FileName, SegmentId};

/// The offset of the sequence number in a block.
const SEQUENCE_OFFSET: usize = 8;

/// The blocks of each segment, in order.
#[derive(Debug, Default)]
pub(super) struct BlockLedger {
    segments: BTreeMap<SegmentId, Vec<LedgerBlock>>,
}

/// The position of one block of the write-ahead log in its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LedgerBlock {
    pub(super) sequence: u64,
    pub(super) segment: SegmentId,
    pub(super) start: u64,
    pub(super) end: u64,
    is_durable: bool,
}

impl BlockLedger {
    /// Updates the block positions for an operation that has begun, and so may have reached the
    /// disk.
    pub(super) fn record_begin(&mut self, op: &DiskOp) {
        match op {
            // A write at offset 0 is the segment's header, which is not a block.
            DiskOp::WriteDurable(write) if write.offset == 0 => {}
            DiskOp::Write(write) | DiskOp::WriteDurable(write) => {
                let FileName::Segment(segment) = write.file else { return };
                let len_bytes: usize = write.parts.iter().map(bytes::Bytes::len).sum();

                let mut bytes =
                    write.parts.iter().flatten().skip(write.kept_bytes + SEQUENCE_OFFSET);
                let sequence = u64::from_le_bytes([(); 8].map(|()| *bytes.next().unwrap_or(&0)));
                let start = write.start();
                let end = write.offset + len_bytes as u64;

                let blocks = self.segments.entry(segment).or_default();
                blocks.retain(|block| block.end <= start);
                blocks.push(LedgerBlock { sequence, segment, start, end, is_durable: false });
            }
            DiskOp::Rename { from, to } => {
                self.forget(*from);
                self.forget(*to);
            }
            DiskOp::Create { file, .. } | DiskOp::Remove { file } => self.forget(*file),
            DiskOp::Sync { .. } | DiskOp::SyncDir => {}
        }
    }

    /// Marks the block of an op as durable, if the op is a durable write.
    pub(super) fn record_finish(&mut self, op: &DiskOp) {
        let DiskOp::WriteDurable(write) = op else { return };
        let (FileName::Segment(segment), 1..) = (write.file, write.offset) else { return };
        let last = self.segments.get_mut(&segment).and_then(|blocks| blocks.last_mut());
        last.expect("a write was begun before it is done").is_durable = true;
    }

    /// Drops the blocks of all segments that are not in `files`. Called after files were lost or
    /// deleted.
    pub(super) fn keep_only(&mut self, files: impl Iterator<Item = FileName>) {
        let kept = segments_of(files);
        self.segments.retain(|segment, _| kept.contains(segment));
    }

    /// Returns the durable blocks of the segments `live` whose existence later data proves, oldest
    /// first. The last block of the log counts only if the end mark, which has the sequence number
    /// `marked_sequence`, reaches it.
    pub(super) fn covered(&self, live: &[SegmentId], marked_sequence: u64) -> Vec<LedgerBlock> {
        let mut covered = Vec::new();
        for segment in live {
            let blocks = self.segments.get(segment).map_or(&[][..], Vec::as_slice);
            let durable = blocks.iter().filter(|block| block.is_durable).copied();
            covered.extend(durable);
        }
        covered
            .pop_if(|last| Some(&last.segment) == live.last() && last.sequence > marked_sequence);
        covered
    }

    /// Returns the last durable block in the segments `live`.
    pub(super) fn last_durable(&self, live: &[SegmentId]) -> Option<LedgerBlock> {
        let blocks = live.iter().filter_map(|segment| self.segments.get(segment)).flatten();
        blocks.copied().rfind(|block| block.is_durable)
    }

    /// Returns the first block of a segment, if it is known.
    pub(super) fn first_block(&self, segment: SegmentId) -> Option<LedgerBlock> {
        self.segments
            .get(&segment)?
            .first()
            .copied()
            .filter(|block| block.start == BLOCK_BYTES as u64)
    }

    /// Returns the end of the last write to a segment, if any is known.
    pub(super) fn written_end(&self, segment: SegmentId) -> Option<u64> {
        let last = self.segments.get(&segment)?.last()?;
        Some(last.end.next_multiple_of(BLOCK_BYTES as u64))
    }

    fn forget(&mut self, file: FileName) {
        if let FileName::Segment(segment) = file {
            self.segments.remove(&segment);
        }
    }
}

/// Returns the segments that form the log, oldest first. Segments before a gap in the numbering are
/// left out, because their removal was already in progress.
pub(super) fn live_segments(files: impl Iterator<Item = FileName>) -> Vec<SegmentId> {
    let mut segments = segments_of(files);
    segments.sort_unstable();
    let gap = segments.windows(2).rposition(|pair| pair[0].0 + 1 != pair[1].0);
    segments.split_off(gap.map_or(0, |at| at + 1))
}

fn segments_of(files: impl Iterator<Item = FileName>) -> Vec<SegmentId> {
    files
        .filter_map(|file| if let FileName::Segment(id) = file { Some(id) } else { None })
        .collect()
}
