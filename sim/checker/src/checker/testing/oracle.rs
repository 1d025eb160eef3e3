//! The reference checker for the tests: the crate `todc-utils` with two sequential specifications
//! of mökv. One models the whole map with its revisions, the other a single register without
//! revisions.
//!
//! It is a textbook Wing-Gong-Lowe search without our optimizations: an indeterminate write is
//! treated as completing after all other operations.

use std::collections::BTreeMap;

use todc_utils::{Action, History as Actions, Specification, WGLChecker};

use crate::history::{CallResult, ClientCall, ClientHistory, WorkloadKey, WorkloadValue};
use mokv::types::Revision;

/// Returns whether a history, without its stale reads, is linearizable as a map.
pub(super) fn is_map(history: &ClientHistory) -> bool {
    is_linearizable::<MapSpecification>(history, |call, answer| match call {
        ClientCall::StaleGet { .. } | ClientCall::Txn | ClientCall::Range => None,
        ClientCall::Set { .. }
        | ClientCall::Delete { .. }
        | ClientCall::Get { .. }
        | ClientCall::List => Some((*call, answer.cloned())),
    })
}

/// Returns whether the operations on one key are linearizable as a register.
pub(super) fn is_register(history: &ClientHistory, key: WorkloadKey) -> bool {
    let value_of = |found: &Option<(WorkloadValue, Revision)>| found.map(|(value, _)| value);
    is_linearizable::<RegisterSpecification>(history, |call, answer| match (call, answer) {
        (ClientCall::Set { key: of, value }, _) if *of == key => {
            Some(RegisterOp::Write(Some(*value)))
        }
        (ClientCall::Delete { key: of }, Some(CallResult::Read(_))) if *of == key => {
            Some(RegisterOp::Read(None))
        }
        (ClientCall::Delete { key: of }, _) if *of == key => Some(RegisterOp::Write(None)),
        (ClientCall::Get { key: of }, Some(CallResult::Read(found))) if *of == key => {
            Some(RegisterOp::Read(value_of(found)))
        }
        (ClientCall::List, Some(CallResult::Listed(listed))) => {
            Some(RegisterOp::Read(value_of(&listed.get(&key).copied())))
        }
        _ => None,
    })
}

/// Runs the reference checker on the operations that `translate` converts. Failed operations and
/// indeterminate reads are left out, because they had no effect.
fn is_linearizable<S: Specification>(
    history: &ClientHistory,
    translate: impl Fn(&ClientCall, Option<&CallResult>) -> Option<S::Operation>,
) -> bool {
    let mut events = Vec::new();
    for (id, operation) in history.operations.iter().enumerate() {
        let is_relevant = match operation.completion() {
            Some((_, answer)) => *answer != CallResult::NotDone,
            None => operation.may_have_written(),
        };
        let answer = operation.completion().map(|(_, answer)| answer);
        if let Some(translated) = translate(&operation.call, answer).filter(|_| is_relevant) {
            let end_us = operation.completion().map_or(u64::MAX, |(at_us, _)| at_us);
            events.push(((operation.invoked_us, false, id), translated.clone()));
            events.push(((end_us, true, id), translated));
        }
    }
    if events.is_empty() {
        return true;
    }
    events.sort_by_key(|(sort_key, _)| *sort_key);
    let actions = events.into_iter().map(|((_, is_completion, id), operation)| {
        let action =
            if is_completion { Action::Response(operation) } else { Action::Call(operation) };
        (id, action)
    });
    WGLChecker::<S>::is_linearizable(Actions::from_actions(actions.collect()))
}

struct MapSpecification;

impl Specification for MapSpecification {
    /// The revision of the last change, and the value and revision of each key.
    type State = (u64, BTreeMap<u16, (u64, u64)>);
    type Operation = (ClientCall, Option<CallResult>);

    fn init() -> Self::State {
        (1, BTreeMap::new())
    }

    fn apply((call, answer): &Self::Operation, state: &Self::State) -> (bool, Self::State) {
        let (last, map) = state;
        let revision = last + 1;
        let flat = |(value, revision): (WorkloadValue, Revision)| (value.0, revision.0);
        let mut map = map.clone();
        let is_change = match call {
            ClientCall::Set { key, value } => {
                map.insert(key.0, (value.0, revision));
                true
            }
            ClientCall::Delete { key } => map.remove(&key.0).is_some(),
            _ => false,
        };
        let is_valid = match (call, answer) {
            (_, None) => true,
            (_, Some(CallResult::Written(reported))) => is_change && reported.0 == revision,
            (ClientCall::Delete { .. }, Some(CallResult::Read(None))) => !is_change,
            (ClientCall::Get { key }, Some(CallResult::Read(found))) => {
                map.get(&key.0).copied() == found.map(flat)
            }
            (_, Some(CallResult::Listed(listed))) => {
                let listed = listed.iter().map(|(key, found)| (key.0, flat(*found)));
                map == listed.collect::<BTreeMap<_, _>>()
            }
            (call, Some(answer)) => unreachable!("{call} was translated with {answer}"),
        };
        let after = if is_change { (revision, map) } else { state.clone() };
        if is_valid { (true, after) } else { (false, state.clone()) }
    }
}

struct RegisterSpecification;

#[derive(Clone, Debug)]
enum RegisterOp {
    Write(Option<WorkloadValue>),
    Read(Option<WorkloadValue>),
}

impl Specification for RegisterSpecification {
    type State = Option<u64>;
    type Operation = RegisterOp;

    fn init() -> Self::State {
        None
    }

    fn apply(operation: &RegisterOp, state: &Self::State) -> (bool, Self::State) {
        match operation {
            RegisterOp::Write(value) => (true, value.map(|value| value.0)),
            RegisterOp::Read(found) => (found.map(|value| value.0) == *state, *state),
        }
    }
}
