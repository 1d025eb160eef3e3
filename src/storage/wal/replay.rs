//! Reads the log at startup, and distinguishes blocks that a crash has torn from corrupt ones.
//!
//! An append makes each block durable before it begins the next, and all blocks of a segment are durable before the next segment gets its name. A crash can therefore tear a block only if nothing durable follows it. Such a block was never acknowledged, and replay ends there. Any other unreadable block was acknowledged and corrupted later. Recovery never truncates the log at such a block, but stops with an error that names its offset.
//!
//! At each offset where a block may begin, replay finds a *valid* block, a *broken* one (its header is valid, its records are not), or *none* (no valid header). The decision depends on the block's sequence number and on what follows. The header of a later segment says how many blocks precede it. A segment is *complete* when all of its blocks were found.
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
//! The search for a header "after it" begins right after the start of a broken block, not at the end that its header states. A valid header within that range means that shorter blocks were written over a torn block, and that the disk then lost the write of the first of them.
//!
//! A broken block at the end of a complete segment was torn by a crash, and the next append did not fit into the remaining space.
//!
//! The log alone cannot reveal corruption that extends to its end, or the loss of its newest segment. Recovery detects these with the [end mark](crate::storage::end_mark).

use bytes::Bytes;

use super::block::{ALIGN_BYTES, BlockHeader, Content, Place};
use super::segment::{HeaderError, SegmentHeader};
use super::{
    Extent, Extents, MAX_SEGMENT_BYTES, Segment, SegmentId, Spares, Wal, check_segment_bytes,
    first_version,
};
use crate::storage::op::{BLOCK_BYTES, Disk, DiskOp, FileName};
use crate::storage::recovery::{Damage, RecoveryError};
use crate::types::{Entry, Format, Index, NodeId, StoredLog};

/// The result of reading the log at startup.
pub(in crate::storage) struct Replay {
    pub(in crate::storage) wal: Wal,
    /// The index before the first entry; `None` when the log has no block yet.
    pub(in crate::storage) base: Option<Index>,
    /// The consecutive entries after `base`.
    pub(in crate::storage) entries: StoredLog,
    /// The file and offset of a torn block.
    pub(in crate::storage) torn: Option<(FileName, u64)>,
    /// The layout version of the newest segment, before the repairs have run.
    pub(in crate::storage) version: u32,
    /// The operations that make the replayed log durable and remove leftover files. They must run before any other log operation.
    pub(in crate::storage) repairs: Vec<DiskOp>,
}

/// Reads the log of `node` among `files`. New segments will have `segment_bytes`.
pub(in crate::storage) fn replay(
    disk: &impl Disk,
    node: NodeId,
    segment_bytes: u64,
    files: &[FileName],
) -> Result<Replay, RecoveryError> {
    check_segment_bytes(segment_bytes);
    let (ids, leftovers) = living_segments(files)?;

    // The log may be larger than memory, so hold only two segments at a time.
    let mut image = Image::read(disk, node, ids[0])?;
    let mut reader = Reader { next_sequence: image.header.first_sequence, ..Reader::default() };
    for id in &ids[1..] {
        let next = Image::read(disk, node, *id)?;
        reader.read_segment(&image, Some(next.header.first_sequence))?;
        image = next;
    }
    reader.read_segment(&image, None)?;

    let first = &reader.segments[0];
    if reader.base.is_none() && first.id != SegmentId(1) {
        // The log has no block, and does not start at segment 1. A segment is retired only once a later one has a block, so the previous segment must have been lost.
        let file = FileName::Segment(SegmentId(first.id.0 - 1));
        return Err(RecoveryError::Missing { file });
    }

    let (spares, mut repairs) = recover_spares(disk, segment_bytes, files, &leftovers);
    let active = ids.last().expect("there is a living segment");
    let tail = reader.position as usize;
    let unfilled = &image.bytes[tail / BLOCK_BYTES * BLOCK_BYTES..tail];
    // Sync the last segment: a block that a killed process wrote may have been read from the page cache, and not be durable.
    repairs.push(DiskOp::Sync { file: FileName::Segment(*active) });

    let last = reader.last();
    let mut wal = Wal {
        node,
        header: image.header,
        segment_bytes,
        segments: reader.segments.into(),
        tail_bytes: reader.position,
        // Copy the bytes, because a slice would keep the whole segment in memory.
        unfilled: Bytes::copy_from_slice(unfilled),
        next_sequence: reader.next_sequence,
        last,
        extents: reader.extents,
        spares,
        damaged: None,
    };

    // Layout version 1 is never written, so continue such a log in a new segment.
    let version = image.header.version;
    if version == first_version::VERSION {
        wal.add_segment(active.next(), &mut repairs);
    }
    let Reader { base, entries, torn, .. } = reader;
    Ok(Replay { wal, base, entries, torn, version, repairs })
}

/// Returns the ids of the log's segments in order, and the ids of leftover segments that were being retired.
///
/// Segments are retired from the front, but a crash may persist any subset of those renames. The log therefore consists of the newest segment and those before it, back to the first gap in the ids.
fn living_segments(files: &[FileName]) -> Result<(Vec<SegmentId>, Vec<SegmentId>), RecoveryError> {
    let mut ids: Vec<SegmentId> = files
        .iter()
        .filter_map(|file| if let FileName::Segment(id) = file { Some(*id) } else { None })
        .collect();
    ids.sort_unstable();
    if ids.is_empty() {
        return Err(RecoveryError::Missing { file: FileName::Segment(SegmentId(1)) });
    }
    let gap = ids.array_windows().rposition(|[id, next]| id.next() != *next);
    let living = ids.split_off(gap.map_or(0, |at| at + 1));
    Ok((living, ids))
}

/// Builds the pool of spare files, and adds the leftover segments to it. Also returns the operations that delete unusable files and sync the directory.
fn recover_spares(
    disk: &impl Disk,
    segment_bytes: u64,
    files: &[FileName],
    leftovers: &[SegmentId],
) -> (Spares, Vec<DiskOp>) {
    let numbers = || {
        files.iter().filter_map(|file| match file {
            FileName::Spare(number) => Some(*number),
            FileName::Identity
            | FileName::IdentityTemp
            | FileName::HardState
            | FileName::LogEnd
            | FileName::Founding
            | FileName::FoundingTemp
            | FileName::Segment(_)
            | FileName::Snapshot(_)
            | FileName::SnapshotTemp(..) => None,
        })
    };
    let next = numbers().max().map_or(1, |number| number + 1);
    let mut spares = Spares::new(next);
    let mut ops = Vec::new();

    // Check each spare now. Its first write may be weeks away, and if the spares were unwritable on all members, they would all fail at the same entry.
    let is_usable =
        |file| disk.is_writable(file) && disk.len_bytes(file).is_ok_and(|it| it == segment_bytes);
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
pub(super) struct Image {
    pub(super) header: SegmentHeader,
    pub(super) bytes: Bytes,
}

impl Image {
    fn read(disk: &impl Disk, node: NodeId, id: SegmentId) -> Result<Image, RecoveryError> {
        let file = FileName::Segment(id);
        let damaged = |damage| RecoveryError::Damaged { file, offset: 0, damage };
        let unread = |source| RecoveryError::Read { file, source };
        let file_bytes = disk.len_bytes(file).map_err(unread)?;
        if file_bytes > MAX_SEGMENT_BYTES || !file_bytes.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(damaged(Damage::Length(file_bytes)));
        }

        let bytes = disk.read_at(file, 0, file_bytes as usize).map_err(unread)?;
        let header = SegmentHeader::decode(&bytes).map_err(|error| match error {
            HeaderError::Damaged => damaged(Damage::Header),
            HeaderError::Version(version) => RecoveryError::Version { file, version },
        })?;

        if header.node != node {
            return Err(RecoveryError::Foreign { file });
        }
        if header.id != id {
            return Err(damaged(Damage::Misnamed));
        }
        if header.file_bytes != bytes.len() as u64 || header.file_bytes != file_bytes {
            return Err(damaged(Damage::Length(bytes.len() as u64)));
        }
        Ok(Image { header, bytes: bytes.into() })
    }

    fn place(&self, offset: u64) -> Place {
        Place { node: self.header.node, segment: self.header.id, offset }
    }

    pub(super) fn block(&self, offset: u64) -> Option<BlockHeader> {
        decode_header(self.header.version, self.place(offset), self.bytes.get(offset as usize..)?)
    }

    /// Rounds `offset` up to the next offset at which a block may begin.
    pub(super) fn align(&self, offset: u64) -> u64 {
        align(self.header.version, offset)
    }

    /// Returns whether there is a valid block header at or after `offset`.
    fn has_block_from(&self, offset: u64) -> bool {
        let places = (offset..self.header.file_bytes).step_by(ALIGN_BYTES);
        places.into_iter().any(|place| self.block(place).is_some())
    }
}

/// Decodes the header of a block at the start of `bytes`, in a segment of this version.
pub(super) fn decode_header(version: u32, place: Place, bytes: &[u8]) -> Option<BlockHeader> {
    match version {
        first_version::VERSION => first_version::decode(place, bytes),
        _ => BlockHeader::decode(place, bytes),
    }
}

/// Rounds `offset` up to the next offset at which a block may begin in a segment of this version.
pub(super) fn align(version: u32, offset: u64) -> u64 {
    let is_packed = version != first_version::VERSION;
    offset.next_multiple_of(if is_packed { ALIGN_BYTES } else { BLOCK_BYTES } as u64)
}

/// The state of the block at an offset: valid, a valid header with invalid records, or no valid header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Sound,
    Broken,
    None,
}

/// The durable data that is known to follow an offset: nothing, another block in the same segment, or a later segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Follows {
    Nothing,
    Block,
    Segment { complete: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Replay,
    End,
    Torn,
    Corrupt(Damage),
}

/// Decides how replay continues at a block, by the table in the module docs. An invalid block counts as torn only if nothing durable follows it.
fn verdict(found: Found, in_order: bool, follows: Follows) -> Verdict {
    use Follows::{Block, Nothing, Segment};
    match (found, in_order, follows) {
        (Found::Sound | Found::Broken, false, _) => Verdict::Corrupt(Damage::OutOfOrder),
        (Found::Sound, true, Nothing | Block | Segment { complete: false }) => Verdict::Replay,
        (Found::Sound, true, Segment { complete: true }) => Verdict::Corrupt(Damage::Surplus),
        (Found::Broken, true, Nothing) => Verdict::Torn,
        (Found::Broken, true, Segment { complete: true }) => Verdict::End,
        (Found::Broken, true, Block | Segment { complete: false }) => {
            Verdict::Corrupt(Damage::Block)
        }
        (Found::None, _, Nothing | Segment { complete: true }) => Verdict::End,
        (Found::None, _, Block | Segment { complete: false }) => Verdict::Corrupt(Damage::Lost),
    }
}

/// Replays the segments, oldest first, and accumulates the state of the log.
#[derive(Default)]
struct Reader {
    segments: Vec<Segment>,
    next_sequence: u64,
    /// The offset of the next block in the segment that is being read.
    position: u64,
    /// The index before the first entry.
    base: Option<Index>,
    entries: StoredLog,
    extents: Extents,
    torn: Option<(FileName, u64)>,
}

impl Reader {
    fn last(&self) -> Index {
        self.entries.last().map(|(index, _)| index).or(self.base).unwrap_or_default()
    }

    /// Reads one segment. `ends_before` is the first sequence number of the next one, if any.
    fn read_segment(
        &mut self,
        image: &Image,
        ends_before: Option<u64>,
    ) -> Result<(), RecoveryError> {
        let header = image.header;
        let file = FileName::Segment(header.id);
        let corrupt = |offset, damage| RecoveryError::Damaged { file, offset, damage };
        assert!(
            header.first_sequence == self.next_sequence,
            "a segment was taken for complete before the next one's first block"
        );

        self.position = BLOCK_BYTES as u64;
        let SegmentHeader { id, file_bytes, .. } = header;
        self.segments.push(Segment { id, file_bytes, first: None, end_bytes: self.position });

        loop {
            let offset = self.position;
            let block = image.block(offset);
            let content =
                block.and_then(|block| block.content(&image.bytes.slice(offset as usize..)));
            match self.judge(image, block, content.is_some(), ends_before) {
                Verdict::Replay => {
                    let (block, content) = block.zip(content).expect("only sound blocks replay");
                    if let Content::Entries(entries) = &content
                        && let Some(format) = entries.iter().filter_map(Entry::upgrade).max()
                        && format > Format::LATEST
                    {
                        return Err(RecoveryError::Format { file, format });
                    }
                    self.replay(image, block, content).map_err(|damage| corrupt(offset, damage))?;
                }
                Verdict::End => return Ok(()),
                Verdict::Torn => {
                    self.torn = Some((file, offset));
                    return Ok(());
                }
                Verdict::Corrupt(damage) => return Err(corrupt(offset, damage)),
            }
        }
    }

    /// Decides how replay continues at the current position, given the block that was found there.
    fn judge(
        &self,
        image: &Image,
        block: Option<BlockHeader>,
        sound: bool,
        ends_before: Option<u64>,
    ) -> Verdict {
        let found = match block {
            Some(_) if sound => Found::Sound,
            Some(_) => Found::Broken,
            None => Found::None,
        };
        let in_order = block.is_none_or(|block| block.sequence == self.next_sequence);

        // Search for later blocks from the start of a broken block, not from its end. Shorter blocks may have overwritten it, and if the drive lost the first of those writes, the long block's header shows up again.
        let next_place = self.position + ALIGN_BYTES as u64;
        let follows = match ends_before {
            Some(sequence) => Follows::Segment { complete: sequence == self.next_sequence },
            // After a valid block there is no need to search: the following blocks are checked when replay reaches them.
            None if sound => Follows::Nothing,
            None if image.has_block_from(next_place) => Follows::Block,
            None => Follows::Nothing,
        };
        verdict(found, in_order, follows)
    }

    /// Applies a valid block to the replayed log, and advances past it.
    fn replay(
        &mut self,
        image: &Image,
        block: BlockHeader,
        content: Content,
    ) -> Result<(), Damage> {
        let place = image.place(self.position);
        let first = block.base.next();
        self.position = image.align(self.position + block.len_bytes() as u64);

        if let Content::Entries(entries) = content {
            let base = *self.base.get_or_insert(block.base);
            if block.base > self.last() {
                return Err(Damage::Gap);
            }
            self.base = Some(base.min(block.base));
            self.entries.truncate(first);
            entries.iter().for_each(|entry| self.entries.push(entry));
            let SegmentHeader { version, file_bytes, .. } = image.header;
            let extent =
                Extent { place, version, end_bytes: self.position, first, last: self.last() };
            self.extents.push(extent, file_bytes);
        } else {
            self.base = Some(block.base);
            self.entries = <_>::default();
            self.extents = <_>::default();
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
        use Damage::{Block, Lost, OutOfOrder, Surplus};
        use Verdict::{Corrupt, End, Replay, Torn};
        let columns = [
            Follows::Nothing,
            Follows::Block,
            Follows::Segment { complete: true },
            Follows::Segment { complete: false },
        ];
        let rows = [
            (Found::Sound, true, [Replay, Replay, Corrupt(Surplus), Replay]),
            (Found::Sound, false, [Corrupt(OutOfOrder); 4]),
            (Found::Broken, true, [Torn, Corrupt(Block), End, Corrupt(Block)]),
            (Found::Broken, false, [Corrupt(OutOfOrder); 4]),
            (Found::None, true, [End, Corrupt(Lost), End, Corrupt(Lost)]),
            (Found::None, false, [End, Corrupt(Lost), End, Corrupt(Lost)]),
        ];
        for (found, in_order, expected) in rows {
            for (follows, expected) in columns.into_iter().zip(expected) {
                let got = verdict(found, in_order, follows);
                assert_eq!(got, expected, "{found:?}, in order: {in_order}, {follows:?}");
            }
        }
    }

    #[test]
    fn segments_before_a_gap_are_not_part_of_the_log() {
        let files = [1, 2, 4, 7, 8].map(|id| FileName::Segment(SegmentId(id)));
        let (living, leftovers) = living_segments(&files).expect("there are segments");
        assert_eq!(living, [SegmentId(7), SegmentId(8)]);
        assert_eq!(leftovers, [SegmentId(1), SegmentId(2), SegmentId(4)]);
        assert!(living_segments(&[FileName::HardState]).is_err());
    }

    /// Reads a segment of two blocks, of which the second has this sequence number.
    fn second_block_is(sequence: u64) -> Result<Reader, RecoveryError> {
        let header = SegmentHeader {
            version: PACKED_VERSION,
            node: NodeId(1),
            id: SegmentId(1),
            file_bytes: 4 * BLOCK_BYTES as u64,
            first_sequence: 1,
        };
        let mut bytes = vec![0; header.file_bytes as usize];
        for (offset, sequence) in [(BLOCK_BYTES, 1), (BLOCK_BYTES + HEADER_BYTES, sequence)] {
            let place = Place { node: header.node, segment: header.id, offset: offset as u64 };
            let block = encode_restart(place, sequence, Index(0));
            bytes[offset..offset + block.len()].copy_from_slice(&block);
        }
        let mut reader = Reader { next_sequence: 1, ..Reader::default() };
        reader.read_segment(&Image { header, bytes: bytes.into() }, None).map(|()| reader)
    }

    #[test]
    fn a_sound_block_with_another_number_is_an_error() {
        assert_eq!(second_block_is(2).map(|reader| reader.next_sequence).ok(), Some(3));
        for sequence in [0, 1, 3, u64::MAX] {
            let error = second_block_is(sequence).err().expect("it is out of order");
            assert!(error.to_string().contains("out of order"), "{error}");
        }
    }
}
