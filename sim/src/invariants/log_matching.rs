//! Log matching: two logs with an entry of the same index and term are equal up to this entry (Raft
//! §5.3, figure 3).
//!
//! By induction, it is enough to check that an index and a term determine the same entry, and the
//! same term of the previous entry, on all servers.

use std::collections::BTreeMap;

use super::EntryStamp;
use mokv::types::{Entry, Index, Term};

/// Each entry that any server wrote, with the term of the previous entry.
#[derive(Clone, Debug, Default)]
pub(super) struct LogMatchingChecker {
    written: BTreeMap<(Index, Term), (Entry, Option<Term>)>,
}

impl LogMatchingChecker {
    /// Returns the log that ends with the entry at `index` and `term`, without the entries in the
    /// cluster's initial snapshot.
    pub(super) fn up_to(&self, index: Index, term: Term) -> Vec<&Entry> {
        let entries = std::iter::successors(self.written.get(&(index, term)), |(entry, before)| {
            self.written.get(&(entry.index().prev(), (*before)?))
        });
        let mut entries: Vec<&Entry> = entries.map(|(entry, _)| entry).collect();
        entries.reverse();
        entries
    }

    /// Checks consecutive entries that a server writes against those that any server wrote before.
    /// `before` is the term of the preceding entry, if it is known.
    pub(super) fn check_write(
        &mut self,
        mut before: Option<Term>,
        entries: &[Entry],
    ) -> Result<(), String> {
        for entry in entries {
            let key = (entry.index(), entry.term());
            let known = self.written.entry(key).or_insert_with(|| (entry.clone(), before));
            if EntryStamp::of(&known.0) != EntryStamp::of(entry) {
                return Err(format!("two different entries at {} of term {}", key.0, key.1));
            }
            known.1 = known.1.or(before);
            if before.is_some() && known.1 != before {
                return Err(format!(
                    "entry {} of term {} follows one of term {:?} and also one of {:?}",
                    key.0, key.1, known.1, before
                ));
            }
            before = Some(entry.term());
        }
        Ok(())
    }
}
