//! The write-ahead log: stores Raft's log on disk as *segment* files that consist of *blocks*,
//! which are checksummed batches of entries. The log is appended to, verified at startup, read in
//! [extents](extent) (runs of consecutive blocks), and truncated from the front.
//!
//! ```text
//!  wal-07                            wal-08 (being written)                 spare-3
//!  +--------+-------+-------+----+   +--------+-------+------+----------+   +------------------+
//!  | header | blk 61| blk 62| .. |   | header | blk 70| blk71| zeros or |   | zeros or a       |
//!  |        | 1-40  | 41-55 |    |   |        | 93-99 | 97-  | stale    |   | retired segment  |
//!  +--------+-------+-------+----+   +--------+-------+------+----------+   +------------------+
//! ```
//!
//! **Append.** One append is one block, or more where it doesn't fit into the rest of a segment.
//! Each block is durable before the next one is begun, so a crash can tear only the last one.
//! Blocks have consecutive sequence numbers across segments.
//!
//! **Rewrite.** Blocks are packed: each begins where the one before it ends. The disk is written in
//! pages of 4 KiB, so a partly filled last page is written again together with the next block:
//!
//! ```text
//!  append 1:  | blk 1 | zeros ................ |
//!  append 2:  | blk 1 | blk 2 ....| zeros .... |    the same bytes of blk 1
//!  append 3:  | blk 1 | blk 2 ....| blk 3 ............. | zeros ... |
//! ```
//!
//! A crash leaves each sector of 512 bytes either as it was before the write or as it is after it.
//! Both versions hold the same bytes of the durable blocks, so only the new block can be torn. This
//! needs drives that write a sector atomically when the power fails. SQLite calls it "powersafe
//! overwrite"; PostgreSQL and etcd rely on it in the same way for the ends of their logs.
//!
//! **Conflict.** A block whose first index is not above the last index of the log replaces all
//! entries from that index on (Raft §5.3: a follower deletes entries that conflict with the
//! leader's). Nothing is erased on disk. Replay applies the blocks in the same order.
//!
//! **Roll.** When a segment is full, a preallocated *spare* file becomes the next one: it gets the
//! new segment's header, is synced and renamed, and the directory is synced. A file thus has a
//! segment's name only if its header is durable, and the existence of a later segment proves that
//! every block of this one was durable.
//!
//! **Truncation.** Segments that a snapshot covers are *retired* from the front: each is renamed to
//! a spare, or removed if there are enough spares. The old blocks stay in the file. Their checksums
//! include the old segment's id, so they are invalid in a new segment.
//!
//! **Restart.** After a snapshot was installed, a restart block records that the log continues
//! after it. All older segments are retired once that block is durable, not before. Otherwise a
//! crash could leave the end of the old log without its beginning.
//!
//! **Upgrade.** Before the entry that finalizes an upgrade is appended, the header of the last
//! segment is rewritten with the new format's version, so that earlier releases reject the log. The
//! header lies within one sector, so this write is atomic.
//!
//! [`mod@replay`] describes recovery, [`scrub`] the removal of corrupt segments, and
//! [`first_version`] the logs of the first release.

mod block;
mod extent;
mod first_version;
mod replay;
mod salvage;
mod scrub;
mod segment;

use std::collections::VecDeque;

use bytes::Bytes;

use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, FileName};
use crate::storage::wal::block::{ALIGN_BYTES, BlockPosition, MAX_BLOCK_BYTES};
use crate::storage::wal::extent::ExtentIndex;
use crate::storage::wal::segment::{PACKED_VERSION, SegmentHeader, version_for};
use crate::types::{
    Entry, Index, LOG_HEADER_BYTES, LogSpace, MAX_ENTRY_BYTES, NodeId, StoreFormat,
};

pub use crate::storage::wal::extent::LogExtent;
pub(super) use crate::storage::wal::replay::{ReplayedLog, replay};
pub(super) use crate::storage::wal::salvage::{IntactRun, intact_runs, named_node};
pub(super) use crate::storage::wal::scrub::SegmentScan;
pub(super) use crate::storage::wal::segment::version_of;
pub use crate::storage::wal::segment::{SegmentId, VERSION as WAL_VERSION};

/// The default length of a segment in bytes.
pub const SEGMENT_BYTES: u64 = 32 << 20;

/// The longest segment that recovery reads, in bytes. It bounds the size of one allocation.
const MAX_SEGMENT_BYTES: u64 = 256 << 20;

/// The pool of spare files may always hold this many, however small its configured budget is.
const MIN_SPARES: usize = 4;

const _: () = assert!(MAX_BLOCK_BYTES as u64 + BLOCK_BYTES as u64 <= SEGMENT_BYTES);
const _: () = assert!(block::HEADER_BYTES + MAX_ENTRY_BYTES <= MAX_BLOCK_BYTES);
const _: () = assert!(block::HEADER_BYTES + ALIGN_BYTES <= LOG_HEADER_BYTES);

/// Tracks the segments of the log, and produces the disk operations that append to it and truncate
/// it.
#[derive(Debug)]
pub(super) struct WriteAheadLog {
    node: NodeId,
    /// The header of the segment file that is being appended to. The next segment copies its
    /// version, but gets at least [`PACKED_VERSION`], because layout version 1 is only read and
    /// never written.
    header: SegmentHeader,
    /// The length of new segments.
    segment_bytes: u64,
    /// The segments, oldest first, with consecutive ids; never empty. Blocks are appended to the
    /// last one.
    segments: VecDeque<LogSegment>,
    /// The offset of the next block in the last segment, a multiple of [`ALIGN_BYTES`].
    tail_bytes: u64,
    /// The bytes of the last, partly filled 4 KiB page of the log. The next append writes them
    /// again, because writes consist of whole pages.
    partial_page: Bytes,
    /// The sequence number of the next block.
    next_sequence: u64,
    /// The last index in the log, or the index after which an empty log continues.
    last: Index,
    extents: ExtentIndex,
    spares: SparePool,
    /// The newest segment in which corruption was found. Reset once that segment has been removed.
    corrupt_segment: Option<SegmentId>,
}

#[derive(Debug)]
struct LogSegment {
    id: SegmentId,
    file_bytes: u64,
    /// The index of the first entry in the segment's first block, or `None` while it has no block.
    first: Option<Index>,
    /// The offset after the segment's last block.
    end_bytes: u64,
}

/// Identifies the last block of a log. The end mark file stores this, so that recovery can detect a
/// log that has lost its end.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastBlock {
    pub(super) sequence: u64,
    pub(super) segment: SegmentId,
    /// The index of the log's last entry as of this block. Recovery reports it if the log turns out
    /// to end earlier.
    pub(super) index: Index,
}

impl LastBlock {
    /// The placeholder for a log that has no block yet.
    pub(super) const NONE: LastBlock =
        LastBlock { sequence: 0, segment: SegmentId(0), index: Index(0) };
}

/// The pool of spare files: preallocated or recycled files that can become log segments without
/// allocating disk space.
#[derive(Debug)]
struct SparePool {
    /// The numbers in the file names of the spares that are ready for use.
    ready: Vec<u64>,
    /// The maximum number of spares. Beyond it, retired segments are deleted instead of recycled.
    limit: usize,
    /// The spare being created in the background.
    preparing: Option<u64>,
    /// Whether the disk was too full for the spare being created.
    is_disk_full: bool,
    /// The number for the next spare's file name. It is higher than every number in use.
    next_number: u64,
}

impl WriteAheadLog {
    /// Creates an empty log, and adds the operations that create its first segment to `ops`.
    pub(super) fn create(node: NodeId, segment_bytes: u64, ops: &mut Vec<DiskOp>) -> WriteAheadLog {
        check_segment_bytes(segment_bytes);
        let version = PACKED_VERSION;
        let id = SegmentId(1);
        let mut wal = WriteAheadLog {
            node,
            header: SegmentHeader {
                version,
                node,
                id,
                file_bytes: segment_bytes,
                first_sequence: 1,
            },
            segment_bytes,
            segments: VecDeque::new(),
            tail_bytes: 0,
            partial_page: Bytes::new(),
            next_sequence: 1,
            last: Index(0),
            extents: ExtentIndex::default(),
            spares: SparePool::new(1),
            corrupt_segment: None,
        };
        wal.add_segment(id, ops);
        wal
    }

    /// Returns the last index in the log, or the index after which an empty log continues.
    pub(super) fn last(&self) -> Index {
        self.last
    }

    /// Returns the last block that was appended. Its write may not have completed yet.
    pub(super) fn last_block(&self) -> LastBlock {
        let used = self.segments.iter().rev().find(|segment| segment.first.is_some());
        let sequence = self.next_sequence - 1;
        let index = self.last;
        used.map_or(LastBlock::NONE, |segment| LastBlock { sequence, segment: segment.id, index })
    }

    /// Returns the size of the segments in bytes, without spares.
    pub(super) fn file_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.file_bytes).sum()
    }

    /// Returns the length of a new segment.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the size of the spares that are ready.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.ready.len() as u64 * self.segment_bytes
    }

    /// Returns the number of segments, without spares.
    pub(super) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the store format (the version of the replicated data) that a release must support to
    /// read this log. Returns `None` if the log has never contained an upgrade beyond format 3,
    /// because segment headers do not distinguish the formats up to 3.
    pub(super) fn format(&self) -> Option<StoreFormat> {
        self.header.format()
    }

    /// Appends consecutive entries. They replace all existing entries from their first index on.
    pub(super) fn append(&mut self, entries: &[Entry], ops: &mut Vec<DiskOp>) {
        self.check_append(entries);

        // Raise the segment's version before writing an upgrade entry, so that older releases
        // reject the log.
        if self.header.version < WAL_VERSION
            && let Some(format) = entries.iter().filter_map(Entry::upgrade).max()
            && version_for(format) > self.header.version.max(PACKED_VERSION)
        {
            self.header.version = version_for(format);
            let file = FileName::Segment(self.header.id);
            ops.push(DiskOp::WriteDurable(BlockWrite::new(file, 0, vec![self.header.encode()])));
        }

        let mut rest = entries;
        while !rest.is_empty() {
            let fitting_count = block::count_fitting(rest, self.max_next_block_bytes());
            if fitting_count == 0 {
                self.roll(ops);
                continue;
            }

            let (now, later) = rest.split_at(fitting_count);
            let position = self.next_position();
            let first = now[0].index();
            let last = now[fitting_count - 1].index();
            self.write_block(first, block::encode_entries(position, self.next_sequence, now), ops);

            let block = LogExtent {
                position,
                version: PACKED_VERSION,
                end_bytes: self.tail_bytes,
                first,
                last,
            };
            self.extents.push(block, self.segment_bytes);
            self.last = last;
            rest = later;
        }
    }

    /// Restarts the log after `base`, which a durable snapshot covers.
    pub(super) fn restart(&mut self, base: Index, ops: &mut Vec<DiskOp>) {
        if self.max_next_block_bytes() < block::HEADER_BYTES {
            self.roll(ops);
        }
        let block = block::encode_restart(self.next_position(), self.next_sequence, base);
        self.write_block(base.next(), vec![block], ops);
        self.last = base;
        self.extents = ExtentIndex::default();
        debug_assert!(
            self.active().first.is_some(),
            "the restart block is in the segment that stays"
        );
        self.retire(self.segments.len() - 1, ops);
    }

    /// Removes from the log the segments that hold only entries before `first_retained`.
    pub(super) fn truncate_before(&mut self, first_retained: Index, ops: &mut Vec<DiskOp>) {
        // Keep the newest segment that starts at or before `first_retained`, and all later ones.
        // Earlier segments may also hold entries from `first_retained` on, but those are obsolete:
        // the first block of the kept segment has replaced them.
        let first_needed = self
            .segments
            .iter()
            .rposition(|segment| segment.first.is_some_and(|first| first <= first_retained));
        self.retire(first_needed.unwrap_or(0), ops);
    }

    /// Returns the extent that starts with the entry at `first`, or `None` if the log does not
    /// contain that entry.
    pub(super) fn find(&self, first: Index) -> Option<LogExtent> {
        self.extents.find(first)
    }

    /// Lets the pool keep enough retired segments for `log_bytes` of log. Reusing them matters,
    /// because creating a segment writes as many bytes as filling it.
    pub(super) fn set_spare_budget(&mut self, log_bytes: u64) {
        self.spares.limit = MIN_SPARES.max(log_bytes.div_ceil(self.segment_bytes) as usize + 1);
    }

    /// Returns the operations that delete all but `kept` of the spare segments.
    pub(super) fn remove_spares(&mut self, kept: usize) -> Vec<DiskOp> {
        let excess = self.spares.ready.drain(kept.min(self.spares.ready.len())..);
        excess.map(|number| DiskOp::Remove { file: FileName::Spare(number) }).collect()
    }

    /// Returns how many of `entries` fit into the last segment and the spare segments, without
    /// creating a file.
    pub(super) fn count_fitting(&self, entries: &[Entry]) -> usize {
        let mut free_bytes = self.free_bytes();
        let mut spares = self.spares.ready.len();
        let mut fitting_count = 0;

        while fitting_count < entries.len() {
            let max_bytes = free_bytes.min(MAX_BLOCK_BYTES as u64) as usize;
            let block = &entries[fitting_count..]
                [..block::count_fitting(&entries[fitting_count..], max_bytes)];
            if block.is_empty() {
                let Some(left) = spares.checked_sub(1) else { break };
                spares = left;
                free_bytes = self.segment_bytes - BLOCK_BYTES as u64;
                continue;
            }

            let len_bytes = block::HEADER_BYTES + block.iter().map(Entry::len_bytes).sum::<usize>();
            free_bytes -= len_bytes.next_multiple_of(ALIGN_BYTES) as u64;
            fitting_count += block.len();
        }
        fitting_count
    }

    /// Returns the total [size](Entry::log_bytes) of entries that can be appended without creating
    /// a file, and thus even on a full disk, whatever the entries' individual sizes. It counts at
    /// most one preallocated spare file, because the others may be deleted to free disk space.
    pub(super) fn allocated_bytes(&self) -> u64 {
        if self.spares.ready.is_empty() {
            self.free_bytes()
        } else {
            self.segment_bytes - BLOCK_BYTES as u64
        }
    }

    /// Returns how much free space the log has.
    pub(super) fn space(&self) -> LogSpace {
        if !self.spares.is_disk_full || !self.spares.ready.is_empty() {
            return LogSpace::Enough;
        }
        let free_bytes = self.free_bytes();
        let file_bytes = self.active().file_bytes;
        if free_bytes > file_bytes / 2 {
            LogSpace::Low
        } else if free_bytes > file_bytes / 16 {
            LogSpace::DeletesOnly
        } else {
            LogSpace::ReserveOnly
        }
    }

    /// Returns the operations that create a spare segment, if the log will soon need one and none
    /// exists or is being created.
    pub(super) fn prepare_spare(&mut self) -> Option<Vec<DiskOp>> {
        let is_needed_soon = self.tail_bytes >= self.active().file_bytes / 4
            || self.max_next_block_bytes() < block::HEADER_BYTES + self.largest_record_bytes()
            || self.corrupt_segment == Some(self.active().id);
        if !is_needed_soon || !self.spares.ready.is_empty() || self.spares.preparing.is_some() {
            return None;
        }
        let number = self.spares.take_number();
        self.spares.preparing = Some(number);
        let file = FileName::Spare(number);
        Some(vec![DiskOp::Create { file, len_bytes: self.segment_bytes }, DiskOp::Sync { file }])
    }

    /// Records that the spare of the last [`prepare_spare`](WriteAheadLog::prepare_spare) was
    /// created.
    pub(super) fn spare_ready(&mut self) {
        let number = self.spares.preparing.take().expect("a spare was being prepared");
        self.spares.ready.push(number);
        self.spares.is_disk_full = false;
    }

    /// Records that the disk is too full to create the spare segment. The caller keeps retrying the
    /// creation.
    pub(super) fn spare_failed_disk_full(&mut self) {
        self.spares.is_disk_full = true;
    }

    fn check_append(&self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(first.index() > Index(0), "the first entry of a log has index 1");
        assert!(
            first.index() <= self.last.next(),
            "entry {} would leave a gap after {}",
            first.index(),
            self.last
        );
        let largest = self.largest_record_bytes();
        for (entry, expected) in entries.iter().zip(first.index().0..) {
            assert!(entry.index().0 == expected, "entries of one append are consecutive");
            assert!(entry.len_bytes() <= largest, "entry {} fits no segment", entry.index());
        }
    }

    /// Returns the size of the largest record that fits into an empty segment.
    fn largest_record_bytes(&self) -> usize {
        let usable_bytes = self.segment_bytes - BLOCK_BYTES as u64;
        usable_bytes.min(MAX_BLOCK_BYTES as u64) as usize - block::HEADER_BYTES
    }

    fn active(&self) -> &LogSegment {
        self.segments.back().expect("a log has a segment")
    }

    /// Returns the maximum size of the next block.
    fn max_next_block_bytes(&self) -> usize {
        self.free_bytes().min(MAX_BLOCK_BYTES as u64) as usize
    }

    /// Returns the free space of the last segment.
    pub(super) fn free_bytes(&self) -> u64 {
        self.active().file_bytes - self.tail_bytes
    }

    fn next_position(&self) -> BlockPosition {
        BlockPosition { node: self.node, segment: self.active().id, offset: self.tail_bytes }
    }

    /// Adds the durable write of an encoded block to `ops`. `first` is the index of the first entry
    /// that the block holds or, for a restart block, that will follow it.
    fn write_block(&mut self, first: Index, block: Vec<Bytes>, ops: &mut Vec<DiskOp>) {
        debug_assert!(self.tail_bytes.is_multiple_of(ALIGN_BYTES as u64), "blocks are aligned");
        debug_assert_eq!(
            self.partial_page.len(),
            self.tail_bytes as usize % BLOCK_BYTES,
            "the partly filled page is in memory"
        );

        // The write starts at a page boundary, so it repeats the bytes that the last page already
        // has.
        let active = self.segments.back_mut().expect("a log has a segment");
        let kept_bytes = self.partial_page.len();
        let offset = self.tail_bytes - kept_bytes as u64;
        let parts: Vec<Bytes> =
            std::iter::once(std::mem::take(&mut self.partial_page)).chain(block).collect();
        let len_bytes = parts.iter().map(Bytes::len).sum::<usize>();
        self.tail_bytes = offset + len_bytes.next_multiple_of(ALIGN_BYTES) as u64;

        // Keep the new last page for the next write.
        let mut partial_page = concat_after(&parts, len_bytes / BLOCK_BYTES * BLOCK_BYTES);
        partial_page.resize(self.tail_bytes as usize % BLOCK_BYTES, 0);
        self.partial_page = partial_page.into();

        let write = BlockWrite::new(FileName::Segment(active.id), offset, parts);
        let write = BlockWrite { kept_bytes, ..write };
        assert!(write.end() <= active.file_bytes, "a block reaches past its segment");

        active.first.get_or_insert(first);
        active.end_bytes = self.tail_bytes;
        self.next_sequence += 1;
        ops.push(DiskOp::WriteDurable(write));
    }

    /// Continues the log in a new segment.
    fn roll(&mut self, ops: &mut Vec<DiskOp>) {
        let is_empty = self.tail_bytes == BLOCK_BYTES as u64;
        assert!(
            !is_empty || self.active().file_bytes != self.segment_bytes,
            "an empty segment is full"
        );
        self.add_segment(self.active().id.next(), ops);
    }

    /// Makes a spare file the new last segment. Creates the file first if no spare is ready.
    fn add_segment(&mut self, id: SegmentId, ops: &mut Vec<DiskOp>) {
        debug_assert!(
            self.segments.back().is_none_or(|last| last.id.next() == id),
            "segment ids are consecutive"
        );

        let file_bytes = self.segment_bytes;
        let end_bytes = BLOCK_BYTES as u64;
        let spare = self.spares.ready.pop().unwrap_or_else(|| {
            let number = self.spares.take_number();
            ops.push(DiskOp::Create { file: FileName::Spare(number), len_bytes: file_bytes });
            number
        });

        let from = FileName::Spare(spare);
        let to = FileName::Segment(id);
        let first_sequence = self.next_sequence;
        let version = self.header.version.max(PACKED_VERSION);
        self.header = SegmentHeader { version, node: self.node, id, file_bytes, first_sequence };

        // The header must be durable before the file gets a segment's name.
        ops.push(DiskOp::Write(BlockWrite::new(from, 0, vec![self.header.encode()])));
        ops.push(DiskOp::Sync { file: from });
        ops.push(DiskOp::Rename { from, to });
        ops.push(DiskOp::SyncDir);
        self.segments.push_back(LogSegment { id, file_bytes, first: None, end_bytes });
        self.tail_bytes = end_bytes;
        self.partial_page = Bytes::new();
    }

    /// Removes the `count` oldest segments from the log. Their files become spares or are deleted.
    fn retire(&mut self, count: usize, ops: &mut Vec<DiskOp>) {
        assert!(count < self.segments.len(), "the segment being written is never retired");
        for segment in self.segments.drain(..count) {
            // Never recycle the file of a corrupt segment for new log data, because its disk
            // sectors may be bad. `corrupt_segment` records only the newest corrupt one, so treat
            // all older segments as corrupt too.
            let is_corrupt = Some(segment.id) <= self.corrupt_segment;
            let reusable = segment.file_bytes == self.segment_bytes && !is_corrupt;
            self.spares.retire(FileName::Segment(segment.id), reusable, ops);
        }

        ops.extend(self.remove_spares(self.spares.limit));
        self.extents.drop_before(self.segments[0].id);
        self.corrupt_segment.take_if(|corrupt_segment| *corrupt_segment < self.segments[0].id);

        if count > 0 {
            // Make the renames durable before a spare is overwritten. Otherwise a crash could bring
            // back the old segment name with new content.
            ops.push(DiskOp::SyncDir);
        }
    }
}

impl SparePool {
    fn new(next_number: u64) -> SparePool {
        SparePool {
            ready: Vec::new(),
            limit: MIN_SPARES,
            preparing: None,
            is_disk_full: false,
            next_number,
        }
    }

    fn take_number(&mut self) -> u64 {
        let number = self.next_number;
        debug_assert!(!self.ready.contains(&number), "no two spares share a name");
        self.next_number += 1;
        number
    }

    /// Renames the file of a segment that has left the log to a spare, or deletes it if it is not
    /// reusable or the pool is full.
    fn retire(&mut self, from: FileName, reusable: bool, ops: &mut Vec<DiskOp>) {
        if reusable && self.ready.len() < self.limit {
            let number = self.take_number();
            ops.push(DiskOp::Rename { from, to: FileName::Spare(number) });
            self.ready.push(number);
        } else {
            ops.push(DiskOp::Remove { file: from });
        }
    }
}

/// Returns the concatenated `parts` without their first `skipped_bytes`.
fn concat_after(parts: &[Bytes], mut skipped_bytes: usize) -> Vec<u8> {
    let mut rest = Vec::new();
    for part in parts {
        let skipped = skipped_bytes.min(part.len());
        skipped_bytes -= skipped;
        rest.extend_from_slice(&part[skipped..]);
    }
    rest
}

fn check_segment_bytes(segment_bytes: u64) {
    assert!(
        segment_bytes.is_multiple_of(BLOCK_BYTES as u64)
            && (2 * BLOCK_BYTES as u64..=MAX_SEGMENT_BYTES).contains(&segment_bytes),
        "a segment of {segment_bytes} bytes: it must have whole blocks, two or more, up to \
         {MAX_SEGMENT_BYTES} bytes"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Command, EntryBuilder, EntryKind, Term};

    #[test]
    fn small_writes_take_at_most_twice_the_size_of_their_records() {
        let mut ops = Vec::new();
        let mut wal = WriteAheadLog::create(NodeId(1), SEGMENT_BYTES, &mut ops);
        let mut record_bytes = 0;
        for index in 1..=20_000 {
            let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
            let key = Bytes::from_static(b"k");
            let value = Bytes::from_static(b"8 bytes.");
            builder.push(&Command::Set { key, value });
            let entry = builder.seal(Index(index), Term(1));
            record_bytes += entry.len_bytes() as u64;
            wal.append(&[entry], &mut ops);
        }
        let full_segments = (wal.segments.len() - 1) as u64;
        let log_bytes = full_segments * SEGMENT_BYTES + wal.tail_bytes;
        assert!(log_bytes <= 2 * record_bytes, "{log_bytes} bytes for {record_bytes} of records");
    }
}
