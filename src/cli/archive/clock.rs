//! Reads the clocks of this machine.

use rustix::time::{ClockId, clock_gettime};

use crate::backup::archive::{ArchiveBucket, ClockReading};

/// Returns the monotonic clock. It includes the time in which the machine was suspended.
pub(super) fn mono_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    (now.tv_sec * 1000 + now.tv_nsec / 1_000_000).cast_unsigned()
}

/// Reads the bucket's wall clock, which gives the times in an archive, and this machine's monotonic
/// clock.
pub(super) fn now(bucket: &dyn ArchiveBucket) -> ClockReading {
    ClockReading { wall_ms: bucket.now_ms(), mono_ms: mono_ms() }
}
