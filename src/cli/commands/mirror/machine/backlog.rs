//! Queues the changes that the mirror has read and not yet written, and cuts them into
//! transactions.
//!
//! A transaction covers whole consecutive revisions, so the target shows only states that the
//! source has had. There are two exceptions. A revision that does not fit into one transaction is
//! split. And candidates with one parent rank by their creation revision, so a transaction creates
//! only the first of them, and leaves the others in the queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::change::MirroredChange;
use crate::cli::bulk::txn_limits::MAX_CHAINED_KEYS;

/// The maximum size of a transaction with several keys. It stays below the 1.5 MiB that a server
/// accepts by default.
const MAX_TXN_BYTES: usize = 1 << 20;
/// When the backlog reaches this size, the mirror stops reading from the source. Later changes wait
/// in the source's history.
const MAX_BACKLOG_BYTES: usize = 8 << 20;

/// The changes that wait for a transaction, oldest first.
pub(super) struct MirrorBacklog {
    queue: VecDeque<MirroredChange>,
    /// The estimated size of `queue`.
    bytes: usize,
    /// The maximum number of changes in a transaction. It shrinks if the target has lower limits
    /// than the defaults.
    max_keys: usize,
    /// The last revision that could not be written whole. Any other is first tried whole, even if
    /// it exceeds `max_keys` or the caller's size.
    split_revision: Option<u64>,
}

impl MirrorBacklog {
    pub(super) fn new() -> MirrorBacklog {
        MirrorBacklog {
            queue: VecDeque::new(),
            bytes: 0,
            max_keys: MAX_CHAINED_KEYS,
            split_revision: None,
        }
    }

    pub(super) fn front(&self) -> Option<&MirroredChange> {
        self.queue.front()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_BACKLOG_BYTES
    }

    pub(super) fn push(&mut self, change: MirroredChange) {
        self.bytes += change.estimated_bytes();
        self.queue.push_back(change);
    }

    /// Appends the events of whole revisions. A revision can put a key and then delete it. Only the
    /// delete is queued, so that the put never becomes visible, even if the revision is split.
    pub(super) fn push_events(&mut self, events: &[MirroredChange]) {
        for revision in events.chunk_by(|event, next| event.revision == next.revision) {
            last_change_per_key(revision).for_each(|index| self.push(revision[index].clone()));
        }
    }

    /// Returns changes that were taken and not written to the front of the queue.
    pub(super) fn put_back(&mut self, changes: Vec<MirroredChange>) {
        for change in changes.into_iter().rev() {
            self.bytes += change.estimated_bytes();
            self.queue.push_front(change);
        }
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.bytes = 0;
    }

    /// Takes the changes of the next transaction, with about `max_bytes`. A key may have several.
    pub(super) fn take(&mut self, max_bytes: usize) -> Vec<MirroredChange> {
        let count = self.fitting_count(max_bytes.min(MAX_TXN_BYTES));
        let mut changes = Vec::from_iter(self.queue.drain(..count));
        self.bytes -= changes.iter().map(MirroredChange::estimated_bytes).sum::<usize>();

        let deferred = defer_candidates(&mut changes);
        self.put_back(deferred);
        changes
    }

    /// Halves the transactions, after the target has rejected the first `count` changes as too
    /// large.
    pub(super) fn shrink(&mut self, count: usize) {
        self.max_keys = self.max_keys.min(count / 2).max(1);
        if self.queue[count - 1].event_revision() == self.queue[0].event_revision() {
            self.split_first_revision();
        }
    }

    /// Allows the oldest queued revision to be written in several transactions.
    pub(super) fn split_first_revision(&mut self) {
        self.split_revision = self.queue.front().and_then(MirroredChange::event_revision);
    }

    /// Returns the number of changes for the next transaction. The first one always fits.
    fn fitting_count(&self, max_bytes: usize) -> usize {
        let first_revision = self.queue.front().and_then(MirroredChange::event_revision);
        let whole_revision = first_revision.filter(|_| first_revision != self.split_revision);

        let mut bytes = 0;
        let mut whole_count = 0;
        for (index, change) in self.queue.iter().enumerate() {
            let revision = change.event_revision();
            if index > 0
                && (revision.is_none() || revision != self.queue[index - 1].event_revision())
            {
                whole_count = index;
            }

            bytes += change.estimated_bytes();
            let fits = if whole_revision.is_some() && whole_count == 0 {
                index < MAX_CHAINED_KEYS && bytes <= MAX_TXN_BYTES
            } else {
                index < self.max_keys && bytes <= max_bytes
            };
            if index > 0 && !fits {
                return if whole_count > 0 { whole_count } else { index };
            }
        }
        self.queue.len()
    }
}

/// Returns the index of the last change of each key, in the order of the keys.
pub(super) fn last_change_per_key(changes: &[MirroredChange]) -> impl Iterator<Item = usize> {
    let indexes = changes.iter().enumerate().map(|(index, change)| (&change.key, index));
    BTreeMap::from_iter(indexes).into_values()
}

/// Removes and returns the puts of the candidates that need a later transaction: those behind
/// another new candidate of their parent, and those whose key `changes` must delete first.
///
/// A candidate that `changes` also deletes holds up no other. So the mirror can keep up with a lock
/// that changes hands faster than the target commits.
fn defer_candidates(changes: &mut Vec<MirroredChange>) -> Vec<MirroredChange> {
    if changes.iter().all(|change| change.rank.is_none()) {
        return Vec::new();
    }

    let mut last_deletes = BTreeMap::new();
    for (index, change) in changes.iter().enumerate().filter(|(_, change)| change.value.is_none()) {
        last_deletes.insert(change.key.clone(), index);
    }

    // The creation revision of the candidates that this transaction may create for each parent.
    let mut admitted = BTreeMap::<Vec<u8>, Option<i64>>::new();
    let mut deferred_keys = BTreeSet::<Bytes>::new();
    let mut deferred = Vec::new();
    for (index, change) in std::mem::take(changes).into_iter().enumerate() {
        let last_delete = last_deletes.get(&change.key);
        if let Some((parent, created)) = change.place()
            && last_delete.is_none_or(|deleted| *deleted < index)
        {
            let own = last_delete.is_none().then_some(created);
            if own.is_none() || admitted.get(parent).is_some_and(|first| *first != own) {
                deferred_keys.insert(change.key.clone());
                admitted.insert(parent.to_vec(), None);
            } else {
                admitted.insert(parent.to_vec(), own);
            }
        }

        if deferred_keys.contains(&change.key) {
            deferred.push(change)
        } else {
            changes.push(change)
        }
    }
    deferred
}

#[cfg(test)]
mod tests {
    use super::super::change::CandidateRank;
    use super::*;

    /// Returns the transactions for revisions such as `a=1 b=`, where no value is a delete. A put
    /// of `+` creates a candidate, whose parent is the first letter. The first revision may be
    /// split.
    fn transactions(revisions: &[&str], max_keys: usize) -> Vec<String> {
        let mut backlog =
            MirrorBacklog { max_keys, split_revision: Some(1), ..MirrorBacklog::new() };
        for (revision, events) in (1..).zip(revisions) {
            let changes = events.split(' ').map(|event| {
                let (key, value) = event.split_once('=').unwrap();
                let rank = CandidateRank { parent_bytes: 1, create_revision: revision as i64 };
                MirroredChange {
                    value: (!value.is_empty()).then(|| value.to_owned().into()),
                    revision,
                    arrived_ms: Some(0),
                    rank: (value == "+").then_some(rank),
                    ..MirroredChange::delete(key.to_owned().into())
                }
            });
            backlog.push_events(&Vec::from_iter(changes));
        }

        let mut found = Vec::new();
        while backlog.front().is_some() {
            let changes = backlog.take(usize::MAX);
            let texts = last_change_per_key(&changes).map(|index| {
                let MirroredChange { key, value, .. } = changes[index].clone();
                format!("{}={}", key.escape_ascii(), value.unwrap_or_default().escape_ascii())
            });
            found.push(Vec::from_iter(texts).join(" "));
        }
        assert_eq!(backlog.bytes, 0);
        found
    }

    #[test]
    fn whole_revisions_are_merged_and_only_a_large_one_is_split() {
        assert_eq!(transactions(&["a=1 b=1", "a=2", "b="], 4), ["a=2 b="]);
        assert_eq!(transactions(&["a=1", "b=1 c=1 d=1", "e=1"], 3), ["a=1", "b=1 c=1 d=1", "e=1"]);
        assert_eq!(transactions(&["a=1 b=1 c=1", "d=1"], 2), ["a=1 b=1", "c=1 d=1"]);
        assert_eq!(transactions(&["a=1 b=1 a="], 1), ["a=", "b=1"]);
        assert_eq!(transactions(&["a=1 b=1", "c=1 d=1"], 1), ["a=1", "b=1", "c=1 d=1"]);
    }

    #[test]
    fn a_large_value_has_a_transaction_of_its_own() {
        let large = format!("b={}", "v".repeat(MAX_TXN_BYTES));
        assert_eq!(transactions(&["a=1", &large, "c=1"], 9), ["a=1", &large, "c=1"]);
    }

    #[test]
    fn candidates_of_one_parent_are_created_one_revision_at_a_time() {
        assert_eq!(transactions(&["a2=+", "a1=+", "b1=+", "a1=x"], 9), ["a2=+ b1=+", "a1=x"]);
        assert_eq!(transactions(&["a2=+ a3=+", "a1=+"], 9), ["a2=+ a3=+", "a1=+"]);
        assert_eq!(transactions(&["a1=+", "a2=+", "a1=", "a3=+"], 9), ["a1= a2=+", "a3=+"]);
        assert_eq!(transactions(&["a1=", "a1=+", "a2=+"], 9), ["a1=", "a1=+", "a2=+"]);
    }
}
