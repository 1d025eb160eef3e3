//! Creates the temporary directory for the cluster of `mokv dev -- COMMAND`, and removes
//! directories that killed runs have left behind.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::process::geteuid;
use tempfile::TempDir;

const PREFIX: &str = "mokv-dev-";
/// The marker file that distinguishes a temporary cluster directory from a user's directory with a
/// similar name.
const MARKER: &str = "throw-away";

/// A temporary directory that is removed on drop. It stays locked while this process lives, so that
/// [`remove_abandoned`] skips it.
pub(super) struct TempClusterDir {
    dir: TempDir,
    _lock: File,
}

impl TempClusterDir {
    pub(super) fn create(parent: &Path) -> io::Result<TempClusterDir> {
        let private = Permissions::from_mode(0o700);
        let dir =
            tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;

        // Lock first, then create the marker. `remove_abandoned` ignores directories without a
        // marker, so it cannot remove this one before it is locked.
        let lock = File::open(dir.path())?;
        if lock.try_lock().is_ok() {
            File::create(dir.path().join(MARKER))?;
        }
        Ok(TempClusterDir { dir, _lock: lock })
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Removes this user's temporary cluster directories that no process has locked. Ignores errors,
/// because the next run tries again.
pub(super) fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_own =
            |metadata: fs::Metadata| metadata.is_dir() && metadata.uid() == geteuid().as_raw();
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
        let held = TempClusterDir::create(parent.path()).expect("it is writable");
        let [left, unmarked, other] =
            ["mokv-dev-left", "mokv-dev-data", "other"].map(|name| parent.path().join(name));
        for (dir, file) in [(&left, MARKER), (&unmarked, "LOCK"), (&other, MARKER)] {
            fs::create_dir(dir)
                .and_then(|()| File::create(dir.join(file)))
                .expect("it is writable");
        }
        std::os::unix::fs::symlink(&other, parent.path().join("mokv-dev-link")).expect("a link");

        remove_abandoned(parent.path());
        let stays = [held.path(), &left, &unmarked, &other.join(MARKER)].map(Path::exists);
        assert_eq!(stays, [true, false, true, true]);
    }
}
