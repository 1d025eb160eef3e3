//! Slow machines: their disks, links and processors. Unlike injected faults, this slowness lasts
//! for the whole run, including the liveness phase.

use std::fmt;

use mokv::prng::Prng;

/// The longest flush, in µs.
const MAX_FLUSH_US: u64 = 2_000_000;
/// The longest round trip, in µs.
const MAX_ROUND_TRIP_US: u64 = 1_000_000;
/// The least bandwidth, in Mbit/s.
const MIN_MBITS: u64 = 10;
/// For the transmission time, each byte of a key or value counts as this many bytes, because
/// simulated values are small.
const PAYLOAD_SCALE: u64 = 100;
/// The largest size of a message without keys and values. Only the bytes beyond it are scaled up.
const HEADER_BYTES: u64 = 128;
/// The period of CPU throttling, in µs, as in Linux's cgroups. A throttled process runs only at the
/// start of each period.
const THROTTLE_PERIOD_US: u64 = 100_000;

/// Selects the slow machines of a run, and defines how slow they are. By default no machine is
/// slow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineSpeeds {
    /// A bit mask of the slow machines, by machine id.
    pub hosts: u64,
    /// The extra duration of each flush on a slow machine, in µs.
    pub flush_us: u64,
    /// The extra round-trip time to or from a slow machine, in µs.
    pub round_trip_us: u64,
    /// The bandwidth of the links of a slow machine, in Mbit/s; 0: no limit.
    pub mbits: u64,
    /// A slow machine gets the fraction 1 / `core_parts` of a CPU core; 0: a whole core.
    pub core_parts: u64,
}

impl MachineSpeeds {
    /// The slowest machines on which a cluster must serve.
    pub const SLOWEST: MachineSpeeds = MachineSpeeds {
        hosts: u64::MAX,
        flush_us: MAX_FLUSH_US,
        round_trip_us: MAX_ROUND_TRIP_US,
        mbits: MIN_MBITS,
        core_parts: 10,
    };

    /// Draws the speeds of a seed. In one seed of four, all or some machines have a slow disk, high
    /// latency, low bandwidth, little CPU, or several of these.
    pub(super) fn draw(seed: u64) -> MachineSpeeds {
        let mut prng = Prng::new(seed ^ 0x7370_6565);
        if prng.below(4) > 0 {
            return MachineSpeeds::default();
        }

        // One bit for each of the four slow resources. One bit is always set, and each other bit
        // with a chance of one in four.
        let slow_resources = 1 << prng.below(4) | prng.below(16) & prng.below(16);
        let is_slow = |resource: u64| slow_resources >> resource & 1;
        MachineSpeeds {
            hosts: if prng.below(2) == 0 { u64::MAX } else { 1 + prng.below(511) },
            flush_us: is_slow(0) * (MAX_FLUSH_US >> prng.below(5)),
            round_trip_us: is_slow(1) * (MAX_ROUND_TRIP_US >> prng.below(3)),
            mbits: is_slow(2) * (MIN_MBITS << prng.below(3)),
            core_parts: is_slow(3) * (10 >> prng.below(2)),
        }
    }

    /// Returns these speeds if `host` is a slow machine, and otherwise the default speeds.
    pub(super) fn of_host(self, host: usize) -> MachineSpeeds {
        if self.hosts >> host & 1 == 1 { self } else { MachineSpeeds::default() }
    }

    /// Returns the speeds of the path between two machines, which is slow if either machine is.
    pub(super) fn of_path(self, (from, to): (usize, usize)) -> MachineSpeeds {
        if self.of_host(from).hosts == 0 { self.of_host(to) } else { self }
    }

    /// Returns the time that sending `len_bytes` takes at this bandwidth, in µs.
    pub(super) fn transmit_us(self, len_bytes: usize) -> u64 {
        let len_bytes = len_bytes as u64;
        let bits = 8 * (len_bytes + PAYLOAD_SCALE * len_bytes.saturating_sub(HEADER_BYTES));
        bits.checked_div(self.mbits).unwrap_or(0)
    }

    /// Returns the first time from `now_us` on at which CPU throttling lets the process of `host`
    /// run.
    pub(super) fn next_unthrottled_us(self, host: usize, now_us: u64) -> u64 {
        // Each machine's periods have their own phase, so that the machines do not all run at the
        // same time.
        let offset_us = (now_us + host as u64 * 37_000) % THROTTLE_PERIOD_US;
        let is_throttled = offset_us >= THROTTLE_PERIOD_US / self.core_parts.max(1);
        if is_throttled { now_us + THROTTLE_PERIOD_US - offset_us } else { now_us }
    }

    /// Returns the factor by which the timeouts of liveness checks are multiplied, so that slow
    /// machines have enough time.
    pub(super) fn timeout_factor(self) -> u64 {
        let is_bandwidth_limited = u64::from(self.mbits > 0);
        1 + self.flush_us / 100_000
            + self.round_trip_us / 100_000
            + 4 * is_bandwidth_limited
            + self.core_parts / 2
    }
}

/// Formats the speeds as the option `--speeds` takes them.
impl fmt::Display for MachineSpeeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MachineSpeeds { hosts, flush_us, round_trip_us, mbits, core_parts } = self;
        write!(f, "{hosts},{flush_us},{round_trip_us},{mbits},{core_parts}")
    }
}
