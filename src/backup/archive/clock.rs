//! The three clocks of an archive, which an *archiver* process fills with base backups (full
//! backups) and segments (pieces of the log of changes).
//!
//! - The **wall clock** gives the times of restore points. It is the bucket's clock, or for a
//!   directory the archiver's.
//! - The **monotonic clock** of a process measures pauses and the lag.
//! - The **uptime clock** advances only while an archiver runs. Each segment and base backup stores
//!   its reading, and an archiver continues from the greatest stored reading, using its monotonic
//!   clock. So a wrong date cannot move it. An object expires only when its retention has passed on
//!   both the uptime clock and the wall clock.

/// The resolution of HTTP's `Date` header.
const DATE_RESOLUTION_MS: i64 = 1000;
/// The upper limit of the safety margin in [`is_before`]. Two archivers can disagree slightly on an
/// object's age, so an object expires only some time after its retention has passed.
const MAX_MARGIN_MS: u64 = 3600 * 1000;

/// Returns true if an archived object is older than `cutoff`, which decides whether it has expired.
/// Each argument is `[wall clock, uptime clock]`. The uptime clock advances only while an archiver
/// runs, and both clocks must agree, so that a wrong date deletes nothing.
///
/// An archiver that starts while another is running takes the uptime clock from the last stored
/// segment, so its clock is slightly behind, and its objects look too old to the other archiver. If
/// the date is wrong as well, they could expire early. An object must therefore be past the uptime
/// cutoff by a margin: half of the time by which it is past the wall-clock cutoff, and at most an
/// hour.
pub(super) fn is_before(object: [u64; 2], cutoff: [u64; 2]) -> bool {
    // Compute how much older than the cutoff the object is, on the wall clock and on the clock that
    // counts the running time of archivers. `None` means that it is newer.
    let [wall_ms, uptime_ms] = [0, 1].map(|index| cutoff[index].checked_sub(object[index]));
    wall_ms.is_some_and(|wall_ms| uptime_ms >= Some(MAX_MARGIN_MS.min(wall_ms / 2)))
}

/// One reading of the clocks of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// The wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The monotonic clock.
    pub mono_ms: u64,
}

/// The clock that advances only while an archiver runs, kept as its offset from the monotonic
/// clock. `None` until it is set.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UptimeClock(Option<i64>);

impl UptimeClock {
    /// Advances the clock to a stored reading, unless it is already past that.
    pub(super) fn advance_to(&mut self, now: ClockReading, uptime_ms: u64) {
        self.0 = self.0.max(Some(uptime_ms.cast_signed() - now.mono_ms.cast_signed()));
    }

    /// Returns the reading, or 0 in a new archive.
    pub(super) fn read(self, now: ClockReading) -> u64 {
        self.0.map_or(0, |offset| now.mono_ms.saturating_add_signed(offset))
    }
}

/// Estimates the clock of a server from the dates in its responses.
#[derive(Debug, Default)]
pub struct RemoteClock {
    /// The lower and upper bound of the server's clock minus the local monotonic clock.
    offsets: Option<(i64, i64)>,
}

impl RemoteClock {
    /// Narrows the estimate by the `Date` header of a response, given the monotonic times at which
    /// the request began and ended.
    pub fn observe(&mut self, date_ms: i64, sent_ms: u64, received_ms: u64) {
        let low = date_ms - received_ms.cast_signed();
        let high = low.max(date_ms + DATE_RESOLUTION_MS - sent_ms.cast_signed());

        // Earlier bounds that contradict this response are discarded, since the server's clock must
        // have been set.
        let known = self.offsets.filter(|&(least, most)| {
            least <= high + DATE_RESOLUTION_MS && low <= most + DATE_RESOLUTION_MS
        });
        let (least, most) = known.unwrap_or((low, high));
        self.offsets = Some((least.clamp(low, high), most.clamp(low, high)));
    }

    /// Returns the server's time. The local wall clock has a finer resolution, so it is used as
    /// long as it agrees with the estimate.
    #[must_use]
    pub fn wall_ms(&self, local: ClockReading) -> u64 {
        let offset = local.wall_ms.cast_signed() - local.mono_ms.cast_signed();
        match self.offsets {
            Some((least, most))
                if !(least - DATE_RESOLUTION_MS / 2..=most + DATE_RESOLUTION_MS / 2)
                    .contains(&offset) =>
            {
                local.mono_ms.saturating_add_signed(least.midpoint(most))
            }
            _ => local.wall_ms,
        }
    }
}
