//! Decides how long a command retries its requests to a bucket that throttles, stalls or is down.
//!
//! A failed restore must start over, so it is worth retrying during an outage. But a mistyped location must fail at once. So a failed connection or a gateway error counts as an outage only after the bucket has responded once.
//!
//! A request without a response is first retried after 20 s. Rejected or expired credentials, and a proxy's error page, fail a command at once. `mokv archive status` reports any failure at once, and an archiver retries indefinitely.

use std::time::Duration;

/// The longest outage during which a command keeps retrying.
pub(super) const MAX_OUTAGE: Duration = Duration::from_mins(2);
/// The bounds of a pause between two attempts.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The number of stalls that each double the timeout. Each of these timeouts is tried, even beyond [`MAX_OUTAGE`].
const DOUBLINGS: u32 = 4;
/// The length of an outage after which the user is warned.
const NOTICEABLE_OUTAGE: Duration = Duration::from_secs(2);

/// The result of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The bucket responded, and a retry would get the same response.
    Answered,
    /// Another server, such as a proxy, responded, and a retry would probably get the same response.
    Elsewhere,
    /// The bucket asked for fewer requests, or reported an internal error.
    Throttled,
    /// A server accepted the request, but then sent nothing until the timeout.
    Stalled,
    /// The connection has failed, or another server has reported a failure.
    Unreachable,
}

/// The wait before the next attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) length: Duration,
    /// True if the user should now be warned of the outage. This happens at most once for each command.
    pub(super) warns: bool,
}

/// The retry state that all requests of a command share. With a separate timer for each request, every request in a long queue would wait through the maximum outage again.
#[derive(Debug, Default)]
pub(super) struct Patience {
    has_answered: bool,
    stalls: u32,
    has_warned: bool,
    /// The time of the first failure since the bucket's last response.
    outage_began_ms: Option<u64>,
}

impl Patience {
    /// Returns the factor by which the timeout of a listing has grown. The timeout starts low, because a stall usually means a dead connection. It doubles with each stall, because a listing can also really take minutes.
    pub(super) fn timeout_factor(&self) -> u32 {
        1 << self.stalls.min(DOUBLINGS)
    }

    /// Records the outcome of an attempt. Returns the pause before the next attempt, or `None` if the result is final.
    pub(super) fn after(&mut self, outcome: Outcome, now_ms: u64) -> Option<Pause> {
        match outcome {
            Outcome::Answered => {
                self.has_answered = true;
                self.outage_began_ms = None;
                return None;
            }
            Outcome::Elsewhere => return None,
            Outcome::Unreachable if !self.has_answered => return None,
            Outcome::Unreachable => {}
            Outcome::Throttled => self.has_answered = true,
            Outcome::Stalled => self.stalls += 1,
        }

        let began_ms = *self.outage_began_ms.get_or_insert(now_ms);
        let outage = Duration::from_millis(now_ms.saturating_sub(began_ms));
        let may_be_slow = outcome == Outcome::Stalled && self.stalls <= DOUBLINGS;
        if outage >= MAX_OUTAGE && !may_be_slow {
            return None;
        }

        let warns =
            (outage >= NOTICEABLE_OUTAGE || outcome == Outcome::Stalled) && !self.has_warned;
        self.has_warned |= warns;
        Some(Pause { length: (outage / 2).clamp(MIN_PAUSE, MAX_PAUSE), warns })
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Answered, Elsewhere, Stalled, Throttled, Unreachable};
    use super::*;

    /// Repeats attempts of `attempt_ms` each until the retries end. Returns the number of attempts, and the elapsed seconds.
    fn fail(patience: &mut Patience, outcome: Outcome, attempt_ms: u64) -> (u32, u64) {
        let mut attempts = 1;
        let mut now_ms = attempt_ms;
        while let Some(pause) = patience.after(outcome, now_ms) {
            attempts += 1;
            now_ms += pause.length.as_millis() as u64 + attempt_ms;
        }
        (attempts, now_ms / 1000)
    }

    #[test]
    fn throttling_is_outlasted_for_two_minutes_with_few_requests() {
        let (attempts, seconds) = fail(&mut Patience::default(), Throttled, 0);
        assert!(attempts < 50 && (120..=125).contains(&seconds), "{attempts} in {seconds} s");
    }

    #[test]
    fn a_stalled_request_is_repeated_however_long_it_took() {
        assert_eq!(fail(&mut Patience::default(), Stalled, 20_000).0, 6);
        assert_eq!(fail(&mut Patience::default(), Stalled, 300_000).0, 1 + DOUBLINGS);
    }

    #[test]
    fn the_timeout_doubles_with_each_stall() {
        let mut patience = Patience::default();
        let factors = [(); 6].map(|()| {
            patience.after(Stalled, 0);
            patience.timeout_factor()
        });
        assert_eq!(factors, [2, 4, 8, 16, 16, 16]);
    }

    #[test]
    fn an_unreachable_bucket_is_awaited_only_if_it_has_answered() {
        let mut patience = Patience::default();
        assert_eq!(patience.after(Elsewhere, 0), None);
        assert_eq!(fail(&mut patience, Unreachable, 0), (1, 0));

        assert_eq!(patience.after(Answered, 0), None);
        assert!(fail(&mut patience, Unreachable, 0).1 >= 120);
    }

    #[test]
    fn requests_share_an_outage_until_an_answer_ends_it() {
        let mut patience = Patience::default();
        let mut warns = |outcome, now_ms| patience.after(outcome, now_ms).map(|pause| pause.warns);
        assert_eq!([0, 3000, 4000].map(|at| warns(Throttled, at)), [false, true, false].map(Some));
        assert_eq!(warns(Throttled, 120_000), None);

        assert_eq!(warns(Answered, 121_000), None);
        assert_eq!(warns(Throttled, 122_000), Some(false));
    }
}
