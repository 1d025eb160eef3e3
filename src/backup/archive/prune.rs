//! Deletes the objects of an archive that no restore within the retention needs. Pruning writes no
//! object, and contacts no cluster.
//!
//! A *timeline* is the archived history of one cluster, the *source*. It consists of *base
//! backups*, which are full backups, and a log of *segments* with the changes. An *archiver* is the
//! process that writes it.
//!
//! Pruning keeps the newest base backup that is older than the retention, and everything after it.
//! It verifies that backup before it deletes earlier objects. Age is measured on two clocks: the
//! wall clock, and the *uptime clock*, which advances only while an archiver runs. So a wrong date
//! deletes nothing early. Objects in the older format 1 have no reading of the uptime clock.
//!
//! The *last state* of a timeline is its newest base backup and the log after it. It is kept,
//! however old it is, until the operator prunes that timeline by number. A later timeline does not
//! prove that the cluster was replaced: it may belong to a cluster that restarted empty, to a
//! restore drill or to an unrelated cluster, and the ended timeline may then be the only backup. So
//! pruning only reports such a timeline, as an [`ExpiredTimeline`].
//!
//! The operator can delete a drill's timeline early by passing its number and a short retention.
//! With a wrong number, that would erase the history of production. So such a command deletes
//! either a whole timeline that has ended, or nothing.
//!
//! On a volume that has been full for a whole retention, an archiver may have to delete the log to
//! fit a new base backup. Until that is stored, only the old base backups can be restored.

use std::io::{self, Read, Seek};
use std::sync::Arc;

use super::catalog::{self, TimelineCatalog};
use super::clock::is_before;
use super::layout::{
    ArchiveBucket, ArchiveError, ArchiveTimeline, BaseBackup, LogObject, format_1_guard, gzipped,
};
use super::restore_point::RestorePoint;
use super::segment::{ArchivePosition, ArchiveSegmentHeader};
use super::segment_builder::PROBE_INTERVAL_MS;

/// The time without a new log segment after which a cluster is certainly no longer being archived.
/// A running archiver stores a segment in half of this time, even if its cluster is idle.
const ENDED_AFTER_MS: u64 = 2 * PROBE_INTERVAL_MS;

/// Base backups and log objects of one timeline, which are to be deleted.
type TimelineObjects = (Vec<BaseBackup>, Vec<LogObject>);

/// States whether a running archiver or the operator's command deletes expired objects. The
/// operator may delete more, because the command is deliberate.
#[derive(Clone, Copy, Debug)]
pub enum PruneInitiator {
    /// The periodic pruning by `mokv archive run`, which always keeps the latest state of each
    /// archived cluster.
    Archiver {
        /// The number of the timeline (one cluster's archived history) that this archiver writes,
        /// or `None` until it has confirmed that this history is its cluster's. `--retention` can
        /// shorten the retention of this timeline only.
        own_timeline: Option<u32>,
        /// The current reading of the archiver's uptime clock, which advances only while an
        /// archiver runs.
        uptime_ms: u64,
    },
    /// The command `mokv archive prune`, for the timeline (one cluster's archived history) with
    /// this number, or for all. Unlike an archiver, it also counts periods in which no archiver ran
    /// toward an object's age, up to the last time in the archive. A timeline's latest state is
    /// deleted only if its number is given.
    Operator(Option<u32>),
}

/// The options of a pruning.
#[derive(Clone, Copy, Debug)]
pub struct PruneOptions {
    /// The archiver or command that prunes.
    pub initiator: PruneInitiator,
    /// The value of `--retention`, if it is set.
    pub retention_ms: Option<u64>,
    /// True to only report what would be deleted.
    pub is_dry_run: bool,
}

impl PruneOptions {
    /// Returns the retention to apply to one cluster's archived history: `--retention`, or else the
    /// value in its last log segment. An archiver applies the flag only to its own cluster, so that
    /// it cannot delete another cluster's backups early. Until it knows which history is its own,
    /// the flag can only lengthen a stored retention.
    fn retention_of(&self, catalog: &TimelineCatalog) -> Option<u64> {
        let stored = stored_retention_ms(catalog);
        match self.initiator {
            PruneInitiator::Archiver { own_timeline: None, .. } => {
                stored.and(stored.max(self.retention_ms))
            }
            PruneInitiator::Archiver { own_timeline: Some(own), .. }
                if own != catalog.timeline.number =>
            {
                stored
            }
            PruneInitiator::Archiver { .. } | PruneInitiator::Operator(_) => {
                self.retention_ms.or(stored)
            }
        }
    }
}

/// The result of a pruning in one timeline.
#[derive(Debug, Default)]
pub struct PruneOutcome {
    /// The number of the timeline (one cluster's archived history) that was pruned.
    pub timeline: u32,
    /// The retention that was applied. Without one, nothing is deleted.
    pub retention_ms: Option<u64>,
    /// The number of deleted objects.
    pub object_count: usize,
    /// The total size of the deleted objects.
    pub bytes: u64,
    /// The oldest base backup that is kept.
    pub oldest_kept: Option<BaseBackup>,
    /// The error for a corrupt base backup, because of which earlier objects were kept.
    pub corruption: Option<ArchiveError>,
    /// Set if this cluster has not been archived for longer than its retention, and the archive has
    /// a later state of another cluster. Its last backup and log are kept and only reported,
    /// because they may be the only copy of its data. The operator can delete them with
    /// `mokv archive prune --timeline`.
    pub expired_timeline: Option<ExpiredTimeline>,
    /// The retention stored in the log, if the operator passed `--timeline` with a shorter
    /// `--retention`, but that cluster's history cannot be deleted whole. Nothing is deleted then,
    /// so that a mistyped number cannot erase the history of production.
    pub blocking_retention_ms: Option<u64>,
}

/// The archived history of a cluster that has not been archived for longer than its retention. It
/// may be the only copy of that cluster's data, so it is kept until the operator deletes it with
/// `mokv archive prune --timeline`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiredTimeline {
    /// The number that identifies this history in the archive, as `--timeline` takes it.
    pub timeline: u32,
    /// The retention that the last segment of its log records.
    pub retention_ms: u64,
    /// The time of its last log entry or backup, whichever is later.
    pub ended_ms: u64,
    /// The size of its objects.
    pub bytes: u64,
    /// True if a full backup is left. Without one, as after an interrupted deletion, the remaining
    /// log cannot be restored.
    pub has_base: bool,
}

impl ExpiredTimeline {
    /// Describes one cluster's archived history if all of it is older than its retention and the
    /// archive has a later state of another cluster, so that the operator may delete it. `whole` is
    /// its complete listing, and `all` has at least the latest part of every other history.
    #[must_use]
    pub fn of(whole: &TimelineCatalog, all: &[TimelineCatalog]) -> Option<ExpiredTimeline> {
        let retention_ms = stored_retention_ms(whole)?;

        is_expired_timeline(whole, all, retention_ms).then(|| ExpiredTimeline {
            timeline: whole.timeline.number,
            retention_ms,
            ended_ms: last_ms(whole),
            bytes: whole.size().1,
            has_base: !whole.bases.is_empty(),
        })
    }
}

/// The times up to which archived objects have expired: the current reading of each of three
/// clocks, minus the retention.
///
/// One clock is not enough, because a date that jumps ahead would expire the whole archive. An
/// object must be older than `wall_ms`, and also older than `uptime_ms` or `operator_ms`, which
/// such a jump does not move.
#[derive(Clone, Copy)]
struct ExpiryCutoff {
    /// The cutoff on the wall clock, which is the date.
    wall_ms: u64,
    /// The cutoff on the uptime clock, which advances only while an archiver runs.
    uptime_ms: u64,
    /// For `mokv archive prune`, the last wall-clock time in the archive minus the retention. For
    /// an archiver it is 0, and expires nothing. With it, the command can also delete objects that
    /// grew old while no archiver ran. It is not applied to an object that is dated before its
    /// predecessor, because the clock was wrong then.
    operator_ms: u64,
}

impl ExpiryCutoff {
    fn new(
        initiator: PruneInitiator,
        all: &[TimelineCatalog],
        now_ms: u64,
        retention_ms: u64,
    ) -> ExpiryCutoff {
        let (uptime_ms, operator_ms) = match initiator {
            PruneInitiator::Archiver { uptime_ms, .. } => (uptime_ms, 0),
            PruneInitiator::Operator(_) => {
                let tips = all.iter().filter_map(|catalog| catalog.tip);
                let last_ms = tips.map(|tip| tip.extent.to_ms).max();
                (catalog::latest_uptime_ms(all).unwrap_or(0), last_ms.unwrap_or(0))
            }
        };

        ExpiryCutoff {
            wall_ms: now_ms.saturating_sub(retention_ms),
            uptime_ms: uptime_ms.saturating_sub(retention_ms),
            operator_ms: operator_ms.saturating_sub(retention_ms),
        }
    }

    /// Returns true if an object is older than the retention. `time_ms` is the wall-clock time at
    /// which it was written, and `uptime_ms` the total running time of archivers then. `latest_ms`
    /// is the greatest wall-clock time of all objects up to this one. A lower `time_ms` shows that
    /// the clock was wrong, so only `uptime_ms` can confirm the object's age.
    fn has_expired(self, time_ms: u64, uptime_ms: u64, latest_ms: u64) -> bool {
        let is_in_order = time_ms >= latest_ms;
        let is_expired_by_uptime = match uptime_ms {
            // The older archive format does not record the running time of archivers. That clock
            // starts at the wall-clock time, so compare the object's date with it instead.
            0 => is_in_order && time_ms <= self.uptime_ms,
            _ => is_before([time_ms, uptime_ms], [self.wall_ms, self.uptime_ms]),
        };
        time_ms <= self.wall_ms
            && (is_expired_by_uptime || is_in_order && time_ms <= self.operator_ms)
    }
}

/// Deletes the backups and log objects that no restore within the retention period needs. For each
/// archived cluster, that is everything before the newest backup that is older than the retention.
/// That backup is verified first.
///
/// If the operator names one cluster's history with `--timeline`, deletes it whole, provided that
/// all of it is older than the retention and the archive has a later state of another cluster.
///
/// # Errors
/// When the bucket fails. The next pruning continues the work.
pub fn prune(
    bucket: &Arc<dyn ArchiveBucket>,
    options: PruneOptions,
) -> Result<Vec<PruneOutcome>, ArchiveError> {
    // List the history of every archived cluster, even one without a backup. An interrupted
    // deletion can leave just a log, which must still be reported and deleted.
    let all = TimelineCatalog::read_all(
        &ArchiveTimeline::all(bucket)?,
        Some(RestorePoint::LATEST),
        |_| false,
    )?;
    let named = match options.initiator {
        PruneInitiator::Operator(named) => named,
        PruneInitiator::Archiver { .. } => None,
    };

    let mut results = Vec::new();
    for catalog in &all {
        let timeline = &catalog.timeline;
        if named.is_some_and(|number| number != timeline.number) {
            continue;
        }

        let retention_ms = options.retention_of(catalog);
        let mut pruned =
            PruneOutcome { timeline: timeline.number, retention_ms, ..PruneOutcome::default() };
        if let Some(retention_ms) = retention_ms {
            let cutoff = ExpiryCutoff::new(options.initiator, &all, bucket.now_ms(), retention_ms);
            let (bases, objects) = if named.is_some()
                && let Some(whole_timeline) =
                    whole_timeline_if_expired(timeline, &all, retention_ms, &mut pruned)?
            {
                whole_timeline
            } else if named == Some(timeline.number)
                && let Some(stored_ms) = stored_retention_ms(catalog)
                && retention_ms < stored_ms
            {
                pruned.blocking_retention_ms = Some(stored_ms);
                TimelineObjects::default()
            } else {
                expired_objects(timeline, cutoff, &mut pruned)?
            };

            let sizes = bases.iter().map(|base| base.bytes);
            pruned.bytes = sizes.chain(objects.iter().map(|object| object.bytes)).sum();
            pruned.object_count = bases.len() + objects.len();
            if !options.is_dry_run {
                timeline.delete(&bases, &objects)?;
            }
        }

        // Report a cluster's history that the operator could delete whole. That requires a later
        // state of another cluster in the archive. Check this first, because the complete listing
        // for the age test is slow.
        if named.is_none() && replacement_of(catalog, &all).is_some() {
            pruned.expired_timeline =
                ExpiredTimeline::of(&TimelineCatalog::read(timeline, None)?, &all);
        }
        results.push(pruned);
    }

    Ok(results)
}

fn stored_retention_ms(catalog: &TimelineCatalog) -> Option<u64> {
    catalog.tip?.retention_ms
}

/// Returns the time at which a cluster was last archived: that of its last log entry or its newest
/// backup, whichever is later.
fn last_ms(catalog: &TimelineCatalog) -> u64 {
    let tip_ms = catalog.tip.map(|tip| tip.extent.to_ms);
    let base_ms = catalog.bases.last().map(|base| base.time_ms);

    tip_ms.max(base_ms).unwrap_or(0)
}

/// Returns the most recently written history in the archive that can be restored, if it is not
/// `ended` and reaches a later time. Without such a successor, `ended` holds the archive's latest
/// state and must not be deleted.
fn replacement_of<'a>(
    ended: &TimelineCatalog,
    all: &'a [TimelineCatalog],
) -> Option<&'a TimelineCatalog> {
    let restorable = all.iter().filter(|catalog| !catalog.spans.is_empty());
    let latest = restorable
        .max_by_key(|catalog| catalog.tip.map(|tip| (tip.uptime_ms, tip.extent.to_ms)))?;

    let is_other = latest.timeline.number != ended.timeline.number;
    let is_later = latest.spans.last()?.complete_until_ms > last_ms(ended);
    (is_other && is_later).then_some(latest)
}

/// Returns true if the operator may delete one cluster's archived history whole: all of it is older
/// than `retention_ms`, and a later state of another cluster can be restored from the archive.
pub(super) fn is_expired_timeline(
    whole: &TimelineCatalog,
    all: &[TimelineCatalog],
    retention_ms: u64,
) -> bool {
    let TimelineCatalog { timeline, bases, tip, .. } = whole;
    let initiator = PruneInitiator::Operator(Some(timeline.number));
    let cutoff = ExpiryCutoff::new(initiator, all, timeline.bucket.now_ms(), retention_ms);

    let latest_ms = bases.iter().map(|base| base.time_ms).max().unwrap_or(0);
    let has_expired = |time_ms, uptime_ms| cutoff.has_expired(time_ms, uptime_ms, latest_ms);

    bases.last().is_none_or(|base| has_expired(base.time_ms, base.uptime_ms))
        && tip.is_none_or(|tip| has_expired(last_ms(whole), tip.uptime_ms))
        && replacement_of(whole, all).is_some()
}

/// Returns all objects of one cluster's archived history, if it is older than the retention and a
/// later state of another cluster can be restored. The newest backup of that other cluster is
/// verified first, or the deletion could remove the archive's only intact backup.
fn whole_timeline_if_expired(
    timeline: &ArchiveTimeline,
    all: &[TimelineCatalog],
    retention_ms: u64,
    pruned: &mut PruneOutcome,
) -> Result<Option<TimelineObjects>, ArchiveError> {
    let whole = TimelineCatalog::read(timeline, None)?;
    let Some(replacement) = replacement_of(&whole, all) else { return Ok(None) };
    let newest = replacement.bases.last().expect("an heir is restorable");

    // The archiver of an idle production cluster stores a segment only every 30 s. If a restore
    // drill writes to the same archive, production can therefore look stopped, and a very short
    // `--retention` would delete its history. So if both were archived at the same time, require a
    // longer period without new segments.
    let min_silence_ms = match stored_retention_ms(&whole) {
        Some(stored_ms) if whole.overlaps(replacement) => stored_ms.min(ENDED_AFTER_MS),
        _ => 0,
    };
    let silence_ms = retention_ms.max(min_silence_ms);
    if !is_expired_timeline(&whole, all, silence_ms)
        || !is_intact(&replacement.timeline, newest, pruned)?
    {
        return Ok(None);
    }

    // Verifying the backup took a while. If an archiver has appended to this log meanwhile, its
    // cluster is still in use, so delete nothing.
    let objects = timeline.list(ArchivePosition::default())?;
    let is_unchanged =
        TimelineCatalog::read(timeline, Some(RestorePoint::LATEST))?.tip == whole.tip;

    Ok(is_unchanged.then_some((whole.bases, objects)))
}

/// Returns the backups and log objects to delete: those before the newest intact backup that is
/// older than the retention. That backup is kept, because a restore to the start of the retention
/// period begins with it.
fn expired_objects(
    timeline: &ArchiveTimeline,
    cutoff: ExpiryCutoff,
    pruned: &mut PruneOutcome,
) -> Result<TimelineObjects, ArchiveError> {
    let mut bases = timeline.bases()?;
    let mut latest_ms = 0;
    let expired_flags = Vec::from_iter(bases.iter().map(|base| {
        latest_ms = latest_ms.max(base.time_ms);
        cutoff.has_expired(base.time_ms, base.uptime_ms, latest_ms)
    }));

    pruned.oldest_kept = bases.first().copied();

    for index in (0..bases.len()).rev().filter(|index| expired_flags[*index]) {
        let Some(objects) = unneeded_log(timeline, &bases[index])? else { continue };
        // The backup that is kept must be intact before earlier objects are deleted. Verifying it
        // downloads all of it, so skip that if nothing precedes it.
        if index == 0 && objects.is_empty() || is_intact(timeline, &bases[index], pruned)? {
            pruned.oldest_kept = Some(bases[index]);
            bases.truncate(index);
            return Ok((bases, objects));
        }
    }
    Ok(Default::default())
}

/// Downloads a base backup, and returns true if its checksum is right. Records a corruption in
/// `pruned`.
fn is_intact(
    timeline: &ArchiveTimeline,
    base: &BaseBackup,
    pruned: &mut PruneOutcome,
) -> Result<bool, ArchiveError> {
    match timeline.read_base(base, io::sink(), |_| {}) {
        Err(ArchiveError::Missing(_)) => {}
        Err(corruption @ ArchiveError::Corrupt(..)) => pruned.corruption = Some(corruption),
        read => return read.map(|()| true),
    }
    Ok(false)
}

/// Returns the log objects that a restore from `base` or from a later backup does not need, so that
/// they can be deleted.
///
/// Returns `None` if the log of an earlier backup continues past `base` on a separate branch, whose
/// objects are still needed. Such a branch arises if the last segments were lost, and two archivers
/// then wrote different epoch numbers for a while.
fn unneeded_log(
    timeline: &ArchiveTimeline,
    base: &BaseBackup,
) -> Result<Option<Vec<LogObject>>, ArchiveError> {
    let catalog = TimelineCatalog::read(timeline, None)?;
    let mut ends = catalog
        .bases
        .iter()
        .filter(|other| other.epoch < base.epoch)
        .map(|other| catalog.last_reachable(other));
    if ends.any(|end| end.revision > base.revision && end.time_ms > base.time_ms) {
        return Ok(None);
    }

    let TimelineCatalog { objects, bases, .. } = catalog;
    let later = bases.iter().filter(|other| *other >= base).map(|other| other.revision);
    let revision = later.min().unwrap_or(0).min(base.revision);

    // While the cluster is idle, the log keeps growing by segments that end at the backup's
    // revision. Compare the times as well, so that those from before the backup are deleted.
    let is_needed = |LogObject { extent, .. }: &&LogObject| {
        (extent.last_revision(), extent.to_ms) >= (revision, base.time_ms)
    };
    let first = objects.iter().find(is_needed).or(objects.last()).map(|object| object.extent.start);

    // A restore finds the log that belongs to a backup by their common epoch number, which changes
    // when the archiver reconnects to a possibly replaced cluster. If it changed right after the
    // backup, only an object from before the backup has that number, so keep the last such object.
    let last_of_epoch = objects
        .iter()
        .rfind(|object| object.extent.epoch == base.epoch)
        .map(|object| object.extent.start);
    let first = first.min(last_of_epoch.or(first));

    drop(objects);
    Ok(Some(listed_before(timeline, first.unwrap_or_default())?))
}

/// Lists the log objects that end at or before the position `first`, for deletion. Omits the newest
/// segment whose name an archiver of an older release can parse. Such an archiver must find it and
/// stop at its newer format, or it would start a new log and prune the archive.
fn listed_before(timeline: &ArchiveTimeline, first: ArchivePosition) -> io::Result<Vec<LogObject>> {
    let mut listing = timeline.list(ArchivePosition::default())?;
    let guard = format_1_guard(&listing);
    listing.retain(|LogObject { extent, level, .. }| {
        extent.start < first && extent.end <= first && (*level > 0 || Some(extent.start) != guard)
    });
    Ok(listing)
}

/// Stores `backup` on a full volume, and deletes the cluster's earlier backups and log, all of
/// which are older than the retention. Fails if the last segment is no longer `tip` or the newest
/// backup no longer `newest`, because another archiver has then written meanwhile.
///
/// If the new backup does not fit, the log is deleted first, and only the old backups can be
/// restored until the upload ends. This is the only case in which an archiver gives up its latest
/// restorable state, and it does so only while it holds a later backup of the cluster.
pub(super) fn replace_expired(
    timeline: &ArchiveTimeline,
    (tip, newest): (ArchiveSegmentHeader, Option<BaseBackup>),
    base: &BaseBackup,
    mut backup: impl Read + Seek,
) -> Result<u64, ArchiveError> {
    let bases = timeline.bases()?;
    let objects = listed_before(timeline, tip.extent.start)?;
    if TimelineCatalog::read(timeline, Some(RestorePoint::LATEST))?.tip != Some(tip)
        || bases.last() != newest.as_ref()
    {
        return Err(io::Error::other("another archiver has written meanwhile").into());
    }

    let bytes = io::copy(&mut gzipped(&mut backup), &mut io::sink())?;
    let mut upload = || backup.rewind().and_then(|()| timeline.write_base(base, &mut backup));
    match upload().map_err(ArchiveError::from) {
        Err(error)
            if error.is_full()
                && objects.iter().map(|object| object.bytes).sum::<u64>() >= bytes =>
        {
            timeline.delete(&[], &objects).and_then(|()| upload())?
        }
        uploaded => uploaded?,
    };

    // Verify the new backup before deleting the old ones.
    timeline.read_base(&BaseBackup { bytes, ..*base }, io::sink(), |_| {})?;
    timeline.delete(&bases, &objects)?;
    Ok(bytes)
}
