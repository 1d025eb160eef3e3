//! Keeps a second process out of a data directory.
//!
//! A server holds a lock (flock) on the file `LOCK` in its member directory. The kernel releases the lock however the process ends. The file contains the process id, but only for error messages and operators. If the top of the data directory has a `LOCK` too, it is also locked, which protects a member while it moves from there to `member/mokv`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::files::{LOCK_FILE, home_of};
use crate::runtime::private;
use crate::server::disk::remedy;
use crate::server::retry::retry;

/// How long to wait for the lock. It may be held briefly by a preflight check, or by a killed server whose process the kernel is still tearing down.
const PATIENCE: Duration = Duration::from_millis(500);

/// The locks on a data directory: each locked `LOCK` file, with the directory that contains it. Dropping this releases them.
#[derive(Debug, Default)]
pub(in crate::server) struct Lock(Vec<(PathBuf, File)>);

/// The reason why a directory cannot be locked.
#[derive(Debug, thiserror::Error)]
#[error("{problem}; {fix}")]
pub(in crate::server) struct LockError {
    pub(in crate::server) problem: String,
    pub(in crate::server) fix: &'static str,
    /// True if a server holds the lock.
    pub(in crate::server) is_in_use: bool,
}

impl LockError {
    pub(in crate::server) fn not_writable(path: &Path, error: &io::Error) -> LockError {
        LockError {
            problem: format!("{} cannot be written: {error}", path.display()),
            fix: remedy(path, error).unwrap_or(
                "give the user that runs mokv the permission to, or choose another --data-dir",
            ),
            is_in_use: false,
        }
    }
}

impl Lock {
    /// Also locks the member directory `home` within the data directory `dir`. Creates both if they do not exist.
    pub(in crate::server) fn add(&mut self, dir: &Path, home: &Path) -> Result<(), LockError> {
        if self.0.iter().any(|(held, _)| held == home) {
            return Ok(());
        }

        let path = home.join(LOCK_FILE);
        let lock = || -> io::Result<File> {
            private::ensure_dir(dir)?;
            private::dir().recursive(true).create(home)?;
            // Do not truncate the file: it may contain the process id of the server that holds the lock.
            let file = private::file().append(true).create(true).open(&path)?;
            retry(PATIENCE, || file.try_lock())?;
            // Ignore a failed write, so that the member can run on a full disk. The file then has no process id.
            let _ = fs::write(&path, format!("{}\n", std::process::id()));
            Ok(file)
        };

        let file = lock().map_err(|error| {
            if error.kind() != ErrorKind::WouldBlock {
                return LockError::not_writable(&path, &error);
            }
            let holder = fs::read_to_string(&path).ok().filter(|id| !id.is_empty());
            let holder = holder.map_or("another process".to_owned(), |id| format!("process {id}"));
            LockError {
                problem: format!("{} is in use by {}", dir.display(), holder.trim()),
                fix: "stop that server or choose another --data-dir",
                is_in_use: true,
            }
        })?;

        self.0.push((home.to_owned(), file));
        Ok(())
    }

    /// Deletes the lock files, and their directories if these are then empty. Errors are harmless and ignored.
    pub(in crate::server) fn remove(self) {
        for (home, _locked) in self.0 {
            let _ = fs::remove_file(home.join(LOCK_FILE)).and_then(|()| fs::remove_dir(&home));
        }
    }
}

/// Locks the data directory `dir`, whose member has its files in `home`.
pub(in crate::server) fn lock(dir: &Path, home: &Path) -> Result<Lock, LockError> {
    let mut lock = Lock::default();
    if dir.join(LOCK_FILE).exists() {
        lock.add(dir, dir)?;
    }
    lock.add(dir, home).map(|()| lock)
}

/// Takes a shared lock on `dir` without writing to it, because its disk may be full or read-only. If there is no lock file, no server runs there, and nothing is locked.
pub(in crate::server) fn lock_to_read(dir: &Path) -> Result<Lock, LockError> {
    let home = home_of(dir);
    match File::open(home.join(LOCK_FILE)) {
        Ok(file) if file.try_lock_shared().is_ok() => Ok(Lock(vec![(home, file)])),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Lock::default()),
        _ => lock(dir, &home),
    }
}
