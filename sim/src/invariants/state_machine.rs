//! State machine safety: no two servers apply different entries at an index (Raft §5.4.3, figure
//! 3), and equal entries produce equal stores.

use std::collections::BTreeMap;

use super::EntryStamp;
use mokv::store::StateHash;
use mokv::types::{Entry, Index, NodeId, Term};

/// The entries that any server applied.
#[derive(Clone, Debug, Default)]
pub(super) struct StateMachineChecker {
    /// For each index from 1: the entry that was applied there, and the current term of the first
    /// server that applied it.
    applied: Vec<(EntryStamp, Term)>,
    /// The hash of the store after some of the indexes, as first reported by any server.
    hashes: BTreeMap<Index, StateHash>,
}

impl StateMachineChecker {
    /// Creates the checker for a cluster that starts from a snapshot, which takes the place of
    /// entry 1.
    pub(super) fn after_snapshot() -> StateMachineChecker {
        let first = (EntryStamp { term: Term(1), crc: 0 }, Term(0));
        StateMachineChecker { applied: vec![first], ..StateMachineChecker::default() }
    }

    /// Returns whether the entry with this index and term was applied.
    pub(super) fn was_applied(&self, index: Index, term: Term) -> bool {
        self.applied.get(position_of(index)).is_some_and(|(stamp, _)| stamp.term == term)
    }

    /// Checks `entry`, which server `id` applies while in `term`, against the entry that other
    /// servers applied at that index. Also returns whether `id` is the first server to apply it.
    pub(super) fn check_apply(
        &mut self,
        id: NodeId,
        term: Term,
        entry: &Entry,
    ) -> (Result<(), String>, bool) {
        let index = entry.index();
        let stamp = EntryStamp::of(entry);
        match self.applied.get(position_of(index)) {
            Some((known, _)) if *known == stamp => (Ok(()), false),
            Some((known, _)) => (
                Err(format!(
                    "{id} applies an entry of term {} at {index}; one of term {} was applied there",
                    stamp.term, known.term
                )),
                false,
            ),
            None if position_of(index) == self.applied.len() => {
                self.applied.push((stamp, term));
                (Ok(()), true)
            }
            None => {
                (Err(format!("{id} applies entry {index} before the previous was applied")), false)
            }
        }
    }

    /// Checks that the store of server `id` has the same hash after `index` as any other store had
    /// there.
    pub(super) fn check_hash(
        &mut self,
        id: NodeId,
        index: Index,
        hash: StateHash,
    ) -> Result<(), String> {
        let known = *self.hashes.entry(index).or_insert(hash);
        if known == hash {
            Ok(())
        } else {
            Err(format!("the store of {id} differs from another's after entry {index}"))
        }
    }

    /// Returns the last entry that was first applied by a server whose term was below `term`. It
    /// was committed before `term` began.
    pub(super) fn last_before(&self, term: Term) -> Option<(Index, EntryStamp)> {
        let earlier = |(_, (_, applied_term)): &(usize, &(EntryStamp, Term))| *applied_term < term;
        let (at, (stamp, _)) = self.applied.iter().enumerate().rev().find(earlier)?;
        Some((Index(at as u64 + 1), *stamp))
    }

    /// Returns the last index that any server applied.
    pub(super) fn last(&self) -> Index {
        Index(self.applied.len() as u64)
    }
}

fn position_of(index: Index) -> usize {
    index.0 as usize - 1
}
