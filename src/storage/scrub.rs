//! Verifies, while the server runs, the files that a restart would read, and repairs corruption from the state in memory.
//!
//! | corrupt | repair |
//! |---|---|
//! | a copy of the identity, or of term and vote | rewrite that copy |
//! | the newest snapshot | take a new snapshot, even at the same index |
//! | a segment | take a new snapshot, then remove the segment (`wal/scrub.rs`) |
//!
//! A pass covers the data that was durable when it began. It skips files that have been replaced since.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;

use super::dual_record::DualRecord;
use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, FileName, UNREADABLE};
use super::wal::{SegmentId, SegmentScan, Wal};
use super::{SnapshotDecoder, Storage};
use crate::types::Index;

/// The files of the two-copy records, in the order of [`Storage::records`].
const RECORDS: [FileName; 2] = [FileName::Identity, FileName::HardState];

/// One pass that reads and verifies all durable files of a server, chunk by chunk.
#[derive(Debug, Default)]
pub struct Scrub {
    parts: VecDeque<Part>,
}

#[derive(Debug)]
enum Part {
    /// One copy of the record in `RECORDS[record]`. It is skipped if the record was updated since `sequence`.
    Copy {
        record: usize,
        offset: u64,
        sequence: u64,
    },
    Snapshot {
        index: Index,
        offset: u64,
        decoder: Box<SnapshotDecoder>,
    },
    Segment(SegmentScan),
}

/// The state that [`Storage`] keeps between scrub passes: what is durable and may be verified, and which record copies need repair.
#[derive(Debug)]
pub(super) struct Scrubbed {
    /// The number of durable updates of each record.
    sequences: [u64; 2],
    /// The segment and the offset at which the durable log ends.
    log_end: (SegmentId, u64),
    /// The corrupt copies of records, by file and offset.
    damaged: BTreeSet<(FileName, u64)>,
}

impl Scrubbed {
    pub(super) fn new(records: [DualRecord; 2], wal: &Wal) -> Scrubbed {
        let sequences = records.map(|record| record.sequence());
        Scrubbed { sequences, log_end: wal.end(), damaged: BTreeSet::new() }
    }
}

impl Scrub {
    /// Begins a pass over the data that is durable now.
    #[must_use]
    pub fn new(storage: &Storage) -> Scrub {
        let Scrubbed { sequences, log_end, .. } = storage.scrubbed;
        let copies = sequences.into_iter().enumerate().flat_map(|(record, sequence)| {
            [0, BLOCK_BYTES as u64].map(|offset| Part::Copy { record, offset, sequence })
        });
        let snapshot = storage.snapshots.newest();
        let snapshot =
            snapshot.map(|index| Part::Snapshot { index, offset: 0, decoder: Box::default() });
        let segments = storage.wal.scans(log_end).map(Part::Segment);
        Scrub { parts: copies.chain(snapshot).chain(segments).collect() }
    }

    /// Returns the file, offset and size of the next read, or `None` at the end of the pass. `piece_bytes` must be at least 8 KiB. A read is larger than that only if a single log block is.
    #[must_use]
    pub fn next_read(&self, piece_bytes: usize) -> Option<(FileName, u64, usize)> {
        debug_assert!(piece_bytes >= 2 * BLOCK_BYTES, "a chunk holds a segment's header and a block's");
        Some(match self.parts.front()? {
            Part::Copy { record, offset, .. } => (RECORDS[*record], *offset, BLOCK_BYTES),
            Part::Snapshot { index, offset, .. } => {
                (FileName::Snapshot(*index), *offset, piece_bytes)
            }
            Part::Segment(scan) => {
                let (offset, len_bytes) = scan.next_read(piece_bytes);
                (FileName::Segment(scan.id), offset, len_bytes)
            }
        })
    }

    /// Verifies the result of the read that [`next_read`](Scrub::next_read) has requested. If it shows corruption, records that in `storage` and returns the corrupt file.
    pub fn verify(&mut self, read: io::Result<Bytes>, storage: &mut Storage) -> Option<FileName> {
        let mut part = self.parts.pop_front().filter(|part| part.is_in_use(storage))?;
        let is_last = match read {
            Ok(piece) => part.verify(&piece, storage),
            Err(error) if error.kind() == UNREADABLE => None,
            // Other errors do not prove corruption. Skip the file; the next pass tries it again.
            Err(_) => Some(true),
        };
        match is_last {
            None => return Some(part.note_damage(storage)),
            Some(false) => self.parts.push_front(part),
            Some(true) => {}
        }
        None
    }
}

impl Part {
    /// Returns whether the data is still current, rather than overwritten or removed since the pass began.
    fn is_in_use(&self, storage: &Storage) -> bool {
        match self {
            Part::Copy { record, sequence, .. } => {
                storage.records()[*record].sequence() == *sequence
            }
            Part::Snapshot { index, .. } => *index == storage.snapshot_index(),
            Part::Segment(scan) => storage.wal.keeps(scan.id),
        }
    }

    /// Verifies one chunk. Returns `Some(true)` if it was the last one, `Some(false)` if more follow, and `None` if it is corrupt.
    fn verify(&mut self, piece: &Bytes, storage: &Storage) -> Option<bool> {
        match self {
            Part::Copy { record, .. } => {
                piece.starts_with(&storage.record_copy(RECORDS[*record])).then_some(true)
            }
            Part::Snapshot { offset, decoder, .. } => {
                *offset += piece.len() as u64;
                decoder.feed(piece.clone());
                let is_whole = decoder.skip_parts().ok()?;
                if piece.is_empty() { is_whole.then_some(true) } else { Some(false) }
            }
            Part::Segment(scan) => scan.verify(piece),
        }
    }

    fn note_damage(self, storage: &mut Storage) -> FileName {
        match self {
            Part::Copy { record, offset, .. } => {
                storage.scrubbed.damaged.insert((RECORDS[record], offset));
                RECORDS[record]
            }
            Part::Snapshot { index, .. } => {
                storage.snapshots.is_damaged = true;
                FileName::Snapshot(index)
            }
            Part::Segment(scan) => {
                storage.wal.note_damage(scan.id);
                FileName::Segment(scan.id)
            }
        }
    }
}

impl Storage {
    /// Records that all log operations returned so far are done. From then on, a [`Scrub`] may verify what they wrote, and the [end mark](Storage::mark) may point to it.
    pub fn log_written(&mut self) {
        self.scrubbed.sequences = self.records().map(|record| record.sequence());
        self.scrubbed.log_end = self.wal.end();
        self.end_mark.follow(self.wal.last_block());
    }

    /// Returns whether corruption has been found that is not repaired yet.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.snapshots.is_damaged || self.wal.is_damaged() || !self.scrubbed.damaged.is_empty()
    }

    /// Returns whether a repair is waiting for a snapshot, and a snapshot at the index `applied` would be recent enough.
    #[must_use]
    pub fn needs_snapshot(&self, applied: Index) -> bool {
        let is_missing = |needed| self.snapshot_index() < needed && needed <= applied;
        self.snapshots.is_damaged || self.wal.damaged_until().is_some_and(is_missing)
    }

    /// Returns the log operations for the next step of repairing corruption. Call it repeatedly while the storage [is corrupt](Storage::is_damaged).
    #[must_use]
    pub fn repair(&mut self) -> Vec<DiskOp> {
        // Rewrite only the corrupt copy of a record, so that a crash cannot tear the intact one.
        let copies = std::mem::take(&mut self.scrubbed.damaged).into_iter();
        let write = |(file, offset)| BlockWrite::new(file, offset, vec![self.record_copy(file)]);
        let mut ops = copies.map(write).map(DiskOp::WriteDurable).collect();
        self.wal.repair(self.snapshot_index(), &mut ops);
        ops
    }
}
