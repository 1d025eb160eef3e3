//! Defines the snapshot sections that were added in [format 5](super::StoreFormat::QUOTAS): prefix
//! quotas, lease owners, and a summary of compacted deletes. The protobuf field numbers are part of
//! the on-disk format and must not change.
//!
//! The *owner* of a lease is the user who requested it. The *summary of compacted deletes* lists
//! the key ranges in which keys were deleted. With it, a watch may start below the compacted
//! revision if it provably missed no event.

use bytes::Bytes;
use prost::{Message, Oneof};

/// An additional section of a snapshot: prefix quotas, the owners of leases, or the key ranges with
/// compacted deletes.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum SnapshotSection {
    /// All prefix quotas. They precede the keys in a snapshot, so that each prefix's usage can be
    /// summed while the keys load.
    #[prost(message, tag = "1")]
    Quotas(QuotaSection),
    /// The users to whom some of the leases were granted.
    #[prost(message, tag = "2")]
    Owners(LeaseOwnerSection),
    /// The key ranges in which keys were deleted before the compacted revision. With them, a watch
    /// may start below that revision if it provably missed no delete. They may differ between
    /// members, so store hashes and backups exclude them.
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

/// Lists the key ranges in which keys were deleted, for the deletes whose events compaction has
/// discarded. With it, the store can accept a watch that starts below the compacted revision, if no
/// delete in the watched range can have been missed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteSummarySection {
    /// The compacted revision of the snapshot. If a restore compacts beyond it, more delete events
    /// are discarded than this summary lists, so the summary must not be used.
    #[prost(uint64, tag = "1")]
    pub compacted: u64,
    /// The oldest revision from which this summary lists all compacted deletes. It says nothing
    /// about earlier ones, so it cannot prove that a watch from an earlier revision missed no
    /// delete.
    #[prost(uint64, tag = "2")]
    pub floor: u64,
    /// The key ranges with compacted deletes. Each such delete from revision `floor` on lies in a
    /// range whose `revision` is at least that of the delete. So the list may suggest a delete that
    /// never happened, but misses none.
    #[prost(message, repeated, tag = "3")]
    pub ranges: Vec<DeletedRange>,
}

/// A range of keys in which at least one key was deleted, where compaction has discarded the
/// delete's event. A watch on these keys that starts at or before `revision` may have missed that
/// event.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeletedRange {
    /// The first key of the range, inclusive.
    #[prost(bytes = "vec", tag = "1")]
    pub first: Vec<u8>,
    /// The last key of the range, inclusive. Empty if it equals `first`.
    #[prost(bytes = "vec", tag = "2")]
    pub last: Vec<u8>,
    /// No compacted delete in this key range has a higher revision than this, so a watch that
    /// starts after it has missed none of them.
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
