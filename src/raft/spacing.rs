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
/// The minimum time since the previous batch of writes or reads was sent, when exactly as many
/// batches are in flight as may be sent without delay. The wait lets more requests join the next
/// batch. It is 2 because the clock counts whole milliseconds, so a wait of 1 could end at once.
const FIRST_GAP_MS: u64 = 2;
/// When more batches of writes or reads are in flight than may be sent without delay, the next
/// batch waits 1 ms after the previous one. Each time the excess grows by this many batches, the
/// wait grows by another 1 ms.
const IN_FLIGHT_PER_MS: usize = 16;

/// Paces a stream of write batches or of ReadIndex heartbeat rounds. When several are already in
/// flight, it delays the next one briefly, so that more requests share its messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchSpacing {
    /// The time at which the last batch was sent.
    sent_ms: u64,
    /// The time at which the batch that `try_send` last refused may be sent, so that the caller can
    /// set a timer. It is 0 if no batch is waiting, and `u64::MAX` if too many are in flight and
    /// one must complete first.
    due_ms: u64,
}

impl BatchSpacing {
    /// Returns whether another batch of writes or reads may be sent now, and if so, records it as
    /// sent. While fewer than `max_unpaced` batches are in flight, it may be sent at once. Beyond
    /// that it must wait briefly after the previous one, so that more requests join it.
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

    /// Returns the time after `now_ms` at which to call `try_send` again for a batch that it has
    /// refused. Returns `u64::MAX` if no timer is needed.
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
