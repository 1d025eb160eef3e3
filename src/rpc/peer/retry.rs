//! The backoff between connection attempts, and the rate limit for logging their failures.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::prng::Prng;
use crate::rpc::failure_log::FailureLogLimiter;

/// The first pause, before jitter. It is tiny because a dying process may close its connections
/// just before its port. The next dial should promptly find the port closed, since that is how this
/// server learns of the peer's death without a timeout.
const MIN_PAUSE_MS: u64 = 1;

/// The longest pause, before jitter.
const MAX_PAUSE_MS: u64 = 1000;

/// Exponential backoff between dials. Jitter keeps servers from retrying at the same time.
#[derive(Debug)]
pub(super) struct DialBackoff {
    pause_ms: u64,
    prng: Prng,
}

impl DialBackoff {
    /// Creates a backoff that starts with the shortest pause. `seed` determines the jitter.
    pub(super) fn new(seed: u64) -> DialBackoff {
        DialBackoff { pause_ms: MIN_PAUSE_MS, prng: Prng::new(seed) }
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

/// Rate-limits the log lines about failures separately for each address, with one
/// [`FailureLogLimiter`] each. At [`MAX_FAILURE_LOGS`] addresses, the next failure clears them all.
#[derive(Debug, Default)]
pub(super) struct AddressLogLimiters {
    by_addr: BTreeMap<String, FailureLogLimiter>,
}

/// The most addresses whose failures are remembered.
const MAX_FAILURE_LOGS: usize = 256;

impl AddressLogLimiters {
    /// Records a failure at `addr`, and returns true if it should be logged.
    pub(super) fn should_log(&mut self, addr: &str, cause: &str, now: Instant) -> bool {
        if self.by_addr.len() >= MAX_FAILURE_LOGS {
            self.by_addr.clear();
        }
        self.by_addr.entry(addr.to_owned()).or_default().should_log(cause, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_second_and_start_over_after_a_reset() {
        let mut backoff = DialBackoff::new(3);
        for step_ms in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1000, 1000] {
            let pause_ms = backoff.next_pause().as_millis();
            assert!((step_ms / 2..=step_ms).contains(&pause_ms), "{pause_ms} of {step_ms} ms");
        }
        backoff.reset();
        assert!(backoff.next_pause() <= Duration::from_millis(1));
    }
}
