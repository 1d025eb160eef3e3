//! At most one membership change is in progress. A leader appends a configuration only when the
//! previous one is committed, and an entry of its own term as well (Raft §6; Ongaro's correction of
//! 2015 to the single-server change, thesis §4.1).

use super::configurations::LoggedConfigurations;
use mokv::types::{Entry, Index, NodeId, Term};

/// Checks that the log of leader `id` has at most one uncommitted configuration. `commit` is the
/// highest commit index on any server, which may be ahead of the leader's own.
pub(super) fn check_leader(
    configurations: &LoggedConfigurations,
    id: NodeId,
    commit: Index,
) -> Result<(), String> {
    let uncommitted = configurations.uncommitted_count(id, commit);
    if uncommitted <= 1 {
        Ok(())
    } else {
        Err(format!("{uncommitted} uncommitted changes are in the log of {id}"))
    }
}

/// Checks that a leader appends the configuration `entry` only after it has committed an entry of
/// its own term. `commit_term` is the term of its last committed entry.
pub(super) fn check_proposal(entry: &Entry, commit_term: Option<Term>) -> Result<(), String> {
    if commit_term.is_none_or(|term| term == entry.term()) {
        Ok(())
    } else {
        Err(format!(
            "a change is proposed at {} in term {} while the last committed entry is of {commit_term:?}",
            entry.index(),
            entry.term()
        ))
    }
}
