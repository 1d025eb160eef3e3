//! No server loses its vote only because it is unreachable. A voter that neither asked to leave nor
//! lost its disk is removed only by the policy for dead members, and only if enough voters remain.
//!
//! Gossip is only a hint. A policy that removed every member that gossip declares dead would shrink
//! the quorum until a partition or a rolling restart loses it.

use std::collections::{BTreeMap, BTreeSet};

use mokv::types::{Configuration, Index, NodeId};

/// The voters.
#[derive(Clone, Debug, Default)]
pub(super) struct Floor {
    /// The voters of the last committed configuration, including outgoing ones, and its index.
    voters: BTreeSet<NodeId>,
    index: Index,
    /// The id of each server's seat. A tool may remove a reservation that a server has just taken.
    seats: BTreeMap<NodeId, NodeId>,
    /// Dead voters may be removed while at least this many remain; `None`: never.
    spares: Option<usize>,
}

impl Floor {
    pub(super) fn new(spares: Option<usize>) -> Floor {
        Floor { spares, ..Floor::default() }
    }

    /// Returns the index of the last committed configuration.
    pub(super) fn index(&self) -> Index {
        self.index
    }

    /// Checks a configuration that was committed at `index`. The servers in `may_go` may lose their votes.
    pub(super) fn commits(
        &mut self,
        index: Index,
        configuration: &Configuration,
        may_go: &BTreeSet<NodeId>,
    ) -> Result<(), String> {
        if index <= self.index {
            return Ok(());
        }
        self.index = index;
        let voters = &configuration.voters | &configuration.outgoing;
        let before = std::mem::replace(&mut self.voters, voters);
        let is_spared = self.spares.is_some_and(|floor| configuration.voters.len() >= floor);
        self.seats
            .extend(configuration.roster.seats.iter().map(|it| (NodeId(it.node), NodeId(it.id))));
        let may_go = |id| self.seats.get(id).into_iter().chain([id]).any(|it| may_go.contains(it));
        let lost = before.iter().find(|id| !configuration.is_voter(**id) && !may_go(*id));
        match lost {
            Some(id) if !is_spared => {
                Err(format!("{id} lost its vote at {index} without asking to leave"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
