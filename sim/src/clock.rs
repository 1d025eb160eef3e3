//! The monotonic clock and the wall clock of one simulated machine. The monotonic clock may drift,
//! and the wall clock may be offset from the simulated time.

use mokv::prng::Prng;

/// The speed of a machine's monotonic clock, and the offset of its wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SimClock {
    /// The drift of the monotonic clock, in millionths; positive if it runs fast.
    drift_ppm: i64,
    /// The offset of the wall clock, in ms; positive if it is ahead.
    skew_ms: i64,
}

/// The wall-clock time at the start of a run, in Unix milliseconds. It is a realistic date (in
/// 2027), because a restore or a forced recovery derives its new revision from the wall clock.
const EPOCH_MS: i64 = 1_800_000_000_000;
/// The largest clock drift, in millionths. It is far above real drift (100 ppm, more on virtual
/// machines), because no guarantee may depend on accurate clocks.
const MAX_DRIFT_PPM: u64 = 250_000;
/// The largest offset of a wall clock. Operators may set it to a wrong time.
const MAX_SKEW_MS: u64 = 600_000;

/// The largest rounding error in a sum of a few durations that were each measured in whole
/// milliseconds.
const ROUNDING_MS: u64 = 3;

/// Returns the shortest simulated time, in µs, after which any machine's clock can show that
/// `duration_ms` has passed. With `drifts`, it assumes the fastest possible clock.
pub(super) fn min_sim_duration_us(duration_ms: u64, drifts: bool) -> u64 {
    let fastest = SimClock { drift_ppm: if drifts { MAX_DRIFT_PPM as i64 } else { 0 }, skew_ms: 0 };
    fastest.to_sim_time_us(duration_ms - ROUNDING_MS)
}

impl SimClock {
    /// Draws a clock with a drift, a skew, or neither.
    pub(super) fn draw(drifts: bool, is_skewed: bool, prng: &mut Prng) -> SimClock {
        let mut around_zero = |max: u64| prng.below(2 * max + 1) as i64 - max as i64;
        let drift = around_zero(MAX_DRIFT_PPM);
        let skew = around_zero(MAX_SKEW_MS);
        SimClock {
            drift_ppm: if drifts { drift } else { 0 },
            skew_ms: if is_skewed { skew } else { 0 },
        }
    }

    /// Returns the reading of this machine's monotonic clock at the simulated time `now_us`.
    pub(super) fn monotonic_ms(self, now_us: u64) -> u64 {
        let scaled = i128::from(now_us) * i128::from(1_000_000 + self.drift_ppm) / 1_000_000_000;
        u64::try_from(scaled).expect("drift is far below a whole")
    }

    /// Returns the simulated time at which the monotonic clock has reached `at_ms`.
    pub(super) fn to_sim_time_us(self, at_ms: u64) -> u64 {
        let scaled = i128::from(at_ms) * 1_000_000_000 / i128::from(1_000_000 + self.drift_ppm);
        // Saturates, because a caller without a deadline passes `u64::MAX`.
        u64::try_from(scaled + 1).unwrap_or(u64::MAX)
    }

    /// Returns the wall clock, in Unix milliseconds.
    pub(super) fn wall_ms(self, now_us: u64) -> u64 {
        let now_ms = i64::try_from(now_us / 1000).expect("a run is short");
        u64::try_from(EPOCH_MS + now_ms + self.skew_ms).expect("the epoch is far from zero")
    }

    /// Sets the wall clock to a new random offset.
    pub(super) fn jump_wall_clock(&mut self, prng: &mut Prng) {
        self.skew_ms = prng.below(2 * MAX_SKEW_MS + 1) as i64 - MAX_SKEW_MS as i64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_has_passed_at_its_simulated_time() {
        let mut prng = Prng::new(1);
        for at_ms in 0..5_000 {
            let clock = SimClock::draw(true, true, &mut prng);
            let at_us = clock.to_sim_time_us(at_ms);
            assert!(clock.monotonic_ms(at_us) >= at_ms, "{clock:?} at {at_ms}");
            assert!(clock.monotonic_ms(at_us.saturating_sub(1_100)) < at_ms.max(1));
        }
    }
}
