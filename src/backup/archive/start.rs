//! Chooses the timeline that an archiver writes. A *timeline* is the part of an archive with the
//! history of one cluster. The archiver continues the newest timeline whose history its own
//! cluster, the *source*, has not contradicted, or else begins a new one.
//!
//! An archiver is a state machine. When it ends, the code that drives it reads a new
//! [`ArchiverStart`] and creates a successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::catalog::{TimelineCatalog, latest_uptime_ms};
use super::clock::UptimeClock;
use super::job::TimelineCheck;
use super::layout::{ArchiveBucket, ArchiveError, ArchiveTimeline};
use super::restore_point::RestorePoint;

/// The retention of a new archive if `--retention` is not set.
const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// The reason why an archiver ends. Its driver then creates a new one from a fresh
/// [`ArchiverStart`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiverEndReason {
    /// The archiver's view of the log is outdated, so the end of the log must be read again.
    Reopen,
    /// The source cannot resume the watch after this revision. That leaves a gap in the log, unless
    /// another archiver has extended the log meanwhile.
    Compacted(u64),
    /// The timeline cannot be continued, for this reason.
    LeaveTimeline(String),
}

/// The state that each archiver of a process passes on to its successor.
#[derive(Clone, Debug, Default)]
pub struct ArchiverCarryOver {
    /// The timelines that were found not to be continuable with this source.
    pub(super) rejected_timelines: BTreeSet<u32>,
    /// The number of a timeline, and a revision in it at which the source cannot resume a watch.
    pub(super) compacted: Option<(u32, u64)>,
    /// The clock that advances only while an archiver runs.
    pub(super) uptime: UptimeClock,
}

/// The timeline that an archiver continues or begins.
pub struct ArchiverStart {
    /// The timeline.
    pub timeline: ArchiveTimeline,
    /// The error for a corrupt object at the end of the newest timeline, which therefore cannot be
    /// continued.
    pub corruption: Option<ArchiveError>,
    pub(super) carried: ArchiverCarryOver,
    /// The latest state of the timeline, as the listing found it.
    pub(super) checked: TimelineCheck,
    /// True if a newer timeline has the same cluster id. The id then does not identify the
    /// timeline, so the source must resend its last revision with the same events.
    pub(super) must_match_last_revision: bool,
    /// The greatest reading in the archive of the uptime clock, which advances only while an
    /// archiver runs.
    pub(super) uptime_ms: Option<u64>,
    /// The retention that a new timeline gets if `--retention` is not set: the longest in the
    /// archive.
    pub(super) inherited_retention_ms: Option<u64>,
}

impl ArchiverStart {
    /// Lists the latest part of each timeline, and chooses the one to write.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(
        bucket: &Arc<dyn ArchiveBucket>,
        carried: ArchiverCarryOver,
    ) -> Result<ArchiverStart, ArchiveError> {
        let is_continuable = |catalog: &TimelineCatalog| {
            catalog.tip.is_some()
                && catalog.corrupt_tail.is_none()
                && !carried.rejected_timelines.contains(&catalog.timeline.number)
        };
        let catalogs = TimelineCatalog::read_all(
            &ArchiveTimeline::all(bucket)?,
            Some(RestorePoint::LATEST),
            is_continuable,
        )?;

        let (timeline, checked, must_match_last_revision) = match catalogs
            .iter()
            .rposition(is_continuable)
        {
            Some(index) => {
                let own = &catalogs[index];
                let newer = &catalogs[index + 1..];
                let must_match_last_revision =
                    newer.iter().any(|other| other.cluster() == own.cluster());
                (own.timeline.clone(), TimelineCheck::from_catalog(own), must_match_last_revision)
            }
            None => {
                let last = catalogs
                    .last()
                    .map(|catalog| catalog.timeline.number)
                    .max(carried.rejected_timelines.last().copied());
                (
                    ArchiveTimeline::new(bucket, last.unwrap_or(0) + 1),
                    TimelineCheck::default(),
                    false,
                )
            }
        };

        let inherited_retention_ms = catalogs.iter().map(|catalog| catalog.tip?.retention_ms).max();
        Ok(ArchiverStart {
            timeline,
            corruption: catalogs.last().and_then(|catalog| catalog.corrupt_tail.clone()),
            carried,
            checked,
            must_match_last_revision,
            uptime_ms: latest_uptime_ms(&catalogs),
            inherited_retention_ms: inherited_retention_ms.unwrap_or(Some(DEFAULT_RETENTION_MS)),
        })
    }
}
