//! Measures the round trips to other members by their acks, also by those that come too late for a probe.
//!
//! The estimate is the lesser of a member's last two samples, so one delay does not count. A paused
//! member answers all its pings at once, and that gives one sample.

use std::collections::{BTreeMap, VecDeque};

use crate::types::NodeId;

/// The most pings that wait for their ack.
const MAX_PINGS: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct RoundTrips {
    /// The number, the target and the time of each, oldest first.
    pings: VecDeque<(u32, NodeId, u64)>,
    /// The last two samples of each member, and the number of the ping of the last one.
    samples: BTreeMap<NodeId, ([u64; 2], u32)>,
}

impl RoundTrips {
    pub(super) fn pinged(&mut self, seq: u32, target: NodeId, now_ms: u64) {
        if self.pings.len() == MAX_PINGS {
            self.pings.pop_front();
        }
        self.pings.push_back((seq, target, now_ms));
    }

    pub(super) fn acked(&mut self, seq: u32, sender: NodeId, now_ms: u64) {
        let ping = self.pings.iter().find(|ping| (ping.0, ping.1) == (seq, sender));
        let Some(&(.., sent_ms)) = ping else { return };
        self.pings.retain(|(_, target, _)| *target != sender);
        let (samples, last) = self.samples.entry(sender).or_default();
        (*samples, *last) = ([samples[1], now_ms.saturating_sub(sent_ms)], seq);
    }

    /// Forgets the pings whose acks may have waited for this node.
    pub(super) fn stalled(&mut self) {
        self.pings.clear();
    }

    /// Forgets the members for which `is_live` is false.
    pub(super) fn retain(&mut self, is_live: impl Fn(NodeId) -> bool) {
        self.samples.retain(|id, _| is_live(*id));
    }

    pub(super) fn last(&self, id: NodeId) -> Option<(u32, u64)> {
        self.samples.get(&id).map(|([_, last_ms], seq)| (*seq, *last_ms))
    }

    /// Returns the longest round trip, and its member.
    pub(super) fn longest(&self) -> Option<(u64, NodeId)> {
        self.samples.iter().map(|(id, ([before, last], _))| (*before.min(last), *id)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_delay_counts_and_a_pause_does_not() {
        let (mut trips, peer) = (RoundTrips::default(), NodeId(2));
        (0..3).for_each(|seq| trips.pinged(seq, peer, u64::from(seq) * 500));
        (0..3).for_each(|seq| trips.acked(seq, peer, 3_000));
        assert_eq!(trips.longest(), Some((0, peer)));
        trips.pinged(3, peer, 3_500);
        trips.acked(3, peer, 4_500);
        assert_eq!(trips.longest(), Some((1_000, peer)));
    }
}
