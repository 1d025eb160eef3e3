//! Checks that the real-time order of all operations agrees with the order of revisions.
//!
//! The check is one sweep over all invocations and completions in time order. Every operation gets
//! its earliest possible *linearization point* in the log, identified by the last revision before
//! that point. The point must not precede the point of any operation that had completed before the
//! invocation. The `floor` is the highest point among the operations that have completed so far.
//!
//! ```text
//!   time ->      |-- set k1 = 7 --| revision 4          floor 4
//!                                    |-- get k1 --| 6 of revision 3, which revision 4 overwrote:
//!                                    ^ floor 4        valid only at point 3 < floor: stale
//! ```
//!
//! The point of a write is its own revision, which must exceed the floor. A read may have any point
//! at which its key held the returned value; for a list, this applies to every key. All constraints
//! are lower bounds, so if any solution exists, the earliest points are one. If no write is
//! indeterminate, this decides linearizability: with unique values and a known order of writes the
//! problem is easy (Gibbons and Korach, "Testing shared memories", 1997).
//!
//! The floor does not constrain a stale read, but a stale read raises the floor: a value that any
//! member has applied is committed, and later operations must see it.

use crate::history::{CallResult, ClientCall, ClientHistory};
use mokv::types::Revision;

use super::list;
use super::log::WriteLog;
use super::{AnomalyKind, HistoryAnomaly};

/// The earliest possible linearization points of all operations, each identified by the last
/// revision before it.
#[derive(Debug)]
pub(super) struct LinearizationPoints {
    /// For every operation, its earliest linearization point, or `None` if it is unconstrained.
    pub(super) earliest: Vec<Option<Revision>>,
    /// For every operation, the highest linearization point among the operations that completed
    /// before it was invoked.
    pub(super) floors: Vec<Revision>,
}

/// Computes the earliest linearization point of every operation. Fails if an operation has no valid
/// point.
pub(super) fn check(
    history: &ClientHistory,
    log: &WriteLog,
) -> Result<LinearizationPoints, HistoryAnomaly> {
    let count = history.operations.len();
    let points =
        LinearizationPoints { earliest: vec![None; count], floors: vec![Revision(0); count] };
    RealTimeSweep { history, log, floor: Revision(0), floor_set_by: None, points }.run()
}

/// The kind of an event in the sweep. At equal times an invocation sorts before a completion,
/// because the two operations may have overlapped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SweepEvent {
    Invoke,
    Complete,
}

struct RealTimeSweep<'a> {
    history: &'a ClientHistory,
    log: &'a WriteLog,
    /// The highest linearization point among the operations that have completed so far.
    floor: Revision,
    /// The operation that raised `floor` to its current value.
    floor_set_by: Option<usize>,
    points: LinearizationPoints,
}

impl RealTimeSweep<'_> {
    fn run(mut self) -> Result<LinearizationPoints, HistoryAnomaly> {
        let mut events = Vec::with_capacity(2 * self.history.operations.len());
        for (id, operation) in self.history.operations.iter().enumerate() {
            events.push((operation.invoked_us, SweepEvent::Invoke, id));
            if let Some((at_us, _)) = operation.completion() {
                events.push((at_us, SweepEvent::Complete, id));
            }
        }
        events.sort_unstable();

        for (_, event, id) in events {
            match event {
                SweepEvent::Invoke => {
                    self.points.floors[id] = self.floor;
                    self.points.earliest[id] = self.earliest_point(id)?;
                }
                SweepEvent::Complete => self.raise_floor(id),
            }
        }
        Ok(self.points)
    }

    fn raise_floor(&mut self, id: usize) {
        if let Some(point) = self.points.earliest[id].filter(|point| *point > self.floor) {
            self.floor = point;
            self.floor_set_by = Some(id);
        }
    }

    /// Returns the earliest linearization point of operation `id`, or `None` if it is
    /// unconstrained. Must be called when the sweep reaches the operation's invocation.
    fn earliest_point(&self, id: usize) -> Result<Option<Revision>, HistoryAnomaly> {
        let operation = &self.history.operations[id];
        if let Some(revision) = self.log.revision_of(id) {
            return if self.floor < revision {
                Ok(Some(revision))
            } else {
                Err(self.early_write_anomaly(id, revision))
            };
        }

        let Some((at_us, answer)) = operation.completion() else { return Ok(None) };
        match (&operation.call, answer) {
            (ClientCall::Get { key } | ClientCall::Delete { key }, CallResult::Read(found)) => {
                let found = found.map(|(_, revision)| revision);
                let point = self.log.earliest_point(*key, found, self.floor, at_us);
                point.map(Some).ok_or_else(|| self.stale_read_anomaly(id, found))
            }
            (ClientCall::List, CallResult::Listed(listed)) => list::earliest_point(
                self.log, listed, self.floor, at_us,
            )
            .map(Some)
            .map_err(|key| {
                let floor = self.floor;
                let what = format!(
                    "no moment after revision {floor} matches the whole list; {key} does not fit"
                );
                let found = listed.get(&key).map(|(_, revision)| *revision);
                self.violation(AnomalyKind::List, what, id, found)
            }),
            (ClientCall::StaleGet { .. }, CallResult::Read(found)) => {
                Ok(found.map(|(_, revision)| revision))
            }
            (ClientCall::Txn | ClientCall::Range, CallResult::Read(_))
            | (_, CallResult::NotDone) => Ok(None),
            (call, answer) => unreachable!("{call} returned {answer}"),
        }
    }

    fn early_write_anomaly(&self, id: usize, revision: Revision) -> HistoryAnomaly {
        let floor = self.floor;
        let what = format!(
            "a write has revision {revision}, but revision {floor} existed before its call"
        );
        self.violation(AnomalyKind::RealTime, what, id, None)
    }

    fn stale_read_anomaly(&self, id: usize, found: Option<Revision>) -> HistoryAnomaly {
        let floor = self.floor;
        let what = match found {
            Some(found) => format!("revision {found} was read after revision {floor}, overwritten"),
            None => format!("no value was read after revision {floor}, but one existed"),
        };
        self.violation(AnomalyKind::RealTime, what, id, found)
    }

    /// Creates a violation for operation `id`. As evidence it also lists the operation that set the
    /// floor, the write that `id` observed, and the next write of the same key.
    fn violation(
        &self,
        kind: AnomalyKind,
        what: String,
        id: usize,
        found: Option<Revision>,
    ) -> HistoryAnomaly {
        let key = self.history.operations[id].call.key();
        let overwritten_by = found.and_then(|found| {
            let key = key.or_else(|| self.history.operations[self.log.write_of(found)?].call.key());
            self.log.next_write(key?, found)
        });
        let writes = [found, overwritten_by].into_iter().flatten();
        let mut ids: Vec<_> = writes.filter_map(|at| self.log.write_of(at)).collect();
        ids.extend(self.floor_set_by);
        ids.push(id);
        HistoryAnomaly::new(kind, what, self.history, ids)
    }
}
