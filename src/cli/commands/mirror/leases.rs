//! Schedules the renewals of the leases that `mokv mirror` holds in the target for its copied keys. Does no I/O.
//!
//! The mirror renews a lease without checking it in the source: when the lease ends there, the source's deletes remove the keys from the target too. So the entries of a service registry survive an outage of the source, and still expire if the mirror dies. A lease that has no mirrored keys left is not revoked but left to expire, because a program that has moved to the target may be using it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of renewals within one time to live.
const RENEWALS_PER_TTL: u64 = 3;

#[derive(Default)]
pub(super) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    /// The times of the next renewals, with their leases.
    schedule: BTreeSet<(u64, i64)>,
    /// The number of grants and renewals that have succeeded so far. It orders them relative to concurrent calls.
    confirmations: u64,
}

#[derive(Default)]
struct Lease {
    /// The number of ledger entries that refer to this lease.
    keys: usize,
    /// The time of the next renewal, or `None` while the target is not known to have the lease.
    due_ms: Option<u64>,
    /// The value of [`Leases::confirmations`] after this lease's last successful grant or renewal.
    confirmation: u64,
}

/// Captures the time and the confirmation count at the start of a grant or a renewal, for handling its response.
#[derive(Clone, Copy)]
pub(super) struct Asked {
    id: i64,
    now_ms: u64,
    confirmations: u64,
}

impl Leases {
    /// Counts one more key for the lease.
    pub(super) fn attach(&mut self, id: i64) {
        self.by_id.entry(id).or_default().keys += 1;
    }

    /// Counts one key less for the lease. After its last key, the lease is no longer renewed.
    pub(super) fn detach(&mut self, id: i64) {
        let lease = self.by_id.get_mut(&id).expect("the lease has a key");
        lease.keys -= 1;
        if lease.keys == 0 {
            self.reschedule(id, None);
            self.by_id.remove(&id);
        }
    }

    /// Records that the target already has this lease when the mirror starts. Its renewal is due at once, because it may be about to expire.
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

    /// Returns the token for a grant or a renewal that starts now. Pass it to [`Leases::confirm`] or [`Leases::lose`] with the result.
    pub(super) fn ask(&self, id: i64, now_ms: u64) -> Asked {
        Asked { id, now_ms, confirmations: self.confirmations }
    }

    /// Records that a grant or a renewal succeeded, and schedules the next renewal.
    pub(super) fn confirm(&mut self, asked: Asked, ttl: Duration) {
        let Some(lease) = self.by_id.get_mut(&asked.id) else { return };
        self.confirmations += 1;
        lease.confirmation = self.confirmations;
        self.reschedule(asked.id, Some(asked.now_ms + ttl.as_millis() as u64 / RENEWALS_PER_TTL));
    }

    /// Records that a renewal did not find the lease, and stops renewing it. Does nothing if another call has confirmed the lease since this one started, because that call may have granted it again.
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
