//! Election safety: at most one leader is elected in a term (Raft §5.2, figure 3).

use std::collections::BTreeMap;

use mokv::types::{NodeId, Term};

/// The leader of each term.
#[derive(Clone, Debug, Default)]
pub(super) struct ElectionChecker {
    leaders: BTreeMap<Term, NodeId>,
}

impl ElectionChecker {
    pub(super) fn check_leader(&mut self, id: NodeId, term: Term) -> Result<(), String> {
        let leader = *self.leaders.entry(term).or_insert(id);
        if leader == id {
            Ok(())
        } else {
            Err(format!("{leader} and {id} both lead in term {term}"))
        }
    }
}
