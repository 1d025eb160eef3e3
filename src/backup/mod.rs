//! Reads and writes backups, and decides what a restore keeps.
//!
//! ```text
//!   mökv's file (native) ─┐                                   ┌─► the first snapshot of a member
//!   etcd's file (etcd) ───┼─► scan ─► plan ─► selected parts ─┤
//!   either, and a log ────┘            ▲                      └─► a file of either kind (writer)
//!     (replay)                       target
//! ```
//!
//! Each source is read as a sequence of *snapshot parts* (a header, batches of key versions,
//! leases, users, a footer), in several passes, so that no value stays in memory. The readers only
//! verify the data. All decisions about limits, memory, history, store format and leases are made
//! in `plan`. The *target* is the member or file that receives the data. The *log* holds the
//! changes after a backup, and comes from an `archive`.
//!
//! A file here is any `Read + Seek`. Paths, buckets and clocks are handled by `server::backup` and
//! `cli`.

pub mod archive;
mod count;
mod error;
pub(crate) mod etcd;
mod label;
mod leases;
mod limits;
pub mod native;
mod pages;
mod plan;
mod replay;
mod replayed_leases;
mod scan;
mod select;
mod source;
#[cfg(test)]
mod tests;
pub mod undo;
mod verified;
mod writer;

pub use crate::types::{BumpError, MAX_BUMPED_REVISION, RevisionBump};
pub use count::count_unleased_keys;
pub use error::BackupError;
pub use etcd::{
    ETCD_STORAGE_VERSION, ETCD_VERSION, EtcdLog, FREEZE_MEMBER_ID, StoredCluster, StoredMember,
};
pub use label::BackupLabel;
pub use leases::{LeaseExpiry, may_be_key_lease};
pub use limits::OversizedKey;
pub use pages::{BackupKeyPage, BackupKeyPager};
pub use plan::{RestorePlan, RestoreTarget, recommended_memory_bytes};
pub use replay::EventSource;
pub use select::{SnapshotParts, load};
pub use source::{
    BackupFormat, BackupInspection, BackupSummary, EtcdContents, EtcdHashCheck, ProgressFn,
};
pub use verified::{VerifiedBackup, inspect, kind_of};
pub(crate) use writer::{BackupEncoder, BackupWriter};
pub use writer::{save, write};
