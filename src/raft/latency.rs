//! Measures how long a server takes to store entries: a follower including its network link, or the
//! leader's own disk.
//!
//! The leader can save messages and disk writes by waiting for one server's acknowledgement before
//! it sends more. It does so only while that server is fast and not overdue, so that the wait adds
//! no noticeable latency for clients.

/// The highest average latency for storing entries, in µs, at which a server counts as fast. The
/// leader waits for a fast server's acknowledgement, and meanwhile holds back entries for other
/// followers to send them in larger batches.
///
/// A local disk on a busy machine needs up to half of this. The margin keeps such a disk from
/// crossing the limit by chance: the leader would then batch less, and the extra writes would make
/// the disk slower still.
const MAX_FAST_LATENCY_US: u64 = 3_000;
/// An acknowledgement is overdue after twice the average latency plus this margin.
const LATE_MARGIN_MS: u64 = 3;

/// The exponential moving average of the time that one server takes to store entries: from sending
/// them to its acknowledgement. The leader uses it to predict whether the next acknowledgement will
/// arrive soon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct AckLatency {
    average_us: u64,
}

impl AckLatency {
    pub(super) fn record(&mut self, took_ms: u64) {
        self.average_us = (7 * self.average_us + 1000 * took_ms) / 8;
    }

    pub(super) fn average_us(self) -> u64 {
        self.average_us
    }

    /// Returns the time until which it is worth waiting for the acknowledgement of entries sent at
    /// `sent_ms`. For a slow server that is `sent_ms` itself, so the leader does not wait.
    pub(super) fn expected_until_ms(self, sent_ms: u64) -> u64 {
        if self.average_us > MAX_FAST_LATENCY_US {
            return sent_ms;
        }
        sent_ms + 2 * self.average_us / 1000 + LATE_MARGIN_MS
    }

    /// Returns whether the server is fast and not overdue. `oldest_ms` is the send time of its
    /// oldest unacknowledged entries, if there are any.
    pub(super) fn is_timely(self, oldest_ms: Option<u64>, now_ms: u64) -> bool {
        now_ms < self.expected_until_ms(oldest_ms.unwrap_or(now_ms))
    }
}
