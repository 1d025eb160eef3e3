//! Publishes internal steps of a replica, which the simulator checks against its invariants.

use super::log::Persist;
use super::{Action, Replica};
use crate::raft::ReadyNumber;
use crate::store::StateHash;
use crate::types::{Entry, HardState, Index};

/// The number of entries between two hashes of the store. Each hash takes the whole store.
const HASH_INTERVAL: u64 = 16;

/// A step that no other action shows.
#[derive(Clone, Debug)]
pub enum Step {
    /// Raft gave this to the log.
    Persist(Persist),
    /// Everything up to this number is durable, and Raft is notified.
    Persisted(ReadyNumber),
    /// A committed entry is passed on to be applied.
    Applied(Entry),
    /// After the entry at this index, the keys and the history of the store had these hashes.
    Hashed(Index, StateHash, StateHash),
    /// The replica creates a cluster with this first entry.
    Founding(HardState, Entry),
}

impl<R> Replica<R> {
    /// Publishes a step, if [`Config::traces`](super::Config::traces) is set.
    pub(super) fn trace(&mut self, step: impl FnOnce(&Self) -> Step) {
        if self.config.traces {
            let step = step(self);
            self.actions.push_back(Action::Trace(step));
        }
    }

    /// Publishes the hashes of the store after some of the applied entries.
    pub(super) fn trace_applied(&mut self, entry: &Entry) {
        if entry.index().0.is_multiple_of(HASH_INTERVAL) {
            self.trace_hash();
        }
    }

    /// Publishes the hashes of the store.
    pub(super) fn trace_hash(&mut self) {
        self.trace(|Replica { applied, store, .. }| {
            Step::Hashed(applied.index, store.state_hash(), store.history_hash())
        });
    }
}
