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
    /// The archiver must start over from the end of the log in the bucket, for example because
    /// stored segments were lost or its disk queue is unreadable.
    Reopen,
    /// The watch cannot be resumed after this revision, typically because the cluster has compacted
    /// it. The next archiver records the missed revisions as a gap in the log, unless another
    /// archiver has stored them meanwhile.
    Compacted(u64),
    /// This log cannot be continued for the given reason, for example because the cluster was
    /// replaced. The next archiver writes to another timeline (a separate history within the
    /// archive).
    LeaveTimeline(String),
}

/// The state that survives when `mokv archive run` replaces its archiver state machine with a new
/// one, so that the new one does not run into the problem that ended the old one.
#[derive(Clone, Debug, Default)]
pub struct ArchiverCarryOver {
    /// The numbers of the archived histories (timelines) that an earlier archiver could not
    /// continue, for example because the cluster contradicted them. They are skipped when the next
    /// archiver chooses where to write.
    pub(super) rejected_timelines: BTreeSet<u32>,
    /// The number of an archived history (timeline), and the revision after which its watch could
    /// not be resumed. If that log still ends there, the next archiver records a gap and watches
    /// from the cluster's current revision.
    pub(super) compacted: Option<(u32, u64)>,
    /// The clock that advances only while an archiver runs.
    pub(super) uptime: UptimeClock,
}

/// The information that a new archiver needs from the archive: which cluster's history it
/// continues, or that it begins a new one, and where that log ends.
pub struct ArchiverStart {
    /// The timeline (one cluster's history in the archive) to which the archiver writes.
    pub timeline: ArchiveTimeline,
    /// The error for a corrupt object at the end of the archive's newest log, to show to the
    /// operator. Objects are never overwritten, so the archiver cannot continue that log, and
    /// writes to another.
    pub corruption: Option<ArchiveError>,
    pub(super) carried: ArchiverCarryOver,
    /// The end of the log to continue and its newest backup, as listed in the bucket. It is empty
    /// if a new log begins.
    pub(super) checked: TimelineCheck,
    /// True if a newer history in the archive has the same cluster id as the chosen one, as after a
    /// rebuild of etcd. The id then does not show which of them the cluster continues, so the
    /// cluster must prove it by resending the last archived revision with the same events.
    pub(super) must_match_last_revision: bool,
    /// The greatest total running time of archivers that is stored in the archive. The new archiver
    /// continues this clock, on which objects must also age before they expire, so that a wrong
    /// date deletes nothing.
    pub(super) uptime_ms: Option<u64>,
    /// The retention that a new timeline gets if `--retention` is not set: the longest in the
    /// archive.
    pub(super) inherited_retention_ms: Option<u64>,
}

impl ArchiverStart {
    /// Lists the end of each cluster's history in the archive, and chooses the newest one that can
    /// be continued. If there is none, the archiver begins a new one.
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
