//! Checks that the data directory is writable, has free space, and is not used by another server.
//!
//! A running server holds a lock (flock) on the file `LOCK`. The kernel releases the lock however
//! the process ends. The file contains the process id, for people; only the lock counts.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Access, access, statfs};

use super::{Check, Settings, retry};
use crate::server::backup::etcd::directory::{self, EtcdData};
use crate::server::{disk, marks};
use crate::storage::FileName;

const NAME: &str = "data directory";
/// The file on which a server holds its lock.
pub const LOCK_FILE: &str = "LOCK";
/// The longest wait for the lock. A preflight check holds it for a moment, and the kernel releases
/// the lock of a killed server only after it has torn down the process.
const LOCK_PATIENCE: Duration = Duration::from_millis(500);
/// The free space below which the check warns: some log segments and a small snapshot.
const COMFORTABLE_BYTES: u64 = 256 << 20;
/// Filesystems that lose their data at a reboot: `TMPFS_MAGIC`, `RAMFS_MAGIC`.
const VOLATILE_FILE_SYSTEMS: [i64; 2] = [0x0102_1994, 0x8584_58f6];

/// Returns whether `dir` has a file that a server would recover, or may have one that cannot be listed.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    let is_data = |entry: fs::DirEntry| {
        use FileName::{HardState, Identity, Segment, Snapshot};
        let name = FileName::parse(&entry.file_name().to_string_lossy());
        matches!(name, Some(Identity | HardState | Segment(_) | Snapshot(_)))
    };
    dir.read_dir().map_or_else(|_| dir.is_dir(), |entries| entries.flatten().any(is_data))
}

/// Returns whether the server of `dir` needs no list of members to find its cluster.
#[must_use]
pub fn knows_members(dir: &Path) -> bool {
    has_data(dir) && !dir.join(marks::RESTORED).exists()
        || matches!(directory::inspect(dir), EtcdData::Restored(_))
}

/// Locks `dir` until the returned file is dropped, and creates `dir` if it does not exist.
///
/// # Errors
/// Returns a failed check if another server uses `dir` or it cannot be written.
pub fn lock(dir: &Path) -> Result<File, Check> {
    let path = dir.join(LOCK_FILE);
    let lock = || -> io::Result<File> {
        fs::create_dir_all(dir)?;
        // Without truncation: the file may contain the process id of another server.
        let file = File::options().append(true).create(true).open(&path)?;
        retry(LOCK_PATIENCE, || file.try_lock())?;
        fs::write(&path, format!("{}\n", std::process::id()))?;
        Ok(file)
    };
    lock().map_err(|error| {
        if error.kind() != ErrorKind::WouldBlock {
            return not_writable(&path, &error);
        }
        let holder = fs::read_to_string(&path).unwrap_or_default();
        Check::fail(
            NAME,
            format!("{} is in use by process {}", dir.display(), holder.trim()),
            "stop that server or choose another --data-dir",
        )
    })
}

/// Locks `dir` without writing to it, because its disk may be full or read-only. Returns `None` if
/// it has no lock file, which a server would have made.
///
/// # Errors
/// Returns a failed check if a server uses `dir`.
pub fn lock_to_read(dir: &Path) -> Result<Option<File>, Check> {
    match File::open(dir.join(LOCK_FILE)) {
        Ok(file) if file.try_lock_shared().is_ok() => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        _ => lock(dir).map(Some),
    }
}

/// Checks `dir` without creating it: the right user could not use a directory of the wrong user.
pub(super) fn check(dir: &Path) -> [Check; 2] {
    let existing = closest_existing(dir);
    [check_usable(dir, existing), check_room(existing)]
}

/// Fails if the directory has data of etcd that was not imported. A server would start without it.
pub(super) fn check_for_etcd(settings: &Settings) -> Option<Check> {
    let dir = &settings.data_dir;
    if directory::inspect(dir) != EtcdData::Used {
        return None;
    }
    if has_data(dir) {
        let finding = format!("etcd has written to {} since the import", dir.display());
        let fix = "to keep those writes, move all but `member` out of it and import again; to \
                   keep the data of mokv, move `member` out of it";
        return Some(Check::fail(NAME, finding, fix));
    }
    let quoted = |word: &str| shlex::try_quote(word).map_or_else(|_| word.into(), String::from);
    let options = [
        ("data-dir", &*dir.to_string_lossy()),
        ("node-name", &settings.node_name),
        ("bind-addr", &settings.bind_addr),
        ("advertise-rpc-addr", &settings.advertise_rpc_addr),
    ]
    .map(|(flag, value)| format!("--{flag} {}", quoted(value)));
    let fix = format!(
        "import it on one member, and start the others with empty directories: `etcdctl snapshot save etcd.db`, then `mokv snapshot restore \
         etcd.db {}`; docs/migrate.md shows how to import without a running etcd",
        options.join(" ")
    );
    Some(Check::fail(NAME, format!("{} has etcd's data", dir.display()), fix))
}

/// Returns `dir` or its closest existing ancestor.
pub(super) fn closest_existing(dir: &Path) -> &Path {
    // If no part of a relative path exists, it starts in the working directory.
    dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."))
}

/// Checks that `dir` can be used. `existing` is `dir` or its closest existing ancestor.
fn check_usable(dir: &Path, existing: &Path) -> Check {
    let usable = if dir.join(LOCK_FILE).exists() {
        lock(dir).map(drop)
    } else {
        let allowed = access(existing, Access::WRITE_OK | Access::EXEC_OK);
        allowed.map_err(|error| not_writable(existing, &error.into()))
    };
    match usable {
        Ok(()) if existing == dir => {
            Check::ok(NAME, format!("{} is writable and not in use", dir.display()))
        }
        Ok(()) => Check::ok(NAME, format!("{} can be made", dir.display())),
        Err(failure) => failure,
    }
}

fn not_writable(path: &Path, error: &io::Error) -> Check {
    Check::fail(
        NAME,
        format!("{} cannot be written: {error}", path.display()),
        "give the user that runs mokv the right to, or choose another --data-dir",
    )
}

fn check_room(dir: &Path) -> Check {
    const NAME: &str = "disk space";
    let space = match statfs(dir) {
        Ok(space) => space,
        Err(error) => {
            let cause = format!("the free space of {} is unknown: {error}", dir.display());
            return Check::warn(NAME, cause, "see whether the disk is healthy");
        }
    };
    if VOLATILE_FILE_SYSTEMS.contains(&space.f_type) {
        return Check::warn(
            NAME,
            format!("{} is in memory: this node forgets everything at a reboot", dir.display()),
            "choose a --data-dir on a disk",
        );
    }
    let Some(free_bytes) = disk::free_bytes(dir) else {
        return Check::ok(NAME, "the filesystem reports no size");
    };
    let free_mib = free_bytes >> 20;
    if free_bytes < COMFORTABLE_BYTES {
        return Check::warn(
            NAME,
            format!("only {free_mib} MiB are free at {}", dir.display()),
            "make room; a node whose disk is full stops acknowledging writes",
        );
    }
    Check::ok(NAME, format!("{free_mib} MiB free"))
}

#[cfg(test)]
mod tests {
    use super::super::Outcome;
    use super::*;

    #[test]
    fn a_directory_is_created_and_has_one_holder_at_a_time() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let dir = temp.path().join("not/yet/there");
        let held = lock(&dir).expect("it is not in use");
        let in_use = format!(
            "{} is in use by process {}; stop that server or choose another --data-dir",
            dir.display(),
            std::process::id()
        );
        assert_eq!(lock(&dir).expect_err("it is held").to_string(), in_use);
        let [usable, _] = check(&dir);
        assert_eq!((usable.outcome, usable.to_string()), (Outcome::Fail, in_use));
        drop(held);
        lock(&dir).expect("its holder is gone");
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
        let error = lock(file.path()).expect_err("it is a file").to_string();
        assert!(error.contains("cannot be written"), "{error}");
    }
}
