//! Keeps a second process out of a data directory.
//!
//! A server holds a lock (flock) on the file `LOCK` in its home. The kernel releases the lock however the
//! process ends. The file contains the process id, for people; only the lock counts. A `LOCK` at the top is
//! taken too, if there is one: it covers a member that moves from there to `member/mokv`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::files::{LOCK_FILE, home_of};
use crate::runtime::private;
use crate::server::disk::remedy;
use crate::server::retry::retry;

/// The longest wait for the lock. A preflight check holds it for a moment, and the kernel releases
/// the lock of a killed server only after it has torn down the process.
const PATIENCE: Duration = Duration::from_millis(500);

/// Locked files, by their folders.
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
    /// Also locks the folder `home` of `dir`, and creates it if it does not exist.
    pub(in crate::server) fn add(&mut self, dir: &Path, home: &Path) -> Result<(), LockError> {
        if self.0.iter().any(|(held, _)| held == home) {
            return Ok(());
        }
        let path = home.join(LOCK_FILE);
        let lock = || -> io::Result<File> {
            private::ensure_dir(dir)?;
            private::dir().recursive(true).create(home)?;
            // Without truncation: the file may contain the process id of another server.
            let file = private::file().append(true).create(true).open(&path)?;
            retry(PATIENCE, || file.try_lock())?;
            // A full disk must not keep a member from running. The file is then empty.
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

    /// Deletes the lock files, and the folders that have nothing else. That may fail without harm.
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

/// Locks `dir` without writing to it, because its disk may be full or read-only. A directory without a
/// lock file has no server.
pub(in crate::server) fn lock_to_read(dir: &Path) -> Result<Lock, LockError> {
    let home = home_of(dir);
    match File::open(home.join(LOCK_FILE)) {
        Ok(file) if file.try_lock_shared().is_ok() => Ok(Lock(vec![(home, file)])),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Lock::default()),
        _ => lock(dir, &home),
    }
}
