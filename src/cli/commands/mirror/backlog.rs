//! Holds the changes that wait for the target, and merges them into transactions. Does no I/O.
//!
//! A transaction has whole consecutive revisions, with the last change of each key. So the target only shows
//! states that the source has had. Only a revision that does not fit into a transaction is split.
//! The compares of a transaction are chained in inner transactions (`commands/batch.rs`).

use std::collections::{BTreeMap, VecDeque};

use super::ledger::Change;
use crate::cli::commands::batch::MAX_CHAINED_KEYS;
use crate::cli::commands::flight::Write;

/// The most bytes of a transaction with several keys. By default, a server accepts 1.5 MiB.
const MAX_TXN_BYTES: usize = 1 << 20;
/// The bytes of a change in a request or in memory, beside its key and its value.
const OVERHEAD_BYTES: usize = 96;
/// The size at which the mirror stops reading. Further changes wait in the source's history.
const MAX_BYTES: usize = 8 << 20;

pub(super) struct Backlog {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    /// The most changes of a transaction. It falls if the target has lower limits than the defaults.
    most_keys: usize,
    /// The last revision that the target has refused alone. No other is split for `most_keys`.
    refused: u64,
}

struct Waiting {
    change: Change,
    revision: u64,
    arrived_ms: u64,
}

/// Returns the size of a change in a request, which has its key twice.
fn cost(change: &Change) -> usize {
    change.bytes() + change.key.len() + OVERHEAD_BYTES
}

/// Returns the last change of each key.
fn merged(changes: impl Iterator<Item = Change>) -> impl Iterator<Item = Change> {
    let mut last = BTreeMap::new();
    last.extend(changes.map(|change| (change.key.clone(), change)));
    last.into_values()
}

impl Backlog {
    pub(super) fn new() -> Backlog {
        Backlog { waiting: VecDeque::new(), bytes: 0, most_keys: MAX_CHAINED_KEYS, refused: 0 }
    }

    /// Appends whole revisions.
    pub(super) fn push(&mut self, changes: &[(u64, Change)], now_ms: u64) {
        for events in changes.chunk_by(|a, b| a.0 == b.0) {
            // A revision can put a key and then delete it. No part of it may show that put.
            for change in merged(events.iter().map(|(_, change)| change.clone())) {
                self.bytes += cost(&change);
                self.waiting.push_back(Waiting {
                    change,
                    revision: events[0].0,
                    arrived_ms: now_ms,
                });
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    /// Returns the next transaction, and the number of waiting changes that it covers.
    pub(super) fn front(&self) -> Option<(Vec<Change>, usize)> {
        let first = self.waiting.front()?;
        let stays_whole =
            |it: &&Waiting| it.revision == first.revision && it.revision != self.refused;
        let own = self.waiting.iter().take(MAX_CHAINED_KEYS).take_while(stays_whole).count();

        let mut bytes = cost(&first.change);
        let further = self.waiting.iter().take(self.most_keys.max(own)).skip(1).take_while(|it| {
            bytes += cost(&it.change);
            bytes <= MAX_TXN_BYTES
        });
        let fitting = 1 + further.count();

        let cut = self.waiting.get(fitting).map(|it| it.revision);
        let whole = self.waiting.range(..fitting).filter(|it| Some(it.revision) != cut).count();
        let count = if whole > 0 { whole } else { fitting };
        Some((merged(self.waiting.range(..count).map(|it| it.change.clone())).collect(), count))
    }

    /// Removes the changes of a transaction that is done.
    pub(super) fn pop(&mut self, count: usize) {
        self.bytes -= self.waiting.drain(..count).map(|it| cost(&it.change)).sum::<usize>();
    }

    /// Notes that the target has refused a transaction of this many changes for its size.
    pub(super) fn shrink(&mut self, count: usize) {
        self.most_keys = (count / 2).max(1);
        if self.waiting[count - 1].revision == self.waiting[0].revision {
            self.refused = self.waiting[0].revision;
        }
    }

    /// Returns the revision of the oldest waiting change, and the time of its arrival.
    pub(super) fn oldest(&self) -> Option<(u64, u64)> {
        self.waiting.front().map(|it| (it.revision, it.arrived_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the transactions for revisions such as `a=1 b=`, where no value is a delete. The target has refused the first.
    fn transactions(revisions: &[&str], most_keys: usize) -> Vec<String> {
        let mut backlog = Backlog { most_keys, refused: 1, ..Backlog::new() };
        for (revision, events) in (1..).zip(revisions) {
            let changes = events.split(' ').map(|event| {
                let (key, value) = event.split_once('=').unwrap();
                let value = (!value.is_empty()).then(|| value.to_owned().into());
                (revision, Change { key: key.to_owned().into(), value, lease: 0 })
            });
            backlog.push(&Vec::from_iter(changes), 0);
        }

        let mut found = Vec::new();
        while let Some((changes, count)) = backlog.front() {
            let text = |it: Change| [it.key, "=".into(), it.value.unwrap_or_default()].concat();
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
