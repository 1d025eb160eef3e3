//! Exports a history as JSON, one operation per line, so that other checkers can read it.
//!
//! ```text
//! {"client":0,"call":"set","key":1,"value":7,"invoked_us":10,"returned_us":20,"return":"written","revision":3}
//! {"client":1,"call":"get","key":1,"invoked_us":15,"returned_us":31,"return":"read","value":7,"revision":3}
//! {"client":1,"call":"get","key":2,"invoked_us":40,"returned_us":44,"return":"read"}
//! {"client":0,"call":"list","invoked_us":40,"returned_us":50,"return":"listed","listed":[[1,7,3]]}
//! {"client":2,"call":"delete","key":1,"invoked_us":25}
//! ```
//!
//! `return` may also be `not_done` or `unknown`, and is absent if the operation never completed.
//! `value` is the value that a `set` wrote or that a read returned. `listed` has the key, value and
//! revision of each entry.

use serde::Serialize;

use super::{CallResult, ClientCall, ClientHistory, ClientOperation, WorkloadKey, WorkloadValue};

/// The JSON form of one operation.
#[derive(Serialize)]
struct OperationJson {
    client: u32,
    call: CallName,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<WorkloadKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<WorkloadValue>,
    invoked_us: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    returned_us: Option<u64>,
    #[serde(rename = "return", skip_serializing_if = "Option::is_none")]
    result: Option<ReturnName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    listed: Option<Vec<(WorkloadKey, WorkloadValue, u64)>>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum CallName {
    Set,
    Delete,
    Get,
    StaleGet,
    List,
    Txn,
    Range,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum ReturnName {
    Written,
    Read,
    Listed,
    NotDone,
    Unknown,
}

impl ClientHistory {
    /// Returns the history as JSON lines.
    #[must_use]
    pub fn to_json_lines(&self) -> String {
        let lines = self.operations.iter().map(|operation| {
            let line = serde_json::to_string(&OperationJson::from_operation(operation));
            line.expect("numbers and names have a JSON form") + "\n"
        });
        lines.collect()
    }
}

impl OperationJson {
    fn from_operation(operation: &ClientOperation) -> OperationJson {
        let (call, value) = match operation.call {
            ClientCall::Set { value, .. } => (CallName::Set, Some(value)),
            ClientCall::Delete { .. } => (CallName::Delete, None),
            ClientCall::Get { .. } => (CallName::Get, None),
            ClientCall::StaleGet { .. } => (CallName::StaleGet, None),
            ClientCall::List => (CallName::List, None),
            ClientCall::Txn => (CallName::Txn, None),
            ClientCall::Range => (CallName::Range, None),
        };
        let mut line = OperationJson {
            client: operation.client,
            call,
            key: operation.call.key(),
            value,
            invoked_us: operation.invoked_us,
            returned_us: operation.returned.as_ref().map(|(at_us, _)| *at_us),
            result: None,
            revision: None,
            listed: None,
        };
        if let Some((_, result)) = &operation.returned {
            line.set_result(result);
        }
        line
    }

    fn set_result(&mut self, result: &CallResult) {
        self.result = Some(match result {
            CallResult::Written(revision) => {
                self.revision = Some(revision.0);
                ReturnName::Written
            }
            CallResult::Read(found) => {
                self.value = found.map(|(value, _)| value);
                self.revision = found.map(|(_, revision)| revision.0);
                ReturnName::Read
            }
            CallResult::Listed(entries) => {
                let entries = entries.iter();
                let flat = entries.map(|(key, (value, revision))| (*key, *value, revision.0));
                self.listed = Some(flat.collect());
                ReturnName::Listed
            }
            CallResult::NotDone => ReturnName::NotDone,
            CallResult::Unknown => ReturnName::Unknown,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mokv::types::Revision;

    use super::*;

    /// Returns a history that has every kind of call with every kind of result that the call can
    /// have.
    fn all_kinds() -> ClientHistory {
        let key = WorkloadKey(12);
        let found = (WorkloadValue(7), Revision(3));
        let calls = [
            (
                ClientCall::Set { key, value: WorkloadValue(7) },
                Some(CallResult::Written(Revision(3))),
            ),
            (ClientCall::Get { key }, Some(CallResult::Read(Some(found)))),
            (ClientCall::StaleGet { key }, Some(CallResult::Read(None))),
            (ClientCall::List, Some(CallResult::Listed(BTreeMap::from([(key, found)])))),
            (ClientCall::Delete { key }, Some(CallResult::NotDone)),
            (ClientCall::Delete { key }, Some(CallResult::Unknown)),
            (ClientCall::Delete { key }, None),
        ];
        let mut history = ClientHistory::new();
        for (at_us, (call, result)) in (10..).step_by(10).zip(calls) {
            let id = history.invoke(0, call, at_us);
            if let Some(result) = result {
                history.complete(id, result, at_us + 5);
            }
        }
        history
    }

    #[test]
    fn lines_have_named_fields() {
        let text = all_kinds().to_json_lines();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(
            lines[0],
            r#"{"client":0,"call":"set","key":12,"value":7,"invoked_us":10,"returned_us":15,"return":"written","revision":3}"#
        );
        assert_eq!(
            lines[3],
            r#"{"client":0,"call":"list","invoked_us":40,"returned_us":45,"return":"listed","listed":[[12,7,3]]}"#
        );
        assert_eq!(lines[6], r#"{"client":0,"call":"delete","key":12,"invoked_us":70}"#);
    }
}
