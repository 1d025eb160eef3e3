//! Records a history in the sense of Jepsen: every client operation with its invocation time, and its result with the completion time.
//!
//! ```text
//!   client 0   |---- set k1 = 7 ----|  revision 3
//!   client 1         |--- get k1 ------------|  7, of revision 3
//!   client 2              |- delete k1 ...............  no response: indeterminate
//!            --------------------------------------------> time
//! ```
//!
//! A history is the checker's only input, as in Herlihy and Wing, "Linearizability" (1990). The result determines the effect of a write:
//!
//! - [`Written`] (Jepsen's `:ok`): the write took effect once, between invocation and completion.
//! - [`NotDone`] (`:fail`): the write never takes effect.
//! - [`Unknown`] or no result (`:info`): the write is *indeterminate*. It may take effect once, at any time after its invocation, or never.
//!
//! [`Written`]: Return::Written
//! [`NotDone`]: Return::NotDone
//! [`Unknown`]: Return::Unknown

mod json;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use mokv::types::Revision;

/// A key of the workload. In the store it is named by its `Display` text, such as `k12`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(transparent)]
pub struct Key(pub u16);

/// A value of the workload. Every `Set` of a run writes a unique value, so a value identifies its write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(transparent)]
pub struct Value(pub u64);

/// A request of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    /// Writes a value.
    Set {
        /// The key to write.
        key: Key,
        /// The value to write. It must be unique within the history.
        value: Value,
    },
    /// Removes a key. A delete of a missing key changes nothing, and counts as a read that returned no value.
    Delete {
        /// The key to remove.
        key: Key,
    },
    /// Reads a key, linearizably.
    Get {
        /// The key to read.
        key: Key,
    },
    /// Reads a key from the local map of one member, which may be outdated.
    StaleGet {
        /// The key to read.
        key: Key,
    },
    /// Reads a snapshot of all keys, linearizably.
    List,
    /// Executes a transaction on keys outside of this history, or compacts the store. The checker only orders its revision; the simulator's invariants check the result.
    Txn,
    /// Reads a range of keys. The checker ignores it; the simulator's invariants check the response.
    Range,
}

/// The result of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Return {
    /// A write took effect with this revision.
    Written(Revision),
    /// The value that a `Get` or `StaleGet` returned, with the revision of its write. `None` if the key was missing, or if a `Delete` or a `Txn` had no effect.
    Read(Option<(Value, Revision)>),
    /// The entries that a `List` returned.
    Listed(BTreeMap<Key, (Value, Revision)>),
    /// The call had no effect and never will.
    NotDone,
    /// The outcome is unknown: a write may still take effect, once, at any later time.
    Unknown,
}

/// One call of one client, from its invocation to its completion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client that invoked the operation.
    pub client: u32,
    /// The request.
    pub call: Call,
    /// The time of the invocation.
    pub invoked_us: u64,
    /// The completion time, which is not before `invoked_us`, and the result, whose kind matches `call`. `None` if the operation was still in flight at the end of the run, which is equivalent to [`Return::Unknown`].
    pub returned: Option<(u64, Return)>,
}

/// The operations of one run. The history starts from an empty map, and must include every write that any client sent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// All operations, in invocation order.
    pub operations: Vec<Operation>,
    /// The revision of the store's format upgrade. Before it, even a delete of a missing key consumed a revision.
    pub upgraded_at: Revision,
}

/// The client number for the format upgrade, which no client sends.
const NOBODY: u32 = u32::MAX;

/// The position of an operation in its [`History`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OperationId(pub usize);

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> History {
        History::default()
    }

    /// Adds the format upgrade of the cluster as a write, because it consumes a revision although no client sent it. The upgrade may have taken effect at any time from the start of the run until the time in `returned`.
    pub fn add_upgrade(&mut self, returned: Option<(u64, Return)>) {
        if let Some((_, Return::Written(revision))) = returned {
            self.upgraded_at = revision;
        }
        let upgrade = Operation { client: NOBODY, call: Call::Txn, invoked_us: 0, returned };
        self.operations.insert(0, upgrade);
    }

    /// Records the invocation of an operation. A client must invoke it strictly after its last operation completed, because operations that touch in time count as concurrent.
    ///
    /// # Panics
    /// When `now_us` is before the previous invocation.
    pub fn begin(&mut self, client: u32, call: Call, now_us: u64) -> OperationId {
        let last_us = self.operations.last().map_or(0, |last| last.invoked_us);
        assert!(last_us <= now_us, "a call at {now_us} us is noted after one at {last_us} us");
        self.operations.push(Operation { client, call, invoked_us: now_us, returned: None });
        OperationId(self.operations.len() - 1)
    }

    /// Records the completion of operation `id`.
    ///
    /// # Panics
    /// When the operation has already completed, was invoked after `now_us`, or cannot have this kind of result.
    pub fn finish(&mut self, id: OperationId, answer: Return, now_us: u64) {
        let operation = &mut self.operations[id.0];
        assert!(operation.returned.is_none(), "answered twice: {operation}");
        assert!(operation.invoked_us <= now_us, "answered at {now_us} us, before: {operation}");
        assert!(operation.call.may_return(&answer), "answered by {answer:?}: {operation}");
        operation.returned = Some((now_us, answer));
    }
}

impl Operation {
    /// Returns the completion time and the result, or `None` if the operation is indeterminate.
    #[must_use]
    pub fn answer(&self) -> Option<(u64, &Return)> {
        match &self.returned {
            None | Some((_, Return::Unknown)) => None,
            Some((at_us, answer)) => Some((*at_us, answer)),
        }
    }

    /// Returns whether the operation is a write that took effect or may do so.
    #[must_use]
    pub fn may_have_written(&self) -> bool {
        let surely_not = matches!(self.returned, Some((_, Return::NotDone | Return::Read(None))));
        self.call.is_write() && !surely_not
    }
}

impl Call {
    /// Returns whether the call changes the map.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Call::Set { .. } | Call::Delete { .. } | Call::Txn => true,
            Call::Get { .. } | Call::StaleGet { .. } | Call::List | Call::Range => false,
        }
    }

    /// Returns the key of the call, if it has a single one.
    #[must_use]
    pub fn key(&self) -> Option<Key> {
        match self {
            Call::Set { key, .. }
            | Call::Delete { key }
            | Call::Get { key }
            | Call::StaleGet { key } => Some(*key),
            Call::List | Call::Txn | Call::Range => None,
        }
    }

    /// Returns whether this kind of call can have `answer` as its result.
    fn may_return(&self, answer: &Return) -> bool {
        match answer {
            Return::Written(_) => self.is_write(),
            Return::Read(Some(_)) => matches!(self, Call::Get { .. } | Call::StaleGet { .. }),
            Return::Read(None) => !matches!(self, Call::Set { .. } | Call::List),
            Return::Listed(_) => matches!(self, Call::List),
            Return::NotDone | Return::Unknown => true,
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "k{}", self.0)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.0)
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Call::Set { key, value } => write!(f, "set {key} = {value}"),
            Call::Delete { key } => write!(f, "delete {key}"),
            Call::Get { key } => write!(f, "get {key}"),
            Call::StaleGet { key } => write!(f, "stale get {key}"),
            Call::List => write!(f, "list"),
            Call::Txn => write!(f, "transaction"),
            Call::Range => write!(f, "range"),
        }
    }
}

impl fmt::Display for Return {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Return::Written(revision) => write!(f, "revision {revision}"),
            Return::Read(None) => write!(f, "none"),
            Return::Read(Some((value, revision))) => write!(f, "{value} of revision {revision}"),
            Return::Listed(entries) => {
                let entries = entries.iter();
                let shown =
                    entries.map(|(key, (value, revision))| format!("{key}={value}@{revision}"));
                write!(f, "{{{}}}", shown.collect::<Vec<_>>().join(" "))
            }
            Return::NotDone => write!(f, "not done"),
            Return::Unknown => write!(f, "unknown"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, call, invoked_us, returned } = self;
        write!(f, "client {client}: {call}, ")?;
        match returned {
            Some((at_us, answer)) => write!(f, "{invoked_us}..{at_us} us: {answer}"),
            None => write!(f, "{invoked_us}.. us: never answered"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_have_readable_text() {
        let mut history = History::new();
        let key = Key(12);
        let value = Value(7);
        let set = history.begin(0, Call::Set { key, value }, 10);
        history.begin(1, Call::Delete { key }, 11);
        history.finish(set, Return::Written(Revision(3)), 20);
        let shown: Vec<_> = history.operations.iter().map(Operation::to_string).collect();
        assert_eq!(shown[0], "client 0: set k12 = v7, 10..20 us: revision 3");
        assert_eq!(shown[1], "client 1: delete k12, 11.. us: never answered");
    }

    #[test]
    #[should_panic(expected = "answered twice")]
    fn a_call_is_answered_once() {
        let mut history = History::new();
        let get = history.begin(0, Call::Get { key: Key(1) }, 1);
        history.finish(get, Return::Read(None), 2);
        history.finish(get, Return::Read(None), 3);
    }

    #[test]
    #[should_panic(expected = "answered by")]
    fn a_read_cannot_return_written() {
        let mut history = History::new();
        let get = history.begin(0, Call::Get { key: Key(1) }, 1);
        history.finish(get, Return::Written(Revision(1)), 2);
    }
}
