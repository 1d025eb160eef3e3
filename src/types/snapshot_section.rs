//! Defines the snapshot sections that were added in [format 5](super::StoreFormat::QUOTAS): prefix
//! quotas, lease owners, and a summary of compacted deletes. The protobuf field numbers are part of
//! the on-disk format and must not change.
//!
//! The *owner* of a lease is the user who requested it. The *summary of compacted deletes* lists
//! the key ranges in which keys were deleted. With it, a watch may start below the compacted
//! revision if it provably missed no event.

use bytes::Bytes;
use prost::{Message, Oneof};

/// A section of a snapshot with state other than keys, leases, users and lock claims.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum SnapshotSection {
    /// All prefix quotas. They precede the keys in a snapshot, so that each prefix's usage can be
    /// summed while the keys load.
    #[prost(message, tag = "1")]
    Quotas(QuotaSection),
    /// The users to whom some of the leases were granted.
    #[prost(message, tag = "2")]
    Owners(LeaseOwnerSection),
    /// The key ranges with deletes whose events were compacted. They differ between members, so
    /// store hashes and backups exclude them.
    #[prost(message, tag = "3")]
    Deletes(DeleteSummarySection),
}

/// The quotas of a store.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QuotaSection {
    /// The quotas, sorted by prefix.
    #[prost(message, repeated, tag = "1")]
    pub quotas: Vec<PrefixQuota>,
}

/// A limit on the total size of the keys and values under one prefix.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PrefixQuota {
    /// The prefix, which is not empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub prefix: Bytes,
    /// The limit in bytes, including a [fixed overhead](super::KEY_CHARGE_BYTES) per key. In a
    /// command, 0 deletes the quota.
    #[prost(uint64, tag = "2")]
    pub limit_bytes: u64,
}

/// The users to whom some of the leases were granted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeaseOwnerSection {
    /// The users and their leases. A user with many leases may appear in several sections.
    #[prost(message, repeated, tag = "1")]
    pub owners: Vec<LeaseOwner>,
}

/// A user and the leases that were granted to that user.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeaseOwner {
    /// The user's name. The user may have been deleted since.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The ids of the leases.
    #[prost(sfixed64, repeated, tag = "2")]
    pub leases: Vec<i64>,
}

/// A summary of the deletes whose events are missing from a snapshot because they were compacted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteSummarySection {
    /// The compacted revision of the snapshot. The summary is invalid if a restore compacts beyond
    /// this revision.
    #[prost(uint64, tag = "1")]
    pub compacted: u64,
    /// The oldest revision whose deletes the summary covers.
    #[prost(uint64, tag = "2")]
    pub floor: u64,
    /// The key ranges with deletes. Every covered delete lies in a range whose `revision` is at
    /// least that of the delete.
    #[prost(message, repeated, tag = "3")]
    pub ranges: Vec<DeletedRange>,
}

/// A range of keys in which at least one key was deleted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeletedRange {
    /// The first key.
    #[prost(bytes = "vec", tag = "1")]
    pub first: Vec<u8>,
    /// The last key of the range, inclusive. Empty if it equals `first`.
    #[prost(bytes = "vec", tag = "2")]
    pub last: Vec<u8>,
    /// An upper bound on the revisions of the summarized deletes in this range.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// Wraps [`SnapshotSection`] for decoding, because prost decodes a oneof only as part of a message.
#[derive(Message)]
struct SectionMessage {
    #[prost(oneof = "SnapshotSection", tags = "1, 2, 3")]
    section: Option<SnapshotSection>,
}

impl SnapshotSection {
    /// Returns the section's protobuf encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes a section. The result shares no memory with `bytes`.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<SnapshotSection> {
        SectionMessage::decode(bytes).ok()?.section
    }
}
