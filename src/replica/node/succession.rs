//! Connects [`Succession`](crate::replica::membership::succession::Succession) to the other parts.

use super::Replica;
use crate::replica::action::{Action, Ending};
use crate::replica::failure::SUPERSEDED_REMEDY;
use crate::replica::membership::neighbours::Neighbour;
use crate::replica::membership::succession::{explain, fences, predecessor_for};
use crate::types::{ClusterId, ForeignDial, NodeId, Predecessor, Standing, Successor};

impl<R> Replica<R> {
    /// Returns the answer to a dial from another cluster, if this cluster has replaced that one.
    #[must_use]
    pub fn predecessor_for(&self, dial: &ForeignDial) -> Option<Predecessor> {
        predecessor_for(dial, &self.raft.configuration().roster)
    }

    /// Returns the members of a replaced cluster that keep dialing this server, with their hosts.
    pub fn former_members(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &str)> {
        self.succession.former_members(now_ms)
    }

    /// Returns the members of other clusters that answer at the address of a seed or a member.
    pub fn neighbours(&self, now_ms: u64) -> impl Iterator<Item = &Neighbour> {
        self.neighbours.current(now_ms)
    }

    /// Asks the server at the address of a member that takes no link. It may be empty, or in another cluster.
    pub(crate) fn dial_failed(&mut self, peer: NodeId) {
        self.succession.dialed(peer, &mut self.raft);
        if let Some(member) =
            self.raft.configuration().members.get(&peer).filter(|_| !self.is_displaced)
        {
            self.ask_standing(member.peer_addr.clone());
        }
    }

    pub(crate) fn foreign_dial(&mut self, dial: ForeignDial, now_ms: u64) {
        self.membership.dialed();
        let roster = &self.raft.configuration().roster;
        if let Some(warning) = self.succession.foreign_dial(dial, roster, now_ms) {
            self.event(warning);
        }
    }

    /// Stops this server, because the server at the address of `peer` has succeeded its cluster.
    pub(crate) fn superseded(&mut self, peer: NodeId, successor: Successor) {
        let Predecessor { cluster, node, .. } = successor.predecessor;
        let is_ours = self.membership.cluster().is_some_and(|it| it.0 == cluster) && node == peer.0;
        if is_ours && self.raft.configuration().contains(peer) {
            self.stop_superseded(&explain(successor, &self.raft));
        }
        if !self.succession.is_superseded() {
            self.succession.dialed(peer, &mut self.raft);
        }
    }

    /// Stops this member if `other` is in a successor of its cluster, and reports any other cluster.
    pub(crate) fn compare_clusters(&mut self, other: &Standing, now_ms: u64) {
        let Some(own) = self.membership.cluster() else { return };
        if !fences(other, own, &self.raft) {
            self.neighbours.answered(other, own, now_ms).into_iter().for_each(|it| self.event(it));
        } else if let Some(predecessor) = other.forces.filter(|it| it.cluster != other.cluster) {
            let successor = Successor { cluster: ClusterId(other.cluster), predecessor };
            self.stop_superseded(&explain(successor, &self.raft));
        } else {
            self.stop_superseded(&format!(
                "{:?} at {:?} belongs to a cluster that was forced from this member's. If this member has later \
                 writes, which that cluster lacks, `mokv snapshot save FILE --data-dir DIR` saves them",
                other.name, other.peer_addr
            ));
        }
    }

    fn stop_superseded(&mut self, cause: &str) {
        if !self.has_left() && self.succession.supersede(&self.raft) {
            // Messages and writes that wait would acknowledge something.
            let text = format!("{cause}. {SUPERSEDED_REMEDY}");
            self.output.push_first(Action::End(Ending::Superseded(text)));
        }
    }
}
