//! Checks that no voter is removed only because it is unreachable. A voter that neither asked to leave nor lost its disk may be removed only by the automatic removal of dead members, and only if enough voters remain.
//!
//! Gossip is only a hint. If every member that gossip declares dead were removed, the set of voters would shrink until a partition or a rolling restart costs the cluster its quorum.

use std::collections::{BTreeMap, BTreeSet};

use mokv::types::{Configuration, Index, NodeId};

/// Tracks the committed set of voters, to check each removal of a voter.
#[derive(Clone, Debug, Default)]
pub(super) struct Floor {
    /// The voters of the last committed configuration, including outgoing ones, and its index.
    voters: BTreeSet<NodeId>,
    index: Index,
    /// Maps each server to its member id in etcd's member list. A removal through the API may name a member id that a server has just claimed, and then permits the removal of that server.
    seats: BTreeMap<NodeId, NodeId>,
    /// Dead voters may be removed as long as at least this many voters remain. `None` forbids their removal.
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
