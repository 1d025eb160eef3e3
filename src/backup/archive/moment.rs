//! Defines the moments of a timeline, and the results of a search for one.

use std::ops::RangeInclusive;

use super::layout::{Base, Error};

/// A position in the history of a cluster, as a user names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The state after this revision.
    Revision(u64),
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
}

impl Moment {
    /// A moment after all others.
    pub const END: Moment = Moment::Revision(u64::MAX);
}

/// A revision, and a time at which the source had reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The revision.
    pub revision: u64,
    /// The time.
    pub time_ms: u64,
}

/// A moment that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    /// The number of its timeline.
    pub timeline: u32,
    /// The id of the source, or 0 if the log is lost.
    pub cluster: u64,
    /// The revision.
    pub revision: u64,
    /// The arrival of that revision, or the time of a base that has it.
    pub time_ms: u64,
    /// The reason why the state may not be the one that was asked for.
    pub doubt: Option<Doubt>,
    /// The way to the revision, if no base covers it. [`Catalog::backup`](super::Catalog::backup) checks it.
    pub crossing: Option<Crossing>,
    pub(super) era: u64,
    /// Later bases may have later users.
    pub(super) asked_ms: u64,
}

/// The reason why a restored state may not be the one that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The probes around the time differ.
    Unwatched {
        /// The revision of the next probe. The source may have had any revision up to it.
        revision: u64,
        /// The time of that probe.
        until_ms: u64,
        /// True if the probes are close together.
        is_brief: bool,
    },
    /// No probe follows the time. The log ends with this revision.
    Unprobed(u64),
    /// The log goes on to this revision, but no base leads there.
    Stranded(u64),
    /// The log goes on to this revision, after a seam that no base follows.
    Seam(u64),
    /// The revision is restored from the other side of a seam.
    OtherEra,
}

impl Doubt {
    pub(super) fn is_brief(self) -> bool {
        matches!(self, Doubt::Unwatched { is_brief: true, .. })
    }
}

/// A log without a gap that leads from a base to a revision, across seams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crossing {
    /// The end of that log.
    pub last: Mark,
    /// The eras of that log, up to that of the revision.
    pub(super) eras: RangeInclusive<u64>,
    /// The bases before the seams and those after the revision, each the nearest first.
    pub(super) earlier: Vec<Base>,
    pub(super) later: Vec<Base>,
}

/// The reason why a moment cannot be restored.
#[derive(Debug)]
pub enum Reason {
    /// There is no base.
    NoBase,
    /// It precedes the oldest base.
    Before,
    /// It lies between two spans.
    Hole,
    /// The log has it, but no base leads there.
    Stranded,
    /// It follows a seam, and no base confirms that the source stayed the same.
    Seam,
    /// It follows a seam at which the source was replaced.
    Replaced,
    /// It follows the end of the log.
    After,
    /// An object that it needs cannot be read.
    Unreadable(Error),
    /// A clock was set back, so both nearest revisions have this time.
    Ambiguous,
    /// This other timeline was written at the same time.
    Overlap(u32),
    /// The timeline began below the end of an earlier one, so its cluster may have come back empty.
    GoneBack,
}

/// A moment that cannot be restored.
#[derive(Debug)]
pub struct Refusal {
    /// The number of the timeline that was searched.
    pub timeline: u32,
    /// The reason.
    pub reason: Reason,
    /// The nearest earlier and later revisions that can be restored.
    pub nearest: [Option<u64>; 2],
}
