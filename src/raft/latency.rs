//! Measures how long a server takes to store entries: a follower with its link, or the leader's own disk.
//!
//! Some messages and disk writes can be saved by waiting for a server's acknowledgement. The leader does that
//! only while the server is quick and punctual, so that no client notices the wait.

/// The longest average time of a quick server, in µs. A local disk on a busy machine needs up to half of that, and
/// must not cross the limit by chance: the further writes would make it slower still.
const QUICK_US: u64 = 3_000;
/// The time by which an acknowledgement is late, beyond twice the average.
const LATE_MS: u64 = 3;

/// The moving average of the time from the departure of entries to their acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Latency {
    average_us: u64,
}

impl Latency {
    pub(super) fn record(&mut self, took_ms: u64) {
        self.average_us = (7 * self.average_us + 1000 * took_ms) / 8;
    }

    pub(super) fn average_us(self) -> u64 {
        self.average_us
    }

    /// Returns the time until which it is worth waiting for the acknowledgement of entries that left at `sent_ms`.
    pub(super) fn expected_until_ms(self, sent_ms: u64) -> u64 {
        if self.average_us > QUICK_US {
            return sent_ms;
        }
        sent_ms + 2 * self.average_us / 1000 + LATE_MS
    }

    /// Returns whether the server is quick, and not late with the entries that left at `oldest_ms`, if any did.
    pub(super) fn is_prompt(self, oldest_ms: Option<u64>, now_ms: u64) -> bool {
        now_ms < self.expected_until_ms(oldest_ms.unwrap_or(now_ms))
    }
}
