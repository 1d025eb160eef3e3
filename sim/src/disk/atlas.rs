//! Decides which machines may lose data, so that a good copy of all acknowledged data remains.
//!
//! # The rule
//! In every configuration that some server may still act under, the undamaged voters are a majority
//! of `voters`, and of `outgoing` if it is not empty.
//!
//! # Why it is sufficient
//! Acknowledged data was durable on a majority of the voters in force (of both halves of a joint
//! configuration), and any two majorities of one set share a server. So every majority of undamaged
//! voters includes a server that holds the entry. The undamaged voters can elect a leader on their
//! own, and by the election restriction (Raft §5.4.1) that leader holds every committed entry. The
//! next configuration takes effect only through a later entry of the same log (Raft §6), so the
//! earlier entries are committed on its majorities too.
//!
//! # Why it is necessary
//! A damaged server detects its damage at recovery. It quarantines its data and returns under
//! another id as a learner. The old id never votes again. More damage would thus not reveal a wrong value.
//! It would leave a cluster that can never elect a leader, and such a run proves nothing. A wipe
//! counts as damage for the same reason, whatever the disk held.
//!
//! A leader may still promote a damaged learner that had just caught up. So the rule counts damaged
//! learners as voters. A voter whose id is on no disk counts as damaged too (`World::may_damage`).
//!
//! A machine that is only down counts as undamaged: it returns with all acknowledged data. If the
//! policy removes dead voters, it may return too late. Then the damaged voters must be a minority
//! even of the smallest set of voters that the policy may leave.
//!
//! # Which configurations
//! The newest committed one, and every later one in any log. An uncommitted configuration may be
//! rolled back with its entry, and then the previous one is in force again.

use std::collections::BTreeSet;

use mokv::types::{Configuration, NodeId};

/// The machines whose data is damaged or lost.
#[derive(Clone, Debug, Default)]
pub struct Atlas {
    damaged: BTreeSet<NodeId>,
    /// The policy may remove dead voters until this many are left; `None`: never.
    spares: Option<usize>,
}

impl Atlas {
    /// Creates an atlas without damage. Dead voters may be removed from among more than `spares`.
    #[must_use]
    pub fn new(spares: Option<usize>) -> Atlas {
        Atlas { damaged: BTreeSet::new(), spares }
    }

    /// Returns whether the data of `machine` may be damaged as well, while the cluster may act
    /// under any of these configurations.
    pub fn permits<'a>(
        &self,
        configurations: impl IntoIterator<Item = &'a Configuration>,
        machine: NodeId,
    ) -> bool {
        configurations.into_iter().all(|configuration| {
            let bad = |id: &NodeId| *id == machine || self.damaged.contains(id);
            let bad_learners = configuration.learners.iter().filter(|id| bad(id)).count();
            self.majority_remains(&configuration.voters, bad, bad_learners)
                && self.majority_remains(&configuration.outgoing, bad, 0)
        })
    }

    /// Returns whether the damaged servers are a minority of `voters` and of the learners that may
    /// join them, and also of the fewest voters that may remain. An empty set needs no majority.
    fn majority_remains(
        &self,
        voters: &BTreeSet<NodeId>,
        bad: impl Fn(&NodeId) -> bool,
        bad_joining: usize,
    ) -> bool {
        let bad = voters.iter().filter(|id| bad(id)).count() + bad_joining;
        let all = voters.len() + bad_joining;
        let fewest = self.spares.map_or(all, |floor| all.min(floor));
        voters.is_empty() || 2 * bad < fewest
    }

    /// Returns the machines whose data is damaged or lost.
    pub fn machines(&self) -> impl Iterator<Item = NodeId> {
        self.damaged.iter().copied()
    }

    /// Notes that the data of this machine is damaged or lost.
    pub fn damaged(&mut self, machine: NodeId) {
        self.damaged.insert(machine);
    }

    /// Removes a machine that no configuration contains any more, or whose recovery succeeded.
    pub fn replaced(&mut self, machine: NodeId) {
        self.damaged.remove(&machine);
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
    fn a_majority_of_the_voters_stays_undamaged() {
        let mut atlas = Atlas::default();
        let of_five = configuration(&[1, 2, 3, 4, 5], &[]);
        assert!(atlas.permits([&of_five], NodeId(1)));
        atlas.damaged(NodeId(1));
        assert!(atlas.permits([&of_five], NodeId(2)));
        atlas.damaged(NodeId(2));
        assert!(!atlas.permits([&of_five], NodeId(3)));
        assert!(atlas.permits([&of_five], NodeId(2)), "what is damaged can be damaged again");
        assert!(atlas.permits([&of_five], NodeId(9)), "a stranger holds no vote");
    }

    #[test]
    fn the_smallest_set_of_voters_that_removals_may_leave_decides() {
        let mut atlas = Atlas::new(Some(3));
        let of_five = configuration(&[1, 2, 3, 4, 5], &[]);
        assert!(atlas.permits([&of_five], NodeId(1)));
        atlas.damaged(NodeId(1));
        assert!(
            !atlas.permits([&of_five], NodeId(2)),
            "4 and 5 may be removed while they are down"
        );
    }

    #[test]
    fn two_voters_or_one_are_never_damaged() {
        let atlas = Atlas::default();
        assert!(!atlas.permits([&configuration(&[1], &[])], NodeId(1)));
        assert!(!atlas.permits([&configuration(&[1, 2], &[])], NodeId(1)));
    }

    #[test]
    fn both_halves_of_a_joint_configuration_keep_a_majority() {
        let mut atlas = Atlas::default();
        let joint = configuration(&[2, 3, 4], &[1, 2, 3]);
        assert!(atlas.permits([&joint], NodeId(1)));
        atlas.damaged(NodeId(1));
        assert!(!atlas.permits([&joint], NodeId(2)), "3 alone is no majority of the outgoing ones");
        assert!(atlas.permits([&joint], NodeId(4)), "it counts in the incoming half only");
    }

    #[test]
    fn a_damaged_learner_counts_as_the_voter_it_may_become() {
        let mut atlas = Atlas::default();
        let mut with_learner = configuration(&[1, 2, 3], &[]);
        with_learner.learners.insert(NodeId(4));
        assert!(atlas.permits([&with_learner], NodeId(4)));
        atlas.damaged(NodeId(4));
        assert!(!atlas.permits([&with_learner], NodeId(1)), "2 and 3 are no majority of four");
    }

    #[test]
    fn a_replaced_machine_counts_only_in_older_configurations() {
        let mut atlas = Atlas::default();
        atlas.damaged(NodeId(1));
        let before = configuration(&[1, 2, 3], &[]);
        let after = configuration(&[2, 3, 4], &[]);
        assert!(!atlas.permits([&before, &after], NodeId(2)));
        assert!(atlas.permits([&after], NodeId(2)));
        atlas.replaced(NodeId(1));
        assert!(atlas.permits([&after], NodeId(2)));
    }
}
