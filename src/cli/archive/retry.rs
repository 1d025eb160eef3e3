//! Decides how long a command retries its requests to a bucket that throttles, stalls or is down.
//!
//! A failed restore must start over, so it is worth retrying during an outage. But a mistyped
//! location must fail at once. So a failed connection or a gateway error counts as an outage only
//! after the bucket has responded once.
//!
//! A request without a response is first retried after 20 s. Rejected or expired credentials, and a
//! proxy's error page, fail a command at once. `mokv archive status` reports any failure at once,
//! and an archiver retries indefinitely.

use std::time::Duration;

/// The longest outage during which a command keeps retrying.
pub(super) const MAX_OUTAGE: Duration = Duration::from_mins(2);
/// The bounds of a pause between two attempts.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The number of stalls (requests that time out without a response) that each double the timeout.
/// Each of these timeouts is tried, even beyond [`MAX_OUTAGE`].
const MAX_DOUBLINGS: u32 = 4;
/// The length of an outage after which the user is warned.
const NOTICEABLE_OUTAGE: Duration = Duration::from_secs(2);

/// The result of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BucketAttemptResult {
    /// The bucket responded, and a retry would get the same response.
    Responded,
    /// Another server, such as a proxy, responded, and a retry would probably get the same
    /// response.
    OtherServer,
    /// The bucket asked for fewer requests, or reported an internal error.
    Throttled,
    /// A server accepted the request, but then sent nothing until the timeout.
    Stalled,
    /// The connection has failed, or another server has reported a failure.
    Unreachable,
}

/// The wait before the next attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RetryPause {
    pub(super) length: Duration,
    /// True if the user should now be warned of the outage. This happens at most once for each
    /// command.
    pub(super) should_warn: bool,
}

/// The retry state that all requests of a command share. With a separate timer for each request,
/// every request in a long queue would wait through the maximum outage again.
#[derive(Debug, Default)]
pub(super) struct BucketRetryState {
    has_responded: bool,
    stall_count: u32,
    has_warned: bool,
    /// The time of the first failure since the bucket's last response.
    outage_began_ms: Option<u64>,
}

impl BucketRetryState {
    /// Returns the factor by which the timeout of a listing has grown. The timeout starts low,
    /// because a stall usually means a dead connection. It doubles with each stall, because a
    /// listing can also really take minutes.
    pub(super) fn timeout_factor(&self) -> u32 {
        1 << self.stall_count.min(MAX_DOUBLINGS)
    }

    /// Records the outcome of an attempt. Returns the pause before the next attempt, or `None` if
    /// the result is final.
    pub(super) fn record_attempt(
        &mut self,
        outcome: BucketAttemptResult,
        now_ms: u64,
    ) -> Option<RetryPause> {
        match outcome {
            BucketAttemptResult::Responded => {
                self.has_responded = true;
                self.outage_began_ms = None;
                return None;
            }
            BucketAttemptResult::OtherServer => return None,
            BucketAttemptResult::Unreachable if !self.has_responded => return None,
            BucketAttemptResult::Unreachable => {}
            BucketAttemptResult::Throttled => self.has_responded = true,
            BucketAttemptResult::Stalled => self.stall_count += 1,
        }

        let began_ms = *self.outage_began_ms.get_or_insert(now_ms);
        let outage = Duration::from_millis(now_ms.saturating_sub(began_ms));
        let may_be_slow =
            outcome == BucketAttemptResult::Stalled && self.stall_count <= MAX_DOUBLINGS;
        if outage >= MAX_OUTAGE && !may_be_slow {
            return None;
        }

        let should_warn = (outage >= NOTICEABLE_OUTAGE || outcome == BucketAttemptResult::Stalled)
            && !self.has_warned;
        self.has_warned |= should_warn;
        Some(RetryPause { length: (outage / 2).clamp(MIN_PAUSE, MAX_PAUSE), should_warn })
    }
}

#[cfg(test)]
mod tests {
    use super::BucketAttemptResult::{OtherServer, Responded, Stalled, Throttled, Unreachable};
    use super::*;

    /// Repeats attempts of `attempt_ms` each until the retries end. Returns the number of attempts,
    /// and the elapsed seconds.
    fn fail(
        retry: &mut BucketRetryState,
        outcome: BucketAttemptResult,
        attempt_ms: u64,
    ) -> (u32, u64) {
        let mut attempts = 1;
        let mut now_ms = attempt_ms;
        while let Some(pause) = retry.record_attempt(outcome, now_ms) {
            attempts += 1;
            now_ms += pause.length.as_millis() as u64 + attempt_ms;
        }
        (attempts, now_ms / 1000)
    }

    #[test]
    fn throttling_is_retried_for_two_minutes_with_few_requests() {
        let (attempts, seconds) = fail(&mut BucketRetryState::default(), Throttled, 0);
        assert!(attempts < 50 && (120..=125).contains(&seconds), "{attempts} in {seconds} s");
    }

    #[test]
    fn a_stalled_request_is_repeated_however_long_it_took() {
        assert_eq!(fail(&mut BucketRetryState::default(), Stalled, 20_000).0, 6);
        assert_eq!(fail(&mut BucketRetryState::default(), Stalled, 300_000).0, 1 + MAX_DOUBLINGS);
    }

    #[test]
    fn the_timeout_doubles_with_each_stall() {
        let mut retry = BucketRetryState::default();
        let factors = [(); 6].map(|()| {
            retry.record_attempt(Stalled, 0);
            retry.timeout_factor()
        });
        assert_eq!(factors, [2, 4, 8, 16, 16, 16]);
    }

    #[test]
    fn an_unreachable_bucket_is_retried_only_if_it_has_responded_before() {
        let mut retry = BucketRetryState::default();
        assert_eq!(retry.record_attempt(OtherServer, 0), None);
        assert_eq!(fail(&mut retry, Unreachable, 0), (1, 0));

        assert_eq!(retry.record_attempt(Responded, 0), None);
        assert!(fail(&mut retry, Unreachable, 0).1 >= 120);
    }

    #[test]
    fn requests_share_an_outage_until_a_response_ends_it() {
        let mut retry = BucketRetryState::default();
        let mut should_warn =
            |outcome, now_ms| retry.record_attempt(outcome, now_ms).map(|pause| pause.should_warn);
        assert_eq!(
            [0, 3000, 4000].map(|at| should_warn(Throttled, at)),
            [false, true, false].map(Some)
        );
        assert_eq!(should_warn(Throttled, 120_000), None);

        assert_eq!(should_warn(Responded, 121_000), None);
        assert_eq!(should_warn(Throttled, 122_000), Some(false));
    }
}
