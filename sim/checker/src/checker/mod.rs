//! Checks that a history is linearizable.
//!
//! Linearizability (Herlihy and Wing, "Linearizability", 1990): every operation must appear to take
//! effect at one moment between its call and its answer. Deciding this is NP-complete in general
//! (Gibbons and Korach 1997). mökv returns more than a plain register: the revision of each write,
//! which is its position in the log, and the revision of each value that a read finds. Two
//! independent checks use this:
//!
//! ```text
//!  history ──> log        assigns revisions to writes, from answers and reads        log.rs
//!               |          fails: two writes of one revision, a value without a write ..
//!               v
//!              revisions  the real-time order of all operations on all keys agrees   revisions.rs
//!               |          with the log; a List matches one moment; O(n log n)        list.rs
//!               v
//!              gaps       each unknown revision can be a write whose answer was lost gaps.rs
//!
//!          ──> register   per key, without revisions: is there an order of calls     projection.rs
//!                          that explains the values? Wing & Gong's search            register.rs
//! ```
//!
//! A stale read has no position in either order. It must return a value with the revision of its
//! write, as `log` requires of every read, and the write must neither have failed nor come later.
//! Later operations must see the write that a stale read found, because it was committed.
//!
//! The checker has no false positives: every violation is a bug. The first check is complete if the
//! outcome of every write is known. For writes of unknown outcome, the search decides for each key
//! whether lost deletes can explain missing values, and `gaps` whether each revision has a write.
//! The checker does not notice if both need the same lost write, or several keys of a list do. For
//! this reason it accepts about 40 of 30,000 histories that were corrupted for the tests.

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

use super::history::{History, Key, Operation};

use self::log::Log;
use self::projection::Projection;
use self::register::Verdict;

/// The most steps of one key that are searched. A key with more steps is checked by revisions only.
/// That accepts missing values that only a delete of unknown outcome could explain.
const MAX_SEARCHED_STEPS: usize = 10_000;

/// The reason why a history is not linearizable, or could not be decided.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Violation {
    /// The kind of the contradiction.
    pub kind: Kind,
    /// The contradiction in one sentence.
    pub explanation: String,
    /// The operations that suffice to show it, in the order of their calls.
    pub operations: Vec<Operation>,
}

/// The kinds of contradictions in a history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A read found a value that no write can have written there.
    Phantom,
    /// The revisions of the writes are not 1, 2, 3 and so on.
    Numbering,
    /// An operation misses an effect from before its call, or sees one from after its answer.
    RealTime,
    /// A `List` does not match the map at any single moment.
    List,
    /// No order of the operations on this key explains the values that were read.
    Register(Key),
    /// The search for an order of this key's operations exceeded its limit.
    Undecided(Key),
}

/// Checks that `history` is linearizable, and that its stale reads return committed values.
///
/// # Errors
/// Returns the first contradiction. If a search exceeded its limit and nothing else is wrong,
/// returns [`Kind::Undecided`].
///
/// # Panics
/// When two `Set`s of the history have the same value.
pub fn check(history: &History) -> Result<(), Violation> {
    let log = Log::of(history)?;
    let moments = revisions::check(history, &log)?;
    gaps::check(history, &log, &moments)?;
    let mut undecided = None;
    for projection in Projection::of_all_keys(history, &log) {
        if projection.steps.len() > MAX_SEARCHED_STEPS {
            continue;
        }
        match register::search(&projection, register::MAX_CONFIGURATIONS) {
            Verdict::Linearizable => {}
            Verdict::Stuck { .. } => return Err(shrink::explain(history, projection)),
            Verdict::GaveUp => {
                undecided.get_or_insert_with(|| gave_up(projection.key));
            }
        }
    }
    undecided.map_or(Ok(()), Err)
}

fn gave_up(key: Key) -> Violation {
    let limit = register::MAX_CONFIGURATIONS;
    let explanation = format!("gave up on {key} after {limit} configurations");
    Violation { kind: Kind::Undecided(key), explanation, operations: Vec::new() }
}

impl Violation {
    /// Creates a violation that shows some operations of `history`.
    fn new(kind: Kind, explanation: String, history: &History, mut ids: Vec<usize>) -> Violation {
        ids.sort_unstable();
        ids.dedup();
        let operations = ids.into_iter().map(|id| history.operations[id].clone()).collect();
        Violation { kind, explanation, operations }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.explanation)?;
        self.operations.iter().try_for_each(|operation| write!(f, "\n  {operation}"))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Phantom => write!(f, "phantom"),
            Kind::Numbering => write!(f, "numbering"),
            Kind::RealTime => write!(f, "real time"),
            Kind::List => write!(f, "list"),
            Kind::Register(key) => write!(f, "register {key}"),
            Kind::Undecided(key) => write!(f, "undecided {key}"),
        }
    }
}
