//! Tracks an archiver's next base backup through its stages.
//!
//! ```text
//!   Idle ─> Downloading ─> Downloaded ─> Uploading ─> Uploaded ─> Checking ─> Idle
//! ```
//!
//! After a failure, the backup returns to `Idle` or `Downloaded`, and waits for a backoff.

use crate::backup::archive::clock::ClockReading;
use crate::backup::archive::layout::{ArchiveError, BaseBackup};

/// The minimum and maximum backoff after a failed base backup. It doubles with each failure.
const BASE_PAUSES_MS: (u64, u64) = (1000, 60_000);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum BaseBackupStage {
    #[default]
    Idle,
    Downloading,
    Downloaded(BaseBackup),
    Uploading(BaseBackup),
    /// The backup is in the bucket, but is only relied on once the next check has found it in a
    /// listing.
    Uploaded,
    Checking,
}

/// The state of the next base backup, from its download to the check after its upload.
#[derive(Default)]
pub(super) struct PendingBaseBackup {
    pub(super) stage: BaseBackupStage,
    pub(super) due_ms: u64,
    pause_ms: u64,
    /// The lineage (see `SegmentBuilder::lineage`) of the watch that was open when the download
    /// began. The backup is discarded if the log continues with another lineage, which may be
    /// another history.
    pub(super) lineage: u64,
    /// The last revision that this watch delivered, or `u64::MAX` while it is open. A backup with a
    /// later revision is discarded, because the next watch may follow another history.
    pub(super) watched_until: u64,
    /// True if the backup is to replace the objects on a full volume, all of which have expired.
    pub(super) replaces_expired: bool,
}

impl PendingBaseBackup {
    /// Returns to `stage` after a failure, and delays the next step by the backoff.
    pub(super) fn retry(&mut self, now: ClockReading, stage: BaseBackupStage) {
        self.pause_ms = (self.pause_ms * 2).clamp(BASE_PAUSES_MS.0, BASE_PAUSES_MS.1);
        self.stage = stage;
        self.due_ms = now.mono_ms + self.pause_ms;
    }

    /// Notes the start of a download from the member that serves the watch of `lineage`.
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

    /// Completes an uploaded backup if the check has listed a current one, and otherwise starts
    /// over.
    pub(super) fn on_check(&mut self, now: ClockReading, current_base: Option<BaseBackup>) {
        match (self.stage, current_base) {
            (BaseBackupStage::Checking, Some(_)) => *self = PendingBaseBackup::default(),
            (BaseBackupStage::Checking, None) => self.retry(now, BaseBackupStage::Idle),
            _ => {}
        }
    }
}
