//! Queues the changes that `mokv mirror` has read from the *source* cluster and not yet written to
//! the *target* cluster, and merges them into transactions. Does no I/O.
//!
//! A transaction covers whole consecutive revisions, and has only the last change of each key. So
//! the target only ever shows states that the source has had. The exception is a revision that does
//! not fit into one transaction, which is split. A transaction can have hundreds of keys, because
//! its compares are chained in inner transactions (`bulk/txn_limits.rs`).

use std::collections::{BTreeMap, VecDeque};

use super::ledger::MirroredChange;
use crate::cli::bulk::request_window::BatchedWrite;
use crate::cli::bulk::txn_limits::MAX_CHAINED_KEYS;

/// The maximum size of a transaction with several keys. It stays below the 1.5 MiB that a server
/// accepts by default.
const MAX_TXN_BYTES: usize = 1 << 20;
/// The estimated bytes that a change takes in a request or in memory, in addition to its key and
/// its value.
const OVERHEAD_BYTES: usize = 96;
/// When the backlog reaches this size, the mirror stops reading from the source. Later changes wait
/// in the source's history.
const MAX_BACKLOG_BYTES: usize = 8 << 20;

/// The changes that were read from the source and not yet written to the target, in revision order.
pub(super) struct MirrorBacklog {
    queue: VecDeque<QueuedChange>,
    /// The estimated size of all changes in `queue`. At `MAX_BACKLOG_BYTES`, the mirror stops
    /// reading from the source cluster.
    bytes: usize,
    /// The maximum number of changes in a transaction. It shrinks if the target has lower limits
    /// than the defaults.
    max_keys: usize,
    /// The last revision that the target cluster rejected as too large even on its own. Only this
    /// revision is split to obey `max_keys`; any other is first tried whole, so that it stays
    /// atomic.
    oversized_revision: u64,
}

struct QueuedChange {
    change: MirroredChange,
    revision: u64,
    /// When the mirror received this change from the source cluster, for computing the lag that it
    /// reports.
    arrived_ms: u64,
}

/// Estimates the bytes that `change` adds to a transaction. Its key counts twice: once for the put
/// or delete, and once for the compare that keeps it from overwriting another client's write.
fn estimated_bytes(change: &MirroredChange) -> usize {
    change.bytes() + change.key.len() + OVERHEAD_BYTES
}

/// Returns the last change of each key.
fn last_change_per_key(
    changes: impl Iterator<Item = MirroredChange>,
) -> impl Iterator<Item = MirroredChange> {
    let mut last = BTreeMap::new();
    last.extend(changes.map(|change| (change.key.clone(), change)));
    last.into_values()
}

impl MirrorBacklog {
    pub(super) fn new() -> MirrorBacklog {
        MirrorBacklog {
            queue: VecDeque::new(),
            bytes: 0,
            max_keys: MAX_CHAINED_KEYS,
            oversized_revision: 0,
        }
    }

    /// Appends `changes`, which are pairs of a revision and a change. They must consist of whole
    /// revisions.
    pub(super) fn push(&mut self, changes: &[(u64, MirroredChange)], now_ms: u64) {
        for events in
            changes.chunk_by(|(revision, _), (next_revision, _)| revision == next_revision)
        {
            let (revision, _) = events[0];

            // A revision can put a key and then delete it. Merge first, so that the put never
            // becomes visible even if the revision is split later.
            for change in last_change_per_key(events.iter().map(|(_, change)| change.clone())) {
                self.bytes += estimated_bytes(&change);
                self.queue.push_back(QueuedChange { change, revision, arrived_ms: now_ms });
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_BACKLOG_BYTES
    }

    /// Returns the oldest queued changes that fit into one transaction to the target cluster,
    /// reduced to the last change of each key. Also returns the number of queue entries that they
    /// stand for. Pass that to [`MirrorBacklog::pop`] once the transaction has succeeded; until
    /// then the entries stay queued for a retry.
    pub(super) fn next_txn(&self) -> Option<(Vec<MirroredChange>, usize)> {
        let first = self.queue.front()?;

        // Try to write all changes of the oldest queued revision in one transaction, even if they
        // exceed `max_keys`, so that they stay atomic. Make no such exception if the target cluster
        // has already rejected that revision as too large.
        let stays_whole = |queued: &&QueuedChange| {
            queued.revision == first.revision && queued.revision != self.oversized_revision
        };
        let first_revision_count =
            self.queue.iter().take(MAX_CHAINED_KEYS).take_while(stays_whole).count();

        // Count the changes that fit. The first one always does, however large it is.
        let mut bytes = estimated_bytes(&first.change);
        let following =
            self.queue.iter().take(self.max_keys.max(first_revision_count)).skip(1).take_while(
                |queued| {
                    bytes += estimated_bytes(&queued.change);
                    bytes <= MAX_TXN_BYTES
                },
            );
        let fitting_count = 1 + following.count();

        // If the limit falls inside a revision, stop before that revision, so that it stays atomic.
        // Split it only if it is the first, because the transaction would otherwise be empty.
        let cut_revision = self.queue.get(fitting_count).map(|queued| queued.revision);
        let whole_count = self
            .queue
            .range(..fitting_count)
            .filter(|queued| Some(queued.revision) != cut_revision)
            .count();
        let count = if whole_count > 0 { whole_count } else { fitting_count };
        Some((
            last_change_per_key(self.queue.range(..count).map(|queued| queued.change.clone()))
                .collect(),
            count,
        ))
    }

    /// Removes the first `count` changes, after their transaction has succeeded.
    pub(super) fn pop(&mut self, count: usize) {
        self.bytes -=
            self.queue.drain(..count).map(|queued| estimated_bytes(&queued.change)).sum::<usize>();
    }

    /// Halves the number of changes per transaction, after the target cluster rejected a
    /// transaction of the first `count` queued changes as too large. If those all come from one
    /// source revision, that revision cannot be written atomically, so it may be split from now on.
    pub(super) fn shrink(&mut self, count: usize) {
        self.max_keys = (count / 2).max(1);
        if self.queue[count - 1].revision == self.queue[0].revision {
            self.oversized_revision = self.queue[0].revision;
        }
    }

    /// Returns the revision of the oldest waiting change, and the time of its arrival.
    pub(super) fn oldest(&self) -> Option<(u64, u64)> {
        self.queue.front().map(|queued| (queued.revision, queued.arrived_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the transactions for revisions such as `a=1 b=`, where no value is a delete. The
    /// target has refused the first.
    fn transactions(revisions: &[&str], max_keys: usize) -> Vec<String> {
        let mut backlog = MirrorBacklog { max_keys, oversized_revision: 1, ..MirrorBacklog::new() };
        for (revision, events) in (1..).zip(revisions) {
            let changes = events.split(' ').map(|event| {
                let (key, value) = event.split_once('=').unwrap();
                let value = (!value.is_empty()).then(|| value.to_owned().into());
                (revision, MirroredChange { key: key.to_owned().into(), value, lease: 0 })
            });
            backlog.push(&Vec::from_iter(changes), 0);
        }

        let mut found = Vec::new();
        while let Some((changes, count)) = backlog.next_txn() {
            let text =
                |it: MirroredChange| [it.key, "=".into(), it.value.unwrap_or_default()].concat();
            found.push(
                String::from_utf8(Vec::from_iter(changes.into_iter().map(text)).join(&b' '))
                    .unwrap(),
            );
            backlog.pop(count);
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
}
