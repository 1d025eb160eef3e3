//! The jobs that an archiver runs in its bucket. Each job blocks its thread, and jobs of different kinds run concurrently.

use std::io::{Read, Seek};

use super::catalog::Catalog;
use super::layout::{Base, Error, Link, Stored, Timeline};
use super::merge::{Merged, merge};
use super::moment::Moment;
use super::prune::{Policy, Pruned, prune, replace};
use super::segment::{Head, Position, Segment};

/// A blocking operation on the bucket, which the archiver's driver runs on a separate thread.
#[derive(Debug)]
pub enum Job {
    /// Appends a segment to the log. The position is the start of the preceding segment, if there is one.
    Store(Box<Segment>, Option<Position>),
    /// Stores the downloaded backup.
    Upload(Base),
    /// Stores the downloaded backup on a full volume, and deletes all objects of the timeline, which have expired.
    Replace {
        /// The downloaded backup.
        base: Base,
        /// The header of the last segment of the expired log.
        expired_tip: Box<Head>,
        /// The newest expired base backup.
        expired_base: Option<Base>,
    },
    /// Lists the timeline as a restore of the latest state would, to detect lost objects.
    Check,
    /// Deletes what has expired.
    Prune(Policy),
    /// Merges the log's objects in groups of the given size, starting at the given position.
    Merge(usize, Position),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum Done {
    /// The result of [`Job::Store`].
    Stored(Result<Stored, Error>),
    /// The result of [`Job::Upload`] or [`Job::Replace`]: the stored base backup, with its size.
    Uploaded(Result<Base, Error>),
    /// The result of [`Job::Check`].
    Checked(Result<Box<Checked>, Error>),
    /// The result of [`Job::Prune`], for each timeline.
    Pruned(Result<Vec<Pruned>, Error>),
    /// The result of [`Job::Merge`].
    Merged(Result<Merged, Error>),
}

/// The latest state of a timeline, as a listing for a restore finds it.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    pub(super) tip: Option<Head>,
    pub(super) newest: Option<Base>,
    /// The newest base backup, if an unbroken log leads from it to the last segment.
    pub(super) base: Option<Base>,
    pub(super) loss: Option<Error>,
    /// The size of the log after the newest base backup.
    pub(super) log_bytes: u64,
    /// The wall-clock time before which every write can be restored. If nothing can be restored, it is the start of the timeline.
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
    /// Runs the job, and blocks until it ends. `backup` is the most recently downloaded backup.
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
