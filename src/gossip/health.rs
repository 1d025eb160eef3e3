//! Measures this node's own health: Lifeguard's local health multiplier (§IV-A, LHA-Probe).
//!
//! A node that is short of CPU or bandwidth misses acks from healthy members, and would wrongly
//! suspect them. So each failure raises the node's score, and each ack lowers it. With a high
//! score, the node probes less often and waits longer for acks.

/// The maximum score (S of Lifeguard §IV-A).
const MAX_SCORE: u64 = 8;

/// The local health score (memberlist's awareness). 0 is healthy; higher scores lengthen the probe
/// timeouts.
#[derive(Clone, Debug, Default)]
pub(super) struct LocalHealth {
    score: u64,
}

impl LocalHealth {
    /// Lowers the score, after an ack to one of this node's probes.
    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Raises the score, after a failure that this node may have caused itself: a failed probe, a
    /// missing nack, another member suspecting this node, or a tick that came late.
    pub(super) fn worsen(&mut self) {
        self.score = (self.score + 1).min(MAX_SCORE);
    }

    /// Returns `ms` multiplied by the score plus one: 1 to 9 times `ms`.
    pub(super) fn scale_timeout(&self, ms: u64) -> u64 {
        ms * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_score_stays_between_zero_and_eight() {
        let mut health = LocalHealth::default();
        health.improve();
        assert_eq!(health.scale_timeout(100), 100);
        for _ in 0..20 {
            health.worsen();
        }
        assert_eq!(health.scale_timeout(100), 900);
        health.improve();
        assert_eq!(health.scale_timeout(100), 800);
    }
}
