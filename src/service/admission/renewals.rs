//! Delays the lease renewals of quiet clients briefly, so that many renewals share one commit.
//!
//! Each commit costs every member messages and a disk flush, and a fleet of clients renews its
//! leases one at a time. Most of these clients do not need a prompt response. So a *deferrable*
//! renewal waits on the member that received it. It is proposed when another write enters that
//! member's queue, or [`BATCH_INTERVAL_MS`] after the previous batch of deferred renewals. At a low
//! rate it is therefore proposed at once.
//!
//! Some renewals are never deferred: a stream's first renewal, a renewal through the HTTP API
//! `/kv/`, and the renewal of a lease that has about a second left. The leader does not delay
//! forwarded renewals either.
//!
//! A client thread that renews many leases and awaits each response would slow down to ten renewals
//! per second, and its leases would expire. It may use any number of streams and connections, so
//! only its address distinguishes it from a fleet. A renewal is therefore deferrable only if its
//! address is *quiet*, which means that it has had no renewal response for a while. Clients behind
//! one proxy do not benefit from batching.
//!
//! That quiet period is 400 ms in a cluster of three. A thread that rotates through five or more
//! addresses finds each of them quiet again, and can be delayed at every renewal. With a longer
//! period, fleets with short TTLs would no longer share commits.
//!
//! Once proposed, a renewal overtakes the queued writes, and is accepted even while the memory or
//! the queue is full. Writes in flight delay it by about 100 ms on each hop. A member responds only
//! after applying the renewal, so a member that lags by more than a lease's TTL cannot keep that
//! lease alive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::service::call_id::CallId;

/// The interval between two batches of deferred renewals, and so the longest wait.
const BATCH_INTERVAL_MS: u64 = 100;
/// The deferred renewals are proposed early once this many streams wait. A larger batch would save
/// little, and would block the executor for longer, because all its streams run without a pause.
const MAX_WAITING: usize = 1_024;

/// Tracks the `LeaseKeepAlive` streams whose renewals are held back briefly, so that many share one
/// commit. Also tracks the client addresses that are exempt, because they may await each response
/// before they renew their next lease.
#[derive(Debug, Default)]
pub(crate) struct DeferredRenewals {
    /// The `LeaseKeepAlive` streams whose renewals are held back to be proposed together. A stream
    /// stays in the set until that happens, even if it has ended or has proposed its renewals
    /// earlier.
    waiting: BTreeSet<CallId>,
    /// The time at which the lease renewals that are held back to share a commit are proposed.
    due_ms: u64,
    /// True while the `LeaseKeepAlive` streams in `waiting` are run again to propose the renewals
    /// that they held back. The flag stops them from holding those renewals back a second time.
    is_flushing: bool,
    /// For each client address that recently got a response to a lease renewal, the time until
    /// which its renewals are proposed at once instead of waiting to share a commit. Such a client
    /// may await each response, so delays would add up and its leases could expire.
    quiet_from_ms: BTreeMap<IpAddr, u64>,
    /// The time at which expired entries are next removed from `quiet_from_ms`.
    prune_at_ms: u64,
}

impl DeferredRenewals {
    /// Records that `client` got the response to a lease renewal. Its next renewals are then
    /// proposed at once for a while, instead of waiting up to `BATCH_INTERVAL_MS` to share a
    /// commit. A client that awaits each response would otherwise renew too slowly.
    ///
    /// Such a client may rotate through the cluster's `members`, and be delayed for one interval at
    /// each other member before it returns here. The exemption must outlast that, or the client
    /// would be delayed on every visit. One extra interval covers the time of its commits.
    pub(crate) fn record_response(&mut self, client: IpAddr, members: usize, now_ms: u64) {
        let quiet_from_ms = now_ms + BATCH_INTERVAL_MS * (members as u64 + 1);
        if now_ms >= self.prune_at_ms {
            self.quiet_from_ms.retain(|_, from_ms| *from_ms > now_ms);
            self.prune_at_ms = quiet_from_ms;
        }
        self.quiet_from_ms.insert(client, quiet_from_ms);
    }

    /// Holds back the lease renewals of stream `id`, so that they share a commit with those of
    /// other streams. Returns false if they must be proposed now, for example because `client` has
    /// recently got a renewal response and may be awaiting each one.
    pub(crate) fn defer(&mut self, id: CallId, client: IpAddr, now_ms: u64) -> bool {
        let is_quiet = self.quiet_from_ms.get(&client).is_none_or(|from_ms| now_ms >= *from_ms);
        if self.is_flushing || !is_quiet {
            return false;
        }
        self.waiting.insert(id);
        true
    }

    pub(crate) fn contains(&self, id: CallId) -> bool {
        self.waiting.contains(&id)
    }

    /// Returns the time at which the next batch must be proposed, if any stream is waiting. A full
    /// batch is due at once.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        match self.waiting.len() {
            0 => None,
            1..MAX_WAITING => Some(self.due_ms),
            _ => Some(0),
        }
    }

    /// Takes the streams whose lease renewals were held back to share a commit. The caller runs
    /// them so that they propose those renewals. No renewal is held back until
    /// [`end_batch`](DeferredRenewals::end_batch).
    pub(crate) fn begin_batch(&mut self) -> BTreeSet<CallId> {
        self.is_flushing = true;
        std::mem::take(&mut self.waiting)
    }

    pub(crate) fn end_batch(&mut self, now_ms: u64) {
        debug_assert!(self.waiting.is_empty(), "no renewal is deferred during a batch");
        self.is_flushing = false;
        self.due_ms = now_ms + BATCH_INTERVAL_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: CallId = CallId { executor: 0, slot: 0, generation: 0 };

    #[test]
    fn a_thread_that_goes_round_the_members_waits_at_most_once_at_each() {
        const COMMIT_MS: u64 = 20;
        let client = IpAddr::from([10, 0, 0, 1]);
        for count in 1..=7 {
            let mut members = Vec::from_iter((0..count).map(|_| DeferredRenewals::default()));
            let mut now_ms = 0;
            let mut waits = 0;
            for round in 0..1_000 {
                let member = &mut members[round % count];
                if member.defer(STREAM, client, now_ms) {
                    waits += 1;
                    now_ms += BATCH_INTERVAL_MS;
                }
                now_ms += COMMIT_MS;
                member.record_response(client, count, now_ms);
            }
            assert_eq!(waits, count);
        }
    }

    #[test]
    fn quiet_addresses_are_forgotten() {
        let mut renewals = DeferredRenewals::default();
        for number in 0..10_000u32 {
            renewals.record_response(number.to_be_bytes().into(), 3, u64::from(number));
            assert!(renewals.quiet_from_ms.len() <= 800);
        }
    }
}
