//! Defines the handshake data with which a new cluster *fences* (stops) the members of the cluster
//! that it replaced, so that both cannot serve at once.
//!
//! A *forced recovery* creates the new cluster from one member's log. When a former member connects
//! to that member, the handshake rejects it with a [`SuccessorCluster`], and the former member
//! stops. `replica/lifecycle/membership/fencing.rs` explains the protocol.

use super::{ClusterId, NodeId, PredecessorLog};

/// An incoming peer connection from a member of another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignDial {
    /// The id of the cluster to which the connecting server belongs.
    pub cluster: ClusterId,
    /// The dialer's node id.
    pub from: NodeId,
    /// The member that the dialer expects at this address.
    pub to: NodeId,
    /// The host that the connection came from. Used only in messages for operators.
    pub host: String,
}

/// The handshake response that notifies a dialer that a forced recovery has replaced its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuccessorCluster {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The member of the old cluster on which `force-new-cluster` was run, and the last entry of
    /// its log that the new cluster has kept.
    pub predecessor: PredecessorLog,
}
