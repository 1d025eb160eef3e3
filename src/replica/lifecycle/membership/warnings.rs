//! Logs why a server or a membership change has to wait. Conditions that clear within a few seconds
//! are not logged.
//!
//! `PeriodicWarning` repeats why this server has no cluster yet. `BlockerLog` logs each *blocker*,
//! a condition that holds up a membership change, only once.

use std::mem::discriminant;

use crate::replica::action::ReplicaEvent;
use crate::replica::output::ReplicaOutput;
use crate::replica::wait_reason::ClusterWaitReason;

/// How long a condition must last before it is logged. It is also the minimum time between warnings
/// with different reasons.
pub(super) const WARNING_DELAY_MS: u64 = 5_000;
/// The interval at which a warning is repeated.
pub(super) const WARNING_REPEAT_MS: u64 = 60_000;

/// Tracks why this server is waiting for a cluster, and rate-limits the warning about it.
#[derive(Debug, Default)]
pub(super) struct PeriodicWarning {
    /// The current reason, and the time since which the server has been waiting for any reason.
    current: Option<(ClusterWaitReason, u64)>,
    /// The last reason that was logged, and when it was logged.
    logged: Option<(ClusterWaitReason, u64)>,
}

/// The conditions that currently block a membership change, each with the time at which it will be
/// logged. That time is `u64::MAX` once it has been logged.
#[derive(Debug, Default)]
pub(super) struct BlockerLog(Vec<(ReplicaEvent, u64)>);

impl PeriodicWarning {
    pub(super) fn reason(&self) -> Option<&ClusterWaitReason> {
        self.current.as_ref().map(|(reason, _)| reason)
    }

    /// Records the current reason for waiting, and returns a log event if one is due. The first
    /// event is due after `first_delay_ms`.
    pub(super) fn update(
        &mut self,
        reason: ClusterWaitReason,
        first_delay_ms: u64,
        now_ms: u64,
    ) -> Option<ReplicaEvent> {
        let since_ms = self.current.take().map_or(now_ms, |(_, since_ms)| since_ms);
        self.current = Some((reason.clone(), since_ms));

        let due_ms = match &self.logged {
            Some((last, at_ms)) if discriminant(last) == discriminant(&reason) => {
                at_ms + WARNING_REPEAT_MS
            }
            Some((_, at_ms)) => at_ms + WARNING_DELAY_MS,
            None => since_ms + first_delay_ms,
        };
        if now_ms < due_ms {
            return None;
        }
        self.logged = Some((reason.clone(), now_ms));
        Some(ReplicaEvent::NoCluster(reason))
    }
}

impl BlockerLog {
    /// Replaces the tracked blockers with `present`. Logs each blocker once, after it has lasted
    /// for `WARNING_DELAY_MS`.
    pub(super) fn update<R>(
        &mut self,
        present: Vec<ReplicaEvent>,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        self.0.retain(|(known, _)| present.contains(known));
        for blocker in present {
            match self.0.iter_mut().find(|(known, _)| *known == blocker) {
                Some((_, due_ms)) if now_ms >= *due_ms => {
                    *due_ms = u64::MAX;
                    output.event(blocker);
                }
                Some(_) => {}
                None => self.0.push((blocker, now_ms + WARNING_DELAY_MS)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_logged_once_a_minute_and_a_new_one_sooner() {
        let mut warning = PeriodicWarning::default();
        let mut logs = |reason, now_ms| warning.update(reason, 0, now_ms).is_some();
        assert_eq!(
            [0, 59_999, 60_000].map(|ms| logs(ClusterWaitReason::FormerMember, ms)),
            [true, false, true]
        );
        assert_eq!(
            [64_999, 65_000].map(|ms| logs(ClusterWaitReason::ContactedByUnknownCluster, ms)),
            [false, true]
        );
    }

    #[test]
    fn a_blocker_is_logged_once_and_only_if_it_lasts() {
        let mut blockers = BlockerLog::default();
        let mut output = ReplicaOutput::<()>::new(false);
        for (now_s, count, is_logged) in
            [(0, 1, false), (4, 0, false), (5, 1, false), (10, 1, true), (99, 1, false)]
        {
            blockers.update(
                vec![ReplicaEvent::RemovedAddress("n".to_owned()); count],
                &mut output,
                now_s * 1_000,
            );
            assert_eq!(output.next_action().is_some(), is_logged, "{now_s}");
        }
    }
}
