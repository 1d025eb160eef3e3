//! Verifies, while the server runs, the files that a restart would read, and repairs corruption
//! from the state in memory. This is called *scrubbing*.
//!
//! A [`ScrubPass`] does no I/O. Its caller asks it for the next read, executes that read, and
//! passes the bytes (a *chunk*) back. The pass works through a list of *targets*:
//!
//! | target | repair if it is corrupt |
//! |---|---|
//! | each copy of the identity, and of term and vote | rewrite that copy |
//! | the newest snapshot | take a new snapshot, even at the same index |
//! | each segment (file) of the log | take a new snapshot, then remove the segment (`wal/scrub.rs`) |
//!
//! The identity and the hard state (term and vote) are called *records* here. Each is a small value
//! that is stored twice in its file, with a sequence number that counts its updates.
//!
//! A pass covers the data that was durable when it began. It skips files that have been replaced
//! since.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;

use super::dual_record::DualRecord;
use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, FileName, UNREADABLE};
use super::wal::{SegmentId, SegmentScan, WriteAheadLog};
use super::{DurableStorage, SnapshotDecoder};
use crate::types::Index;

/// The files of the two records that are stored in two copies, in the order of
/// [`DurableStorage::records`].
const RECORD_FILES: [FileName; 2] = [FileName::Identity, FileName::HardState];

/// One pass that reads and verifies all durable files of a server, chunk by chunk.
#[derive(Debug, Default)]
pub struct ScrubPass {
    /// The targets that are not completely verified yet. The first one is being read.
    targets: VecDeque<ScrubTarget>,
}

/// A file, or a part of one, that a pass verifies.
#[derive(Debug)]
enum ScrubTarget {
    /// One copy of a record. The file of a record stores the same value twice, in its first and
    /// second block, and each copy is a separate target.
    RecordCopy {
        /// The index of the file in [`RECORD_FILES`].
        record: usize,
        /// Selects the copy: 0 for the first, and `BLOCK_BYTES` for the second.
        offset: u64,
        /// The record's sequence number when the pass began. An update of the record may overwrite
        /// the block that this target reads. So the pass skips the target if the number has
        /// changed.
        sequence: u64,
    },
    /// The newest snapshot, which is verified up to `offset`.
    Snapshot {
        index: Index,
        offset: u64,
        decoder: Box<SnapshotDecoder>,
    },
    Segment(SegmentScan),
}

/// The state that [`DurableStorage`] keeps between scrub passes: what is durable and may be
/// verified, and which record copies need repair.
#[derive(Debug)]
pub(super) struct ScrubState {
    /// The number of completed updates of the identity file and of the hard state file, in that
    /// order. A verification pass compares them with the updates issued so far, and skips a file
    /// that is being rewritten.
    sequences: [u64; 2],
    /// The segment and the offset at which the durable log ends.
    log_end: (SegmentId, u64),
    /// The corrupt copies of the identity and the hard state, by file and offset.
    corrupt_copies: BTreeSet<(FileName, u64)>,
}

impl ScrubState {
    pub(super) fn new(records: [DualRecord; 2], wal: &WriteAheadLog) -> ScrubState {
        let sequences = records.map(|record| record.sequence());
        ScrubState { sequences, log_end: wal.end(), corrupt_copies: BTreeSet::new() }
    }
}

impl ScrubPass {
    /// Begins a pass over the data that is durable now.
    #[must_use]
    pub fn new(storage: &DurableStorage) -> ScrubPass {
        let ScrubState { sequences, log_end, .. } = storage.scrub_state;
        let copies = sequences.into_iter().enumerate().flat_map(|(record, sequence)| {
            [0, BLOCK_BYTES as u64].map(|offset| ScrubTarget::RecordCopy {
                record,
                offset,
                sequence,
            })
        });
        let snapshot = storage.snapshots.newest();
        let snapshot = snapshot.map(|index| ScrubTarget::Snapshot {
            index,
            offset: 0,
            decoder: Box::default(),
        });
        let segments = storage.wal.scans(log_end).map(ScrubTarget::Segment);
        ScrubPass { targets: copies.chain(snapshot).chain(segments).collect() }
    }

    /// Returns the file, offset and size of the next read, or `None` at the end of the pass.
    /// `chunk_bytes` must be at least 8 KiB. A read is larger than that only if a single log block
    /// is.
    #[must_use]
    pub fn next_read(&self, chunk_bytes: usize) -> Option<(FileName, u64, usize)> {
        debug_assert!(
            chunk_bytes >= 2 * BLOCK_BYTES,
            "a chunk holds a segment's header and a block's"
        );
        Some(match self.targets.front()? {
            ScrubTarget::RecordCopy { record, offset, .. } => {
                (RECORD_FILES[*record], *offset, BLOCK_BYTES)
            }
            ScrubTarget::Snapshot { index, offset, .. } => {
                (FileName::Snapshot(*index), *offset, chunk_bytes)
            }
            ScrubTarget::Segment(scan) => {
                let (offset, len_bytes) = scan.next_read(chunk_bytes);
                (FileName::Segment(scan.id), offset, len_bytes)
            }
        })
    }

    /// Verifies the result of the read that [`next_read`](ScrubPass::next_read) has requested.
    ///
    /// Returns the file if the read shows it to be corrupt, after marking it for repair in
    /// `storage`. Returns `None` if no corruption was found.
    pub fn verify(
        &mut self,
        read: io::Result<Bytes>,
        storage: &mut DurableStorage,
    ) -> Option<FileName> {
        let mut target = self.targets.pop_front().filter(|target| target.is_in_use(storage))?;
        let is_target_done = match read {
            Ok(chunk) => match target.verify_chunk(&chunk, storage) {
                Some(is_last_chunk) => is_last_chunk,
                None => return Some(target.mark_corrupt(storage)),
            },
            Err(error) if error.kind() == UNREADABLE => return Some(target.mark_corrupt(storage)),
            // Other errors do not prove corruption. Skip the file; the next pass tries it again.
            Err(_) => true,
        };

        if !is_target_done {
            self.targets.push_front(target);
        }
        None
    }
}

impl ScrubTarget {
    /// Returns whether the data is still current, rather than overwritten or removed since the pass
    /// began.
    fn is_in_use(&self, storage: &DurableStorage) -> bool {
        match self {
            ScrubTarget::RecordCopy { record, sequence, .. } => {
                storage.records()[*record].sequence() == *sequence
            }
            ScrubTarget::Snapshot { index, .. } => *index == storage.snapshot_index(),
            ScrubTarget::Segment(scan) => storage.wal.contains_segment(scan.id),
        }
    }

    /// Verifies the next chunk of the target, and returns whether it was the last chunk. Returns
    /// `None` if verification fails, which means that the target is corrupt.
    fn verify_chunk(&mut self, chunk: &Bytes, storage: &DurableStorage) -> Option<bool> {
        match self {
            ScrubTarget::RecordCopy { record, .. } => {
                chunk.starts_with(&storage.record_copy(RECORD_FILES[*record])).then_some(true)
            }
            ScrubTarget::Snapshot { offset, decoder, .. } => {
                *offset += chunk.len() as u64;
                decoder.feed(chunk.clone());
                let is_whole = decoder.skip_parts().ok()?;
                // An empty chunk is the end of the file, where the snapshot must be complete.
                if chunk.is_empty() { is_whole.then_some(true) } else { Some(false) }
            }
            ScrubTarget::Segment(scan) => scan.verify(chunk),
        }
    }

    /// Marks the target for repair in `storage`, and returns its file.
    fn mark_corrupt(self, storage: &mut DurableStorage) -> FileName {
        match self {
            ScrubTarget::RecordCopy { record, offset, .. } => {
                storage.scrub_state.corrupt_copies.insert((RECORD_FILES[record], offset));
                RECORD_FILES[record]
            }
            ScrubTarget::Snapshot { index, .. } => {
                storage.snapshots.is_newest_corrupt = true;
                FileName::Snapshot(index)
            }
            ScrubTarget::Segment(scan) => {
                storage.wal.record_corruption(scan.id);
                FileName::Segment(scan.id)
            }
        }
    }
}

impl DurableStorage {
    /// Notes that all log operations returned so far are done. From then on, a [`ScrubPass`] may
    /// verify what they wrote, and the [end mark](DurableStorage::write_end_mark) may point to it.
    pub fn log_written(&mut self) {
        self.scrub_state.sequences = self.records().map(|record| record.sequence());
        self.scrub_state.log_end = self.wal.end();
        self.end_mark.advance_to(self.wal.last_block());
    }

    /// Returns whether corruption has been found that is not repaired yet.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.snapshots.is_newest_corrupt
            || self.wal.is_corrupt()
            || !self.scrub_state.corrupt_copies.is_empty()
    }

    /// Returns whether the caller should take a snapshot at the index `applied` to repair
    /// corruption. That is the case if the newest snapshot is corrupt. It is also the case if
    /// removing a corrupt segment needs a later snapshot, and `applied` is late enough.
    #[must_use]
    pub fn needs_snapshot(&self, applied: Index) -> bool {
        let is_missing = |needed| self.snapshot_index() < needed && needed <= applied;
        self.snapshots.is_newest_corrupt
            || self.wal.last_index_to_snapshot().is_some_and(is_missing)
    }

    /// Returns the log operations for the next step of repairing corruption. Call it repeatedly
    /// while the storage [is corrupt](DurableStorage::is_corrupt).
    #[must_use]
    pub fn repair(&mut self) -> Vec<DiskOp> {
        // Rewrite only the corrupt copy of a record, so that a crash cannot tear the intact one.
        let copies = std::mem::take(&mut self.scrub_state.corrupt_copies).into_iter();
        let write = |(file, offset)| BlockWrite::new(file, offset, vec![self.record_copy(file)]);
        let mut ops = copies.map(write).map(DiskOp::WriteDurable).collect();
        self.wal.repair(self.snapshot_index(), &mut ops);
        ops
    }
}
