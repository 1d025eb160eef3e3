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
    /// How many mirrored keys use this lease, counting puts in flight too. The mirror stops
    /// renewing the lease when this drops to 0.
    key_count: usize,
    /// The time of the next renewal, or `None` while the target is not known to have the lease.
    due_ms: Option<u64>,
    /// Marks when a grant or a renewal of this lease last succeeded, as a value of the counter
    /// [`LeaseRenewalSchedule::confirmation_count`]. A "lease not found" response to a request that
    /// started before then may be outdated, and is ignored.
    last_confirmation: u64,
}

/// The state at the start of a lease grant or renewal. The time is used to schedule the next
/// renewal. The count of successful grants and renewals so far shows whether a "lease not found"
/// response is outdated.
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

    /// Schedules an immediate renewal of a lease that already exists in the target cluster when the
    /// mirror starts. Its remaining TTL is unknown, so it may be about to expire.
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

    /// Records the start of a lease grant or renewal in the target cluster. When the response
    /// arrives, pass the result of this method to [`LeaseRenewalSchedule::confirm`], which
    /// schedules the next renewal from the start time, or to
    /// [`LeaseRenewalSchedule::mark_missing`], which needs it to recognize an outdated response.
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

    /// Records that a renewal found the lease missing in the target cluster, and stops renewing it.
    /// Ignores the result if a grant or renewal of the same lease has succeeded since `call`
    /// started, because the lease may have been granted again.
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
