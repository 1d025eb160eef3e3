//! Defines the handshake data with which a cluster that was created by a forced recovery fences the
//! members of the cluster that it replaced. `replica/lifecycle/membership/fencing.rs` explains the
//! protocol.

use super::{ClusterId, NodeId, PredecessorLog};

/// An incoming peer connection from a member of another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignDial {
    /// The dialer's cluster.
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
    /// The member and log position from which the new cluster was created.
    pub predecessor: PredecessorLog,
}
