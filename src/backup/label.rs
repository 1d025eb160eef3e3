//! Reads whose state a backup has, without verifying the file. A save then knows what it replaces or removes.

use std::io::{Read, Seek};

use super::error::Error;
use super::source::Kind;
use super::verified::kind_of;
use super::{etcd, native};

/// The origin of a backup of either kind.
#[derive(Debug)]
pub struct Label {
    /// The cluster that it was taken from, or `etcd`, whose snapshots name none.
    pub cluster: String,
    /// The revision of the last change.
    pub revision: u64,
    /// False if the file ends without a SHA-256: it is truncated, or from a data directory.
    pub has_hash: bool,
    /// The last change of a snapshot of etcd, which stands in for its cluster.
    pub(super) last_change: Option<etcd::Change>,
}

impl Label {
    /// Reads a few pages of a backup.
    ///
    /// # Errors
    /// When the file is no backup, is of a later release, or these pages are damaged.
    pub fn read(mut file: impl Read + Seek) -> Result<Label, Error> {
        match kind_of(&mut file) {
            Kind::Mokv => native::label(file),
            Kind::Etcd => etcd::label(file),
        }
    }

    /// Returns whether another backup is a later state of the same store, or an equal one.
    ///
    /// An etcd that has lost its data keeps its ids, and may soon pass its old revision. So its later snapshot
    /// must also have the last change of this one, unless it has compacted that revision.
    ///
    /// # Errors
    /// As for [`read`](Label::read).
    pub fn is_continued_by(&self, mut file: impl Read + Seek) -> Result<bool, Error> {
        let other = Label::read(&mut file)?;
        if other.cluster != self.cluster || other.revision < self.revision {
            return Ok(false);
        }
        self.last_change.as_ref().map_or(Ok(true), |change| change.may_be_in(file))
    }
}
