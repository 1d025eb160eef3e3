//! Leader completeness: an entry that was committed in one term is in the log of every leader of a
//! later term (Raft §5.4, figure 3).
//!
//! It is enough to check the last such entry: by log matching, all earlier entries are then present
//! too.

use super::state_machine::StateMachineChecker;
use mokv::raft::Raft;
use mokv::types::{NodeId, Term};

/// Checks that server `id`, the new leader of `term`, has the last entry that was committed in an
/// earlier term.
pub(super) fn check_leader(
    committed: &StateMachineChecker,
    id: NodeId,
    term: Term,
    raft: &Raft,
) -> Result<(), String> {
    let Some((index, stamp)) = committed.last_before(term) else { return Ok(()) };
    let is_in_snapshot = index < raft.status().first_index;
    if is_in_snapshot || raft.term_at(index) == Some(stamp.term) {
        return Ok(());
    }
    let found = raft.term_at(index);
    Err(format!(
        "{id} leads in term {term} without entry {index} of term {}, which is committed; it has {found:?} there",
        stamp.term
    ))
}
