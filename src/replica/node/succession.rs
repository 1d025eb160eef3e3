//! Connects [`Succession`](crate::replica::membership::succession::Succession) to the other parts.

use super::Replica;
use crate::replica::action::{Action, Ending};
use crate::replica::failure::SUPERSEDED_REMEDY;
use crate::replica::membership::succession::{explain, outranks, predecessor_for};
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

    pub(crate) fn foreign_dial(&mut self, dial: ForeignDial, now_ms: u64) {
        let roster = &self.raft.configuration().roster;
        if let Some(warning) = self.succession.foreign_dial(dial, roster, now_ms) {
            self.event(warning);
        }
    }

    /// Stops this server, because the server at the address of `peer` has succeeded its cluster.
    pub(crate) fn superseded(&mut self, peer: NodeId, successor: Successor) {
        let Predecessor { cluster, node, .. } = successor.predecessor;
        let is_ours = self.membership.cluster().is_some_and(|it| it.0 == cluster) && node == peer.0;
        if is_ours {
            self.stop_superseded(&explain(successor, &self.raft));
        }
        if !self.succession.is_superseded() {
            self.succession.dialed(peer, &mut self.raft);
        }
    }

    /// Stops this member if the cluster of a seed outranks its own.
    pub(crate) fn compare_clusters(&mut self, seed: &Standing) {
        let own =
            Standing { has_writes: self.has_writes(), ..self.membership.standing(&self.raft) };
        if own.cluster == 0 || !outranks(seed, &own, &self.raft) {
            return;
        } else if let Some(predecessor) = seed.forces.filter(|it| it.cluster != seed.cluster) {
            let successor = Successor { cluster: ClusterId(seed.cluster), predecessor };
            return self.stop_superseded(&explain(successor, &self.raft));
        }
        let kind = match seed.replaces.contains(&own.cluster) {
            true => "a cluster that was forced from this member's",
            false => "a second cluster of the same servers, forced or with at least as many voters",
        };
        self.stop_superseded(&format!(
            "{:?} at {:?} belongs to {kind}. If this member has later writes, which that cluster lacks, \
             `mokv snapshot save FILE --data-dir DIR` saves them",
            seed.name, seed.peer_addr
        ));
    }

    /// Returns the value of [`Standing::has_writes`].
    pub(super) fn has_writes(&self) -> bool {
        let forced_at = self.raft.configuration().roster.predecessors.iter().map(|it| it.revision);
        self.store().revision().0 > forced_at.fold(1, u64::max)
    }

    fn stop_superseded(&mut self, cause: &str) {
        if !self.has_left() && self.succession.supersede(&self.raft) {
            // Messages and writes that wait would acknowledge something.
            let text = format!("{cause}. {SUPERSEDED_REMEDY}");
            self.output.push_first(Action::End(Ending::Superseded(text)));
        }
    }
}
