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
    /// The revision of the archived cluster.
    pub revision: u64,
    /// A time at which the cluster had reached `revision`, in milliseconds since 1970.
    pub time_ms: u64,
}

/// A restore point that was resolved to a revision of a timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedPoint {
    /// The number of the timeline (one cluster's archived history) that contains the revision.
    pub timeline: u32,
    /// The id of the source cluster, or 0 if the log is lost.
    pub cluster: u64,
    /// The revision whose state is restored.
    pub revision: u64,
    /// The time at which the archiver received the revision, or else the time of a base backup that
    /// has it.
    pub time_ms: u64,
    /// The reason why the state may not be the one that was asked for.
    pub warning: Option<RestoreWarning>,
    /// Set if the revision can only be reached by replaying the log across a reconnect of the
    /// archiver, at which the cluster may have been replaced.
    /// [`TimelineCatalog::backup`](super::TimelineCatalog::backup) then checks the replay against a
    /// later backup.
    pub replay_path: Option<ReplayPath>,
    /// The number of the part of the log from which `revision` is restored. The cluster may have
    /// been replaced between two such parts, so a revision alone does not identify a state.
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
        /// The revision that the archiver's first read after the requested time returned. At the
        /// requested time, the cluster may have had any revision from the restored one up to this
        /// one.
        revision: u64,
        /// The time at which the archiver sent its first read of the cluster's revision after the
        /// requested time.
        until_ms: u64,
        /// True if the reads of the revision before and after the requested time are at most 2 s
        /// apart. The uncertainty is then so small that the user is not warned.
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
    /// The revision is restored from a backup that was taken on another connection of the archiver
    /// than the one that was open at the requested time. If the cluster was replaced between the
    /// two connections, the restored state is not the one from that time.
    OtherEpoch,
}

impl RestoreWarning {
    pub(super) fn is_brief(self) -> bool {
        matches!(self, RestoreWarning::BetweenProbes { is_brief: true, .. })
    }
}

/// A part of the log that leads from a full backup to a wanted revision without missing revisions,
/// but across reconnects of the archiver. The cluster may have been replaced at a reconnect, so a
/// restore checks the replay against a later backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayPath {
    /// The last revision of this part of the log.
    pub last: TimedRevision,
    /// The epoch numbers that the replayed segments may have. The number rises at each reconnect of
    /// the archiver, and a segment with any other number belongs to another branch of the log.
    pub(super) epochs: RangeInclusive<u64>,
    /// The full backups from before the archiver's reconnects, on top of which the log can be
    /// replayed. The one nearest to the wanted revision comes first.
    pub(super) earlier_bases: Vec<BaseBackup>,
    /// The full backups from after the wanted revision, the nearest first. If replaying the log up
    /// to one of them gives the same keys as it contains, the cluster is taken not to have been
    /// replaced.
    pub(super) later_bases: Vec<BaseBackup>,
}

/// The reason why a restore point cannot be restored.
#[derive(Debug)]
pub enum UnrestorableReason {
    /// The archive has no full backup of the cluster, so there is nothing to replay the log on.
    NoBase,
    /// The point precedes the oldest base backup.
    Before,
    /// Earlier and later revisions can be restored, but the requested point lies in a gap between
    /// them, for example because the cluster compacted revisions before they were archived.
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
    /// Another cluster was archived at the same time, in the timeline with this number. Either
    /// could be the wanted one, so the user must choose with `--timeline`.
    Overlap(u32),
    /// The selected history began below the last revision of an earlier one in the archive, so its
    /// cluster may have restarted without its data. The user must choose with `--timeline`.
    RolledBack,
}

/// The error for a restore point that cannot be restored.
#[derive(Debug)]
pub struct UnrestorablePoint {
    /// The number of the timeline (one cluster's archived history) that was searched, or 0 if the
    /// archive is empty.
    pub timeline: u32,
    /// The reason why the requested revision or time cannot be restored.
    pub reason: UnrestorableReason,
    /// The nearest earlier and later revisions that can be restored.
    pub nearest: [Option<u64>; 2],
}
