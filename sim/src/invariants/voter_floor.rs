//! Checks that no voter is removed only because it is unreachable. A voter that neither asked to
//! leave nor lost its disk may be removed only by the automatic removal of dead members, and only
//! if enough voters remain.
//!
//! Gossip is only a hint. If every member that gossip declares dead were removed, the set of voters
//! would shrink until a partition or a rolling restart costs the cluster its quorum.

use std::collections::{BTreeMap, BTreeSet};

use mokv::types::{Configuration, Index, NodeId};

/// Tracks the committed set of voters, to check each removal of a voter.
#[derive(Clone, Debug, Default)]
pub(super) struct VoterFloorChecker {
    /// The voters of the last committed configuration, including outgoing ones, and its index.
    voters: BTreeSet<NodeId>,
    index: Index,
    /// Maps each server to its member id in etcd's member list. A removal through the API may name
    /// a member id that a server has just claimed, and then permits the removal of that server.
    member_ids: BTreeMap<NodeId, NodeId>,
    /// Dead voters may be removed as long as at least this many voters remain. `None` forbids their
    /// removal.
    min_voters: Option<usize>,
}

impl VoterFloorChecker {
    pub(super) fn new(min_voters: Option<usize>) -> VoterFloorChecker {
        VoterFloorChecker { min_voters, ..VoterFloorChecker::default() }
    }

    /// Returns the index of the last committed configuration.
    pub(super) fn index(&self) -> Index {
        self.index
    }

    /// Checks a configuration that was committed at `index`. The servers in `removable` may lose
    /// their votes.
    pub(super) fn check_commit(
        &mut self,
        index: Index,
        configuration: &Configuration,
        removable: &BTreeSet<NodeId>,
    ) -> Result<(), String> {
        if index <= self.index {
            return Ok(());
        }

        self.index = index;
        let voters = &configuration.voters | &configuration.outgoing;
        let before = std::mem::replace(&mut self.voters, voters);
        let has_enough_voters =
            self.min_voters.is_some_and(|floor| configuration.voters.len() >= floor);
        self.member_ids.extend(
            configuration
                .member_list
                .entries
                .iter()
                .map(|entry| (NodeId(entry.node), NodeId(entry.id))),
        );
        let is_removable = |id| {
            self.member_ids.get(id).into_iter().chain([id]).any(|alias| removable.contains(alias))
        };

        let lost = before.iter().find(|id| !configuration.is_voter(**id) && !is_removable(*id));
        match lost {
            Some(id) if !has_enough_voters => {
                Err(format!("{id} lost its vote at {index} without asking to leave"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
