//! Reads the cluster and the revision of a backup, without verifying the whole file. A save uses
//! them to check what it is about to replace or remove.

use std::io::{Read, Seek};

use super::error::BackupError;
use super::source::BackupFormat;
use super::verified::kind_of;
use super::{etcd, native};

/// The cluster and revision of a backup in either format.
#[derive(Debug)]
pub struct BackupLabel {
    /// The id of the cluster that the backup was taken from, or `etcd` for a snapshot of etcd,
    /// which has no cluster id.
    pub cluster: String,
    /// The revision of the last change.
    pub revision: u64,
    /// False if the file ends without a SHA-256: it is truncated, or from a data directory.
    pub has_hash: bool,
    /// The last change in a snapshot of etcd. It identifies the history, since the snapshot has no
    /// cluster id.
    pub(super) last_change: Option<etcd::EtcdLastChange>,
}

impl BackupLabel {
    /// Reads a few pages of a backup.
    ///
    /// # Errors
    /// When the file is not a backup, is from a later release, or these pages are corrupt.
    pub fn read(mut file: impl Read + Seek) -> Result<BackupLabel, BackupError> {
        match kind_of(&mut file) {
            BackupFormat::Mokv => native::label(file),
            BackupFormat::Etcd => etcd::label(file),
        }
    }

    /// Returns whether another backup is a later state of the same store, or an equal one.
    ///
    /// An etcd that has lost its data keeps its ids, and may soon pass its old revision. So a later
    /// snapshot of etcd must also contain the last change of this one, unless that revision is
    /// compacted in it.
    ///
    /// # Errors
    /// As for [`read`](BackupLabel::read).
    pub fn is_continued_by(&self, mut file: impl Read + Seek) -> Result<bool, BackupError> {
        let other = BackupLabel::read(&mut file)?;
        if other.cluster != self.cluster || other.revision < self.revision {
            return Ok(false);
        }
        self.last_change.as_ref().map_or(Ok(true), |change| change.may_be_in(file))
    }
}
