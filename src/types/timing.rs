//! Derives the timeouts of a server from its settings and from what it measures.
//!
//! ```text
//!   settings ─────────────────┐
//!   round trip ───────────────┼─> election ──> link
//!   silence, failed campaigns ┘       │
//!   durable writes ─────────────> settle ──> call
//! ```
//!
//! | timeout | at least | grows to |
//! |---|---|---|
//! | election | its setting, and three heartbeat intervals | three round trips; up to 4 s after missed heartbeats and failed campaigns |
//! | a call without a leader | 5 s | three times the election timeout and four fsyncs, which an election takes |
//! | a silent link | 5 s | six round trips, or twice the setting |
//! | a probe of gossip | 200 ms | two round trips, or two thirds of the setting |
//!
//! No promise of safety depends on these times. The settings are their floor. They grow at once, and
//! shrink by half in about 20 seconds.
//!
//! Slow flushes lengthen the wait for an election, but not the detection of a lost leader, because
//! heartbeats need no disk. `replica/pace.rs` takes the measurements.

/// The default interval between heartbeats. Several may be late without an election.
pub const HEARTBEAT_INTERVAL_MS: u64 = 50;
/// The default of the least election timeout.
pub const ELECTION_TIMEOUT_MS: u64 = 300;
/// A disk counts as hung once a write of the log has been outstanding for this long.
pub const HUNG_DISK_MS: u64 = 12_000;

/// Silences and failed campaigns stretch the election timeout up to this time.
const MAX_STRETCHED_MS: u64 = 4_000;
/// Round trips lengthen it up to this time.
const MAX_ELECTION_MS: u64 = 10_000;
/// A longer durable write is a stall, and no measure of the disk's speed.
const MAX_FLUSH_MS: u64 = 4_000;
/// The least timeout of calls and of links.
const MIN_PATIENCE_MS: u64 = 5_000;
/// The estimates lose one in this many parts each second.
const RELAX_PARTS: u64 = 32;

/// The timeouts of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    heartbeat_ms: u64,
    min_election_ms: u64,
    /// The longest round trip to a peer, apart from non-voters.
    round_trip_ms: u64,
    /// The same with non-voters.
    farthest_ms: u64,
    /// The longest recent durable write.
    flush_ms: u64,
    /// The election timeout that recent silences and failed campaigns call for.
    stretched_ms: u64,
    relaxed_at_ms: u64,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing::new(HEARTBEAT_INTERVAL_MS, ELECTION_TIMEOUT_MS)
    }
}

impl Timing {
    /// Returns the timeouts before any measurement. The election timeout is at least three heartbeats.
    #[must_use]
    pub fn new(heartbeat_ms: u64, election_ms: u64) -> Timing {
        let heartbeat_ms = heartbeat_ms.max(1);
        Timing {
            heartbeat_ms,
            min_election_ms: election_ms.max(3 * heartbeat_ms),
            round_trip_ms: 0,
            farthest_ms: 0,
            flush_ms: 0,
            stretched_ms: 0,
            relaxed_at_ms: 0,
        }
    }

    /// Returns the interval between heartbeats.
    #[must_use]
    pub fn heartbeat_ms(&self) -> u64 {
        self.heartbeat_ms
    }

    /// Returns the longest round trip to a peer.
    #[must_use]
    pub fn round_trip_ms(&self) -> u64 {
        self.round_trip_ms
    }

    /// Returns the time in which a running peer answers a message that needs no disk.
    #[must_use]
    pub fn reply_ms(&self) -> u64 {
        self.min_election_ms.max((3 * self.round_trip_ms).min(MAX_ELECTION_MS))
    }

    /// Returns the silence after which a leader or a majority counts as lost. Heartbeats need no disk,
    /// so a slow one does not lengthen it.
    #[must_use]
    pub fn election_ms(&self) -> u64 {
        self.reply_ms().max(self.stretched_ms)
    }

    /// Returns the time that the disks add to an election: two servers store a vote, in two copies.
    #[must_use]
    pub fn voting_ms(&self) -> u64 {
        4 * self.flush_ms
    }

    /// Returns the time in which a majority stores an entry or elects a leader.
    #[must_use]
    pub fn settle_ms(&self) -> u64 {
        self.election_ms() + self.voting_ms()
    }

    /// Returns the time for which a call waits for a leader.
    #[must_use]
    pub fn call_ms(&self) -> u64 {
        MIN_PATIENCE_MS.max(3 * self.settle_ms())
    }

    /// Returns the silence after which a connection between servers is given up.
    #[must_use]
    pub fn link_ms(&self) -> u64 {
        MIN_PATIENCE_MS.max(2 * self.for_any_peer().reply_ms())
    }

    /// Records the longest round trip to a peer.
    pub fn set_round_trip(&mut self, round_trip_ms: u64) {
        self.round_trip_ms = round_trip_ms.min(MAX_ELECTION_MS);
    }

    /// Records the longest round trip with non-voters.
    pub fn set_farthest(&mut self, farthest_ms: u64) {
        self.farthest_ms = farthest_ms.min(MAX_ELECTION_MS);
    }

    /// Returns the timeouts for an exchange with a peer that may be a non-voter.
    #[must_use]
    pub fn for_any_peer(&self) -> Timing {
        Timing { round_trip_ms: self.round_trip_ms.max(self.farthest_ms), ..*self }
    }

    /// Records the duration of a durable write.
    pub fn flushed(&mut self, took_ms: u64) {
        self.flush_ms = self.flush_ms.max(took_ms.min(MAX_FLUSH_MS));
    }

    /// Records that a living leader was silent for this long. That at most doubles the election timeout,
    /// because the cause may have been a partition.
    pub fn heard_after(&mut self, silent_ms: u64) {
        let wanted_ms = 2 * silent_ms.min(self.election_ms());
        self.stretched_ms = self.stretched_ms.max(wanted_ms.min(MAX_STRETCHED_MS));
    }

    /// Doubles the election timeout, after a failed campaign or the loss of the majority.
    pub fn back_off(&mut self) {
        self.heard_after(self.election_ms());
    }

    /// Shrinks the estimates, at most once a second.
    pub fn relax(&mut self, now_ms: u64) {
        if now_ms >= self.relaxed_at_ms + 1_000 {
            self.relaxed_at_ms = now_ms;
            self.flush_ms -= self.flush_ms.div_ceil(RELAX_PARTS);
            self.stretched_ms -= self.stretched_ms.div_ceil(RELAX_PARTS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_the_floor() {
        let mut timing = Timing::new(250, 20_000);
        timing.set_round_trip(1_000);
        timing.back_off();
        assert_eq!((timing.heartbeat_ms(), timing.election_ms()), (250, 20_000));
        assert_eq!(Timing::new(500, 300).election_ms(), 1_500);
    }

    #[test]
    fn a_slow_disk_lengthens_calls_but_not_the_detection_of_a_lost_leader() {
        let mut timing = Timing::default();
        timing.flushed(2_000);
        assert_eq!((timing.election_ms(), timing.call_ms()), (300, 24_900));
    }

    #[test]
    fn failures_double_the_election_timeout_up_to_a_ceiling_and_it_shrinks_slowly() {
        let mut timing = Timing::default();
        timing.heard_after(60_000);
        assert_eq!(timing.election_ms(), 600);
        (0..10).for_each(|_| timing.back_off());
        assert_eq!(timing.election_ms(), MAX_STRETCHED_MS);
        (1..=20).for_each(|second| timing.relax(second * 1_000));
        assert!((1_800..2_200).contains(&timing.election_ms()), "{timing:?}");
        (21..=120).for_each(|second| timing.relax(second * 1_000));
        assert_eq!(timing.election_ms(), ELECTION_TIMEOUT_MS);
    }
}
