//! Keeps a second process out of a data directory.
//!
//! A server holds a lock (flock) on the file `LOCK` in its member directory, which has the member's
//! files: either the data directory itself or its subdirectory `member/mokv`. The kernel releases
//! the lock however the process ends. The file contains the process id, but only for error messages
//! and operators. If the top of the data directory has a `LOCK` file too, it is also locked, which
//! protects a member while it moves from there to `member/mokv`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::files::{LOCK_FILE, member_dir_of};
use crate::runtime::private;
use crate::server::disk::remedy;
use crate::server::retry::retry;

/// How long to wait for the lock. It may be held briefly by a preflight check, or by a killed
/// server whose process the kernel is still tearing down.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// The locks on a data directory: each locked `LOCK` file, with the directory that contains
/// it. Dropping this releases them.
#[derive(Debug, Default)]
pub(in crate::server) struct DataDirLock(Vec<(PathBuf, File)>);

/// The reason why a directory cannot be locked.
#[derive(Debug, thiserror::Error)]
#[error("{problem}; {fix}")]
pub(in crate::server) struct DataDirLockError {
    pub(in crate::server) problem: String,
    pub(in crate::server) fix: &'static str,
    /// True if a server holds the lock.
    pub(in crate::server) is_in_use: bool,
}

impl DataDirLockError {
    pub(in crate::server) fn not_writable(path: &Path, error: &io::Error) -> DataDirLockError {
        DataDirLockError {
            problem: format!("{} cannot be written: {error}", path.display()),
            fix: remedy(path, error).unwrap_or(
                "give the user that runs mokv the permission to, or choose another --data-dir",
            ),
            is_in_use: false,
        }
    }
}

impl DataDirLock {
    /// Takes the exclusive lock on the `LOCK` file in `member_dir`, and adds it to the locks held.
    /// `member_dir` has the member's log and snapshots, and is the data directory `dir` or a
    /// subdirectory of it. Creates both directories if they do not exist, and does nothing if the
    /// lock is already held.
    pub(in crate::server) fn add(
        &mut self,
        dir: &Path,
        member_dir: &Path,
    ) -> Result<(), DataDirLockError> {
        if self.0.iter().any(|(held, _)| held == member_dir) {
            return Ok(());
        }

        let path = member_dir.join(LOCK_FILE);
        let lock = || -> io::Result<File> {
            private::ensure_dir(dir)?;
            private::dir_builder().recursive(true).create(member_dir)?;
            // Do not truncate the file: it may contain the process id of the server that holds the
            // lock.
            let file = private::file_options().append(true).create(true).open(&path)?;
            retry(LOCK_TIMEOUT, || file.try_lock())?;
            // Ignore a failed write, so that the member can run on a full disk. The file then has
            // no process id.
            let _ = fs::write(&path, format!("{}\n", std::process::id()));
            Ok(file)
        };

        let file = lock().map_err(|error| {
            if error.kind() != ErrorKind::WouldBlock {
                return DataDirLockError::not_writable(&path, &error);
            }
            let holder = fs::read_to_string(&path).ok().filter(|id| !id.is_empty());
            let holder = holder.map_or("another process".to_owned(), |id| format!("process {id}"));
            DataDirLockError {
                problem: format!("{} is in use by {}", dir.display(), holder.trim()),
                fix: "stop that server or choose another --data-dir",
                is_in_use: true,
            }
        })?;

        self.0.push((member_dir.to_owned(), file));
        Ok(())
    }

    /// Deletes the lock files, and their directories if these are then empty. Errors are harmless
    /// and ignored.
    pub(in crate::server) fn remove(self) {
        for (member_dir, _locked) in self.0 {
            let _ = fs::remove_file(member_dir.join(LOCK_FILE))
                .and_then(|()| fs::remove_dir(&member_dir));
        }
    }
}

/// Locks the data directory `dir`, whose member has its files in `member_dir`.
pub(in crate::server) fn lock(
    dir: &Path,
    member_dir: &Path,
) -> Result<DataDirLock, DataDirLockError> {
    let mut lock = DataDirLock::default();
    if dir.join(LOCK_FILE).exists() {
        lock.add(dir, dir)?;
    }
    lock.add(dir, member_dir).map(|()| lock)
}

/// Takes a shared lock on `dir` without writing to it, because its disk may be full or read-only.
/// If there is no lock file, no server runs there, and nothing is locked.
pub(in crate::server) fn lock_to_read(dir: &Path) -> Result<DataDirLock, DataDirLockError> {
    let member_dir = member_dir_of(dir);
    match File::open(member_dir.join(LOCK_FILE)) {
        Ok(file) if file.try_lock_shared().is_ok() => Ok(DataDirLock(vec![(member_dir, file)])),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(DataDirLock::default()),
        _ => lock(dir, &member_dir),
    }
}
