//! The jobs that an archiver runs in its bucket. Each job blocks its thread, and jobs of different
//! kinds run concurrently.
//!
//! A job works on one *timeline*, the archived history of one cluster. A timeline consists of *base
//! backups*, which are full backups downloaded from the cluster, and of a log of *segments*, each
//! with consecutive revisions.

use std::io::{Read, Seek};

use super::catalog::TimelineCatalog;
use super::layout::{AppendOutcome, ArchiveError, ArchiveTimeline, BaseBackup, LogObject};
use super::merge::{LogMergeOutcome, merge};
use super::prune::{PruneOptions, PruneOutcome, prune, replace_expired};
use super::restore_point::RestorePoint;
use super::segment::{ArchivePosition, ArchiveSegment, ArchiveSegmentHeader};

/// A blocking operation on the archive's bucket. The archiver does no I/O itself, so its caller
/// runs each job on a separate thread and passes the result back.
#[derive(Debug)]
pub enum BucketJob {
    /// Appends a segment to the log. The position is the start of the preceding segment, if there
    /// is one.
    Store(Box<ArchiveSegment>, Option<ArchivePosition>),
    /// Uploads the backup that was downloaded from the cluster, as a base backup.
    Upload(BaseBackup),
    /// Uploads the downloaded backup to a full volume, and deletes this cluster's older backups and
    /// log, all of which are older than the retention. That frees space, so that archiving can
    /// resume.
    Replace {
        /// The downloaded backup.
        base: BaseBackup,
        /// The header of the log's last segment when the archiver decided to replace the log. If
        /// the log has changed since, another archiver is writing it, and the job deletes nothing.
        expired_tip: Box<ArchiveSegmentHeader>,
        /// The newest backup in the archive when the archiver decided to replace it. If another
        /// archiver has stored one since, the job deletes nothing.
        expired_base: Option<BaseBackup>,
    },
    /// Lists the newest backup and the log after it, to notice a lost object before a restore needs
    /// it.
    Check,
    /// Deletes the backups and log objects that no restore within the retention period needs.
    Prune(PruneOptions),
    /// Merges the log's objects in groups of the given size, starting at the given position.
    Merge(usize, ArchivePosition),
}

/// The result of a [`BucketJob`].
#[derive(Debug)]
pub enum BucketJobResult {
    /// The result of [`BucketJob::Store`].
    Stored(Result<AppendOutcome, ArchiveError>),
    /// The result of [`BucketJob::Upload`] or [`BucketJob::Replace`]: the stored base backup, with
    /// its size.
    Uploaded(Result<BaseBackup, ArchiveError>),
    /// The result of [`BucketJob::Check`].
    TimelineCheck(Result<Box<TimelineCheck>, ArchiveError>),
    /// The result of [`BucketJob::Prune`], for each timeline.
    Pruned(Result<Vec<PruneOutcome>, ArchiveError>),
    /// The result of [`BucketJob::Merge`].
    Merged(Result<LogMergeOutcome, ArchiveError>),
}

/// A summary of the newest backup and the log after it, as a listing of the bucket found them. It
/// tells the archiver whether the latest state can be restored, and when a new backup is due.
#[derive(Clone, Debug, Default)]
pub struct TimelineCheck {
    /// The header of the log's last readable segment, after which an archiver continues. `None` if
    /// there is none.
    pub(super) tip: Option<ArchiveSegmentHeader>,
    pub(super) newest_base: Option<BaseBackup>,
    /// The newest base backup, if an unbroken log leads from it to the last segment.
    pub(super) current_base: Option<BaseBackup>,
    /// The error for the earliest missing or corrupt part of the log.
    pub(super) loss: Option<ArchiveError>,
    /// The size of the log after the newest base backup.
    pub(super) log_bytes: u64,
    /// The wall-clock time before which every acknowledged write can be restored. If nothing can be
    /// restored, it is the time at which archiving of this cluster began, so that the reported lag
    /// covers the whole period.
    pub(super) complete_until_ms: Option<u64>,
}

impl TimelineCheck {
    pub(super) fn from_catalog(catalog: &TimelineCatalog) -> TimelineCheck {
        let complete_until_ms = catalog.spans.last().map(|span| span.complete_until_ms);
        let newest_base = catalog.bases.last().copied();
        let is_later = |object: &&LogObject| {
            newest_base.is_none_or(|base| object.extent.start.revision > base.revision)
        };
        TimelineCheck {
            tip: catalog.tip,
            newest_base,
            current_base: catalog.current_base(),
            loss: catalog.losses.values().next().cloned(),
            log_bytes: catalog.objects.iter().filter(is_later).map(|object| object.bytes).sum(),
            complete_until_ms: complete_until_ms.or(catalog.tip.map(|_| catalog.begin_ms)),
        }
    }
}

impl BucketJob {
    /// Runs the job, and blocks until it ends. `backup` is the most recently downloaded backup.
    ///
    /// # Panics
    /// When the job stores a backup, and there is none.
    pub fn run(
        self,
        timeline: &ArchiveTimeline,
        backup: Option<impl Read + Seek>,
    ) -> BucketJobResult {
        let upload =
            |base: BaseBackup, expired: Option<(ArchiveSegmentHeader, Option<BaseBackup>)>| {
                let mut backup = backup.expect("an upload follows a download");
                backup.rewind()?;
                let bytes = match expired {
                    Some(expired) => replace_expired(timeline, expired, &base, backup)?,
                    None => timeline.write_base(&base, backup)?,
                };
                Ok(BaseBackup { bytes, ..base })
            };

        match self {
            BucketJob::Store(segment, previous) => {
                BucketJobResult::Stored(timeline.store(&segment, previous))
            }
            BucketJob::Upload(base) => BucketJobResult::Uploaded(upload(base, None)),
            BucketJob::Replace { base, expired_tip, expired_base } => {
                BucketJobResult::Uploaded(upload(base, Some((*expired_tip, expired_base))))
            }
            BucketJob::Check => {
                let catalog = TimelineCatalog::read(timeline, Some(RestorePoint::LATEST));
                BucketJobResult::TimelineCheck(
                    catalog.map(|listed| TimelineCheck::from_catalog(&listed).into()),
                )
            }
            BucketJob::Prune(policy) => BucketJobResult::Pruned(prune(&timeline.bucket, policy)),
            BucketJob::Merge(fan_in, from) => {
                BucketJobResult::Merged(merge(timeline, fan_in, from))
            }
        }
    }
}
