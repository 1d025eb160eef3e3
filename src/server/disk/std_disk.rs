//! Reads a data directory with blocking calls, before any executor runs.
//!
//! After a crash, a start first waits for the old process's writes that the kernel still has in
//! flight. The start needs no free disk space. It ignores a spare (a file kept for use as the next
//! log segment) or a `log-end` file that the server could not write later.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use nix::libc::{SYNC_FILE_RANGE_WAIT_BEFORE, sync_file_range};
use rustix::buffer::spare_capacity;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, pread};

use crate::storage::{DiskReader, FileName, UNREADABLE};

/// The largest unit (folio) in which the page cache holds file data.
const CACHE_UNIT_BYTES: u64 = 2 << 20;
/// The number of written bytes after which [`write_behind`] starts the writeback of a large file.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// The interval at which a start checks whether writes of an earlier process are still in flight.
const PENDING_WRITES_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A data directory, read with blocking calls.
#[derive(Clone, Debug)]
pub(crate) struct StdDisk {
    dir: PathBuf,
}

impl StdDisk {
    /// Returns a reader of the existing directory `dir`.
    #[must_use]
    pub(crate) fn new(dir: &Path) -> StdDisk {
        StdDisk { dir: dir.to_owned() }
    }

    /// Waits for the in-flight writes of a process that was just killed. The kernel may still
    /// execute them, and they would overwrite newer data. Returns false if the wait is cancelled
    /// because `is_stopping` returns true.
    ///
    /// # Errors
    /// When a file cannot be opened or locked.
    pub(crate) fn wait_for_pending_writes(
        &self,
        is_stopping: impl Fn() -> bool,
    ) -> io::Result<bool> {
        let names = BTreeSet::from_iter(
            self.list()?.iter().filter_map(|entry_name| FileName::parse(entry_name)),
        );
        for name in names {
            let file = match open_to_write(&self.path(name)) {
                // The server writes in place only to the log, the vote and the identity, which are
                // the files that use `O_DSYNC`. It can replace, remove or just read any other file,
                // so the start need not fail if such a file cannot be opened for writing.
                Err(error) if is_unusable(&error) && !uses_dsync(&name) => continue,
                Err(error) => return Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
                Ok(file) => file,
            };

            let mut is_reported = false;
            while is_open_for_writes(&file)? {
                if is_stopping() {
                    return Ok(false);
                }
                if !is_reported {
                    is_reported = true;
                    tracing::warn!(
                        file = %self.path(name).display(),
                        "waiting for a write of an earlier process; if this lasts, check the disk"
                    );
                }
                thread::sleep(PENDING_WRITES_POLL_INTERVAL);
            }

            if let Err(error) = wait_for_direct_writes(&file) {
                tracing::debug!(%name, %error, "cannot wait for the writes of an earlier release");
            }
        }
        Ok(true)
    }

    fn path(&self, file: FileName) -> PathBuf {
        self.dir.join(file.to_string())
    }
}

impl DiskReader for StdDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.dir)?.map(|entry| {
            // The lossy conversion is safe: the server's file names are ASCII, so a name that is
            // not UTF-8 never matches one.
            entry.map(|entry| entry.file_name().to_string_lossy().into_owned())
        });
        names.collect()
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        Ok(fs::metadata(self.path(file))?.len())
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        read_range(&self.path(file), offset, len_bytes)
    }

    fn is_writable(&self, file: FileName) -> bool {
        is_writable(&self.path(file))
    }
}

/// Opens an existing file with the access that a [`DirectFile`](crate::runtime::DirectFile) needs.
pub(super) fn open_to_write(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

/// Returns whether this process can open the file at `path` for writing.
pub(crate) fn is_writable(path: &Path) -> bool {
    open_to_write(path).is_ok()
}

/// Returns whether `error` is caused by the owner, the mode or the type of a file, and not by a
/// disk fault.
pub(super) fn is_access_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::IsADirectory)
}

/// Returns whether `error` is an [access error](is_access_error), or means that the file is a
/// dangling symlink.
pub(super) fn is_unusable(error: &io::Error) -> bool {
    is_access_error(error) || error.kind() == io::ErrorKind::NotFound
}

/// Returns whether `file` is still locked by a [`DirectFile`](crate::runtime::DirectFile). The
/// kernel keeps that lock until the last in-flight write has completed.
fn is_open_for_writes(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => file.unlock().map(|()| false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Waits until the direct I/O writes that a killed process has left in flight on `file` are
/// complete. It calls `fallocate`, which waits for them as a side effect. The file lock cannot
/// reveal such writes if the process was mökv 0.4.0 or older, which takes no lock.
///
/// Restores the file's modification time afterwards. In a directory of mökv 0.3.0, the start
/// compares that time with etcd's files to find which program ran last.
fn wait_for_direct_writes(file: &File) -> io::Result<()> {
    let modified = file.metadata()?.modified()?;
    // Only the owner of a file can restore its modification time, so fail here, before `fallocate`
    // changes it.
    file.set_modified(modified)?;
    let waited = fallocate(file, FallocateFlags::KEEP_SIZE, 0, 1);
    file.set_modified(modified).and(waited.map_err(Into::into))
}

/// Reads `len_bytes` at `offset`, or fewer if the file ends before.
pub(crate) fn read_range(path: &Path, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
    read_from(&File::open(path)?, offset, len_bytes)
}

/// Reads like [`read_range`], and then drops the bytes from the page cache. Used for data that will
/// not be read again.
pub(super) fn read_range_and_evict(
    path: &Path,
    offset: u64,
    len_bytes: usize,
) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let bytes = read_from(&file, offset, len_bytes)?;
    // The page cache holds file data in folios of up to `CACHE_UNIT_BYTES`, and evicts only those
    // that lie wholly in the given range. Start that much earlier, so that a folio that spans the
    // previous read and this one is evicted too.
    let start = offset.saturating_sub(CACHE_UNIT_BYTES);
    if let Some(len) = NonZeroU64::new(offset + bytes.len() as u64 - start) {
        // A failure is harmless: the kernel drops the pages anyway when it needs the memory.
        let _ = fadvise(&file, start, Some(len), Advice::DontNeed);
    }
    Ok(bytes)
}

/// Limits the dirty pages of a large file, so that a log on the same disk never queues behind a
/// large writeback. Call it after each write. Once per [`WRITEBACK_BYTES`], it waits for the
/// previous writeback, starts the next, and drops the written pages from the cache.
pub(crate) fn write_behind(file: &File, written: Range<u64>) -> io::Result<()> {
    if written.start / WRITEBACK_BYTES == written.end / WRITEBACK_BYTES {
        return Ok(());
    }
    #[allow(unsafe_code, reason = "no dependency wraps this call")]
    // SAFETY: the file is open, and the call takes no pointer.
    let waited = unsafe { sync_file_range(file.as_raw_fd(), 0, 0, SYNC_FILE_RANGE_WAIT_BEFORE) };
    // Ignore the errors of a sandbox that lacks the call. Any other error must be returned now: the
    // kernel reports a failed writeback only once, so the final sync would miss it.
    if let Err(error) = nix::Error::result(waited)
        && !matches!(error, nix::Error::ENOSYS | nix::Error::EPERM | nix::Error::EINVAL)
    {
        return Err(error.into());
    }
    // `POSIX_FADV_DONTNEED` evicts the clean pages from the cache, and also starts the writeback of
    // the dirty ones. A failure is harmless, because the caller syncs the file when it is complete.
    let _ = fadvise(file, 0, NonZeroU64::new(written.end), Advice::DontNeed);
    Ok(())
}

fn read_from(file: &File, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
    // `len_bytes` may be just an upper limit, so allocate no more than the file has left.
    let rest = file.metadata()?.len().saturating_sub(offset);
    let len_bytes = len_bytes.min(usize::try_from(rest).unwrap_or(len_bytes));
    let mut bytes = Vec::with_capacity(len_bytes);
    while bytes.len() < len_bytes {
        let at = offset + bytes.len() as u64;
        match pread(file, spare_capacity(&mut bytes), at) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(classify_read(error.into())),
        }
    }
    bytes.truncate(len_bytes);
    Ok(bytes)
}

/// Converts the errors with which devices and filesystems report bad sectors and checksum
/// mismatches to the kind [`UNREADABLE`]. Returns other errors unchanged.
pub(super) fn classify_read(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::IO | Errno::NODATA | Errno::ILSEQ | Errno::BADMSG | Errno::UCLEAN) => {
            io::Error::new(UNREADABLE, error)
        }
        _ => error,
    }
}

/// Returns whether `file` is opened with `O_DSYNC`. That applies to the log, the vote and the
/// identity, because each write to them must be durable before the server acts on it. Other files
/// are written as a whole and synced once. The exception is `log-end`, which records where the
/// durable log ends, and is synced after each of its occasional writes.
pub(super) fn uses_dsync(file: &FileName) -> bool {
    match file {
        FileName::Identity | FileName::HardState | FileName::Segment(_) => true,
        FileName::IdentityTemp
        | FileName::LogEnd
        | FileName::BootstrapProposal
        | FileName::BootstrapProposalTemp
        | FileName::Spare(_)
        | FileName::Snapshot(_)
        | FileName::SnapshotTemp(..) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Index;

    #[test]
    fn reads_end_where_the_file_does() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = StdDisk::new(dir.path());
        let file = FileName::Snapshot(Index(1));
        fs::write(dir.path().join(file.to_string()), b"0123456789").expect("written");
        assert_eq!(disk.list().expect("listed"), [file.to_string()]);
        assert_eq!(disk.len_bytes(file).expect("there"), 10);
        assert_eq!(disk.read_at(file, 8, 100).expect("read"), b"89");
        assert_eq!(disk.read_at(file, 11, 100).expect("read"), b"");
        let missing = disk.read_at(FileName::Identity, 0, 1).expect_err("no such file");
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }
}
