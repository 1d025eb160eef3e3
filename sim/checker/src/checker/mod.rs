//! Checks that a history is linearizable.
//!
//! A history is linearizable if every operation appears to take effect atomically at one instant
//! between its invocation and its completion, its *linearization point* (Herlihy and Wing,
//! "Linearizability", 1990). Deciding this is NP-complete in general (Gibbons and Korach 1997). But
//! mökv returns more than a plain register does: the revision of each write, which is its position
//! in the log, and the revision of each value that a read returns. Two independent checks use this:
//!
//! ```text
//!  history ──> log        assigns revisions to writes, from responses and reads      log.rs
//!               |          rejects duplicate revisions, and values without a write
//!               v
//!              revisions  the real-time order of all operations on all keys agrees   revisions.rs
//!               |          with the log; a List is a snapshot; O(n log n)             list.rs
//!               v
//!              gaps       an indeterminate write explains each unknown revision      gaps.rs
//!
//!          ──> register   per key, without revisions: is there an order of the       projection.rs
//!                          operations that explains the values? Wing & Gong's search register.rs
//! ```
//!
//! A stale read has no position in either order. Like every read, it must return a value together
//! with the revision of its write, and that write must neither have failed nor have been invoked
//! later. A write that a stale read observed is committed, so later operations must see it.
//!
//! The checker has no false positives: every violation is a bug. The first check is complete if no
//! write is *indeterminate* (has an unknown outcome). With such writes, the search decides for each
//! key whether indeterminate deletes can explain missing values, and `gaps` decides whether each
//! revision has a write. The checker does not notice if both explanations, or several keys of a
//! list, need the same indeterminate write. For this reason it accepts about 40 of the 30,000
//! histories that were corrupted for the tests.

mod gaps;
mod list;
mod log;
mod projection;
mod register;
mod revisions;
mod shrink;
#[cfg(test)]
mod testing;

use std::fmt;

use super::history::{ClientHistory, ClientOperation, WorkloadKey};

use self::log::WriteLog;
use self::projection::RegisterHistory;
use self::register::SearchOutcome;

/// Keys with more operations than this skip the register search and are checked by revisions only.
/// That check is weaker: it accepts any missing value that an indeterminate delete could explain.
const MAX_SEARCHED_STEPS: usize = 10_000;

/// The reason why a history is not linearizable, or could not be decided.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct HistoryAnomaly {
    /// The kind of anomaly.
    pub kind: AnomalyKind,
    /// A one-sentence description of the anomaly.
    pub explanation: String,
    /// The operations that demonstrate the anomaly, in invocation order.
    pub operations: Vec<ClientOperation>,
}

/// The kinds of anomalies that the checker reports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AnomalyKind {
    /// A read returned a value that no write can have stored under that key.
    Phantom,
    /// The revisions of the writes are duplicated or inconsistent, or skip a number that no write
    /// explains.
    Numbering,
    /// An operation missed a write that completed before its invocation, or observed one that was
    /// invoked after its completion.
    RealTime,
    /// A `List` is not a consistent snapshot: it does not match the map at any single point in
    /// time.
    List,
    /// No order of the operations on this key explains the values that were read.
    Register(WorkloadKey),
    /// The search for an order of this key's operations exceeded its limit.
    Undecided(WorkloadKey),
}

/// Checks that `history` is linearizable, and that its stale reads return committed values.
///
/// # Errors
/// Returns the first anomaly. If a search exceeded its limit and nothing else is wrong,
/// returns [`AnomalyKind::Undecided`].
///
/// # Panics
/// When two `Set`s of the history have the same value.
pub fn check(history: &ClientHistory) -> Result<(), HistoryAnomaly> {
    let log = WriteLog::of(history)?;
    let points = revisions::check(history, &log)?;
    gaps::check(history, &log, &points)?;

    let mut undecided = None;
    for projection in RegisterHistory::of_all_keys(history, &log) {
        if projection.steps.len() > MAX_SEARCHED_STEPS {
            continue;
        }
        match register::search(&projection, register::MAX_CONFIGURATIONS) {
            SearchOutcome::Linearizable => {}
            SearchOutcome::NotLinearizable { .. } => {
                return Err(shrink::explain(history, projection));
            }
            SearchOutcome::GaveUp => {
                undecided.get_or_insert_with(|| undecided_anomaly(projection.key));
            }
        }
    }
    undecided.map_or(Ok(()), Err)
}

fn undecided_anomaly(key: WorkloadKey) -> HistoryAnomaly {
    let limit = register::MAX_CONFIGURATIONS;
    let explanation = format!("gave up on {key} after {limit} configurations");
    HistoryAnomaly { kind: AnomalyKind::Undecided(key), explanation, operations: Vec::new() }
}

impl HistoryAnomaly {
    /// Creates a violation that lists the operations of `history` with the indexes `ids`.
    fn new(
        kind: AnomalyKind,
        explanation: String,
        history: &ClientHistory,
        mut ids: Vec<usize>,
    ) -> HistoryAnomaly {
        ids.sort_unstable();
        ids.dedup();
        let operations = ids.into_iter().map(|id| history.operations[id].clone()).collect();
        HistoryAnomaly { kind, explanation, operations }
    }
}

impl fmt::Display for HistoryAnomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.explanation)?;
        self.operations.iter().try_for_each(|operation| write!(f, "\n  {operation}"))
    }
}

impl fmt::Display for AnomalyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AnomalyKind::Phantom => write!(f, "phantom"),
            AnomalyKind::Numbering => write!(f, "numbering"),
            AnomalyKind::RealTime => write!(f, "real time"),
            AnomalyKind::List => write!(f, "list"),
            AnomalyKind::Register(key) => write!(f, "register {key}"),
            AnomalyKind::Undecided(key) => write!(f, "undecided {key}"),
        }
    }
}
