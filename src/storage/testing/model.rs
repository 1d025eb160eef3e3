//! Models the state that recovery must find after a crash.

use crate::storage::RecoveredState;
use crate::types::{Entry, HardState};

/// The state that recovery must find.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExpectedState {
    pub(super) hard_state: HardState,
    /// The index and term of the newest snapshot, or `(0, 0)` if there is none.
    pub(super) snapshot: (u64, u64),
    /// The index before the first entry of `log`.
    pub(super) base: u64,
    pub(super) log: Vec<Entry>,
}

impl ExpectedState {
    pub(super) fn new() -> ExpectedState {
        ExpectedState {
            hard_state: HardState::default(),
            snapshot: (0, 0),
            base: 0,
            log: Vec::new(),
        }
    }

    pub(super) fn last(&self) -> u64 {
        self.base + self.log.len() as u64
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let at = index.checked_sub(self.base + 1)?;
        self.log.get(at as usize).map(|entry| entry.term().0)
    }

    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        self.log.truncate((first.index().0 - self.base - 1) as usize);
        self.log.extend_from_slice(entries);
    }

    /// Restarts the log after the snapshot if the log ends before it or conflicts with it, as
    /// recovery does.
    pub(super) fn reconcile(&mut self) {
        let (index, term) = self.snapshot;
        if index > self.base && self.term_at(index) != Some(term) {
            self.base = index;
            self.log = Vec::new();
        }
    }

    /// Returns the entries after the snapshot, as recovery does.
    pub(super) fn tail(&self) -> Vec<Entry> {
        let mut settled = self.clone();
        settled.reconcile();
        settled.log.split_off((self.snapshot.0 - settled.base) as usize)
    }

    pub(super) fn matches(&self, recovered: &RecoveredState) -> bool {
        let snapshot =
            recovered.snapshot.as_ref().map_or((0, 0), |meta| (meta.index.0, meta.term.0));
        recovered.hard_state == self.hard_state
            && snapshot == self.snapshot
            && recovered.entries == self.tail()
    }
}
