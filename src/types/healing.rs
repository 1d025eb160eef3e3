//! Defines the messages with which members compare hashes of their stores, and with which a server
//! with corrupt data asks to rebuild it from the cluster. `replica/apply/comparison.rs` and
//! `replica/lifecycle/membership/healing.rs` explain the protocols.
//!
//! To *heal* is to rejoin under a new node id, and copy the data from the other members. The
//! request and its reply travel as a *push-pull*: one exchange on gossip's stream connections,
//! which needs no common cluster.

use bytes::Bytes;
use prost::{Enumeration, Message};

use super::ClusterMember;

/// The prefix that distinguishes a [`HealRequest`] from gossip messages on the same connections.
const REQUEST_PREFIX: &[u8] = b"mokv-heal";

/// A request from a server with corrupt data to rejoin its cluster as a new, empty member.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HealRequest {
    /// The new node id under which the server with corrupt data wants to rejoin. It gives up its
    /// old id, because it may have lost its votes and log entries.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// The server's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The server's `host:port` for peers.
    #[prost(string, tag = "3")]
    pub peer_addr: String,
    /// The server's `host:port` for clients.
    #[prost(string, tag = "4")]
    pub rpc_addr: String,
    /// The latest store format that the server supports.
    #[prost(uint32, tag = "5")]
    pub format: u32,
    /// The free space on the requester's disk. The leader rejects the request if a fresh copy of
    /// the cluster's data would not fit beside the corrupt files.
    #[prost(uint64, tag = "6")]
    pub free_bytes: u64,
    /// The cluster id stored in the requester's corrupt data directory, so that it does not rejoin
    /// another cluster. It is `None` if the id is unreadable, and 0 if the server never joined a
    /// cluster.
    #[prost(fixed64, optional, tag = "7")]
    pub cluster: Option<u64>,
    /// The node id in the corrupt data directory, if it is still readable.
    #[prost(fixed64, optional, tag = "8")]
    pub old_node: Option<u64>,
    /// True if the Raft configuration in the requester's corrupt data directory lists it at its
    /// current `peer_addr`. The leader takes that as evidence that the requester is the original
    /// member, not a copy of its directory started elsewhere.
    #[prost(bool, tag = "9")]
    pub is_at_listed_addr: bool,
    /// True if the Raft configuration in the requester's corrupt data directory lists it at an
    /// address other than its current one, so the directory may be a copy of another server's. This
    /// and `is_at_listed_addr` are both false if that address is unknown.
    #[prost(bool, tag = "10")]
    pub is_at_other_addr: bool,
}

/// The reply of a member to a [`HealRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HealReply {
    /// Whether the server may rejoin.
    #[prost(enumeration = "HealDecision", tag = "1")]
    pub answer: i32,
    /// A log message that explains any decision other than [`HealDecision::Granted`].
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The member's cluster.
    #[prost(fixed64, tag = "3")]
    pub cluster: u64,
    /// The members' `host:port`, so that the requester can find the leader among them.
    #[prost(string, repeated, tag = "4")]
    pub members: Vec<String>,
}

/// The decision in a [`HealReply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum HealDecision {
    /// The answering member cannot decide whether the server with corrupt data may rejoin, for
    /// example because it is not the leader or the alarm `CORRUPT` is raised. The requester keeps
    /// asking.
    Unconfirmed = 0,
    /// The leader has not admitted the server with corrupt data yet, for example because the entry
    /// that adds it as a learner is not committed. The requester keeps asking.
    Pending = 1,
    /// The entry that adds the requester as a learner under its new node id is committed. The
    /// requester may now set its corrupt files aside, and copy the data from the cluster.
    Granted = 2,
    /// The request is rejected, and a retry would fail too.
    Rejected = 3,
}

/// The hash of a member's store.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct StoreHash {
    /// The log index up to which the store had applied entries when it was hashed. Only hashes of
    /// the same index can be compared.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The hash of the store's contents at `index`, which the leader compares between members to
    /// detect divergence. `None` if the member could not read its store at that index.
    #[prost(fixed64, optional, tag = "2")]
    pub hash: Option<u64>,
    /// True if the member has found a stored key version with a wrong checksum, so its store is
    /// known to be corrupt without any comparison.
    #[prost(bool, tag = "3")]
    pub is_corrupt: bool,
}

/// The outcome of a comparison of the members' store hashes, which the leader sends to all members.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HashCheckOutcome {
    /// The log index up to which the members had applied entries when they hashed their stores for
    /// this comparison.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The store hash that a majority of the voters has reported, if there is one. A member whose
    /// own hash differs stops, and replaces its data with a copy from the others.
    #[prost(fixed64, optional, tag = "2")]
    pub agreed: Option<u64>,
    /// Whether etcd's `CORRUPT` alarm is raised after this comparison of store hashes, and why, as
    /// a `CorruptionAlarm`.
    #[prost(enumeration = "CorruptionAlarm", tag = "3")]
    pub alarm: i32,
}

/// The reason for the alarm `CORRUPT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum CorruptionAlarm {
    /// No alarm is raised.
    None = 0,
    /// A member has found a wrong checksum in its own store. It cannot replace its data with a copy
    /// from the other members, because they are not a majority that agrees on a store hash.
    ChecksumMismatch = 1,
    /// The stores have different hashes although no corruption was found in them, and no hash has a
    /// majority.
    NoMajorityHash = 2,
}

impl HealRequest {
    /// Returns the server's entry in a configuration.
    #[must_use]
    pub fn member(&self) -> ClusterMember {
        let HealRequest { name, peer_addr, rpc_addr, .. } = self.clone();
        ClusterMember { name, peer_addr, rpc_addr }
    }

    /// Encodes the request for gossip's stream connection (a push-pull).
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [REQUEST_PREFIX, &self.encode_to_vec()].concat().into()
    }

    /// Decodes a request from gossip's stream connection. Returns `None` if the bytes are anything
    /// else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<HealRequest> {
        HealRequest::decode(bytes.strip_prefix(REQUEST_PREFIX)?).ok()
    }
}

impl HealReply {
    /// Encodes the reply for gossip's stream connection (a push-pull).
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes the result of [`HealReply::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<HealReply> {
        HealReply::decode(bytes).ok()
    }
}
