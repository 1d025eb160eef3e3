//! Defines the messages with which servers choose the creator of their cluster. `replica/membership/founding.rs`
//! explains their use.

use bytes::Bytes;
use prost::Message;

use super::NodeId;

/// Tells these messages from the gossip that shares their connections. Servers of earlier releases
/// close the connection.
const PREFIX: &[u8] = b"mokv-found";

/// A server's promise to help only this candidate create a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pledge {
    /// The candidate.
    pub node: NodeId,
    /// The checksum of its name, by which its successor is known if it loses its disk.
    pub name: u64,
}

/// The state of a server, as a question or as the answer to one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Standing {
    /// The server.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Its `host:port` for peers.
    #[prost(string, tag = "3")]
    pub peer_addr: String,
    /// The number of the question.
    #[prost(uint64, tag = "4")]
    pub number: u64,
    /// The hash of the backup that its data comes from, or 0.
    #[prost(fixed64, tag = "5")]
    pub origin: u64,
    /// Its cluster, or 0.
    #[prost(fixed64, tag = "6")]
    pub cluster: u64,
    /// That cluster has a leader.
    #[prost(bool, tag = "7")]
    pub has_leader: bool,
    /// It may become a candidate.
    #[prost(bool, tag = "8")]
    pub may_create: bool,
    /// It asks for pledges.
    #[prost(bool, tag = "9")]
    pub is_candidate: bool,
    /// All servers of its list answer it.
    #[prost(bool, tag = "10")]
    pub sees_all: bool,
    /// The candidate that has its durable pledge, or 0.
    #[prost(fixed64, tag = "11")]
    pub pledge: u64,
}

impl Standing {
    /// Encodes the message as the body of a push-pull.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [PREFIX, &self.encode_to_vec()].concat().into()
    }

    /// Decodes the body of a push-pull. Returns `None` if it is anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Standing> {
        let is_valid = |it: &Standing| it.node != 0 && it.name.len().max(it.peer_addr.len()) <= 255;
        Standing::decode(bytes.strip_prefix(PREFIX)?).ok().filter(is_valid)
    }

    /// Returns a pledge to this server.
    #[must_use]
    pub fn to_pledge(&self) -> Pledge {
        Pledge { node: NodeId(self.node), name: crc32fast::hash(self.name.as_bytes()).into() }
    }
}
