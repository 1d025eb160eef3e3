//! Chooses the revision at which a cluster continues after a restore from a backup, or after a
//! forced recovery (a new cluster from one member's data). The jump to that revision is a *bump*.
//!
//! Clients may have seen revisions that the new cluster has lost, and there is no way to know how
//! many. If the cluster reused one of them, an outdated compare could succeed, a lock's fencing
//! revision could go backwards, and a watch could miss events. Adding a fixed amount is not enough,
//! because two restores of the same backup would continue at the same revision. The new revision is
//! therefore derived from the wall clock, at a rate above any cluster's average write rate.
//!
//! Neither the new revision nor the one before it has events, and the compacted revision is set to
//! the one before it. A client may list the keys at the new revision, and then watch from there. If
//! that were the compacted revision, the store would cancel the watch: it cannot tell whether a
//! compacted revision had no events, or had delete events that it has discarded.
//!
//! The clock-derived revision stays below [`MAX_BUMPED_REVISION`] (47 bits) until 2070. Until 2057
//! it has at most 14 digits, which is all that Lua prints exactly.

use super::{MAX_BUMPED_REVISION, Revision};

/// The start of 2026, in Unix milliseconds. After a restore, the store's new revision is derived
/// from the time that has passed since then.
const EPOCH_MS: u64 = 1_767_225_600_000;
/// After a restore, the store continues at a revision derived from the wall clock, at this many
/// revisions per millisecond. That exceeds any cluster's average write rate, so the result is above
/// every revision that clients have seen.
const REVISIONS_PER_MS: u64 = 100;
/// A restore normally raises the revision to a value derived from the wall clock. If the store's
/// revision is already above that value, it is raised by at least this much instead, which covers a
/// day of lost writes at 11,000 per second.
const FALLBACK_INCREASE: u64 = 1_000_000_000;

/// A request to raise the store's revision above any that clients may have seen. This also discards
/// the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionBump {
    /// The minimum increase of the revision, from `--bump-revision`. 0 keeps the revision and the
    /// history.
    pub min_increase: u64,
    /// The wall clock, in Unix milliseconds.
    pub unix_ms: u64,
}

/// The reason why the revision cannot be raised: too few revisions would remain for later writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BumpError {
    /// The wall clock is decades ahead.
    #[error("this machine's clock is so far ahead that few revisions would remain; set the clock")]
    ClockTooFarAhead,
    /// The revision is near its limit already.
    #[error("revision {0} is too high to be raised; keep it with --bump-revision=0")]
    RevisionTooHigh(Revision),
    /// The requested minimum increase (first field) exceeds the largest possible one (second
    /// field).
    #[error("--bump-revision {0} is too large; give at most {1}")]
    IncreaseTooLarge(u64, u64),
}

impl RevisionBump {
    /// Leaves the store's revision unchanged and keeps its history, like `--bump-revision=0`.
    pub const NONE: RevisionBump = RevisionBump { min_increase: 0, unix_ms: 0 };
    /// The default of `--bump-revision`, the minimum amount by which a restore raises the store's
    /// revision. Any raise satisfies it, so the new revision is simply the one derived from the
    /// wall clock.
    pub const DEFAULT_MIN_INCREASE: u64 = 1;

    /// Returns a request to raise the store's revision to the value derived from the wall clock
    /// `unix_ms`. Returns [`RevisionBump::NONE`], which changes nothing, if the current `revision`
    /// is not at least two below that value.
    #[must_use]
    pub fn to_clock(revision: Revision, unix_ms: u64) -> RevisionBump {
        let bump = RevisionBump { min_increase: RevisionBump::DEFAULT_MIN_INCREASE, unix_ms };
        if bump.is_clock_ahead_of(revision) { bump } else { RevisionBump::NONE }
    }

    /// Returns the compacted revision of a store whose revision was raised to `revision` by a
    /// restore or a forced recovery. It is one less, so that a client can list keys at `revision`
    /// and then watch from there without being cancelled.
    #[must_use]
    pub fn compacted_at(revision: Revision) -> Revision {
        revision.prev()
    }

    /// Returns whether the revision derived from the wall clock is high enough to be the new
    /// revision of a store that is at `revision`. It must be at least two above, because the
    /// revision just before it becomes the compacted revision, and must have no events either.
    fn is_clock_ahead_of(self, revision: Revision) -> bool {
        RevisionBump::compacted_at(Revision(clock_revision(self.unix_ms))) > revision
    }

    /// Returns the revision at which a store that is at `revision` continues after a restore or a
    /// forced recovery. It is derived from the wall clock, so that revisions that clients saw
    /// before the data loss are not reused. With a `min_increase` of 0, the revision stays
    /// unchanged.
    ///
    /// # Errors
    /// When the new revision would exceed [`MAX_BUMPED_REVISION`].
    pub fn apply(self, revision: Revision) -> Result<Revision, BumpError> {
        let RevisionBump { min_increase, unix_ms } = self;
        if min_increase == 0 {
            return Ok(revision);
        }

        let clock_revision = clock_revision(unix_ms);
        if clock_revision > MAX_BUMPED_REVISION {
            return Err(BumpError::ClockTooFarAhead);
        }

        // Normally the new revision is derived from the wall clock. If that would not exceed the
        // store's revision, add a large constant to the revision instead, plus a clock-dependent
        // offset so that two restores of the same backup still get different revisions.
        let start = if self.is_clock_ahead_of(revision) {
            clock_revision
        } else {
            revision.0 + FALLBACK_INCREASE + unix_ms * REVISIONS_PER_MS % FALLBACK_INCREASE
        };
        let Some(max_increase) = MAX_BUMPED_REVISION.checked_sub(start) else {
            return Err(BumpError::RevisionTooHigh(revision));
        };

        // `start`, the clock-dependent new revision, may be less than `--bump-revision` above the
        // old one. Then add the requested increase to `start`, not to the old revision, which would
        // make every restore of the same backup continue at the same revision.
        if min_increase <= start - revision.0 {
            Ok(Revision(start))
        } else if min_increase <= max_increase {
            Ok(Revision(start + min_increase))
        } else {
            Err(BumpError::IncreaseTooLarge(min_increase, max_increase))
        }
    }
}

/// Returns the revision at which a store continues if it is restored at the wall-clock time
/// `unix_ms`. It grows faster than clusters write on average, so it exceeds the revisions that
/// clients saw before the restore.
fn clock_revision(unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(EPOCH_MS).saturating_mul(REVISIONS_PER_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;
    const NOW_MS: u64 = EPOCH_MS + YEAR_MS;
    const CLOCK_REVISION: u64 = 3_153_600_000_000;

    fn bumped(revision: u64, min_increase: u64, unix_ms: u64) -> Result<u64, BumpError> {
        RevisionBump { min_increase, unix_ms }.apply(Revision(revision)).map(|revision| revision.0)
    }

    #[test]
    fn the_clock_gives_the_revision() {
        assert_eq!(bumped(800, RevisionBump::DEFAULT_MIN_INCREASE, NOW_MS), Ok(CLOCK_REVISION));
        assert_eq!(bumped(800, 1_000_000_000, NOW_MS + 1), Ok(CLOCK_REVISION + 100));
        assert_eq!(
            bumped(CLOCK_REVISION - 2, RevisionBump::DEFAULT_MIN_INCREASE, NOW_MS),
            Ok(CLOCK_REVISION)
        );
        assert_eq!(bumped(800, 0, u64::MAX), Ok(800));
    }

    #[test]
    fn the_compacted_revision_is_never_that_of_a_write() {
        for revision in CLOCK_REVISION - 3..CLOCK_REVISION + 3 {
            let raised =
                Revision(bumped(revision, RevisionBump::DEFAULT_MIN_INCREASE, NOW_MS).unwrap());
            assert!(RevisionBump::compacted_at(raised).0 > revision, "{revision}");
        }
    }

    #[test]
    fn a_raise_to_the_clock_keeps_a_higher_revision() {
        for (revision, unix_ms, expected) in [
            (1_000_000_800, NOW_MS, CLOCK_REVISION),
            (CLOCK_REVISION + 5, NOW_MS, CLOCK_REVISION + 5),
            (1_000_000_800, 0, 1_000_000_800),
        ] {
            let raised =
                RevisionBump::to_clock(Revision(revision), unix_ms).apply(Revision(revision));
            assert_eq!(raised, Ok(Revision(expected)));
        }
    }

    #[test]
    fn a_later_attempt_continues_above_the_writes_of_an_earlier_one() {
        let revisions =
            [0, 800, CLOCK_REVISION - 5_000, CLOCK_REVISION + 500_000, 10 * CLOCK_REVISION];
        for revision in revisions {
            for min_increase in
                [RevisionBump::DEFAULT_MIN_INCREASE, 1_000_000_000, 10 * CLOCK_REVISION]
            {
                for unix_ms in [0, NOW_MS] {
                    let first = bumped(revision, min_increase, unix_ms).unwrap();
                    let second = bumped(revision, min_increase, unix_ms + 1_000).unwrap();
                    assert!(
                        first >= revision + min_increase,
                        "{revision} {min_increase} {unix_ms}"
                    );
                    assert_eq!(second, first + 100_000, "{revision} {min_increase} {unix_ms}");
                }
            }
        }
    }

    #[test]
    fn a_clock_that_is_behind_adds_at_least_a_billion() {
        assert_eq!(bumped(800, RevisionBump::DEFAULT_MIN_INCREASE, 0), Ok(1_000_000_800));
        let rise = bumped(CLOCK_REVISION, RevisionBump::DEFAULT_MIN_INCREASE, NOW_MS).unwrap()
            - CLOCK_REVISION;
        assert!((FALLBACK_INCREASE..2 * FALLBACK_INCREASE).contains(&rise), "{rise}");
    }

    #[test]
    fn a_bump_that_leaves_few_revisions_is_rejected_with_its_cause() {
        let max = MAX_BUMPED_REVISION;
        assert!(bumped(800, 1, EPOCH_MS + 44 * YEAR_MS).is_ok());
        assert_eq!(bumped(800, 1, EPOCH_MS + 45 * YEAR_MS), Err(BumpError::ClockTooFarAhead));
        assert_eq!(bumped(800, 1, u64::MAX), Err(BumpError::ClockTooFarAhead));
        assert_eq!(bumped(max, 1, NOW_MS), Err(BumpError::RevisionTooHigh(Revision(max))));
        assert_eq!(bumped(800, max - CLOCK_REVISION, NOW_MS), Ok(max));
        assert_eq!(
            bumped(800, u64::MAX, NOW_MS),
            Err(BumpError::IncreaseTooLarge(u64::MAX, max - CLOCK_REVISION))
        );
    }
}
