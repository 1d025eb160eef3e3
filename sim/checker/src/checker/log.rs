//! Reconstructs the log from the answers: which write has which revision.
//!
//! ```text
//!   revision     1          2          3          4          5          6 ..
//!            +----------+----------+----------+----------+----------+ - - - -
//!            | set k1=7 | set k2=9 |   gap    | del k1   | set k1=8 |  beyond
//!            +----------+----------+----------+----------+----------+ - - - -
//!   known by   its own    a read of             its own    a list
//!              answer     k2, as the            answer     of all keys
//!                         set was lost
//! ```
//!
//! The revision of a write is known from its own answer or, if that was lost, from any read that
//! found its value: each value is written only once. Every revision belongs to a write that a
//! client sent, but for revision 1, that of the empty store. A gap is a write whose answer was lost
//! and whose effect no read found. More such writes may follow the last known revision.

use std::collections::BTreeMap;

use crate::history::{Call, History, Key, Operation, Return, Value};
use mokv::types::Revision;

use super::{Kind, Violation};

/// The part of the log that a history determines.
#[derive(Debug)]
pub(super) struct Log {
    /// The write of each revision. Revision 0 and gaps have none. The last one is not a gap.
    writes: Vec<Option<usize>>,
    /// The revision of each operation, if it is a write that is known to have taken effect.
    revisions: Vec<Option<Revision>>,
    /// The log of every key that a write may have changed.
    keys: BTreeMap<Key, KeyLog>,
}

/// The known writes of one key.
#[derive(Debug, Default)]
struct KeyLog {
    /// Its writes with known revisions, in order, each with the value after it.
    writes: Vec<(Revision, Option<Value>)>,
    /// The call time of the first delete that may have taken effect, but is not known to have.
    unknown_delete_us: Option<u64>,
}

/// A value with its revision, found by a read.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    key: Key,
    value: Value,
    revision: Revision,
    /// The operation that read it.
    reader: usize,
    /// The time of the read's answer.
    at_us: u64,
}

impl Log {
    /// Assigns a revision to each write where one is known.
    pub(super) fn of(history: &History) -> Result<Log, Violation> {
        let writers = writers(history);
        let mut revisions = vec![None; history.operations.len()];
        for (id, operation) in history.operations.iter().enumerate() {
            if let Some((_, Return::Written(revision))) = operation.answer() {
                revisions[id] = Some(*revision);
            }
        }
        for sighting in sightings(history) {
            let writer = sighting.writer(history, &writers)?;
            let placed = *revisions[writer].get_or_insert(sighting.revision);
            if placed != sighting.revision {
                let Sighting { key, value, revision, reader, .. } = sighting;
                let what = format!(
                    "{key} was read as {value} with revision {revision}; its write has {placed}"
                );
                let other = first_reader(history, value);
                let ids = [Some(writer), Some(reader), other].into_iter().flatten().collect();
                return Err(Violation::new(Kind::Numbering, what, history, ids));
            }
        }
        let writes = by_revision(history, &revisions)?;
        let mut log = Log { writes, revisions, keys: BTreeMap::new() };
        log.fill_keys(history);
        Ok(log)
    }

    fn fill_keys(&mut self, history: &History) {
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
    pub(super) fn keys(&self) -> impl Iterator<Item = Key> {
        self.keys.keys().copied()
    }

    /// Returns the revisions, up to the last known one, whose writes are unknown. Revision 1 needs
    /// no write: it is that of the empty store.
    pub(super) fn gaps(&self) -> impl Iterator<Item = Revision> {
        let numbered = (0..).zip(&self.writes).skip(2);
        numbered.filter(|(_, write)| write.is_none()).map(|(revision, _)| Revision(revision))
    }

    /// Returns the first known write of `key` after `revision`.
    pub(super) fn next_write(&self, key: Key, revision: Revision) -> Option<Revision> {
        let writes = &self.keys.get(&key)?.writes;
        let next = writes.partition_point(|(at, _)| *at <= revision);
        writes.get(next).map(|(at, _)| *at)
    }

    /// Returns the last known write of `key` before `revision`.
    pub(super) fn last_write(&self, key: Key, revision: Revision) -> Option<Revision> {
        let writes = &self.keys.get(&key)?.writes;
        let next = writes.partition_point(|(at, _)| *at < revision);
        writes[..next].last().map(|(at, _)| *at)
    }

    /// Returns whether the last known write of `key` before `revision` set a value.
    pub(super) fn is_set_before(&self, key: Key, revision: Revision) -> bool {
        let Some(KeyLog { writes, .. }) = self.keys.get(&key) else { return false };
        let next = writes.partition_point(|(at, _)| *at < revision);
        writes[..next].last().is_some_and(|(_, after)| after.is_some())
    }

    /// Returns the first moment, at or after `floor`, at which `key` may have held `found`, or
    /// `None`. A moment is named by the last revision before it. `answered_us` is the time of the
    /// read's answer.
    pub(super) fn first_moment_of(
        &self,
        key: Key,
        found: Option<Revision>,
        floor: Revision,
        answered_us: u64,
    ) -> Option<Revision> {
        match found {
            Some(revision) => {
                let moment = revision.max(floor);
                let overwritten = self.next_write(key, revision).is_some_and(|next| next <= moment);
                (!overwritten).then_some(moment)
            }
            None => self.first_moment_without(key, floor, answered_us),
        }
    }

    fn first_moment_without(
        &self,
        key: Key,
        floor: Revision,
        answered_us: u64,
    ) -> Option<Revision> {
        let Some(KeyLog { writes, unknown_delete_us }) = self.keys.get(&key) else {
            return Some(floor);
        };
        let before = writes.partition_point(|(at, _)| *at <= floor);
        let may_be_deleted = unknown_delete_us.is_some_and(|called_us| called_us <= answered_us);
        let mut moment = floor;
        let mut held = before.checked_sub(1).map(|last| writes[last]);
        let mut later = writes[before..].iter();
        loop {
            let Some((set_at, Some(_))) = held else { return Some(moment) };
            let next = later.next().copied();
            let gap = may_be_deleted.then(|| self.first_gap_after(set_at));
            if let Some(gap) = gap.filter(|gap| next.is_none_or(|(at, _)| *gap < at)) {
                return Some(moment.max(gap));
            }
            moment = next?.0;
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
pub(super) fn effect(call: &Call) -> Option<(Key, Option<Value>)> {
    match call {
        Call::Set { key, value } => Some((*key, Some(*value))),
        Call::Delete { key } => Some((*key, None)),
        Call::Get { .. } | Call::StaleGet { .. } | Call::List | Call::Txn | Call::Range => None,
    }
}

/// Returns the `Set` of every value.
fn writers(history: &History) -> BTreeMap<Value, usize> {
    let mut writers = BTreeMap::new();
    for (id, operation) in history.operations.iter().enumerate() {
        if let Call::Set { value, .. } = operation.call {
            let other = writers.insert(value, id);
            assert!(other.is_none(), "{value} is set twice: {operation}");
        }
    }
    writers
}

/// Returns all values that reads found, including stale reads.
fn sightings(history: &History) -> impl Iterator<Item = Sighting> {
    history.operations.iter().enumerate().flat_map(|(reader, operation)| {
        let answer = operation.answer();
        let at_us = answer.map_or(0, |(at_us, _)| at_us);
        found(operation).into_iter().map(move |(key, value, revision)| Sighting {
            key,
            value,
            revision,
            reader,
            at_us,
        })
    })
}

/// Returns the values that a read found.
fn found(operation: &Operation) -> Vec<(Key, Value, Revision)> {
    match operation.answer() {
        Some((_, Return::Read(Some((value, revision))))) => {
            let key = operation.call.key().expect("a read is of one key");
            vec![(key, *value, *revision)]
        }
        Some((_, Return::Listed(entries))) => {
            let entries = entries.iter();
            entries.map(|(key, (value, revision))| (*key, *value, *revision)).collect()
        }
        Some((_, Return::Read(None) | Return::Written(_) | Return::NotDone | Return::Unknown))
        | None => Vec::new(),
    }
}

/// Returns an operation that read `value`.
fn first_reader(history: &History, value: Value) -> Option<usize> {
    sightings(history).find(|sighting| sighting.value == value).map(|sighting| sighting.reader)
}

impl Sighting {
    /// Returns the `Set` that wrote this value, if this read can have seen it.
    fn writer(
        &self,
        history: &History,
        writers: &BTreeMap<Value, usize>,
    ) -> Result<usize, Violation> {
        let Sighting { key, value, .. } = self;
        let phantom = |why: String, ids| {
            let what = format!("{key} was read as {value}, {why}");
            Violation::new(Kind::Phantom, what, history, ids)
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
    history: &History,
    revisions: &[Option<Revision>],
) -> Result<Vec<Option<usize>>, Violation> {
    let possible = history.operations.iter().filter(|op| op.may_have_written()).count() as u64;
    let mut writes = vec![None];
    for (id, revision) in revisions.iter().enumerate() {
        let Some(revision) = revision else { continue };
        if revision.0 == 0 || revision.0 > possible + 1 {
            let what = format!("revision {revision} of {possible} writes, numbered from 2");
            return Err(Violation::new(Kind::Numbering, what, history, vec![id]));
        }
        let at = revision.0 as usize;
        writes.resize(writes.len().max(at + 1), None);
        if let Some(other) = writes[at].replace(id) {
            let what = format!("two writes have revision {revision}");
            return Err(Violation::new(Kind::Numbering, what, history, vec![other, id]));
        }
    }
    Ok(writes)
}
