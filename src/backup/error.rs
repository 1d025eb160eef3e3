//! Lists the reasons why a backup cannot be read or restored.

use std::io;

use crate::storage::SnapshotError;
use crate::types::BumpError;

/// The reason why a backup cannot be read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The operating system failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The data is intact, but beyond a limit of the target, of this machine or of this release.
    #[error("{0}")]
    Limit(String),
    /// The revision bump of a restore would leave too few revisions for later writes.
    #[error(transparent)]
    Bump(#[from] BumpError),
    /// The requested revision, given here, is already compacted in the full backup from which an
    /// archive would restore it.
    #[error("the base has compacted revision {0}; restore a later one")]
    Compacted(u64),
    /// The file is in neither mökv's nor etcd's format.
    #[error("this is no backup, or only a part of one")]
    NotABackup,
    /// Two passes over the file read different versions, so it was modified in between.
    #[error("the file changed while it was read; stop the program that writes it")]
    FileChanged,
    /// A frame of mökv's format is invalid.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The file consists of whole pages, without a SHA-256 after them.
    #[error(
        "the file does not end with a SHA-256; if it is the db file of a stopped etcd member, add --skip-hash-check"
    )]
    NoHash,
    /// The file ends with an incomplete page or an incomplete SHA-256.
    #[error("the file is truncated, or has extra bytes at its end; copy or save it again")]
    InvalidLength,
    /// The SHA-256 is wrong.
    #[error("the file is damaged: it does not match the SHA-256 at its end; copy or save it again")]
    HashMismatch,
    /// The file is a bbolt database, but lacks the named bucket, which every etcd database has.
    #[error("this bbolt file has no bucket `{0}`, so it is damaged or not from etcd")]
    MissingBucket(&'static str),
    /// A key or value in this bbolt bucket is not what etcd writes.
    #[error("the file is damaged: bucket `{0}` has an invalid record; copy or save it again")]
    InvalidRecord(&'static str),
    /// The file ends before its last page.
    #[error(
        "the file is truncated: it has {found} bytes, and needs at least {needed}; copy or save it again"
    )]
    Truncated {
        /// The size of the file.
        found: u64,
        /// The size that the file's metadata requires.
        needed: u64,
    },
    /// A page has invalid content.
    #[error("the file is damaged: page {0} {1}; copy or save it again")]
    InvalidPage(u64, &'static str),
}

impl BackupError {
    /// Returns true if the bytes of the file are at fault, so that another copy may help.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        !matches!(
            self,
            BackupError::Io(_)
                | BackupError::Limit(_)
                | BackupError::Bump(_)
                | BackupError::Compacted(_)
                | BackupError::Snapshot(SnapshotError::Version(_))
        )
    }

    pub(super) fn beyond_memory(what: &str, max_bytes: usize) -> BackupError {
        BackupError::Limit(format!(
            "the file is too large: its {what} need more than {} MiB of memory; use a machine with more",
            max_bytes >> 20
        ))
    }
}
