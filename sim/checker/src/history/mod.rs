//! Records a history in the sense of Jepsen: every client operation with its invocation time, and
//! its result with the completion time.
//!
//! ```text
//!   client 0   |---- set k1 = 7 ----|  revision 3
//!   client 1         |--- get k1 ------------|  7, of revision 3
//!   client 2              |- delete k1 ...............  no response: indeterminate
//!            --------------------------------------------> time
//! ```
//!
//! A history is the checker's only input, as in Herlihy and Wing, "Linearizability" (1990). The
//! result determines the effect of a write:
//!
//! - [`Written`] (Jepsen's `:ok`): the write took effect once, between invocation and completion.
//! - [`NotDone`] (`:fail`): the write never takes effect.
//! - [`Unknown`] or no result (`:info`): the write is *indeterminate*. It may take effect once, at
//!   any time after its invocation, or never.
//!
//! [`Written`]: CallResult::Written
//! [`NotDone`]: CallResult::NotDone
//! [`Unknown`]: CallResult::Unknown

mod json;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use mokv::types::Revision;

/// A key of the workload. In the store it is named by its `Display` text, such as `k12`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(transparent)]
pub struct WorkloadKey(pub u16);

/// A value of the workload. Every `Set` of a run writes a unique value, so a value identifies its
/// write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(transparent)]
pub struct WorkloadValue(pub u64);

/// A request of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientCall {
    /// Writes a value.
    Set {
        /// The key to write.
        key: WorkloadKey,
        /// The value to write. It must be unique within the history.
        value: WorkloadValue,
    },
    /// Removes a key. A delete of a missing key changes nothing, and counts as a read that returned
    /// no value.
    Delete {
        /// The key to remove.
        key: WorkloadKey,
    },
    /// Reads a key, linearizably.
    Get {
        /// The key to read.
        key: WorkloadKey,
    },
    /// Reads a key from the local map of one member, which may be outdated.
    StaleGet {
        /// The key to read.
        key: WorkloadKey,
    },
    /// Reads a snapshot of all keys, linearizably.
    List,
    /// Executes a transaction on keys outside of this history, or compacts the store. The checker
    /// only orders its revision; the simulator's invariants check the result.
    Txn,
    /// Reads a range of keys. The checker ignores it; the simulator's invariants check the
    /// response.
    Range,
}

/// The result of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallResult {
    /// A write took effect with this revision.
    Written(Revision),
    /// The value that a `Get` or `StaleGet` returned, with the revision of its write. `None` if the
    /// key was missing, or if a `Delete` or a `Txn` had no effect.
    Read(Option<(WorkloadValue, Revision)>),
    /// The entries that a `List` returned.
    Listed(BTreeMap<WorkloadKey, (WorkloadValue, Revision)>),
    /// The call had no effect and never will.
    NotDone,
    /// The outcome is unknown: a write may still take effect, once, at any later time.
    Unknown,
}

/// One call of one client, from its invocation to its completion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientOperation {
    /// The client that invoked the operation.
    pub client: u32,
    /// The request.
    pub call: ClientCall,
    /// The time of the invocation.
    pub invoked_us: u64,
    /// The completion time, which is not before `invoked_us`, and the result, whose kind matches
    /// `call`. `None` if the operation was still in flight at the end of the run, which is
    /// equivalent to [`CallResult::Unknown`].
    pub returned: Option<(u64, CallResult)>,
}

/// The operations of one run. The history starts from an empty map, and must include every write
/// that any client sent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClientHistory {
    /// All operations, in invocation order.
    pub operations: Vec<ClientOperation>,
    /// The revision of the store's format upgrade. Before it, even a delete of a missing key
    /// consumed a revision.
    pub upgraded_at: Revision,
}

/// The client number for the format upgrade, which no client sends.
const NO_CLIENT: u32 = u32::MAX;

/// The position of an operation in its [`ClientHistory`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OperationId(pub usize);

impl ClientHistory {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> ClientHistory {
        ClientHistory::default()
    }

    /// Adds the format upgrade of the cluster as a write, because it consumes a revision although
    /// no client sent it. The upgrade may have taken effect at any time from the start of the run
    /// until the time in `returned`.
    pub fn add_upgrade(&mut self, returned: Option<(u64, CallResult)>) {
        if let Some((_, CallResult::Written(revision))) = returned {
            self.upgraded_at = revision;
        }
        let upgrade =
            ClientOperation { client: NO_CLIENT, call: ClientCall::Txn, invoked_us: 0, returned };
        self.operations.insert(0, upgrade);
    }

    /// Records the invocation of an operation. A client must invoke it strictly after its last
    /// operation completed, because operations that touch in time count as concurrent.
    ///
    /// # Panics
    /// When `now_us` is before the previous invocation.
    pub fn invoke(&mut self, client: u32, call: ClientCall, now_us: u64) -> OperationId {
        let last_us = self.operations.last().map_or(0, |last| last.invoked_us);
        assert!(last_us <= now_us, "a call at {now_us} us is noted after one at {last_us} us");
        self.operations.push(ClientOperation { client, call, invoked_us: now_us, returned: None });
        OperationId(self.operations.len() - 1)
    }

    /// Records the completion of operation `id`.
    ///
    /// # Panics
    /// When the operation has already completed, was invoked after `now_us`, or cannot have this
    /// kind of result.
    pub fn complete(&mut self, id: OperationId, result: CallResult, now_us: u64) {
        let operation = &mut self.operations[id.0];
        assert!(operation.returned.is_none(), "answered twice: {operation}");
        assert!(operation.invoked_us <= now_us, "answered at {now_us} us, before: {operation}");
        assert!(operation.call.may_return(&result), "answered by {result:?}: {operation}");
        operation.returned = Some((now_us, result));
    }
}

impl ClientOperation {
    /// Returns the completion time and the result, or `None` if the operation is indeterminate.
    #[must_use]
    pub fn completion(&self) -> Option<(u64, &CallResult)> {
        match &self.returned {
            None | Some((_, CallResult::Unknown)) => None,
            Some((at_us, result)) => Some((*at_us, result)),
        }
    }

    /// Returns whether the operation is a write that took effect or may do so.
    #[must_use]
    pub fn may_have_written(&self) -> bool {
        let surely_not =
            matches!(self.returned, Some((_, CallResult::NotDone | CallResult::Read(None))));
        self.call.is_write() && !surely_not
    }
}

impl ClientCall {
    /// Returns whether the call changes the map.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            ClientCall::Set { .. } | ClientCall::Delete { .. } | ClientCall::Txn => true,
            ClientCall::Get { .. }
            | ClientCall::StaleGet { .. }
            | ClientCall::List
            | ClientCall::Range => false,
        }
    }

    /// Returns the key of the call, if it has a single one.
    #[must_use]
    pub fn key(&self) -> Option<WorkloadKey> {
        match self {
            ClientCall::Set { key, .. }
            | ClientCall::Delete { key }
            | ClientCall::Get { key }
            | ClientCall::StaleGet { key } => Some(*key),
            ClientCall::List | ClientCall::Txn | ClientCall::Range => None,
        }
    }

    /// Returns whether this kind of call can have `result` as its result.
    fn may_return(&self, result: &CallResult) -> bool {
        match result {
            CallResult::Written(_) => self.is_write(),
            CallResult::Read(Some(_)) => {
                matches!(self, ClientCall::Get { .. } | ClientCall::StaleGet { .. })
            }
            CallResult::Read(None) => !matches!(self, ClientCall::Set { .. } | ClientCall::List),
            CallResult::Listed(_) => matches!(self, ClientCall::List),
            CallResult::NotDone | CallResult::Unknown => true,
        }
    }
}

impl fmt::Display for WorkloadKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "k{}", self.0)
    }
}

impl fmt::Display for WorkloadValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.0)
    }
}

impl fmt::Display for ClientCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientCall::Set { key, value } => write!(f, "set {key} = {value}"),
            ClientCall::Delete { key } => write!(f, "delete {key}"),
            ClientCall::Get { key } => write!(f, "get {key}"),
            ClientCall::StaleGet { key } => write!(f, "stale get {key}"),
            ClientCall::List => write!(f, "list"),
            ClientCall::Txn => write!(f, "transaction"),
            ClientCall::Range => write!(f, "range"),
        }
    }
}

impl fmt::Display for CallResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallResult::Written(revision) => write!(f, "revision {revision}"),
            CallResult::Read(None) => write!(f, "none"),
            CallResult::Read(Some((value, revision))) => {
                write!(f, "{value} of revision {revision}")
            }
            CallResult::Listed(entries) => {
                let entries = entries.iter();
                let texts =
                    entries.map(|(key, (value, revision))| format!("{key}={value}@{revision}"));
                write!(f, "{{{}}}", texts.collect::<Vec<_>>().join(" "))
            }
            CallResult::NotDone => write!(f, "not done"),
            CallResult::Unknown => write!(f, "unknown"),
        }
    }
}

impl fmt::Display for ClientOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClientOperation { client, call, invoked_us, returned } = self;
        write!(f, "client {client}: {call}, ")?;
        match returned {
            Some((at_us, result)) => write!(f, "{invoked_us}..{at_us} us: {result}"),
            None => write!(f, "{invoked_us}.. us: never answered"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_have_readable_text() {
        let mut history = ClientHistory::new();
        let key = WorkloadKey(12);
        let value = WorkloadValue(7);
        let set = history.invoke(0, ClientCall::Set { key, value }, 10);
        history.invoke(1, ClientCall::Delete { key }, 11);
        history.complete(set, CallResult::Written(Revision(3)), 20);
        let texts: Vec<_> = history.operations.iter().map(ClientOperation::to_string).collect();
        assert_eq!(texts[0], "client 0: set k12 = v7, 10..20 us: revision 3");
        assert_eq!(texts[1], "client 1: delete k12, 11.. us: never answered");
    }

    #[test]
    #[should_panic(expected = "answered twice")]
    fn an_operation_completes_only_once() {
        let mut history = ClientHistory::new();
        let get = history.invoke(0, ClientCall::Get { key: WorkloadKey(1) }, 1);
        history.complete(get, CallResult::Read(None), 2);
        history.complete(get, CallResult::Read(None), 3);
    }

    #[test]
    #[should_panic(expected = "answered by")]
    fn a_read_cannot_return_written() {
        let mut history = ClientHistory::new();
        let get = history.invoke(0, ClientCall::Get { key: WorkloadKey(1) }, 1);
        history.complete(get, CallResult::Written(Revision(1)), 2);
    }
}
