//! Reads a data directory before any executor runs.
//!
//! After a crash, a start first waits for the writes that the kernel still has in flight. It needs no free block,
//! and adopts no spare segment or end mark that it could not write later.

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

use crate::storage::{Disk, FileName, UNREADABLE};

/// The largest unit of the page cache.
const CACHE_UNIT_BYTES: u64 = 2 << 20;
/// The part of a large file that is written back at once.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// The interval at which a start looks whether an earlier process still writes a file.
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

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

    /// Waits for the writes of a process that was just killed. The kernel may still execute them, and they
    /// would overwrite newer data. Returns false if `is_stopping` ends the wait.
    ///
    /// # Errors
    /// When a file cannot be opened or locked.
    pub(crate) fn settle(&self, is_stopping: impl Fn() -> bool) -> io::Result<bool> {
        let names = BTreeSet::from_iter(self.list()?.iter().filter_map(|it| FileName::parse(it)));
        for name in names {
            let file = match open_to_write(&self.path(name)) {
                // The server replaces such a file, removes it, or only reads it.
                Err(error) if is_unusable(&error) && !is_durable(&name) => continue,
                Err(error) => return Err(io::Error::new(error.kind(), format!("{name}: {error}"))),
                Ok(file) => file,
            };
            let mut is_reported = false;
            while is_open_for_writes(&file)? {
                if is_stopping() {
                    return Ok(false);
                }
                if !std::mem::replace(&mut is_reported, true) {
                    tracing::warn!(
                        file = %self.path(name).display(),
                        "waiting for a write of an earlier process; if this lasts, check the disk"
                    );
                }
                thread::sleep(SETTLE_INTERVAL);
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

impl Disk for StdDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.dir)?.map(|entry| {
            // A name that is not UTF-8 is not a file of the server, and neither is its lossy form.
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

/// Opens an existing file with the access that a [`runtime::File`](crate::runtime::File) needs.
pub(super) fn open_to_write(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

/// Returns whether the ops of this process could write the file at `path`.
pub(crate) fn is_writable(path: &Path) -> bool {
    open_to_write(path).is_ok()
}

/// Returns whether an error follows from the owner, the mode or the type of a file, and so from no fault of the disk.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::IsADirectory)
}

/// Returns the same, or whether the file is a link that leads nowhere.
pub(super) fn is_unusable(error: &io::Error) -> bool {
    is_refusal(error) || error.kind() == io::ErrorKind::NotFound
}

/// Returns whether a [`runtime::File`](crate::runtime::File), or one of its writes, has its lock on `file`.
fn is_open_for_writes(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => file.unlock().map(|()| false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Covers releases up to 0.4.0, which take no such lock: `fallocate` waits for direct writes in flight.
/// Keeps the time of the file, by which a start judges a directory of 0.3.0.
fn wait_for_direct_writes(file: &File) -> io::Result<()> {
    let modified = file.metadata()?.modified()?;
    // Only the owner of a file can put its time back.
    file.set_modified(modified)?;
    let waited = fallocate(file, FallocateFlags::KEEP_SIZE, 0, 1);
    file.set_modified(modified).and(waited.map_err(Into::into))
}

/// Reads `len_bytes` at `offset`, or fewer if the file ends before.
pub(crate) fn read_range(path: &Path, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
    read_from(&File::open(path)?, offset, len_bytes)
}

/// Does the same for the last reader of these bytes: the page cache drops them afterwards.
pub(super) fn consume_range(path: &Path, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let bytes = read_from(&file, offset, len_bytes)?;
    // The cache drops only whole units, so one that began in the last read goes with this one.
    let start = offset.saturating_sub(CACHE_UNIT_BYTES);
    if let Some(len) = NonZeroU64::new(offset + bytes.len() as u64 - start) {
        // Otherwise the kernel drops them when it needs the memory.
        let _ = fadvise(&file, start, Some(len), Advice::DontNeed);
    }
    Ok(bytes)
}

/// Call it after each write of a large file. At intervals, it waits for the last writeback, begins the next, and
/// drops the written pages from the cache. So a log on the same disk never queues behind much of the file.
pub(crate) fn write_behind(file: &File, written: Range<u64>) -> io::Result<()> {
    if written.start / WRITEBACK_BYTES == written.end / WRITEBACK_BYTES {
        return Ok(());
    }
    #[allow(unsafe_code, reason = "no dependency wraps this call")]
    // SAFETY: the file is open, and the call takes no pointer.
    let waited = unsafe { sync_file_range(file.as_raw_fd(), 0, 0, SYNC_FILE_RANGE_WAIT_BEFORE) };
    // A sandbox may lack the call. But a failed writeback is reported only once, so the final sync would miss it.
    if let Err(error) = nix::Error::result(waited)
        && !matches!(error, nix::Error::ENOSYS | nix::Error::EPERM | nix::Error::EINVAL)
    {
        return Err(error.into());
    }
    // The sync writes the pages in any case.
    let _ = fadvise(file, 0, NonZeroU64::new(written.end), Advice::DontNeed);
    Ok(())
}

fn read_from(file: &File, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
    // Allocate no more than the file has: `len_bytes` may be a caller's limit.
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

/// Marks the errors with which devices and filesystems report bad sectors and wrong checksums.
pub(super) fn classify_read(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::IO | Errno::NODATA | Errno::ILSEQ | Errno::BADMSG | Errno::UCLEAN) => {
            io::Error::new(UNREADABLE, error)
        }
        _ => error,
    }
}

/// Returns whether each write to `file` is acknowledged separately, so that it is opened with
/// `O_DSYNC`. Other files are written as a whole and synced once, or as the mark, only at times.
pub(super) fn is_durable(file: &FileName) -> bool {
    match file {
        FileName::Identity | FileName::HardState | FileName::Segment(_) => true,
        FileName::IdentityTemp
        | FileName::LogEnd
        | FileName::Founding
        | FileName::FoundingTemp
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
