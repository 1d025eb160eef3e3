//! Reads an archive: chooses the timeline for a restore point, assembles the state at that point
//! from a base backup and the log, and verifies objects.
//!
//! A *timeline* is the archived history of one cluster, the *source*. Its *catalog* is a listing of
//! its *base backups*, which are full backups, and of its log, whose *segments* hold the changes. A
//! *hole* is a range of revisions that the log missed. At a *reconnect point*, the archiver could
//! not prove that the source still had the same history, so a new *epoch* of the log begins.
//!
//! A restore normally reads the newest timeline. The user must choose one in two cases: if two
//! timelines *overlap* in time, as during a restore drill, or if the source was *rolled back*, so
//! that its timeline began below the last revision of an earlier one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::ops::Range;

use bytes::Bytes;

use super::catalog::{MAX_LISTINGS, TimelineCatalog};
use super::layout::{ArchiveError, ArchiveTimeline, BaseBackup};
use super::log::SegmentSlice;
use super::prune::is_expired_timeline;
use super::restore_point::{ResolvedPoint, RestorePoint, UnrestorablePoint, UnrestorableReason};
use super::segment::ArchiveSegment;
use super::times::TOLERANCE_MS;
use crate::backup::{self, EtcdHashCheck, EventSource, ProgressFn, VerifiedBackup};
use crate::proto::mvccpb::KeyValue;

/// The resources that reading an archive needs from the local machine.
pub trait ArchiveReaderHost {
    /// A temporary file.
    type TempFile: Read + Write + Seek + Send + 'static;

    /// Creates a temporary file.
    fn temp_file(&self) -> io::Result<Self::TempFile>;

    /// Returns the memory limit for the table of keys that is built while a base backup is read.
    fn memory_bytes(&self) -> usize;

    /// Returns a callback that shows the progress of a long step.
    fn progress(&self) -> impl ProgressFn;
}

/// The result of verifying every object of an archive.
#[derive(Debug, Default)]
pub struct ArchiveVerifyReport {
    /// The number of intact base backups.
    pub base_count: usize,
    /// The number of intact revisions.
    pub revision_count: u64,
    /// The errors for corrupt or missing objects.
    pub losses: Vec<ArchiveError>,
}

/// The listings of an archive's timelines, among which a restore must choose.
pub struct ArchiveReader {
    /// One listing for each timeline (the archived history of one cluster) that is not empty, the
    /// oldest first.
    pub catalogs: Vec<TimelineCatalog>,
}

impl ArchiveReader {
    /// Lists the backups and the log of each archived cluster. `since` is the earliest revision or
    /// time that the caller wants to restore, and objects that only earlier ones need may be left
    /// out. `None` lists everything.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn open(
        timelines: &[ArchiveTimeline],
        since: Option<RestorePoint>,
    ) -> Result<ArchiveReader, ArchiveError> {
        let has_latest = |newer: &TimelineCatalog| {
            since == Some(RestorePoint::LATEST) && !newer.bases.is_empty()
        };

        Ok(ArchiveReader { catalogs: TimelineCatalog::read_all(timelines, since, has_latest)? })
    }

    /// Returns the listing of the timeline (one cluster's archived history) with this number, if it
    /// was listed.
    #[must_use]
    pub fn catalog(&self, timeline: u32) -> Option<&TimelineCatalog> {
        self.catalogs.iter().find(|catalog| catalog.timeline.number == timeline)
    }

    /// Chooses which cluster's history to read if the user passes no `--timeline`: the newest one
    /// that has a backup or a change. If `at` is a time, only histories that had begun by then
    /// count. A history is skipped if another cluster was archived alongside it and for a whole
    /// retention period after it stopped, as happens after a restore drill.
    #[must_use]
    pub fn choose(&self, at: Option<RestorePoint>) -> Option<&TimelineCatalog> {
        let time_ms =
            if let Some(RestorePoint::Time(requested_ms)) = at { requested_ms } else { u64::MAX };
        let mut all = self
            .catalogs
            .iter()
            .filter(|catalog| !catalog.bases.is_empty() || catalog.unreachable_end().is_some());
        let begun = all.clone().filter(|catalog| catalog.begin_ms <= time_ms);
        let newest =
            begun.clone().rfind(|catalog| !begun.clone().any(|other| other.outlasts(catalog)));
        newest.or(all.next()).or(self.catalogs.last())
    }

    /// Returns the oldest history of another cluster that was still being archived after `chosen`
    /// began. Either could be the one that the user wants, so a restore then requires `--timeline`.
    /// A history that stopped a whole retention period before the last write to `chosen` does not
    /// count.
    #[must_use]
    pub fn overlapping(&self, chosen: &TimelineCatalog) -> Option<&TimelineCatalog> {
        self.catalogs.iter().find(|other| other.overlaps(chosen) && !chosen.outlasts(other))
    }

    /// Returns the history of another cluster that was archived alongside `chosen`, but stopped a
    /// whole retention period before the last write to `chosen`. A restore passes over it, and only
    /// warns that it exists.
    #[must_use]
    pub fn outlasted(&self, chosen: &TimelineCatalog) -> Option<&TimelineCatalog> {
        self.catalogs.iter().rfind(|other| chosen.outlasts(other))
    }

    /// Returns the earlier archived history that most likely has the user's data, if `chosen` began
    /// below its last revision.
    ///
    /// That happens when a cluster loses all its disks and starts again at revision 1, so that
    /// `chosen` has none of the earlier data. It can happen twice, so a history that itself began
    /// with such a drop is the last choice.
    #[must_use]
    pub fn pre_rollback_timeline(&self, chosen: &TimelineCatalog) -> Option<&TimelineCatalog> {
        let candidates =
            self.catalogs.iter().filter(|earlier| self.is_rolled_back_from(chosen, earlier));
        candidates.max_by_key(|candidate| {
            let is_trusted =
                !self.catalogs.iter().any(|earlier| self.is_rolled_back_from(candidate, earlier));
            (is_trusted, candidate.spans.last().map(|span| span.complete_until_ms))
        })
    }

    /// Returns true if the archived history `later` began below the last revision of `earlier`,
    /// which suggests that the cluster restarted without its data. That stops counting once
    /// `earlier` is older than its retention.
    ///
    /// The comparison uses the first revision of `later` rather than its last, because a few lock
    /// operations can take an empty cluster past the end of a short `earlier`. A deliberate restore
    /// that bumps the revision begins above all earlier histories, so it never counts.
    fn is_rolled_back_from(&self, later: &TimelineCatalog, earlier: &TimelineCatalog) -> bool {
        let Some((first, end)) = later.first_revision().zip(earlier.end()) else { return false };
        if later.timeline.number <= earlier.timeline.number || first >= end.revision {
            return false;
        }

        // The drop in revision is reported until the earlier history is older than its retention.
        // The older archive format stores no retention, so if neither history has one, it is always
        // reported.
        let stored = [earlier, later].into_iter().find_map(|catalog| catalog.tip?.retention_ms);
        let Some(retention_ms) = stored else { return true };
        if !is_expired_timeline(earlier, &self.catalogs, retention_ms) {
            return true;
        }

        // The earlier history is older than its retention, but after a long outage that can be so
        // before the cluster even restarts without its data. So keep reporting the loss while the
        // new history has a lower revision and is itself younger than the retention.
        later.spans.last().is_none_or(|span| {
            let age_ms = span.complete_until_ms.saturating_sub(later.begin_ms);
            span.last.revision < end.revision && age_ms < retention_ms
        })
    }

    /// Rejects the history that was chosen by default if it began below the last revision of an
    /// earlier one. Its cluster may have restarted without its data, so the user must choose with
    /// `--timeline` rather than restore a nearly empty store by accident.
    ///
    /// # Errors
    /// When [`ArchiveReader::pre_rollback_timeline`] finds an earlier timeline.
    pub fn check_not_rolled_back(&self, chosen: &TimelineCatalog) -> Result<(), UnrestorablePoint> {
        match self.pre_rollback_timeline(chosen) {
            Some(_) => Err(chosen.error(UnrestorableReason::RolledBack, [None; 2])),
            None => Ok(()),
        }
    }

    /// Returns how stale the archive is, for monitoring: the number of a timeline (one cluster's
    /// archived history), the time of its newest restorable state, and the age of that state. The
    /// age is `None` if the time is in the future.
    ///
    /// If several clusters were archived at the same time, the oldest timeline is reported, so that
    /// the archiver of a restore drill cannot hide a dead archiver of production.
    #[must_use]
    pub fn age(&self) -> Option<(u32, u64, Option<u64>)> {
        let chosen = self.choose(None)?;
        let TimelineCatalog { timeline, spans, .. } = self.overlapping(chosen).unwrap_or(chosen);
        let time_ms = spans.last()?.complete_until_ms;
        let now_ms = timeline.bucket.now_ms();
        let age_ms = (time_ms <= now_ms + TOLERANCE_MS).then(|| now_ms.saturating_sub(time_ms));
        Some((timeline.number, time_ms, age_ms))
    }

    /// Resolves a restore point in the default timeline. `None` selects the latest state.
    ///
    /// # Errors
    /// When the point cannot be restored, or is ambiguous.
    pub fn locate(&self, at: Option<RestorePoint>) -> Result<ResolvedPoint, UnrestorablePoint> {
        let empty = UnrestorablePoint {
            timeline: 0,
            reason: UnrestorableReason::NoBase,
            nearest: [None; 2],
        };
        let catalog = self.choose(at).ok_or(empty)?;
        if let Some(other) = self.overlapping(catalog) {
            return Err(
                catalog.error(UnrestorableReason::Overlap(other.timeline.number), [None; 2])
            );
        }
        self.check_not_rolled_back(catalog)?;

        // A merge may have deleted an object since the listing. List again, until the same object
        // is missing twice in a row.
        let mut found = catalog.locate(at);
        let mut missed = String::new();
        for _ in 0..MAX_LISTINGS {
            match &found {
                Err(UnrestorablePoint {
                    reason: UnrestorableReason::Unreadable(ArchiveError::Missing(name)),
                    ..
                }) if *name != missed => {
                    missed.clone_from(name);
                    found =
                        catalog.relist(at.is_none().then_some(RestorePoint::LATEST))?.locate(at);
                }
                _ => break,
            }
        }
        found
    }
}

impl TimelineCatalog {
    /// Lists the same backups and log again, because a merge or a pruning may have changed them.
    /// The result keeps the user's `--cross-seams` setting.
    fn relist(&self, since: Option<RestorePoint>) -> Result<TimelineCatalog, UnrestorablePoint> {
        let catalog = TimelineCatalog::read(&self.timeline, since)
            .map_err(|error| self.unreadable_error(0, error))?;
        Ok(TimelineCatalog { trusts_reconnects: self.trusts_reconnects, ..catalog })
    }

    /// Returns the store's state at `point`, with its history, by replaying the log on top of a
    /// full backup. If that backup is missing or corrupt, falls back on another one.
    ///
    /// # Errors
    /// When the backups or the log that lead to the point cannot be read, or the replay crosses a
    /// reconnect of the archiver at which the cluster may have been replaced.
    pub fn backup(
        &self,
        point: &ResolvedPoint,
        host: &impl ArchiveReaderHost,
    ) -> Result<VerifiedBackup, UnrestorablePoint> {
        let mut lost = BTreeMap::<BaseBackup, ArchiveError>::new();
        let mut whole = None;
        loop {
            let catalog = whole.as_ref().unwrap_or(self);
            // If a backup is missing or corrupt, fall back only on one with the same epoch number.
            // A different number means that the archiver reconnected in between, and may have
            // reached a replaced cluster with other data.
            let is_usable = |candidate: &BaseBackup| {
                lost.keys().all(|lost| lost != candidate && lost.epoch == candidate.epoch)
            };
            let Some(base) = catalog.bases_of(point).into_iter().find(is_usable) else {
                let later = catalog.bases.iter().filter(|candidate| !lost.contains_key(candidate));
                let after = later
                    .map(|candidate| candidate.revision)
                    .find(|revision| *revision > point.revision);
                let (base, loss) =
                    lost.pop_first().ok_or_else(|| catalog.outside_spans_error(point.revision))?;
                let mut error = catalog.unreadable_error(base.revision.min(point.revision), loss);
                error.nearest[1] = after;
                return Err(error);
            };

            match self.open_base(&base, host) {
                Ok(mut backup) => {
                    let warn =
                        |loss| format!("{loss}; using the base at revision {}", base.revision);
                    backup.warnings.extend(lost.values().map(warn));
                    if let Some(path) = &point.replay_path {
                        let wanted = (point.revision, path);
                        let warning =
                            catalog.check_replay_path(wanted, (&base, &mut backup), host)?;
                        backup.warnings.push(warning);
                    }
                    return catalog.replay(&base, backup, point, host);
                }
                Err(loss) if loss.is_loss() => drop(lost.insert(base, loss)),
                Err(error) => return Err(self.unreadable_error(0, error)),
            }

            // The first listing may have left out earlier base backups, so list the whole timeline.
            whole = Some(self.relist(None)?);
        }
    }

    /// Downloads and verifies a base backup.
    pub(super) fn open_base(
        &self,
        base: &BaseBackup,
        host: &impl ArchiveReaderHost,
    ) -> Result<VerifiedBackup, ArchiveError> {
        let mut file = host.temp_file()?;
        let progress = host.progress();
        let out = BufWriter::with_capacity(1 << 20, &mut file);
        self.timeline.read_base(base, out, |bytes| progress("downloading", bytes, base.bytes))?;
        let backup =
            VerifiedBackup::open(file, EtcdHashCheck::Require, host.memory_bytes(), &progress);
        let backup = backup.map_err(|error| self.base_error(base, error))?;
        match backup.summary.revision {
            revision if revision == base.revision => Ok(backup),
            other => Err(ArchiveError::Corrupt(
                self.timeline.base_name(base),
                format!("it has revision {other}"),
            )),
        }
    }

    pub(super) fn base_error(&self, base: &BaseBackup, error: backup::BackupError) -> ArchiveError {
        match error.is_corruption() {
            true => ArchiveError::Corrupt(self.timeline.base_name(base), error.to_string()),
            false => io::Error::other(error.to_string()).into(),
        }
    }

    /// Continues `backup`, which was read from `base`, with the log up to `point`. The segments are
    /// first copied to a temporary file, because a restore reads them several times.
    fn replay(
        &self,
        base: &BaseBackup,
        backup: VerifiedBackup,
        point: &ResolvedPoint,
        host: &impl ArchiveReaderHost,
    ) -> Result<VerifiedBackup, UnrestorablePoint> {
        let failed = |error: io::Error| self.unreadable_error(0, error.into());
        let file = host.temp_file().map_err(failed)?;
        let progress = host.progress();
        let mut staged =
            StagedSegments { file, segments: Vec::new(), next_index: 0, read_bytes: 0, bytes: 0 };
        let mut ttls = BTreeMap::new();

        let last = point.revision;
        let epochs =
            point.replay_path.as_ref().map_or(base.epoch..=base.epoch, |path| path.epochs.clone());
        let total = self.log(base.revision + 1, last).remaining_bytes;

        for part in self.changes(base.revision + 1, last) {
            let SegmentSlice { segment, first_revision: first, changes, leases, .. } = part?;
            if !epochs.contains(&segment.header.extent.epoch) {
                return Err(self.unreadable_error(first, self.timeline.missing_error(first)));
            }

            // If only a part of the segment is replayed, take only the leases that this part uses.
            // A later revision may have reused a lease id with another TTL.
            let is_whole = segment.header.extent.last_revision() <= last;
            let used_leases =
                changes.iter().filter(|_| !is_whole).flat_map(|change| change.events());
            let used_leases = BTreeSet::from_iter(used_leases.map(|event| event.lease));
            ttls.extend(
                leases
                    .into_iter()
                    .filter(|(id, ttl_s)| *ttl_s > 0 && (is_whole || used_leases.contains(id))),
            );

            let bytes = segment.encode();
            let skipped = (first - segment.header.extent.start.revision) as usize;
            staged.file.write_all(&bytes).map_err(failed)?;
            staged.segments.push((bytes.len(), skipped..skipped + changes.len()));
            staged.bytes += bytes.len() as u64;
            progress("reading the log", staged.bytes.min(total), total);
        }

        let replayed = backup.replay(staged, last, &ttls, &progress);
        replayed.map_err(|error| self.unreadable_error(base.revision, self.base_error(base, error)))
    }

    /// Returns the revisions from `first` to `last`. A hole (a range that the archiver missed) is
    /// an error.
    pub fn changes(
        &self,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = Result<SegmentSlice, UnrestorablePoint>> {
        self.log(first, last).map(|read| {
            let (first, cause) = match read {
                Ok(SegmentSlice { segment, first_revision: first, .. })
                    if segment.header.extent.is_hole() =>
                {
                    let last = segment.header.extent.last_revision();
                    (
                        first,
                        ArchiveError::Missing(format!("the log from revision {first} to {last}")),
                    )
                }
                Ok(part) => return Ok(part),
                Err(failure) => failure,
            };
            Err(self.relist(None)?.unreadable_error(first, cause))
        })
    }

    /// Reads every object, and adds the findings to `report`.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn verify(
        &self,
        host: &impl ArchiveReaderHost,
        report: &mut ArchiveVerifyReport,
    ) -> Result<(), ArchiveError> {
        let progress = host.progress();
        let mut losses = self.losses.clone();
        let mut log = self.whole_log();
        let total = log.remaining_bytes;
        while let Some(read) = log.next() {
            progress("verifying the log", total.saturating_sub(log.remaining_bytes), total);
            match read {
                Ok(part) => report.revision_count += part.changes.len() as u64,
                Err((first, loss)) if loss.is_loss() => drop(losses.insert(first, loss)),
                Err((_, error)) => return Err(error),
            }
        }

        drop(progress);
        let mut lost_bases = Vec::new();
        for base in &self.bases {
            match self.open_base(base, host) {
                Ok(_) => report.base_count += 1,
                Err(loss) if loss.is_loss() => lost_bases.push((base, loss)),
                Err(error) => return Err(error),
            }
        }

        // Objects that an archiver has pruned during the verification are not lost.
        let kept = self.timeline.bases()?.first().copied();
        if kept.as_ref() != self.bases.first() {
            losses.retain(|revision, _| kept.is_some_and(|kept| *revision > kept.revision));
            lost_bases.retain(|(base, _)| kept.is_some_and(|kept| **base >= kept));
        }
        report
            .losses
            .extend(losses.into_values().chain(lost_bases.into_iter().map(|(_, loss)| loss)));
        Ok(())
    }
}

/// The log segments of a restore, kept in a temporary file because the restore reads them several
/// times.
struct StagedSegments<F> {
    file: F,
    /// For each segment: its encoded size, and the indexes of the changes to replay.
    segments: Vec<(usize, Range<usize>)>,
    next_index: usize,
    read_bytes: u64,
    bytes: u64,
}

impl<F: Read + Seek + Send + 'static> EventSource for StagedSegments<F> {
    fn rewind(&mut self) -> io::Result<()> {
        self.next_index = 0;
        self.read_bytes = 0;
        self.file.rewind()
    }

    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>> {
        let Some((len, wanted)) = self.segments.get(self.next_index).cloned() else {
            return Ok(None);
        };
        let mut bytes = vec![0; len];
        self.file.read_exact(&mut bytes)?;
        self.next_index += 1;
        self.read_bytes += len as u64;
        let content = ArchiveSegment::take(&mut Bytes::from(bytes))
            .and_then(|segment| segment.content_unvalidated());
        let changes = content.map_err(io::Error::other)?.changes;
        Ok(Some(changes[wanted].iter().flat_map(|change| change.events()).collect()))
    }

    fn position(&self) -> (u64, u64) {
        (self.read_bytes, self.bytes)
    }
}
