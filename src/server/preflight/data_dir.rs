//! Checks that the data directory is writable, has free space, and is not used by another server.

use std::path::Path;

use rustix::fs::{Access, access, statfs};

use super::Check;
use crate::server::data_dir::{LOCK_FILE, LockError, home_of, lock};
use crate::server::disk;

const NAME: &str = "data directory";
pub(super) const DISK_SPACE: &str = "disk space";
/// The free space below which the check warns: some log segments and a small snapshot.
const COMFORTABLE_BYTES: u64 = 256 << 20;
/// Filesystems that lose their data at a reboot: `TMPFS_MAGIC`, `RAMFS_MAGIC`.
const VOLATILE_FILE_SYSTEMS: [i64; 2] = [0x0102_1994, 0x8584_58f6];

/// Checks `dir` without creating it: the right user could not use a directory of the wrong user.
pub(super) fn check(dir: &Path) -> [Check; 2] {
    let existing = closest_existing(dir);
    [check_usable(dir, existing), check_room(existing)]
}

/// Returns `dir` or its closest existing ancestor.
pub(super) fn closest_existing(dir: &Path) -> &Path {
    // If no part of a relative path exists, it starts in the working directory.
    dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."))
}

/// Checks that `dir` can be used. `existing` is `dir` or its closest existing ancestor.
fn check_usable(dir: &Path, existing: &Path) -> Check {
    let home = home_of(dir);
    let may_create_in = |folder: &Path| {
        let allowed = access(folder, Access::WRITE_OK | Access::EXEC_OK);
        allowed.map_err(|error| LockError::not_writable(folder, &error.into()))
    };
    let usable = if home.join(LOCK_FILE).exists() {
        // A server that could only overwrite its files would stop at the end of its segment.
        lock(dir, &home).and_then(|_lock| may_create_in(&home))
    } else {
        may_create_in(existing)
    };
    match usable {
        Ok(()) if existing == dir => {
            Check::ok(NAME, format!("{} is writable and not in use", dir.display()))
        }
        Ok(()) => Check::ok(NAME, format!("{} can be made", dir.display())),
        Err(LockError { problem, fix }) => Check::fail(NAME, problem, fix),
    }
}

fn check_room(dir: &Path) -> Check {
    let space = match statfs(dir) {
        Ok(space) => space,
        Err(error) => {
            let cause = format!("the free space of {} is unknown: {error}", dir.display());
            return Check::warn(DISK_SPACE, cause, "see whether the disk is healthy");
        }
    };
    if VOLATILE_FILE_SYSTEMS.contains(&space.f_type) {
        return Check::warn(
            DISK_SPACE,
            format!("{} is in memory: this node forgets everything at a reboot", dir.display()),
            "choose a --data-dir on a disk",
        );
    }
    let Some(free_bytes) = disk::free_bytes(dir) else {
        return Check::ok(DISK_SPACE, "the filesystem reports no size");
    };
    let free_mib = free_bytes >> 20;
    if free_bytes < COMFORTABLE_BYTES {
        return Check::warn(
            DISK_SPACE,
            format!("only {free_mib} MiB are free at {}", dir.display()),
            "make room; a node whose disk is full stops acknowledging writes",
        );
    }
    Check::ok(DISK_SPACE, format!("{free_mib} MiB free"))
}

#[cfg(test)]
mod tests {
    use super::super::Outcome;
    use super::*;

    #[test]
    fn a_directory_is_created_and_has_one_holder_at_a_time() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = temp.path().join("not/yet/there");
        let held = lock(&dir, &dir).expect("it is not in use");
        let in_use = format!(
            "{} is in use by process {}; stop that server or choose another --data-dir",
            dir.display(),
            std::process::id()
        );
        assert_eq!(lock(&dir, &dir).expect_err("it is held").to_string(), in_use);
        let [usable, _] = check(&dir);
        assert_eq!((usable.outcome, usable.to_string()), (Outcome::Fail, in_use));
        drop(held);
        lock(&dir, &dir).expect("its holder is gone");
    }

    #[test]
    fn the_check_of_a_missing_directory_does_not_create_it() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = temp.path().join("not/there");
        let [usable, _] = check(&dir);
        assert_eq!(usable.to_string(), format!("{} can be made", dir.display()));
        assert!(!temp.path().join("not").exists());
    }

    #[test]
    fn a_file_in_place_of_the_directory_is_an_error() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let error = lock(file.path(), file.path()).expect_err("it is a file").to_string();
        assert!(error.contains("cannot be written"), "{error}");
    }
}
