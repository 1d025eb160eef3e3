//! Reads and writes the snapshots of etcd.
//!
//! The snapshot is a bbolt file (`bolt`) and its SHA-256. A member's own `db` file has no SHA-256.
//!
//! ```text
//!  bucket     key                                      value
//!  key        revision u64, `_`, sub revision u64      mvccpb.KeyValue of a put
//!  key        revision u64, `_`, sub revision u64, `t` mvccpb.KeyValue with only the deleted key
//!  key        revision u64, `_`, 0 u64                 empty: marks a revision bump
//!  lease      id                                       leasepb.Lease
//!  meta       finishedCompactRev, scheduledCompactRev  a revision, encoded as in the bucket `key`
//!  auth       authEnabled, authRevision                u8, u64
//!  authUsers  name                                     authpb.User
//!  authRoles  name                                     authpb.Role
//! ```
//!
//! The sub revision numbers the changes within one revision. A restore may *bump* the revision,
//! which raises it without a change, so that clients never see it go back. etcd takes its revision
//! from the last record of the bucket `key`, so a bump writes an empty record at the new revision.

pub(crate) mod bolt;
mod encoder;
mod frozen;
mod last_change;
mod log;
mod reader;

pub(crate) use encoder::EtcdEncoder;
pub use frozen::{FREEZE_MEMBER_ID, StoredCluster, StoredMember};
pub(crate) use last_change::{EtcdLastChange, label};
pub use log::EtcdLog;
pub(crate) use reader::{EtcdMetadata, EtcdSnapshotReader, inspect};

/// The version of etcd whose API mökv reports. etcd's Go client rejects a cluster that is two
/// releases older than the client.
pub const ETCD_VERSION: &str = "3.7.0";
/// The storage version that is written into snapshots for etcd. etcd rejects a snapshot whose
/// version is newer than its own.
pub const ETCD_STORAGE_VERSION: &str = "3.6.0";

/// A lease, as etcd stores it.
#[derive(prost::Message)]
struct LeaseRecord {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_s: i64,
    /// The time that was left at the lease's last checkpoint, or 0 without one. After a restart,
    /// etcd gives the lease this time instead of its whole TTL. While checkpoints are turned off,
    /// etcd does not reset the value at a renewal, so it may be outdated, and the lease may then
    /// get less than its TTL.
    #[prost(int64, tag = "3")]
    left_s: i64,
    /// True for a key lease. etcd ignores this field, and treats the lease as an ordinary one. mökv
    /// needs it to restore more keys with a TTL than it allows ordinary leases.
    #[prost(bool, tag = "100")]
    belongs_to_key: bool,
}
