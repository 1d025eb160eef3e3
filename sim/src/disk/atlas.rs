//! The fault atlas decides which servers may lose data, so that an intact copy of all acknowledged
//! data remains. A server is *faulty* if its data is corrupt or lost, and *intact* otherwise.
//!
//! # The rule
//! In every configuration that some server may still act under, the intact voters are a majority of
//! `voters`, and of `outgoing` if it is not empty.
//!
//! # Why it is sufficient
//! Acknowledged data was durable on a majority of the voters in force (of both halves of a joint
//! configuration), and any two majorities of one set share a server. So every majority of intact
//! voters includes a server that holds the entry. The intact voters can elect a leader on their
//! own, and by the election restriction (Raft §5.4.1) that leader holds every committed entry. The
//! next configuration takes effect only through a later entry of the same log (Raft §6), so the
//! earlier entries are committed on its majorities too.
//!
//! # Why it is necessary
//! A server detects corruption during recovery. It quarantines its data and returns under another
//! id as a learner, so the old id never votes again. More corruption than the rule allows would
//! therefore not expose a wrong value. It would only leave a cluster that can never elect a leader,
//! and such a run proves nothing. For the same reason, a wiped server counts as faulty, whatever
//! its disk held.
//!
//! A leader may still promote a faulty learner that had just caught up, so the rule counts faulty
//! learners as voters. A voter whose id is on no disk counts as faulty too
//! (`SimWorld::may_lose_data`).
//!
//! A server that is only down counts as intact, because it returns with all acknowledged data. If
//! the cluster removes dead voters automatically, it may return too late. The faulty voters must
//! then be a minority even of the smallest set of voters that those removals may leave.
//!
//! # Which configurations
//! The rule applies to the newest committed configuration, and to every later one in any log. An
//! uncommitted configuration may be rolled back with its entry, and then the previous one is in
//! force again.

use std::collections::BTreeSet;

use mokv::types::{Configuration, NodeId};

/// Tracks the servers whose data is corrupt or lost, and decides whether one more server may lose
/// its data.
#[derive(Clone, Debug, Default)]
pub struct FaultAtlas {
    faulty: BTreeSet<NodeId>,
    /// The number of voters that the automatic removal of dead voters must leave. `None` if that
    /// removal is disabled.
    voter_floor: Option<usize>,
}

impl FaultAtlas {
    /// Creates an atlas without faulty servers. `voter_floor` is the number of voters that the
    /// automatic removal of dead voters must leave, or `None` if that removal is disabled.
    #[must_use]
    pub fn new(voter_floor: Option<usize>) -> FaultAtlas {
        FaultAtlas { faulty: BTreeSet::new(), voter_floor }
    }

    /// Returns whether `node` may lose its data too, so that each of `configurations` still has a
    /// majority of intact voters.
    pub fn permits<'a>(
        &self,
        configurations: impl IntoIterator<Item = &'a Configuration>,
        node: NodeId,
    ) -> bool {
        configurations.into_iter().all(|configuration| {
            let is_faulty = |id: &NodeId| *id == node || self.faulty.contains(id);
            let faulty_learners = configuration.learners.iter().filter(|id| is_faulty(id)).count();
            self.majority_remains(&configuration.voters, is_faulty, faulty_learners)
                && self.majority_remains(&configuration.outgoing, is_faulty, 0)
        })
    }

    /// Returns whether the faulty servers are a minority of `voters`, counting the faulty learners
    /// as voters. They must also be a minority of the fewest voters that the removal of dead voters
    /// may leave. An empty set needs no majority.
    fn majority_remains(
        &self,
        voters: &BTreeSet<NodeId>,
        is_faulty: impl Fn(&NodeId) -> bool,
        faulty_learners: usize,
    ) -> bool {
        let faulty_count = voters.iter().filter(|id| is_faulty(id)).count() + faulty_learners;
        let voter_count = voters.len() + faulty_learners;
        let min_voter_count = self.voter_floor.map_or(voter_count, |floor| voter_count.min(floor));
        voters.is_empty() || 2 * faulty_count < min_voter_count
    }

    /// Returns the servers whose data is corrupt or lost.
    pub fn faulty_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.faulty.iter().copied()
    }

    /// Records that the data of this server is corrupt or lost.
    pub fn mark_faulty(&mut self, node: NodeId) {
        self.faulty.insert(node);
    }

    /// Stops counting a server as faulty, because no configuration contains it any more or its
    /// recovery succeeded.
    pub fn clear_faulty(&mut self, node: NodeId) {
        self.faulty.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(voters: &[u64], outgoing: &[u64]) -> Configuration {
        let ids = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        Configuration { voters: ids(voters), outgoing: ids(outgoing), ..Configuration::default() }
    }

    #[test]
    fn a_majority_of_the_voters_stays_intact() {
        let mut atlas = FaultAtlas::default();
        let of_five = configuration(&[1, 2, 3, 4, 5], &[]);
        assert!(atlas.permits([&of_five], NodeId(1)));
        atlas.mark_faulty(NodeId(1));
        assert!(atlas.permits([&of_five], NodeId(2)));
        atlas.mark_faulty(NodeId(2));
        assert!(!atlas.permits([&of_five], NodeId(3)));
        assert!(atlas.permits([&of_five], NodeId(2)), "what is damaged can be damaged again");
        assert!(atlas.permits([&of_five], NodeId(9)), "a stranger holds no vote");
    }

    #[test]
    fn the_smallest_set_of_voters_that_removals_may_leave_decides() {
        let mut atlas = FaultAtlas::new(Some(3));
        let of_five = configuration(&[1, 2, 3, 4, 5], &[]);
        assert!(atlas.permits([&of_five], NodeId(1)));
        atlas.mark_faulty(NodeId(1));
        assert!(
            !atlas.permits([&of_five], NodeId(2)),
            "4 and 5 may be removed while they are down"
        );
    }

    #[test]
    fn two_voters_or_one_are_never_corrupted() {
        let atlas = FaultAtlas::default();
        assert!(!atlas.permits([&configuration(&[1], &[])], NodeId(1)));
        assert!(!atlas.permits([&configuration(&[1, 2], &[])], NodeId(1)));
    }

    #[test]
    fn both_halves_of_a_joint_configuration_keep_a_majority() {
        let mut atlas = FaultAtlas::default();
        let joint = configuration(&[2, 3, 4], &[1, 2, 3]);
        assert!(atlas.permits([&joint], NodeId(1)));
        atlas.mark_faulty(NodeId(1));
        assert!(!atlas.permits([&joint], NodeId(2)), "3 alone is no majority of the outgoing ones");
        assert!(atlas.permits([&joint], NodeId(4)), "it counts in the incoming half only");
    }

    #[test]
    fn a_faulty_learner_counts_as_the_voter_it_may_become() {
        let mut atlas = FaultAtlas::default();
        let mut with_learner = configuration(&[1, 2, 3], &[]);
        with_learner.learners.insert(NodeId(4));
        assert!(atlas.permits([&with_learner], NodeId(4)));
        atlas.mark_faulty(NodeId(4));
        assert!(!atlas.permits([&with_learner], NodeId(1)), "2 and 3 are no majority of four");
    }

    #[test]
    fn a_replaced_machine_counts_only_in_older_configurations() {
        let mut atlas = FaultAtlas::default();
        atlas.mark_faulty(NodeId(1));
        let before = configuration(&[1, 2, 3], &[]);
        let after = configuration(&[2, 3, 4], &[]);
        assert!(!atlas.permits([&before, &after], NodeId(2)));
        assert!(atlas.permits([&after], NodeId(2)));
        atlas.clear_faulty(NodeId(1));
        assert!(atlas.permits([&after], NodeId(2)));
    }
}
