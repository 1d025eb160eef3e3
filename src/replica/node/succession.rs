//! Connects [`Succession`](crate::replica::membership::succession::Succession) to the other parts.

use super::Replica;
use crate::replica::action::{Action, Ending};
use crate::replica::membership::succession::predecessor_for;
use crate::types::{ForeignDial, NodeId, Predecessor, Successor};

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
        if is_ours
            && !self.has_left()
            && let Some(text) = self.succession.supersede(successor, &self.raft)
        {
            // Messages and writes that wait would acknowledge something.
            self.output.push_first(Action::End(Ending::Superseded(text)));
        } else if !self.succession.is_superseded() {
            self.succession.dialed(peer, &mut self.raft);
        }
    }
}
