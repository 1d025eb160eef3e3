//! Defines the interface to a data directory with its folders, and durable changes of small files in it.

use std::error::Error;
use std::io::{self, ErrorKind};

use bytes::Bytes;

use crate::storage::{Disk, DiskOp, FileName, SnapshotPart};
use crate::types::{Seat, ServerInfo};

/// The most bytes of a mark. The largest has a configuration.
const MAX_MARK_BYTES: usize = 8 << 20;

/// The reason why a backup cannot be read or written.
pub type BoxedError = Box<dyn Error + Send + Sync>;

/// One change of a data directory. A crash may lose any name that no later
/// [`SyncDir`](FileOp::SyncDir) of its folder covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOp {
    /// Creates a folder that does not exist, in one that does.
    MakeDir(String),
    /// Creates or replaces a file, and makes its bytes durable.
    Put(String, Bytes),
    /// Renames a file or a folder. A file replaces another one.
    Rename {
        /// The old path.
        from: String,
        /// The new path.
        to: String,
    },
    /// Removes a file, or a folder with all in it.
    Remove(String),
    /// Makes the names in a folder durable.
    SyncDir(String),
    /// Executes an op of storage in a folder.
    Storage(String, DiskOp),
}

/// A data directory. Paths are relative to it and have `/`; the empty one is the directory itself.
///
/// # Errors
/// Each method returns the error of the system, which is `NotFound` for a missing path.
#[allow(clippy::missing_errors_doc, reason = "the trait describes them")]
pub trait Files {
    /// Returns the names in a folder, in any order.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Returns the length of a file.
    fn len_bytes(&self, path: &str) -> io::Result<u64>;

    /// Reads `len_bytes` at `offset`, or fewer if the file ends before.
    fn read_at(&self, path: &str, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>>;

    /// Returns whether this process could write a file. The default suits a disk without permissions.
    fn is_writable(&self, _path: &str) -> bool {
        true
    }

    /// Returns the free space.
    fn free_bytes(&self) -> u64;

    /// Executes an op, and blocks until it is done.
    fn execute(&mut self, op: &FileOp) -> io::Result<()>;

    /// Describes the files of etcd in `member`, if there are any.
    fn etcd(&self) -> io::Result<Option<EtcdFiles>>;

    /// Describes the etcd that has run there, unless its files are missing or damaged.
    fn etcd_member(&self) -> io::Result<Option<EtcdMember>>;

    /// Reads what `etcdutl` has restored there, or a frozen etcd has left.
    fn import(&self) -> Result<Backup, BoxedError>;
}

/// The files of etcd in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdFiles {
    /// `etcdutl` has restored them, and no etcd has served them.
    pub is_restored: bool,
    /// A checksum of the keys in the high half, and one of the log in the low half. A missing
    /// part has 0.
    pub fingerprint: u64,
    /// Their log is newer than the `identity` in [`Home::Top`](super::Home::Top), which each start of 0.3.0 touches.
    pub is_newer: bool,
    /// That home has no `log-end` as new as its `identity`, so release 0.3.0 may have started last.
    pub may_be_ignored: bool,
    /// The log is in `--wal-dir`, so a fingerprint of a restore or of release 0.4.0 lacks it.
    pub has_outer_log: bool,
}

/// A stopped member of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdMember {
    /// Its member id.
    pub id: u64,
    /// Its peer URLs in its database.
    pub urls: Vec<String>,
    /// The peer addresses of the other members in its database.
    pub others: Vec<String>,
    /// It votes, its database has the alarm of `mokv migrate freeze`, and its log does not lift that.
    pub is_frozen: bool,
}

/// The parts of a snapshot, from its header to its footer.
pub type Parts = Box<dyn Iterator<Item = Result<SnapshotPart, BoxedError>> + Send>;

/// The state that a restore writes.
pub struct Backup {
    /// The keys, leases and users.
    pub parts: Parts,
    /// A hash of the backup, never 0.
    pub origin: u64,
    /// The size of the backup.
    pub bytes: u64,
    /// The number of voters in the database of etcd, or 0.
    pub listed: usize,
    /// The other members, as reservations.
    pub others: Vec<Seat>,
    /// The member id of the frozen etcd whose data this is, or 0.
    pub etcd_id: u64,
}

impl EtcdMember {
    /// Notes a server that has asked at this member's address, if the database names no other one.
    pub(super) fn meet(&mut self, asker: ServerInfo) {
        if self.others.is_empty() && asker.has_leader() {
            self.others.push(asker.peer_addr);
        }
    }
}

impl EtcdFiles {
    pub(super) fn has_keys(self) -> bool {
        self.fingerprint >> 32 != 0
    }

    /// Returns whether each part is as it was at `recorded`, or deleted.
    pub(super) fn is_unchanged(self, recorded: u64) -> bool {
        let halves = [u64::from(u32::MAX), !u64::from(u32::MAX)];
        let unrecorded = usize::from(self.has_outer_log && recorded as u32 == 0);
        halves[unrecorded..]
            .iter()
            .all(|half| [0, recorded & half].contains(&(self.fingerprint & half)))
    }
}

/// One folder, as storage reads it.
#[derive(Debug)]
pub struct Folder<'a, F>(pub &'a F, pub &'a str);

impl<F: Files> Disk for Folder<'_, F> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.names(self.1)
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        self.0.len_bytes(&join(self.1, &file.to_string()))
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        self.0.read_at(&join(self.1, &file.to_string()), offset, len_bytes)
    }

    fn is_writable(&self, file: FileName) -> bool {
        self.0.is_writable(&join(self.1, &file.to_string()))
    }
}

pub(super) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Reads that tolerate missing paths, and changes that are durable when they return.
pub(super) trait Durable: Files {
    /// Returns the sorted names in a folder. A missing one has none.
    fn names(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = match self.list(dir) {
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Vec::new()
            }
            names => names?,
        };
        names.sort_unstable();
        Ok(names)
    }

    fn has(&self, path: &str) -> io::Result<bool> {
        let (dir, name) = split(path);
        Ok(path.is_empty() || self.names(dir)?.iter().any(|it| it == name))
    }

    fn read_mark(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.has(path)?.then(|| self.read_at(path, 0, MAX_MARK_BYTES)).transpose()
    }

    fn sync(&mut self, dir: &str) -> io::Result<()> {
        self.execute(&FileOp::SyncDir(dir.to_owned()))
    }

    /// Creates a folder and its parents.
    fn make_dirs(&mut self, dir: &str) -> io::Result<()> {
        if dir.is_empty() {
            return Ok(());
        }
        let parent = split(dir).0;
        self.make_dirs(parent)?;
        if !self.has(dir)? {
            self.execute(&FileOp::MakeDir(dir.to_owned()))?;
        }
        self.sync(parent)
    }

    /// Creates an empty file. That needs no free block.
    fn set(&mut self, path: &str) -> io::Result<()> {
        let dir = split(path).0;
        self.make_dirs(dir)?;
        self.execute(&FileOp::Put(path.to_owned(), Bytes::new()))?;
        self.sync(dir)
    }

    /// Gives a file these contents, all or none.
    fn replace(&mut self, path: &str, bytes: impl Into<Bytes>) -> io::Result<()> {
        let part = format!("{path}.part");
        self.execute(&FileOp::Put(part.clone(), bytes.into()))?;
        self.execute(&FileOp::Rename { from: part, to: path.to_owned() })?;
        self.sync(split(path).0)
    }

    /// Removes a file or a folder, if it exists.
    fn clear(&mut self, path: &str) -> io::Result<()> {
        if self.has(path)? {
            self.execute(&FileOp::Remove(path.to_owned()))?;
            self.sync(split(path).0)?;
        }
        Ok(())
    }

    /// Moves the files and folders whose name `is_moved` from one folder to another.
    fn move_all(
        &mut self,
        from: &str,
        to: &str,
        is_moved: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        for name in self.names(from)?.iter().filter(|name| is_moved(name)) {
            self.execute(&FileOp::Rename { from: join(from, name), to: join(to, name) })?;
        }
        self.sync(to)?;
        self.sync(from)
    }
}

impl<F: Files> Durable for F {}
