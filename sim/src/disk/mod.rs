//! The disk of one simulated machine. It may be slow, full or hung, return errors, lose power with
//! writes in flight, and corrupt data silently.
//!
//! ```text
//!  driver ── submit(op) ──> in flight ── complete(op) ──> done, with the op's durability
//!                               |              └────────> failed: any part of it may be written
//!                               ├── kill ───────────────> any part may be written, not durable
//!                               └── lose_power ─────────> the same, and earlier data that was
//!                                                         not durable may be lost too
//! ```
//!
//! An op takes effect when it completes. The server cannot observe the difference, because it does
//! not access the files of an op in flight. Only a crash exposes a partial op, so the partial state
//! is drawn at the crash.
//!
//! The start-up code sees the same disk as a directory with folders (`dir`), and so does the
//! operator (`image`).
//!
//! Corruption ([`DiskCorruptionKind`]) changes durable bytes while the machine is down. While the
//! machine runs, its disk may return errors, and single bits may flip. The [`FaultAtlas`] decides
//! which machines may be corrupted.

mod atlas;
mod corruption;
mod dir;
mod end_mark;
mod image;
mod ledger;
mod plan;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use thiserror::Error;

pub use self::atlas::FaultAtlas;
pub use self::corruption::{DiskCorruptionKind, ExpectedRecovery, InjectedCorruption};
pub(crate) use self::dir::{LogDeletion, LogTip, RestoredBackup, SimDataDir, StartupCrash};
pub(crate) use self::image::DirImage;
use self::ledger::BlockLedger;
pub(crate) use self::ledger::LedgerBlock;
pub use self::plan::DiskPlan;
use self::plan::one_in;
use mokv::prng::Prng;
use mokv::replica::DiskUse;
use mokv::replica::lifecycle::startup::MemberDir;
use mokv::storage::{BlockWrite, CrashDisk, DiskOp, DiskReader, FileName, SECTOR_BYTES};

/// The most operations in flight: one for each disk queue of the replica, plus a margin.
const MAX_IN_FLIGHT: usize = 8;

/// One machine's disk.
#[derive(Debug)]
pub struct SimDisk {
    bytes: CrashDisk,
    prng: Prng,
    plan: DiskPlan,
    /// The positions of log blocks, derived from the ops only.
    ledger: BlockLedger,
    /// The operations that were submitted and have not completed, oldest first. No two of them
    /// write to the same position.
    in_flight: Vec<DiskOp>,
    is_hung: bool,
    is_full: bool,
    /// True if the disk has ever been full.
    was_full: bool,
    /// The factor by which all ops are slowed down; at least 1.
    slow_factor: u64,
    /// True if a corruption that can make recovery fail was injected, and no operation was
    /// submitted since. No second one is injected meanwhile.
    has_fatal_corruption: bool,
    /// True if a bit was flipped in a file while a process ran.
    has_runtime_bit_rot: bool,
    /// The files whose last write was interrupted or corrupted. The two copies in such an identity
    /// or hard state file may differ.
    suspect_files: BTreeSet<FileName>,
    /// The member directory: the folder that holds the replica's files.
    member_dir: MemberDir,
    /// True if start-up or the operator has changed the directory since a replica last ran. The
    /// next server may then use other files, so no corruption is injected.
    has_offline_changes: bool,
    /// A crash during start-up that a scripted scenario has requested. It takes precedence over a
    /// random crash.
    pub(crate) planned_crash: Option<StartupCrash>,
    /// The backups that `etcdutl` has restored on this disk, by their `origin` hash.
    restored_backups: BTreeMap<u64, RestoredBackup>,
    /// True if the file times show that release 0.3.0 started after the last `etcdutl` restore, and
    /// so may have ignored that restore.
    pub(crate) has_ignored_restore: bool,
}

/// The result of submitting an operation: when it completes, or that the disk hangs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmitOutcome {
    /// The caller must call [`SimDisk::complete`] after this delay.
    Done {
        /// The delay in microseconds.
        after_us: u64,
    },
    /// The disk hangs. The op stays in flight until the disk resumes or the process is killed.
    Hung,
}

/// The reason why a disk operation failed. Any part of the operation may have reached the disk.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum DiskFault {
    /// The device returned an error.
    #[error("the device failed")]
    Failed,
    /// Only the first part of a write was written.
    #[error("only {written_bytes} bytes were written")]
    Short {
        /// The length of the part that was written.
        written_bytes: usize,
    },
    /// The disk has no free space.
    #[error("the disk is full")]
    Full,
}

impl SimDisk {
    /// Creates an empty disk. `seed` determines all random choices that `plan` allows.
    #[must_use]
    pub fn new(seed: u64, plan: DiskPlan) -> SimDisk {
        SimDisk {
            bytes: CrashDisk::default(),
            prng: Prng::new(seed),
            plan,
            ledger: BlockLedger::default(),
            in_flight: Vec::new(),
            is_hung: false,
            is_full: false,
            was_full: false,
            slow_factor: 1,
            has_fatal_corruption: false,
            has_runtime_bit_rot: false,
            suspect_files: BTreeSet::new(),
            member_dir: MemberDir::DataDir,
            has_offline_changes: false,
            planned_crash: None,
            restored_backups: BTreeMap::new(),
            has_ignored_restore: false,
        }
    }

    /// Replaces the plan for all later ops.
    pub fn set_plan(&mut self, plan: DiskPlan) {
        self.plan = plan;
    }

    /// Changes the capacity.
    pub fn set_capacity(&mut self, capacity_bytes: u64) {
        self.plan.capacity_bytes = Some(capacity_bytes);
    }

    /// Adds `delay_us` to the duration of each write to a snapshot file.
    pub fn set_snapshot_delay(&mut self, delay_us: u64) {
        self.plan.snapshot_us = delay_us;
    }

    /// Returns the disk usage as the real driver would measure it, or `None` if the plan gives the
    /// disk no size.
    #[must_use]
    pub fn usage(&self) -> Option<DiskUse> {
        let disk_bytes = self.plan.capacity_bytes.or(self.plan.nominal_bytes)?;
        let data_bytes = self.used_bytes();
        let free_bytes = disk_bytes.saturating_sub(data_bytes).min(self.free_bytes());
        Some(DiskUse { data_bytes, disk_bytes, free_bytes, lacks_inodes: false })
    }

    /// Submits an op.
    ///
    /// # Panics
    /// When too many ops are in flight.
    pub fn submit(&mut self, op: &DiskOp) -> SubmitOutcome {
        assert!(self.in_flight.len() < MAX_IN_FLIGHT, "too many ops are in flight");
        self.has_fatal_corruption = false;
        self.in_flight.push(op.clone());
        if self.is_hung {
            SubmitOutcome::Hung
        } else {
            SubmitOutcome::Done { after_us: self.delay_us(op) }
        }
    }

    /// Completes an op that is in flight.
    ///
    /// # Errors
    /// When the disk's plan injects an error, or the disk is full. Any part of the op may then be
    /// on the disk.
    ///
    /// # Panics
    /// When the op is not in flight, names a file that doesn't exist, or the disk hangs.
    pub fn complete(&mut self, op: &DiskOp) -> Result<(), DiskFault> {
        assert!(!self.is_hung, "nothing completes on a disk that hangs");
        let position = self.in_flight.iter().position(|pending| is_same_op(pending, op));
        self.in_flight.remove(position.expect("an op completes that was submitted"));

        if let Some(fault) = self.draw_fault(op) {
            self.suspect_files.extend(as_write(op).map(|write| write.file));
            self.apply_failed(op, fault);
            return Err(fault);
        }

        self.begin(op);
        self.bytes.finish(op);
        self.ledger.record_finish(op);
        if let Some(write) = as_write(op) {
            self.suspect_files.remove(&write.file);
        }
        Ok(())
    }

    /// Draws the duration of an operation. The caller draws it again for each hung operation when
    /// the disk resumes.
    pub fn delay_us(&mut self, op: &DiskOp) -> u64 {
        self.plan.change_us(op, &mut self.prng) * self.slow_factor + self.plan.flush_us(op)
    }

    /// Draws the duration of a read.
    pub fn read_delay_us(&mut self) -> u64 {
        self.plan.read_us(&mut self.prng) * self.slow_factor
    }

    /// Reads up to `len_bytes` at `offset`; fewer only at the end of the file.
    ///
    /// # Errors
    /// When the disk's plan injects a read error, or the file does not exist.
    pub fn read(&mut self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
        if one_in(self.plan.read_error_one_in, &mut self.prng) {
            return Err(read_error());
        }
        self.bytes.read_at(file, offset, len_bytes).map(Bytes::from)
    }

    /// Returns a read-only view of the disk for recovery. The disk's plan may make one of its reads
    /// fail.
    pub fn view(&mut self) -> RecoveryView<'_> {
        // Recovery makes only a few reads, so the index of the failing read is drawn once, up
        // front.
        let reads_until_error = self.plan.read_error_one_in.map(|odds| self.prng.below(odds));
        RecoveryView { bytes: &self.bytes, reads_until_error: Cell::new(reads_until_error) }
    }

    /// Returns the replica's files, for reads without injected errors.
    pub(crate) fn files(&self) -> &CrashDisk {
        &self.bytes
    }

    /// Kills the process. Completed ops stay visible; any part of the ops in flight may be written.
    pub fn kill(&mut self) {
        for op in std::mem::take(&mut self.in_flight) {
            self.suspect_files.extend(as_write(&op).map(|write| write.file));
            self.apply_partly(&op);
        }
    }

    /// Cuts the power of the machine, which also kills its process.
    pub fn lose_power(&mut self) {
        self.kill();
        self.bytes.lose_power(&mut self.prng);
        self.bytes.set_current_dir(self.member_dir.relative_path());
        self.ledger.keep_only(self.bytes.files());
    }

    /// Selects the member directory of a replica that is about to start.
    pub(crate) fn select_member_dir(&mut self, member_dir: MemberDir) {
        self.member_dir = member_dir;
        self.bytes.set_current_dir(member_dir.relative_path());
        self.has_offline_changes = false;
    }

    /// Forgets the injected corruption. A server with a new identity does not use the files of its
    /// predecessor.
    pub(crate) fn forget_corruption(&mut self) {
        self.has_fatal_corruption = false;
        self.has_runtime_bit_rot = false;
    }

    /// Returns the member directory that the last replica used.
    pub(crate) fn member_dir(&self) -> MemberDir {
        self.member_dir
    }

    /// Suspends or resumes the disk. While it hangs, no operation completes. After it resumes, the
    /// caller must complete each operation that was `Hung`, after a new
    /// [`delay_us`](SimDisk::delay_us).
    pub fn set_hung(&mut self, is_hung: bool) {
        self.is_hung = is_hung;
    }

    /// Returns whether the disk hangs. Ops that are due then have to wait.
    #[must_use]
    pub fn is_hung(&self) -> bool {
        self.is_hung
    }

    /// Slows down all ops that are submitted from now on by `factor`; 1 is normal.
    pub fn set_slow(&mut self, factor: u64) {
        self.slow_factor = factor.max(1);
    }

    /// Makes the disk full, as if another program had used all free space, or frees that space
    /// again.
    pub fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
        self.was_full |= is_full;
    }

    /// Returns the total size of the files, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.bytes.used_bytes()
    }

    fn draw_fault(&mut self, op: &DiskOp) -> Option<DiskFault> {
        let growth_bytes = self.growth_bytes(op);
        if growth_bytes > 0 && growth_bytes > self.free_bytes() {
            return Some(DiskFault::Full);
        }

        if one_in(self.plan.error_one_in, &mut self.prng) {
            return Some(DiskFault::Failed);
        }

        let write = as_write(op)?;
        one_in(self.plan.short_write_one_in, &mut self.prng).then(|| {
            let sectors = (write.padded_bytes / SECTOR_BYTES) as u64;
            let written_bytes = self.prng.below(sectors.max(1)) as usize * SECTOR_BYTES;
            DiskFault::Short { written_bytes }
        })
    }

    fn growth_bytes(&self, op: &DiskOp) -> u64 {
        match op {
            DiskOp::Create { len_bytes, .. } => *len_bytes,
            DiskOp::Write(write) | DiskOp::WriteDurable(write) => {
                let len_bytes = self.bytes.len_bytes(write.file).expect("the file exists");
                write.end().saturating_sub(len_bytes)
            }
            DiskOp::Sync { .. }
            | DiskOp::Rename { .. }
            | DiskOp::Remove { .. }
            | DiskOp::SyncDir => 0,
        }
    }

    /// Returns the free space.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        if self.is_full {
            return 0;
        }
        let capacity_bytes = self.plan.capacity_bytes.unwrap_or(u64::MAX);
        capacity_bytes.saturating_sub(self.bytes.used_bytes())
    }

    /// Applies the part of `op` that reaches the disk before `fault` ends it.
    fn apply_failed(&mut self, op: &DiskOp, fault: DiskFault) {
        match (fault, as_write(op)) {
            (DiskFault::Short { written_bytes }, Some(write)) => {
                self.begin(&DiskOp::Write(write_prefix(write, written_bytes)));
            }
            (DiskFault::Full, Some(write)) => {
                let len_bytes = self.bytes.len_bytes(write.file).expect("the file exists");
                let end = len_bytes.saturating_add(self.free_bytes());
                let fitting_bytes = end.saturating_sub(write.offset) as usize;
                self.begin(&DiskOp::Write(write_prefix(write, fitting_bytes)));
            }
            // A file that does not fit is not created.
            (DiskFault::Full, None) => {}
            (DiskFault::Failed, _) | (DiskFault::Short { .. }, None) => self.apply_partly(op),
        }
    }

    /// Applies a random part of an interrupted op.
    fn apply_partly(&mut self, op: &DiskOp) {
        match op {
            DiskOp::Create { file, len_bytes } => {
                let sectors = (*len_bytes).min(self.free_bytes()) / SECTOR_BYTES as u64;
                let len_bytes = self.prng.below(sectors + 1) * SECTOR_BYTES as u64;
                if self.prng.below(2) == 0 {
                    self.begin(&DiskOp::Create { file: *file, len_bytes });
                }
            }
            DiskOp::Rename { .. } | DiskOp::Remove { .. } => {
                if self.prng.below(2) == 0 {
                    self.begin(op);
                }
            }
            DiskOp::Write(_) | DiskOp::WriteDurable(_) | DiskOp::Sync { .. } => {
                self.begin(op);
                self.bytes.tear(op, &mut self.prng);
            }
            DiskOp::SyncDir => {}
        }
    }

    fn begin(&mut self, op: &DiskOp) {
        self.bytes.begin(op);
        self.ledger.record_begin(op);
    }
}

/// A read-only view of a disk for recovery, in which one read may fail.
#[derive(Debug)]
pub struct RecoveryView<'a> {
    bytes: &'a CrashDisk,
    /// The number of reads that succeed before an injected read error; `None` if no read fails.
    reads_until_error: Cell<Option<u64>>,
}

impl DiskReader for RecoveryView<'_> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.bytes.list()
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        self.bytes.len_bytes(file)
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let reads_until_error = self.reads_until_error.get();
        self.reads_until_error.set(reads_until_error.and_then(|reads| reads.checked_sub(1)));
        if reads_until_error == Some(0) {
            Err(read_error())
        } else {
            self.bytes.read_at(file, offset, len_bytes)
        }
    }
}

fn read_error() -> io::Error {
    io::Error::other("the device failed to read")
}

fn as_write(op: &DiskOp) -> Option<&BlockWrite> {
    match op {
        DiskOp::Write(write) | DiskOp::WriteDurable(write) => Some(write),
        DiskOp::Create { .. }
        | DiskOp::Sync { .. }
        | DiskOp::Rename { .. }
        | DiskOp::Remove { .. }
        | DiskOp::SyncDir => None,
    }
}

/// Returns the first part of a write, in whole sectors and at most `max_bytes` long.
fn write_prefix(write: &BlockWrite, max_bytes: usize) -> BlockWrite {
    let padded_bytes = max_bytes.min(write.padded_bytes) / SECTOR_BYTES * SECTOR_BYTES;
    let mut bytes = write.parts.concat();
    bytes.truncate(padded_bytes);
    let kept_bytes = write.kept_bytes.min(padded_bytes);
    BlockWrite { parts: vec![bytes.into()], padded_bytes, kept_bytes, ..*write }
}

/// Returns whether two operations in flight are the same. Writes are compared by file and offset
/// only, because no two writes in flight share a position.
fn is_same_op(a: &DiskOp, b: &DiskOp) -> bool {
    match (as_write(a), as_write(b)) {
        (Some(a), Some(b)) => (a.file, a.offset) == (b.file, b.offset),
        (None, None) => a == b,
        (Some(_), None) | (None, Some(_)) => false,
    }
}
