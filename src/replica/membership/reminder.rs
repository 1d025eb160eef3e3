//! Logs why a server or a membership change has to wait. Conditions that clear within a few seconds are not logged.

use std::mem::discriminant;

use crate::replica::action::Event;
use crate::replica::output::Output;
use crate::replica::waiting::Waiting;

/// How long a condition must last before it is logged. It is also the minimum time between warnings with different reasons.
pub(super) const PATIENCE_MS: u64 = 5_000;
/// The interval at which a warning is repeated.
pub(super) const REPEAT_MS: u64 = 60_000;

/// Tracks why this server is waiting for a cluster, and rate-limits the warning about it.
#[derive(Debug, Default)]
pub(super) struct Reminder {
    /// The current reason, and the time since which the server has been waiting for any reason.
    current: Option<(Waiting, u64)>,
    /// The last reason that was logged, and when it was logged.
    logged: Option<(Waiting, u64)>,
}

/// The conditions that currently block a membership change, each with the time at which it will be logged. That time is `u64::MAX` once it has been logged.
#[derive(Debug, Default)]
pub(super) struct Obstacles(Vec<(Event, u64)>);

impl Reminder {
    pub(super) fn reason(&self) -> Option<&Waiting> {
        self.current.as_ref().map(|(reason, _)| reason)
    }

    /// Records the current reason for waiting, and returns a log event if one is due. The first event is due after `patience_ms`.
    pub(super) fn wait(&mut self, reason: Waiting, patience_ms: u64, now_ms: u64) -> Option<Event> {
        let since_ms = self.current.take().map_or(now_ms, |(_, since_ms)| since_ms);
        self.current = Some((reason.clone(), since_ms));

        let due_ms = match &self.logged {
            Some((last, at_ms)) if discriminant(last) == discriminant(&reason) => at_ms + REPEAT_MS,
            Some((_, at_ms)) => at_ms + PATIENCE_MS,
            None => since_ms + patience_ms,
        };
        if now_ms < due_ms {
            return None;
        }
        self.logged = Some((reason.clone(), now_ms));
        Some(Event::NoCluster(reason))
    }
}

impl Obstacles {
    /// Replaces the tracked blockers with `present`. Logs each blocker once, after it has lasted for `PATIENCE_MS`.
    pub(super) fn update<R>(&mut self, present: Vec<Event>, output: &mut Output<R>, now_ms: u64) {
        self.0.retain(|(known, _)| present.contains(known));
        for obstacle in present {
            match self.0.iter_mut().find(|(known, _)| *known == obstacle) {
                Some((_, due_ms)) if now_ms >= *due_ms => {
                    *due_ms = u64::MAX;
                    output.event(obstacle);
                }
                Some(_) => {}
                None => self.0.push((obstacle, now_ms + PATIENCE_MS)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_logged_once_a_minute_and_a_new_one_sooner() {
        let mut reminder = Reminder::default();
        let mut logs = |reason, now_ms| reminder.wait(reason, 0, now_ms).is_some();
        assert_eq!(
            [0, 59_999, 60_000].map(|ms| logs(Waiting::FormerMember, ms)),
            [true, false, true]
        );
        assert_eq!([64_999, 65_000].map(|ms| logs(Waiting::Uninvited, ms)), [false, true]);
    }

    #[test]
    fn an_obstacle_is_logged_once_and_only_if_it_lasts() {
        let mut obstacles = Obstacles::default();
        let mut output = Output::<()>::new(false);
        for (now_s, count, is_logged) in
            [(0, 1, false), (4, 0, false), (5, 1, false), (10, 1, true), (99, 1, false)]
        {
            obstacles.update(
                vec![Event::Barred("n".to_owned()); count],
                &mut output,
                now_s * 1_000,
            );
            assert_eq!(output.next_action().is_some(), is_logged, "{now_s}");
        }
    }
}
