//! Paces write batches or ReadIndex rounds, so that many requests share each one.
//!
//! Each batch causes messages on every member. When batches complete quickly, a small limit on the
//! number in flight (the *unpaced limit*) is enough: requests that arrive meanwhile form the next
//! batch, and wait for less than a millisecond. With a long round trip or a slow disk, that limit
//! would make them wait for a whole round trip. So beyond the limit, another batch may still be
//! sent after a *gap* of about a millisecond since the previous one.
//!
//! ```text
//!   fast batches  |──>|──>|──>            each is sent when an earlier one completes
//!   slow batches  |───────────────>
//!                   |───────────────>     each is sent one gap after the previous one
//!                    |───────────────>
//! ```
//!
//! The gap grows with the number of batches in flight, so that sending the maximum number takes
//! about half a second.

/// The maximum number of batches in flight.
const MAX_IN_FLIGHT: usize = 128;
/// The minimum time between two batches, when the number in flight has just reached the limit up to
/// which batches are sent at once. It is 2 because the clock counts whole milliseconds, so a gap of
/// 1 could end at once.
const FIRST_GAP_MS: u64 = 2;
/// The time between two batches is 1 ms, plus 1 ms for every this many batches in flight beyond the
/// limit up to which batches are sent at once.
const IN_FLIGHT_PER_MS: usize = 16;

/// Decides when the next write batch or ReadIndex round of one queue may be sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchSpacing {
    /// The time at which the last batch was sent.
    sent_ms: u64,
    /// The time at which the delayed batch may be sent: 0 if no batch is delayed, and `u64::MAX` if
    /// it must wait for another batch to complete.
    due_ms: u64,
}

impl BatchSpacing {
    /// Returns whether another batch may be sent now, and if so, records it as sent. Up to
    /// `max_unpaced` batches may be in flight without any gap between them.
    pub fn try_send(&mut self, in_flight: usize, max_unpaced: usize, now_ms: u64) -> bool {
        self.due_ms = match in_flight.checked_sub(max_unpaced) {
            _ if in_flight >= MAX_IN_FLIGHT => u64::MAX,
            None => now_ms,
            Some(0) => self.sent_ms + FIRST_GAP_MS,
            Some(excess) => self.sent_ms + 1 + (excess / IN_FLIGHT_PER_MS) as u64,
        };
        if now_ms < self.due_ms {
            return false;
        }

        *self = BatchSpacing { sent_ms: now_ms, due_ms: 0 };
        true
    }

    /// Returns the time after `now_ms` at which the delayed batch may be sent, or `u64::MAX` if no
    /// batch waits for a timer.
    #[must_use]
    pub fn deadline_ms(&self, now_ms: u64) -> u64 {
        if self.due_ms > now_ms { self.due_ms } else { u64::MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tick_of_the_clock_adds_nothing_to_a_fast_path() {
        let mut spacing = BatchSpacing::default();
        assert!(spacing.try_send(0, 1, 10));
        assert!(!spacing.try_send(1, 1, 11));
        assert!(spacing.try_send(0, 1, 11));
        assert_eq!(spacing.deadline_ms(11), u64::MAX);
    }

    #[test]
    fn on_a_slow_path_each_wait_is_a_small_part_of_the_latency_up_to_the_limit() {
        let mut spacing = BatchSpacing::default();
        let mut now_ms = 0;
        assert!(spacing.try_send(0, 1, now_ms));

        for in_flight in 1..MAX_IN_FLIGHT {
            assert!(!spacing.try_send(in_flight, 1, now_ms));
            let due_ms = spacing.deadline_ms(now_ms);
            assert!(due_ms - now_ms <= 2 + now_ms / 40, "from {now_ms} to {due_ms}");
            now_ms = due_ms;
            assert!(spacing.try_send(in_flight, 1, now_ms));
        }

        assert!(now_ms > 500, "{now_ms}");
        assert!(!spacing.try_send(MAX_IN_FLIGHT, 1, now_ms + 60_000));
    }
}
