//! Lists the objects of a *timeline*, the archived history of one cluster, and works out which
//! revisions can be restored from them.
//!
//! A restore starts from a *base backup*, which is a full backup, and replays the log. The log
//! consists of *segments* with consecutive revisions, and of *packs*, which are merged segments. A
//! *run* is an unbroken part of the log. It ends at a lost object, at a *hole* (revisions that the
//! cluster compacted before they were archived), or at a *reconnect point*, where the archiver
//! could not prove that the cluster still had the same history. Each reconnect point begins a new
//! *epoch*. A *span* is a range of revisions that base backups and runs can restore together.
//!
//! Restores, `mokv archive status` and the archiver's lag all rely on this listing. It detects
//! every missing object, because it knows the *extent* (the revisions and times) of each: a pack
//! has its extent in its name, and a segment in its header. The older format 1 has no packs, and a
//! week can have 600,000 segments, so only the newest of those are read, and the rest are assumed
//! to be complete.
//!
//! In a bucket with object lock, a listing also scans the markers of deleted objects, which is
//! slow. So a restore of the latest state lists only what follows each timeline's newest base
//! backup, and skips a timeline without base backups if a newer timeline has one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::clock::is_before;
use super::layout::{ArchiveError, ArchiveTimeline, BaseBackup, LogObject};
use super::restore_point::{
    ResolvedPoint, RestorePoint, TimedRevision, UnrestorablePoint, UnrestorableReason,
};
use super::segment::{
    ArchiveExtent, ArchivePosition, ArchiveSegment, ArchiveSegmentHeader, HEADER_PREFIX_BYTES,
};

/// The maximum number of times that the log is listed, if merging or pruning keeps changing it
/// meanwhile.
pub(super) const MAX_LISTINGS: usize = 8;
/// The maximum number of segment headers that are fetched in one batch.
const HEADER_BATCH_SIZE: usize = 32;
/// The number of small segments in the older format 1 that one listing reads. The extents of the
/// others are inferred from their names.
const FORMAT_1_BUDGET: usize = 96;
/// The weight in [`FORMAT_1_BUDGET`] of a large segment in the older archive format. That format
/// has no separate header, so a listing must download such a segment whole to learn its revisions.
const FORMAT_1_LARGE_COST: usize = 16;
/// To be fast, a listing of the log starts at the revision of the oldest backup that is needed. If
/// that misses the segment that contains this revision, the listing starts again further back. The
/// distance grows by this factor each time.
const LOOKBACK_FACTOR: u64 = 16;

/// A range of revisions that can be restored, unless the content of an object is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestorableSpan {
    /// The revision of the oldest base backup in the span.
    pub first: TimedRevision,
    /// The last revision before the log ends, or before revisions that were never archived or whose
    /// object is lost.
    pub last: TimedRevision,
    /// The state at `last` includes every write that was acknowledged before this time.
    pub complete_until_ms: u64,
    /// The first and the last epoch of the span. An epoch is a part of the log in which the source
    /// provably had one history.
    pub(super) epochs: (u64, u64),
    /// The index in `TimelineCatalog::runs` of the unbroken part of the log with which this range
    /// of revisions ends. `None` if the range is a single backup that no log continues.
    run: Option<usize>,
}

/// The backups and log objects of one timeline (the archived history of one cluster), as a listing
/// of the bucket found them, and the revisions that can be restored from them.
pub struct TimelineCatalog {
    /// The handle for reading the listed objects from the bucket.
    pub timeline: ArchiveTimeline,
    /// The base backups, oldest first.
    pub bases: Vec<BaseBackup>,
    /// The ranges of revisions that can be restored, oldest first.
    pub spans: Vec<RestorableSpan>,
    /// The missing or corrupt parts of the log, keyed by their first revision.
    pub losses: BTreeMap<u64, ArchiveError>,
    /// The header of the newest readable segment, which tells where the log ends and how long it is
    /// retained. `None` if the log has no readable segment.
    pub tip: Option<ArchiveSegmentHeader>,
    /// True if a restore may replay the log across a reconnect of the archiver, although no later
    /// base backup confirms that the source cluster stayed the same (`--cross-seams`).
    pub trusts_reconnects: bool,
    /// The time at which archiving of this cluster began, or `u64::MAX` if that is unknown. A
    /// restore to an earlier time looks in the history of an earlier cluster.
    pub(super) begin_ms: u64,
    /// The revision of the oldest base backup, even if a partial listing has left it out of
    /// `bases`.
    pub(super) oldest_base_revision: Option<u64>,
    /// The error for a corrupt object after the last readable segment. An archiver never overwrites
    /// an object, and this one has the name that the next segment needs, so the log cannot be
    /// continued.
    pub(super) corrupt_tail: Option<ArchiveError>,
    /// The objects of the log in order, starting with the one that has the oldest base backup's
    /// revision.
    pub(super) objects: Vec<LogObject>,
    /// The unbroken parts of the log, in order. A part ends where revisions were never archived,
    /// where an object is lost, or where the archiver reconnected and could not prove that the
    /// cluster was still the same.
    pub(super) runs: Vec<ArchiveExtent>,
}

impl TimelineCatalog {
    /// Lists the backups and the log of one cluster's archived history. `since` is the earliest
    /// revision or time that the caller wants to restore, and objects that only earlier ones need
    /// may be left out. `None` lists everything.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(
        timeline: &ArchiveTimeline,
        since: Option<RestorePoint>,
    ) -> Result<TimelineCatalog, ArchiveError> {
        let mut lost = Vec::new();
        for _ in 1..MAX_LISTINGS {
            // An object that is merged or pruned during a listing looks lost, but only in that
            // listing. So list again until no new loss appears.
            let catalog = TimelineCatalog::list(timeline, since)?;
            if catalog.losses.keys().all(|revision| lost.contains(revision)) {
                return Ok(catalog);
            }
            lost = catalog.losses.into_keys().collect();
        }
        TimelineCatalog::list(timeline, since)
    }

    /// Lists each timeline (the archived history of one cluster) that is not empty, the oldest
    /// first.
    ///
    /// Skips a timeline without backups if `is_sufficient` accepts a newer one, because listing it
    /// can be very slow. It may be a deleted timeline, and in a bucket with S3 Object Lock, the
    /// listing would scan a delete marker for every object that it ever had.
    pub(super) fn read_all(
        timelines: &[ArchiveTimeline],
        since: Option<RestorePoint>,
        is_sufficient: impl Fn(&TimelineCatalog) -> bool,
    ) -> Result<Vec<TimelineCatalog>, ArchiveError> {
        let mut catalogs = Vec::new();
        for timeline in timelines.iter().rev() {
            if catalogs.iter().any(&is_sufficient) && timeline.bases()?.is_empty() {
                continue;
            }

            let catalog = TimelineCatalog::read(timeline, since)?;
            if catalog.size().0 > 0 || !catalog.losses.is_empty() {
                catalogs.push(catalog);
            }
        }

        catalogs.reverse();
        Ok(catalogs)
    }

    /// Lists the backups and the log once, without the retries of `read`. If the caller only wants
    /// to restore `since` or later, the listing may start at the last backup before that point.
    fn list(
        timeline: &ArchiveTimeline,
        since: Option<RestorePoint>,
    ) -> Result<TimelineCatalog, ArchiveError> {
        let mut bases = timeline.bases()?;
        let begin_ms = bases.iter().map(|base| base.time_ms).min().unwrap_or(u64::MAX);
        let oldest_base_revision = bases.iter().map(|base| base.revision).min();

        // `since` is the earliest point that the caller wants to restore. Find the last backup at
        // or before it, so that earlier backups and their log need not be listed.
        let needed = match since {
            Some(RestorePoint::LATEST) => bases.len().checked_sub(1),
            // Skipping the start of the log only pays off in the older archive format, whose many
            // small segments are never merged. A backup with `uptime_ms` set shows that the archive
            // has the current format, so list everything.
            _ if bases.iter().any(|base| base.uptime_ms > 0) => None,
            Some(RestorePoint::Revision(wanted)) => {
                bases.iter().rposition(|base| base.revision <= wanted)
            }
            Some(RestorePoint::Time(wanted_ms)) => {
                bases.iter().rposition(|base| base.time_ms <= wanted_ms)
            }
            None => None,
        };
        let earlier = Vec::from_iter(bases.drain(..needed.unwrap_or(0)).map(|base| base.revision));
        let oldest = bases.iter().map(|base| base.revision).min().unwrap_or(0);
        let previous = earlier.into_iter().rfind(|revision| *revision < oldest).unwrap_or(0);

        // In a bucket with S3 Object Lock, each segment that a merge has deleted leaves a delete
        // marker, which slows listings down. So start listing at the revision of the oldest needed
        // backup, and go further back only if that misses the log object that continues the backup.
        let is_merged = needed.is_some() && bases[0].uptime_ms > 0;
        let distances =
            std::iter::successors(Some(0), |distance| Some((distance * LOOKBACK_FACTOR).max(1)));
        let near = distances.map(|distance| oldest.saturating_sub(distance));
        let near = near.take_while(|start| is_merged && *start > previous);
        for revision in near.chain([previous]).filter(|start| *start > 0) {
            let objects = timeline.list(ArchivePosition { revision, idle_count: 0 })?;
            let first = objects.first().map_or(u64::MAX, |object| object.extent.start.revision);
            // The listing reaches far enough back if it includes the backup's own revision. If the
            // cluster was idle, pruning may have deleted the segment with that revision, so in the
            // current format a log that begins with the next revision is enough.
            let max_first = if is_merged { oldest + 1 } else { oldest };
            if first <= max_first {
                let catalog = TimelineCatalog::new(
                    timeline,
                    bases.clone(),
                    objects,
                    begin_ms,
                    oldest_base_revision,
                )?;
                if first <= oldest || catalog.run_of(&bases[0]).is_some() {
                    return Ok(catalog);
                }
            }
        }

        TimelineCatalog::new(
            timeline,
            bases,
            timeline.list(ArchivePosition::default())?,
            begin_ms,
            oldest_base_revision,
        )
    }

    /// Builds a catalog from listed objects: reads the segment headers, and finds the restorable
    /// spans.
    pub(super) fn new(
        timeline: &ArchiveTimeline,
        bases: Vec<BaseBackup>,
        mut objects: Vec<LogObject>,
        begin_ms: u64,
        oldest_base_revision: Option<u64>,
    ) -> Result<TimelineCatalog, ArchiveError> {
        let oldest = bases.iter().map(|base| base.revision).min().unwrap_or(0);
        objects.dedup_by(|later, earlier| earlier.covers(later));

        let mut catalog = TimelineCatalog {
            timeline: timeline.clone(),
            bases,
            spans: Vec::new(),
            losses: BTreeMap::new(),
            tip: None,
            trusts_reconnects: false,
            begin_ms,
            oldest_base_revision,
            corrupt_tail: None,
            objects,
            runs: Vec::new(),
        };

        catalog.read_headers(oldest)?;
        let stored_ms = catalog.tip.map(|tip| tip.begin_ms).filter(|time_ms| *time_ms > 0);
        catalog.begin_ms = begin_ms.min(stored_ms.unwrap_or(u64::MAX));

        catalog.find_runs(oldest);
        catalog.find_spans();
        Ok(catalog)
    }

    /// Determines the revisions and times that each log object covers, by reading the headers of
    /// those whose name does not say. Works backward from the end of the log to the revision
    /// `oldest`. Drops earlier objects, missing or corrupt ones, and those whose range conflicts
    /// with the next object's.
    fn read_headers(&mut self, oldest: u64) -> Result<(), ArchiveError> {
        // Filter `objects` in place while walking backward: those that are kept collect in
        // `objects[kept..]`.
        let mut kept = self.objects.len();
        let mut budget = FORMAT_1_BUDGET;
        let mut prefixes = BTreeMap::new();
        let mut last_kept = 0;

        for index in (0..self.objects.len()).rev() {
            let mut object = self.objects[index];
            let next = self.objects.get(kept).map(|successor| successor.extent);
            let start = object.extent.start;
            let is_adjacent = last_kept == index + 1;

            match next {
                Some(next) if next.start.revision <= oldest => break,
                Some(_) if object.has_full_extent => {}
                // A log in the older archive format can have too many segments to read them all,
                // and this listing has reached its limit. Assume without reading it that this
                // segment ends where the next one starts.
                Some(next) if budget == 0 && is_adjacent && start.revision > next.hole_end => {
                    object.extent = ArchiveExtent { start, end: next.start, ..next };
                }
                _ => {
                    if !object.has_full_extent && !prefixes.contains_key(&start) {
                        let batch = self.objects[..=index]
                            .iter()
                            .rev()
                            .take(HEADER_BATCH_SIZE.min(budget + 1));
                        let batch =
                            Vec::from_iter(batch.filter(|listed| !listed.has_full_extent).copied());
                        let read = self.timeline.fetch(&batch, HEADER_PREFIX_BYTES);
                        prefixes =
                            batch.iter().map(|listed| listed.extent.start).zip(read).collect();
                    }

                    let Some(header) = self.header(&object, prefixes.remove(&start))? else {
                        continue;
                    };
                    let cost =
                        if object.bytes > HEADER_PREFIX_BYTES { FORMAT_1_LARGE_COST } else { 1 };
                    budget = budget.saturating_sub(if header.is_format_1() { cost } else { 0 });
                    object.extent =
                        if object.has_full_extent { object.extent } else { header.extent };
                    object.has_full_extent = true;
                    self.tip.get_or_insert(header);
                }
            }

            // Objects may overlap: two archivers can merge different groups of segments, and a
            // delayed archiver can store a segment that was already merged. Accept an overlap only
            // if both objects belong to the same unbroken part of the log, so that they hold the
            // same events.
            let ArchiveExtent { end, hole_end, epoch, .. } = object.extent;
            let fits = |next: ArchiveExtent| {
                end <= next.start
                    || end < next.end && (hole_end, epoch) == (next.hole_end, next.epoch)
            };

            if next.is_some() && object.extent.last_revision() < oldest {
                break;
            } else if next.is_none_or(fits) {
                kept -= 1;
                last_kept = index;
                self.objects[kept] = object;
            }
        }

        self.objects.drain(..kept);
        Ok(())
    }

    /// Returns the header of the last segment in an object. If the object is missing or corrupt,
    /// records that in `losses` and returns `None`. `prefix` has the object's first bytes, if they
    /// were fetched already.
    fn header(
        &mut self,
        object: &LogObject,
        prefix: Option<Result<Bytes, ArchiveError>>,
    ) -> Result<Option<ArchiveSegmentHeader>, ArchiveError> {
        let last = |all: Vec<ArchiveSegment>| all[all.len() - 1].header;
        let read = prefix.transpose().and_then(|prefix| match prefix {
            Some(whole) if object.bytes <= HEADER_PREFIX_BYTES => {
                self.timeline.split_segments(object, whole).map(last)
            }
            prefix => match prefix.map(|mut prefix| ArchiveSegmentHeader::take(&mut prefix)) {
                Some(Ok(Some(header))) if header.extent.start == object.extent.start => Ok(header),
                _ => self.timeline.read_segments(object).map(last),
            },
        });
        match read {
            Err(loss) if loss.is_loss() => {
                if self.tip.is_none() && matches!(loss, ArchiveError::Corrupt(..)) {
                    self.corrupt_tail = Some(loss.clone());
                }
                self.losses.insert(object.extent.start.revision, loss);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Groups the objects into unbroken runs, and records each gap between two objects as a loss.
    fn find_runs(&mut self, oldest: u64) {
        let mut expected = if self.bases.is_empty() { u64::MAX } else { oldest + 1 };
        for &LogObject { extent, .. } in &self.objects {
            let has_gap = expected < extent.start.revision;
            if has_gap {
                self.losses
                    .entry(expected)
                    .or_insert_with(|| self.timeline.missing_error(expected));
            }

            let continues = |run: &&mut ArchiveExtent| {
                (run.hole_end, run.epoch) == (extent.hole_end, extent.epoch)
            };
            match self.runs.last_mut().filter(|run| continues(run) && !has_gap) {
                Some(run) => *run = ArchiveExtent { start: run.start, ..extent },
                None => self.runs.push(extent),
            }

            expected = extent.end.revision;
            self.begin_ms = self.begin_ms.min(extent.from_ms);
        }
    }

    /// Returns the index in `runs` of the unbroken part of the log that can be replayed on top of a
    /// base backup.
    pub(super) fn run_of(&self, base: &BaseBackup) -> Option<usize> {
        self.runs.iter().rposition(|run| run.epoch == base.epoch && has_state(run, base.revision))
    }

    /// Computes the range of revisions that each base backup can restore, and joins the ranges that
    /// continue each other into `spans`.
    fn find_spans(&mut self) {
        for base @ &BaseBackup { epoch, revision, time_ms, compacted, .. } in &self.bases {
            let first = TimedRevision { revision, time_ms };
            let run = self.run_of(base);
            let complete_until_ms = run.map_or(time_ms, |index| self.runs[index].complete_until_ms);
            let span = RestorableSpan {
                first,
                last: self.last_reachable(base),
                complete_until_ms,
                epochs: (epoch, epoch),
                run,
            };

            let continues = |earlier: &&mut RestorableSpan| match run {
                _ if earlier.run == run => earlier.last.revision == span.last.revision,
                Some(run) => {
                    compacted <= earlier.last.revision
                        && is_joined_by_reconnects(&self.runs[..=run], earlier)
                }
                None => false,
            };
            match self.spans.last_mut().filter(continues) {
                Some(last_span) => {
                    *last_span = RestorableSpan {
                        first: last_span.first,
                        epochs: (last_span.epochs.0, epoch),
                        ..span
                    }
                }
                None => self.spans.push(span),
            }
        }
    }

    /// Returns the id of the source cluster, or 0 if the log is lost.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.tip.map_or(0, |tip| tip.cluster)
    }

    /// Returns the first and the last revision of the log, with its lost parts.
    #[must_use]
    pub fn revisions(&self) -> (u64, u64) {
        let lost = self.losses.keys().copied();
        let first = lost
            .clone()
            .chain(self.objects.first().map(|object| object.extent.start.revision))
            .min();
        (
            first.unwrap_or(1),
            lost.chain(self.tip.map(|tip| tip.extent.last_revision())).max().unwrap_or(0),
        )
    }

    /// Returns the revision that the source cluster had when archiving into this timeline began, or
    /// a later one if that is no longer known. Readers use it to detect a cluster that restarted
    /// below an earlier timeline's revision.
    ///
    /// The log records the revisions from before archiving began as a hole (a range of missed
    /// revisions), and every segment repeats the end of the most recent hole in `hole_end`. So the
    /// last segment has the answer even after the first ones are pruned. If a later hole has
    /// overwritten `hole_end`, the oldest base backup may be closer, so the lower of the two
    /// revisions is returned.
    #[must_use]
    pub fn first_revision(&self) -> Option<u64> {
        let hole_end = self.tip.map(|tip| tip.extent.hole_end).filter(|revision| *revision > 0);
        hole_end.into_iter().chain(self.oldest_base_revision).min()
    }

    /// Returns the last revision that can be restored.
    #[must_use]
    pub fn end(&self) -> Option<TimedRevision> {
        self.spans.last().map(|span| span.last)
    }

    /// Returns the newest base backup, if an unbroken log leads from it to the last segment.
    pub(super) fn current_base(&self) -> Option<BaseBackup> {
        let is_current =
            self.spans.last()?.run? + 1 == self.runs.len() && self.corrupt_tail.is_none();
        self.bases.last().copied().filter(|_| is_current)
    }

    /// Returns the end of the log if it cannot be restored, because it lies beyond the last
    /// restorable span.
    #[must_use]
    pub fn unreachable_end(&self) -> Option<TimedRevision> {
        let run = self.runs.last()?;
        let reached = self.spans.last().map_or(run.hole_end, |span| span.last.revision);
        (reached < run.last_revision())
            .then(|| TimedRevision { revision: run.last_revision(), time_ms: run.to_ms })
    }

    /// Returns true if archiving of this cluster began before that of `other`, and went on after
    /// `other` began. Two clusters then wrote to the archive at once, as during a restore drill, so
    /// the newer one need not be the one to restore.
    pub(super) fn overlaps(&self, other: &TimelineCatalog) -> bool {
        self.timeline.number < other.timeline.number
            && self.tip.is_some_and(|tip| tip.extent.complete_until_ms > other.begin_ms)
    }

    /// Returns true if this cluster and `other` were archived at the same time, and this one was
    /// still being archived a whole retention period after `other` stopped. A restore then prefers
    /// this one without asking the user.
    pub(super) fn outlasts(&self, other: &TimelineCatalog) -> bool {
        let Some((own, last)) = self.tip.zip(other.tip) else { return false };
        let retention_ms = last.retention_ms.or(own.retention_ms).unwrap_or(u64::MAX);
        let cutoff = [own.extent.complete_until_ms, own.uptime_or_wall_ms()]
            .map(|time_ms| time_ms.saturating_sub(retention_ms));
        (self.overlaps(other) || other.overlaps(self))
            && is_before([last.extent.to_ms, last.uptime_or_wall_ms()], cutoff)
    }

    /// Returns the number of objects, and their size.
    #[must_use]
    pub fn size(&self) -> (usize, u64) {
        let sizes = self
            .bases
            .iter()
            .map(|base| base.bytes)
            .chain(self.objects.iter().map(|object| object.bytes));
        (self.bases.len() + self.objects.len(), sizes.sum())
    }

    /// Returns the last revision that can be restored from a base backup, by replaying the unbroken
    /// part of the log that follows it.
    pub(super) fn last_reachable(&self, base: &BaseBackup) -> TimedRevision {
        let run = self.run_of(base).map(|index| self.runs[index]);
        let (revision, time_ms) =
            run.map_or((base.revision, 0), |run| (run.last_revision(), run.to_ms));
        TimedRevision { revision, time_ms: time_ms.max(base.time_ms) }
    }

    /// Returns the newest range of restorable revisions that contains `revision` as it was in
    /// `epoch`. The epoch matters because the cluster may have been replaced between two epochs, so
    /// that one revision can stand for different states.
    pub(super) fn span_of(&self, revision: u64, epoch: u64) -> Option<&RestorableSpan> {
        self.spans.iter().rfind(|RestorableSpan { first, last, epochs, .. }| {
            (first.revision..=last.revision).contains(&revision)
                && (epochs.0..=epochs.1).contains(&epoch)
        })
    }

    /// Returns true if `revision` is that of the base backup, or is reached by replaying the
    /// unbroken part of the log that follows it.
    pub(super) fn can_reach(&self, base: &BaseBackup, revision: u64) -> bool {
        (base.revision..=self.last_reachable(base).revision).contains(&revision)
    }

    /// Returns the base backups from which a point can be restored, in the order of preference.
    pub(super) fn bases_of(&self, point: &ResolvedPoint) -> Vec<BaseBackup> {
        if let Some(path) = &point.replay_path {
            // The point needs a replay across a reconnect of the archiver. Look up the backups to
            // start from again, because this listing may be more complete than the one that
            // resolved the point.
            return self.replay_path(point.revision).as_ref().unwrap_or(path).earlier_bases.clone();
        }

        // Prefer the newest backup, which leaves the least log to replay. Put backups that were
        // taken after the requested time last, because they may have users and roles that did not
        // exist at that time.
        let ResolvedPoint { revision, epoch, requested_ms, .. } = *point;
        let earlier = self
            .bases
            .iter()
            .rev()
            .filter(|base| base.epoch == epoch && self.can_reach(base, revision));
        let mut bases = Vec::from_iter(earlier.copied());
        bases.sort_by_key(|base| base.time_ms > requested_ms);

        // As a last resort, offer a later backup whose own history still contains the revision.
        let span = self.span_of(revision, epoch).filter(|_| bases.is_empty());
        let epochs = epoch..=span.map_or(epoch, |span| span.epochs.1);
        let has_revision =
            |base: &&BaseBackup| (base.compacted..=base.revision).contains(&revision);
        bases.extend(
            self.bases.iter().filter(has_revision).find(|base| epochs.contains(&base.epoch)),
        );
        bases
    }

    /// Returns an error for this timeline. `nearest` has the closest restorable revisions before
    /// and after the requested point.
    pub(super) fn error(
        &self,
        reason: UnrestorableReason,
        nearest: [Option<u64>; 2],
    ) -> UnrestorablePoint {
        UnrestorablePoint { timeline: self.timeline.number, reason, nearest }
    }

    /// Returns the error for a revision that is in no restorable span, with the nearest revisions
    /// that are.
    pub(super) fn outside_spans_error(&self, revision: u64) -> UnrestorablePoint {
        let before =
            self.spans.iter().map(|span| span.last.revision).filter(|last| *last <= revision).max();
        let after = self
            .spans
            .iter()
            .map(|span| span.first.revision)
            .filter(|first| *first >= revision)
            .min();
        let reason = match (before.and_then(|last| self.losses.get(&(last + 1))), before, after) {
            _ if self.replay_path(revision).is_some() => UnrestorableReason::UnconfirmedReconnect,
            (Some(loss), ..) => UnrestorableReason::Unreadable(loss.clone()),
            _ if self.spans.is_empty() => UnrestorableReason::NoBase,
            (_, Some(_), None) if self.current_base().is_none() => UnrestorableReason::Unreachable,
            (_, Some(_), None) => UnrestorableReason::After,
            (_, None, Some(_)) => UnrestorableReason::Before,
            _ => UnrestorableReason::Hole,
        };
        self.error(reason, [before, after])
    }

    /// Returns the error for a restore point that needs the revisions from `first` on, which cannot
    /// be read.
    pub(super) fn unreadable_error(&self, first: u64, cause: ArchiveError) -> UnrestorablePoint {
        let spans = self.spans.iter().filter(|span| span.first.revision < first);
        let before = spans.map(|span| span.last.revision.min(first - 1)).max();
        let after =
            self.bases.iter().map(|base| base.revision).filter(|revision| *revision >= first).min();
        let nearest = if cause.is_loss() { [before, after] } else { [None; 2] };
        self.error(UnrestorableReason::Unreadable(cause), nearest)
    }
}

/// Returns the greatest stored reading of the uptime clock, which advances only while an archiver
/// runs. The older format 1 stores no such reading, so an archive with only that format gives its
/// last wall-clock time.
pub(super) fn latest_uptime_ms(catalogs: &[TimelineCatalog]) -> Option<u64> {
    let tips = catalogs
        .iter()
        .filter_map(|catalog| catalog.tip)
        .map(|tip| (tip.uptime_ms, tip.uptime_or_wall_ms()));
    let bases = catalogs
        .iter()
        .flat_map(|catalog| &catalog.bases)
        .map(|base| (base.uptime_ms, base.uptime_or_wall_ms()));
    tips.chain(bases).max().map(|(_, uptime_or_wall_ms)| uptime_or_wall_ms)
}

/// Returns true if the log has every revision from the end of `span` to its newest unbroken part,
/// the last of `runs`. Only reconnects of the archiver then lie in between, so the two can be
/// reported as one range of restorable revisions.
fn is_joined_by_reconnects(runs: &[ArchiveExtent], span: &RestorableSpan) -> bool {
    let joined = runs.chunk_by(is_contiguous).next_back().unwrap_or_default();
    joined.iter().any(|run| run.epoch > span.epochs.1 && has_state(run, span.last.revision))
}

/// Returns true if no revision is missing between two consecutive runs (unbroken parts of the log),
/// so that only a reconnect of the archiver separates them.
pub(super) fn is_contiguous(one: &ArchiveExtent, next: &ArchiveExtent) -> bool {
    (one.end.revision, one.hole_end) == (next.start.revision, next.hole_end)
}

/// Returns true if a run (an unbroken part of the log) contains `revision`, or begins directly
/// after it.
pub(super) fn has_state(run: &ArchiveExtent, revision: u64) -> bool {
    (run.hole_end.max(run.start.revision.saturating_sub(1))..=run.last_revision())
        .contains(&revision)
}
