//! Estimates the round-trip time to other members from their acks, including acks that arrive after
//! the probe has timed out.
//!
//! Three rules keep pauses from inflating the estimate:
//! - The estimate is the smaller of a member's last two samples, so a single delay is ignored.
//! - A member that resumes from a pause acks all its pings at once. Only the first of those acks
//!   gives a sample.
//! - If this node stalled, the ack may have waited in its socket. The true round trip then lies
//!   between the measured time minus the stall and the measured time. The sample is the value in
//!   that range that is closest to the previous sample.

use std::collections::{BTreeMap, VecDeque};

use crate::types::NodeId;

/// The maximum number of unacked pings that are tracked. Beyond it, the oldest is dropped.
const MAX_PINGS: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct RoundTripTracker {
    /// The pings that wait for an ack, oldest first.
    pings: VecDeque<SentPing>,
    samples: BTreeMap<NodeId, RecentSamples>,
}

/// The last two round-trip times that were measured to one member; both start at 0. The smaller one
/// is the estimate, so that a single delayed ack does not raise it.
#[derive(Clone, Copy, Debug, Default)]
struct RecentSamples {
    previous_ms: u64,
    latest_ms: u64,
    /// The sequence number of the ping that gave the latest sample.
    latest_seq: u32,
}

#[derive(Clone, Copy, Debug)]
struct SentPing {
    seq: u32,
    target: NodeId,
    sent_ms: u64,
    /// The longest pause of this process since the ping was sent. The ack may have waited unread in
    /// the socket for this long, so up to this much of the measured round trip may not be network
    /// delay.
    stall_ms: u64,
}

impl RoundTripTracker {
    pub(super) fn record_ping(&mut self, seq: u32, target: NodeId, now_ms: u64) {
        if self.pings.len() == MAX_PINGS {
            self.pings.pop_front();
        }
        self.pings.push_back(SentPing { seq, target, sent_ms: now_ms, stall_ms: 0 });
    }

    pub(super) fn record_ack(&mut self, seq: u32, sender: NodeId, now_ms: u64) {
        let ping = self.pings.iter().find(|ping| (ping.seq, ping.target) == (seq, sender));
        let Some(&SentPing { sent_ms, stall_ms, .. }) = ping else { return };

        // A member whose process was paused acks all the pings that it missed at once, and each ack
        // would look like a long round trip. Forget the other pings to that member, so that one
        // pause gives only one slow measurement.
        self.pings.retain(|ping| ping.target != sender);

        let samples = self.samples.entry(sender).or_default();
        // If this process was paused, the ack may have waited unread for up to `stall_ms`, so the
        // true round trip lies between `took_ms - stall_ms` and `took_ms`. Take the value in that
        // range that is closest to the previous measurement.
        let took_ms = now_ms.saturating_sub(sent_ms);
        let sample_ms = samples.latest_ms.clamp(took_ms.saturating_sub(stall_ms), took_ms);
        *samples =
            RecentSamples { previous_ms: samples.latest_ms, latest_ms: sample_ms, latest_seq: seq };
    }

    /// Records that this process was paused for `stall_ms`. Acks to the pending pings may have
    /// waited unread meanwhile, so up to that much is later discounted from their measured
    /// round-trip times.
    pub(super) fn record_stall(&mut self, stall_ms: u64) {
        for ping in &mut self.pings {
            ping.stall_ms = ping.stall_ms.max(stall_ms);
        }
    }

    /// Forgets the members for which `is_live` is false.
    pub(super) fn retain(&mut self, is_live: impl Fn(NodeId) -> bool) {
        self.samples.retain(|id, _| is_live(*id));
    }

    /// Returns the sequence number of the last ping that gave a sample for member `id`, and that
    /// sample in ms.
    pub(super) fn last(&self, id: NodeId) -> Option<(u32, u64)> {
        self.samples.get(&id).map(|samples| (samples.latest_seq, samples.latest_ms))
    }

    /// Returns the estimated round-trip time in ms and the id of each measured member.
    pub(super) fn all(&self) -> impl Iterator<Item = (u64, NodeId)> {
        self.samples.iter().map(|(id, samples)| (samples.previous_ms.min(samples.latest_ms), *id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_delay_counts_and_a_pause_does_not() {
        let mut trips = RoundTripTracker::default();
        let peer = NodeId(2);
        (0..3).for_each(|seq| trips.record_ping(seq, peer, u64::from(seq) * 500));
        (0..3).for_each(|seq| trips.record_ack(seq, peer, 3_000));
        assert_eq!(trips.all().max(), Some((0, peer)));
        trips.record_ping(3, peer, 3_500);
        trips.record_ack(3, peer, 4_500);
        assert_eq!(trips.all().max(), Some((1_000, peer)));
    }

    #[test]
    fn a_throttled_node_measures_a_long_round_trip_but_not_its_own_stalls() {
        for (took_ms, stalls, stall_ms, expected_ms) in [(600, 6, 90, 510), (2_001, 1, 2_000, 1)] {
            let mut trips = RoundTripTracker::default();
            let peer = NodeId(2);
            for seq in 0..2 {
                let sent_ms = u64::from(seq) * 5_000;
                trips.record_ping(seq, peer, sent_ms);
                (0..stalls).for_each(|_| trips.record_stall(stall_ms));
                trips.record_ack(seq, peer, sent_ms + took_ms);
            }
            assert_eq!(trips.all().max(), Some((expected_ms, peer)));
        }
    }
}
