//! Measures the passage of time for lease expiry. The leader writes the elapsed time to the log as
//! *ticks*, and leases expire when a tick is applied (`store/lease/mod.rs`).
//!
//! Every member measures the time since it applied the last tick, so a new leader continues where
//! the old one stopped. The clock never runs faster than real time. It stops while clients cannot
//! renew: without a leader, while the log accepts no tick or applies it late, and while the process
//! is paused.
//!
//! The TTL of a renewed lease counts from the next tick. The leader logs all queued `Renew` commands
//! before each tick, so no lease expires while such a renewal waits at the leader. A renewal in a
//! transaction waits like any other write.

use super::StoreApplier;
use crate::replica::context::ReplicaContext;
use crate::replica::requests::{PendingRequests, RenewalSelection};
use crate::types::{Command, EntryBuilder, EntryKind, Lease, LeaseCommand, Term};

/// The longest time from the renewal of a lease to the next tick (the log entry that advances lease
/// time). The new TTL counts from that tick, so a lease may live this much longer than its TTL.
const RENEWAL_TICK_MS: u64 = 200;
/// After a put with a short TTL, the next tick is due within this many milliseconds for each second
/// of that TTL. A key with a TTL of one second then lives 2% longer, instead of 20%.
const TICK_MS_PER_TTL_S: u64 = 20;
/// A tick is shortened so that it expires about this many leases at most, because writes wait for
/// it. The time that is cut off is lost, so all leases expire that much later. Carrying it over would
/// charge it to the leases that this tick starts.
const MAX_TICK_LEASES: usize = 8 << 10;
/// The longest interval between ticks while there are leases. A restart of all members loses the
/// time since the last tick.
const CHECKPOINT_MS: u64 = 5_000;
/// The most that one call of `LeaseClock::advance` adds to the elapsed time. A longer interval
/// between two calls is a pause of the process or a clock jump, and must not expire leases.
const MAX_STEP_MS: u64 = 500;
/// The least time for which a new leader expires no lease, so that the clients of the previous
/// leader can reconnect.
const GRACE_MS: u64 = 2_000;

/// Measures the time since the last tick, the log entry that advances lease time, was applied.
#[derive(Debug, Default)]
pub(super) struct LeaseClock {
    /// The time of the last call of `advance`.
    read_at_ms: u64,
    /// The store's lease time (the sum of all applied ticks) at the last call of `advance`.
    logged_ms: u64,
    /// A lower bound on the time since the last tick, the log entry that advances lease time. The
    /// leader writes this value into its next tick. It must not be too high, or leases would expire
    /// early.
    elapsed_ms: u64,
    /// The term in which this leader proposed a tick (a log entry that advances lease time) that is
    /// not applied yet. No other tick is proposed meanwhile, because it would count the same time
    /// twice.
    proposed_in: Option<Term>,
    /// The number of ids that `generate_id` has returned in this process. It is added to a random
    /// base to form the next id.
    generated_id_count: u64,
}

impl<R> StoreApplier<R> {
    /// Returns a positive id for a new lease, or for the claim that a `Lock` or `Campaign` call
    /// logs on its key. Each process counts up from its random `seed`.
    pub(crate) fn generate_id(&mut self, seed: u64) -> i64 {
        self.lease_clock.generated_id_count += 1;
        ((seed >> 2) + self.lease_clock.generated_id_count).cast_signed()
    }

    /// Returns the time until a lease of the store expires, in ms. The result is always less than
    /// the lease's TTL.
    pub(crate) fn lease_left_ms(&self, lease: Lease) -> u64 {
        let LeaseClock { logged_ms, elapsed_ms, .. } = self.lease_clock;
        let unlogged_ms = (logged_ms + elapsed_ms).saturating_sub(self.store.lease_time_ms());
        let left_ms = lease.left_ms.map(|left_ms| left_ms.saturating_sub(unlogged_ms));
        let max_ms = lease.full_ms();
        left_ms.map_or(max_ms, |left_ms| left_ms.min(max_ms)).saturating_sub(1)
    }

    /// Advances the lease clock. The leader proposes a tick if one is due and the logs have space
    /// for it.
    pub(crate) fn tick_leases(
        &mut self,
        has_space: bool,
        requests: &mut PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let (term, leader) = cx.raft.leadership();
        self.lease_clock.advance(self.store.lease_time_ms(), leader.map(|_| term), now_ms);

        // A new leader must first apply the ticks of earlier leaders, or it would log the same time
        // twice.
        let may_tick = self.applied.term == term && self.lease_clock.proposed_in.is_none();
        if may_tick
            && cx.raft.accepts_proposals()
            && self.is_tick_due(cx, now_ms)
            && has_space
            // Append the queued lease renewals before the entry that advances lease time. Otherwise
            // that entry could expire a lease whose renewal has already reached the leader.
            && requests.propose_renewals(RenewalSelection::All, cx, now_ms)
        {
            // Propose the entry that advances lease time directly, bypassing the write queue. In
            // that queue, a later lease renewal could overtake it, and the lease would then lose
            // time that passed before its renewal.
            let elapsed_ms = self.store.limit_tick(self.lease_clock.elapsed_ms, MAX_TICK_LEASES);
            self.lease_clock.elapsed_ms = elapsed_ms;
            let tick = Command::Lease(LeaseCommand::Tick(elapsed_ms));
            let mut entry = EntryBuilder::new(EntryKind::Commands, tick.len_bytes());
            entry.push(&tick);
            self.lease_clock.proposed_in = cx.raft.propose(entry).ok().map(|_| term);
        }
    }

    /// Returns whether the leader should log a tick, the entry that advances lease time and expires
    /// leases. A tick is due if a lease has run out, if a renewed lease waits for a tick to start
    /// its new TTL, or if the last tick is `CHECKPOINT_MS` old.
    fn is_tick_due(&self, cx: &ReplicaContext<'_, R>, now_ms: u64) -> bool {
        if self.store.lease_count() == 0 {
            return false;
        }
        let elapsed_ms = self.lease_clock.elapsed_ms;

        if let Some(left_ms) = self.store.next_expiry_ms().filter(|left_ms| *left_ms <= elapsed_ms)
        {
            let grace_ms = GRACE_MS.max(2 * cx.raft.timing().settle_ms());
            return left_ms < elapsed_ms && now_ms >= cx.leadership.since_ms + grace_ms;
        }

        let short_ms = self.store.shortest_new_ttl_s().map(|ttl_s| ttl_s * TICK_MS_PER_TTL_S);
        let renewal_ms = short_ms.map_or(RENEWAL_TICK_MS, |short_ms| short_ms.min(RENEWAL_TICK_MS));
        elapsed_ms >= if self.store.has_renewed_leases() { renewal_ms } else { CHECKPOINT_MS }
    }
}

impl LeaseClock {
    /// Adds the time since the last call. `logged_ms` is the sum of all applied ticks. `led_term`
    /// is the current term, or `None` if no leader is known, in which case no time is added.
    fn advance(&mut self, logged_ms: u64, led_term: Option<Term>, now_ms: u64) {
        let step_ms = now_ms.saturating_sub(std::mem::replace(&mut self.read_at_ms, now_ms));
        if led_term.is_some() {
            self.elapsed_ms =
                (self.elapsed_ms + step_ms.min(MAX_STEP_MS)).min(CHECKPOINT_MS + MAX_STEP_MS);
        }

        self.proposed_in.take_if(|term| Some(*term) != led_term);
        let ticked_ms = logged_ms - std::mem::replace(&mut self.logged_ms, logged_ms);
        if ticked_ms > 0 {
            // An entry that advances lease time by `ticked_ms` was applied. Its proposer knows how
            // much time has passed since the proposal; all other members restart from zero. The
            // proposer keeps at most `MAX_STEP_MS` of that time: a slow commit also delays the
            // responses to lease renewals, and must not expire the lease of a client that waits for
            // such a response.
            let own = self.proposed_in.take();
            self.elapsed_ms =
                own.map_or(0, |_| self.elapsed_ms.saturating_sub(ticked_ms).min(MAX_STEP_MS));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_a_late_tick_counts_only_in_part() {
        for (waited_ms, counted_ms) in [(100, 100), (20_000, MAX_STEP_MS)] {
            let led_term = Some(Term(1));
            let mut clock = LeaseClock::default();
            clock.advance(0, led_term, 200);
            clock.proposed_in = led_term;
            (200..200 + waited_ms)
                .step_by(25)
                .for_each(|now_ms| clock.advance(0, led_term, now_ms));
            clock.advance(200, led_term, 200 + waited_ms);
            assert_eq!(clock.elapsed_ms, counted_ms);
        }
    }
}
