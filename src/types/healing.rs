//! Defines the messages with which members compare their stores, and with which a server with
//! damaged data asks to copy it from the others. `replica/apply/comparison.rs` and `replica/membership/healing.rs`
//! explain their use.

use bytes::Bytes;
use prost::{Enumeration, Message};

use super::Member;

/// Tells a [`HealRequest`] from the gossip that shares its connections.
const REQUEST_PREFIX: &[u8] = b"mokv-heal";

/// The request of a server with damaged data to return as a new member.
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
    /// The latest format that the server knows.
    #[prost(uint32, tag = "5")]
    pub format: u32,
    /// The free space beside the damaged files.
    #[prost(uint64, tag = "6")]
    pub free_bytes: u64,
    /// The cluster of the damaged files, if they still name it. 0 if the server never joined one.
    #[prost(fixed64, optional, tag = "7")]
    pub cluster: Option<u64>,
    /// The node id of the damaged files, if they still name it.
    #[prost(fixed64, optional, tag = "8")]
    pub old_node: Option<u64>,
    /// Those files list the server at `peer_addr`, so they were not copied there.
    #[prost(bool, tag = "9")]
    pub is_in_place: bool,
    /// Those files list the server at another address. Both fields are false if the files do not tell.
    #[prost(bool, tag = "10")]
    pub is_elsewhere: bool,
}

/// The reply of a member to a [`HealRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HealReply {
    /// The decision.
    #[prost(enumeration = "HealAnswer", tag = "1")]
    pub answer: i32,
    /// The reason for any answer but [`HealAnswer::Granted`], for the log.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The member's cluster.
    #[prost(fixed64, tag = "3")]
    pub cluster: u64,
    /// `host:port` of the members, one of which may lead.
    #[prost(string, repeated, tag = "4")]
    pub members: Vec<String>,
}

/// The decision in a [`HealReply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum HealAnswer {
    /// The member cannot confirm a healthy majority.
    Unconfirmed = 0,
    /// The leader works on the request.
    Pending = 1,
    /// A majority has stored the admission of the new node id.
    Granted = 2,
    /// A repeated request would fail, too.
    Refused = 3,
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
    /// The member has found a version with a wrong checksum.
    #[prost(bool, tag = "3")]
    pub is_damaged: bool,
}

/// The leader's result of a comparison of hashes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct HashVerdict {
    /// The index of the hashes.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The hash of a majority of the voters, if there is one.
    #[prost(fixed64, optional, tag = "2")]
    pub agreed: Option<u64>,
    /// The alarm that is raised from now on.
    #[prost(enumeration = "Corruption", tag = "3")]
    pub alarm: i32,
}

/// The reason for the alarm `CORRUPT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Corruption {
    /// No alarm is raised.
    None = 0,
    /// A member has found damage in its own store, and the others are no majority.
    Damaged = 1,
    /// Stores without known damage differ, and no hash has a majority.
    Disputed = 2,
}

impl HealRequest {
    /// Returns the server's entry in a configuration.
    #[must_use]
    pub fn member(&self) -> Member {
        let HealRequest { name, peer_addr, rpc_addr, .. } = self.clone();
        Member { name, peer_addr, rpc_addr }
    }

    /// Encodes the request as the body of a push-pull.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [REQUEST_PREFIX, &self.encode_to_vec()].concat().into()
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<HealRequest> {
        HealRequest::decode(bytes.strip_prefix(REQUEST_PREFIX)?).ok()
    }
}

impl HealReply {
    /// Encodes the reply as the body of a push-pull.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes the body of a push-pull.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<HealReply> {
        HealReply::decode(bytes).ok()
    }
}
