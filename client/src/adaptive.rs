//! Adapts the size of pages and batches, and the number of requests in flight, to the speed of the
//! network.

use std::ops::RangeInclusive;
use std::time::Duration;

/// A response counts as quick if it takes at most this much longer than the shortest round trip,
/// even if that round trip is tiny.
const MIN_TRANSFER_TIME: Duration = Duration::from_millis(250);
/// A response never counts as quick if it takes this much longer than the shortest round trip. The
/// cap bounds the delay of the requests that are queued behind it.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(1);
/// The largest factor by which one response can raise the limit. A rate limiter on the path lets a
/// first burst through at full speed, so a single quick response may overstate the bandwidth.
const MAX_GROWTH: f64 = 4.0;

/// A limit on the size of a transfer, in any unit, that adapts to the time that responses take.
///
/// The limit starts at the smallest size, grows while responses are quick, and halves after a slow
/// response. A response is quick if it takes at most about five times the shortest round trip, so
/// the link to a distant server is kept busy too. The limit never grows to a size that would need
/// more than 40% of the timeout at the observed rate.
///
/// ```
/// use std::time::Duration;
///
/// let mut limit = mokv_client::AdaptiveLimit::new(100..=10_000, Duration::from_secs(5));
/// limit.observe(100, 100, Duration::from_millis(2));
/// assert_eq!(limit.get(), 400);
/// limit.observe(400, 400, Duration::from_secs(2));
/// assert_eq!(limit.get(), 200);
/// ```
#[derive(Clone, Debug)]
pub struct AdaptiveLimit {
    limit: usize,
    range: RangeInclusive<usize>,
    timeout: Duration,
    shortest_round_trip: Option<Duration>,
}

impl AdaptiveLimit {
    /// Creates a limit within `range`, for requests that fail after `timeout`.
    #[must_use]
    pub fn new(range: RangeInclusive<usize>, timeout: Duration) -> AdaptiveLimit {
        AdaptiveLimit { limit: *range.start(), range, timeout, shortest_round_trip: None }
    }

    /// Returns the current limit.
    #[must_use]
    pub fn get(&self) -> usize {
        self.limit
    }

    /// Returns the shortest response time that was observed, or zero before the first response.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.shortest_round_trip.unwrap_or_default()
    }

    /// Adapts the limit to a response that took `elapsed`.
    ///
    /// `limit` is the value that the limit had when the request was sent. `size` is the amount that
    /// was transferred, including the earlier requests that were in flight at that time. The new
    /// limit is derived from these two, so the responses to one window of concurrent requests
    /// change it only once.
    pub fn observe(&mut self, limit: usize, size: usize, elapsed: Duration) {
        let round_trip = self.shortest_round_trip.map_or(elapsed, |shortest| shortest.min(elapsed));
        self.shortest_round_trip = Some(round_trip);
        let transfer_time = (4 * round_trip + MIN_TRANSFER_TIME).min(MAX_TRANSFER_TIME);
        let quick_threshold = (round_trip + transfer_time).min(self.timeout / 5 * 2);

        if elapsed <= quick_threshold {
            // Assumes that all of `elapsed` was transfer time. That underestimates the bandwidth,
            // which is the safe direction.
            let growth = quick_threshold.div_duration_f64(elapsed).min(MAX_GROWTH);
            let grown = (size as f64 * growth) as usize;
            self.limit = self.limit.max(grown).min(*self.range.end());
        } else if limit <= *self.range.start() {
            // The request already had the smallest size, so the delay must come from a longer round
            // trip, as after a failover to a distant member.
            self.shortest_round_trip = Some(elapsed);
        } else if elapsed > quick_threshold * 3 / 2 {
            self.limit = self.limit.min(limit / 2).max(*self.range.start());
        }
    }

    /// Resets the limit to the smallest size. Call it after a request has failed.
    pub fn reset(&mut self) {
        self.limit = *self.range.start();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALLEST: usize = 32 << 10;
    const LARGEST: usize = 2 << 20;
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn new_limit() -> AdaptiveLimit {
        AdaptiveLimit::new(SMALLEST..=LARGEST, TIMEOUT)
    }

    /// Simulates sequential requests on a link. Returns the longest response time, and the fraction
    /// of the time in which the link was busy.
    fn transfer(limit: &mut AdaptiveLimit, kbits: f64, round_trip_ms: u64) -> (Duration, f64) {
        let mut longest = Duration::ZERO;
        let mut busy = Duration::ZERO;
        let mut total = Duration::ZERO;
        for _ in 0..30 {
            let bytes = limit.get();
            let sending = Duration::from_secs_f64(bytes as f64 * 8.0 / kbits / 1000.0);
            let elapsed = Duration::from_millis(round_trip_ms) + sending;
            limit.observe(bytes, bytes, elapsed);

            longest = longest.max(elapsed);
            busy += sending;
            total += elapsed;
        }
        (longest, busy.div_duration_f64(total))
    }

    #[test]
    fn a_slow_link_is_kept_busy_and_no_request_comes_near_the_timeout() {
        for kbits in [200.0, 600.0, 1000.0, 10_000.0] {
            for round_trip_ms in [0, 30, 200, 500] {
                let (longest, busy) = transfer(&mut new_limit(), kbits, round_trip_ms);
                let link = format!("{kbits} kbit/s, {round_trip_ms} ms: {longest:?}, {busy}");
                assert!(longest < TIMEOUT / 2 && busy > 0.6, "{link}");
            }
        }
    }

    #[test]
    fn a_fast_link_reaches_the_largest_size_whatever_its_round_trip() {
        for round_trip_ms in [0, 30, 300, 1000] {
            let mut limit = new_limit();
            transfer(&mut limit, 1e6, round_trip_ms);
            assert_eq!(limit.get(), LARGEST, "{round_trip_ms} ms");
        }
    }

    #[test]
    fn the_limit_recovers_when_the_round_trip_grows() {
        let mut limit = new_limit();
        transfer(&mut limit, 1e6, 1);
        transfer(&mut limit, 1e6, 450);
        assert_eq!(limit.get(), LARGEST);
    }

    #[test]
    fn the_slow_responses_of_one_window_halve_the_limit_once_and_a_failure_resets_it() {
        let mut limit = new_limit();
        transfer(&mut limit, 1e6, 1);
        for _ in 0..16 {
            limit.observe(LARGEST, LARGEST, Duration::from_secs(1));
        }
        assert_eq!(limit.get(), LARGEST / 2);

        limit.reset();
        assert_eq!(limit.get(), SMALLEST);
    }

    #[test]
    fn quick_small_responses_prove_nothing_about_large_ones() {
        let mut limit = new_limit();
        for _ in 0..10 {
            limit.observe(limit.get(), 100, Duration::ZERO);
        }
        assert_eq!(limit.get(), SMALLEST);
    }
}
