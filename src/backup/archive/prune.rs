//! Deletes what no restore within the retention needs. It writes nothing, and asks no cluster.

use std::io::{self, Read, Seek};
use std::sync::Arc;

use super::catalog::{Catalog, Moment};
use super::clock::is_before;
use super::layout::{Base, Bucket, Error, Link, Timeline, fence, gzipped};
use super::segment::{Head, Position};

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
    /// archive's last time.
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
        let stored = catalog.tip.and_then(|tip| tip.retention_ms);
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
/// Deletes a whole timeline that has expired, once another has followed it for a whole retention. For a
/// timeline that the operator names, any later moment suffices.
///
/// # Errors
/// When the bucket fails. The next pruning continues the work.
pub fn prune(bucket: &Arc<dyn Bucket>, policy: Policy) -> Result<Vec<Pruned>, Error> {
    let catalogs = Catalog::read_all(&Timeline::all(bucket)?, Some(Moment::END))?;
    let tips = catalogs.iter().filter_map(|it| it.tip);
    let restorable = catalogs.iter().filter(|it| !it.spans.is_empty());
    let (steady_ms, manual_ms, only, heir) = match policy.by {
        Pruner::Archiver { own, steady_ms } => {
            (steady_ms, 0, None, { restorable }.find(|it| Some(it.timeline.number) == own))
        }
        Pruner::Operator(only) => {
            let last_ms = tips.map(|it| it.extent.to_ms).max().unwrap_or(0);
            let heir =
                restorable.max_by_key(|it| it.tip.map(|tip| (tip.steady_ms, tip.extent.to_ms)));
            (super::start::steady_ms(&catalogs).unwrap_or(0), last_ms, only, heir)
        }
    };
    let mut all = Vec::new();
    for catalog in catalogs.iter().filter(|it| only.is_none_or(|only| only == it.timeline.number)) {
        let (timeline, retention_ms) = (catalog.timeline.number, policy.retention_of(catalog));
        let mut pruned = Pruned { timeline, retention_ms, ..Pruned::default() };
        if let Some(retention_ms) = retention_ms {
            let [wall_ms, steady_ms, manual_ms] =
                [bucket.now_ms(), steady_ms, manual_ms].map(|it| it.saturating_sub(retention_ms));
            let horizon = Horizon { wall_ms, steady_ms, manual_ms };
            let heir = heir.filter(|it| it.timeline.number != timeline);
            let heir = match heir {
                Some(it) if only.is_some() || has_replaced(it, catalog, horizon, policy)? => heir,
                _ => None,
            };
            let (bases, links) = expired(catalog, horizon, heir, &mut pruned)?;
            pruned.objects = bases.len() + links.len();
            pruned.bytes =
                bases.iter().map(|it| it.bytes).chain(links.iter().map(|it| it.bytes)).sum();
            if !policy.is_dry {
                catalog.timeline.delete(&bases, &links)?;
            }
        }
        all.push(pruned);
    }
    Ok(all)
}

/// Returns true if `heir` has followed `lost` since the horizon. An outage does not count: the heir may be
/// an empty cluster, and `lost` the only backup.
fn has_replaced(
    heir: &Catalog,
    lost: &Catalog,
    horizon: Horizon,
    policy: Policy,
) -> io::Result<bool> {
    // A drill does not replace the cluster beside which it ran.
    if lost.overlaps(heir) {
        return Ok(false);
    }
    let last = lost.tip.map(|it| (it.extent.to_ms, it.stamp_ms()));
    let last = last.max(lost.bases.last().map(|it| (it.time_ms, it.stamp_ms())));
    let (last_ms, stamp_ms) = last.unwrap_or_default();
    let horizon = Horizon { manual_ms: 0, ..horizon };
    let has_expired =
        |time_ms, steady_ms| time_ms > last_ms && horizon.has_passed(time_ms, steady_ms, 0);
    // An heir with a shorter retention keeps no base for that long, so its start counts. The steady clock
    // has advanced until then by no more than the wall clock.
    let begin_steady_ms = stamp_ms.saturating_add(heir.begin_ms.saturating_sub(last_ms));
    let is_shorter = policy.retention_of(heir) < policy.retention_of(lost);
    Ok(is_shorter && has_expired(heir.begin_ms, begin_steady_ms)
        || heir.timeline.bases()?.iter().any(|it| has_expired(it.time_ms, it.steady_ms)))
}

/// Returns the objects of a timeline that can be deleted.
fn expired(
    Catalog { timeline, tip, .. }: &Catalog,
    horizon: Horizon,
    heir: Option<&Catalog>,
    pruned: &mut Pruned,
) -> Result<(Vec<Base>, Vec<Link>), Error> {
    let (mut bases, mut latest_ms) = (timeline.bases()?, 0);
    let mut has_passed = |time_ms, steady_ms| {
        latest_ms = latest_ms.max(time_ms);
        horizon.has_passed(time_ms, steady_ms, latest_ms)
    };
    let passed = Vec::from_iter(bases.iter().map(|it| has_passed(it.time_ms, it.steady_ms)));
    let last_ms = tip.map(|it| it.extent.to_ms).max(bases.last().map(|it| it.time_ms)).unwrap_or(0);
    let has_ended =
        passed.last() != Some(&false) && tip.is_none_or(|it| has_passed(last_ms, it.steady_ms));
    if let Some(heir) = heir.filter(|_| has_ended)
        && heir.spans.iter().any(|span| span.current_ms > last_ms)
        && is_intact(&heir.timeline, &heir.bases[0], pruned)?
    {
        let links = timeline.list(Position::default())?;
        // An archiver may have continued the timeline meanwhile.
        if Catalog::read(timeline, Some(Moment::END))?.tip == *tip {
            return Ok((bases, links));
        }
    }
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
/// The log goes first if the base needs its space. `tip` and `newest` must still be the last objects.
pub(super) fn replace(
    timeline: &Timeline,
    (tip, newest): (Head, Option<Base>),
    base: &Base,
    mut backup: impl Read + Seek,
) -> Result<u64, Error> {
    let (bases, links) = (timeline.bases()?, listed_before(timeline, tip.extent.start)?);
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
