//! Computes how long a suspected member has to refute the suspicion before it is declared dead:
//! Lifeguard's LHA-Suspicion (§IV-B).
//!
//! A failed probe may be the fault of the prober. So a suspicion starts with the longest timeout,
//! and each further member whose own probe fails shortens it. With C independent confirmations out
//! of K expected ones, the timeout is
//!
//! ```text
//!                                        log(C + 1)
//!   max(min, max - (max - min) x ---------------------- )     min = alpha x digits(n) x period
//!                                        log(K + 1)           max = beta x min
//! ```
//!
//! Here n is the number of members, `period` is the probe interval, and alpha and beta are the
//! settings `suspicion_multiplier` and `suspicion_max_factor`.

use std::collections::BTreeSet;

use crate::types::NodeId;

use super::config::{Config, log_scale};
use super::limits::{MAX_CONFIRMATIONS, MAX_CONFIRMERS};

/// The share of the way from the longest timeout to the shortest that C of K expected confirmations
/// cover, in permille: `1000 x log(C + 1) / log(K + 1)`, indexed by K and then C. It is a table
/// because floating-point results may differ between machines.
const SHARE_PERMILLE: [[u64; MAX_CONFIRMERS]; MAX_CONFIRMERS] =
    [[1000; 4], [0, 1000, 1000, 1000], [0, 631, 1000, 1000], [0, 500, 792, 1000]];

/// The suspicion of one member at one incarnation.
#[derive(Clone, Debug)]
pub(super) struct SuspicionTimer {
    began_ms: u64,
    min_ms: u64,
    max_ms: u64,
    /// K: the number of members that could confirm, at most [`MAX_CONFIRMATIONS`].
    expected_confirmations: usize,
    /// The members whose own probes of the suspect failed, including the one that raised the
    /// suspicion. Never empty, at most [`MAX_CONFIRMERS`].
    confirmers: BTreeSet<NodeId>,
}

impl SuspicionTimer {
    /// Starts a suspicion. `member_count` is the size of the cluster, with this node and the
    /// suspect.
    pub(super) fn new(
        confirmers: BTreeSet<NodeId>,
        now_ms: u64,
        member_count: usize,
        config: &Config,
    ) -> SuspicionTimer {
        assert!(
            (1..=MAX_CONFIRMERS).contains(&confirmers.len()),
            "a suspicion has 1 to 4 accusers"
        );
        let min_ms = config.suspicion_multiplier
            * u64::from(log_scale(member_count))
            * config.probe_interval_ms;
        SuspicionTimer {
            began_ms: now_ms,
            min_ms,
            max_ms: config.suspicion_max_factor * min_ms,
            // Neither the suspect nor the member that raised the suspicion can confirm it.
            expected_confirmations: member_count.saturating_sub(2).min(MAX_CONFIRMATIONS),
            confirmers,
        }
    }

    /// Adds members that also suspect this member, up to the limit. Returns true if any was added.
    pub(super) fn confirm(&mut self, confirmers: &BTreeSet<NodeId>) -> bool {
        let before = self.confirmers.len();
        for confirmer in confirmers {
            if self.confirmers.len() < MAX_CONFIRMERS {
                self.confirmers.insert(*confirmer);
            }
        }
        self.confirmers.len() > before
    }

    pub(super) fn confirmers(&self) -> &BTreeSet<NodeId> {
        &self.confirmers
    }

    /// Returns the time at which the suspect is declared dead unless it refutes.
    pub(super) fn deadline_ms(&self) -> u64 {
        let share = SHARE_PERMILLE[self.expected_confirmations][self.confirmers.len() - 1];
        self.began_ms + self.max_ms - (self.max_ms - self.min_ms) * share / 1000
    }

    /// Postpones the deadline by `by_ms`, after a stall in which this node could not receive a
    /// refutation.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        self.began_ms += by_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::identity;
    use super::*;

    fn timeouts_ms(member_count: usize) -> Vec<u64> {
        let config = Config::lan(identity(1), 0);
        let accused_by = |count: u64| {
            let confirmers = (1..=count).map(NodeId).collect();
            SuspicionTimer::new(confirmers, 0, member_count, &config).deadline_ms()
        };
        (1..=4).map(accused_by).collect()
    }

    #[test]
    fn confirmations_shorten_a_suspicion() {
        assert_eq!(timeouts_ms(5), [12_000, 7_000, 4_080, 2_000]);
        assert_eq!(timeouts_ms(4), [12_000, 5_690, 2_000, 2_000]);
        assert_eq!(timeouts_ms(3), [12_000, 2_000, 2_000, 2_000]);
    }

    #[test]
    fn without_possible_confirmations_the_shortest_timeout_applies() {
        assert_eq!(timeouts_ms(2), [2_000; 4]);
    }

    #[test]
    fn a_larger_cluster_has_longer_timeouts() {
        assert_eq!(timeouts_ms(50), [24_000, 14_000, 8_160, 4_000]);
    }

    #[test]
    fn the_same_confirmer_does_not_count_twice() {
        let config = Config::lan(identity(1), 0);
        let mut suspicion = SuspicionTimer::new(BTreeSet::from([NodeId(1)]), 0, 5, &config);
        assert!(!suspicion.confirm(&BTreeSet::from([NodeId(1)])));
        assert!(suspicion.confirm(&BTreeSet::from([NodeId(1), NodeId(2)])));
        assert!(suspicion.confirm(&(3..9).map(NodeId).collect()));
        assert_eq!(suspicion.confirmers().len(), MAX_CONFIRMERS);
    }
}
