//! Reads the log at startup, and distinguishes blocks that a crash has torn from corrupt ones.
//!
//! The log consists of *segment* files, which hold consecutively numbered *blocks* of entries. A
//! segment is *retired* when a snapshot covers it: its file is deleted, or kept as a *spare* for a
//! later segment.
//!
//! An append makes each block durable before it begins the next, and all blocks of a segment are
//! durable before the next segment gets its name. A crash can therefore tear a block only if
//! nothing durable follows it. Such a block was never acknowledged, and replay ends there. Any
//! other unreadable block was acknowledged and corrupted later. Recovery never truncates the log at
//! such a block, but stops with an error that names its offset.
//!
//! At each offset where a block may begin, replay finds a *valid* block, a *broken* one (its header
//! is valid, its records are not), or *none* (no valid header). The decision depends on the block's
//! sequence number and on what follows. The header of a later segment says how many blocks precede
//! it. A segment is *complete* when all of its blocks were found.
//!
//! ```text
//!                     | last segment,      | last segment,     | later segment,  | later segment,
//!  found              | nothing valid      | a valid header    | this one is     | this one is
//!                     | after it           | after it          | complete        | not complete
//!  -------------------+--------------------+-------------------+-----------------+----------------
//!  valid, next number | replay             | replay            | excess block    | replay
//!  valid, another one | out of order       | out of order      | out of order    | out of order
//!  broken, next number| torn: end of log   | corrupt block     | end of segment  | corrupt block
//!  broken, another one| out of order       | out of order      | out of order    | out of order
//!  none               | end of log         | lost block        | end of segment  | lost block
//! ```
//!
//! The rows say what is found at the offset, and whether it has the next sequence number. The
//! columns say what follows it. "Replay" applies the block, "end" stops reading without an error,
//! and the other outcomes are errors.
//!
//! The search for a header "after it" begins right after the start of a broken block, not at the
//! end that its header states. A valid header within that range means that shorter blocks were
//! written over a torn block, and that the disk then lost the write of the first of them.
//!
//! A broken block at the end of a complete segment was torn by a crash, and the next append did not
//! fit into the remaining space.
//!
//! The log alone cannot reveal corruption that extends to its end, or the loss of its newest
//! segment. Recovery detects these with the [end mark](crate::storage::end_mark).

use bytes::Bytes;

use super::block::{ALIGN_BYTES, BlockContent, BlockHeader, BlockPosition};
use super::segment::{SegmentHeader, SegmentHeaderError};
use super::{
    ExtentIndex, LogExtent, LogSegment, MAX_SEGMENT_BYTES, SegmentId, SparePool, WriteAheadLog,
    check_segment_bytes, first_version,
};
use crate::storage::op::{BLOCK_BYTES, DiskOp, DiskReader, FileName};
use crate::storage::recovery::{CorruptionKind, RecoveryError};
use crate::types::{Entry, Index, NodeId, StoreFormat, StoredLogSummary};

/// The result of reading the log at startup.
pub(in crate::storage) struct ReplayedLog {
    pub(in crate::storage) wal: WriteAheadLog,
    /// The index before the first entry; `None` when the log has no block yet.
    pub(in crate::storage) base: Option<Index>,
    /// The consecutive entries after `base`.
    pub(in crate::storage) entries: StoredLogSummary,
    /// The file and offset of a torn block.
    pub(in crate::storage) torn: Option<(FileName, u64)>,
    /// The layout version of the newest segment, before the repairs have run.
    pub(in crate::storage) version: u32,
    /// The operations that make the replayed log durable and remove leftover files. They must run
    /// before any other log operation.
    pub(in crate::storage) repairs: Vec<DiskOp>,
}

/// Reads the log of `node` among `files`. New segments will have `segment_bytes`.
pub(in crate::storage) fn replay(
    disk: &impl DiskReader,
    node: NodeId,
    segment_bytes: u64,
    files: &[FileName],
) -> Result<ReplayedLog, RecoveryError> {
    check_segment_bytes(segment_bytes);
    let (ids, leftovers) = live_segments(files)?;

    // The log may be larger than memory, so hold only two segments at a time.
    let mut image = SegmentImage::read(disk, node, ids[0])?;
    let mut reader =
        WalReader { next_sequence: image.header.first_sequence, ..WalReader::default() };
    for id in &ids[1..] {
        let next = SegmentImage::read(disk, node, *id)?;
        reader.read_segment(&image, Some(next.header.first_sequence))?;
        image = next;
    }
    reader.read_segment(&image, None)?;

    let first = &reader.segments[0];
    if reader.base.is_none() && first.id != SegmentId(1) {
        // The log has no block, and does not start at segment 1. A segment is removed only once a
        // later one has a block, so the previous segment must have been lost.
        let file = FileName::Segment(SegmentId(first.id.0 - 1));
        return Err(RecoveryError::Missing { file });
    }

    let (spares, mut repairs) = recover_spares(disk, segment_bytes, files, &leftovers);
    let active = ids.last().expect("there is a living segment");
    let tail = reader.position as usize;
    let partial_page = &image.bytes[tail / BLOCK_BYTES * BLOCK_BYTES..tail];
    // Sync the last segment: a block that a killed process wrote may have been read from the page
    // cache, and not be durable.
    repairs.push(DiskOp::Sync { file: FileName::Segment(*active) });

    let last = reader.last();
    let mut wal = WriteAheadLog {
        node,
        header: image.header,
        segment_bytes,
        segments: reader.segments.into(),
        tail_bytes: reader.position,
        // Copy the bytes, because a slice would keep the whole segment in memory.
        partial_page: Bytes::copy_from_slice(partial_page),
        next_sequence: reader.next_sequence,
        last,
        extents: reader.extents,
        spares,
        corrupt_segment: None,
    };

    // Layout version 1 is never written, so continue such a log in a new segment.
    let version = image.header.version;
    if version == first_version::VERSION {
        wal.add_segment(active.next(), &mut repairs);
    }
    let WalReader { base, entries, torn, .. } = reader;
    Ok(ReplayedLog { wal, base, entries, torn, version, repairs })
}

/// Returns the ids of the log's segments in order, and the ids of leftover segments whose removal
/// from the log (retirement) a crash has interrupted.
///
/// Segments are retired from the front, but a crash may persist any subset of those renames. The
/// log therefore consists of the newest segment and those before it, back to the first gap in the
/// ids.
fn live_segments(files: &[FileName]) -> Result<(Vec<SegmentId>, Vec<SegmentId>), RecoveryError> {
    let mut ids: Vec<SegmentId> = files
        .iter()
        .filter_map(|file| if let FileName::Segment(id) = file { Some(*id) } else { None })
        .collect();
    ids.sort_unstable();
    if ids.is_empty() {
        return Err(RecoveryError::Missing { file: FileName::Segment(SegmentId(1)) });
    }
    let gap = ids.array_windows().rposition(|[id, next]| id.next() != *next);
    let live = ids.split_off(gap.map_or(0, |at| at + 1));
    Ok((live, ids))
}

/// Builds the pool of spare files, and adds the leftover segments to it. Also returns the
/// operations that delete unusable files and sync the directory.
fn recover_spares(
    disk: &impl DiskReader,
    segment_bytes: u64,
    files: &[FileName],
    leftovers: &[SegmentId],
) -> (SparePool, Vec<DiskOp>) {
    let numbers = || {
        files.iter().filter_map(|file| match file {
            FileName::Spare(number) => Some(*number),
            FileName::Identity
            | FileName::IdentityTemp
            | FileName::HardState
            | FileName::LogEnd
            | FileName::BootstrapProposal
            | FileName::BootstrapProposalTemp
            | FileName::Segment(_)
            | FileName::Snapshot(_)
            | FileName::SnapshotTemp(..) => None,
        })
    };
    let next = numbers().max().map_or(1, |number| number + 1);
    let mut spares = SparePool::new(next);
    let mut ops = Vec::new();

    // Check each spare now. Its first write may be weeks away, and if the spares were unwritable on
    // all members, they would all fail at the same entry.
    let is_usable =
        |file| disk.is_writable(file) && disk.len_bytes(file).is_ok_and(|len| len == segment_bytes);
    for number in numbers() {
        let file = FileName::Spare(number);
        if is_usable(file) && spares.ready.len() < spares.limit {
            spares.ready.push(number);
        } else {
            ops.push(DiskOp::Remove { file });
        }
    }
    for id in leftovers {
        let file = FileName::Segment(*id);
        spares.retire(file, is_usable(file), &mut ops);
    }
    ops.push(DiskOp::SyncDir);
    (spares, ops)
}

/// A whole segment in memory.
pub(super) struct SegmentImage {
    pub(super) header: SegmentHeader,
    pub(super) bytes: Bytes,
}

impl SegmentImage {
    fn read(
        disk: &impl DiskReader,
        node: NodeId,
        id: SegmentId,
    ) -> Result<SegmentImage, RecoveryError> {
        let file = FileName::Segment(id);
        let corrupt = |corruption| RecoveryError::Corrupt { file, offset: 0, corruption };
        let read_error = |source| RecoveryError::Read { file, source };
        let file_bytes = disk.len_bytes(file).map_err(read_error)?;
        if file_bytes > MAX_SEGMENT_BYTES || !file_bytes.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(corrupt(CorruptionKind::Length(file_bytes)));
        }

        let bytes = disk.read_at(file, 0, file_bytes as usize).map_err(read_error)?;
        let header = SegmentHeader::decode(&bytes).map_err(|error| match error {
            SegmentHeaderError::Corrupt => corrupt(CorruptionKind::Header),
            SegmentHeaderError::Version(version) => RecoveryError::Version { file, version },
        })?;

        if header.node != node {
            return Err(RecoveryError::Foreign { file });
        }
        if header.id != id {
            return Err(corrupt(CorruptionKind::Misnamed));
        }
        if header.file_bytes != bytes.len() as u64 || header.file_bytes != file_bytes {
            return Err(corrupt(CorruptionKind::Length(bytes.len() as u64)));
        }
        Ok(SegmentImage { header, bytes: bytes.into() })
    }

    fn position_at(&self, offset: u64) -> BlockPosition {
        BlockPosition { node: self.header.node, segment: self.header.id, offset }
    }

    pub(super) fn block(&self, offset: u64) -> Option<BlockHeader> {
        decode_header(
            self.header.version,
            self.position_at(offset),
            self.bytes.get(offset as usize..)?,
        )
    }

    /// Rounds `offset` up to the next offset at which a block may begin.
    pub(super) fn align(&self, offset: u64) -> u64 {
        align(self.header.version, offset)
    }

    /// Returns whether there is a valid block header at or after `offset`.
    fn has_block_from(&self, offset: u64) -> bool {
        let offsets = (offset..self.header.file_bytes).step_by(ALIGN_BYTES);
        offsets.into_iter().any(|candidate| self.block(candidate).is_some())
    }
}

/// Decodes the header of a block at the start of `bytes`, in a segment of this version.
pub(super) fn decode_header(
    version: u32,
    position: BlockPosition,
    bytes: &[u8],
) -> Option<BlockHeader> {
    match version {
        first_version::VERSION => first_version::decode(position, bytes),
        _ => BlockHeader::decode(position, bytes),
    }
}

/// Rounds `offset` up to the next offset at which a block may begin in a segment of this version.
pub(super) fn align(version: u32, offset: u64) -> u64 {
    let is_packed = version != first_version::VERSION;
    offset.next_multiple_of(if is_packed { ALIGN_BYTES } else { BLOCK_BYTES } as u64)
}

/// The state of the block at an offset: valid, a valid header with invalid records, or no valid
/// header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BlockValidity {
    Valid,
    Broken,
    Absent,
}

/// The durable data that is known to follow an offset: nothing, another block in the same segment,
/// or a later segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FollowingData {
    Nothing,
    Block,
    /// A later segment file exists, so everything in this one was durable. `complete` is true if
    /// replay has reached the block number with which that later segment begins, so no block is
    /// missing.
    Segment {
        complete: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplayDecision {
    Replay,
    End,
    Torn,
    Corrupt(CorruptionKind),
}

/// Decides how replay continues at a block, by the table in the module docs. An invalid block
/// counts as torn only if nothing durable follows it.
fn decide(validity: BlockValidity, in_order: bool, follows: FollowingData) -> ReplayDecision {
    use FollowingData::{Block, Nothing, Segment};
    match (validity, in_order, follows) {
        (BlockValidity::Valid | BlockValidity::Broken, false, _) => {
            ReplayDecision::Corrupt(CorruptionKind::OutOfOrder)
        }
        (BlockValidity::Valid, true, Nothing | Block | Segment { complete: false }) => {
            ReplayDecision::Replay
        }
        (BlockValidity::Valid, true, Segment { complete: true }) => {
            ReplayDecision::Corrupt(CorruptionKind::ExcessBlock)
        }
        (BlockValidity::Broken, true, Nothing) => ReplayDecision::Torn,
        (BlockValidity::Broken, true, Segment { complete: true }) => ReplayDecision::End,
        (BlockValidity::Broken, true, Block | Segment { complete: false }) => {
            ReplayDecision::Corrupt(CorruptionKind::Block)
        }
        (BlockValidity::Absent, _, Nothing | Segment { complete: true }) => ReplayDecision::End,
        (BlockValidity::Absent, _, Block | Segment { complete: false }) => {
            ReplayDecision::Corrupt(CorruptionKind::MissingBlock)
        }
    }
}

/// Replays the segments, oldest first, and accumulates the state of the log.
#[derive(Default)]
struct WalReader {
    segments: Vec<LogSegment>,
    next_sequence: u64,
    /// The offset of the next block in the segment that is being read.
    position: u64,
    /// The index before the first entry.
    base: Option<Index>,
    entries: StoredLogSummary,
    extents: ExtentIndex,
    torn: Option<(FileName, u64)>,
}

impl WalReader {
    fn last(&self) -> Index {
        self.entries.last().map(|(index, _)| index).or(self.base).unwrap_or_default()
    }

    /// Reads one segment. `ends_before` is the first sequence number of the next one, if any.
    fn read_segment(
        &mut self,
        image: &SegmentImage,
        ends_before: Option<u64>,
    ) -> Result<(), RecoveryError> {
        let header = image.header;
        let file = FileName::Segment(header.id);
        let corrupt = |offset, corruption| RecoveryError::Corrupt { file, offset, corruption };
        assert!(
            header.first_sequence == self.next_sequence,
            "a segment was taken for complete before the next one's first block"
        );

        self.position = BLOCK_BYTES as u64;
        let SegmentHeader { id, file_bytes, .. } = header;
        self.segments.push(LogSegment { id, file_bytes, first: None, end_bytes: self.position });

        loop {
            let offset = self.position;
            let block = image.block(offset);
            let content =
                block.and_then(|block| block.content(&image.bytes.slice(offset as usize..)));
            match self.check_block(image, block, content.is_some(), ends_before) {
                ReplayDecision::Replay => {
                    let (block, content) = block.zip(content).expect("only sound blocks replay");
                    if let BlockContent::Entries(entries) = &content
                        && let Some(format) = entries.iter().filter_map(Entry::upgrade).max()
                        && format > StoreFormat::LATEST
                    {
                        return Err(RecoveryError::Format { file, format });
                    }
                    self.replay(image, block, content)
                        .map_err(|corruption| corrupt(offset, corruption))?;
                }
                ReplayDecision::End => return Ok(()),
                ReplayDecision::Torn => {
                    self.torn = Some((file, offset));
                    return Ok(());
                }
                ReplayDecision::Corrupt(corruption) => return Err(corrupt(offset, corruption)),
            }
        }
    }

    /// Decides how replay continues at the current position, given the block that was found there.
    fn check_block(
        &self,
        image: &SegmentImage,
        block: Option<BlockHeader>,
        is_valid: bool,
        ends_before: Option<u64>,
    ) -> ReplayDecision {
        let validity = match block {
            Some(_) if is_valid => BlockValidity::Valid,
            Some(_) => BlockValidity::Broken,
            None => BlockValidity::Absent,
        };
        let in_order = block.is_none_or(|block| block.sequence == self.next_sequence);

        // An invalid block is a harmless torn write only if no valid block follows it. Search for
        // one from the invalid block's start, and ignore the length in its header. After a crash,
        // shorter blocks may have overwritten a torn long one. If the drive then lost the first of
        // those writes, the long block's header is back, and acknowledged blocks lie within its
        // length.
        let next_offset = self.position + ALIGN_BYTES as u64;
        let follows = match ends_before {
            Some(sequence) => FollowingData::Segment { complete: sequence == self.next_sequence },
            // Later blocks matter only for telling a torn block from a corrupt one, so skip the
            // search for them if this block is valid.
            None if is_valid => FollowingData::Nothing,
            None if image.has_block_from(next_offset) => FollowingData::Block,
            None => FollowingData::Nothing,
        };
        decide(validity, in_order, follows)
    }

    /// Applies a valid block to the replayed log, and advances past it.
    fn replay(
        &mut self,
        image: &SegmentImage,
        block: BlockHeader,
        content: BlockContent,
    ) -> Result<(), CorruptionKind> {
        let position = image.position_at(self.position);
        let first = block.base.next();
        self.position = image.align(self.position + block.len_bytes() as u64);

        if let BlockContent::Entries(entries) = content {
            let base = *self.base.get_or_insert(block.base);
            if block.base > self.last() {
                return Err(CorruptionKind::Gap);
            }
            self.base = Some(base.min(block.base));
            self.entries.truncate(first);
            entries.iter().for_each(|entry| self.entries.push(entry));
            let SegmentHeader { version, file_bytes, .. } = image.header;
            let extent =
                LogExtent { position, version, end_bytes: self.position, first, last: self.last() };
            self.extents.push(extent, file_bytes);
        } else {
            // A restart block: the log continues after a snapshot, without the earlier entries.
            self.base = Some(block.base);
            self.entries = StoredLogSummary::default();
            self.extents = ExtentIndex::default();
        }

        let segment = self.segments.last_mut().expect("a segment is being read");
        segment.first.get_or_insert(first);
        segment.end_bytes = self.position;
        self.next_sequence += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::PACKED_VERSION;
    use super::super::block::{HEADER_BYTES, encode_restart};
    use super::*;

    #[test]
    fn each_case_is_decided_as_in_the_table() {
        use CorruptionKind::{Block, ExcessBlock, MissingBlock, OutOfOrder};
        use ReplayDecision::{Corrupt, End, Replay, Torn};
        let columns = [
            FollowingData::Nothing,
            FollowingData::Block,
            FollowingData::Segment { complete: true },
            FollowingData::Segment { complete: false },
        ];
        let rows = [
            (BlockValidity::Valid, true, [Replay, Replay, Corrupt(ExcessBlock), Replay]),
            (BlockValidity::Valid, false, [Corrupt(OutOfOrder); 4]),
            (BlockValidity::Broken, true, [Torn, Corrupt(Block), End, Corrupt(Block)]),
            (BlockValidity::Broken, false, [Corrupt(OutOfOrder); 4]),
            (BlockValidity::Absent, true, [End, Corrupt(MissingBlock), End, Corrupt(MissingBlock)]),
            (
                BlockValidity::Absent,
                false,
                [End, Corrupt(MissingBlock), End, Corrupt(MissingBlock)],
            ),
        ];
        for (validity, in_order, expected) in rows {
            for (follows, expected) in columns.into_iter().zip(expected) {
                let got = decide(validity, in_order, follows);
                assert_eq!(got, expected, "{validity:?}, in order: {in_order}, {follows:?}");
            }
        }
    }

    #[test]
    fn segments_before_a_gap_are_not_part_of_the_log() {
        let files = [1, 2, 4, 7, 8].map(|id| FileName::Segment(SegmentId(id)));
        let (live, leftovers) = live_segments(&files).expect("there are segments");
        assert_eq!(live, [SegmentId(7), SegmentId(8)]);
        assert_eq!(leftovers, [SegmentId(1), SegmentId(2), SegmentId(4)]);
        assert!(live_segments(&[FileName::HardState]).is_err());
    }

    /// Reads a segment of two blocks, of which the second has this sequence number.
    fn second_block_is(sequence: u64) -> Result<WalReader, RecoveryError> {
        let header = SegmentHeader {
            version: PACKED_VERSION,
            node: NodeId(1),
            id: SegmentId(1),
            file_bytes: 4 * BLOCK_BYTES as u64,
            first_sequence: 1,
        };
        let mut bytes = vec![0; header.file_bytes as usize];
        for (offset, sequence) in [(BLOCK_BYTES, 1), (BLOCK_BYTES + HEADER_BYTES, sequence)] {
            let place =
                BlockPosition { node: header.node, segment: header.id, offset: offset as u64 };
            let block = encode_restart(place, sequence, Index(0));
            bytes[offset..offset + block.len()].copy_from_slice(&block);
        }
        let mut reader = WalReader { next_sequence: 1, ..WalReader::default() };
        reader.read_segment(&SegmentImage { header, bytes: bytes.into() }, None).map(|()| reader)
    }

    #[test]
    fn a_valid_block_with_another_number_is_an_error() {
        assert_eq!(second_block_is(2).map(|reader| reader.next_sequence).ok(), Some(3));
        for sequence in [0, 1, 3, u64::MAX] {
            let error = second_block_is(sequence).err().expect("it is out of order");
            assert!(error.to_string().contains("out of order"), "{error}");
        }
    }
}
