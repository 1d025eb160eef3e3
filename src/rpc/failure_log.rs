//! Rate-limits the log lines about failures that repeat, or that anyone on the network can cause.

use std::time::{Duration, Instant};

/// The most distinct causes that are logged in one interval. Any other cause is suppressed until an
/// earlier one expires.
const MAX_CAUSES: usize = 8;

/// Decides which failures to log: each cause when it first occurs, and then at most once per
/// interval.
#[derive(Debug)]
pub(crate) struct FailureLogLimiter {
    interval: Duration,
    /// The causes that were logged within the last interval, each with the time of its line.
    recent: Vec<(String, Instant)>,
    suppressed_count: u64,
}

impl Default for FailureLogLimiter {
    fn default() -> FailureLogLimiter {
        FailureLogLimiter::new(Duration::from_secs(30))
    }
}

impl FailureLogLimiter {
    pub(super) fn new(interval: Duration) -> FailureLogLimiter {
        FailureLogLimiter { interval, recent: Vec::new(), suppressed_count: 0 }
    }

    /// Records a failure with this `cause`, and returns true if it should be logged.
    pub(crate) fn should_log(&mut self, cause: &str, now: Instant) -> bool {
        self.recent.retain(|(_, logged_at)| now.duration_since(*logged_at) < self.interval);

        let is_known = self.recent.iter().any(|(known, _)| known == cause);
        if is_known || self.recent.len() == MAX_CAUSES {
            self.suppressed_count += 1;
            return false;
        }

        self.recent.push((cause.to_owned(), now));
        true
    }

    /// Returns how many failures the rate limit has kept out of the log since this method was last
    /// called, so that the next log line can report that number.
    pub(crate) fn take_suppressed(&mut self) -> u64 {
        std::mem::take(&mut self.suppressed_count)
    }

    /// Forgets all causes, so that the next failure is logged.
    pub(super) fn clear(&mut self) {
        self.recent.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_logged_when_it_is_new_and_then_every_thirty_seconds() {
        let mut log = FailureLogLimiter::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(log.should_log("refused", at(0)));
        assert!(!log.should_log("refused", at(29)));
        assert!(log.should_log("refused", at(30)));
        assert_eq!(log.take_suppressed(), 1);
        assert!(log.should_log("timed out", at(31)));
        assert!(!log.should_log("refused", at(32)));
        log.clear();
        assert!(log.should_log("refused", at(33)));
    }

    #[test]
    fn causes_that_alternate_or_never_repeat_do_not_fill_the_log() {
        for (causes, lines) in [(2, 4), (3, 6), (usize::MAX, 2 * MAX_CAUSES)] {
            let mut log = FailureLogLimiter::default();
            let start = Instant::now();

            let logged = (0..60).filter(|second| {
                let now = start + Duration::from_secs(*second as u64);
                log.should_log(&format!("cause {}", second % causes), now)
            });

            assert_eq!(logged.count(), lines, "{causes} causes");
        }
    }
}
