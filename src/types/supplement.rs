//! Defines the parts that snapshots have from [format 5](super::Format::SHARED) on. Field numbers are a format on disk.

use bytes::Bytes;
use prost::{Message, Oneof};

/// A part of a snapshot beside its keys, leases, users and claims.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Supplement {
    /// All quotas. They come before the keys, which are summed as they load.
    #[prost(message, tag = "1")]
    Quotas(QuotaPart),
    /// The owners of some leases.
    #[prost(message, tag = "2")]
    Owners(OwnerPart),
    /// The summary of the compacted deletes. Each member has its own, so no hash and no backup has it.
    #[prost(message, tag = "3")]
    Deletes(DeletePart),
}

/// The quotas of a store.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QuotaPart {
    /// In ascending order of their prefixes.
    #[prost(message, repeated, tag = "1")]
    pub quotas: Vec<Quota>,
}

/// A limit for the keys with one prefix.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Quota {
    /// The prefix, which is not empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub prefix: Bytes,
    /// The most that its keys may be [charged](super::KEY_CHARGE_BYTES). In a command, 0 deletes the quota.
    #[prost(uint64, tag = "2")]
    pub limit_bytes: u64,
}

/// The owners of some leases.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OwnerPart {
    /// A user with many leases is in several parts.
    #[prost(message, repeated, tag = "1")]
    pub owners: Vec<Owner>,
}

/// A user that has taken leases.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Owner {
    /// Its name. The user may have been deleted since.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The ids of the leases.
    #[prost(sfixed64, repeated, tag = "2")]
    pub leases: Vec<i64>,
}

/// A summary of the deletes whose events a snapshot lacks.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeletePart {
    /// The compacted revision of that snapshot. The summary is void once a restore has compacted further.
    #[prost(uint64, tag = "1")]
    pub compacted: u64,
    /// The summary covers the deletes from this revision on.
    #[prost(uint64, tag = "2")]
    pub floor: u64,
    /// Each of those deletes is in a range whose revision is at least its own.
    #[prost(message, repeated, tag = "3")]
    pub ranges: Vec<DeletedRange>,
}

/// Keys of which some were deleted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeletedRange {
    /// The first key.
    #[prost(bytes = "vec", tag = "1")]
    pub first: Vec<u8>,
    /// The last key, which is in the range. It is empty if that is the first one.
    #[prost(bytes = "vec", tag = "2")]
    pub last: Vec<u8>,
    /// No key of the range has a later delete in the summary.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

#[derive(Message)]
struct Stored {
    #[prost(oneof = "Supplement", tags = "1, 2, 3")]
    supplement: Option<Supplement>,
}

impl Supplement {
    /// Returns its encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes a supplement. The result shares no memory with `bytes`.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Supplement> {
        Stored::decode(bytes).ok()?.supplement
    }
}
