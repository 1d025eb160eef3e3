//! Lets the renewals of quiet clients wait for each other, so that they share a commit.
//!
//! Each commit costs every member messages and a flush, and a fleet of clients renews its leases one at a
//! time. Most of them need no prompt answer. So a *deferrable* renewal waits at its client's member until
//! another write enters that member's queue, or until [`SPACING_MS`] after the last deferred ones have left.
//! At a low rate it therefore leaves at once. The leader never delays a forwarded renewal.
//! Nor does a stream's first renewal wait, one on `/kv/`, or one whose lease has about a second left.
//!
//! A thread that awaits each of many renewals would fall to ten a second, and its leases would expire. It
//! may use any number of streams and connections, so only its address tells it from a fleet: a renewal is
//! deferrable only if that address has had no answer for a while. Clients behind one proxy gain nothing.
//!
//! That time is 400 ms in a cluster of three. A thread that goes round five or more addresses finds
//! each quiet again, and can wait at every renewal. A longer time would cost fleets with short TTLs
//! their shared commits.
//!
//! Once it has left, a renewal overtakes the queued writes, and is accepted while the memory or the queue is full. Writes
//! in flight delay it by about 100 ms on each hop. A member answers it after apply, so one that lags by more than a
//! lease's TTL cannot keep that lease alive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::service::call_id::CallId;

/// The interval between two batches of deferred renewals, and so the longest wait.
const SPACING_MS: u64 = 100;
/// The number of waiting streams at which they leave. A larger batch would save little, and starts without a pause.
const MAX_WAITING: usize = 1_024;

/// The streams whose renewals wait, and the addresses whose renewals may not.
#[derive(Debug, Default)]
pub(crate) struct DeferredRenewals {
    /// A stream stays here until the next batch, even if it has ended or gone ahead.
    waiting: BTreeSet<CallId>,
    /// The time at which the waiting streams leave.
    due_ms: u64,
    /// The streams of a batch are being continued, and must not wait again.
    is_leaving: bool,
    /// The time from which each recently answered address is quiet.
    quiet_from_ms: BTreeMap<IpAddr, u64>,
    /// The time at which the quiet addresses are next removed.
    prune_at_ms: u64,
}

impl DeferredRenewals {
    /// Notes that a renewal of `client` was answered, in a cluster of so many `members`.
    ///
    /// A thread that goes round the members may wait once at each of the others before it returns. It must not
    /// seem quiet then, or it would wait in every round. One further interval covers the commits of that round.
    pub(crate) fn answered(&mut self, client: IpAddr, members: usize, now_ms: u64) {
        let quiet_from_ms = now_ms + SPACING_MS * (members as u64 + 1);
        if now_ms >= self.prune_at_ms {
            self.quiet_from_ms.retain(|_, from_ms| *from_ms > now_ms);
            self.prune_at_ms = quiet_from_ms;
        }
        self.quiet_from_ms.insert(client, quiet_from_ms);
    }

    /// Lets a stream wait if its client is quiet. Returns false if its renewals must leave now.
    pub(crate) fn defer(&mut self, id: CallId, client: IpAddr, now_ms: u64) -> bool {
        let is_quiet = self.quiet_from_ms.get(&client).is_none_or(|from_ms| now_ms >= *from_ms);
        if self.is_leaving || !is_quiet {
            return false;
        }
        self.waiting.insert(id);
        true
    }

    pub(crate) fn has(&self, id: CallId) -> bool {
        self.waiting.contains(&id)
    }

    /// Returns the time at which the waiting streams must leave, if there are any.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        match self.waiting.len() {
            0 => None,
            1..MAX_WAITING => Some(self.due_ms),
            _ => Some(0),
        }
    }

    /// Takes the waiting streams. No renewal is deferred until [`end_batch`](DeferredRenewals::end_batch).
    pub(crate) fn begin_batch(&mut self) -> BTreeSet<CallId> {
        self.is_leaving = true;
        std::mem::take(&mut self.waiting)
    }

    pub(crate) fn end_batch(&mut self, now_ms: u64) {
        self.is_leaving = false;
        self.due_ms = now_ms + SPACING_MS;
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
            for turn in 0..1_000 {
                let member = &mut members[turn % count];
                if member.defer(STREAM, client, now_ms) {
                    waits += 1;
                    now_ms += SPACING_MS;
                }
                now_ms += COMMIT_MS;
                member.answered(client, count, now_ms);
            }
            assert_eq!(waits, count);
        }
    }

    #[test]
    fn quiet_addresses_are_forgotten() {
        let mut renewals = DeferredRenewals::default();
        for number in 0..10_000u32 {
            renewals.answered(number.to_be_bytes().into(), 3, u64::from(number));
            assert!(renewals.quiet_from_ms.len() <= 800);
        }
    }
}
