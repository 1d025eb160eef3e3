//! Checks Raft's safety properties at every step of a test (§5.2, figure 3).

use std::collections::BTreeMap;

use super::disk::{AppliedState, Disk};
use crate::raft::quorum;
use crate::types::{Configuration, Entry, HardState, Index, NodeId, Term};

/// The history of a test cluster that is needed to check the safety properties.
#[derive(Debug, Default)]
pub(super) struct Invariants {
    leaders: BTreeMap<Term, NodeId>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
    terms: BTreeMap<NodeId, Term>,
    /// Each entry that was ever written, with the term of the entry before it.
    written: BTreeMap<(Index, Term), (Entry, Term)>,
    /// Each entry that was ever applied, with the term of the first server that applied it.
    committed: BTreeMap<Index, (Entry, Term)>,
    /// The digest of the state after each applied entry.
    digests: BTreeMap<Index, u64>,
    /// For each pending read, the commit index when it was requested.
    reads: BTreeMap<u64, Index>,
}

impl Invariants {
    /// Checks election safety: a term has at most one leader.
    pub(super) fn check_election_safety(&mut self, id: NodeId, term: Term) {
        let leader = *self.leaders.entry(term).or_insert(id);
        assert_eq!(leader, id, "two leaders in term {term}");
    }

    /// Checks leader completeness: a leader's log holds all entries committed before its term.
    pub(super) fn check_leader_completeness(
        &self,
        term: Term,
        holds: impl Fn(Index, Term) -> bool,
    ) {
        let mut earlier = self.committed.values().filter(|(_, by)| *by < term);
        if let Some((entry, _)) = earlier.next_back() {
            assert!(holds(entry.index(), entry.term()), "the leader of {term} lacks {entry:?}");
        }
    }

    /// Checks that durable terms never fall and that a durable vote never changes within a term.
    pub(super) fn check_hard_state(&mut self, id: NodeId, hard_state: HardState) {
        let term = self.terms.entry(id).or_default();
        assert!(hard_state.term >= *term, "the term of {id} falls on its disk");
        *term = hard_state.term;
        if let Some(vote) = hard_state.vote {
            let known = *self.votes.entry((id, hard_state.term)).or_insert(vote);
            assert_eq!(known, vote, "{id} votes twice in term {}", hard_state.term);
        }
    }

    /// Checks log matching: equal index and term mean equal entries and equal terms before them.
    pub(super) fn check_log_matching(&mut self, entry: &Entry, previous_term: Term) {
        let key = (entry.index(), entry.term());
        let known = self.written.entry(key).or_insert_with(|| (entry.clone(), previous_term));
        assert_eq!(*known, (entry.clone(), previous_term), "two logs differ before {entry:?}");
    }

    /// Checks state machine safety: all servers apply the same entry to the same state.
    pub(super) fn check_state_machine_safety(
        &mut self,
        term: Term,
        entry: &Entry,
        state: &AppliedState,
    ) {
        let known = self.committed.entry(entry.index()).or_insert_with(|| (entry.clone(), term));
        assert_eq!(known.0, *entry, "two entries were committed at {}", entry.index());
        let digest = *self.digests.entry(entry.index()).or_insert(state.digest);
        assert_eq!(digest, state.digest, "two states at {}", entry.index());
    }

    /// Checks that a majority holds a committed entry durably.
    pub(super) fn check_durable_on_majority<'a>(
        &self,
        entry: &Entry,
        configuration: &Configuration,
        disk_of: impl Fn(NodeId) -> &'a Disk,
    ) {
        if !self.committed.contains_key(&entry.index()) {
            let holds =
                quorum::majority_value(configuration, |voter| disk_of(voter).contains(entry));
            assert_eq!(
                holds,
                Some(true),
                "{entry:?} was committed but is not on a majority's disks"
            );
        }
    }

    /// Checks that an installed snapshot holds the same state as the entries that it replaces.
    pub(super) fn check_installed_snapshot(&self, state: &AppliedState) {
        assert_eq!(
            self.digests.get(&state.applied),
            Some(&state.digest),
            "the snapshot at {} is of another state",
            state.applied
        );
    }

    pub(super) fn record_read(&mut self, context: u64) {
        self.reads.insert(context, self.committed_index());
    }

    /// Checks linearizability: a read sees everything that was committed when it was requested.
    pub(super) fn check_read(&mut self, context: u64, index: Option<Index>) {
        let asked_at = self.reads.remove(&context).expect("each read is answered once");
        if let Some(index) = index {
            assert!(index >= asked_at, "read {context} misses entries {index} to {asked_at}");
        }
    }

    /// Drops a read whose server crashed.
    pub(super) fn forget_read(&mut self, context: u64) {
        self.reads.remove(&context);
    }

    pub(super) fn committed_index(&self) -> Index {
        self.committed.last_key_value().map_or(Index(0), |(&index, _)| index)
    }
}
