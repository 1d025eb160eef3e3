//! The small files in a data directory that say how a server may start there. Each change is durable.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// The directory has belonged to a cluster, so its server creates no other.
pub(super) const FORMER_MEMBER: &str = "former-member";
/// A tool has removed the member, so no server starts. Tools empty a member by deleting `member`.
pub(super) const EXPELLED: &str = "member/removed";
/// The files of etcd in `member` were taken over.
pub(super) const IMPORTED: &str = "member/imported";
/// The data is restored, and has not served yet (`restored.rs`).
pub(super) const RESTORED: &str = "restored";
/// `force-new-cluster` has acted (`forced.rs`).
pub(super) const FORCED: &str = "forced";
/// The store has been within its quota, so the quota applies (`quota.rs`).
pub(super) const QUOTA_ENFORCED: &str = "quota-enforced";

/// Creates an empty file, and makes it and all other names beside it durable.
pub(super) fn set(dir: &Path, name: &str) -> io::Result<()> {
    let path = dir.join(name);
    let parent = path.parent().unwrap_or(dir);
    fs::create_dir_all(parent)?;
    File::create(&path)?.sync_all()?;
    File::open(parent)?.sync_all()?;
    File::open(dir)?.sync_all()
}

/// Gives a file the contents that `write` writes, all or none.
pub(super) fn replace<E: From<io::Error>>(
    dir: &Path,
    name: &str,
    write: impl FnOnce(&mut File) -> Result<(), E>,
) -> Result<(), E> {
    let part = dir.join(format!("{name}.part"));
    let mut file = File::create(&part)?;
    // The first error names the cause.
    write(&mut file).inspect_err(|_| _ = fs::remove_file(&part))?;
    file.sync_all()?;
    fs::rename(part, dir.join(name))?;
    Ok(File::open(dir)?.sync_all()?)
}

/// Removes a file if it exists.
pub(super) fn remove(dir: &Path, name: &str) -> io::Result<()> {
    let path = dir.join(name);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(path.parent().unwrap_or(dir))?.sync_all()),
    }
}
