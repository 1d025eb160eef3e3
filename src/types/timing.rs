//! Derives a server's timeouts from its settings and from measured round trips and disk writes.
//!
//! ```text
//!   settings ─────────────────┐
//!   round trip ───────────────┼─> election ──> link
//!   silence, failed campaigns ┘       │
//!   durable writes ─────────────> settle ──> call
//! ```
//!
//! | timeout | limits | at least | grows to |
//! |---|---|---|---|
//! | election | the silence of a leader or a majority | the setting `election-timeout`, and three heartbeat intervals | three round trips; up to 4 s after missed heartbeats and failed campaigns |
//! | settle | an election or a commit, with its disk writes | the election timeout | the election timeout plus four fsyncs |
//! | call | the wait of a client's call for a leader | 5 s | three settle timeouts |
//! | link | the silence of a peer connection | 5 s | six round trips, or twice `election-timeout` |
//! | gossip probe | the wait for the ack of a gossip ping | 200 ms | two round trips, or two thirds of `election-timeout` |
//!
//! Raft's safety does not depend on these timeouts. The settings are their lower bound. The
//! timeouts grow immediately, and shrink by half in about 20 seconds.
//!
//! Slow disk flushes lengthen the wait for an election to finish. They do not delay the detection
//! of a lost leader, because heartbeats need no disk write. `replica/latency.rs` takes the
//! measurements.

/// The default interval between heartbeats. It is short enough that several can be late without
/// causing an election.
pub const HEARTBEAT_INTERVAL_MS: u64 = 50;
/// The default lower bound of the election timeout.
pub const ELECTION_TIMEOUT_MS: u64 = 300;
/// A disk counts as hung once a write of the log has been outstanding for this long.
pub const HUNG_DISK_MS: u64 = 12_000;

/// The limit up to which missed heartbeats and failed campaigns raise the election timeout.
const MAX_BACKOFF_MS: u64 = 4_000;
/// The limit up to which slow round trips raise the election timeout.
const MAX_ELECTION_MS: u64 = 10_000;
/// The cap on a measured durable write. A longer one is a stall, which says nothing about the
/// disk's normal speed.
const MAX_FLUSH_MS: u64 = 4_000;
/// The minimum timeout for a call that waits for a leader, and for a silent peer connection.
const MIN_CALL_AND_LINK_TIMEOUT_MS: u64 = 5_000;
/// Each second, the measured estimates shrink by their value divided by this number.
const DECAY_DIVISOR: u64 = 32;

/// The timeouts of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdaptiveTiming {
    heartbeat_ms: u64,
    min_election_ms: u64,
    /// The longest round trip to a peer, excluding non-voters.
    round_trip_ms: u64,
    /// The longest round trip to a peer, including non-voters.
    any_peer_round_trip_ms: u64,
    /// The longest recent durable write.
    flush_ms: u64,
    /// The raised election timeout that results from recent missed heartbeats and failed campaigns.
    backoff_ms: u64,
    decayed_at_ms: u64,
}

impl Default for AdaptiveTiming {
    fn default() -> AdaptiveTiming {
        AdaptiveTiming::new(HEARTBEAT_INTERVAL_MS, ELECTION_TIMEOUT_MS)
    }
}

impl AdaptiveTiming {
    /// Returns the timeouts before any measurement. The election timeout is at least three
    /// heartbeats.
    #[must_use]
    pub fn new(heartbeat_ms: u64, election_ms: u64) -> AdaptiveTiming {
        let heartbeat_ms = heartbeat_ms.max(1);
        AdaptiveTiming {
            heartbeat_ms,
            min_election_ms: election_ms.max(3 * heartbeat_ms),
            round_trip_ms: 0,
            any_peer_round_trip_ms: 0,
            flush_ms: 0,
            backoff_ms: 0,
            decayed_at_ms: 0,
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

    /// Returns the time within which a running peer should respond to a message that needs no disk
    /// write.
    #[must_use]
    pub fn reply_ms(&self) -> u64 {
        self.min_election_ms.max((3 * self.round_trip_ms).min(MAX_ELECTION_MS))
    }

    /// Returns the election timeout: the silence after which a leader or a majority counts as lost.
    /// A slow disk does not lengthen it, because heartbeats need no disk write.
    #[must_use]
    pub fn election_ms(&self) -> u64 {
        self.reply_ms().max(self.backoff_ms)
    }

    /// Returns the time that disk writes add to an election. The candidate and then a voter each
    /// store a vote in two copies, which makes four flushes.
    #[must_use]
    pub fn voting_ms(&self) -> u64 {
        4 * self.flush_ms
    }

    /// Returns the time in which a majority stores an entry or elects a leader.
    #[must_use]
    pub fn settle_ms(&self) -> u64 {
        self.election_ms() + self.voting_ms()
    }

    /// Returns the time for which a client's call waits for a leader.
    #[must_use]
    pub fn call_ms(&self) -> u64 {
        MIN_CALL_AND_LINK_TIMEOUT_MS.max(3 * self.settle_ms())
    }

    /// Returns the silence after which a connection between servers is closed.
    #[must_use]
    pub fn link_ms(&self) -> u64 {
        MIN_CALL_AND_LINK_TIMEOUT_MS.max(2 * self.for_any_peer().reply_ms())
    }

    /// Records the longest round trip to a peer, excluding non-voters.
    pub fn set_round_trip(&mut self, round_trip_ms: u64) {
        self.round_trip_ms = round_trip_ms.min(MAX_ELECTION_MS);
    }

    /// Records the longest round trip to a peer, including non-voters.
    pub fn set_any_peer_round_trip(&mut self, any_peer_round_trip_ms: u64) {
        self.any_peer_round_trip_ms = any_peer_round_trip_ms.min(MAX_ELECTION_MS);
    }

    /// Returns the timeouts for an exchange with a peer that may be a non-voter.
    #[must_use]
    pub fn for_any_peer(&self) -> AdaptiveTiming {
        AdaptiveTiming {
            round_trip_ms: self.round_trip_ms.max(self.any_peer_round_trip_ms),
            ..*self
        }
    }

    /// Records the duration of a durable write.
    pub fn record_flush(&mut self, took_ms: u64) {
        self.flush_ms = self.flush_ms.max(took_ms.min(MAX_FLUSH_MS));
    }

    /// Raises the election timeout after a live leader was silent for `silent_ms`. The timeout at
    /// most doubles, because the silence may have been a network partition rather than a slow
    /// leader.
    pub fn record_leader_silence(&mut self, silent_ms: u64) {
        let wanted_ms = 2 * silent_ms.min(self.election_ms());
        self.backoff_ms = self.backoff_ms.max(wanted_ms.min(MAX_BACKOFF_MS));
    }

    /// Doubles the election timeout, after a failed campaign or the loss of the majority.
    pub fn back_off(&mut self) {
        self.record_leader_silence(self.election_ms());
    }

    /// Shrinks the measured flush time and the raised election timeout a little. Acts at most once
    /// per second.
    pub fn decay(&mut self, now_ms: u64) {
        if now_ms >= self.decayed_at_ms + 1_000 {
            self.decayed_at_ms = now_ms;
            self.flush_ms -= self.flush_ms.div_ceil(DECAY_DIVISOR);
            self.backoff_ms -= self.backoff_ms.div_ceil(DECAY_DIVISOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_the_floor() {
        let mut timing = AdaptiveTiming::new(250, 20_000);
        timing.set_round_trip(1_000);
        timing.back_off();
        assert_eq!((timing.heartbeat_ms(), timing.election_ms()), (250, 20_000));
        assert_eq!(AdaptiveTiming::new(500, 300).election_ms(), 1_500);
    }

    #[test]
    fn a_slow_disk_lengthens_calls_but_not_the_detection_of_a_lost_leader() {
        let mut timing = AdaptiveTiming::default();
        timing.record_flush(2_000);
        assert_eq!((timing.election_ms(), timing.call_ms()), (300, 24_900));
    }

    #[test]
    fn failures_double_the_election_timeout_up_to_a_ceiling_and_it_shrinks_slowly() {
        let mut timing = AdaptiveTiming::default();
        timing.record_leader_silence(60_000);
        assert_eq!(timing.election_ms(), 600);
        (0..10).for_each(|_| timing.back_off());
        assert_eq!(timing.election_ms(), MAX_BACKOFF_MS);
        (1..=20).for_each(|second| timing.decay(second * 1_000));
        assert!((1_800..2_200).contains(&timing.election_ms()), "{timing:?}");
        (21..=120).for_each(|second| timing.decay(second * 1_000));
        assert_eq!(timing.election_ms(), ELECTION_TIMEOUT_MS);
    }
}
