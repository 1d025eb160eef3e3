//! Presents a simulated disk to the start-up code as a data directory with folders. The process may
//! crash after any file operation.
//!
//! Operations take no simulated time here. After a crash all further operations fail, and the
//! caller kills the process.
//!
//! The files of etcd are stubs. The database and the log each hold only the id of a backup (its
//! `origin`), as if `etcdutl` had restored that backup. Once etcd has run, each file also ends with
//! one byte, the number of its last entry (`world/etcd.rs`).

use std::cell::Cell;
use std::io::{self, ErrorKind};

use super::image::{join, paths};
use super::ledger::BlockLedger;
use super::plan::one_in;
use super::{SimDisk, read_error};
use mokv::replica::lifecycle::startup::{
    BoxedError, DataDirFiles, EtcdFiles, EtcdMember, FileOp, OUTDATED_DATABASE, RestoreInput,
};
use mokv::storage::{
    CrashDisk, DiskOp, DiskReader, FileName, SalvageExtent, SnapshotPart, read_metadata, salvage,
};
use mokv::types::{ClusterId, Index, MemberEntry, Term};

pub(super) const ETCD_DATABASE: &str = "member/snap/db";
pub(super) const ETCD_LOG: &str = "member/wal/0000000000000000-0000000000000000.wal";
/// A random crash happens within 2^8 file operations, which is about the length of the longest
/// start-up.
const MAX_CRASH_OPS_LOG2: u64 = 8;

/// The data directory of a simulated disk, borrowed for one call into the start-up code.
#[derive(Debug)]
pub(crate) struct SimDataDir<'a> {
    disk: &'a mut SimDisk,
    /// The number of reads that succeed before an injected read error; `None` if no read fails.
    reads_until_error: Cell<Option<u64>>,
    /// The random crash for this call, if one was drawn. Its countdown begins with the first
    /// operation that changes the directory.
    drawn_crash: Option<StartupCrash>,
    has_changed: bool,
    /// The crash that ended this call, if any. The caller must then kill the process.
    pub(crate) crash: Option<StartupCrash>,
    pub(crate) deletions: Vec<LogDeletion>,
}

/// A crash of a process while it changes its data directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartupCrash {
    /// The number of operations that complete before the operation that crashes.
    pub(crate) ops_before_crash: u64,
    /// True if only a random part of the crashing operation takes effect, instead of all of it.
    pub(crate) is_torn: bool,
    pub(crate) loses_power: bool,
}

/// The cluster and the last entry of the Raft log in one folder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogTip {
    pub(crate) cluster: ClusterId,
    pub(crate) index: Index,
    pub(crate) term: Term,
}

/// A record that an operation deleted a log segment or a snapshot. The invariant checker uses it to
/// detect the deletion of the last copy of acknowledged data.
#[derive(Debug)]
pub(crate) struct LogDeletion {
    pub(crate) path: String,
    pub(crate) lost: LogTip,
    /// The logs in all other folders, as a power loss would leave them.
    pub(crate) kept: Vec<LogTip>,
}

/// The restored contents of a backup, kept in memory so that they can be opened many times.
#[derive(Clone, Debug)]
pub(crate) struct RestoredBackup {
    pub(crate) parts: Vec<SnapshotPart>,
    pub(crate) origin: u64,
    /// The number of members that `etcdutl` wrote into the database. `others` has all of them
    /// except this machine.
    pub(crate) member_count: usize,
    pub(crate) others: Vec<MemberEntry>,
    /// The member id of the etcd that has run with this data, or 0 if none has.
    pub(crate) etcd_id: u64,
    /// The peer URLs of the etcd member that has run with this data.
    pub(crate) urls: Vec<String>,
}

impl RestoredBackup {
    pub(crate) fn open(&self) -> RestoreInput {
        let RestoredBackup { parts, origin, member_count, others, etcd_id, .. } = self.clone();
        let bytes = 4_096 * parts.len() as u64;
        let parts = Box::new(parts.into_iter().map(Ok));
        RestoreInput { parts, origin, bytes, listed: member_count, others, etcd_id }
    }
}

impl SimDisk {
    /// Borrows the disk as a data directory. Depending on the disk's plan, one read may fail, and
    /// the process may crash during a file operation.
    pub(crate) fn dir(&mut self) -> SimDataDir<'_> {
        let prng = &mut self.prng;
        let reads_until_error = self.plan.read_error_one_in.filter(|_| prng.below(2) == 0);
        let reads_until_error = Cell::new(reads_until_error.map(|odds| prng.below(odds)));

        let drawn_crash = one_in(self.plan.crash_one_in, prng).then(|| {
            let op_limit = 1 << (1 + prng.below(MAX_CRASH_OPS_LOG2));
            let loses_power = self.plan.loses_power && prng.below(2) == 0;
            StartupCrash {
                ops_before_crash: prng.below(op_limit),
                is_torn: prng.below(2) == 0,
                loses_power,
            }
        });

        SimDataDir {
            disk: self,
            reads_until_error,
            drawn_crash,
            has_changed: false,
            crash: None,
            deletions: Vec::new(),
        }
    }

    /// Returns the etcd member that has run on this disk, or `None` if none has run or its files
    /// are gone.
    pub(crate) fn stopped_etcd_member(&self) -> Option<EtcdMember> {
        let [current, outdated, log] =
            [ETCD_DATABASE, OUTDATED_DATABASE, ETCD_LOG].map(|path| self.bytes.bytes_of(path).ok());
        let database = current.or(outdated)?;
        let last_entry = log?.last()?;
        let saved =
            self.restored_backups.get(&origin_in(database)).filter(|backup| backup.etcd_id != 0)?;
        Some(EtcdMember {
            id: saved.etcd_id,
            urls: saved.urls.clone(),
            others: saved.others.iter().filter_map(MemberEntry::overridden_addr).collect(),
            // Odd entries freeze etcd. The database has the freeze only if it is as new as the log.
            is_frozen: current.is_some()
                && database.last() == Some(last_entry)
                && last_entry % 2 == 1,
        })
    }

    /// Leaves the database of etcd without keys and members, as after a start on an emptied disk.
    #[cfg(test)]
    pub(crate) fn clear_etcd_database(&mut self) {
        self.restored_backups
            .values_mut()
            .for_each(|backup| (backup.parts, backup.others) = Default::default());
    }

    /// Returns a reader for one folder. No read errors are injected into it.
    pub(crate) fn folder<'a>(&'a self, dir: &'a str) -> impl DiskReader + 'a {
        SubdirReader(&self.bytes, dir)
    }

    /// Returns the cluster and the last entry of the log in a folder, counting every entry that a
    /// salvage can read.
    pub(crate) fn log_tip(&self, dir: &str) -> Option<LogTip> {
        log_tip(&self.bytes, dir)
    }
}

impl SimDataDir<'_> {
    /// Counts `op` towards the planned or drawn crash. Returns the crash if it happens during `op`.
    fn advance_to_crash(&mut self, op: &FileOp) -> Option<StartupCrash> {
        self.has_changed |= !matches!(op, FileOp::SyncDir(_));
        self.disk.has_offline_changes |= self.has_changed;

        let planned = &mut self.disk.planned_crash;
        let next = if planned.is_some() { planned } else { &mut self.drawn_crash };
        let crash = next.as_mut().filter(|_| self.has_changed)?;
        let Some(ops) = crash.ops_before_crash.checked_sub(1) else { return next.take() };
        crash.ops_before_crash = ops;
        None
    }

    /// Applies an operation. With `is_torn`, applies only a random part of it, or nothing.
    fn apply(&mut self, op: &FileOp, is_torn: bool) -> io::Result<()> {
        let is_full = self.disk.free_bytes() == 0;
        if is_torn && self.disk.prng.below(2) == 0 {
            return Ok(());
        }

        match op {
            FileOp::MakeDir(_) if is_full => Err(ErrorKind::StorageFull.into()),
            FileOp::MakeDir(path) => self.disk.bytes.make_dir(path),
            FileOp::Put(path, bytes) if is_full && !bytes.is_empty() => {
                self.disk.bytes.put(path, &[]).and(Err(ErrorKind::StorageFull.into()))
            }
            FileOp::Put(path, bytes) => {
                let full_bytes = bytes.len() as u64;
                let len_bytes =
                    if is_torn { self.disk.prng.below(full_bytes + 1) } else { full_bytes };
                self.disk.bytes.put(path, &bytes[..len_bytes as usize])
            }
            FileOp::Rename { from, to } => {
                self.disk.forget_blocks(from);
                self.record_deletion(to, std::slice::from_ref(to));
                self.disk.bytes.rename(from, to)
            }
            FileOp::Remove(path) => self.remove(path, is_torn),
            FileOp::SyncDir(_) if is_torn => Ok(()),
            FileOp::SyncDir(dir) => self.disk.bytes.sync_dir(dir),
            FileOp::Storage(dir, op) => self.apply_storage_op(dir, op, is_torn),
        }
    }

    /// Removes a file, or a folder with all its files. With `is_torn`, each of them is removed with
    /// a chance of one half.
    fn remove(&mut self, path: &str, is_torn: bool) -> io::Result<()> {
        let mut removed_paths = paths(&self.disk.bytes, path);
        self.disk.forget_blocks(path);
        self.record_deletion(path, &removed_paths);
        removed_paths.retain(|_| !is_torn || self.disk.prng.below(2) == 0);
        let results =
            Vec::from_iter(removed_paths.iter().rev().map(|file| self.disk.bytes.remove(file)));
        results.into_iter().collect()
    }

    fn apply_storage_op(&mut self, dir: &str, op: &DiskOp, is_torn: bool) -> io::Result<()> {
        let disk = &mut *self.disk;
        disk.bytes.names_in(dir)?;
        disk.bytes.set_current_dir(dir);

        let ledger = std::mem::take(&mut disk.ledger);
        let growth_bytes = disk.growth_bytes(op);
        let fits = growth_bytes <= disk.free_bytes();
        if fits && is_torn {
            disk.apply_partly(op);
        } else if fits {
            disk.bytes.begin(op);
            disk.bytes.finish(op);
        }

        disk.ledger = ledger;
        if fits { Ok(()) } else { Err(ErrorKind::StorageFull.into()) }
    }

    /// Records a [`LogDeletion`] for each log that is about to lose a segment or its newest
    /// snapshot. `removed_paths` has `path` and all paths below it.
    fn record_deletion(&mut self, path: &str, removed_paths: &[String]) {
        let bytes = &self.disk.bytes;
        let mut dirs = Vec::from_iter(removed_paths.iter().filter_map(|path| {
            let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
            let is_data = match FileName::parse(name) {
                Some(FileName::Snapshot(index)) => !has_later_snapshot(bytes, dir, index),
                file => matches!(file, Some(FileName::Segment(_))),
            };
            (is_data && bytes.bytes_of(path).is_ok()).then_some(dir)
        }));
        dirs.dedup();

        // Deleting a `replaced-` folder loses nothing while the files of the frozen etcd still have
        // the same data.
        dirs.retain(|dir| !dir.contains("replaced-") || self.disk.stopped_etcd_member().is_none());

        for lost in dirs.iter().filter_map(|dir| log_tip(bytes, dir)) {
            let mut durable = bytes.clone();
            durable.lose_unsynced_entries();
            let others =
                paths(&durable, "").into_iter().filter(|other| !dirs.contains(&other.as_str()));
            let kept = others.filter_map(|dir| log_tip(&durable, &dir)).collect();
            self.deletions.push(LogDeletion { path: path.to_owned(), lost, kept });
        }
    }
}

impl SimDisk {
    /// Clears the ledger of block positions if `path` is a storage file, because renaming or
    /// removing that file invalidates them.
    fn forget_blocks(&mut self, path: &str) {
        if path.rsplit('/').next().and_then(FileName::parse).is_some() {
            self.ledger = BlockLedger::default();
        }
    }
}

impl DataDirFiles for SimDataDir<'_> {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.bytes.names_in(dir)
    }

    fn len_bytes(&self, path: &str) -> io::Result<u64> {
        Ok(self.disk.bytes.bytes_of(path)?.len() as u64)
    }

    fn read_at(&self, path: &str, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let reads_until_error = self.reads_until_error.get();
        self.reads_until_error.set(reads_until_error.and_then(|reads| reads.checked_sub(1)));
        if reads_until_error == Some(0) {
            return Err(read_error());
        }
        read_at(&self.disk.bytes, path, offset, len_bytes)
    }

    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn execute(&mut self, op: &FileOp) -> io::Result<()> {
        if self.crash.is_some() {
            return Err(io::Error::other("the process has crashed"));
        }

        self.crash = self.advance_to_crash(op);
        let fails = one_in(self.disk.plan.error_one_in, &mut self.disk.prng);
        let result = self.apply(op, fails || self.crash.is_some_and(|crash| crash.is_torn));
        self.disk.bytes.set_current_dir(self.disk.member_dir.relative_path());

        if fails || self.crash.is_some() {
            return Err(io::Error::other("the device or the process failed"));
        }
        result
    }

    fn etcd(&self) -> io::Result<Option<EtcdFiles>> {
        let [database, log] = [ETCD_DATABASE, ETCD_LOG].map(|path| {
            let checksum = |bytes: &[u8]| (origin_in(bytes) ^ (bytes.len() as u64) << 8) as u32;
            self.disk.bytes.bytes_of(path).map_or(0, |bytes| checksum(bytes) | 1)
        });

        let has_keys = self.disk.restored_backups.values().all(|backup| !backup.parts.is_empty());
        let fingerprint = u64::from(if has_keys { database } else { 0 }) << 32 | u64::from(log);

        let is_restored = database != 0 && self.disk.stopped_etcd_member().is_none();
        let may_be_ignored = self.disk.has_ignored_restore;
        let etcd = EtcdFiles {
            is_restored,
            fingerprint,
            has_external_wal: false,
            is_newer: !may_be_ignored,
            may_be_ignored,
        };
        Ok((fingerprint != 0).then_some(etcd))
    }

    fn etcd_member(&self) -> io::Result<Option<EtcdMember>> {
        Ok(self.disk.stopped_etcd_member())
    }

    fn import(&self) -> Result<RestoreInput, BoxedError> {
        let origin = origin_in(&self.read_at(ETCD_DATABASE, 0, usize::MAX)?);
        Ok(self.disk.restored_backups.get(&origin).ok_or("this is no database of etcd")?.open())
    }
}

/// Reads the files of one folder of a disk.
struct SubdirReader<'a>(&'a CrashDisk, &'a str);

impl DiskReader for SubdirReader<'_> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.names_in(self.1)
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        Ok(self.0.bytes_of(&join(self.1, &file.to_string()))?.len() as u64)
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        read_at(self.0, &join(self.1, &file.to_string()), offset, len_bytes)
    }
}

fn read_at(disk: &CrashDisk, path: &str, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
    let rest = disk.bytes_of(path)?.get(offset as usize..).unwrap_or_default();
    Ok(rest[..len_bytes.min(rest.len())].to_vec())
}

fn log_tip(disk: &CrashDisk, dir: &str) -> Option<LogTip> {
    let cluster = read_metadata(&SubdirReader(disk, dir)).ok()?.cluster??;
    let salvaged = salvage(&SubdirReader(disk, dir), SalvageExtent::All).ok()?;
    let term = salvaged.entries.last().map_or(salvaged.snapshot.term, |entry| entry.term());
    (salvaged.last() > Index(0)).then_some(LogTip { cluster, index: salvaged.last(), term })
}

/// Returns whether a folder has a snapshot after `index` that would also survive a power loss.
/// Recovery never reads an older snapshot, so deleting the one at `index` then loses nothing.
fn has_later_snapshot(disk: &CrashDisk, dir: &str, index: Index) -> bool {
    let mut durable = disk.clone();
    durable.lose_unsynced_entries();

    let is_later = |name: &String| matches!(FileName::parse(name), Some(FileName::Snapshot(other)) if other > index);
    [disk, &durable]
        .iter()
        .all(|disk| disk.names_in(dir).is_ok_and(|names| names.iter().any(is_later)))
}

/// Returns the backup id in the first eight bytes of a stub file of etcd, or 0 if the file is
/// shorter.
fn origin_in(file: &[u8]) -> u64 {
    file.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
