//! Checks that the data directory is set and writable, has free space, and is not used by another
//! server.

use std::fs;
use std::path::Path;

use rustix::fs::{Access, access, statfs};

use super::{PreflightCheck, StartKind};
use crate::server::data_dir::{
    DataDirLockError, LOCK_FILE, has_data, lock, member_dir_of, was_member,
};
use crate::server::disk::{self, FREE_INODES_ADVICE, closest_existing};
use crate::server::settings::ServerSettings;

/// The advice for a data directory on temporary storage. The data must be saved through the running
/// server, because under systemd's `PrivateTmp=` even a stop deletes the directory.
const TEMPORARY_DIR_ADVICE: &str = "before this server stops, pause all writes and run `mokv snapshot save FILE`; \
    then set --data-dir to a lasting directory, and restore FILE there (docs/reference/configuration.md#the-data-directory)";

const NAME: &str = "data directory";
pub(super) const DISK_SPACE: &str = "disk space";
/// The free space below which the check warns. It is enough for some log segments and a small
/// snapshot.
const LOW_SPACE_BYTES: u64 = 256 << 20;
/// The number of free inodes below which the check warns. It is enough for the files of a new
/// member and some log segments.
const LOW_INODE_COUNT: u64 = 32;
/// Filesystems that lose their data at a reboot: `TMPFS_MAGIC`, `RAMFS_MAGIC`.
const VOLATILE_FILE_SYSTEMS: [i64; 2] = [0x0102_1994, 0x8584_58f6];

/// Fails if no data directory is set.
///
/// Releases up to 0.10.0 defaulted to the temporary directory. If a member's data is still there,
/// the advice is to move it, because the member would start empty in any other directory.
#[must_use]
pub fn check_data_dir_is_set(settings: &ServerSettings) -> Option<PreflightCheck> {
    if settings.has_data_dir() {
        return None;
    }

    let temporary = std::env::temp_dir().join("mokv");
    if has_data(&temporary) || was_member(&temporary) {
        return Some(PreflightCheck::fail(
            NAME,
            format!("data-dir is not set, and {} holds a member", temporary.display()),
            "stop that member, move its directory to a lasting place, and set data-dir to the new path \
             (docs/reference/configuration.md#the-data-directory)",
        ));
    }
    Some(PreflightCheck::fail(
        NAME,
        "data-dir is not set",
        "give --data-dir a lasting directory, such as /var/lib/mokv; for a trial, run `mokv dev`",
    ))
}

/// Checks that `dir` is usable and has free space. Does not create it: if the check runs as another
/// user than the server, the server could not use the new directory.
pub(super) fn check(dir: &Path, start_kind: StartKind) -> [PreflightCheck; 2] {
    let existing = closest_existing(dir);
    [check_usable(dir, existing, start_kind), check_free_space(existing)]
}

/// Warns if the filesystem of `dir` has few free inodes. That is easy to miss, because `df` still
/// shows free space.
pub(super) fn check_inodes(dir: &Path) -> Option<PreflightCheck> {
    let free = disk::free_inodes(dir).filter(|free| *free < LOW_INODE_COUNT)?;
    Some(PreflightCheck::warn(
        "inodes",
        format!("{free} inodes are free at {}", dir.display()),
        FREE_INODES_ADVICE,
    ))
}

/// Checks that the server can create files in the data directory `dir`, and that no other server
/// has locked it. Before a restart, the running server's lock is expected. `existing` is `dir` or,
/// if that does not exist yet, its closest existing ancestor.
fn check_usable(dir: &Path, existing: &Path, start_kind: StartKind) -> PreflightCheck {
    let member_dir = member_dir_of(dir);
    let may_create_in = |folder: &Path| {
        let allowed = access(folder, Access::WRITE_OK | Access::EXEC_OK);
        allowed.map_err(|error| DataDirLockError::not_writable(folder, &error.into()))
    };

    let usable = if member_dir.join(LOCK_FILE).exists() {
        // Taking the lock proves only that the existing lock file is writable, so also check the
        // permission to create files. Without it, the server would start, but stop as soon as it
        // needs a new log segment.
        match lock(dir, &member_dir) {
            Err(error) if !(error.is_in_use && start_kind == StartKind::Restart) => Err(error),
            _ => may_create_in(&member_dir),
        }
    } else {
        may_create_in(existing)
    };

    match usable {
        Ok(()) if existing == dir && start_kind == StartKind::Restart => {
            PreflightCheck::ok(NAME, format!("{} is writable", dir.display()))
        }
        Ok(()) if existing == dir => PreflightCheck::ok(
            NAME,
            format!("{} is writable and not in use by mökv", dir.display()),
        ),
        Ok(()) => PreflightCheck::ok(NAME, format!("{} can be made", dir.display())),
        Err(DataDirLockError { problem, fix, .. }) => PreflightCheck::fail(NAME, problem, fix),
    }
}

fn check_free_space(dir: &Path) -> PreflightCheck {
    let space = match statfs(dir) {
        Ok(space) => space,
        Err(error) => {
            let cause = format!("the free space of {} is unknown: {error}", dir.display());
            return PreflightCheck::warn(DISK_SPACE, cause, "see whether the disk is healthy");
        }
    };

    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    if dir.canonicalize().is_ok_and(|dir| is_in_private_tmp(&dir, &mounts)) {
        let cause =
            format!("systemd deletes {} at each stop, because of PrivateTmp=", dir.display());
        return PreflightCheck::warn(DISK_SPACE, cause, TEMPORARY_DIR_ADVICE);
    }
    if VOLATILE_FILE_SYSTEMS.contains(&space.f_type) {
        return PreflightCheck::warn(
            DISK_SPACE,
            format!("{} is in memory: this node forgets everything at a reboot", dir.display()),
            TEMPORARY_DIR_ADVICE,
        );
    }

    let Some(free_bytes) = disk::free_bytes(dir) else {
        return PreflightCheck::ok(DISK_SPACE, "the filesystem reports no size");
    };
    let free_mib = free_bytes >> 20;
    if free_bytes < LOW_SPACE_BYTES {
        return PreflightCheck::warn(
            DISK_SPACE,
            format!("only {free_mib} MiB are free at {}", dir.display()),
            "make room; a node whose disk is full stops acknowledging writes",
        );
    }
    PreflightCheck::ok(DISK_SPACE, format!("{free_mib} MiB free"))
}

/// Returns whether `dir` is in a directory that systemd has mounted for `PrivateTmp=`; see
/// proc_pid_mountinfo(5).
fn is_in_private_tmp(dir: &Path, mounts: &str) -> bool {
    let roots_and_points = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        fields.next().zip(fields.next())
    });
    let enclosing = roots_and_points.filter(|(_, point)| dir.starts_with(point));
    let innermost = enclosing.max_by_key(|(_, point)| point.len());
    innermost.is_some_and(|(root, _)| root.contains("/systemd-private-"))
}

#[cfg(test)]
mod tests {
    use super::super::CheckResult;
    use super::*;

    #[test]
    fn only_the_innermost_mount_makes_a_directory_private() {
        let mounts = "1 0 8:1 / / ro - ext4 /dev/sda1 rw\n\
            2 1 8:2 / /var/tmp rw - ext4 /dev/sda2 rw\n\
            3 2 8:2 /systemd-private-1-kv.service-a/tmp /var/tmp rw - ext4 /dev/sda2 rw\n\
            4 3 8:3 / /var/tmp/volume rw - xfs /dev/sda3 rw\n";
        let dirs = ["/var/tmp", "/var/tmp/kv", "/var/tmp/volume/kv", "/var/tmp2", "/var/lib/mokv"];

        let found = dirs.map(|dir| is_in_private_tmp(dir.as_ref(), mounts));
        assert_eq!(found, [true, true, false, false, false]);
    }

    #[test]
    fn a_filesystem_that_reports_no_inodes_lacks_none() {
        assert_eq!(statfs("/proc").expect("it is mounted").f_files, 0);
        assert!(check_inodes("/proc".as_ref()).is_none());
    }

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
        let [usable, _] = check(&dir, StartKind::Start);
        assert_eq!((usable.outcome, usable.to_string()), (CheckResult::Fail, in_use));
        assert_eq!(check(&dir, StartKind::Restart)[0].outcome, CheckResult::Ok);
        drop(held);
        lock(&dir, &dir).expect("its holder is gone");
    }

    #[test]
    fn the_check_of_a_missing_directory_does_not_create_it() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = temp.path().join("not/there");
        let [usable, _] = check(&dir, StartKind::Start);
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
