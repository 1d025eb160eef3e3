//! Summarizes a range of log entries whose content is on disk but not in memory.

use bytes::Bytes;

use super::{Entry, EntryKind, Index, Term};

/// The terms and the configuration entries of a range of log entries. This is all that Raft needs
/// in memory for entries that are only on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredLogSummary {
    /// The terms of the entries, run-length encoded: one pair for each term, with the index of that
    /// term's first entry in the summarized range. Sorted by index.
    terms: Vec<(Index, Term)>,
    last: Index,
    configurations: Vec<Entry>,
}

impl StoredLogSummary {
    /// Returns the index of the first entry, if there is one.
    #[must_use]
    pub fn first(&self) -> Option<Index> {
        self.terms.first().map(|(first, _)| *first)
    }

    /// Returns the index and the term of the last entry, if there is one.
    #[must_use]
    pub fn last(&self) -> Option<(Index, Term)> {
        self.terms.last().map(|(_, term)| (self.last, *term))
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.first().map_or(0, |first| self.last.next().0 - first.0)
    }

    /// Returns the term of the entry at `index`, or `None` if that index is outside the range.
    #[must_use]
    pub fn term(&self, index: Index) -> Option<Term> {
        if index > self.last {
            return None;
        }
        let started_count = self.terms.partition_point(|(first, _)| *first <= index);
        self.terms[..started_count].last().map(|(_, term)| *term)
    }

    /// Returns the entries that are configurations.
    #[must_use]
    pub fn configurations(&self) -> &[Entry] {
        &self.configurations
    }

    /// Adds the entry that follows the last one.
    pub fn push(&mut self, entry: &Entry) {
        if self.last().is_none_or(|(_, term)| term != entry.term()) {
            self.terms.push((entry.index(), entry.term()));
        }
        self.last = entry.index();
        if entry.kind() == EntryKind::Configuration {
            // Copy the entry's bytes. They may be a slice of the buffer of a whole log file, which
            // they would otherwise keep in memory.
            self.configurations.push(Entry::from_copy(Bytes::copy_from_slice(entry.record())));
        }
    }

    /// Drops the entry at index `from` and all later ones.
    pub fn truncate(&mut self, from: Index) {
        if from <= self.last {
            self.terms.retain(|(first, _)| *first < from);
            self.configurations.retain(|entry| entry.index() < from);
            self.last = from.prev();
        }
    }

    /// Drops the entries before `first_kept`.
    pub fn drop_before(&mut self, first_kept: Index) {
        let term = self.term(first_kept);
        self.terms.retain(|(first, _)| *first > first_kept);
        if let Some(term) = term {
            self.terms.insert(0, (first_kept, term));
        }
        self.configurations.retain(|entry| entry.index() >= first_kept);
    }
}

impl<'a> FromIterator<&'a Entry> for StoredLogSummary {
    fn from_iter<I: IntoIterator<Item = &'a Entry>>(entries: I) -> StoredLogSummary {
        let mut stored = StoredLogSummary::default();
        for entry in entries {
            stored.push(entry);
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_terms_are_those_of_the_entries_that_are_left() {
        let terms = [1, 1, 3, 4, 4, 4];
        let entries =
            Vec::from_iter((1..).zip(terms).map(|(at, it)| Entry::noop(Index(at), Term(it))));
        for (first, end) in (1..9).flat_map(|first| (1..9).map(move |end| (first, end))) {
            let mut stored = StoredLogSummary::from_iter(&entries);
            stored.drop_before(Index(first));
            stored.truncate(Index(end));
            let left = entries.iter().filter(|entry| (first..end).contains(&entry.index().0));
            let found = (0..9).map(Index).filter_map(|index| Some((index, stored.term(index)?)));
            assert!(found.eq(left.clone().map(|it| (it.index(), it.term()))), "{first}..{end}");
            assert_eq!(stored.count(), left.count() as u64);
        }
    }
}
