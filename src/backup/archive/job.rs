//! The work of an archiver in its bucket. A job blocks, and jobs of different kinds run at the same time.

use std::io::{Read, Seek};

use super::catalog::Catalog;
use super::layout::{Base, Error, Link, Stored, Timeline};
use super::merge::{Merged, merge};
use super::moment::Moment;
use super::prune::{Policy, Pruned, prune, replace};
use super::segment::{Head, Position, Segment};

/// A piece of work.
#[derive(Debug)]
pub enum Job {
    /// Adds a segment after the one that begins at the position.
    Store(Box<Segment>, Option<Position>),
    /// Stores the downloaded backup.
    Upload(Base),
    /// Stores it in place of all expired objects, on a full volume.
    Replace {
        /// The downloaded backup.
        base: Base,
        /// The end of the expired log.
        expired_tip: Box<Head>,
        /// The newest expired base.
        expired_base: Option<Base>,
    },
    /// Lists the timeline as a restore of the latest moment does.
    Check,
    /// Deletes what has expired.
    Prune(Policy),
    /// Merges groups of this many objects, from a position on.
    Merge(usize, Position),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum Done {
    /// The result of [`Job::Store`].
    Stored(Result<Stored, Error>),
    /// The stored base.
    Uploaded(Result<Base, Error>),
    /// The result of [`Job::Check`].
    Checked(Result<Box<Checked>, Error>),
    /// The result for each timeline.
    Pruned(Result<Vec<Pruned>, Error>),
    /// The result of [`Job::Merge`].
    Merged(Result<Merged, Error>),
}

/// The end of a timeline, as a reader finds it.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    pub(super) tip: Option<Head>,
    pub(super) newest: Option<Base>,
    /// The newest base, if the log leads from it to the tip.
    pub(super) base: Option<Base>,
    pub(super) loss: Option<Error>,
    /// The size of the log after the newest base.
    pub(super) log_bytes: u64,
    /// The time of the newest restorable moment, or without one that of the timeline's start.
    pub(super) current_ms: Option<u64>,
}

impl Checked {
    pub(super) fn of(catalog: &Catalog) -> Checked {
        let current_ms = catalog.spans.last().map(|span| span.current_ms);
        let newest = catalog.bases.last().copied();
        let is_later =
            |it: &&Link| newest.is_none_or(|base| it.extent.start.revision > base.revision);
        Checked {
            tip: catalog.tip,
            newest,
            base: catalog.current_base(),
            loss: catalog.losses.values().next().cloned(),
            log_bytes: catalog.links.iter().filter(is_later).map(|it| it.bytes).sum(),
            current_ms: current_ms.or(catalog.tip.map(|_| catalog.begin_ms)),
        }
    }
}

impl Job {
    /// Does the work. `backup` is the last download.
    ///
    /// # Panics
    /// When the job stores a backup, and there is none.
    pub fn run(self, timeline: &Timeline, backup: Option<impl Read + Seek>) -> Done {
        let upload = |base: Base, expired: Option<(Head, Option<Base>)>| {
            let mut backup = backup.expect("an upload follows a download");
            backup.rewind()?;
            let bytes = match expired {
                Some(expired) => replace(timeline, expired, &base, backup)?,
                None => timeline.write_base(&base, backup)?,
            };
            Ok(Base { bytes, ..base })
        };
        match self {
            Job::Store(segment, previous) => Done::Stored(timeline.store(&segment, previous)),
            Job::Upload(base) => Done::Uploaded(upload(base, None)),
            Job::Replace { base, expired_tip, expired_base } => {
                Done::Uploaded(upload(base, Some((*expired_tip, expired_base))))
            }
            Job::Check => {
                let catalog = Catalog::read(timeline, Some(Moment::END));
                Done::Checked(catalog.map(|it| Checked::of(&it).into()))
            }
            Job::Prune(policy) => Done::Pruned(prune(&timeline.bucket, policy)),
            Job::Merge(fan_in, from) => Done::Merged(merge(timeline, fan_in, from)),
        }
    }
}
