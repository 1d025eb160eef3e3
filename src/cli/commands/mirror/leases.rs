//! Schedules the renewals of the leases that have mirrored keys. Does no I/O.
//!
//! A renewal does not ask the source, whose deletes end the keys. So the entries of a registry outlast an outage
//! of the source, and end by themselves if the mirror dies. A lease without mirrored keys is left to expire,
//! because a program that has moved may use it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of renewals within one time to live.
const RENEWALS_PER_TTL: u64 = 3;

#[derive(Default)]
pub(super) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    /// The times of the next renewals, with their leases.
    schedule: BTreeSet<(u64, i64)>,
    /// The number of answers so far that have shown a lease to exist.
    confirmations: u64,
}

#[derive(Default)]
struct Lease {
    keys: usize,
    /// `None` while the target is not known to have the lease.
    due_ms: Option<u64>,
    /// The number of its last confirmation.
    confirmation: u64,
}

/// The moment at which a call for a lease began.
#[derive(Clone, Copy)]
pub(super) struct Asked {
    id: i64,
    now_ms: u64,
    confirmations: u64,
}

impl Leases {
    pub(super) fn attach(&mut self, id: i64) {
        self.by_id.entry(id).or_default().keys += 1;
    }

    pub(super) fn detach(&mut self, id: i64) {
        let lease = self.by_id.get_mut(&id).expect("the lease has a key");
        lease.keys -= 1;
        if lease.keys == 0 {
            self.reschedule(id, None);
            self.by_id.remove(&id);
        }
    }

    /// Notes that the target has a lease at the start. It may be about to expire.
    pub(super) fn adopt(&mut self, id: i64) {
        self.reschedule(id, Some(0));
    }

    /// Returns whether the target is known to have the lease.
    pub(super) fn is_held(&self, id: i64) -> bool {
        self.by_id.get(&id).is_some_and(|lease| lease.due_ms.is_some())
    }

    /// Returns the leases whose renewal is due at `now_ms`, the most urgent first.
    pub(super) fn due(&self, now_ms: u64) -> impl Iterator<Item = i64> {
        self.schedule.range(..=(now_ms, i64::MAX)).map(|(_, id)| *id)
    }

    /// Begins a grant or a renewal.
    pub(super) fn ask(&self, id: i64, now_ms: u64) -> Asked {
        Asked { id, now_ms, confirmations: self.confirmations }
    }

    /// Notes that a grant or a renewal has succeeded.
    pub(super) fn confirm(&mut self, asked: Asked, ttl: Duration) {
        let Some(lease) = self.by_id.get_mut(&asked.id) else { return };
        self.confirmations += 1;
        lease.confirmation = self.confirmations;
        self.reschedule(asked.id, Some(asked.now_ms + ttl.as_millis() as u64 / RENEWALS_PER_TTL));
    }

    /// Notes that a renewal has found no lease. The lease stays in the schedule if another call has confirmed it
    /// meanwhile: that may have been a new grant.
    pub(super) fn lose(&mut self, asked: Asked) {
        if self.by_id.get(&asked.id).is_some_and(|it| it.confirmation <= asked.confirmations) {
            self.reschedule(asked.id, None);
        }
    }

    fn reschedule(&mut self, id: i64, due_ms: Option<u64>) {
        let Some(lease) = self.by_id.get_mut(&id) else { return };
        if let Some(old_ms) = std::mem::replace(&mut lease.due_ms, due_ms) {
            self.schedule.remove(&(old_ms, id));
        }
        self.schedule.extend(due_ms.map(|due_ms| (due_ms, id)));
    }
}
