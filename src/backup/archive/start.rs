//! Chooses the timeline that an archiver writes. It continues the newest timeline whose history the source cluster has not contradicted, or else begins a new one.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::catalog::{Catalog, steady_ms};
use super::clock::Steady;
use super::job::Checked;
use super::layout::{Bucket, Error, Timeline};
use super::moment::Moment;

/// The retention of a new archive if `--retention` is not set.
const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// The reason why an archiver ends. Its driver then creates a new one from a fresh [`Start`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The archiver's view of the log is outdated, so the end of the log must be read again.
    Reopen,
    /// The source cannot resume the watch after this revision. That leaves a hole, unless another archiver has extended the log meanwhile.
    Compacted(u64),
    /// The timeline cannot be continued, for this reason.
    Leave(String),
}

/// The state that each archiver of a process passes on to its successor.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The timelines that were found not to be continuable with this source.
    pub(super) left: BTreeSet<u32>,
    /// A timeline, and a revision at which the source cannot resume.
    pub(super) compacted: Option<(u32, u64)>,
    pub(super) steady: Steady,
}

/// The timeline that an archiver continues or begins.
pub struct Start {
    /// The timeline.
    pub timeline: Timeline,
    /// The error for a corrupt object at the end of the newest timeline, which therefore cannot be continued.
    pub damage: Option<Error>,
    pub(super) known: Known,
    pub(super) checked: Checked,
    /// True if a newer timeline has the same cluster id. The id then does not identify the timeline, so the source must resend its last revision with the same events.
    pub(super) needs_match: bool,
    pub(super) steady_ms: Option<u64>,
    /// The retention that a new timeline gets if `--retention` is not set: the longest in the archive.
    pub(super) inherited_ms: Option<u64>,
}

impl Start {
    /// Lists the latest part of each timeline, and chooses the one to write.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(bucket: &Arc<dyn Bucket>, known: Known) -> Result<Start, Error> {
        let is_open = |it: &Catalog| {
            it.tip.is_some() && it.blocked.is_none() && !known.left.contains(&it.timeline.number)
        };
        let catalogs = Catalog::read_all(&Timeline::all(bucket)?, Some(Moment::END), is_open)?;

        let (timeline, checked, needs_match) = match catalogs.iter().rposition(is_open) {
            Some(at) => {
                let own = &catalogs[at];
                let newer = &catalogs[at + 1..];
                let needs_match = newer.iter().any(|it| it.cluster() == own.cluster());
                (own.timeline.clone(), Checked::of(own), needs_match)
            }
            None => {
                let last =
                    catalogs.last().map(|it| it.timeline.number).max(known.left.last().copied());
                (Timeline::new(bucket, last.unwrap_or(0) + 1), Checked::default(), false)
            }
        };

        let inherited_ms = catalogs.iter().map(|it| it.tip?.retention_ms).max();
        Ok(Start {
            timeline,
            damage: catalogs.last().and_then(|it| it.blocked.clone()),
            known,
            checked,
            needs_match,
            steady_ms: steady_ms(&catalogs),
            inherited_ms: inherited_ms.unwrap_or(Some(DEFAULT_RETENTION_MS)),
        })
    }
}
