//! Defines the traits and summary types that all sources of a restore share: files of mökv, files
//! of etcd, and archives.
//!
//! Each source is read as a sequence of *snapshot parts*: a header, batches of key versions,
//! leases, users, and a footer. A *pass* is one reading of that sequence from its start.

use std::fmt;

use serde::Serialize;

use super::error::BackupError;
use super::limits::OversizedKey;
use crate::storage::SnapshotPart;

/// The number of bytes that are read or encoded at once.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;
/// The maximum number of leases in one snapshot part.
pub(super) const LEASES_PER_PART: usize = 8 << 10;

/// A progress callback. Its arguments are the name of the current stage, the bytes read so far, and
/// the total bytes.
pub trait ProgressFn: Fn(&'static str, u64, u64) + Send + 'static {}
impl<F: Fn(&'static str, u64, u64) + Send + 'static> ProgressFn for F {}

/// The file format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupFormat {
    /// mökv's format: a snapshot as its members store it on disk.
    Mokv,
    /// etcd's format: a bbolt database.
    Etcd,
}

/// The treatment of an etcd file whose SHA-256 is missing or wrong. It does not apply to mökv's
/// format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdHashCheck {
    /// The file is rejected.
    Require,
    /// The file is accepted with a warning.
    WarnOnly,
}

/// A backup that can be read as a sequence of snapshot parts, in several passes.
pub(super) trait PartReader {
    /// Begins a new pass, whose first part is the header.
    fn rewind(&mut self) -> Result<(), BackupError>;

    /// Returns the next part, or `None` after the footer. The data of a pass is only verified once
    /// `None` was returned.
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, BackupError>;

    /// Returns the number of bytes that this pass has read.
    fn read_bytes(&self) -> u64;
}

/// The properties of a backup that can be found in little memory, without a table of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInspection {
    /// The revision of the last change.
    pub revision: u64,
    /// The oldest revision that can be read from the backup.
    pub compacted: u64,
    /// The format of the file.
    pub kind: BackupFormat,
    /// One of the live keys that mökv cannot hold.
    pub oversized: Option<OversizedKey>,
}

/// The contents of a verified backup.
#[derive(Debug, Default, Serialize)]
pub struct BackupSummary {
    /// The revision of the last change.
    pub revision: u64,
    /// The number of versions of keys, deleted ones included.
    pub versions: u64,
    /// The size of the file without its SHA-256.
    pub bytes: u64,
    /// The id of the cluster that the backup was taken from, or `etcd` for a snapshot of etcd,
    /// which has no cluster id.
    pub cluster: String,
    /// The contents of a snapshot of etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdContents>,
}

/// A summary of an etcd snapshot for the user: the numbers of its keys, leases, users and roles.
#[derive(Clone, Debug, Default, Serialize)]
pub struct EtcdContents {
    /// The number of live keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
    /// True if access control is on.
    pub auth_enabled: bool,
}

impl fmt::Display for EtcdContents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let EtcdContents { keys, leases, users, roles, auth_enabled } = self;
        let auth = if *auth_enabled { "on" } else { "off" };
        write!(
            f,
            "from etcd: {keys} keys, {leases} leases, {users} users, {roles} roles, auth {auth}"
        )
    }
}
