//! Schedules the renewals of the leases that `mokv mirror` holds for its copied keys. The mirror
//! copies keys from a *source* cluster to a *target* cluster, and grants each lease there with the
//! same id. This module does no I/O.
//!
//! The mirror renews a lease without checking it in the source: when the lease ends there, the
//! source's deletes remove the keys from the target too. So the entries of a service registry
//! survive an outage of the source, and still expire if the mirror dies. A lease that has no
//! mirrored keys left is not revoked but left to expire, because a program that has moved to the
//! target may be using it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of renewals within one time to live.
const RENEWALS_PER_TTL: u64 = 3;

#[derive(Default)]
pub(super) struct LeaseRenewalSchedule {
    by_id: BTreeMap<i64, TargetLease>,
    /// The next renewals, as pairs of the due time in milliseconds and the lease id.
    schedule: BTreeSet<(u64, i64)>,
    /// The number of grants and renewals that have succeeded so far. It serves as a clock that
    /// shows whether a lease was confirmed after a concurrent call for it had started.
    confirmation_count: u64,
}

#[derive(Default)]
struct TargetLease {
    /// The number of references to this lease from copied keys and from puts in flight.
    key_count: usize,
    /// The time of the next renewal, or `None` while the target is not known to have the lease.
    due_ms: Option<u64>,
    /// The value of [`LeaseRenewalSchedule::confirmation_count`] after this lease's last successful
    /// grant or renewal.
    last_confirmation: u64,
}

/// Captures the time and the confirmation count at the start of a grant or a renewal, for handling
/// its response.
#[derive(Clone, Copy)]
pub(super) struct LeaseCallStart {
    id: i64,
    now_ms: u64,
    confirmation_count: u64,
}

impl LeaseRenewalSchedule {
    /// Counts one more key for the lease.
    pub(super) fn attach(&mut self, id: i64) {
        self.by_id.entry(id).or_default().key_count += 1;
    }

    /// Counts one key less for the lease. After its last key, the lease is no longer renewed.
    pub(super) fn detach(&mut self, id: i64) {
        let lease = self.by_id.get_mut(&id).expect("the lease has a key");
        lease.key_count -= 1;
        if lease.key_count == 0 {
            self.reschedule(id, None);
            self.by_id.remove(&id);
        }
    }

    /// Records that the target already has this lease when the mirror starts. Its renewal is due at
    /// once, because it may be about to expire.
    pub(super) fn adopt(&mut self, id: i64) {
        self.reschedule(id, Some(0));
    }

    /// Returns whether the target is known to have the lease.
    pub(super) fn exists_in_target(&self, id: i64) -> bool {
        self.by_id.get(&id).is_some_and(|lease| lease.due_ms.is_some())
    }

    /// Returns the leases whose renewal is due at `now_ms`, the most urgent first.
    pub(super) fn due(&self, now_ms: u64) -> impl Iterator<Item = i64> {
        self.schedule.range(..=(now_ms, i64::MAX)).map(|(_, id)| *id)
    }

    /// Returns the token for a grant or a renewal that starts now. Pass it to
    /// [`LeaseRenewalSchedule::confirm`] or [`LeaseRenewalSchedule::mark_missing`] with the result.
    pub(super) fn begin_call(&self, id: i64, now_ms: u64) -> LeaseCallStart {
        LeaseCallStart { id, now_ms, confirmation_count: self.confirmation_count }
    }

    /// Records that a grant or a renewal succeeded, and schedules the next renewal.
    pub(super) fn confirm(&mut self, call: LeaseCallStart, ttl: Duration) {
        let Some(lease) = self.by_id.get_mut(&call.id) else { return };
        self.confirmation_count += 1;
        lease.last_confirmation = self.confirmation_count;
        self.reschedule(call.id, Some(call.now_ms + ttl.as_millis() as u64 / RENEWALS_PER_TTL));
    }

    /// Records that a renewal did not find the lease, and stops renewing it. Does nothing if
    /// another call has confirmed the lease since this one started, because that call may have
    /// granted it again.
    pub(super) fn mark_missing(&mut self, call: LeaseCallStart) {
        if self
            .by_id
            .get(&call.id)
            .is_some_and(|lease| lease.last_confirmation <= call.confirmation_count)
        {
            self.reschedule(call.id, None);
        }
    }

    fn reschedule(&mut self, id: i64, due_ms: Option<u64>) {
        let Some(lease) = self.by_id.get_mut(&id) else { return };
        if let Some(old_ms) = std::mem::replace(&mut lease.due_ms, due_ms) {
            self.schedule.remove(&(old_ms, id));
        }
        if let Some(due_ms) = due_ms {
            self.schedule.insert((due_ms, id));
        }
    }
}
