//! Reads log blocks in layout version 1, which the first release wrote. This release never writes
//! that layout.
//!
//! ```text
//!  0       4       8         16         24       32           40       44     48      52     56
//!  +-------+-------+---------+----------+--------+------------+--------+------+-------+------+
//!  | crc32 | magic | segment | sequence | offset | base index | length | tags | count | kind |
//!  +-------+-------+---------+----------+--------+------------+--------+------+-------+------+
//! ```
//!
//! Each block begins at a multiple of 4 KiB. `crc32` covers the server's id and the header from
//! byte 4 on. The encoded entries that follow the header, and the `tags` checksum over their first
//! bytes, are the same as in the current layout of a [`block`](super::block).
//!
//! Old segments (log files) are not converted. Recovery continues the log in a new segment, in the
//! same crash-safe way as when a segment is full. The old segments are removed like any others,
//! once a snapshot covers them.

use super::block::{BlockHeader, BlockPosition, KIND_ENTRIES, KIND_RESTART};
use crate::types::{Index, NodeId};

pub(super) const VERSION: u32 = 1;

const HEADER_BYTES: usize = 56;
const MAGIC: u32 = 0x6c62_6b6d; // "mkbl"

/// Decodes the header at the start of `bytes`. Returns `None` unless it is valid and was written
/// for `position`.
pub(super) fn decode(position: BlockPosition, bytes: &[u8]) -> Option<BlockHeader> {
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("inside"));
    let u64_at = |at: usize| u64::from_le_bytes(*header[at..].first_chunk().expect("inside"));
    let is_at_position =
        u32_at(4) == MAGIC && u64_at(8) == position.segment.0 && u64_at(24) == position.offset;
    if !is_at_position || u32_at(0) != checksum(position.node, &header[4..]) {
        return None;
    }
    let kind = match u32_at(52) {
        1 => KIND_ENTRIES,
        2 => KIND_RESTART,
        _ => return None,
    };
    Some(BlockHeader {
        sequence: u64_at(16),
        base: Index(u64_at(32)),
        header_bytes: HEADER_BYTES,
        length_bytes: u32_at(40),
        tags: u32_at(44),
        kind,
    })
}

fn checksum(node: NodeId, covered: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&node.0.to_le_bytes());
    hasher.update(covered);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use bytes::BufMut;

    use super::super::segment::{self, SegmentHeader};
    use super::super::{ReplayedLog, SegmentId, replay};
    use super::*;
    use crate::prng::Prng;
    use crate::storage::{
        BLOCK_BYTES, CorruptionKind, CrashDisk, DiskOp, DiskReader, FileName, RecoveryError,
    };
    use crate::types::{Entry, EntryBuilder, EntryKind, Term};

    const NODE: NodeId = NodeId(7);
    const FILE_BYTES: u64 = 4 * BLOCK_BYTES as u64;
    const FIRST_FILE: FileName = FileName::Segment(SegmentId(1));

    fn entry(index: u64) -> Entry {
        EntryBuilder::new(EntryKind::Noop, 0).seal(Index(index), Term(1))
    }

    /// Encodes a version 1 block with the sequence number `index`, which contains the entry at that
    /// index.
    fn block(segment: SegmentId, offset: usize, index: u64) -> Vec<u8> {
        let record = entry(index).record().clone();
        let mut header = MAGIC.to_le_bytes().to_vec();
        for field in [segment.0, index, offset as u64, index - 1] {
            header.put_u64_le(field);
        }
        for field in [record.len() as u32, crc32fast::hash(&record[..8]), 1, 1] {
            header.put_u32_le(field);
        }
        [&checksum(NODE, &header).to_le_bytes(), &header[..], &record].concat()
    }

    /// Returns a disk with a version 1 log. `blocks` gives the number of blocks in each segment.
    fn old_log(blocks: &[usize]) -> CrashDisk {
        let mut disk = CrashDisk::default();
        let mut index = 1;
        for (count, id) in blocks.iter().zip((1..).map(SegmentId)) {
            let file = FileName::Segment(id);
            let file_bytes = FILE_BYTES;
            let first_sequence = index;
            let header =
                SegmentHeader { version: VERSION, node: NODE, id, file_bytes, first_sequence };
            let mut image = header.encode().to_vec();
            for offset in (1..=*count).map(|at| at * BLOCK_BYTES) {
                image.resize(offset, 0);
                image.extend(block(id, offset, index));
                index += 1;
            }
            image.resize(FILE_BYTES as usize, 0);
            let create = DiskOp::Create { file, len_bytes: FILE_BYTES };
            execute(&mut disk, &[create, DiskOp::Sync { file }, DiskOp::SyncDir]);
            disk.corrupt(file, |bytes| *bytes = image);
        }
        disk
    }

    fn execute(disk: &mut CrashDisk, ops: &[DiskOp]) {
        for op in ops {
            disk.begin(op);
            disk.finish(op);
        }
    }

    fn read(disk: &CrashDisk) -> Result<ReplayedLog, RecoveryError> {
        replay(disk, NODE, FILE_BYTES, &disk.files().collect::<Vec<_>>())
    }

    fn entries(disk: &CrashDisk, replayed: &ReplayedLog) -> Vec<Entry> {
        let first_of = |index| {
            let extent = replayed.wal.find(Index(index))?;
            let bytes = disk.read_at(extent.file(), extent.offset(), extent.len_bytes());
            extent.entries(&bytes.ok()?.into()).into_iter().next()
        };
        (1..=replayed.wal.last().0).filter_map(first_of).collect()
    }

    /// Upgrades a log, appends, and retires the old segments, with a power loss at every op.
    fn crash_at_every_op(old: impl Fn() -> CrashDisk, last: u64) {
        let ReplayedLog { mut wal, repairs: mut ops, .. } = read(&old()).expect("the log is sound");
        wal.append(&[entry(last + 1)], &mut ops);
        let durable_at = ops.len();
        wal.truncate_before(Index(last + 1), &mut ops);
        for (crash_at, seed) in (0..ops.len()).flat_map(|at| (0..16).map(move |seed| (at, seed))) {
            let mut disk = old();
            execute(&mut disk, &ops[..crash_at]);
            disk.begin(&ops[crash_at]);
            disk.lose_power(&mut Prng::new(seed));
            let mut replayed = read(&disk).expect("a crash damages nothing");
            let before = entries(&disk, &replayed);
            if crash_at < durable_at {
                assert!(before.starts_with(&(1..=last).map(entry).collect::<Vec<_>>()));
            } else {
                assert_eq!(before.last(), Some(&entry(last + 1)));
            }
            let next = [entry(replayed.wal.last().0 + 1)];
            replayed.wal.append(&next, &mut replayed.repairs);
            execute(&mut disk, &replayed.repairs);
            disk.lose_power(&mut Prng::new(seed));
            let again = read(&disk).expect("the log is sound");
            assert_eq!(entries(&disk, &again), [&before[..], &next].concat());
            assert_eq!(again.version, segment::PACKED_VERSION);
        }
    }

    #[test]
    fn a_crash_at_any_step_of_the_upgrade_loses_nothing() {
        for blocks in [&[0][..], &[2], &[3], &[3, 0], &[3, 3, 1]] {
            crash_at_every_op(|| old_log(blocks), blocks.iter().sum::<usize>() as u64);
        }
    }

    #[test]
    fn a_torn_block_ends_the_log_and_a_corrupt_one_is_an_error() {
        let flipped = |offset: usize| {
            let mut disk = old_log(&[3]);
            disk.corrupt(FIRST_FILE, |bytes| bytes[offset] ^= 1);
            disk
        };
        crash_at_every_op(|| flipped(3 * BLOCK_BYTES + HEADER_BYTES), 2);
        for at in 0..HEADER_BYTES + entry(2).len_bytes() {
            let expected = if at < HEADER_BYTES {
                CorruptionKind::MissingBlock
            } else {
                CorruptionKind::Block
            };
            let error = read(&flipped(2 * BLOCK_BYTES + at)).err();
            assert_matches!(error, Some(RecoveryError::Corrupt { corruption, .. }) if corruption == expected, "byte {at}: {error:?}");
        }
    }
}
