//! Injects silent corruption into the durable bytes of a simulated disk, and defines the result that recovery must then give.
//! (Bairavasundaram et al., "An Analysis of Data Corruption in the Storage Stack", FAST 2008;
//! Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018.)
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
//! A misdirected write may land on a segment's header; its own block is then lost as well. Recovery reads only the header of a snapshot. Corruption of the rest is detected when the snapshot is loaded.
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
use super::ledger::{Block, living};
use mokv::prng::Prng;
use mokv::storage::{BLOCK_BYTES, Disk, FileName, Replaced, SegmentId, Storage, read_snapshot};

/// The length of a segment's header: the bytes that its checksum covers, and the checksum.
const SEGMENT_HEADER_BYTES: u64 = 48;
/// The length of the end mark, the record that names the last durable block of the log.
const MARK_BYTES: u64 = 52;
/// The length of the header of each copy in a dual record, such as the identity or the hard state.
const TWIN_HEADER_BYTES: u64 = 20;
/// The length of the header of a snapshot frame. Offset 16 holds the length of the payload.
const FRAME_HEADER_BYTES: u64 = 24;

/// A kind of silent corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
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
pub enum Answer {
    /// Recovery returns all data from the intact copy, and its repairs rewrite the corrupt copy.
    Repair,
    /// Recovery may return either an error or all data, because another file may have the contents of the lost file.
    Either,
    /// Recovery, or loading the snapshot, returns an error. The server then requests to heal, which copies the data from the other members.
    Detect,
}

/// A corruption that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The kind of corruption.
    pub lie: Lie,
    /// The corrupted file.
    pub file: FileName,
    /// The offset of the corrupted byte, or the intended offset of the lost or misdirected write.
    pub offset: u64,
    /// The required result of recovery.
    pub answer: Answer,
    /// True if the corruption looks like a torn write in the log alone, so that recovery needs the end mark to detect it.
    pub needs_mark: bool,
}

/// A range of bytes that may be corrupted, with the result that recovery must then give.
#[derive(Clone, Copy, Debug)]
struct Target {
    file: FileName,
    start: u64,
    end: u64,
    answer: Answer,
}

impl SimDisk {
    /// Injects a corruption of this kind. Returns `None` if the disk has no position where the required result of recovery is known. The machine must be down. It must also recover before it loses power, because the later data that proves the existence of a corrupted block may not be durable yet.
    ///
    /// Until the machine runs again, at most one corruption is injected that can make recovery fail. Otherwise one corruption could hide another.
    ///
    /// # Panics
    /// When ops are in flight.
    pub fn lie(&mut self, kind: Lie) -> Option<Corruption> {
        assert!(self.in_flight.is_empty(), "a running disk is never corrupted");
        let started = self.bytes.files().any(|file| file == FileName::Identity);
        if !started || self.is_changing {
            return None;
        }

        let told = match kind {
            Lie::BitRot => self.rot(),
            Lie::LostWrite => self.lose_write(),
            Lie::MisdirectedWrite => self.misdirect(),
            Lie::LostEnd => self.lose_end(),
            Lie::LostFile => self.lose_file(),
        }?;

        self.lied |= told.answer != Answer::Repair;
        self.unsettled.insert(told.file);
        Some(told)
    }

    /// Flips a random bit in the files of a running process. Returns `None` if operations are in flight, or if no file is suitable.
    pub fn rot_in_use(&mut self) -> Option<Corruption> {
        let told = self.in_flight.is_empty().then(|| self.lie(Lie::BitRot))??;
        self.has_rotted = true;
        Some(told)
    }

    /// Returns whether [`rot_in_use`](SimDisk::rot_in_use) has flipped a bit of this disk.
    #[must_use]
    pub fn has_rotted(&self) -> bool {
        self.has_rotted
    }

    /// Returns whether no operation is in flight, and a restart would find no corruption.
    #[must_use]
    pub fn is_sound(&self, segment_bytes: u64) -> bool {
        let copy = |file, at| self.bytes.read_at(file, at, BLOCK_BYTES).ok();
        let agrees = |file| copy(file, 0) == copy(file, BLOCK_BYTES as u64);
        self.in_flight.is_empty()
            && agrees(FileName::Identity)
            && agrees(FileName::HardState)
            && Storage::recover(&self.bytes, segment_bytes).is_ok()
            && self.newest_snapshot().is_none_or(|it| read_snapshot(&self.bytes, it, drop).is_ok())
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
        self.has_rotted = true;
    }

    /// Flips a bit in a block of the log: in its header, or else in its last record.
    #[cfg(test)]
    pub(crate) fn flip_block(&mut self, block: Block, in_header: bool) {
        let offset = if in_header { block.start } else { block.end - 1 };
        self.flip(FileName::Segment(block.segment), offset as usize);
    }

    /// Removes a file.
    #[cfg(test)]
    pub(crate) fn lose(&mut self, file: FileName) {
        self.bytes.lose(file);
    }

    fn rot(&mut self) -> Option<Corruption> {
        let mut kinds = [self.record_copies(), Vec::new(), Vec::new(), Vec::new()];
        if !self.lied {
            let mark = Target {
                file: FileName::LogEnd,
                start: 0,
                end: MARK_BYTES,
                answer: Answer::Repair,
            };
            kinds[0].extend(self.marked().map(|_| mark));
            kinds[3].extend(self.marked_end().last().map(target));
            kinds[1] = self.log_parts();
            kinds[2] = self.snapshot_frames();
        }

        // Picks the kind of target first. A uniform choice would nearly always hit a log block, because blocks far outnumber all other targets.
        self.prng.shuffle(&mut kinds);
        let targets = kinds.iter().find(|targets| !targets.is_empty())?;
        let Target { file, start, end, answer } = *pick(targets, &mut self.prng)?;

        let offset = start + self.prng.below(end - start);
        let bit = self.prng.below(8);
        self.bytes.corrupt(file, |bytes| bytes[offset as usize] ^= 1 << bit);

        let needs_mark = self.ends_log(file, start);
        Some(Corruption { lie: Lie::BitRot, file, offset, answer, needs_mark })
    }

    fn lose_write(&mut self) -> Option<Corruption> {
        let write = self.pick_write()?;
        self.put(write.file, write.offset, &write.before());
        Some(self.told(Lie::LostWrite, &write))
    }

    fn misdirect(&mut self) -> Option<Corruption> {
        let write = self.pick_write()?;
        let places = self.stray_places(&write);
        let stray = *pick(&places, &mut self.prng)?;
        let bytes = self.bytes_at(write.file, write.offset, write.end());
        self.put(write.file, write.offset, &write.before());
        self.put(write.file, stray, &bytes);
        Some(self.told(Lie::MisdirectedWrite, &write))
    }

    fn lose_end(&mut self) -> Option<Corruption> {
        let blocks = if self.lied { Vec::new() } else { self.marked_end() };
        let Block { segment, start, .. } = *pick(&blocks, &mut self.prng)?;
        let file = FileName::Segment(segment);
        let answer = Answer::Detect;
        self.bytes.corrupt(file, |bytes| bytes[start as usize..].fill(0));
        Some(Corruption { lie: Lie::LostEnd, file, offset: start, answer, needs_mark: true })
    }

    fn lose_file(&mut self) -> Option<Corruption> {
        if self.lied {
            return None;
        }
        let living = living(self.bytes.files());
        let newest = living.last().copied();
        let has_history = self.newest_snapshot().is_some() || newest > Some(SegmentId(1));

        let answer_of = |file: &FileName| match file {
            FileName::Identity => has_history.then_some(Answer::Detect),
            FileName::HardState => Some(Answer::Detect),
            FileName::Segment(id) if Some(*id) != newest => Some(Answer::Either),
            FileName::Segment(_) => self.marked_end().first().map(|_| Answer::Detect),
            FileName::LogEnd => Some(Answer::Repair),
            FileName::Snapshot(_) => Some(Answer::Either),
            FileName::IdentityTemp
            | FileName::Founding
            | FileName::FoundingTemp
            | FileName::Spare(_)
            | FileName::SnapshotTemp(..) => None,
        };

        let candidates: Vec<(FileName, Answer)> =
            self.bytes.files().filter_map(|file| Some((file, answer_of(&file)?))).collect();
        let (file, answer) = *pick(&candidates, &mut self.prng)?;

        self.bytes.lose(file);
        let needs_mark = Some(file) == newest.map(FileName::Segment);
        Some(Corruption { lie: Lie::LostFile, file, offset: 0, answer, needs_mark })
    }

    /// Picks a past durable write for which the result of recovery is known if the write is lost.
    fn pick_write(&mut self) -> Option<Replaced> {
        let covered = self.covered();
        let writes: Vec<Replaced> = self
            .bytes
            .replaced()
            .filter(|write| match write.file {
                FileName::Segment(segment) => {
                    !self.lied
                        && covered
                            .iter()
                            .any(|block| (block.segment, block.start) == (segment, write.start))
                }
                FileName::Identity | FileName::HardState => self.is_settled(write.file),
                FileName::IdentityTemp
                | FileName::LogEnd
                | FileName::Founding
                | FileName::FoundingTemp
                | FileName::Spare(_)
                | FileName::Snapshot(_)
                | FileName::SnapshotTemp(..) => false,
            })
            .filter(|write| write.before() != self.bytes_at(write.file, write.offset, write.end()))
            .cloned()
            .collect();
        pick(&writes, &mut self.prng).cloned()
    }

    /// Returns the offsets to which `write` may be misdirected: all positions in its file that no write has touched since.
    fn stray_places(&self, write: &Replaced) -> Vec<u64> {
        let len_bytes = write.end() - write.offset;
        let file_bytes = self.bytes.len_bytes(write.file).expect("a write's file exists");
        let written_since = match write.file {
            FileName::Segment(segment) => {
                write.offset..self.ledger.tail(segment).expect("a block is in its segment")
            }
            FileName::Identity
            | FileName::IdentityTemp
            | FileName::HardState
            | FileName::LogEnd
            | FileName::Founding
            | FileName::FoundingTemp
            | FileName::Spare(_)
            | FileName::Snapshot(_)
            | FileName::SnapshotTemp(..) => write.offset..write.end(),
        };

        (0..=file_bytes.saturating_sub(len_bytes))
            .step_by(BLOCK_BYTES)
            .filter(|at| at + len_bytes <= written_since.start || *at >= written_since.end)
            .collect()
    }

    fn covered(&self) -> Vec<Block> {
        self.ledger.covered(&living(self.bytes.files()), self.marked().unwrap_or(0))
    }

    /// Returns the blocks of the newest segment up to the one that the end mark names.
    fn marked_end(&self) -> Vec<Block> {
        let newest = living(self.bytes.files()).pop();
        let marked = self.marked().unwrap_or(0);
        let is_marked = |block: &Block| Some(block.segment) == newest && block.sequence <= marked;
        self.covered().into_iter().filter(is_marked).collect()
    }

    /// Returns whether the last durable block of the log begins at offset `start` of `file`.
    fn ends_log(&self, file: FileName, start: u64) -> bool {
        self.last_durable_block()
            .is_some_and(|it| (FileName::Segment(it.segment), it.start) == (file, start))
    }

    /// Describes the loss or misdirection of `write`, with the result that recovery must give.
    fn told(&self, lie: Lie, write: &Replaced) -> Corruption {
        let Replaced { file, offset, start, .. } = *write;
        let is_record = matches!(file, FileName::Identity | FileName::HardState);
        let answer = if is_record { Answer::Repair } else { Answer::Detect };
        Corruption { lie, file, offset, answer, needs_mark: self.ends_log(file, start) }
    }

    /// Returns the parts of the log in which recovery must detect corruption: the segment headers, and the blocks whose existence later data proves.
    fn log_parts(&self) -> Vec<Target> {
        let answer = Answer::Detect;
        let headers = living(self.bytes.files()).into_iter().map(|id| Target {
            file: FileName::Segment(id),
            start: 0,
            end: SEGMENT_HEADER_BYTES,
            answer,
        });
        headers.chain(self.covered().iter().map(target)).collect()
    }

    /// Returns the headers of both copies in the identity and hard state files, except in a file whose copies may differ after an interrupted update.
    fn record_copies(&self) -> Vec<Target> {
        let files = [FileName::Identity, FileName::HardState];
        let agreeing = files.into_iter().filter(|file| self.is_settled(*file));
        let copies = agreeing.flat_map(|file| [(file, 0), (file, BLOCK_BYTES as u64)]);
        copies
            .map(|(file, start)| Target {
                file,
                start,
                end: start + TWIN_HEADER_BYTES,
                answer: Answer::Repair,
            })
            .collect()
    }

    /// Returns whether both copies in the identity or hard state file are valid: the last update of the file completed, or the copies are equal anyway.
    fn is_settled(&self, file: FileName) -> bool {
        let copy = |at: u64| self.bytes.read_at(file, at, BLOCK_BYTES).unwrap_or_default();
        let first = copy(0);
        let second = copy(BLOCK_BYTES as u64);
        !first.is_empty() && (first == second || !self.unsettled.contains(&file))
    }

    /// Returns the frames of the newest snapshot, without their padding.
    fn snapshot_frames(&self) -> Vec<Target> {
        let Some(file) = self.newest_snapshot() else { return Vec::new() };
        let len_bytes = self.bytes.len_bytes(file).expect("the snapshot exists");
        let mut frames = Vec::new();
        let mut start = 0;
        while start < len_bytes {
            let field = self.bytes_at(file, start + 16, start + 20);
            let payload = u32::from_le_bytes(field[..].try_into().expect("four bytes"));
            let end = start + FRAME_HEADER_BYTES + u64::from(payload);
            frames.push(Target { file, start, end, answer: Answer::Detect });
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

    fn put(&mut self, file: FileName, offset: u64, bytes: &[u8]) {
        let start = offset as usize;
        self.bytes.corrupt(file, |file| file[start..start + bytes.len()].copy_from_slice(bytes));
    }
}

fn target(&Block { segment, start, end, .. }: &Block) -> Target {
    Target { file: FileName::Segment(segment), start, end, answer: Answer::Detect }
}

fn pick<'a, T>(items: &'a [T], prng: &mut Prng) -> Option<&'a T> {
    (!items.is_empty()).then(|| &items[prng.below(items.len() as u64) as usize])
}
