//! Deletes the objects that no restore within the retention needs. Pruning writes no object, and contacts no cluster.
//!
//! It keeps the newest base backup that is older than the retention, and everything after it. It verifies that backup before it deletes earlier objects. Age is measured by the running time of archivers too, so a wrong date deletes nothing early.
//!
//! The *last state* of a timeline is its newest base backup and the log after it. It is kept, however old it is, until the operator prunes that timeline by number. A later timeline does not prove that the cluster was replaced: it may belong to a cluster that restarted empty, to a restore drill or to an unrelated cluster, and the ended timeline may then be the only backup. So pruning only reports such a timeline, as an [`Outlived`].
//!
//! The operator can delete a drill's timeline early by passing its number and a short retention. With a wrong number, that would erase the history of production. So such a command deletes either a whole timeline that has ended, or nothing.
//!
//! On a volume that has been full for a whole retention, an archiver may have to delete the log to fit a new base backup. Until that is stored, only the old base backups can be restored.

use std::io::{self, Read, Seek};
use std::sync::Arc;

use super::catalog::{self, Catalog};
use super::clock::is_before;
use super::follower::PROBE_INTERVAL_MS;
use super::layout::{Base, Bucket, Error, Link, Timeline, fence, gzipped};
use super::moment::Moment;
use super::segment::{Head, Position};

/// The time without a new segment after which a timeline has certainly ended. A running archiver stores a probe in half of this time, even if its source is idle.
const ENDED_AFTER_MS: u64 = 2 * PROBE_INTERVAL_MS;

/// Base backups and log objects of one timeline, which are to be deleted.
type Objects = (Vec<Base>, Vec<Link>);

/// Identifies who prunes, which determines the clocks and retentions that apply.
#[derive(Clone, Copy, Debug)]
pub enum Pruner {
    /// An archiver.
    Archiver {
        /// The archiver's own timeline, once its source is confirmed to continue it.
        own: Option<u32>,
        /// The current reading of the archiver's uptime clock.
        steady_ms: u64,
    },
    /// The command `mokv archive prune`, for the given timeline or for all. Periods in which no archiver ran count toward the retention too, up to the last time in the archive. Only a timeline that is given here can be deleted whole.
    Operator(Option<u32>),
}

/// The options of a pruning.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The archiver or command that prunes.
    pub by: Pruner,
    /// The value of `--retention`, if it is set.
    pub retention_ms: Option<u64>,
    /// True to only report what would be deleted.
    pub is_dry: bool,
}

impl Policy {
    /// Returns the retention to apply to a timeline. An archiver's `--retention` applies only to its own timeline. Until that timeline is known, the flag can only lengthen a stored retention.
    fn retention_of(&self, catalog: &Catalog) -> Option<u64> {
        let stored = stored_retention_ms(catalog);
        match self.by {
            Pruner::Archiver { own: None, .. } => stored.and(stored.max(self.retention_ms)),
            Pruner::Archiver { own: Some(own), .. } if own != catalog.timeline.number => stored,
            Pruner::Archiver { .. } | Pruner::Operator(_) => self.retention_ms.or(stored),
        }
    }
}

/// The result of a pruning in one timeline.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The number of the timeline.
    pub timeline: u32,
    /// The retention that was applied. Without one, nothing is deleted.
    pub retention_ms: Option<u64>,
    /// The number of deleted objects.
    pub objects: usize,
    /// The total size of the deleted objects.
    pub bytes: u64,
    /// The oldest base backup that is kept.
    pub kept: Option<Base>,
    /// The error for a corrupt base backup, because of which earlier objects were kept.
    pub damage: Option<Error>,
    /// Set if the whole timeline has ended and expired. Only the operator can delete what is left of it.
    pub outlived: Option<Outlived>,
    /// Set to the stored retention if the operator passed this timeline with a shorter one, but the timeline cannot be deleted whole. Nothing is deleted then.
    pub spared_by_ms: Option<u64>,
}

/// A timeline that ended longer ago than its stored retention. It is kept until the operator prunes it by number, which deletes it whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlived {
    /// The number of the timeline.
    pub timeline: u32,
    /// The stored retention.
    pub retention_ms: u64,
    /// The last time in the timeline.
    pub ended_ms: u64,
    /// The size of its objects.
    pub bytes: u64,
    /// False if nothing can be restored from it, as after an interrupted deletion.
    pub has_base: bool,
}

impl Outlived {
    /// Returns a description of the timeline if it has ended and expired. `whole` is its complete listing, and `all` has at least the latest part of each other timeline.
    #[must_use]
    pub fn of(whole: &Catalog, all: &[Catalog]) -> Option<Outlived> {
        let retention_ms = stored_retention_ms(whole)?;

        has_outlived(whole, all, retention_ms).then(|| Outlived {
            timeline: whole.timeline.number,
            retention_ms,
            ended_ms: last_ms(whole),
            bytes: whole.size().1,
            has_base: !whole.bases.is_empty(),
        })
    }
}

/// The readings of each clock up to which objects have expired: the present minus the retention.
#[derive(Clone, Copy)]
struct Horizon {
    wall_ms: u64,
    steady_ms: u64,
    /// The wall-clock cutoff of a manual pruning, which applies regardless of the uptime clock, but only to objects whose times are in order. It is 0 for an archiver.
    manual_ms: u64,
}

impl Horizon {
    fn new(by: Pruner, all: &[Catalog], now_ms: u64, retention_ms: u64) -> Horizon {
        let (steady_ms, manual_ms) = match by {
            Pruner::Archiver { steady_ms, .. } => (steady_ms, 0),
            Pruner::Operator(_) => {
                let tips = all.iter().filter_map(|catalog| catalog.tip);
                let last_ms = tips.map(|tip| tip.extent.to_ms).max();
                (catalog::steady_ms(all).unwrap_or(0), last_ms.unwrap_or(0))
            }
        };

        Horizon {
            wall_ms: now_ms.saturating_sub(retention_ms),
            steady_ms: steady_ms.saturating_sub(retention_ms),
            manual_ms: manual_ms.saturating_sub(retention_ms),
        }
    }

    /// Returns true if an object with these clock readings has expired. `latest_ms` is the greatest wall-clock time of all objects up to this one; a lower `time_ms` shows that the clock was wrong.
    fn has_passed(self, time_ms: u64, steady_ms: u64, latest_ms: u64) -> bool {
        let is_in_order = time_ms >= latest_ms;
        let is_steady = match steady_ms {
            // Format 1 stores no uptime clock, so the object's wall-clock time is used instead.
            0 => is_in_order && time_ms <= self.steady_ms,
            _ => is_before([time_ms, steady_ms], [self.wall_ms, self.steady_ms]),
        };
        time_ms <= self.wall_ms && (is_steady || is_in_order && time_ms <= self.manual_ms)
    }
}

/// Deletes, in each timeline, all that precedes the newest expired base backup, after verifying that backup.
///
/// If the operator passes a timeline's number, deletes that timeline whole, provided that all of it has expired and another timeline has a later state.
///
/// # Errors
/// When the bucket fails. The next pruning continues the work.
pub fn prune(bucket: &Arc<dyn Bucket>, policy: Policy) -> Result<Vec<Pruned>, Error> {
    // Skip no timeline, not even one without a base backup: an interrupted deletion can leave just its log.
    let all = Catalog::read_all(&Timeline::all(bucket)?, Some(Moment::END), |_| false)?;
    let named = match policy.by {
        Pruner::Operator(named) => named,
        Pruner::Archiver { .. } => None,
    };

    let mut results = Vec::new();
    for catalog in &all {
        let timeline = &catalog.timeline;
        if named.is_some_and(|number| number != timeline.number) {
            continue;
        }

        let retention_ms = policy.retention_of(catalog);
        let mut pruned = Pruned { timeline: timeline.number, retention_ms, ..Pruned::default() };
        if let Some(retention_ms) = retention_ms {
            let horizon = Horizon::new(policy.by, &all, bucket.now_ms(), retention_ms);
            let (bases, links) = if named.is_some()
                && let Some(objects) = removable(timeline, &all, retention_ms, &mut pruned)?
            {
                objects
            } else if named == Some(timeline.number)
                && let Some(stored_ms) = stored_retention_ms(catalog)
                && retention_ms < stored_ms
            {
                pruned.spared_by_ms = Some(stored_ms);
                Objects::default()
            } else {
                expired(timeline, horizon, &mut pruned)?
            };

            let sizes = bases.iter().map(|base| base.bytes);
            pruned.bytes = sizes.chain(links.iter().map(|link| link.bytes)).sum();
            pruned.objects = bases.len() + links.len();
            if !policy.is_dry {
                timeline.delete(&bases, &links)?;
            }
        }

        // Listing a whole timeline is slow, so first check the cheap condition for expiry: another timeline has a later state.
        if named.is_none() && heir(catalog, &all).is_some() {
            pruned.outlived = Outlived::of(&Catalog::read(timeline, None)?, &all);
        }
        results.push(pruned);
    }

    Ok(results)
}

fn stored_retention_ms(catalog: &Catalog) -> Option<u64> {
    catalog.tip?.retention_ms
}

/// Returns the last time in a timeline.
fn last_ms(catalog: &Catalog) -> u64 {
    let tip_ms = catalog.tip.map(|tip| tip.extent.to_ms);
    let base_ms = catalog.bases.last().map(|base| base.time_ms);

    tip_ms.max(base_ms).unwrap_or(0)
}

/// Returns the restorable timeline that was written last, if it has a later state than all of `ended`.
fn heir<'a>(ended: &Catalog, all: &'a [Catalog]) -> Option<&'a Catalog> {
    let restorable = all.iter().filter(|catalog| !catalog.spans.is_empty());
    let latest = restorable
        .max_by_key(|catalog| catalog.tip.map(|tip| (tip.steady_ms, tip.extent.to_ms)))?;

    let is_other = latest.timeline.number != ended.timeline.number;
    let is_later = latest.spans.last()?.current_ms > last_ms(ended);
    (is_other && is_later).then_some(latest)
}

/// Returns true if the operator may delete a timeline: all of it has expired, and another has a later state.
pub(super) fn has_outlived(whole: &Catalog, all: &[Catalog], retention_ms: u64) -> bool {
    let Catalog { timeline, bases, tip, .. } = whole;
    let by = Pruner::Operator(Some(timeline.number));
    let horizon = Horizon::new(by, all, timeline.bucket.now_ms(), retention_ms);

    let latest_ms = bases.iter().map(|base| base.time_ms).max().unwrap_or(0);
    let has_passed = |time_ms, steady_ms| horizon.has_passed(time_ms, steady_ms, latest_ms);

    bases.last().is_none_or(|base| has_passed(base.time_ms, base.steady_ms))
        && tip.is_none_or(|tip| has_passed(last_ms(whole), tip.steady_ms))
        && heir(whole, all).is_some()
}

/// Returns all objects of a timeline if the operator may delete it whole. That also requires that the newest base backup of the timeline with the later state is intact, or the deletion could remove the only backup that can be restored.
fn removable(
    timeline: &Timeline,
    all: &[Catalog],
    retention_ms: u64,
    pruned: &mut Pruned,
) -> Result<Option<Objects>, Error> {
    let whole = Catalog::read(timeline, None)?;
    let Some(heir) = heir(&whole, all) else { return Ok(None) };
    let newest = heir.bases.last().expect("an heir is restorable");

    // An idle production cluster stores a probe only every 30 s, so it can look ended next to a drill that began later. If the timelines overlap, require a longer time without writes.
    let min_silence_ms = match stored_retention_ms(&whole) {
        Some(stored_ms) if whole.overlaps(heir) => stored_ms.min(ENDED_AFTER_MS),
        _ => 0,
    };
    let silence_ms = retention_ms.max(min_silence_ms);
    if !has_outlived(&whole, all, silence_ms) || !is_intact(&heir.timeline, newest, pruned)? {
        return Ok(None);
    }

    // An archiver may have continued the timeline meanwhile.
    let links = timeline.list(Position::default())?;
    let is_unchanged = Catalog::read(timeline, Some(Moment::END))?.tip == whole.tip;

    Ok(is_unchanged.then_some((whole.bases, links)))
}

/// Returns the objects that precede the newest base backup that has expired and is intact.
fn expired(timeline: &Timeline, horizon: Horizon, pruned: &mut Pruned) -> Result<Objects, Error> {
    let mut bases = timeline.bases()?;
    let mut latest_ms = 0;
    let passed = Vec::from_iter(bases.iter().map(|base| {
        latest_ms = latest_ms.max(base.time_ms);
        horizon.has_passed(base.time_ms, base.steady_ms, latest_ms)
    }));

    pruned.kept = bases.first().copied();

    for at in (0..bases.len()).rev().filter(|at| passed[*at]) {
        let Some(links) = log_before(timeline, &bases[at])? else { continue };
        // Verifying downloads the whole backup, so skip that if nothing would be deleted.
        if at == 0 && links.is_empty() || is_intact(timeline, &bases[at], pruned)? {
            pruned.kept = Some(bases[at]);
            bases.truncate(at);
            return Ok((bases, links));
        }
    }
    Ok(Default::default())
}

fn is_intact(timeline: &Timeline, base: &Base, pruned: &mut Pruned) -> Result<bool, Error> {
    match timeline.read_base(base, io::sink(), |_| {}) {
        Err(Error::Missing(_)) => {}
        Err(damage @ Error::Damaged(..)) => pruned.damage = Some(damage),
        read => return read.map(|()| true),
    }
    Ok(false)
}

/// Returns the log objects that neither `base` nor a later base backup needs.
///
/// Returns `None` if an earlier epoch continues past `base`, so that its objects are still needed. That happens if the last segments were lost, and two archivers then wrote different epochs for a while.
fn log_before(timeline: &Timeline, base: &Base) -> Result<Option<Vec<Link>>, Error> {
    let catalog = Catalog::read(timeline, None)?;
    let mut ends = catalog.bases.iter().filter(|it| it.era < base.era).map(|it| catalog.reach(it));
    if ends.any(|end| end.revision > base.revision && end.time_ms > base.time_ms) {
        return Ok(None);
    }

    let Catalog { links, bases, .. } = catalog;
    let later = bases.iter().filter(|it| *it >= base).map(|it| it.revision);
    let revision = later.min().unwrap_or(0).min(base.revision);

    // An idle source keeps adding probes at the backup's revision, so compare the times as well.
    let is_needed =
        |Link { extent, .. }: &&Link| (extent.last(), extent.to_ms) >= (revision, base.time_ms);
    let first = links.iter().find(is_needed).or(links.last()).map(|it| it.extent.start);

    // If a new epoch begins right after the backup, only the last object of the backup's epoch connects it to the log. Keep that object.
    let joint = links.iter().rfind(|it| it.extent.era == base.era).map(|it| it.extent.start);
    let first = first.min(joint.or(first));

    drop(links);
    Ok(Some(listed_before(timeline, first.unwrap_or_default())?))
}

/// Lists the log objects that end at or before `first`, except for the segment that keeps archivers of format 1 out.
fn listed_before(timeline: &Timeline, first: Position) -> io::Result<Vec<Link>> {
    let mut listing = timeline.list(Position::default())?;
    let fence = fence(&listing);
    listing.retain(|Link { extent, level, .. }| {
        extent.start < first && extent.end <= first && (*level > 0 || Some(extent.start) != fence)
    });
    Ok(listing)
}

/// Replaces a timeline's objects by `backup`, because the volume is full and all of them have expired. Fails unless `tip` and `newest` are still the last segment and the newest base backup.
///
/// If the new backup does not fit, the log is deleted first, and only the old base backups can be restored until the upload ends. This is the only case in which an archiver gives up its latest restorable state, and it does so only while it holds a later backup of the source.
pub(super) fn replace(
    timeline: &Timeline,
    (tip, newest): (Head, Option<Base>),
    base: &Base,
    mut backup: impl Read + Seek,
) -> Result<u64, Error> {
    let bases = timeline.bases()?;
    let links = listed_before(timeline, tip.extent.start)?;
    if Catalog::read(timeline, Some(Moment::END))?.tip != Some(tip)
        || bases.last() != newest.as_ref()
    {
        return Err(io::Error::other("another archiver has written meanwhile").into());
    }

    let bytes = io::copy(&mut gzipped(&mut backup), &mut io::sink())?;
    let mut upload = || backup.rewind().and_then(|()| timeline.write_base(base, &mut backup));
    match upload().map_err(Error::from) {
        Err(error) if error.is_full() && links.iter().map(|it| it.bytes).sum::<u64>() >= bytes => {
            timeline.delete(&[], &links).and_then(|()| upload())?
        }
        uploaded => uploaded?,
    };

    // Verify the new backup before deleting the old ones.
    timeline.read_base(&Base { bytes, ..*base }, io::sink(), |_| {})?;
    timeline.delete(&bases, &links)?;
    Ok(bytes)
}
