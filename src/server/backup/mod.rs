//! Saves the store to a file, and restores it in a new cluster.
//!
//! ```text
//!   running member ── Maintenance.Snapshot ──┐
//!                                            +──> file ── restore ──> data directory of a new cluster
//!   data directory of a stopped member ──────+     │
//!   etcd ────────────────────────────────────┘     └── convert ──> file in the other format
//! ```
//!
//! A salvage makes a backup from a corrupt data directory. It needs neither the identity file nor
//! the stored vote, and falls back to the older snapshot if the newer one is corrupt.
//!
//! [`crate::backup`] defines the formats and the rules, and this module does the file I/O. A
//! restored backup becomes the first snapshot of a new cluster
//! (`replica/lifecycle/startup/stage.rs`).

mod restore;
mod stopped;
mod verifier;

pub use crate::storage::SalvageExtent;
pub use restore::restore;
pub use stopped::{copy_stopped, salvage};
pub use verifier::BackupVerifier;

use std::path::Path;

use super::data_dir::has_data;
use super::data_dir::source::{self, NOT_A_FILE};
use super::error::ServeError;
use crate::backup::{EtcdHashCheck, ProgressFn, VerifiedBackup};

/// Returns whether `path` is an etcd database in a data directory that mökv has since taken over.
/// Such a database lacks all writes since the migration from etcd, so commands warn before they use
/// it as a backup.
#[must_use]
pub fn is_outdated(path: &Path) -> bool {
    let path = path.canonicalize().unwrap_or_default();
    path.parent().is_some_and(|parent| parent.ends_with("member/snap"))
        && path.ancestors().nth(3).is_some_and(has_data)
}

/// Reads and verifies a whole backup or etcd snapshot. `hash_check` decides whether an etcd
/// snapshot is accepted without a valid SHA-256.
///
/// # Errors
/// When the file is corrupt or incomplete, or is neither a backup nor an etcd snapshot.
pub fn verify(
    path: &Path,
    hash_check: EtcdHashCheck,
    progress: &impl ProgressFn,
) -> Result<VerifiedBackup, ServeError> {
    if path.join("member").is_dir() {
        let hint = if has_data(path) {
            ". Any files of etcd in it are outdated; `mokv snapshot save FILE --data-dir DIR` saves its data"
        } else {
            ", such as member/snap/db in it"
        };
        return Err(format!("{NOT_A_FILE}{hint}").into());
    }
    source::open(path, hash_check, progress)
}
