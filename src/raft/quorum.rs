//! Computes what a majority of the voters has reached, in simple and joint configurations (§5.2,
//! §6).
//!
//! [`majority_value`] returns the greatest value that a majority has reached. For match indexes
//! this is the commit index, and for contact times the last contact with a majority. For the round
//! numbers of answered heartbeats, it is the latest round whose linearizable reads are confirmed. A
//! joint configuration needs a majority of both voter sets, so the result is the smaller of the
//! two.

use std::collections::BTreeSet;

use smallvec::SmallVec;

use crate::types::{Configuration, NodeId};

/// The result of an election, or the vote of one voter. The variants are ordered so that the
/// greatest value that a majority has reached is the result of the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoteResult {
    /// A majority is no longer possible in one of the voter sets.
    Lost,
    /// The election is undecided.
    Pending,
    /// A majority of each voter set has granted its vote.
    Won,
}

/// Returns the greatest value that a majority of the voters has reached, in both voter sets if
/// joint. Returns `None` if there are no voters.
pub(super) fn majority_value<T: Ord + Copy>(
    configuration: &Configuration,
    value_of: impl Fn(NodeId) -> T,
) -> Option<T> {
    let incoming = majority_value_of(&configuration.voters, &value_of)?;
    Some(
        majority_value_of(&configuration.outgoing, &value_of)
            .map_or(incoming, |other| other.min(incoming)),
    )
}

/// Returns the result of an election with these granted and rejected votes. Votes of non-voters do
/// not count.
pub(super) fn vote_result(
    configuration: &Configuration,
    granted: &BTreeSet<NodeId>,
    rejected: &BTreeSet<NodeId>,
) -> VoteResult {
    let vote_of = |voter| {
        if granted.contains(&voter) {
            VoteResult::Won
        } else if rejected.contains(&voter) {
            VoteResult::Lost
        } else {
            VoteResult::Pending
        }
    };
    majority_value(configuration, vote_of).unwrap_or(VoteResult::Lost)
}

fn majority_value_of<T: Ord + Copy>(
    voters: &BTreeSet<NodeId>,
    value_of: &impl Fn(NodeId) -> T,
) -> Option<T> {
    let mut values: SmallVec<T, 8> = voters.iter().map(|&voter| value_of(voter)).collect();
    values.sort_unstable_by(|a, b| b.cmp(a));
    // In descending order, the first n / 2 + 1 voters are a majority, and all have at least the
    // value at index n / 2.
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn configuration(voters: &[u64], outgoing: &[u64]) -> Configuration {
        Configuration {
            voters: voters.iter().copied().map(NodeId).collect(),
            outgoing: outgoing.iter().copied().map(NodeId).collect(),
            ..Configuration::default()
        }
    }

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn without_voters_there_is_no_majority() {
        assert_eq!(majority_value(&configuration(&[], &[]), |_| 7), None);
        assert_eq!(vote_result(&configuration(&[], &[]), &ids(&[]), &ids(&[])), VoteResult::Lost);
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let joint = configuration(&[1, 2, 3], &[3, 4, 5]);
        let value_of = |id: NodeId| if id.0 <= 3 { 9 } else { 4 };
        assert_eq!(majority_value(&joint, value_of), Some(4));
        assert_eq!(vote_result(&joint, &ids(&[1, 2, 3]), &ids(&[])), VoteResult::Pending);
        assert_eq!(vote_result(&joint, &ids(&[1, 2, 3]), &ids(&[4, 5])), VoteResult::Lost);
        assert_eq!(vote_result(&joint, &ids(&[2, 3, 5]), &ids(&[1, 4])), VoteResult::Won);
    }

    #[test]
    fn half_of_an_even_cluster_is_no_majority() {
        let four = configuration(&[1, 2, 3, 4], &[]);
        assert_eq!(vote_result(&four, &ids(&[1, 2]), &ids(&[3])), VoteResult::Pending);
        assert_eq!(vote_result(&four, &ids(&[1, 2]), &ids(&[3, 4])), VoteResult::Lost);
        assert_eq!(vote_result(&four, &ids(&[1, 2, 3]), &ids(&[4])), VoteResult::Won);
    }

    proptest! {
        #[test]
        fn the_majority_value_matches_a_count(values in proptest::collection::vec(0u64..9, 1..8)) {
            let voters: Vec<u64> = (0..values.len() as u64).collect();
            let found = majority_value(&configuration(&voters, &[]), |id| values[id.0 as usize]);
            let reached_by = |floor: u64| values.iter().filter(|&&value| value >= floor).count();
            let expected = (0..9).filter(|&floor| reached_by(floor) > values.len() / 2).max();
            prop_assert_eq!(found, expected);
        }
    }
}
