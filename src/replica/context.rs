//! Bundles the state that all components of a replica use: the configuration, the leadership, Raft,
//! the peers and the output queue.

use super::config::ReplicaConfig;
use super::output::ReplicaOutput;
use super::peers::PeerTable;
use crate::raft::Raft;
use crate::types::{NodeId, Term};

/// A term, and its leader if that is known.
pub(crate) type LeaderEpoch = (Term, Option<NodeId>);

/// The term and the leader that the replica last observed. They are updated once per
/// `Replica::advance`, so Raft itself may already know a later term or leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeadershipView {
    /// The id of this server.
    pub(crate) local: NodeId,
    pub(crate) term: Term,
    pub(crate) leader: Option<NodeId>,
    /// The time at which the term or the leader last changed.
    pub(crate) since_ms: u64,
}

impl LeadershipView {
    pub(crate) fn new(local: NodeId) -> LeadershipView {
        LeadershipView { local, term: Term::default(), leader: None, since_ms: 0 }
    }

    /// Returns whether this server leads.
    pub(crate) fn is_local(&self) -> bool {
        self.leader == Some(self.local)
    }

    /// Returns the term and its leader as one value, which changes whenever either does.
    pub(crate) fn epoch(&self) -> LeaderEpoch {
        (self.term, self.leader)
    }

    /// Returns the leader, if it is another server and the link to it is up.
    pub(crate) fn connected_leader(&self, peers: &PeerTable) -> Option<NodeId> {
        self.leader.filter(|leader| peers.is_connected(*leader))
    }
}

/// Borrows the fields of the replica that all its components share. A function that needs only a
/// few of them takes those as parameters instead.
#[derive(Debug)]
pub(crate) struct ReplicaContext<'a, R> {
    pub(crate) config: &'a ReplicaConfig,
    pub(crate) leadership: &'a LeadershipView,
    pub(crate) raft: &'a mut Raft,
    pub(crate) peers: &'a PeerTable,
    pub(crate) output: &'a mut ReplicaOutput<R>,
}
