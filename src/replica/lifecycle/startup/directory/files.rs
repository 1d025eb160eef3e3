//! Defines the file system interface to a data directory, and helpers that change small files in it
//! durably.
//!
//! A *marker file* is a small file that records one fact for later starts. The directory may also
//! hold etcd's files, which a start *imports*. They are either restored by `etcdutl`, or *frozen*:
//! `mokv migrate freeze` has stopped all writes to them. Their *fingerprint* shows whether etcd has
//! changed them since the import.

use std::error::Error;
use std::io::{self, ErrorKind};

use bytes::Bytes;

use crate::storage::{DiskOp, DiskReader, FileName, SnapshotPart};
use crate::types::{MemberEntry, ServerDescription};

/// The maximum size of a marker file. The largest marker contains a Raft configuration.
const MAX_MARKER_BYTES: usize = 8 << 20;

/// The reason why a backup cannot be read or written.
pub type BoxedError = Box<dyn Error + Send + Sync>;

/// One change to a data directory. A crash may undo the creation, renaming or removal of a name
/// until a later [`SyncDir`](FileOp::SyncDir) of its folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOp {
    /// Creates a folder. The folder must not exist yet, and its parent must exist.
    MakeDir(String),
    /// Creates or replaces a file, and makes its bytes durable.
    Put(String, Bytes),
    /// Renames a file or a folder. An existing file at the new path is replaced.
    Rename {
        /// The old path.
        from: String,
        /// The new path.
        to: String,
    },
    /// Removes a file, or a folder with all its contents.
    Remove(String),
    /// Syncs a folder, which makes its directory entries durable.
    SyncDir(String),
    /// Executes a disk operation of the storage layer in a folder.
    Storage(String, DiskOp),
}

/// Access to the files of a data directory. Paths are relative to it and use `/` as the separator;
/// the empty path is the directory itself.
///
/// # Errors
/// Each method returns the operating system's error, which is `NotFound` for a missing path.
#[allow(clippy::missing_errors_doc, reason = "the trait describes them")]
pub trait DataDirFiles {
    /// Returns the names in a folder, in any order.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Returns the length of a file.
    fn len_bytes(&self, path: &str) -> io::Result<u64>;

    /// Reads `len_bytes` at `offset`, or fewer if the file ends before.
    fn read_at(&self, path: &str, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>>;

    /// Returns whether this process may write the file. The default implementation is for simulated
    /// disks, which have no permissions.
    fn is_writable(&self, _path: &str) -> bool {
        true
    }

    /// Returns the free space on the directory's file system.
    fn free_bytes(&self) -> u64;

    /// Executes `op`, and blocks until it is complete.
    fn execute(&mut self, op: &FileOp) -> io::Result<()>;

    /// Describes etcd's files in the `member` folder, if there are any.
    fn etcd(&self) -> io::Result<Option<EtcdFiles>>;

    /// Describes the etcd member that has run on this directory, or returns `None` if its files are
    /// missing or corrupt.
    fn etcd_member(&self) -> io::Result<Option<EtcdMember>>;

    /// Reads etcd's database for an import: either a restore by `etcdutl`, or the data of an etcd
    /// that `mokv migrate freeze` has frozen.
    fn import(&self) -> Result<RestoreInput, BoxedError>;
}

/// The files of etcd in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdFiles {
    /// `etcdutl` has restored these files, and etcd has not run on them since.
    pub is_restored: bool,
    /// A checksum of etcd's keys in the high 32 bits, and a checksum of its log in the low 32 bits.
    /// A half is 0 if that part is missing.
    pub fingerprint: u64,
    /// etcd's log was modified after the `identity` file [at the top of the data
    /// directory](crate::replica::lifecycle::startup::MemberDir::DataDir), which mökv 0.3.0 touches
    /// at each start. So etcd's files are newer than the last start of that release, which cannot
    /// have imported them.
    pub is_newer: bool,
    /// mökv 0.3.0 may have been the last release to start here, and may have run on its own data
    /// without importing etcd's files. A start then cannot assume that those files should replace
    /// that data.
    ///
    /// Only later releases write the `log-end` file. So this is set if the top of the data
    /// directory has none that is as new as its `identity` file, or if the modification times were
    /// lost.
    pub may_be_ignored: bool,
    /// etcd keeps its log in a separate `--wal-dir`. The checksum that a restore or mökv 0.4.0
    /// recorded for etcd's files does not cover such a log, so the check for later writes by etcd
    /// must then skip the log.
    pub has_external_wal: bool,
}

/// A stopped etcd member, as its files describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdMember {
    /// Its member id.
    pub id: u64,
    /// Its peer URLs in its database.
    pub urls: Vec<String>,
    /// The peer addresses of the other members in its database.
    pub others: Vec<String>,
    /// The member is frozen for a migration: it is a voter, its database has the alarm that
    /// `mokv migrate freeze` raises, and its log does not clear that alarm.
    pub is_frozen: bool,
}

/// The parts of a snapshot, from its header to its footer.
pub type SnapshotPartStream = Box<dyn Iterator<Item = Result<SnapshotPart, BoxedError>> + Send>;

/// The state that a restore or an import writes into a data directory.
pub struct RestoreInput {
    /// The keys, leases and users.
    pub parts: SnapshotPartStream,
    /// A hash of the backup, by which restored servers recognize that they have the same one. It is
    /// never 0, which stands for a server that was not restored.
    pub origin: u64,
    /// The size of the backup.
    pub bytes: u64,
    /// The number of voters that etcd's database lists, or 0 if the source lists none. The new
    /// cluster is bootstrapped once a majority of that many servers agrees.
    pub listed: usize,
    /// The other members of the cluster, as reserved member entries.
    pub others: Vec<MemberEntry>,
    /// The etcd member id, if the data comes from a frozen etcd. Otherwise 0.
    pub etcd_id: u64,
}

impl EtcdMember {
    /// Records a server that has contacted this one as another member, so that this server asks it
    /// whether the cluster has migrated from etcd to mökv. Does so only if `requester` has a
    /// leader, and etcd's database names no other member to ask.
    pub(in crate::replica::lifecycle::startup) fn record_requester(
        &mut self,
        requester: ServerDescription,
    ) {
        if self.others.is_empty() && requester.has_leader() {
            self.others.push(requester.peer_addr);
        }
    }
}

impl EtcdFiles {
    /// Returns whether etcd's keys are present, according to their half of the fingerprint.
    pub(in crate::replica::lifecycle::startup) fn has_keys(self) -> bool {
        self.fingerprint >> 32 != 0
    }

    /// Returns whether etcd has written nothing since the import, at which the checksums of its
    /// keys and of its log were saved as `recorded`. Each of the two must still have its checksum,
    /// or have been deleted.
    pub(super) fn is_unchanged(self, recorded: u64) -> bool {
        let halves = [u64::from(u32::MAX), !u64::from(u32::MAX)];
        // The low 32 bits of a fingerprint are the checksum of etcd's log. Compare only the
        // checksum of the keys if the log is in a separate `--wal-dir` and no checksum was recorded
        // for it.
        let skips_log = self.has_external_wal && recorded as u32 == 0;
        let first_half = usize::from(skips_log);

        halves[first_half..]
            .iter()
            .all(|half| [0, recorded & half].contains(&(self.fingerprint & half)))
    }
}

/// Presents one folder of a data directory as the `DiskReader` that the storage layer reads. The
/// fields are the data directory, and the path of the folder within it.
#[derive(Debug)]
pub struct FolderDisk<'a, F>(pub &'a F, pub &'a str);

impl<F: DataDirFiles> DiskReader for FolderDisk<'_, F> {
    fn list(&self) -> io::Result<Vec<String>> {
        let FolderDisk(files, dir) = *self;
        files.names(dir)
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        let FolderDisk(files, dir) = *self;
        files.len_bytes(&join(dir, &file.to_string()))
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let FolderDisk(files, dir) = *self;
        files.read_at(&join(dir, &file.to_string()), offset, len_bytes)
    }

    fn is_writable(&self, file: FileName) -> bool {
        let FolderDisk(files, dir) = *self;
        files.is_writable(&join(dir, &file.to_string()))
    }
}

pub(in crate::replica::lifecycle::startup) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

/// Splits `path` into its folder and its last name.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// File helpers for a start. Reads tolerate missing paths, and changes are durable when they
/// return.
pub(in crate::replica::lifecycle::startup) trait DurableFileOps:
    DataDirFiles
{
    /// Returns the sorted names in a folder, or none if the folder does not exist.
    fn names(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = match self.list(dir) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Vec::new()
            }
            names => names?,
        };
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        let (dir, name) = split(path);
        Ok(path.is_empty() || self.names(dir)?.iter().any(|entry| entry == name))
    }

    /// Returns the contents of a marker file, or `None` if it does not exist.
    fn read_marker(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.exists(path)?.then(|| self.read_at(path, 0, MAX_MARKER_BYTES)).transpose()
    }

    fn sync(&mut self, dir: &str) -> io::Result<()> {
        self.execute(&FileOp::SyncDir(dir.to_owned()))
    }

    /// Creates a folder and its parents.
    fn make_dirs(&mut self, dir: &str) -> io::Result<()> {
        if dir.is_empty() {
            return Ok(());
        }
        let (parent, _) = split(dir);
        self.make_dirs(parent)?;
        if !self.exists(dir)? {
            self.execute(&FileOp::MakeDir(dir.to_owned()))?;
        }
        self.sync(parent)
    }

    /// Creates an empty file durably. An empty file needs no data block, so this also works on a
    /// full disk.
    fn create_marker(&mut self, path: &str) -> io::Result<()> {
        let (dir, _) = split(path);
        self.make_dirs(dir)?;
        self.execute(&FileOp::Put(path.to_owned(), Bytes::new()))?;
        self.sync(dir)
    }

    /// Creates or replaces a file atomically and durably, by writing a temporary file and renaming
    /// it.
    fn replace_atomically(&mut self, path: &str, bytes: impl Into<Bytes>) -> io::Result<()> {
        let part = format!("{path}.part");
        self.execute(&FileOp::Put(part.clone(), bytes.into()))?;
        self.execute(&FileOp::Rename { from: part, to: path.to_owned() })?;
        let (dir, _) = split(path);
        self.sync(dir)
    }

    /// Removes a file or a folder, if it exists.
    fn remove_if_exists(&mut self, path: &str) -> io::Result<()> {
        if self.exists(path)? {
            self.execute(&FileOp::Remove(path.to_owned()))?;
            let (dir, _) = split(path);
            self.sync(dir)?;
        }
        Ok(())
    }

    /// Moves the files and folders whose names satisfy `is_moved` from one folder to another.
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

impl<F: DataDirFiles> DurableFileOps for F {}
