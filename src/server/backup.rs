//! Saves the store to a file, and restores it in a new cluster.
//!
//! ```text
//!   running member ── Maintenance.Snapshot ──┐
//!                                            +──> file ── restore ──> data directory of a new cluster
//!   data directory of a stopped member ──────+     │
//!   etcd ────────────────────────────────────┘     └── convert ──> file in the other format
//! ```
//!
//! [`crate::backup`] has the formats and the rules, and this module the files. A restored backup is the
//! first snapshot of a new cluster (`replica/startup/stage.rs`).

pub(super) mod directory;
mod restore;
mod stopped;
mod verifier;

pub(super) use restore::import;
pub use restore::restore;
pub use stopped::{copy_stopped, salvage};
pub use verifier::Verifier;

use std::fs::{File, TryLockError};
use std::path::Path;

use super::ServeError;
use super::data_dir::has_data;
use super::host::machine;
use crate::backup::{Backup, Kind, Progress, kind_of};

/// Returns whether `path` is a database of etcd in a data directory that has the data of a member too.
#[must_use]
pub fn is_outdated(path: &Path) -> bool {
    let path = path.canonicalize().unwrap_or_default();
    path.parent().is_some_and(|it| it.ends_with("member/snap"))
        && path.ancestors().nth(3).is_some_and(has_data)
}

/// Reads a whole backup, or a snapshot of etcd. With `skips_hash`, the latter needs no valid SHA-256.
///
/// # Errors
/// When the file is damaged, incomplete, or neither of these kinds.
pub fn verify(
    path: &Path,
    skips_hash: bool,
    progress: &impl Progress,
) -> Result<Backup, ServeError> {
    // Opening a pipe would wait for a writer.
    if !path.metadata()?.is_file() {
        let hint = match path.join("member").is_dir() {
            true if has_data(path) => {
                ". Any files of etcd in it are outdated; `mokv snapshot save FILE --data-dir DIR` saves its data"
            }
            true => ", such as member/snap/db in it",
            false => "",
        };
        return Err(format!("this is not a regular file; name one{hint}").into());
    }
    let mut file = File::open(path)?;
    // etcd locks its database, and overwrites its pages while it runs.
    if kind_of(&mut file) == Kind::Etcd
        && let Err(TryLockError::WouldBlock) = file.try_lock_shared()
    {
        return Err("etcd is using this file; stop it, or use `etcdctl snapshot save`".into());
    }
    Ok(Backup::open(file, skips_hash, machine::memory_limit_bytes(0), progress)?)
}
