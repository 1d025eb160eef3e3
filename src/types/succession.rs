//! Defines what a member of a forced cluster and a member of the cluster that it replaced tell each
//! other in the handshake of a link. `replica/membership/succession.rs` explains the protocol.

use super::{ClusterId, NodeId, Predecessor};

/// A dial for a link from a member of another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignDial {
    /// The dialer's cluster.
    pub cluster: ClusterId,
    /// The dialer.
    pub from: NodeId,
    /// The member that the dialer expects at this address.
    pub to: NodeId,
    /// The host from which the dial came, for people.
    pub host: String,
}

/// The answer that the dialer's cluster was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Successor {
    /// The forced cluster.
    pub cluster: ClusterId,
    /// The member from whose data it was forced.
    pub predecessor: Predecessor,
}
