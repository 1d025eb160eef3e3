//! The outputs of an archiver: actions for its driver, and notices and a status for its operator.
//!
//! An archiver is a state machine that copies the changes of a cluster, the *source*, to a bucket.
//! Its *driver* does the I/O, and reports the results through the `on_*` methods of
//! `TimelineArchiver`. A restore starts from a *base backup*, which is a full backup in the
//! archive, and replays the stored changes.

use std::ops::RangeInclusive;

use crate::backup::archive::job::BucketJob;
use crate::backup::archive::layout::ArchiveError;
use crate::backup::archive::start::{ArchiverCarryOver, ArchiverEndReason};

/// An action that the archiver asks its driver to execute.
#[derive(Debug)]
pub enum ArchiverAction {
    /// Opens a watch of all keys from this revision, or with `None` from the source's next
    /// revision. The driver then calls `on_watch_opened`, and `on_watch_closed` or
    /// `on_watch_compacted` when the watch ends.
    Watch(Option<u64>),
    /// Cancels the watch. The driver must pass no further input from it.
    Unwatch,
    /// Downloads a backup from the member that serves the watch. The driver then calls
    /// `on_download`.
    Download,
    /// Runs a job in the bucket. The driver passes its result to
    /// `on_job_result`.
    Run(BucketJob),
    /// Logs a notice for the operator.
    Report(ArchiverNotice),
    /// Ends this archiver. The caller then lists the archive again and creates a new one. It passes
    /// [`ArchiverCarryOver`] on, so that the new archiver does not run into the same problem.
    End(ArchiverEndReason, ArchiverCarryOver),
}

/// An event that is logged for the operator.
#[derive(Debug)]
pub enum ArchiverNotice {
    /// These revisions could not be archived, because the source had already compacted them.
    Hole(RangeInclusive<u64>),
    /// `--retention` changes the retention that the archive stores for this cluster. The fields are
    /// the stored retention, if there is one, and the new retention, in milliseconds.
    Retention(Option<u64>, u64),
    /// An object is missing or corrupt, so the latest state cannot be restored until a new base
    /// backup is stored.
    Lost(ArchiveError),
    /// A new base backup has replaced the expired objects on a full volume.
    Replaced,
}

/// The state of an archiver, for its operator. The times are monotonic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchiverStatus {
    /// The last revision in the bucket.
    pub stored_revision: u64,
    /// True if all revisions that were received are stored in the bucket.
    pub is_flushed: bool,
    /// Every write that the source acknowledged before this time can be restored. `None` until this
    /// archiver has read the source's revision, and has seen that revision stored.
    pub complete_until_ms: Option<u64>,
    /// The time from which the archive's lag is measured, if known. It is negative if it precedes
    /// the start of the monotonic clock.
    pub lag_from_ms: Option<i64>,
}
