//! Presents a simulated disk to the start-up code as a data directory with folders. The process may crash after any file operation.
//!
//! Operations take no simulated time here. After a crash all further operations fail, and the caller kills the process.
//!
//! The files of etcd are stubs. The database and the log each hold only the id of a backup (its `origin`), as if `etcdutl` had restored that backup. Once etcd has run, each file also ends with one byte, the number of its last entry (`world/etcd.rs`).

use std::cell::Cell;
use std::io::{self, ErrorKind};

use super::image::{join, paths};
use super::ledger::Ledger;
use super::plan::one_in;
use super::{SimDisk, unreadable};
use mokv::replica::startup::{
    Backup, BoxedError, EtcdFiles, EtcdMember, FileOp, Files, OUTDATED_DATABASE,
};
use mokv::storage::{CrashDisk, Disk, DiskOp, FileName, SnapshotPart, remains, salvage};
use mokv::types::{ClusterId, Index, Seat, Term};

pub(super) const ETCD_DATABASE: &str = "member/snap/db";
pub(super) const ETCD_LOG: &str = "member/wal/0000000000000000-0000000000000000.wal";
/// A random crash happens within 2^8 file operations, which is about the length of the longest start-up.
const CRASH_BITS: u64 = 8;

/// The data directory of a simulated disk, borrowed for one call into the start-up code.
#[derive(Debug)]
pub(crate) struct Dir<'a> {
    disk: &'a mut SimDisk,
    /// The number of reads that succeed before an injected read error; `None` if no read fails.
    fails_in: Cell<Option<u64>>,
    /// The random crash for this call, if one was drawn. Its countdown begins with the first operation that changes the directory.
    drawn: Option<Crash>,
    has_changed: bool,
    /// The crash that ended this call, if any. The caller must then kill the process.
    pub(crate) crash: Option<Crash>,
    pub(crate) deletions: Vec<Deletion>,
}

/// A crash of a process while it changes its data directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crash {
    /// The number of operations that complete before the operation that crashes.
    pub(crate) ops: u64,
    /// True if only a random part of the crashing operation takes effect, instead of all of it.
    pub(crate) is_torn: bool,
    pub(crate) loses_power: bool,
}

/// The cluster and the last entry of the Raft log in one folder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holding {
    pub(crate) cluster: ClusterId,
    pub(crate) index: Index,
    pub(crate) term: Term,
}

/// A record that an operation deleted a log segment or a snapshot. The invariant checker uses it to detect the deletion of the last copy of acknowledged data.
#[derive(Debug)]
pub(crate) struct Deletion {
    pub(crate) path: String,
    pub(crate) lost: Holding,
    /// The logs in all other folders, as a power loss would leave them.
    pub(crate) kept: Vec<Holding>,
}

/// The restored contents of a backup, kept in memory so that they can be opened many times.
#[derive(Clone, Debug)]
pub(crate) struct Saved {
    pub(crate) parts: Vec<SnapshotPart>,
    pub(crate) origin: u64,
    /// The number of members that `etcdutl` wrote into the database. `others` has all of them except this machine.
    pub(crate) listed: usize,
    pub(crate) others: Vec<Seat>,
    /// The member id of the etcd that has run with this data, or 0 if none has.
    pub(crate) etcd_id: u64,
    /// The peer URLs of the etcd member that has run with this data.
    pub(crate) urls: Vec<String>,
}

impl Saved {
    pub(crate) fn open(&self) -> Backup {
        let Saved { parts, origin, listed, others, etcd_id, .. } = self.clone();
        let bytes = 4_096 * parts.len() as u64;
        let parts = Box::new(parts.into_iter().map(Ok));
        Backup { parts, origin, bytes, listed, others, etcd_id }
    }
}

impl SimDisk {
    /// Borrows the disk as a data directory. Depending on the disk's plan, one read may fail, and the process may crash during a file operation.
    pub(crate) fn dir(&mut self) -> Dir<'_> {
        let prng = &mut self.prng;
        let fails_in = self.plan.read_error_one_in.filter(|_| prng.below(2) == 0);
        let fails_in = Cell::new(fails_in.map(|odds| prng.below(odds)));

        let drawn = one_in(self.plan.crash_one_in, prng).then(|| {
            let most = 1 << (1 + prng.below(CRASH_BITS));
            let loses_power = self.plan.loses_power && prng.below(2) == 0;
            Crash { ops: prng.below(most), is_torn: prng.below(2) == 0, loses_power }
        });

        Dir { disk: self, fails_in, drawn, has_changed: false, crash: None, deletions: Vec::new() }
    }

    /// Returns the etcd member that has run on this disk, or `None` if none has run or its files are gone.
    pub(crate) fn used_etcd(&self) -> Option<EtcdMember> {
        let [current, outdated, log] =
            [ETCD_DATABASE, OUTDATED_DATABASE, ETCD_LOG].map(|it| self.bytes.bytes_of(it).ok());
        let database = current.or(outdated)?;
        let logged = log?.last()?;
        let saved = self.imports.get(&origin_in(database)).filter(|it| it.etcd_id != 0)?;
        Some(EtcdMember {
            id: saved.etcd_id,
            urls: saved.urls.clone(),
            others: saved.others.iter().filter_map(Seat::moved_to).collect(),
            // Odd entries freeze etcd. The database has the freeze only if it is as new as the log.
            is_frozen: current.is_some() && database.last() == Some(logged) && logged % 2 == 1,
        })
    }

    /// Leaves the database of etcd without keys and members, as after a start on an emptied disk.
    #[cfg(test)]
    pub(crate) fn empty_etcd(&mut self) {
        self.imports.values_mut().for_each(|it| (it.parts, it.others) = Default::default());
    }

    /// Returns a reader for one folder. No read errors are injected into it.
    pub(crate) fn folder<'a>(&'a self, dir: &'a str) -> impl Disk + 'a {
        Within(&self.bytes, dir)
    }

    /// Returns the cluster and the last entry of the log in a folder, counting every entry that a salvage can read.
    pub(crate) fn holding(&self, dir: &str) -> Option<Holding> {
        holding(&self.bytes, dir)
    }
}

impl Dir<'_> {
    /// Counts `op` towards the planned or drawn crash. Returns the crash if it happens during `op`.
    fn count(&mut self, op: &FileOp) -> Option<Crash> {
        self.has_changed |= !matches!(op, FileOp::SyncDir(_));
        self.disk.is_changing |= self.has_changed;

        let planned = &mut self.disk.planned_crash;
        let next = if planned.is_some() { planned } else { &mut self.drawn };
        let crash = next.as_mut().filter(|_| self.has_changed)?;
        let Some(ops) = crash.ops.checked_sub(1) else { return next.take() };
        crash.ops = ops;
        None
    }

    /// Applies an operation. With `is_torn`, applies only a random part of it, or nothing.
    fn apply(&mut self, op: &FileOp, is_torn: bool) -> io::Result<()> {
        let is_full = self.disk.room_bytes() == 0;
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
                let all = bytes.len() as u64;
                let len_bytes = if is_torn { self.disk.prng.below(all + 1) } else { all };
                self.disk.bytes.put(path, &bytes[..len_bytes as usize])
            }
            FileOp::Rename { from, to } => {
                self.disk.forget_blocks(from);
                self.note_deletion(to, std::slice::from_ref(to));
                self.disk.bytes.rename(from, to)
            }
            FileOp::Remove(path) => self.remove(path, is_torn),
            FileOp::SyncDir(_) if is_torn => Ok(()),
            FileOp::SyncDir(dir) => self.disk.bytes.sync_dir(dir),
            FileOp::Storage(dir, op) => self.store(dir, op, is_torn),
        }
    }

    /// Removes a file, or a folder with all its files. With `is_torn`, each of them is removed with a chance of one half.
    fn remove(&mut self, path: &str, is_torn: bool) -> io::Result<()> {
        let mut doomed = paths(&self.disk.bytes, path);
        self.disk.forget_blocks(path);
        self.note_deletion(path, &doomed);
        doomed.retain(|_| !is_torn || self.disk.prng.below(2) == 0);
        let results = Vec::from_iter(doomed.iter().rev().map(|it| self.disk.bytes.remove(it)));
        results.into_iter().collect()
    }

    fn store(&mut self, dir: &str, op: &DiskOp, is_torn: bool) -> io::Result<()> {
        let disk = &mut *self.disk;
        disk.bytes.names_in(dir)?;
        disk.bytes.enter(dir);

        let ledger = std::mem::take(&mut disk.ledger);
        let growth_bytes = disk.growth_bytes(op);
        let fits = growth_bytes <= disk.room_bytes();
        if fits && is_torn {
            disk.land_partly(op);
        } else if fits {
            disk.bytes.begin(op);
            disk.bytes.finish(op);
        }

        disk.ledger = ledger;
        if fits { Ok(()) } else { Err(ErrorKind::StorageFull.into()) }
    }

    /// Records a [`Deletion`] for each log that is about to lose a segment or its newest snapshot. `doomed` has `path` and all paths below it.
    fn note_deletion(&mut self, path: &str, doomed: &[String]) {
        let bytes = &self.disk.bytes;
        let mut dirs = Vec::from_iter(doomed.iter().filter_map(|path| {
            let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
            let is_data = match FileName::parse(name) {
                Some(FileName::Snapshot(index)) => !has_later_snapshot(bytes, dir, index),
                file => matches!(file, Some(FileName::Segment(_))),
            };
            (is_data && bytes.bytes_of(path).is_ok()).then_some(dir)
        }));
        dirs.dedup();

        // Deleting a `replaced-` folder loses nothing while the files of the frozen etcd still have the same data.
        dirs.retain(|dir| !dir.contains("replaced-") || self.disk.used_etcd().is_none());

        for lost in dirs.iter().filter_map(|dir| holding(bytes, dir)) {
            let mut durable = bytes.clone();
            durable.lose_names();
            let others = paths(&durable, "").into_iter().filter(|it| !dirs.contains(&it.as_str()));
            let kept = others.filter_map(|dir| holding(&durable, &dir)).collect();
            self.deletions.push(Deletion { path: path.to_owned(), lost, kept });
        }
    }
}

impl SimDisk {
    /// Clears the ledger of block positions if `path` is a storage file, because renaming or removing that file invalidates them.
    fn forget_blocks(&mut self, path: &str) {
        if path.rsplit('/').next().and_then(FileName::parse).is_some() {
            self.ledger = Ledger::default();
        }
    }
}

impl Files for Dir<'_> {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.bytes.names_in(dir)
    }

    fn len_bytes(&self, path: &str) -> io::Result<u64> {
        Ok(self.disk.bytes.bytes_of(path)?.len() as u64)
    }

    fn read_at(&self, path: &str, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let fails_in = self.fails_in.get();
        self.fails_in.set(fails_in.and_then(|reads| reads.checked_sub(1)));
        if fails_in == Some(0) {
            return Err(unreadable());
        }
        read_at(&self.disk.bytes, path, offset, len_bytes)
    }

    fn free_bytes(&self) -> u64 {
        self.disk.room_bytes()
    }

    fn execute(&mut self, op: &FileOp) -> io::Result<()> {
        if self.crash.is_some() {
            return Err(io::Error::other("the process has crashed"));
        }

        self.crash = self.count(op);
        let fails = one_in(self.disk.plan.error_one_in, &mut self.disk.prng);
        let result = self.apply(op, fails || self.crash.is_some_and(|crash| crash.is_torn));
        self.disk.bytes.enter(self.disk.home.dir());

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

        let has_keys = self.disk.imports.values().all(|it| !it.parts.is_empty());
        let fingerprint = u64::from(if has_keys { database } else { 0 }) << 32 | u64::from(log);

        let is_restored = database != 0 && self.disk.used_etcd().is_none();
        let may_be_ignored = self.disk.has_ignored_restore;
        let etcd = EtcdFiles {
            is_restored,
            fingerprint,
            has_outer_log: false,
            is_newer: !may_be_ignored,
            may_be_ignored,
        };
        Ok((fingerprint != 0).then_some(etcd))
    }

    fn etcd_member(&self) -> io::Result<Option<EtcdMember>> {
        Ok(self.disk.used_etcd())
    }

    fn import(&self) -> Result<Backup, BoxedError> {
        let origin = origin_in(&self.read_at(ETCD_DATABASE, 0, usize::MAX)?);
        Ok(self.disk.imports.get(&origin).ok_or("this is no database of etcd")?.open())
    }
}

/// Reads the files of one folder of a disk.
struct Within<'a>(&'a CrashDisk, &'a str);

impl Disk for Within<'_> {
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

fn holding(disk: &CrashDisk, dir: &str) -> Option<Holding> {
    let cluster = remains(&Within(disk, dir)).ok()?.cluster??;
    let found = salvage(&Within(disk, dir), true).ok()?;
    let term = found.entries.last().map_or(found.snapshot.term, |entry| entry.term());
    (found.last() > Index(0)).then_some(Holding { cluster, index: found.last(), term })
}

/// Returns whether a folder has a snapshot after `index` that would also survive a power loss. Recovery never reads an older snapshot, so deleting the one at `index` then loses nothing.
fn has_later_snapshot(disk: &CrashDisk, dir: &str, index: Index) -> bool {
    let mut durable = disk.clone();
    durable.lose_names();

    let is_later = |name: &String| matches!(FileName::parse(name), Some(FileName::Snapshot(other)) if other > index);
    [disk, &durable]
        .iter()
        .all(|disk| disk.names_in(dir).is_ok_and(|names| names.iter().any(is_later)))
}

/// Returns the backup id in the first eight bytes of a stub file of etcd, or 0 if the file is shorter.
fn origin_in(file: &[u8]) -> u64 {
    file.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
