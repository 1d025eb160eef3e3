//! A leader steps down once a configuration without it is committed (Raft §6, "Cluster membership
//! changes"). Until then it leads without counting itself. So does a learner, until its first commit.

use mokv::raft::Outline;
use mokv::types::{Configuration, NodeId};

/// Checks a leader against the configuration in force.
pub(super) fn leads(
    id: NodeId,
    outline: Outline,
    configuration: &Configuration,
) -> Result<(), String> {
    let is_interim = configuration.learners.contains(&id) && outline.commit < outline.last.index;
    if configuration.is_voter(id) || is_interim || outline.configuration_index > outline.commit {
        Ok(())
    } else {
        let index = outline.configuration_index;
        Err(format!("{id} still leads after its removal was committed at {index}"))
    }
}
