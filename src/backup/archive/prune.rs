//! Deletes what no restore within the retention needs. It writes nothing, and asks no cluster.
//!
//! It keeps the newest base that is older than the retention, and everything after it. It verifies that base before it
//! deletes earlier objects. Only the running time of archivers counts, so a wrong date deletes nothing early.
//!
//! The *last state* of a timeline is its newest base and the log after it. It stays, however old it is, until
//! the operator names the timeline. No listing shows that a cluster was replaced: a later timeline may be
//! that of an empty cluster, a drill or a neighbour, and the ended one the only backup. So pruning only
//! reports such a timeline, as [`Outlived`].
//!
//! The operator deletes a drill early by naming its timeline with a short retention. With a wrong number, that
//! would erase the past of production. So such a pruning deletes a whole timeline that has ended, or nothing.
//!
//! On a volume that has been full for a whole retention, an archiver may have to delete the log to
//! fit a new base. Until that is stored, only the old bases can be restored.

use std::io::{self, Read, Seek};
use std::sync::Arc;

use super::catalog::{self, Catalog};
use super::clock::is_before;
use super::follower::PROBE_INTERVAL_MS;
use super::layout::{Base, Bucket, Error, Link, Timeline, fence, gzipped};
use super::moment::Moment;
use super::segment::{Head, Position};

/// The silence that shows that no archiver writes a timeline, even if its source is idle.
const ENDED_AFTER_MS: u64 = 2 * PROBE_INTERVAL_MS;

/// Some bases of a timeline, and a part of its log.
type Objects = (Vec<Base>, Vec<Link>);

/// The origin of a pruning.
#[derive(Clone, Copy, Debug)]
pub enum Pruner {
    /// An archiver.
    Archiver {
        /// Its timeline, once the source has matched it.
        own: Option<u32>,
        /// Its steady clock.
        steady_ms: u64,
    },
    /// A command, for one timeline or for all. The time in which no archiver ran counts too, up to the
    /// archive's last time. Only a timeline that is named here can lose its last state.
    Operator(Option<u32>),
}

/// The options of a pruning.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The origin.
    pub by: Pruner,
    /// The retention in the flag.
    pub retention_ms: Option<u64>,
    /// True if nothing is deleted.
    pub is_dry: bool,
}

impl Policy {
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
    /// Their size.
    pub bytes: u64,
    /// The oldest base that stays.
    pub kept: Option<Base>,
    /// A base that is damaged, for which earlier ones were kept.
    pub damage: Option<Error>,
    /// The rest of the timeline, if it awaits the operator.
    pub outlived: Option<Outlived>,
    /// The stored retention, if the timeline was named with a shorter one, and cannot be deleted whole.
    /// Nothing is deleted then.
    pub spared_by_ms: Option<u64>,
}

/// An ended timeline that has outlived its stored retention. A pruning that names it deletes it whole.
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
    /// Judges a timeline by its whole listing. `all` has at least the ends of the other timelines.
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

/// The times up to which objects have expired.
#[derive(Clone, Copy)]
struct Horizon {
    wall_ms: u64,
    steady_ms: u64,
    /// The limit for times that are in order, whatever the steady clock says.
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

    /// `latest_ms` is the greatest time up to the object. An earlier time is that of a wrong clock.
    fn has_passed(self, time_ms: u64, steady_ms: u64, latest_ms: u64) -> bool {
        let is_in_order = time_ms >= latest_ms;
        let is_steady = match steady_ms {
            0 => is_in_order && time_ms <= self.steady_ms,
            _ => is_before([time_ms, steady_ms], [self.wall_ms, self.steady_ms]),
        };
        time_ms <= self.wall_ms && (is_steady || is_in_order && time_ms <= self.manual_ms)
    }
}

/// Deletes all that precedes the newest expired base of each timeline, once that base is read back intact.
/// Deletes a timeline that the operator names whole, if all of it has expired and another has a later state.
///
/// # Errors
/// When the bucket fails. The next pruning continues the work.
pub fn prune(bucket: &Arc<dyn Bucket>, policy: Policy) -> Result<Vec<Pruned>, Error> {
    // An interrupted deletion leaves a log without a base, so no timeline is passed over.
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

        // Listing a whole timeline is slow, and it cannot be outlived unless another has a later state.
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

/// Returns all objects of a timeline, if the operator may delete it and the newest base of the timeline with
/// the later state is intact. Otherwise the deletion could remove the only backup that can be restored.
fn removable(
    timeline: &Timeline,
    all: &[Catalog],
    retention_ms: u64,
    pruned: &mut Pruned,
) -> Result<Option<Objects>, Error> {
    let whole = Catalog::read(timeline, None)?;
    let Some(heir) = heir(&whole, all) else { return Ok(None) };
    let newest = heir.bases.last().expect("an heir is restorable");

    // Beside a drill that began later, an idle production cluster seems to have ended between two probes.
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

/// Returns the objects that precede the newest base that has expired and is intact.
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

/// Returns the objects of the log that neither `base` nor a later one needs, or `None` if `base` does
/// not supersede the earlier ones. After the loss of the tip, two eras can go on side by side for a while.
fn log_before(timeline: &Timeline, base: &Base) -> Result<Option<Vec<Link>>, Error> {
    let catalog = Catalog::read(timeline, None)?;
    let mut ends = catalog.bases.iter().filter(|it| it.era < base.era).map(|it| catalog.reach(it));
    if ends.any(|end| end.revision > base.revision && end.time_ms > base.time_ms) {
        return Ok(None);
    }
    let Catalog { links, bases, .. } = catalog;
    let later = bases.iter().filter(|it| *it >= base).map(|it| it.revision);
    let revision = later.min().unwrap_or(0).min(base.revision);
    // An idle source adds probes at the revision of the base.
    let is_needed =
        |Link { extent, .. }: &&Link| (extent.last(), extent.to_ms) >= (revision, base.time_ms);
    let first = links.iter().find(is_needed).or(links.last()).map(|it| it.extent.start);
    // If a seam follows at once, only the last object of its era joins the base to the log.
    let joint = links.iter().rfind(|it| it.extent.era == base.era).map(|it| it.extent.start);
    let first = first.min(joint.or(first));
    drop(links);
    Ok(Some(listed_before(timeline, first.unwrap_or_default())?))
}

fn listed_before(timeline: &Timeline, first: Position) -> io::Result<Vec<Link>> {
    let mut listing = timeline.list(Position::default())?;
    let fence = fence(&listing);
    listing.retain(|Link { extent, level, .. }| {
        extent.start < first && extent.end <= first && (*level > 0 || Some(extent.start) != fence)
    });
    Ok(listing)
}

/// Replaces a timeline's objects by `backup`, because the volume is full and all of them have expired.
/// `tip` and `newest` must still be the last objects.
///
/// The log goes first if the base needs its space. Until the upload ends, only the old bases can be restored.
/// That is the one step back that an archiver takes, and only with a later state of its source in hand.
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
    timeline.read_base(&Base { bytes, ..*base }, io::sink(), |_| {})?;
    timeline.delete(&bases, &links)?;
    Ok(bytes)
}
