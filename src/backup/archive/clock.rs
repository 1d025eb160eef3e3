//! The three clocks of an archive.
//!
//! - The **wall clock** labels moments. It is the bucket's, or for a directory the archiver's.
//! - The **monotonic clock** of a process measures pauses and the lag.
//! - The **steady clock** is stored with each segment and base. An archiver continues it from the greatest
//!   stored value by its monotonic clock, so it stands still while none runs, and no wrong date moves it.
//!   An object expires only when both the steady clock and the wall clock have passed its retention.

/// The resolution of HTTP's `Date` header.
const DATE_MS: i64 = 1000;
/// The most time by which an expiry waits because the wall clock is ahead of the steady one.
const MAX_MARGIN_MS: u64 = 3600 * 1000;

/// Returns true if the wall time and the steady time of an object are both before those of `horizon`.
///
/// An archiver that starts beside another lacks the time since the last segment, so its steady times look too
/// old to that other. The wall clock covers this error, and a margin does where the wall clock may be wrong.
pub(super) fn is_before(object: [u64; 2], horizon: [u64; 2]) -> bool {
    let [wall_ms, steady_ms] = [0, 1].map(|at| horizon[at].checked_sub(object[at]));
    wall_ms.is_some_and(|wall_ms| steady_ms >= Some(MAX_MARGIN_MS.min(wall_ms / 2)))
}

/// One reading of the clocks of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The monotonic clock.
    pub mono_ms: u64,
}

/// The steady clock, as its distance from the monotonic one. `None` until it is set.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Steady(Option<i64>);

impl Steady {
    /// Advances the clock to a stored value, if that is later.
    pub(super) fn reach(&mut self, now: Now, steady_ms: u64) {
        self.0 = self.0.max(Some(steady_ms.cast_signed() - now.mono_ms.cast_signed()));
    }

    /// Returns the reading, or 0 in a new archive.
    pub(super) fn at(self, now: Now) -> u64 {
        self.0.map_or(0, |offset| now.mono_ms.saturating_add_signed(offset))
    }
}

/// Estimates the clock of a server from the dates in its responses.
#[derive(Debug, Default)]
pub struct RemoteClock {
    /// The bounds of the server's clock less the monotonic one.
    offsets: Option<(i64, i64)>,
}

impl RemoteClock {
    /// Takes the date of a response, and the monotonic times of the request's start and end.
    pub fn observe(&mut self, date_ms: i64, sent_ms: u64, answered_ms: u64) {
        let low = date_ms - answered_ms.cast_signed();
        let high = low.max(date_ms + DATE_MS - sent_ms.cast_signed());
        let known = self.offsets.filter(|it| it.0 <= high + DATE_MS && low <= it.1 + DATE_MS);
        let (least, most) = known.unwrap_or((low, high));
        self.offsets = Some((least.clamp(low, high), most.clamp(low, high)));
    }

    /// Returns the server's time. The local clock is finer, so it counts while it agrees.
    #[must_use]
    pub fn wall_ms(&self, local: Now) -> u64 {
        let offset = local.wall_ms.cast_signed() - local.mono_ms.cast_signed();
        match self.offsets {
            Some((least, most))
                if !(least - DATE_MS / 2..=most + DATE_MS / 2).contains(&offset) =>
            {
                local.mono_ms.saturating_add_signed(least.midpoint(most))
            }
            _ => local.wall_ms,
        }
    }
}
