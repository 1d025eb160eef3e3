//! Makes the directory of a throw-away cluster, and removes those whose processes were all killed.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::process::geteuid;
use tempfile::TempDir;

const PREFIX: &str = "mokv-dev-";
/// The file that tells such a directory from one that a user has named alike.
const MARKER: &str = "throw-away";

/// A directory that is removed when this is dropped. It is locked for as long as this process lives.
pub(super) struct Scratch {
    dir: TempDir,
    _lock: File,
}

impl Scratch {
    pub(super) fn create(parent: &Path) -> io::Result<Scratch> {
        let private = Permissions::from_mode(0o700);
        let dir =
            tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;

        // A sweep leaves a directory without the marker, so it never finds this one unlocked.
        let lock = File::open(dir.path())?;
        if lock.try_lock().is_ok() {
            File::create(dir.path().join(MARKER))?;
        }
        Ok(Scratch { dir, _lock: lock })
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Removes the directories of this user whose processes have ended. Ignores errors: the next run tries again.
pub(super) fn sweep(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_own = |found: fs::Metadata| found.is_dir() && found.uid() == geteuid().as_raw();
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && entry.metadata().is_ok_and(is_own)
            && path.join(MARKER).exists()
            && let Ok(lock) = File::open(&path)
            && lock.try_lock().is_ok()
        {
            let _ = fs::remove_dir_all(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_removes_only_marked_directories_that_no_process_holds() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let held = Scratch::create(parent.path()).expect("it is writable");
        let [left, unmarked, other] =
            ["mokv-dev-left", "mokv-dev-data", "other"].map(|name| parent.path().join(name));
        for (dir, file) in [(&left, MARKER), (&unmarked, "LOCK"), (&other, MARKER)] {
            fs::create_dir(dir)
                .and_then(|()| File::create(dir.join(file)))
                .expect("it is writable");
        }
        std::os::unix::fs::symlink(&other, parent.path().join("mokv-dev-link")).expect("a link");

        sweep(parent.path());
        let stays = [held.path(), &left, &unmarked, &other.join(MARKER)].map(Path::exists);
        assert_eq!(stays, [true, false, true, true]);
    }
}
