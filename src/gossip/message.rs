//! Defines the gossip messages, and the errors for which a received message is rejected.

use std::net::SocketAddr;

use thiserror::Error;

use crate::types::{ClusterId, NodeId};

use super::member::MemberUpdate;

/// The node id and cluster id of a message's sender. Every message carries them, so that the
/// receiver can reject gossip from another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SenderIdentity {
    pub(super) id: NodeId,
    pub(super) cluster: Option<ClusterId>,
}

/// A datagram: at most one probe message (ping, ping-req, ack or nack), and as many piggybacked
/// updates as fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GossipPacket {
    pub(super) sender: SenderIdentity,
    pub(super) body: PacketBody,
    pub(super) updates: Vec<MemberUpdate>,
}

/// The probe message of a packet (SWIM §3.1). The prober chooses `seq`, and the ack or nack repeats
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PacketBody {
    /// Requests an ack. Only `target` may respond, because another member may have taken over the
    /// target's address.
    Ping { seq: u32, target: NodeId },
    /// Asks the receiver to ping `target` at `addr` on behalf of the sender.
    PingReq { seq: u32, target: NodeId, addr: SocketAddr },
    /// Confirms that the target of a ping is alive. In an indirect probe, the relaying member
    /// forwards the ack to the sender of the ping-req.
    Ack { seq: u32 },
    /// Responds to a ping-req: the relaying member is reachable, but has no ack from the target
    /// (Lifeguard §IV-A).
    Nack { seq: u32 },
    /// Carries only updates.
    Gossip,
}

/// The direction of a push-pull message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PushPullDirection {
    Request,
    Reply,
}

/// A full state sync over a stream: the sender's member table, without members of clusters other
/// than the receiver's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PushPullMessage {
    pub(super) direction: PushPullDirection,
    pub(super) sender: SenderIdentity,
    pub(super) updates: Vec<MemberUpdate>,
}

/// The reason why a message was rejected. A rejected message has no effect.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PacketError {
    /// The message ends before it is complete.
    #[error("the message is cut short")]
    Short,
    /// The message is longer than the protocol allows.
    #[error("the message has {bytes} bytes, at most {limit} are allowed")]
    TooLong {
        /// The size of the message.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// The message is corrupt, or is not a gossip message.
    #[error("the message has the checksum {found:08x}, expected {computed:08x}")]
    Checksum {
        /// The checksum in the message.
        found: u32,
        /// The checksum computed from its bytes.
        computed: u32,
    },
    /// The message has another version of the protocol.
    #[error("the message has the version {0}, this node speaks version 1")]
    Version(u8),
    /// The kind is unknown, or not allowed on this transport.
    #[error("the message has the unexpected kind {0}")]
    Kind(u8),
    /// A field has an invalid value.
    #[error("the message's {0} is invalid")]
    Field(&'static str),
    /// The sender has this node's id: the node dialed itself, or its data directory was copied.
    #[error("the message carries this node's own id: is a data directory used twice?")]
    OwnId,
    /// Another process runs with this node's identity, and started before this one.
    #[error("another process, at {at}, runs with this node's identity")]
    Duplicate {
        /// The address of that process.
        at: String,
    },
    /// The message is a ping for a member that used to have this address.
    #[error("the message is a probe of {target}, which is not this node")]
    WrongTarget {
        /// The member that was pinged.
        target: NodeId,
    },
    /// The sender has no cluster, and this node is configured to [reject such
    /// nodes](super::Config::is_hidden) until it has joined a cluster.
    #[error("the sender has no cluster, and this node only joins an existing one")]
    Hidden,
    /// The sender belongs to another cluster.
    #[error("{node} belongs to cluster {theirs}, this node to {ours}: check the join addresses")]
    ForeignCluster {
        /// The sender.
        node: NodeId,
        /// The sender's cluster.
        theirs: ClusterId,
        /// This node's cluster.
        ours: ClusterId,
    },
}
