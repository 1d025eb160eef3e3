//! Injects silent corruption into the durable bytes of a simulated disk, and defines the result
//! that recovery must then give. (Bairavasundaram et al., "An Analysis of Data Corruption in the
//! Storage Stack", FAST 2008; Alagappan et al., "Protocol-Aware Recovery for Consensus-Based
//! Storage", FAST 2018.)
//!
//! ```text
//!                     | covered block | segment's | one copy of   | newest
//!                     | of the log    | header    | a dual record | snapshot
//!  -------------------+---------------+-----------+---------------+---------
//!  bit rot            | detect        | detect    | repair        | detect
//!  lost write         | detect        | -         | repair        | -
//!  misdirected write  | detect        | detect    | repair        | -
//!
//!  lost end: zeros from a marked block on       detect
//!  lost file: identity, hard state,
//!             the newest segment, once marked   detect
//!             any other segment, any snapshot   either
//!  bit rot in the end mark, or its loss         repair
//! ```
//!
//! A misdirected write may land on a segment's header; its own block is then lost as well. Recovery
//! reads only the header of a snapshot. Corruption of the rest is detected when the snapshot is
//! loaded.
//!
//! # Excluded corruption
//! The simulator injects only corruption that recovery can detect from the remaining bytes:
//! - Until the end mark names them, nothing proves that the last block of the log or its newest
//!   segment existed (`storage/end_mark.rs`).
//! - A misdirected write never lands where data was written later: that would have replaced it.
//! - A dual record (a file with two copies of its contents) is corrupted only while both copies
//!   should agree. Otherwise an update is in progress, and only one copy is valid.
//! - The identity file is lost only if other files prove that the server had data. Otherwise the
//!   directory looks like that of a server that never started.
//! - Spare segments, temporary files, retired segments, the older snapshot, the free part of a
//!   segment and the padding of blocks are never read, so corruption there changes nothing.

use super::SimDisk;
use super::ledger::{LedgerBlock, live_segments};
use mokv::prng::Prng;
use mokv::storage::{
    BLOCK_BYTES, DiskReader, DurableStorage, FileName, ReplacedWrite, SegmentId, read_snapshot,
};

/// The length of a segment's header: the bytes that its checksum covers, and the checksum.
const SEGMENT_HEADER_BYTES: u64 = 48;
/// The length of the end mark, the record that names the last durable block of the log.
const END_MARK_BYTES: u64 = 52;
/// The length of the header of each copy in a dual record, such as the identity or the hard state.
const DUAL_RECORD_HEADER_BYTES: u64 = 20;
/// The length of the header of a snapshot frame. Offset 16 holds the length of the payload.
const FRAME_HEADER_BYTES: u64 = 24;

/// A kind of silent corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCorruptionKind {
    /// One bit is flipped.
    BitRot,
    /// A write that was reported durable did not reach the disk.
    LostWrite,
    /// A write that was reported durable went to another position of the same file.
    MisdirectedWrite,
    /// The last blocks of the log are zeros.
    LostEnd,
    /// A whole file is missing.
    LostFile,
}

/// The required result of recovery after a corruption.
///
/// After several corruptions, the greatest variant in the order of declaration applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExpectedRecovery {
    /// Recovery returns all data from the intact copy, and its repairs rewrite the corrupt copy.
    Repair,
    /// Recovery may return either an error or all data, because another file may have the contents
    /// of the lost file.
    Either,
    /// Recovery, or loading the snapshot, returns an error. The server then requests to heal, which
    /// copies the data from the other members.
    Detect,
}

/// A corruption that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InjectedCorruption {
    /// The kind of corruption.
    pub kind: DiskCorruptionKind,
    /// The corrupted file.
    pub file: FileName,
    /// The offset of the corrupted byte, or the intended offset of the lost or misdirected write.
    pub offset: u64,
    /// The required result of recovery.
    pub expected: ExpectedRecovery,
    /// True if the corruption looks like a torn write in the log alone, so that recovery needs the
    /// end mark to detect it.
    pub needs_end_mark: bool,
}

/// A range of bytes that may be corrupted, with the result that recovery must then give.
#[derive(Clone, Copy, Debug)]
struct CorruptionTarget {
    file: FileName,
    start: u64,
    end: u64,
    expected: ExpectedRecovery,
}

impl SimDisk {
    /// Injects a corruption of this kind. Returns `None` if the disk has no position where the
    /// required result of recovery is known. The machine must be down. It must also recover before
    /// it loses power, because the later data that proves the existence of a corrupted block may
    /// not be durable yet.
    ///
    /// Until the machine runs again, at most one corruption is injected that can make recovery
    /// fail. Otherwise one corruption could hide another.
    ///
    /// # Panics
    /// When ops are in flight.
    pub fn inject_corruption(&mut self, kind: DiskCorruptionKind) -> Option<InjectedCorruption> {
        assert!(self.in_flight.is_empty(), "a running disk is never corrupted");
        let started = self.bytes.files().any(|file| file == FileName::Identity);
        if !started || self.has_offline_changes {
            return None;
        }

        let corruption = match kind {
            DiskCorruptionKind::BitRot => self.flip_random_bit(),
            DiskCorruptionKind::LostWrite => self.lose_write(),
            DiskCorruptionKind::MisdirectedWrite => self.misdirect_write(),
            DiskCorruptionKind::LostEnd => self.zero_log_end(),
            DiskCorruptionKind::LostFile => self.lose_file(),
        }?;

        self.has_fatal_corruption |= corruption.expected != ExpectedRecovery::Repair;
        self.suspect_files.insert(corruption.file);
        Some(corruption)
    }

    /// Flips a random bit in the files of a running process. Returns `None` if operations are in
    /// flight, or if no file is suitable.
    pub fn flip_bit_while_running(&mut self) -> Option<InjectedCorruption> {
        let corruption = self
            .in_flight
            .is_empty()
            .then(|| self.inject_corruption(DiskCorruptionKind::BitRot))??;
        self.has_runtime_bit_rot = true;
        Some(corruption)
    }

    /// Returns whether [`flip_bit_while_running`](SimDisk::flip_bit_while_running) has flipped a
    /// bit of this disk.
    #[must_use]
    pub fn has_runtime_bit_rot(&self) -> bool {
        self.has_runtime_bit_rot
    }

    /// Returns whether no operation is in flight, and a restart would find no corruption.
    #[must_use]
    pub fn is_intact(&self, segment_bytes: u64) -> bool {
        let copy = |file, offset| self.bytes.read_at(file, offset, BLOCK_BYTES).ok();
        let copies_agree = |file| copy(file, 0) == copy(file, BLOCK_BYTES as u64);
        self.in_flight.is_empty()
            && copies_agree(FileName::Identity)
            && copies_agree(FileName::HardState)
            && DurableStorage::open_with_entries(&self.bytes, segment_bytes).is_ok()
            && self
                .newest_snapshot()
                .is_none_or(|snapshot| read_snapshot(&self.bytes, snapshot, drop).is_ok())
    }

    /// Returns the names and the bytes of all files.
    #[cfg(test)]
    pub(crate) fn contents(&self) -> Vec<(FileName, Vec<u8>)> {
        let read = |file| self.bytes_at(file, 0, self.bytes.len_bytes(file).expect("it exists"));
        self.bytes.files().map(|file| (file, read(file))).collect()
    }

    /// Flips the first bit at `offset` of a file.
    #[cfg(test)]
    pub(crate) fn flip(&mut self, file: FileName, offset: usize) {
        self.bytes.corrupt(file, |bytes| bytes[offset] ^= 1);
        self.has_runtime_bit_rot = true;
    }

    /// Flips a bit in a block of the log: in its header, or else in its last record.
    #[cfg(test)]
    pub(crate) fn flip_block(&mut self, block: LedgerBlock, in_header: bool) {
        let offset = if in_header { block.start } else { block.end - 1 };
        self.flip(FileName::Segment(block.segment), offset as usize);
    }

    /// Removes a file.
    #[cfg(test)]
    pub(crate) fn remove_file(&mut self, file: FileName) {
        self.bytes.delete_durably(file);
    }

    fn flip_random_bit(&mut self) -> Option<InjectedCorruption> {
        let mut target_groups = [self.dual_record_targets(), Vec::new(), Vec::new(), Vec::new()];
        if !self.has_fatal_corruption {
            let mark = CorruptionTarget {
                file: FileName::LogEnd,
                start: 0,
                end: END_MARK_BYTES,
                expected: ExpectedRecovery::Repair,
            };
            target_groups[0].extend(self.marked_sequence().map(|_| mark));
            target_groups[3].extend(self.marked_tail_blocks().last().map(block_target));
            target_groups[1] = self.log_targets();
            target_groups[2] = self.snapshot_targets();
        }

        // Picks the kind of target first. A uniform choice would nearly always hit a log block,
        // because blocks far outnumber all other targets.
        self.prng.shuffle(&mut target_groups);
        let targets = target_groups.iter().find(|targets| !targets.is_empty())?;
        let CorruptionTarget { file, start, end, expected } = *pick(targets, &mut self.prng)?;

        let offset = start + self.prng.below(end - start);
        let bit = self.prng.below(8);
        self.bytes.corrupt(file, |bytes| bytes[offset as usize] ^= 1 << bit);

        let needs_end_mark = self.is_last_block(file, start);
        Some(InjectedCorruption {
            kind: DiskCorruptionKind::BitRot,
            file,
            offset,
            expected,
            needs_end_mark,
        })
    }

    fn lose_write(&mut self) -> Option<InjectedCorruption> {
        let write = self.pick_write()?;
        self.overwrite(write.file, write.offset, &write.before());
        Some(self.write_corruption(DiskCorruptionKind::LostWrite, &write))
    }

    fn misdirect_write(&mut self) -> Option<InjectedCorruption> {
        let write = self.pick_write()?;
        let offsets = self.misdirection_offsets(&write);
        let wrong_offset = *pick(&offsets, &mut self.prng)?;
        let bytes = self.bytes_at(write.file, write.offset, write.end());
        self.overwrite(write.file, write.offset, &write.before());
        self.overwrite(write.file, wrong_offset, &bytes);
        Some(self.write_corruption(DiskCorruptionKind::MisdirectedWrite, &write))
    }

    fn zero_log_end(&mut self) -> Option<InjectedCorruption> {
        let blocks = if self.has_fatal_corruption { Vec::new() } else { self.marked_tail_blocks() };
        let LedgerBlock { segment, start, .. } = *pick(&blocks, &mut self.prng)?;
        let file = FileName::Segment(segment);
        let expected = ExpectedRecovery::Detect;
        self.bytes.corrupt(file, |bytes| bytes[start as usize..].fill(0));
        Some(InjectedCorruption {
            kind: DiskCorruptionKind::LostEnd,
            file,
            offset: start,
            expected,
            needs_end_mark: true,
        })
    }

    fn lose_file(&mut self) -> Option<InjectedCorruption> {
        if self.has_fatal_corruption {
            return None;
        }
        let segments = live_segments(self.bytes.files());
        let newest = segments.last().copied();
        let has_history = self.newest_snapshot().is_some() || newest > Some(SegmentId(1));

        let expected_for = |file: &FileName| match file {
            FileName::Identity => has_history.then_some(ExpectedRecovery::Detect),
            FileName::HardState => Some(ExpectedRecovery::Detect),
            FileName::Segment(id) if Some(*id) != newest => Some(ExpectedRecovery::Either),
            FileName::Segment(_) => {
                self.marked_tail_blocks().first().map(|_| ExpectedRecovery::Detect)
            }
            FileName::LogEnd => Some(ExpectedRecovery::Repair),
            FileName::Snapshot(_) => Some(ExpectedRecovery::Either),
            FileName::IdentityTemp
            | FileName::BootstrapProposal
            | FileName::BootstrapProposalTemp
            | FileName::Spare(_)
            | FileName::SnapshotTemp(..) => None,
        };

        let candidates: Vec<(FileName, ExpectedRecovery)> =
            self.bytes.files().filter_map(|file| Some((file, expected_for(&file)?))).collect();
        let (file, expected) = *pick(&candidates, &mut self.prng)?;

        self.bytes.delete_durably(file);
        let needs_end_mark = Some(file) == newest.map(FileName::Segment);
        Some(InjectedCorruption {
            kind: DiskCorruptionKind::LostFile,
            file,
            offset: 0,
            expected,
            needs_end_mark,
        })
    }

    /// Picks a past durable write for which the result of recovery is known if the write is lost.
    fn pick_write(&mut self) -> Option<ReplacedWrite> {
        let covered = self.covered_blocks();
        let writes: Vec<ReplacedWrite> = self
            .bytes
            .recent_writes()
            .filter(|write| match write.file {
                FileName::Segment(segment) => {
                    !self.has_fatal_corruption
                        && covered
                            .iter()
                            .any(|block| (block.segment, block.start) == (segment, write.start))
                }
                FileName::Identity | FileName::HardState => self.has_two_valid_copies(write.file),
                FileName::IdentityTemp
                | FileName::LogEnd
                | FileName::BootstrapProposal
                | FileName::BootstrapProposalTemp
                | FileName::Spare(_)
                | FileName::Snapshot(_)
                | FileName::SnapshotTemp(..) => false,
            })
            .filter(|write| write.before() != self.bytes_at(write.file, write.offset, write.end()))
            .cloned()
            .collect();
        pick(&writes, &mut self.prng).cloned()
    }

    /// Returns the offsets to which `write` may be misdirected: all positions in its file that no
    /// write has touched since.
    fn misdirection_offsets(&self, write: &ReplacedWrite) -> Vec<u64> {
        let len_bytes = write.end() - write.offset;
        let file_bytes = self.bytes.len_bytes(write.file).expect("a write's file exists");
        let written_since = match write.file {
            FileName::Segment(segment) => {
                write.offset..self.ledger.written_end(segment).expect("a block is in its segment")
            }
            FileName::Identity
            | FileName::IdentityTemp
            | FileName::HardState
            | FileName::LogEnd
            | FileName::BootstrapProposal
            | FileName::BootstrapProposalTemp
            | FileName::Spare(_)
            | FileName::Snapshot(_)
            | FileName::SnapshotTemp(..) => write.offset..write.end(),
        };

        (0..=file_bytes.saturating_sub(len_bytes))
            .step_by(BLOCK_BYTES)
            .filter(|offset| {
                offset + len_bytes <= written_since.start || *offset >= written_since.end
            })
            .collect()
    }

    fn covered_blocks(&self) -> Vec<LedgerBlock> {
        self.ledger.covered(&live_segments(self.bytes.files()), self.marked_sequence().unwrap_or(0))
    }

    /// Returns the blocks of the newest segment up to the one that the end mark names.
    fn marked_tail_blocks(&self) -> Vec<LedgerBlock> {
        let newest = live_segments(self.bytes.files()).pop();
        let marked = self.marked_sequence().unwrap_or(0);
        let is_marked =
            |block: &LedgerBlock| Some(block.segment) == newest && block.sequence <= marked;
        self.covered_blocks().into_iter().filter(is_marked).collect()
    }

    /// Returns whether the last durable block of the log begins at offset `start` of `file`.
    fn is_last_block(&self, file: FileName, start: u64) -> bool {
        self.last_durable_block()
            .is_some_and(|block| (FileName::Segment(block.segment), block.start) == (file, start))
    }

    /// Describes the loss or misdirection of `write`, with the result that recovery must give.
    fn write_corruption(
        &self,
        kind: DiskCorruptionKind,
        write: &ReplacedWrite,
    ) -> InjectedCorruption {
        let ReplacedWrite { file, offset, start, .. } = *write;
        let is_record = matches!(file, FileName::Identity | FileName::HardState);
        let expected = if is_record { ExpectedRecovery::Repair } else { ExpectedRecovery::Detect };
        InjectedCorruption {
            kind,
            file,
            offset,
            expected,
            needs_end_mark: self.is_last_block(file, start),
        }
    }

    /// Returns the parts of the log in which recovery must detect corruption: the segment headers,
    /// and the blocks whose existence later data proves.
    fn log_targets(&self) -> Vec<CorruptionTarget> {
        let expected = ExpectedRecovery::Detect;
        let headers = live_segments(self.bytes.files()).into_iter().map(|id| CorruptionTarget {
            file: FileName::Segment(id),
            start: 0,
            end: SEGMENT_HEADER_BYTES,
            expected,
        });
        headers.chain(self.covered_blocks().iter().map(block_target)).collect()
    }

    /// Returns the headers of both copies in the identity and hard state files, except in a file
    /// whose copies may differ after an interrupted update.
    fn dual_record_targets(&self) -> Vec<CorruptionTarget> {
        let files = [FileName::Identity, FileName::HardState];
        let agreeing = files.into_iter().filter(|file| self.has_two_valid_copies(*file));
        let copies = agreeing.flat_map(|file| [(file, 0), (file, BLOCK_BYTES as u64)]);
        copies
            .map(|(file, start)| CorruptionTarget {
                file,
                start,
                end: start + DUAL_RECORD_HEADER_BYTES,
                expected: ExpectedRecovery::Repair,
            })
            .collect()
    }

    /// Returns whether both copies in the identity or hard state file are valid: the last update of
    /// the file completed, or the copies are equal anyway.
    fn has_two_valid_copies(&self, file: FileName) -> bool {
        let copy = |offset: u64| self.bytes.read_at(file, offset, BLOCK_BYTES).unwrap_or_default();
        let first = copy(0);
        let second = copy(BLOCK_BYTES as u64);
        !first.is_empty() && (first == second || !self.suspect_files.contains(&file))
    }

    /// Returns the frames of the newest snapshot, without their padding.
    fn snapshot_targets(&self) -> Vec<CorruptionTarget> {
        let Some(file) = self.newest_snapshot() else { return Vec::new() };
        let len_bytes = self.bytes.len_bytes(file).expect("the snapshot exists");
        let mut frames = Vec::new();
        let mut start = 0;
        while start < len_bytes {
            let field = self.bytes_at(file, start + 16, start + 20);
            let payload = u32::from_le_bytes(field[..].try_into().expect("four bytes"));
            let end = start + FRAME_HEADER_BYTES + u64::from(payload);
            frames.push(CorruptionTarget { file, start, end, expected: ExpectedRecovery::Detect });
            start = end.next_multiple_of(BLOCK_BYTES as u64);
        }
        frames
    }

    fn newest_snapshot(&self) -> Option<FileName> {
        self.bytes.files().filter(|file| matches!(file, FileName::Snapshot(_))).max()
    }

    fn bytes_at(&self, file: FileName, start: u64, end: u64) -> Vec<u8> {
        self.bytes.read_at(file, start, (end - start) as usize).expect("the file exists")
    }

    fn overwrite(&mut self, file: FileName, offset: u64, bytes: &[u8]) {
        let start = offset as usize;
        self.bytes.corrupt(file, |file| file[start..start + bytes.len()].copy_from_slice(bytes));
    }
}

fn block_target(&LedgerBlock { segment, start, end, .. }: &LedgerBlock) -> CorruptionTarget {
    CorruptionTarget {
        file: FileName::Segment(segment),
        start,
        end,
        expected: ExpectedRecovery::Detect,
    }
}

fn pick<'a, T>(items: &'a [T], prng: &mut Prng) -> Option<&'a T> {
    (!items.is_empty()).then(|| &items[prng.below(items.len() as u64) as usize])
}
