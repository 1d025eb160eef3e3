//! Checks that a leader steps down once a configuration in which it is not a voter is committed
//! (Raft §6, "Cluster membership changes"). Until then it leads without counting itself. A learner
//! may also lead as an interim leader, but only while its log has uncommitted entries.

use mokv::raft::RaftSummary;
use mokv::types::{Configuration, NodeId};

/// Checks that leader `id` is still allowed to lead under `configuration`, its latest one.
pub(super) fn check_leader(
    id: NodeId,
    summary: RaftSummary,
    configuration: &Configuration,
) -> Result<(), String> {
    let is_interim = configuration.learners.contains(&id) && summary.commit < summary.last.index;
    if configuration.is_voter(id) || is_interim || summary.configuration_index > summary.commit {
        Ok(())
    } else {
        let index = summary.configuration_index;
        Err(format!("{id} still leads after its removal was committed at {index}"))
    }
}
