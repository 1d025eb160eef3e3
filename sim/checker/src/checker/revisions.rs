//! Checks that the real-time order of all operations agrees with the order of revisions.
//!
//! The check is one sweep over all invocations and completions in time order. Every operation gets its earliest possible *linearization point* in the log, identified by the last revision before that point. The point must not precede the point of any operation that had completed before the invocation. The `floor` is the highest point among the operations that have completed so far.
//!
//! ```text
//!   time ->      |-- set k1 = 7 --| revision 4          floor 4
//!                                    |-- get k1 --| 6 of revision 3, which revision 4 overwrote:
//!                                    ^ floor 4        valid only at point 3 < floor: stale
//! ```
//!
//! The point of a write is its own revision, which must exceed the floor. A read may have any point at which its key held the returned value; for a list, this applies to every key. All constraints are lower bounds, so if any solution exists, the earliest points are one. If no write is indeterminate, this decides linearizability: with unique values and a known order of writes the problem is easy (Gibbons and Korach, "Testing shared memories", 1997).
//!
//! The floor does not constrain a stale read, but a stale read raises the floor: a value that any
//! member has applied is committed, and later operations must see it.

use crate::history::{Call, History, Return};
use mokv::types::Revision;

use super::list;
use super::log::Log;
use super::{Kind, Violation};

/// The earliest possible linearization points of all operations, each identified by the last revision before it.
#[derive(Debug)]
pub(super) struct Moments {
    /// For every operation, its earliest linearization point, or `None` if it is unconstrained.
    pub(super) earliest: Vec<Option<Revision>>,
    /// For every operation, the highest linearization point among the operations that completed before it was invoked.
    pub(super) floors: Vec<Revision>,
}

/// Computes the earliest linearization point of every operation. Fails if an operation has no valid point.
pub(super) fn check(history: &History, log: &Log) -> Result<Moments, Violation> {
    let count = history.operations.len();
    let moments = Moments { earliest: vec![None; count], floors: vec![Revision(0); count] };
    Sweep { history, log, floor: Revision(0), shown_by: None, moments }.run()
}

/// The kind of an event in the sweep. At equal times an invocation sorts before a completion, because the two operations may have overlapped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Call,
    Answer,
}

struct Sweep<'a> {
    history: &'a History,
    log: &'a Log,
    /// The highest linearization point among the operations that have completed so far.
    floor: Revision,
    /// The operation that raised `floor` to its current value.
    shown_by: Option<usize>,
    moments: Moments,
}

impl Sweep<'_> {
    fn run(mut self) -> Result<Moments, Violation> {
        let mut events = Vec::with_capacity(2 * self.history.operations.len());
        for (id, operation) in self.history.operations.iter().enumerate() {
            events.push((operation.invoked_us, Event::Call, id));
            if let Some((at_us, _)) = operation.answer() {
                events.push((at_us, Event::Answer, id));
            }
        }
        events.sort_unstable();

        for (_, event, id) in events {
            match event {
                Event::Call => {
                    self.moments.floors[id] = self.floor;
                    self.moments.earliest[id] = self.first_moment_of(id)?;
                }
                Event::Answer => self.raise_floor(id),
            }
        }
        Ok(self.moments)
    }

    fn raise_floor(&mut self, id: usize) {
        if let Some(moment) = self.moments.earliest[id].filter(|moment| *moment > self.floor) {
            self.floor = moment;
            self.shown_by = Some(id);
        }
    }

    /// Returns the earliest linearization point of operation `id`, or `None` if it is unconstrained. Must be called when the sweep reaches the operation's invocation.
    fn first_moment_of(&self, id: usize) -> Result<Option<Revision>, Violation> {
        let operation = &self.history.operations[id];
        if let Some(revision) = self.log.revision_of(id) {
            return if self.floor < revision {
                Ok(Some(revision))
            } else {
                Err(self.too_early(id, revision))
            };
        }

        let Some((at_us, answer)) = operation.answer() else { return Ok(None) };
        match (&operation.call, answer) {
            (Call::Get { key } | Call::Delete { key }, Return::Read(found)) => {
                let found = found.map(|(_, revision)| revision);
                let moment = self.log.first_moment_of(*key, found, self.floor, at_us);
                moment.map(Some).ok_or_else(|| self.too_late(id, found))
            }
            (Call::List, Return::Listed(listed)) => list::first_moment_of(
                self.log, listed, self.floor, at_us,
            )
            .map(Some)
            .map_err(|key| {
                let floor = self.floor;
                let what = format!(
                    "no moment after revision {floor} matches the whole list; {key} does not fit"
                );
                let found = listed.get(&key).map(|(_, revision)| *revision);
                self.violation(Kind::List, what, id, found)
            }),
            (Call::StaleGet { .. }, Return::Read(found)) => Ok(found.map(|(_, revision)| revision)),
            (Call::Txn | Call::Range, Return::Read(_)) | (_, Return::NotDone) => Ok(None),
            (call, answer) => unreachable!("{call} returned {answer}"),
        }
    }

    fn too_early(&self, id: usize, revision: Revision) -> Violation {
        let floor = self.floor;
        let what = format!(
            "a write has revision {revision}, but revision {floor} existed before its call"
        );
        self.violation(Kind::RealTime, what, id, None)
    }

    fn too_late(&self, id: usize, found: Option<Revision>) -> Violation {
        let floor = self.floor;
        let what = match found {
            Some(found) => format!("revision {found} was read after revision {floor}, overwritten"),
            None => format!("no value was read after revision {floor}, but one existed"),
        };
        self.violation(Kind::RealTime, what, id, found)
    }

    /// Creates a violation for operation `id`. As evidence it also lists the operation that set the floor, the write that `id` observed, and the next write of the same key.
    fn violation(&self, kind: Kind, what: String, id: usize, found: Option<Revision>) -> Violation {
        let key = self.history.operations[id].call.key();
        let overwritten_by = found.and_then(|found| {
            let key = key.or_else(|| self.history.operations[self.log.write_of(found)?].call.key());
            self.log.next_write(key?, found)
        });
        let writes = [found, overwritten_by].into_iter().flatten();
        let mut ids: Vec<_> = writes.filter_map(|at| self.log.write_of(at)).collect();
        ids.extend(self.shown_by);
        ids.push(id);
        Violation::new(kind, what, self.history, ids)
    }
}
