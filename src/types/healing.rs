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
    /// The node id with which the server will return.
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
    /// The free space on the disk that holds the corrupt files.
    #[prost(uint64, tag = "6")]
    pub free_bytes: u64,
    /// The cluster id in the corrupt data directory, if it is still readable. 0 if the server never
    /// joined a cluster.
    #[prost(fixed64, optional, tag = "7")]
    pub cluster: Option<u64>,
    /// The node id in the corrupt data directory, if it is still readable.
    #[prost(fixed64, optional, tag = "8")]
    pub old_node: Option<u64>,
    /// The configuration in the corrupt directory lists the server at `peer_addr`, so the directory
    /// is not a copy from another address.
    #[prost(bool, tag = "9")]
    pub is_at_listed_addr: bool,
    /// The configuration in the corrupt directory lists the server at another address. This and
    /// `is_at_listed_addr` are both false if the listed address is unknown.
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
    /// The member cannot confirm a healthy majority.
    Unconfirmed = 0,
    /// The leader is still processing the request.
    Pending = 1,
    /// A majority has stored the admission of the new node id.
    Granted = 2,
    /// The request is rejected, and a retry would fail too.
    Rejected = 3,
}

/// The hash of a member's store.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct StoreHash {
    /// The last entry that the store had applied.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The hash. `None` if the member could not read its store at that index.
    #[prost(fixed64, optional, tag = "2")]
    pub hash: Option<u64>,
    /// The member has found a key version with a wrong checksum in its own store.
    #[prost(bool, tag = "3")]
    pub is_corrupt: bool,
}

/// The outcome of a comparison of the members' store hashes, which the leader sends to all members.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HashCheckOutcome {
    /// The log index at which the stores were hashed.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The hash of a majority of the voters, if there is one.
    #[prost(fixed64, optional, tag = "2")]
    pub agreed: Option<u64>,
    /// The state of the `CORRUPT` alarm after this comparison.
    #[prost(enumeration = "CorruptionAlarm", tag = "3")]
    pub alarm: i32,
}

/// The reason for the alarm `CORRUPT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum CorruptionAlarm {
    /// No alarm is raised.
    None = 0,
    /// A member has found corruption in its own store, and the remaining members are not a
    /// majority.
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
