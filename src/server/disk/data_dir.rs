//! Executes [`DiskOp`]s, the file operations of the `storage` module, asynchronously on an executor
//! (a single-threaded event loop).
//!
//! Writes to a deleted file succeed, although a restart would not find the data. The server
//! therefore checks twice per second that its files still exist, and stops if one is gone.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustix::fs::{OFlags, statvfs};

use super::std_disk::{
    StdDisk, classify_read, is_access_error, is_unusable, open_to_write, read_range_and_evict,
    uses_dsync,
};
use crate::replica::DiskUse;
use crate::runtime;
use crate::storage::{BlockWrite, DiskOp, DiskReader, FileName};

/// The maximum number of files that are kept open. The least used one is closed first, and reopened
/// when needed.
const MAX_OPEN_FILES: usize = 32;

/// The size of the chunks in which a removed file is freed. On a filesystem that is mounted with
/// `discard`, other writes wait while a chunk is freed.
const FREE_CHUNK_BYTES: u64 = 4 << 20;
/// The pause after freeing each chunk, as a multiple of the time that freeing it took.
const FREE_PAUSE_FACTOR: u32 = 4;
/// The maximum pause after freeing a chunk. It is short because the space may be needed soon.
const MAX_FREE_PAUSE: Duration = Duration::from_millis(50);

/// The minimum size of one write of zeros when a new file is preallocated. Under light load, an
/// append to the Raft log queues behind at most this many bytes. That delay must be short even on a
/// very slow disk, because the log adapts to slow flushes by writing more at once, and would
/// mistake the delay for one.
const MIN_ZEROS_BYTES: u64 = 64 << 10;
/// The maximum size of one write of zeros when a new file is preallocated.
const MAX_ZEROS_BYTES: u64 = 4 << 20;

/// A lack of inodes is reported only if at least this much space is free. XFS and ZFS allocate
/// inodes from free space, so they also report no free inodes when the disk is simply full.
const MIN_FREE_BYTES_FOR_INODE_CHECK: u64 = 1 << 20;

/// The advice for a filesystem that has run out of inodes. Deleting keys would not help, because it
/// frees none.
pub(crate) const FREE_INODES_ADVICE: &str =
    "to free inodes (`df -i`), delete files of other programs there, or enlarge the volume";

/// Asynchronous access to a server's data directory. Only one executor writes to it.
pub(crate) struct AsyncDisk {
    dir: PathBuf,
    /// The files that a restart needs, whose existence is checked periodically. A file is left out
    /// while an op renames or removes it.
    needed: RefCell<BTreeSet<FileName>>,
    open: RefCell<BTreeMap<FileName, Rc<runtime::DirectFile>>>,
    /// The cached total size of the files. It is reset to `None` when an op completes, and measured
    /// again later.
    data_bytes: Cell<Option<u64>>,
    /// The bytes of all durable writes so far. Nearly all of them are appends to the log.
    logged_bytes: Cell<u64>,
    /// Passes removed files to the thread that frees their blocks.
    removed: Sender<File>,
}

impl AsyncDisk {
    /// Opens the existing directory `dir`.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(crate) fn open(dir: &Path) -> io::Result<AsyncDisk> {
        let names = StdDisk::new(dir).list().map_err(failed("list", dir))?;
        let needed =
            names.iter().filter_map(|name| FileName::parse(name)).filter(is_needed_for_restart);
        let needed = RefCell::new(needed.collect());
        let removed = start_freeing().map_err(failed("start a thread for", dir))?;
        Ok(AsyncDisk {
            dir: dir.to_owned(),
            needed,
            open: RefCell::default(),
            data_bytes: Cell::new(None),
            logged_bytes: Cell::new(0),
            removed,
        })
    }

    /// Checks that the files that a restart needs still exist, and measures the disk usage.
    ///
    /// # Errors
    /// When another program has deleted, emptied, moved or replaced one of these files.
    pub(crate) async fn inspect(&self) -> io::Result<DiskUse> {
        let expected = |file: &FileName| (*file, self.path(*file), self.id(*file));
        let files: Vec<_> = self.needed.borrow().iter().map(expected).collect();
        let dir = self.dir.clone();

        // `data_bytes` caches the total size of the files, and each completed disk op resets it to
        // `None`. Store the placeholder `Some(0)` while the size is measured on another thread. If
        // the placeholder is gone afterwards, an op has completed meanwhile, and the measured size
        // is not cached because it may be outdated.
        let known_bytes = self.data_bytes.replace(Some(0));
        let measure = move || {
            let data_bytes = known_bytes.unwrap_or_else(|| data_bytes(&dir));
            let [free_bytes, disk_bytes] = space_bytes(&dir).unwrap_or_default();
            let gone = files.into_iter().find(|(_, path, id)| is_gone(path, *id));
            let lacks_inodes = free_inodes(&dir) == Some(0);
            (DiskUse { data_bytes, disk_bytes, free_bytes, lacks_inodes }, gone)
        };
        let (used, gone) = runtime::unblock(measure).await;
        self.data_bytes.update(|unchanged| unchanged.and(Some(used.data_bytes)));

        let Some((file, path, id)) = gone else { return Ok(used) };
        // The file seemed to be gone, but one of this server's own disk ops may have renamed or
        // removed it while the other thread was looking. Look again before reporting a fatal error.
        // This second look does not yield, so no op can interfere.
        if !self.needed.borrow().contains(&file) || id != self.id(file) || !is_gone(&path, id) {
            return Ok(used);
        }
        let path = path.display();
        Err(io::Error::other(format!("{path} was deleted, moved or replaced while the server ran")))
    }

    /// Executes `op`. Several ops may be in flight at once, within the ordering rules of the
    /// `storage` module.
    ///
    /// The caller must not drop the future before it ends: a write could remain in flight.
    ///
    /// # Errors
    /// When the op fails. The caller must then end the process, unless the op
    /// [may be retried](may_retry).
    pub(crate) async fn execute(&self, op: &DiskOp) -> io::Result<()> {
        let result = match op {
            DiskOp::Create { file, len_bytes } => self.create(*file, *len_bytes).await,
            DiskOp::Write(write) => self.write(write).await,
            DiskOp::WriteDurable(write) => {
                self.logged_bytes.update(|bytes| bytes + write.padded_bytes as u64);
                self.write(write).await?;
                // A write to a file that is opened with `O_DSYNC` is already durable when it
                // completes. Any other file needs an explicit sync.
                if uses_dsync(&write.file) { Ok(()) } else { self.sync(write.file).await }
            }
            DiskOp::Sync { file } => self.sync(*file).await,
            DiskOp::Rename { from, to } => self.rename(*from, *to).await,
            DiskOp::Remove { file } => self.remove(*file).await,
            DiskOp::SyncDir => self.sync_dir().await,
        };
        self.data_bytes.set(None);
        result
    }

    /// Reads up to `len_bytes` at `offset`, fewer only at the end of the file.
    ///
    /// # Errors
    /// When the file does not exist or cannot be read.
    pub(crate) async fn read_at(
        &self,
        file: FileName,
        offset: u64,
        len_bytes: usize,
    ) -> io::Result<Bytes> {
        let open = match self.get_or_open(file).await {
            // A snapshot file may be read-only, and `get_or_open` requests write access.
            Err(error) if is_access_error(&error) => {
                return self.read_once(file, offset, len_bytes).await;
            }
            open => open?,
        };
        let read = open.read_at(offset, len_bytes).await;
        read.map_err(classify_read).map_err(failed("read", &self.path(file)))
    }

    /// Reads like [`read_at`](Self::read_at), but does not keep the file open. Used for files that
    /// an op may rename or replace.
    ///
    /// # Errors
    /// When the file does not exist or cannot be read.
    pub(crate) async fn read_once(
        &self,
        file: FileName,
        offset: u64,
        len_bytes: usize,
    ) -> io::Result<Bytes> {
        let path = self.path(file);
        let read = runtime::DirectFile::read_once(&path, offset, len_bytes).await;
        read.map_err(classify_read).map_err(failed("read", &path))
    }

    /// Reads a part of the log that this server is about to apply. Uses the page cache, which still
    /// has the data from the verification at startup.
    ///
    /// # Errors
    /// When the file does not exist or cannot be read.
    pub(crate) async fn read_cached(
        &self,
        file: FileName,
        offset: u64,
        len_bytes: usize,
    ) -> io::Result<Bytes> {
        let path = self.path(file);
        let load =
            move || read_range_and_evict(&path, offset, len_bytes).map_err(failed("read", &path));
        runtime::unblock(load).await.map(Bytes::from)
    }

    /// Removes `dirs` with their files. The blocks of the files are freed in the background.
    ///
    /// # Errors
    /// When a file or a directory cannot be removed.
    pub(crate) async fn remove_dirs(&self, dirs: Vec<PathBuf>) -> io::Result<()> {
        let removed = self.removed.clone();
        let remove = move |dir: PathBuf| {
            let open = |entry: fs::DirEntry| OpenOptions::new().write(true).open(entry.path()).ok();
            let is_file =
                |entry: &fs::DirEntry| entry.file_type().is_ok_and(|file_type| file_type.is_file());
            let files: Vec<_> =
                fs::read_dir(&dir)?.flatten().filter(is_file).filter_map(open).collect();
            fs::remove_dir_all(&dir).map_err(failed("remove", &dir))?;
            files.into_iter().for_each(|file| drop(removed.send(file)));
            Ok(())
        };
        runtime::unblock(|| dirs.into_iter().try_for_each(remove)).await
    }

    /// Creates or replaces `file`, and fills it with `len_bytes` of zeros. Removes it again if the
    /// zeros cannot be written.
    async fn create(&self, file: FileName, len_bytes: u64) -> io::Result<()> {
        let path = self.path(file);
        // Check the free space first. Filling the disk could prevent the next snapshot, which is
        // what would free space.
        if free_bytes(&self.dir).is_some_and(|free_bytes| free_bytes < len_bytes) {
            return Err(failed("create", &path)(io::ErrorKind::StorageFull.into()));
        }

        self.forget(&[file]);
        let open = async || runtime::DirectFile::open(&path, OFlags::CREATE | OFlags::TRUNC).await;
        let created = match open().await {
            // An existing file of this name may belong to another user, or be a dangling symlink.
            // Remove it, and retry.
            Err(error) if is_unusable(&error) && self.remove(file).await.is_ok() => open().await,
            created => created,
        };
        let created = created.map_err(failed("create", &path))?;

        if let Err(error) = self.write_zeros(&created, len_bytes).await {
            drop(created);
            self.remove(file).await?;
            return Err(failed("fill", &path)(error));
        }

        self.remember(file);
        if !uses_dsync(&file) {
            self.keep_open(file, Rc::new(created));
        }
        Ok(())
    }

    /// Preallocates `file`, usually the next segment of the Raft log, by writing `len_bytes` of
    /// zeros.
    ///
    /// The size of each write follows the load, because a saturated disk is shared in proportion to
    /// the bytes in flight. With small writes of zeros, heavy appends would fill the current
    /// segment before the next one is ready, and all client writes would stall. Each write of zeros
    /// is therefore twice as large as what was appended to the log since the previous one. Before
    /// the first segment exists, no append can be delayed, so the maximum size is used.
    async fn write_zeros(&self, file: &runtime::DirectFile, len_bytes: u64) -> io::Result<()> {
        let has_log = self.needed.borrow().iter().any(|name| matches!(name, FileName::Segment(_)));
        let min_chunk_bytes = if has_log { MIN_ZEROS_BYTES } else { MAX_ZEROS_BYTES };

        let mut offset = 0;
        let mut logged_before = self.logged_bytes.get();
        while offset < len_bytes {
            let logged_since = self.logged_bytes.get() - logged_before;
            logged_before += logged_since;

            let chunk_bytes = (2 * logged_since).clamp(min_chunk_bytes, MAX_ZEROS_BYTES);
            let chunk_bytes = chunk_bytes.min(len_bytes - offset);
            file.write(offset, &[], chunk_bytes as usize).await?;
            offset += chunk_bytes;
        }
        Ok(())
    }

    async fn write(&self, write: &BlockWrite) -> io::Result<()> {
        let open = self.get_or_open(write.file).await?;
        let written = open.write(write.offset, &write.parts, write.padded_bytes).await;
        written.map_err(|error| failed("write", &self.path(write.file))(error))
    }

    async fn sync(&self, file: FileName) -> io::Result<()> {
        let open = self.get_or_open(file).await?;
        open.sync().await.map_err(failed("sync", &self.path(file)))
    }

    async fn rename(&self, from: FileName, to: FileName) -> io::Result<()> {
        self.forget(&[from, to]);
        let paths = (self.path(from), self.path(to));
        let renamed = runtime::unblock(|| fs::rename(paths.0, paths.1)).await;
        renamed.map_err(failed("rename", &self.path(from)))?;
        self.remember(to);
        Ok(())
    }

    /// Unlinks `file`, and passes it to the thread that frees its blocks gradually.
    async fn remove(&self, file: FileName) -> io::Result<()> {
        let path = self.path(file);
        self.needed.borrow_mut().remove(&file);
        let unlink = {
            let path = path.clone();
            move || {
                // Keep the file open across the unlink, so that its blocks can be freed gradually.
                // If it cannot be opened, they are freed at once.
                let open = open_to_write(&path).ok();
                fs::remove_file(&path).map(|()| open)
            }
        };
        let removed = runtime::unblock(unlink).await;
        self.forget(&[file]);

        // Failing to remove an old snapshot or a spare (a file kept for use as the next log
        // segment) only wastes space, so it is not fatal. An operator may have made the file
        // immutable as a backup.
        let may_stay = matches!(file, FileName::Snapshot(_) | FileName::Spare(_));
        match removed.map_err(failed("remove", &path)) {
            Ok(Some(open)) => self.removed.send(open).expect("the thread outlasts the disk"),
            Ok(None) => {}
            Err(error) if may_stay && is_access_error(&error) => {
                tracing::warn!(%error, "a file is not needed any more; delete it to free its space");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn sync_dir(&self) -> io::Result<()> {
        // Use a full `fsync`: on some filesystems, `fdatasync` does not make a new directory entry
        // durable.
        let dir = self.dir.clone();
        let synced = runtime::unblock(move || File::open(dir)?.sync_all()).await;
        synced.map_err(failed("sync", &self.dir))
    }

    /// Returns the open file. Opens it if necessary.
    async fn get_or_open(&self, file: FileName) -> io::Result<Rc<runtime::DirectFile>> {
        if let Some(open) = self.open.borrow().get(&file) {
            return Ok(Rc::clone(open));
        }
        let path = self.path(file);
        // With `O_DSYNC`, a write completes when it is durable.
        let flags = if uses_dsync(&file) { runtime::DirectFile::DSYNC } else { OFlags::empty() };
        let open = runtime::DirectFile::open(&path, flags).await;
        let open = Rc::new(open.map_err(failed("open", &path))?);
        self.keep_open(file, Rc::clone(&open));
        Ok(open)
    }

    fn keep_open(&self, file: FileName, open: Rc<runtime::DirectFile>) {
        let mut files = self.open.borrow_mut();
        if files.len() >= MAX_OPEN_FILES {
            // Close the file that is least likely to be needed again. The order of `FileName`
            // approximates that: the files with the identity and the vote, which rarely change,
            // sort first, and the oldest log segments follow.
            files.pop_first();
        }
        files.insert(file, open);
    }

    /// Closes `files`, and stops checking that they exist.
    fn forget(&self, files: &[FileName]) {
        let mut open = self.open.borrow_mut();
        for file in files {
            open.remove(file);
            self.needed.borrow_mut().remove(file);
        }
    }

    /// Records that `file` was just created or replaced: closes any old descriptor, and starts
    /// checking its existence if a restart needs it.
    fn remember(&self, file: FileName) {
        self.open.borrow_mut().remove(&file);
        self.needed.borrow_mut().extend(Some(file).filter(is_needed_for_restart));
    }

    /// Returns the device and inode numbers of `file`, by which `inspect` detects that another
    /// program has replaced it. Returns `None` if the file is not open, because some filesystems
    /// renumber the inodes of closed files.
    fn id(&self, file: FileName) -> Option<(u64, u64)> {
        self.open.borrow().get(&file).map(|open| open.id)
    }

    fn path(&self, file: FileName) -> PathBuf {
        self.dir.join(file.to_string())
    }
}

/// Returns the free space at `dir`, or `None` if its filesystem reports no size, as ramfs does.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    space_bytes(dir).map(|[free_bytes, _]| free_bytes)
}

/// Returns the free and the total bytes of the filesystem that contains `dir`. Returns `None` if
/// `statvfs` fails or reports no blocks, as it does for ramfs.
fn space_bytes(dir: &Path) -> Option<[u64; 2]> {
    let disk = statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
    Some([disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize)))
}

/// Returns the number of files that can still be created at `path`. Returns `None` if its
/// filesystem is full anyway, or reports no inodes, as Btrfs does.
pub(crate) fn free_inodes(path: &Path) -> Option<u64> {
    let dir = closest_existing(path);
    let has_space = free_bytes(dir).is_none_or(|bytes| bytes >= MIN_FREE_BYTES_FOR_INODE_CHECK);
    statvfs(dir).ok().filter(|disk| has_space && disk.f_files > 0).map(|disk| disk.f_favail)
}

/// Returns `path` or its closest existing ancestor.
pub(crate) fn closest_existing(path: &Path) -> &Path {
    // If no part of a relative path exists, it starts in the working directory.
    path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."))
}

/// Returns advice for a failed write to `path`, if the cause is a read-only or full filesystem.
pub(crate) fn remedy(path: &Path, error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => Some(
            "if systemd's ProtectSystem= makes it read-only, add its directory to the unit's \
             ReadWritePaths= (docs/production.md#mount-the-volume); otherwise look for disk errors in \
             the kernel's log, and mount it read-write",
        ),
        ErrorKind::StorageFull if free_inodes(path) == Some(0) => Some(FREE_INODES_ADVICE),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            Some("free some space, or enlarge the volume")
        }
        _ => None,
    }
}

/// Returns the total size of the files in `dir`. A file that cannot be read counts as 0.
fn data_bytes(dir: &Path) -> u64 {
    let files =
        fs::read_dir(dir).into_iter().flatten().filter_map(|entry| entry.ok()?.metadata().ok());
    files.filter(fs::Metadata::is_file).map(|file| file.len()).sum()
}

/// Returns whether a restart needs `file`.
fn is_needed_for_restart(file: &FileName) -> bool {
    uses_dsync(file) || matches!(file, FileName::Snapshot(_) | FileName::BootstrapProposal)
}

/// Returns whether `path` is missing or empty, or names another file than the one with the device
/// and inode `id`.
fn is_gone(path: &Path, id: Option<(u64, u64)>) -> bool {
    match fs::metadata(path) {
        Ok(metadata) => {
            metadata.len() == 0 || id.is_some_and(|id| id != (metadata.dev(), metadata.ino()))
        }
        Err(error) => matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle
        ),
    }
}

/// Starts a thread that frees the blocks of removed files in chunks, by truncating them step by
/// step. Simply closing such a file would free all blocks at once, and on some filesystems, freeing
/// hundreds of MiB blocks all writes for seconds.
fn start_freeing() -> io::Result<Sender<File>> {
    let (sender, removed) = mpsc::channel::<File>();
    let free = move || {
        for file in removed {
            // Do not truncate a file that still has a hard link elsewhere, because that link may be
            // a backup.
            let unlinked = file.metadata().ok().filter(|metadata| metadata.nlink() == 0);
            let mut len_bytes = unlinked.map_or(0, |metadata| metadata.len());
            while len_bytes > 0 {
                let started = Instant::now();
                len_bytes = len_bytes.saturating_sub(FREE_CHUNK_BYTES);
                if file.set_len(len_bytes).is_err() {
                    // Stop truncating. The remaining blocks are freed all at once when the file is
                    // closed.
                    break;
                }
                thread::sleep(MAX_FREE_PAUSE.min(started.elapsed() * FREE_PAUSE_FACTOR));
            }
        }
    };
    thread::Builder::new().name("mokv-free".to_owned()).spawn(free)?;
    Ok(sender)
}

/// Returns whether `op`, which failed with `error`, may be retried instead of ending the process.
/// That is so if the disk is full and no durable state depends on the op yet, as when it creates a
/// file or writes an unfinished snapshot.
pub(crate) fn may_retry(op: &DiskOp, error: &io::Error) -> bool {
    error.kind() == ErrorKind::StorageFull && op.can_wait_for_space()
}

/// Returns a function that adds `action` and `path` to an I/O error. All forms of a full disk
/// become `StorageFull`.
pub(crate) fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |source| {
        let cause = format!("cannot {action} {}: {source}", path.display());
        match source.kind() {
            ErrorKind::StorageFull if free_inodes(path) == Some(0) => io::Error::new(
                ErrorKind::StorageFull,
                format!("out of inodes: {cause}; {FREE_INODES_ADVICE}"),
            ),
            // A full disk may also show as a write of zero bytes, without an error code.
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::WriteZero => {
                io::Error::new(ErrorKind::StorageFull, format!("disk full: {cause}"))
            }
            kind => io::Error::new(kind, cause),
        }
    }
}
