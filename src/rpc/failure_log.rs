//! Limits the log lines about failures that repeat, or that anyone can cause.

use std::time::{Duration, Instant};

/// Selects the failures to log: the first of each cause, then one in each interval.
#[derive(Debug)]
pub(super) struct FailureLog {
    interval: Duration,
    last: Option<(String, Instant)>,
    suppressed: u64,
}

impl Default for FailureLog {
    fn default() -> FailureLog {
        FailureLog::new(Duration::from_secs(30))
    }
}

impl FailureLog {
    pub(super) fn new(interval: Duration) -> FailureLog {
        FailureLog { interval, last: None, suppressed: 0 }
    }

    /// Returns true if a failure for `cause` at `now` should be logged.
    pub(super) fn is_news(&mut self, cause: &str, now: Instant) -> bool {
        if let Some((last, at)) = &self.last
            && last == cause
            && now.duration_since(*at) < self.interval
        {
            self.suppressed += 1;
            return false;
        }
        self.last = Some((cause.to_owned(), now));
        true
    }

    /// Returns the number of failures that were no news since the last call.
    pub(super) fn take_suppressed(&mut self) -> u64 {
        std::mem::take(&mut self.suppressed)
    }

    /// Forgets the last cause, so that the next failure is logged.
    pub(super) fn clear(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_logged_when_it_is_new_and_then_every_thirty_seconds() {
        let mut log = FailureLog::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(log.is_news("refused", at(0)));
        assert!(!log.is_news("refused", at(29)));
        assert!(log.is_news("refused", at(30)));
        assert_eq!(log.take_suppressed(), 1);
        assert!(log.is_news("timed out", at(31)));
        assert!(log.is_news("refused", at(32)));
        log.clear();
        assert!(log.is_news("refused", at(33)));
    }
}
