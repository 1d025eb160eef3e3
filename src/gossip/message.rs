//! Defines the messages between members, and the reasons for refusing one.

use std::net::SocketAddr;

use thiserror::Error;

use crate::types::{ClusterId, NodeId};

use super::member::Update;

/// The sender of a message. Every message carries it, so that clusters never mix by accident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sender {
    pub(super) id: NodeId,
    pub(super) cluster: Option<ClusterId>,
}

/// A datagram: at most one step of a probe, and as many updates as fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) sender: Sender,
    pub(super) body: Body,
    pub(super) updates: Vec<Update>,
}

/// A step of a probe (SWIM §3.1). The sender chooses `seq`, and the answer repeats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Body {
    /// Requests an ack. Only `target` may answer: another member may have its address by now.
    Ping { seq: u32, target: NodeId },
    /// Asks the receiver to ping `target` at `addr` on behalf of the sender.
    PingReq { seq: u32, target: NodeId, addr: SocketAddr },
    /// Confirms that the target of a ping is alive. A helper forwards it to the origin.
    Ack { seq: u32 },
    /// Tells the origin that the helper is alive but has no ack from the target (Lifeguard §IV-A).
    Nack { seq: u32 },
    /// Carries only updates.
    Gossip,
}

/// The direction of a push-pull message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Half {
    Request,
    Reply,
}

/// A stream message: all updates that the sender has and the receiver may see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PushPull {
    pub(super) half: Half,
    pub(super) sender: Sender,
    pub(super) updates: Vec<Update>,
}

/// The reason why a message was refused. A refused message has no effect.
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
    /// The message is damaged, or is not a gossip message.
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
    /// The sender has this node's id: the node dialled itself, or its data directory was copied.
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
    NotForUs {
        /// The member that was pinged.
        target: NodeId,
    },
    /// The sender has no cluster, and this node is [hidden](super::Config::is_hidden) from it.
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
