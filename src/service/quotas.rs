//! Compares writes with the quotas of prefixes, and counts those in flight (`replica/capacity/prefix_quotas.rs`).
//!
//! Every write is checked when its handler asks for the commit, and again if it has waited for admission. A write of a
//! group that does not fit becomes an ordinary call.

use std::collections::BTreeMap;

use super::call_id::CallId;
use crate::replica::{Fit, Replica};
use crate::store::{Puts, Store};

/// The bytes that this member's writes in flight may add to the prefixes with a quota.
pub(super) struct Quotas {
    /// By the position of the prefix.
    pending_bytes: Vec<usize>,
    /// The positions and the bytes of each such write.
    writes: BTreeMap<CallId, Vec<(usize, usize)>>,
}

impl Quotas {
    pub(super) fn new(replica: &Replica<CallId>) -> Quotas {
        Quotas { pending_bytes: vec![0; replica.prefix_quotas().count()], writes: BTreeMap::new() }
    }

    /// Compares puts with the quotas, beside the writes in flight.
    pub(super) fn fit<'a>(&self, replica: &'a Replica<CallId>, puts: Puts<'_>) -> Fit<'a> {
        replica.fit(puts, &self.pending_bytes)
    }

    /// Counts the puts of a write that is proposed now.
    pub(super) fn begin(&mut self, id: CallId, puts: Puts<'_>, store: &Store) {
        store.visit_growth(puts, &mut |position, bytes| {
            if bytes > 0 {
                self.pending_bytes[position] += bytes;
                self.writes.entry(id).or_default().push((position, bytes));
            }
        });
    }

    /// Forgets a write that was applied, or has failed.
    pub(super) fn end(&mut self, id: CallId) {
        if self.writes.is_empty() {
            return;
        }
        for (position, bytes) in self.writes.remove(&id).into_iter().flatten() {
            self.pending_bytes[position] -= bytes;
        }
    }

    /// Returns whether no write is counted.
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}
