//! Defines members and updates, and which of two updates takes precedence.
//!
//! An update has a state and an incarnation, a number that only its member raises. Updates about
//! one member are totally ordered, by incarnation and then by state; the greater wins. So nodes
//! that received the same updates in any order, any number of times, agree (SWIM §4.2).
//!
//! ```text
//!                                  known at incarnation i
//!   received at j     Alive        Suspect        Dead         Left
//!   Alive             j >  i       j >  i         j >  i       j >  i
//!   Suspect           j >= i       j >  i         j >  i       j >  i      the received update
//!   Dead              j >= i       j >= i         j >  i       j >  i      wins when ...
//!   Left              j >= i       j >= i         j >= i       j >  i
//! ```
//!
//! In the SWIM paper, the dead state is final. Here a greater incarnation overrides it, because a
//! member that restarts with its data directory keeps its id and must be able to rejoin.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use strum::{AsRefStr, VariantArray};

use crate::types::{ClusterId, NodeId};

use super::config::GossipIdentity;

/// The greatest incarnation that is accepted in a suspect, dead or left update. An alive update may
/// be one higher, so that it can refute such an update.
///
/// Without this limit, a member could not refute an update with the incarnation `u64::MAX`.
/// Incarnations begin at the wall clock in Unix milliseconds, which reaches this limit in the
/// year 10889.
pub(super) const MAX_INCARNATION: u64 = 1 << 48;

/// The state of a member according to gossip. At equal incarnations, a later variant takes
/// precedence over an earlier one. Metrics use the variant's name in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, AsRefStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum GossipState {
    /// The member answers probes, or has refuted a suspicion.
    Alive,
    /// The member did not answer a probe, and may still refute the suspicion. It still counts as
    /// live and is still probed.
    Suspect,
    /// The suspicion timeout expired without a refutation.
    Dead,
    /// The member announced that it is leaving the cluster permanently.
    Left,
}

impl GossipState {
    /// Returns true if a member in this state is probed and receives gossip.
    #[must_use]
    pub fn is_live(self) -> bool {
        match self {
            GossipState::Alive | GossipState::Suspect => true,
            GossipState::Dead | GossipState::Left => false,
        }
    }
}

/// The entry of one member in this node's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipMember {
    /// The member's id. A member that lost its data directory returns with a new id.
    pub id: NodeId,
    /// The human-readable name. A member and its replacement may share one.
    pub name: String,
    /// The cluster that the member reports.
    pub cluster: Option<ClusterId>,
    /// The IP address and port as the member itself sees them. Other members may not be able to
    /// reach this address.
    pub addr: SocketAddr,
    /// `host:port` for Raft peers.
    pub peer_addr: String,
    /// `host:port` for clients.
    pub rpc_addr: String,
    /// The SWIM incarnation number, which only the member itself raises. The name, cluster and
    /// addresses do not change within one incarnation.
    pub incarnation: u64,
    /// The state of the member, according to the latest update that this node has merged.
    pub state: GossipState,
    /// The time at which this node learned of `state`, on this node's clock.
    pub since_ms: u64,
}

/// The fields that only the member itself may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberMetadata {
    pub(super) name: String,
    pub(super) cluster: Option<ClusterId>,
    pub(super) addr: SocketAddr,
    pub(super) peer_addr: String,
    pub(super) rpc_addr: String,
}

/// The state that an update reports for a member, with the extra data that is sent for that state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReportedStatus {
    Alive,
    /// The member is suspected by the listed members, whose own probes of it failed. There is at
    /// least one, and at most [`MAX_CONFIRMERS`](super::limits::MAX_CONFIRMERS).
    Suspect {
        confirmers: BTreeSet<NodeId>,
    },
    /// The member is dead. `forget_in_ms` is the time left until its entry is removed from the
    /// member table. Forwarding the update never extends that time, so nodes cannot keep the entry
    /// forever by sending it to each other.
    Dead {
        forget_in_ms: u32,
    },
    /// The member has left. `forget_in_ms` is the time left until its entry is removed from the
    /// member table.
    Left {
        forget_in_ms: u32,
    },
}

/// The state of one member, as sent from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberUpdate {
    pub(super) id: NodeId,
    pub(super) incarnation: u64,
    pub(super) status: ReportedStatus,
    pub(super) metadata: MemberMetadata,
}

/// The incarnation and the state of an update, compared in that order. Of two updates about one
/// member, the one with the greater pair wins.
pub(super) type UpdatePrecedence = (u64, GossipState);

impl ReportedStatus {
    pub(super) fn state(&self) -> GossipState {
        match self {
            ReportedStatus::Alive => GossipState::Alive,
            ReportedStatus::Suspect { .. } => GossipState::Suspect,
            ReportedStatus::Dead { .. } => GossipState::Dead,
            ReportedStatus::Left { .. } => GossipState::Left,
        }
    }
}

impl MemberUpdate {
    pub(super) fn precedence(&self) -> UpdatePrecedence {
        (self.incarnation, self.status.state())
    }

    /// Returns true if the update reports a dead or left member whose retention time has run out.
    pub(super) fn is_expired(&self) -> bool {
        match self.status {
            ReportedStatus::Alive | ReportedStatus::Suspect { .. } => false,
            ReportedStatus::Dead { forget_in_ms } | ReportedStatus::Left { forget_in_ms } => {
                forget_in_ms == 0
            }
        }
    }

    /// Returns the table entry of a member that was unknown before this update.
    pub(super) fn into_member(self, now_ms: u64) -> GossipMember {
        let MemberMetadata { name, cluster, addr, peer_addr, rpc_addr } = self.metadata;
        GossipMember {
            id: self.id,
            name,
            cluster,
            addr,
            peer_addr,
            rpc_addr,
            incarnation: self.incarnation,
            state: self.status.state(),
            since_ms: now_ms,
        }
    }
}

impl GossipMember {
    /// Returns the table entry with which this node starts: alive, with the configured identity.
    pub(super) fn from_identity(identity: GossipIdentity, now_ms: u64) -> GossipMember {
        let GossipIdentity { id, name, cluster, addr, peer_addr, rpc_addr, incarnation } = identity;
        let state = GossipState::Alive;
        GossipMember {
            id,
            name,
            cluster,
            addr,
            peer_addr,
            rpc_addr,
            incarnation,
            state,
            since_ms: now_ms,
        }
    }

    pub(super) fn precedence(&self) -> UpdatePrecedence {
        (self.incarnation, self.state)
    }

    pub(super) fn metadata(&self) -> MemberMetadata {
        MemberMetadata {
            name: self.name.clone(),
            cluster: self.cluster,
            addr: self.addr,
            peer_addr: self.peer_addr.clone(),
            rpc_addr: self.rpc_addr.clone(),
        }
    }
}

/// Returns true if members of these two clusters may exchange gossip. A node without a cluster is
/// joining, and may exchange gossip with any cluster.
pub(super) fn are_clusters_compatible(one: Option<ClusterId>, other: Option<ClusterId>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one == other,
        (None, _) | (_, None) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_precedence_matches_the_documented_table() {
        use GossipState::{Alive, Dead, Left, Suspect};
        let states = [Alive, Suspect, Dead, Left];
        // For each received and known state: whether the update wins at j < i, j = i, j > i.
        let never_equal = [false, false, true];
        let even_equal = [false, true, true];
        for heard in states {
            for known in states {
                let expected = match (heard, known) {
                    (Alive, Alive | Suspect | Dead | Left) => never_equal,
                    (Suspect, Alive) => even_equal,
                    (Suspect, Suspect | Dead | Left) => never_equal,
                    (Dead, Alive | Suspect) => even_equal,
                    (Dead, Dead | Left) => never_equal,
                    (Left, Alive | Suspect | Dead) => even_equal,
                    (Left, Left) => never_equal,
                };
                let wins = [6, 7, 8].map(|j: u64| (j, heard) > (7, known));
                assert_eq!(wins, expected, "{heard:?} against {known:?}");
            }
        }
    }

    #[test]
    fn only_two_different_clusters_are_incompatible() {
        let a = Some(ClusterId(1));
        let b = Some(ClusterId(2));
        assert!(
            are_clusters_compatible(a, a)
                && are_clusters_compatible(a, None)
                && are_clusters_compatible(None, b)
                && are_clusters_compatible(None, None)
        );
        assert!(!are_clusters_compatible(a, b));
    }
}
