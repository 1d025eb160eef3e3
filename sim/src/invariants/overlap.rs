//! Any majority of a configuration overlaps with any majority of the next one in the log, so that
//! they cannot make independent decisions (Raft §6, figure 10).

use std::collections::BTreeSet;

use mokv::types::{Configuration, NodeId};

/// Fails if a majority of one configuration can be disjoint from a majority of the other.
pub(super) fn check(before: &Configuration, after: &Configuration) -> Result<(), String> {
    let sets = [&before.voters, &before.outgoing, &after.voters, &after.outgoing];
    let ids: BTreeSet<NodeId> = sets.into_iter().flatten().copied().collect();
    if before.voters.is_empty() {
        return Ok(());
    }

    let ids: Vec<NodeId> = ids.into_iter().collect();
    assert!(ids.len() < 24, "a run has few servers");
    // Represent each set of servers as a bit mask, and try every way to split the servers in two.
    let bits = |set: &BTreeSet<NodeId>| {
        let at = |id: &NodeId| ids.binary_search(id).expect("all are listed");
        set.iter().fold(0u32, |bits, id| bits | 1 << at(id))
    };
    let [old, old_outgoing, new, new_outgoing] = sets.map(bits);
    let has_disjoint_majorities = |chosen: u32| {
        is_majority(chosen, old)
            && is_majority(chosen, old_outgoing)
            && is_majority(!chosen, new)
            && is_majority(!chosen, new_outgoing)
    };

    if (0..1 << ids.len()).any(has_disjoint_majorities) {
        return Err(format!(
            "{:?} with {:?} and {:?} with {:?} have disjoint majorities",
            before.voters, before.outgoing, after.voters, after.outgoing
        ));
    }
    Ok(())
}

/// Returns whether the bit mask `chosen` contains more than half of the bit mask `voters`; true if
/// `voters` is empty.
fn is_majority(chosen: u32, voters: u32) -> bool {
    voters == 0 || (chosen & voters).count_ones() > voters.count_ones() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(voters: &[u64], outgoing: &[u64]) -> Configuration {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        Configuration { voters: set(voters), outgoing: set(outgoing), ..Configuration::default() }
    }

    #[test]
    fn a_joint_change_overlaps_and_a_direct_one_does_not() {
        assert_eq!(check(&of(&[1, 2, 3], &[]), &of(&[3, 4, 5], &[1, 2, 3])), Ok(()));
        assert_eq!(check(&of(&[3, 4, 5], &[1, 2, 3]), &of(&[3, 4, 5], &[])), Ok(()));
        assert_eq!(check(&of(&[1, 2, 3], &[]), &of(&[1, 2, 3, 4], &[])), Ok(()));
        assert!(check(&of(&[1, 2, 3], &[]), &of(&[1, 2, 3, 4, 5], &[])).is_err());
        assert!(check(&of(&[1, 2, 3], &[]), &of(&[3, 4, 5], &[])).is_err());
    }
}
