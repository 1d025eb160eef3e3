//! Chooses the timeline that an archiver continues or begins: the newest that its source has not
//! contradicted.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::catalog::{Catalog, steady_ms};
use super::clock::Steady;
use super::job::Checked;
use super::layout::{Bucket, Error, Timeline};
use super::moment::Moment;

/// The retention of a new archive without the flag.
const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// The reason for a new [`Start`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The end of the log must be read again.
    Reopen,
    /// The log cannot go on after this revision. That leaves a hole, unless it has grown meanwhile.
    Compacted(u64),
    /// The timeline cannot be continued, for this reason.
    Leave(String),
}

/// The findings of the earlier archivers of a process.
#[derive(Clone, Debug, Default)]
pub struct Known {
    /// The timelines to which the source does not belong.
    pub(super) left: BTreeSet<u32>,
    /// A timeline, and a revision at which the source cannot resume.
    pub(super) compacted: Option<(u32, u64)>,
    pub(super) steady: Steady,
}

/// The timeline that an archiver continues or begins.
pub struct Start {
    /// The timeline.
    pub timeline: Timeline,
    /// The damage at the end of the newest timeline, if it is passed over for that.
    pub damage: Option<Error>,
    pub(super) known: Known,
    pub(super) checked: Checked,
    /// True if a newer timeline has the same cluster id, so that only a compared revision can tell them apart.
    pub(super) needs_match: bool,
    pub(super) steady_ms: Option<u64>,
    /// The retention of a new timeline without the flag.
    pub(super) inherited_ms: Option<u64>,
}

impl Start {
    /// Reads the ends of the timelines.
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
