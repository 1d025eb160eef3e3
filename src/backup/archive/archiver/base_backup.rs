//! Tracks an archiver's next *base backup* through its stages. That is a full backup, which the
//! archiver downloads from the source cluster and uploads to the bucket. A restore replays the
//! archive's log on top of it.
//!
//! ```text
//!   Idle ─> Downloading ─> Downloaded ─> Uploading ─> Uploaded ─> Checking ─> Idle
//! ```
//!
//! A *check* is a listing of the archive, as a restore would make it. It confirms that the log
//! continues the uploaded backup. After a failure, the backup returns to `Idle` or `Downloaded`,
//! and waits for a backoff.

use crate::backup::archive::clock::ClockReading;
use crate::backup::archive::layout::{ArchiveError, BaseBackup};

/// The backoff after the first failure of a base backup. It doubles with each further failure.
const MIN_BACKOFF_MS: u64 = 1000;
const MAX_BACKOFF_MS: u64 = 60_000;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum BaseBackupStage {
    #[default]
    Idle,
    Downloading,
    Downloaded(BaseBackup),
    Uploading(BaseBackup),
    /// The backup is in the bucket. The archiver relies on it only once a later listing of the
    /// archive has found it.
    Uploaded,
    /// The archiver is listing the bucket, to confirm that the uploaded backup is there and that
    /// the log continues from it.
    Checking,
}

/// The progress of the next full backup: the archiver downloads it from the cluster, uploads it to
/// the bucket, and then lists the bucket to confirm that it can be restored.
#[derive(Default)]
pub(super) struct PendingBaseBackup {
    pub(super) stage: BaseBackupStage,
    /// The monotonic time before which the backup must not move to its next stage.
    pub(super) due_ms: u64,
    backoff_ms: u64,
    /// The value of `SegmentBuilder::lineage` when the download began. That counter rises whenever
    /// the cluster may have been replaced between two watches. If the log continues with another
    /// value, it may not belong to this backup, so the backup is discarded.
    pub(super) lineage: u64,
    /// The last revision that was delivered by the watch that was open when the download began, or
    /// `u64::MAX` while that watch is still open. A backup with a later revision is discarded,
    /// because the next watch may follow another history.
    pub(super) watched_until: u64,
    /// True if the archive's volume is full and all its backups and log segments are older than the
    /// retention. They are then deleted in favor of this backup, so that archiving can resume.
    pub(super) replaces_expired: bool,
}

impl PendingBaseBackup {
    /// Returns to `stage` after a failure, and delays the next step by the backoff.
    pub(super) fn retry(&mut self, now: ClockReading, stage: BaseBackupStage) {
        self.backoff_ms = (self.backoff_ms * 2).clamp(MIN_BACKOFF_MS, MAX_BACKOFF_MS);
        self.stage = stage;
        self.due_ms = now.mono_ms + self.backoff_ms;
    }

    /// Notes that a backup is being downloaded from the member that serves the open watch.
    /// `lineage` is the current count of reconnects at which the cluster may have been replaced. It
    /// is saved so that the backup can be discarded if another one occurs before the upload.
    pub(super) fn begin_download(&mut self, lineage: u64, replaces_expired: bool) {
        self.stage = BaseBackupStage::Downloading;
        self.replaces_expired = replaces_expired;
        self.lineage = lineage;
        self.watched_until = u64::MAX;
    }

    /// Schedules another upload of the same backup, or a new download.
    pub(super) fn on_upload_failed(&mut self, now: ClockReading, error: &ArchiveError) {
        match self.stage {
            BaseBackupStage::Uploading(base) if !error.is_full() && !self.replaces_expired => {
                self.retry(now, BaseBackupStage::Downloaded(base));
            }
            // Start over with a new download, because a later backup may be small enough to fit.
            _ => self.retry(now, BaseBackupStage::Idle),
        }
    }

    /// Handles a listing of the archive. `current_base` is the newest base backup in it, if an
    /// unbroken log leads from that backup to the last segment. An uploaded backup is complete if
    /// there is one, and is otherwise downloaded again.
    pub(super) fn on_check(&mut self, now: ClockReading, current_base: Option<BaseBackup>) {
        match (self.stage, current_base) {
            (BaseBackupStage::Checking, Some(_)) => *self = PendingBaseBackup::default(),
            (BaseBackupStage::Checking, None) => self.retry(now, BaseBackupStage::Idle),
            _ => {}
        }
    }
}
