//! Reconstructs the order of writes from the responses in a history: which write has which
//! revision.
//!
//! ```text
//!   revision     1          2          3          4          5          6 ..
//!            +----------+----------+----------+----------+----------+ - - - -
//!            | set k1=7 | set k2=9 |   gap    | del k1   | set k1=8 |  beyond
//!            +----------+----------+----------+----------+----------+ - - - -
//!   known by   its own    a read of             its own    a list
//!              response   k2; the set's         response   of all keys
//!                         response was lost
//! ```
//!
//! The revision of a write is known from its own response. If that was lost, any read that returned
//! the written value gives the revision, because each value is written only once. Every revision
//! belongs to a client's write, except revision 1, which is the empty store. A *gap* is a revision
//! whose write got no response and was not observed by any read. More such writes may follow the
//! last known revision.

use std::collections::BTreeMap;

use crate::history::{
    CallResult, ClientCall, ClientHistory, ClientOperation, WorkloadKey, WorkloadValue,
};
use mokv::types::Revision;

use super::{AnomalyKind, HistoryAnomaly};

/// The order of writes, as far as the responses in a history reveal it.
#[derive(Debug)]
pub(super) struct WriteLog {
    /// The operation that wrote each revision, indexed by revision. `None` for revision 0 and for
    /// gaps. The log never ends in a gap.
    writes: Vec<Option<usize>>,
    /// The revision of each operation, if it is a write that is known to have taken effect.
    revisions: Vec<Option<Revision>>,
    /// The log of every key that a write may have changed.
    keys: BTreeMap<WorkloadKey, KeyLog>,
}

/// The known writes of one key.
#[derive(Debug, Default)]
struct KeyLog {
    /// The writes whose revisions are known, in revision order, each with the key's value
    /// afterwards.
    writes: Vec<(Revision, Option<WorkloadValue>)>,
    /// The invocation time of the first indeterminate delete: one that may or may not have taken
    /// effect.
    unknown_delete_us: Option<u64>,
}

/// A value and its revision, as returned by a read.
#[derive(Clone, Copy, Debug)]
struct ObservedValue {
    key: WorkloadKey,
    value: WorkloadValue,
    revision: Revision,
    /// The index of the read in the history.
    reader: usize,
    /// The time at which the read completed.
    at_us: u64,
}

impl WriteLog {
    /// Reconstructs the log of `history`. Fails if a read returned a value that no write explains,
    /// or if the reported revisions contradict each other.
    pub(super) fn of(history: &ClientHistory) -> Result<WriteLog, HistoryAnomaly> {
        let writers = writers(history);
        let mut revisions = vec![None; history.operations.len()];
        for (id, operation) in history.operations.iter().enumerate() {
            if let Some((_, CallResult::Written(revision))) = operation.completion() {
                revisions[id] = Some(*revision);
            }
        }

        // A read also reveals the revision of a write whose own response was lost.
        for observed in observed_values(history) {
            let writer = observed.writer(history, &writers)?;
            let known_revision = *revisions[writer].get_or_insert(observed.revision);
            if known_revision != observed.revision {
                let ObservedValue { key, value, revision, reader, .. } = observed;
                let what = format!(
                    "{key} was read as {value} with revision {revision}; its write has {known_revision}"
                );
                let other = first_reader(history, value);
                let ids = [Some(writer), Some(reader), other].into_iter().flatten().collect();
                return Err(HistoryAnomaly::new(AnomalyKind::Numbering, what, history, ids));
            }
        }

        let writes = by_revision(history, &revisions)?;
        let mut log = WriteLog { writes, revisions, keys: BTreeMap::new() };
        log.index_by_key(history);
        Ok(log)
    }

    fn index_by_key(&mut self, history: &ClientHistory) {
        for id in self.writes.iter().flatten() {
            let operation = &history.operations[*id];
            let Some((key, after)) = effect(&operation.call) else { continue };
            let revision = self.revisions[*id].expect("it stands at its revision");
            self.keys.entry(key).or_default().writes.push((revision, after));
        }
        for (id, operation) in history.operations.iter().enumerate() {
            let Some((key, after)) = effect(&operation.call) else { continue };
            if self.revisions[id].is_none() && operation.may_have_written() && after.is_none() {
                let key_log = self.keys.entry(key).or_default();
                key_log.unknown_delete_us.get_or_insert(operation.invoked_us);
            }
        }
    }

    /// Returns the write of a revision, if it is known.
    pub(super) fn write_of(&self, revision: Revision) -> Option<usize> {
        self.writes.get(revision.0 as usize).copied().flatten()
    }

    /// Returns the revision of an operation, if it is a write that is known to have taken effect.
    pub(super) fn revision_of(&self, id: usize) -> Option<Revision> {
        self.revisions[id]
    }

    /// Returns every key that a write may have changed.
    pub(super) fn keys(&self) -> impl Iterator<Item = WorkloadKey> {
        self.keys.keys().copied()
    }

    /// Returns the revisions, up to the last known one, whose writes are unknown. Revision 1 is the
    /// empty store and needs no write.
    pub(super) fn gaps(&self) -> impl Iterator<Item = Revision> {
        let numbered = (0..).zip(&self.writes).skip(2);
        numbered.filter(|(_, write)| write.is_none()).map(|(revision, _)| Revision(revision))
    }

    /// Returns the first known write of `key` after `revision`.
    pub(super) fn next_write(&self, key: WorkloadKey, revision: Revision) -> Option<Revision> {
        let writes = &self.keys.get(&key)?.writes;
        let next = writes.partition_point(|(at, _)| *at <= revision);
        writes.get(next).map(|(at, _)| *at)
    }

    /// Returns the last known write of `key` before `revision`.
    pub(super) fn last_write(&self, key: WorkloadKey, revision: Revision) -> Option<Revision> {
        let writes = &self.keys.get(&key)?.writes;
        let next = writes.partition_point(|(at, _)| *at < revision);
        writes[..next].last().map(|(at, _)| *at)
    }

    /// Returns whether the last known write of `key` before `revision` set a value.
    pub(super) fn is_set_before(&self, key: WorkloadKey, revision: Revision) -> bool {
        let Some(KeyLog { writes, .. }) = self.keys.get(&key) else { return false };
        let next = writes.partition_point(|(at, _)| *at < revision);
        writes[..next].last().is_some_and(|(_, after)| after.is_some())
    }

    /// Returns the earliest linearization point, at or after `floor`, at which a read of `key`
    /// could have returned `found`, or `None` if there is no such point.
    ///
    /// A point is identified by the last revision before it. `found` is the revision of the
    /// returned value, or `None` if the key was missing. `completed_us` is the time at which the
    /// read completed.
    pub(super) fn earliest_point(
        &self,
        key: WorkloadKey,
        found: Option<Revision>,
        floor: Revision,
        completed_us: u64,
    ) -> Option<Revision> {
        match found {
            Some(revision) => {
                let point = revision.max(floor);
                let overwritten = self.next_write(key, revision).is_some_and(|next| next <= point);
                (!overwritten).then_some(point)
            }
            None => self.first_point_without(key, floor, completed_us),
        }
    }

    /// Returns the earliest linearization point, at or after `floor`, at which `key` may have been
    /// missing: after a known delete, or in a gap that an indeterminate delete could fill.
    fn first_point_without(
        &self,
        key: WorkloadKey,
        floor: Revision,
        completed_us: u64,
    ) -> Option<Revision> {
        let Some(KeyLog { writes, unknown_delete_us }) = self.keys.get(&key) else {
            return Some(floor);
        };

        let before = writes.partition_point(|(at, _)| *at <= floor);
        let may_be_deleted = unknown_delete_us.is_some_and(|invoked_us| invoked_us <= completed_us);

        let mut point = floor;
        let mut held = before.checked_sub(1).map(|last| writes[last]);
        let mut later = writes[before..].iter();
        loop {
            let Some((set_at, Some(_))) = held else { return Some(point) };
            let next = later.next().copied();
            let gap = may_be_deleted.then(|| self.first_gap_after(set_at));
            if let Some(gap) = gap.filter(|gap| next.is_none_or(|(at, _)| *gap < at)) {
                return Some(point.max(gap));
            }
            point = next?.0;
            held = next;
        }
    }

    /// Returns the first revision after `revision` whose write is unknown, or the end of the log.
    fn first_gap_after(&self, revision: Revision) -> Revision {
        let after = (revision.0..).skip(1).find(|at| self.write_of(Revision(*at)).is_none());
        Revision(after.expect("revisions beyond the last have no known write"))
    }
}

/// Returns the key that a write changes, and its value afterwards.
pub(super) fn effect(call: &ClientCall) -> Option<(WorkloadKey, Option<WorkloadValue>)> {
    match call {
        ClientCall::Set { key, value } => Some((*key, Some(*value))),
        ClientCall::Delete { key } => Some((*key, None)),
        ClientCall::Get { .. }
        | ClientCall::StaleGet { .. }
        | ClientCall::List
        | ClientCall::Txn
        | ClientCall::Range => None,
    }
}

/// Maps each value to the `Set` operation that wrote it.
fn writers(history: &ClientHistory) -> BTreeMap<WorkloadValue, usize> {
    let mut writers = BTreeMap::new();
    for (id, operation) in history.operations.iter().enumerate() {
        if let ClientCall::Set { value, .. } = operation.call {
            let other = writers.insert(value, id);
            assert!(other.is_none(), "{value} is set twice: {operation}");
        }
    }
    writers
}

/// Returns every value that a read returned, including stale reads.
fn observed_values(history: &ClientHistory) -> impl Iterator<Item = ObservedValue> {
    history.operations.iter().enumerate().flat_map(|(reader, operation)| {
        let answer = operation.completion();
        let at_us = answer.map_or(0, |(at_us, _)| at_us);
        values_read(operation).into_iter().map(move |(key, value, revision)| ObservedValue {
            key,
            value,
            revision,
            reader,
            at_us,
        })
    })
}

/// Returns the key, value and revision of each entry that `operation` read.
fn values_read(operation: &ClientOperation) -> Vec<(WorkloadKey, WorkloadValue, Revision)> {
    match operation.completion() {
        Some((_, CallResult::Read(Some((value, revision))))) => {
            let key = operation.call.key().expect("a read is of one key");
            vec![(key, *value, *revision)]
        }
        Some((_, CallResult::Listed(entries))) => {
            let entries = entries.iter();
            entries.map(|(key, (value, revision))| (*key, *value, *revision)).collect()
        }
        Some((
            _,
            CallResult::Read(None)
            | CallResult::Written(_)
            | CallResult::NotDone
            | CallResult::Unknown,
        ))
        | None => Vec::new(),
    }
}

/// Returns an operation that read `value`.
fn first_reader(history: &ClientHistory, value: WorkloadValue) -> Option<usize> {
    observed_values(history)
        .find(|observed| observed.value == value)
        .map(|observed| observed.reader)
}

impl ObservedValue {
    /// Returns the `Set` that wrote this value. Fails if there is none, or if the read cannot have
    /// observed that `Set`.
    fn writer(
        &self,
        history: &ClientHistory,
        writers: &BTreeMap<WorkloadValue, usize>,
    ) -> Result<usize, HistoryAnomaly> {
        let ObservedValue { key, value, .. } = self;
        let phantom = |why: String, ids| {
            let what = format!("{key} was read as {value}, {why}");
            HistoryAnomaly::new(AnomalyKind::Phantom, what, history, ids)
        };
        let Some(&writer) = writers.get(value) else {
            return Err(phantom("which was never written".to_owned(), vec![self.reader]));
        };
        let write = &history.operations[writer];
        let ids = vec![writer, self.reader];
        if write.call.key() != Some(*key) {
            return Err(phantom("which was written to another key".to_owned(), ids));
        }
        if !write.may_have_written() {
            return Err(phantom("whose write was reported as not done".to_owned(), ids));
        }
        if self.at_us < write.invoked_us {
            return Err(phantom("which was written later".to_owned(), ids));
        }
        Ok(writer)
    }
}

/// Returns the write of each revision. Fails if a revision occurs twice or exceeds the write count.
fn by_revision(
    history: &ClientHistory,
    revisions: &[Option<Revision>],
) -> Result<Vec<Option<usize>>, HistoryAnomaly> {
    let write_count = history.operations.iter().filter(|op| op.may_have_written()).count() as u64;
    let mut writes = vec![None];
    for (id, revision) in revisions.iter().enumerate() {
        let Some(revision) = revision else { continue };
        if revision.0 == 0 || revision.0 > write_count + 1 {
            let what = format!("revision {revision} of {write_count} writes, numbered from 2");
            return Err(HistoryAnomaly::new(AnomalyKind::Numbering, what, history, vec![id]));
        }
        let at = revision.0 as usize;
        writes.resize(writes.len().max(at + 1), None);
        if let Some(other) = writes[at].replace(id) {
            let what = format!("two writes have revision {revision}");
            return Err(HistoryAnomaly::new(
                AnomalyKind::Numbering,
                what,
                history,
                vec![other, id],
            ));
        }
    }
    Ok(writes)
}
