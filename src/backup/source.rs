//! Defines what all sources of a restore have in common.

use std::fmt;

use serde::Serialize;

use super::error::Error;
use super::limits::Oversized;
use crate::storage::SnapshotPart;

/// The number of bytes that are read or encoded at once.
pub(super) const PIECE_BYTES: u64 = 1 << 20;
/// The most leases of one part.
pub(super) const PART_LEASES: usize = 8 << 10;

/// Gets the name of a stage, the bytes that it has read, and the size of the file.
pub trait Progress: Fn(&'static str, u64, u64) + Send + 'static {}
impl<F: Fn(&'static str, u64, u64) + Send + 'static> Progress for F {}

/// The file format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A snapshot as members store it.
    Mokv,
    /// A bbolt database.
    Etcd,
}

/// A source whose parts can be read several times.
pub(super) trait PartReader {
    /// Begins a pass, with the header.
    fn rewind(&mut self) -> Result<(), Error>;

    /// Returns the next part. The pass ends with `None`, after the footer; only then is it verified.
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, Error>;

    /// Returns the number of bytes that this pass has read.
    fn read_bytes(&self) -> u64;
}

/// The facts about a backup that need little memory to find.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspected {
    /// The revision of the last change.
    pub revision: u64,
    /// The first revision at which the backup has all keys.
    pub compacted: u64,
    /// The format of the file.
    pub kind: Kind,
    /// One of the live keys that mökv cannot hold.
    pub oversized: Option<Oversized>,
}

/// The contents of a verified backup.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// The revision of the last change.
    pub revision: u64,
    /// The number of versions of keys, deleted ones included.
    pub versions: u64,
    /// The size of the file without its SHA-256.
    pub bytes: u64,
    /// The cluster that it was taken from, or `etcd`, whose snapshots name none.
    pub cluster: String,
    /// The contents of a snapshot of etcd.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<Contents>,
}

/// The contents of a file of etcd.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Contents {
    /// The number of present keys.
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

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Contents { keys, leases, users, roles, auth_enabled } = self;
        let auth = if *auth_enabled { "on" } else { "off" };
        write!(
            f,
            "from etcd: {keys} keys, {leases} leases, {users} users, {roles} roles, auth {auth}"
        )
    }
}
