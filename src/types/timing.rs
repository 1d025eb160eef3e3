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
/// The lower bound of two timeouts: how long a client's request waits for a leader to be elected,
/// and how long a connection between servers may be silent before it is closed.
const MIN_CALL_AND_LINK_TIMEOUT_MS: u64 = 5_000;
/// Slow disk writes and failed elections lengthen the timeouts. Each second, the estimates behind
/// that shrink by their value divided by this number, so they halve in about 20 seconds.
const DECAY_DIVISOR: u64 = 32;

/// The timeouts of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdaptiveTiming {
    heartbeat_ms: u64,
    min_election_ms: u64,
    /// The longest round trip to a peer, excluding non-voters.
    round_trip_ms: u64,
    /// The longest round trip to any peer, including non-voters. It is kept apart from
    /// `round_trip_ms`, so that a distant non-voter does not lengthen the election timeout.
    any_peer_round_trip_ms: u64,
    /// The duration of the slowest recent durable disk write; it decays over time. It lengthens the
    /// wait for an election or a commit to finish.
    flush_ms: u64,
    /// A lower bound on the election timeout. Late heartbeats and failed campaigns raise it, to
    /// avoid repeated needless elections on a slow network, and it decays over time.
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

    /// Returns the time within which a running peer should answer a message that needs no disk
    /// write, such as a heartbeat. It is the configured election timeout, or three round trips if
    /// that is longer.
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

    /// Returns the time that disk writes add to an election: four times the slowest recent durable
    /// write. First the candidate and then a voter must persist its vote, and each stores it in two
    /// copies.
    #[must_use]
    pub fn voting_ms(&self) -> u64 {
        4 * self.flush_ms
    }

    /// Returns how long to allow for a commit or an election to complete: the election timeout,
    /// plus the time of the disk writes that they need.
    #[must_use]
    pub fn settle_ms(&self) -> u64 {
        self.election_ms() + self.voting_ms()
    }

    /// Returns how long a client's request waits for a leader to be elected before it fails. That
    /// allows for three elections, and is at least 5 s.
    #[must_use]
    pub fn call_ms(&self) -> u64 {
        MIN_CALL_AND_LINK_TIMEOUT_MS.max(3 * self.settle_ms())
    }

    /// Returns how long a connection between two servers may receive nothing before it is
    /// considered broken and closed.
    #[must_use]
    pub fn link_ms(&self) -> u64 {
        MIN_CALL_AND_LINK_TIMEOUT_MS.max(2 * self.for_any_peer().reply_ms())
    }

    /// Records the longest round trip to a peer, excluding non-voters.
    pub fn set_round_trip(&mut self, round_trip_ms: u64) {
        self.round_trip_ms = round_trip_ms.min(MAX_ELECTION_MS);
    }

    /// Records the longest round trip to any peer, including non-voters. It lengthens the timeouts
    /// of connections, gossip and snapshot transfers, but not the election timeout.
    pub fn set_any_peer_round_trip(&mut self, any_peer_round_trip_ms: u64) {
        self.any_peer_round_trip_ms = any_peer_round_trip_ms.min(MAX_ELECTION_MS);
    }

    /// Returns a copy whose timeouts also allow for the round trips to non-voters. The normal
    /// timeouts ignore those, so that a distant non-voter does not slow down elections.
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

    /// Lets the timeouts fall back towards their configured values, by shrinking the slowest recent
    /// disk write time and the backed-off election timeout by about 3%. Acts at most once per
    /// second.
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
