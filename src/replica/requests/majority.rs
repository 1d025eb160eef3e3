//! Distinguishes a lost majority from an ordinary election. Only a lost majority makes the server
//! reject calls and advise a forced recovery. Raft's votes never depend on the result.
//!
//! The *call timeout* is the time for which a client's call waits for a leader, at least 5 s. A
//! server reports a lost majority once too few voters have been reachable for an election timeout.
//! After a start its links are not up yet, so it waits for half the call timeout instead. It
//! rejects calls only after the whole call timeout, so that no call fails during a quick restart of
//! the other voters.

use std::collections::BTreeSet;

use crate::types::{AdaptiveTiming, Configuration, NodeId};

/// The interval at which a lost majority is logged again.
const REPEAT_MS: u64 = 60_000;

/// Tracks whether this server reaches a majority of the voters.
#[derive(Debug, Default)]
pub(super) struct MajorityTracker {
    /// Set once this server has been connected to a majority of the voters. Before that, its links
    /// may still be coming up after a start, so it waits longer before it reports the majority as
    /// lost.
    was_reached: bool,
    /// The time since which too few voters are reachable.
    missing_since_ms: Option<u64>,
    is_lost: bool,
    is_lost_past_call_timeout: bool,
    /// The time at which the lost majority was last logged.
    logged_ms: Option<u64>,
}

impl MajorityTracker {
    /// Returns whether a majority of the voters has been unreachable for longer than it takes to
    /// dial them.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Returns whether the majority has been unreachable for as long as a call waits for a leader.
    /// Until then, calls wait, so that none fails during a quick restart of the other voters.
    pub(super) fn is_lost_past_call_timeout(&self) -> bool {
        self.is_lost_past_call_timeout
    }

    /// Returns the time since which a majority of the voters has been unreachable.
    pub(super) fn missing_since_ms(&self) -> Option<u64> {
        self.missing_since_ms
    }

    /// Updates the state from the voters that are reachable now. Returns the names of the
    /// unreachable voters if a lost majority is to be logged now.
    pub(super) fn observe(
        &mut self,
        configuration: &Configuration,
        is_reachable: impl Fn(NodeId) -> bool,
        has_leader: bool,
        timing: &AdaptiveTiming,
        now_ms: u64,
    ) -> Option<Vec<String>> {
        let has_reachable_majority = |voters: &BTreeSet<NodeId>| {
            voters.is_empty()
                || voters.iter().filter(|id| is_reachable(**id)).count() > voters.len() / 2
        };
        if has_reachable_majority(&configuration.voters)
            && has_reachable_majority(&configuration.outgoing)
        {
            *self = MajorityTracker {
                was_reached: !configuration.voters.is_empty(),
                ..MajorityTracker::default()
            };
            return None;
        }

        let missing_ms = now_ms - *self.missing_since_ms.get_or_insert(now_ms);
        // Just after a start, the links are not up yet and their round trips are unknown, so wait
        // longer.
        let timeout_ms = if self.was_reached { timing.election_ms() } else { timing.call_ms() / 2 };
        self.is_lost = missing_ms >= timeout_ms;
        self.is_lost_past_call_timeout = missing_ms >= timing.call_ms();

        let is_due = self.logged_ms.is_none_or(|at_ms| now_ms >= at_ms + REPEAT_MS);
        if has_leader || !self.is_lost_past_call_timeout || !is_due {
            return None;
        }
        self.logged_ms = Some(now_ms);
        let members = configuration.members.iter();
        let missing = members.filter(|(id, _)| configuration.is_voter(**id) && !is_reachable(**id));
        Some(missing.map(|(_, member)| member.name.clone()).collect())
    }
}
