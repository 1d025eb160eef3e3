//! Defines restore points, and the results and errors of resolving one in a *timeline*, the
//! archived history of one cluster (the *source*).
//!
//! A restore replays the timeline's log on top of a *base backup*, which is a full backup. A *span*
//! is a range of revisions that can be restored that way. Times are resolved by *probes*, the
//! archiver's timed reads of the source's revision. At a *reconnect point*, the archiver could not
//! prove that the source still had the same history, so a new *epoch* of the log begins.

use std::ops::RangeInclusive;

use super::layout::{ArchiveError, BaseBackup};

/// A position in the history of a cluster, as a user names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The state after this revision.
    Revision(u64),
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
}

impl RestorePoint {
    /// A restore point after all others, which stands for the latest state.
    pub const LATEST: RestorePoint = RestorePoint::Revision(u64::MAX);
}

/// A revision, and a time at which the source had reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedRevision {
    /// The revision.
    pub revision: u64,
    /// The time.
    pub time_ms: u64,
}

/// A restore point that was resolved to a revision of a timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedPoint {
    /// The number of its timeline.
    pub timeline: u32,
    /// The id of the source cluster, or 0 if the log is lost.
    pub cluster: u64,
    /// The revision.
    pub revision: u64,
    /// The time at which the archiver received the revision, or else the time of a base backup that
    /// has it.
    pub time_ms: u64,
    /// The reason why the state may not be the one that was asked for.
    pub warning: Option<RestoreWarning>,
    /// The way to replay the log to the revision across reconnect points, if no restorable span
    /// contains it. [`TimelineCatalog::backup`](super::TimelineCatalog::backup) verifies it.
    pub replay_path: Option<ReplayPath>,
    pub(super) epoch: u64,
    /// The requested time, or `u64::MAX` if no time was requested. Base backups from after it are
    /// avoided, because they may have users and roles that did not exist at that time.
    pub(super) requested_ms: u64,
}

/// The reason why a restored state may not be the one that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreWarning {
    /// The probes (reads of the cluster's revision) before and after the requested time saw
    /// different revisions, so the exact revision is unknown.
    BetweenProbes {
        /// The revision of the next probe. The source may have had any revision up to it.
        revision: u64,
        /// The time at which the next probe was sent.
        until_ms: u64,
        /// True if the two probes are so close together that the user is not warned.
        is_brief: bool,
    },
    /// The archiver stored no read of the cluster's revision after the requested time, so writes
    /// before that time may be missing. The log ends with this revision.
    NoLaterProbe(u64),
    /// The log continues to this revision, but that part cannot be reached from any base backup.
    UnreachableLog(u64),
    /// The log continues to this revision, but only after a reconnect of the archiver, and no later
    /// base backup confirms that it reached the same cluster.
    UnconfirmedReconnect(u64),
    /// The archiver reconnected between the requested time and the base backup from which the
    /// revision is restored. If the cluster was replaced at that reconnect, the state differs.
    OtherEpoch,
}

impl RestoreWarning {
    pub(super) fn is_brief(self) -> bool {
        matches!(self, RestoreWarning::BetweenProbes { is_brief: true, .. })
    }
}

/// A part of the log without gaps that leads from a base backup to a revision, across reconnect
/// points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayPath {
    /// The last revision of this part of the log.
    pub last: TimedRevision,
    /// The epochs from the start of the path up to that of the wanted revision.
    pub(super) epochs: RangeInclusive<u64>,
    /// The base backups before the reconnect points, from which the replay can start. The nearest
    /// comes first.
    pub(super) earlier_bases: Vec<BaseBackup>,
    /// The base backups after the wanted revision, with which the replay can be compared. The
    /// nearest comes first.
    pub(super) later_bases: Vec<BaseBackup>,
}

/// The reason why a restore point cannot be restored.
#[derive(Debug)]
pub enum UnrestorableReason {
    /// The timeline has no base backup.
    NoBase,
    /// The point precedes the oldest base backup.
    Before,
    /// The point lies in the gap between two restorable spans.
    Hole,
    /// The log has the revision, but it cannot be reached from any base backup.
    Unreachable,
    /// The point follows a reconnect of the archiver, and no base backup confirms that the source
    /// stayed the same.
    UnconfirmedReconnect,
    /// The point follows a reconnect of the archiver at which the source was replaced.
    SourceReplaced,
    /// The point is after the end of the log.
    After,
    /// An object that the restore needs cannot be read.
    Unreadable(ArchiveError),
    /// A clock was set back, so the requested time matches both revisions in
    /// [`UnrestorablePoint::nearest`].
    Ambiguous,
    /// The timeline with this number was written at the same time, so the user must choose one.
    Overlap(u32),
    /// The timeline began below the last revision of an earlier one, so its cluster may have
    /// restarted without its data.
    RolledBack,
}

/// The error for a restore point that cannot be restored.
#[derive(Debug)]
pub struct UnrestorablePoint {
    /// The number of the timeline that was searched.
    pub timeline: u32,
    /// The reason.
    pub reason: UnrestorableReason,
    /// The nearest earlier and later revisions that can be restored.
    pub nearest: [Option<u64>; 2],
}
