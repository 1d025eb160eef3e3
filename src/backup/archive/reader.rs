//! Reads an archive: chooses the timeline for a restore point, assembles the state at that point from a base backup and the log, and verifies objects.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::ops::Range;

use bytes::Bytes;

use super::catalog::{Catalog, MAX_LISTINGS};
use super::layout::{Base, Error, Timeline};
use super::log::Part;
use super::moment::{Moment, Point, Reason, Refusal};
use super::prune::has_outlived;
use super::segment::Segment;
use super::times::TOLERANCE_MS;
use crate::backup::{self, Backup, Changes, Progress};
use crate::proto::mvccpb::KeyValue;

/// The resources that reading an archive needs from the local machine.
pub trait Host {
    /// A temporary file.
    type Scratch: Read + Write + Seek + Send + 'static;

    /// Creates a temporary file.
    fn scratch(&self) -> io::Result<Self::Scratch>;

    /// Returns the memory limit for the table of keys that is built while a base backup is read.
    fn memory_bytes(&self) -> usize;

    /// Returns a callback that shows the progress of a long step.
    fn progress(&self) -> impl Progress;
}

/// The result of verifying every object of an archive.
#[derive(Debug, Default)]
pub struct Verified {
    /// The number of intact base backups.
    pub bases: usize,
    /// The number of intact revisions.
    pub revisions: u64,
    /// The errors for corrupt or missing objects.
    pub losses: Vec<Error>,
}

/// The listings of an archive's timelines, among which a restore must choose.
pub struct Reader {
    /// The timelines that have an object, the oldest first.
    pub catalogs: Vec<Catalog>,
}

impl Reader {
    /// Lists timelines. With `since`, the listings may omit what only earlier restore points need.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn open(timelines: &[Timeline], since: Option<Moment>) -> Result<Reader, Error> {
        let has_latest = |newer: &Catalog| since == Some(Moment::END) && !newer.bases.is_empty();

        Ok(Reader { catalogs: Catalog::read_all(timelines, since, has_latest)? })
    }

    /// Returns the listing of a timeline.
    #[must_use]
    pub fn catalog(&self, timeline: u32) -> Option<&Catalog> {
        self.catalogs.iter().find(|it| it.timeline.number == timeline)
    }

    /// Returns the timeline to read by default: the newest one that has a base backup or a change. If `at` is a time, only timelines that had begun by then count. Skips a timeline if an overlapping one was written for a whole retention after it ended.
    #[must_use]
    pub fn choose(&self, at: Option<Moment>) -> Option<&Catalog> {
        let time_ms = if let Some(Moment::Time(it)) = at { it } else { u64::MAX };
        let mut all =
            self.catalogs.iter().filter(|it| !it.bases.is_empty() || it.stranded().is_some());
        let begun = all.clone().filter(|it| it.begin_ms <= time_ms);
        let newest = begun.clone().rfind(|it| !begun.clone().any(|other| other.outlasts(it)));
        newest.or(all.next()).or(self.catalogs.last())
    }

    /// Returns the oldest timeline that was still being written after `chosen` began, unless it ended a whole retention before the last write to `chosen`.
    #[must_use]
    pub fn overlapping(&self, chosen: &Catalog) -> Option<&Catalog> {
        self.catalogs.iter().find(|it| it.overlaps(chosen) && !chosen.outlasts(it))
    }

    /// Returns a timeline that overlaps `chosen`, but ended a whole retention before the last write to `chosen`.
    #[must_use]
    pub fn outlasted(&self, chosen: &Catalog) -> Option<&Catalog> {
        self.catalogs.iter().rfind(|it| chosen.outlasts(it))
    }

    /// Returns the earlier timeline that most likely has the user's data, if the source of `chosen` was rolled back.
    ///
    /// After the loss of all its disks, a cluster starts again at revision 1, so `chosen` has none of the earlier data. That can happen twice, so a timeline that was itself rolled back is the last choice.
    #[must_use]
    pub fn higher(&self, chosen: &Catalog) -> Option<&Catalog> {
        let higher = self.catalogs.iter().filter(|earlier| self.is_behind(chosen, earlier));
        higher.max_by_key(|candidate| {
            let is_trusted =
                !self.catalogs.iter().any(|earlier| self.is_behind(candidate, earlier));
            (is_trusted, candidate.spans.last().map(|span| span.current_ms))
        })
    }

    /// Returns true if `later` began below the last revision of `earlier`, and `earlier` has not expired yet.
    ///
    /// The check uses the first revision of `later`, because a few lock operations can take an empty cluster past a low revision. A restore with a bump begins above all earlier timelines, so it never counts as a rollback.
    fn is_behind(&self, later: &Catalog, earlier: &Catalog) -> bool {
        let Some((first, end)) = later.first_revision().zip(earlier.end()) else { return false };
        if later.timeline.number <= earlier.timeline.number || first >= end.revision {
            return false;
        }

        // Format 1 stores no retention, so such a timeline never expires.
        let stored = [earlier, later].into_iter().find_map(|catalog| catalog.tip?.retention_ms);
        let Some(retention_ms) = stored else { return true };
        if !has_outlived(earlier, &self.catalogs, retention_ms) {
            return true;
        }

        // After a long outage, `earlier` may have expired before the empty cluster even starts. So keep reporting the rollback while `later` has a lower revision and is younger than the retention.
        later.spans.last().is_none_or(|span| {
            let age_ms = span.current_ms.saturating_sub(later.begin_ms);
            span.last.revision < end.revision && age_ms < retention_ms
        })
    }

    /// Rejects a timeline that was chosen by default if its source was rolled back, so that the user must choose explicitly.
    ///
    /// # Errors
    /// When [`Reader::higher`] finds an earlier timeline.
    pub fn check_not_gone_back(&self, chosen: &Catalog) -> Result<(), Refusal> {
        match self.higher(chosen) {
            Some(_) => Err(chosen.refusal(Reason::GoneBack, [None; 2])),
            None => Ok(()),
        }
    }

    /// Returns the number of the timeline to monitor, the time of its newest restorable state, and the age of that state, which is `None` if the time is in the future.
    ///
    /// If timelines overlap, the oldest is reported, so that the archiver of a restore drill cannot hide a dead archiver of production.
    #[must_use]
    pub fn age(&self) -> Option<(u32, u64, Option<u64>)> {
        let chosen = self.choose(None)?;
        let Catalog { timeline, spans, .. } = self.overlapping(chosen).unwrap_or(chosen);
        let time_ms = spans.last()?.current_ms;
        let now_ms = timeline.bucket.now_ms();
        let age_ms = (time_ms <= now_ms + TOLERANCE_MS).then(|| now_ms.saturating_sub(time_ms));
        Some((timeline.number, time_ms, age_ms))
    }

    /// Resolves a restore point in the default timeline. `None` selects the latest state.
    ///
    /// # Errors
    /// When the point cannot be restored, or is ambiguous.
    pub fn locate(&self, at: Option<Moment>) -> Result<Point, Refusal> {
        let empty = Refusal { timeline: 0, reason: Reason::NoBase, nearest: [None; 2] };
        let catalog = self.choose(at).ok_or(empty)?;
        if let Some(other) = self.overlapping(catalog) {
            return Err(catalog.refusal(Reason::Overlap(other.timeline.number), [None; 2]));
        }
        self.check_not_gone_back(catalog)?;

        // A merge may have deleted an object since the listing. List again, until the same object is missing twice in a row.
        let mut found = catalog.locate(at);
        let mut missed = String::new();
        for _ in 0..MAX_LISTINGS {
            match &found {
                Err(Refusal { reason: Reason::Unreadable(Error::Missing(name)), .. })
                    if *name != missed =>
                {
                    missed.clone_from(name);
                    found = catalog.listed_again(at.is_none().then_some(Moment::END))?.locate(at);
                }
                _ => break,
            }
        }
        found
    }
}

impl Catalog {
    fn listed_again(&self, since: Option<Moment>) -> Result<Catalog, Refusal> {
        let catalog =
            Catalog::read(&self.timeline, since).map_err(|error| self.broken(0, error))?;
        Ok(Catalog { trusts_seams: self.trusts_seams, ..catalog })
    }

    /// Returns the state at a point, with its history. If a base backup is missing or corrupt, falls back on another one.
    ///
    /// # Errors
    /// When the base backups or the log that lead to the point cannot be read, or the source may have been replaced at a reconnect point in between.
    pub fn backup(&self, point: &Point, host: &impl Host) -> Result<Backup, Refusal> {
        let mut lost = BTreeMap::<Base, Error>::new();
        let mut whole = None;
        loop {
            let catalog = whole.as_ref().unwrap_or(self);
            // Fall back only on a base backup of the same epoch, since another epoch may have another history.
            let is_usable = |it: &Base| lost.keys().all(|lost| lost != it && lost.era == it.era);
            let Some(base) = catalog.bases_of(point).into_iter().find(is_usable) else {
                let later = catalog.bases.iter().filter(|it| !lost.contains_key(it));
                let after = later.map(|it| it.revision).find(|it| *it > point.revision);
                let (base, loss) =
                    lost.pop_first().ok_or_else(|| catalog.outside(point.revision))?;
                let mut refusal = catalog.broken(base.revision.min(point.revision), loss);
                refusal.nearest[1] = after;
                return Err(refusal);
            };

            match self.open_base(&base, host) {
                Ok(mut backup) => {
                    let warn =
                        |loss| format!("{loss}; using the base at revision {}", base.revision);
                    backup.warnings.extend(lost.values().map(warn));
                    if let Some(crossing) = &point.crossing {
                        let wanted = (point.revision, crossing);
                        let warning = catalog.check_crossing(wanted, (&base, &mut backup), host)?;
                        backup.warnings.push(warning);
                    }
                    return catalog.replay(&base, backup, point, host);
                }
                Err(loss) if loss.is_loss() => drop(lost.insert(base, loss)),
                Err(error) => return Err(self.broken(0, error)),
            }

            // The first listing may have left out earlier base backups, so list the whole timeline.
            whole = Some(self.listed_again(None)?);
        }
    }

    /// Downloads and verifies a base backup.
    pub(super) fn open_base(&self, base: &Base, host: &impl Host) -> Result<Backup, Error> {
        let mut file = host.scratch()?;
        let progress = host.progress();
        let out = BufWriter::with_capacity(1 << 20, &mut file);
        self.timeline.read_base(base, out, |bytes| progress("downloading", bytes, base.bytes))?;
        let backup = Backup::open(file, false, host.memory_bytes(), &progress);
        let backup = backup.map_err(|error| self.base_failed(base, error))?;
        match backup.summary.revision {
            revision if revision == base.revision => Ok(backup),
            other => Err(Error::Damaged(
                self.timeline.base_name(base),
                format!("it has revision {other}"),
            )),
        }
    }

    pub(super) fn base_failed(&self, base: &Base, error: backup::Error) -> Error {
        match error.is_damage() {
            true => Error::Damaged(self.timeline.base_name(base), error.to_string()),
            false => io::Error::other(error.to_string()).into(),
        }
    }

    /// Continues `backup`, which was read from `base`, with the log up to `point`. The segments are first copied to a temporary file, because a restore reads them several times.
    fn replay(
        &self,
        base: &Base,
        backup: Backup,
        point: &Point,
        host: &impl Host,
    ) -> Result<Backup, Refusal> {
        let failed = |error: io::Error| self.broken(0, error.into());
        let file = host.scratch().map_err(failed)?;
        let progress = host.progress();
        let mut replayed = Replayed { file, parts: Vec::new(), next: 0, read_bytes: 0, bytes: 0 };
        let mut ttls = BTreeMap::new();

        let last = point.revision;
        let eras = point.crossing.as_ref().map_or(base.era..=base.era, |it| it.eras.clone());
        let total = self.log(base.revision + 1, last).left_bytes;

        for part in self.changes(base.revision + 1, last) {
            let Part { segment, first, changes, leases } = part?;
            if !eras.contains(&segment.head.extent.era) {
                return Err(self.broken(first, self.timeline.missing(first)));
            }

            // If only a part of the segment is replayed, take only the leases that this part uses. A later revision may have reused a lease id with another TTL.
            let is_whole = segment.head.extent.last() <= last;
            let named = changes.iter().filter(|_| !is_whole).flat_map(|it| it.events());
            let named = BTreeSet::from_iter(named.map(|it| it.lease));
            ttls.extend(
                leases
                    .into_iter()
                    .filter(|(id, ttl_s)| *ttl_s > 0 && (is_whole || named.contains(id))),
            );

            let bytes = segment.encode();
            let skipped = (first - segment.head.extent.start.revision) as usize;
            replayed.file.write_all(&bytes).map_err(failed)?;
            replayed.parts.push((bytes.len(), skipped..skipped + changes.len()));
            replayed.bytes += bytes.len() as u64;
            progress("reading the log", replayed.bytes.min(total), total);
        }

        let replayed = backup.replay(replayed, last, &ttls, &progress);
        replayed.map_err(|error| self.broken(base.revision, self.base_failed(base, error)))
    }

    /// Returns the revisions from `first` to `last`. A hole is an error.
    pub fn changes(&self, first: u64, last: u64) -> impl Iterator<Item = Result<Part, Refusal>> {
        self.log(first, last).map(|read| {
            let (first, cause) = match read {
                Ok(Part { segment, first, .. }) if segment.head.extent.is_hole() => {
                    let last = segment.head.extent.last();
                    (first, Error::Missing(format!("the log from revision {first} to {last}")))
                }
                Ok(part) => return Ok(part),
                Err(failure) => failure,
            };
            Err(self.listed_again(None)?.broken(first, cause))
        })
    }

    /// Reads every object, and adds the findings to `verified`.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn verify(&self, host: &impl Host, verified: &mut Verified) -> Result<(), Error> {
        let progress = host.progress();
        let mut losses = self.losses.clone();
        let mut log = self.whole_log();
        let total = log.left_bytes;
        while let Some(read) = log.next() {
            progress("verifying the log", total.saturating_sub(log.left_bytes), total);
            match read {
                Ok(part) => verified.revisions += part.changes.len() as u64,
                Err((first, loss)) if loss.is_loss() => drop(losses.insert(first, loss)),
                Err((_, error)) => return Err(error),
            }
        }

        drop(progress);
        let mut lost_bases = Vec::new();
        for base in &self.bases {
            match self.open_base(base, host) {
                Ok(_) => verified.bases += 1,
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
        verified.losses.extend(losses.into_values().chain(lost_bases.into_iter().map(|it| it.1)));
        Ok(())
    }
}

/// The log segments of a restore, kept in a temporary file because the restore reads them several times.
struct Replayed<F> {
    file: F,
    /// For each segment: its encoded size, and the indexes of the changes to replay.
    parts: Vec<(usize, Range<usize>)>,
    next: usize,
    read_bytes: u64,
    bytes: u64,
}

impl<F: Read + Seek + Send + 'static> Changes for Replayed<F> {
    fn rewind(&mut self) -> io::Result<()> {
        self.next = 0;
        self.read_bytes = 0;
        self.file.rewind()
    }

    fn next(&mut self) -> io::Result<Option<Vec<KeyValue>>> {
        let Some((len, wanted)) = self.parts.get(self.next).cloned() else { return Ok(None) };
        let mut bytes = vec![0; len];
        self.file.read_exact(&mut bytes)?;
        self.next = self.next + 1;
        self.read_bytes = self.read_bytes + len as u64;
        let content = Segment::take(&mut Bytes::from(bytes)).and_then(|it| it.known_content());
        let changes = content.map_err(io::Error::other)?.changes;
        Ok(Some(changes[wanted].iter().flat_map(|it| it.events()).collect()))
    }

    fn position(&self) -> (u64, u64) {
        (self.read_bytes, self.bytes)
    }
}
