//! The backoff between connection attempts, and the rate limit for logging their failures.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::prng::Prng;

/// The first pause, before jitter. A dying process may close its links just before its port.
const MIN_PAUSE_MS: u64 = 1;

/// The longest pause, before jitter.
const MAX_PAUSE_MS: u64 = 1000;

/// The interval after which an unchanged cause is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The pauses between attempts. They double, and jitter keeps servers from retrying in step.
#[derive(Debug)]
pub(super) struct Backoff {
    pause_ms: u64,
    prng: Prng,
}

impl Backoff {
    /// Creates a backoff that starts with the shortest pause. `seed` determines the jitter.
    pub(super) fn new(seed: u64) -> Backoff {
        Backoff { pause_ms: MIN_PAUSE_MS, prng: Prng::new(seed) }
    }

    /// Returns the next pause: between half of the current step and all of it.
    pub(super) fn next_pause(&mut self) -> Duration {
        let half_ms = self.pause_ms / 2;
        let pause_ms = half_ms + self.prng.below(half_ms + 1);
        self.pause_ms = (self.pause_ms * 2).min(MAX_PAUSE_MS);
        Duration::from_millis(pause_ms)
    }

    /// Starts again with the shortest pause.
    pub(super) fn reset(&mut self) {
        self.pause_ms = MIN_PAUSE_MS;
    }
}

/// Selects the failures to log: the first of each cause, then one per [`LOG_INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    last: Option<(String, Instant)>,
}

impl FailureLog {
    /// Returns true if a failure for `cause` at `now` should be logged.
    pub(super) fn is_news(&mut self, cause: &str, now: Instant) -> bool {
        if let Some((last, at)) = &self.last
            && last == cause
            && now.duration_since(*at) < LOG_INTERVAL
        {
            return false;
        }
        self.last = Some((cause.to_owned(), now));
        true
    }

    /// Forgets the last cause, so that the next failure is logged.
    pub(super) fn clear(&mut self) {
        self.last = None;
    }
}

/// One [`FailureLog`] per address. Once there are [`MAX_FAILURE_LOGS`], the next failure clears
/// them all.
#[derive(Debug, Default)]
pub(super) struct FailureLogs {
    by_addr: BTreeMap<SocketAddr, FailureLog>,
}

/// The most addresses whose failures are remembered.
const MAX_FAILURE_LOGS: usize = 256;

impl FailureLogs {
    /// Returns true if a failure at `addr` for `cause` at `now` should be logged.
    pub(super) fn is_news(&mut self, addr: SocketAddr, cause: &str, now: Instant) -> bool {
        if self.by_addr.len() >= MAX_FAILURE_LOGS {
            self.by_addr.clear();
        }
        self.by_addr.entry(addr).or_default().is_news(cause, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_second_and_start_over_after_a_reset() {
        let mut backoff = Backoff::new(3);
        for step_ms in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1000, 1000] {
            let pause_ms = backoff.next_pause().as_millis();
            assert!((step_ms / 2..=step_ms).contains(&pause_ms), "{pause_ms} of {step_ms} ms");
        }
        backoff.reset();
        assert!(backoff.next_pause() <= Duration::from_millis(1));
    }

    #[test]
    fn a_cause_is_logged_when_it_is_new_and_then_every_thirty_seconds() {
        let mut log = FailureLog::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(log.is_news("refused", at(0)));
        assert!(!log.is_news("refused", at(29)));
        assert!(log.is_news("refused", at(30)));
        assert!(log.is_news("timed out", at(31)));
        assert!(log.is_news("refused", at(32)));
        log.clear();
        assert!(log.is_news("refused", at(33)));
    }
}
