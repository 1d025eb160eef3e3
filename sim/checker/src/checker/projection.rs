//! Projects a history onto a single key, as input for the register search. Linearizability is a
//! local property, so each key can be searched alone (Herlihy and Wing 1990, §3.1; Lowe 2017).
//!
//! ```text
//!   operation              input of the search
//!   set, delete, get       a step, from its invocation to its completion
//!   list                   a read of each key, from its invocation to its completion
//!   failed (not done)      nothing
//!   stale get              nothing: it has no position in the order
//!   indeterminate set      a step that ends when the first read of its value completes;
//!                          nothing, if no read returned the value
//!   indeterminate delete   one of a pool of deletes, each usable once after its invocation
//! ```
//!
//! The last two rows keep the search small. A textbook search lets each indeterminate write
//! complete at infinity, with the same result. A set that no read observed can be left out, because
//! no read came between it and the next write. A set that a read observed took effect before that
//! read completed. An indeterminate delete is needed only just before a read that finds the key
//! missing. Such deletes never complete, so all that have been invoked by then are interchangeable.

use std::collections::BTreeMap;

use crate::history::{
    CallResult, ClientCall, ClientHistory, ClientOperation, WorkloadKey, WorkloadValue,
};
use mokv::types::Revision;

use super::log::{WriteLog, effect};

/// The operations on one key, viewed as the history of a single register.
#[derive(Clone, Debug)]
pub(super) struct RegisterHistory {
    /// The register's key.
    pub(super) key: WorkloadKey,
    /// The operations that must be ordered.
    pub(super) steps: Vec<RegisterStep>,
    /// The invocation times of the indeterminate deletes, which may or may not take effect, in
    /// ascending order.
    pub(super) unknown_deletes_us: Vec<u64>,
}

/// An operation on one register that must take effect between its invocation and its completion.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegisterStep {
    /// The index of the operation in the history.
    pub(super) id: usize,
    /// The effect of the operation on the register.
    pub(super) effect: RegisterEffect,
    /// The time at which the operation was invoked.
    pub(super) invoked_us: u64,
    /// The time by which the operation must have taken effect.
    pub(super) completed_us: u64,
}

/// The effect of a step on the register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RegisterEffect {
    /// A set or a delete.
    Write {
        /// The value afterwards; `None` after a delete.
        after: Option<WorkloadValue>,
        /// The revision of the write. The search tries writes in revision order to save time; its
        /// result does not depend on that order.
        revision: Revision,
    },
    /// A read that returned this value.
    Read(Option<WorkloadValue>),
}

impl RegisterHistory {
    /// Returns one projection for each key that was written.
    pub(super) fn of_all_keys(history: &ClientHistory, log: &WriteLog) -> Vec<RegisterHistory> {
        let empty =
            |key| RegisterHistory { key, steps: Vec::new(), unknown_deletes_us: Vec::new() };
        let mut projections: BTreeMap<WorkloadKey, RegisterHistory> =
            log.keys().map(|key| (key, empty(key))).collect();
        let first_read_us = first_read_times_us(history);

        for (id, operation) in history.operations.iter().enumerate() {
            let invoked_us = operation.invoked_us;
            let value_of =
                |found: Option<&(WorkloadValue, Revision)>| found.map(|(value, _)| *value);
            if let ClientCall::Get { key } | ClientCall::Delete { key } = operation.call
                && let Some((completed_us, CallResult::Read(found))) = operation.completion()
            {
                if let Some(projection) = projections.get_mut(&key) {
                    projection.add_read(id, invoked_us, completed_us, value_of(found.as_ref()));
                }
            } else if let Some((key, after)) = effect(&operation.call) {
                let projection = projections.get_mut(&key);
                projection.into_iter().for_each(|projection| {
                    projection.add_write(id, operation, after, log, &first_read_us)
                });
            } else if let Some((completed_us, CallResult::Listed(listed))) = operation.completion()
            {
                for (key, projection) in &mut projections {
                    projection.add_read(id, invoked_us, completed_us, value_of(listed.get(key)));
                }
            }
        }
        projections.into_values().collect()
    }

    fn add_write(
        &mut self,
        id: usize,
        operation: &ClientOperation,
        after: Option<WorkloadValue>,
        log: &WriteLog,
        first_read_us: &BTreeMap<WorkloadValue, u64>,
    ) {
        let invoked_us = operation.invoked_us;
        let completed_us = match operation.completion() {
            Some((at_us, CallResult::Written(_))) => Some(at_us),
            Some(_) => return,
            None => after.and_then(|value| first_read_us.get(&value).copied()),
        };
        match (completed_us, after) {
            (Some(completed_us), _) => {
                let revision = log.revision_of(id).expect("what is answered or found is placed");
                let effect = RegisterEffect::Write { after, revision };
                self.steps.push(RegisterStep { id, effect, invoked_us, completed_us });
            }
            (None, None) => self.unknown_deletes_us.push(invoked_us),
            (None, Some(_)) => {}
        }
    }

    fn add_read(
        &mut self,
        id: usize,
        invoked_us: u64,
        completed_us: u64,
        found: Option<WorkloadValue>,
    ) {
        self.steps.push(RegisterStep {
            id,
            effect: RegisterEffect::Read(found),
            invoked_us,
            completed_us,
        });
    }

    /// Returns a projection with only the steps whose index satisfies `kept`, plus the writes that
    /// the kept reads observed.
    ///
    /// If the result is not linearizable, then neither is the whole projection: removing a read, or
    /// a write that no read observed, leaves every valid order valid.
    pub(super) fn reduced_to(&self, kept: impl Fn(usize) -> bool) -> RegisterHistory {
        let steps = self.steps.iter().enumerate();
        let reads = steps.clone().filter_map(|(at, step)| match step.effect {
            RegisterEffect::Read(found) if kept(at) => Some(found),
            RegisterEffect::Read(_) | RegisterEffect::Write { .. } => None,
        });
        let mut found: Vec<_> = reads.collect();
        found.sort_unstable();

        let is_needed = |step: &RegisterStep| match step.effect {
            RegisterEffect::Write { after, .. } => found.binary_search(&after).is_ok(),
            RegisterEffect::Read(_) => false,
        };

        let steps = steps.filter(|(at, step)| kept(*at) || is_needed(step));
        RegisterHistory {
            key: self.key,
            steps: steps.map(|(_, step)| *step).collect(),
            unknown_deletes_us: self.unknown_deletes_us.clone(),
        }
    }
}

/// Returns, for each value, the completion time of the first linearizable read that returned it.
fn first_read_times_us(history: &ClientHistory) -> BTreeMap<WorkloadValue, u64> {
    let mut first: BTreeMap<WorkloadValue, u64> = BTreeMap::new();
    let mut note = |value: WorkloadValue, at_us: u64| {
        first.entry(value).and_modify(|first| *first = at_us.min(*first)).or_insert(at_us);
    };
    for operation in &history.operations {
        match operation.completion() {
            Some((at_us, CallResult::Read(Some((value, _))))) if is_get(operation) => {
                note(*value, at_us);
            }
            Some((at_us, CallResult::Listed(listed))) => {
                listed.values().for_each(|(value, _)| note(*value, at_us));
            }
            Some((
                _,
                CallResult::Read(_)
                | CallResult::Written(_)
                | CallResult::NotDone
                | CallResult::Unknown,
            ))
            | None => {}
        }
    }
    first
}

fn is_get(operation: &ClientOperation) -> bool {
    matches!(operation.call, ClientCall::Get { .. })
}
