//! Finds the revision that an archived cluster, the *source*, had at a given time.
//!
//! There are two kinds of evidence. The arrival of a change, or the response to a probe (a
//! linearizable read of the revision), shows that the source had *reached* a revision by then. Only
//! the time at which a probe was sent shows that the source had *not passed* one. The search
//! selects the last revision that was reached by the given time. The result is exact if the next
//! probe saw the same revision.
//!
//! An archiver probes four times a second. If the probes before and after a time differ, the source
//! may have had any revision in between. A restore accepts that silently if the probes are at most
//! 2 s apart, and otherwise warns and names both revisions. It also warns if no probe follows the
//! time.
//!
//! A clock can be wrong, so times need not rise with revisions. Therefore only evidence near the
//! given time counts, and a wrong date affects only the period whose times it recorded. The
//! evidence is in the archive's *base backups* (full backups) and in the *segments* of its log,
//! which are read only as far as the search needs them. Each observation has an *epoch*: the number
//! of a part of the log in which the source provably had one history. Segments in the older format
//! 1 have no probes.

use super::catalog::{RestorableSpan, TimelineCatalog};
use super::layout::{ArchiveError, BaseBackup, LogObject};
use super::restore_point::{RestoreWarning, UnrestorablePoint, UnrestorableReason};
use super::segment::{ArchiveExtent, ArchiveSegment};

/// The uncertainty that is tolerated in archived times. A restore to a time does not warn about an
/// inexact revision if the archiver's reads of the revision before and after that time are at most
/// this far apart.
pub const TOLERANCE_MS: u64 = 2000;
/// The window around a requested restore time in which records of the cluster's revision are
/// considered. It is limited so that records from a period with a wrong clock do not affect other
/// periods. A running archiver stores at least two records in this time.
const NEAR_MS: u64 = 60_000;

/// An observation of the source's revision at some time. For a part of the log that was not read
/// yet, it holds the bounds of all observations in that part.
struct TimeEvidence {
    /// The lowest and the highest revision that the cluster can have had between `from_ms` and
    /// `to_ms`. They are equal for a single observation, and a range for a part of the log that was
    /// not read yet.
    revisions: (u64, u64),
    epoch: u64,
    from_ms: u64,
    to_ms: u64,
    kind: EvidenceKind,
}

enum EvidenceKind {
    /// A log object that was not fetched yet, by its index in the catalog.
    Object(usize),
    /// A segment that was not decoded yet, and the index of its object.
    Segment(usize, Box<ArchiveSegment>),
    /// The source had reached the revision by this time.
    Reached,
    /// The source had no later revision at this time.
    NotPassed,
}

impl TimeEvidence {
    fn from_extent(extent: &ArchiveExtent, kind: EvidenceKind) -> TimeEvidence {
        let ArchiveExtent { start, epoch, from_ms, to_ms, .. } = *extent;
        let revisions = (start.revision.saturating_sub(1), extent.last_revision());
        TimeEvidence { revisions, epoch, from_ms, to_ms, kind }
    }

    fn new(kind: EvidenceKind, revision: u64, epoch: u64, time_ms: u64) -> TimeEvidence {
        TimeEvidence {
            revisions: (revision, revision),
            epoch,
            from_ms: time_ms,
            to_ms: time_ms,
            kind,
        }
    }

    /// Returns the highest revision, and the number of the part of the log (the epoch) that
    /// recorded it. Both are needed to identify a state, because the cluster may have been replaced
    /// between two epochs.
    fn state(&self) -> (u64, u64) {
        (self.revisions.1, self.epoch)
    }
}

struct TimeSearch<'a> {
    catalog: &'a TimelineCatalog,
    time_ms: u64,
    now_ms: u64,
    evidence: Vec<TimeEvidence>,
    /// The first revision of an object that could not be read, and the error.
    loss: Option<(u64, ArchiveError)>,
}

/// Returns the revision that the archived cluster had at `time_ms`, the number of the part of the
/// log (the epoch) that recorded it, and a warning if the cluster may already have had a later
/// revision.
pub(super) fn find(
    catalog: &TimelineCatalog,
    time_ms: u64,
) -> Result<(u64, u64, Option<RestoreWarning>), UnrestorablePoint> {
    let objects = catalog.objects.iter().enumerate().filter(|(_, object)| object.has_full_extent);
    let objects = objects.map(|(index, object)| {
        TimeEvidence::from_extent(&object.extent, EvidenceKind::Object(index))
    });
    let bases = catalog.bases.iter().filter(|base| !is_bypassed(catalog, base, time_ms));
    let bases = bases.map(|base| {
        TimeEvidence::new(EvidenceKind::Reached, base.revision, base.epoch, base.time_ms)
    });
    let evidence = objects.chain(bases).collect();

    let now_ms = catalog.timeline.bucket.now_ms();
    let mut search = TimeSearch { catalog, time_ms, now_ms, evidence, loss: None };
    search.bisect()?;

    // The search starts with only the ranges of revisions and times of the log's objects. Download
    // and decode an object only if it could decide the result, and repeat until the result rests on
    // exact records alone.
    let [nearest, reached, conflict, before, after] = loop {
        let decisive = search.decisive_evidence();
        let is_unread = |index: &usize| {
            matches!(
                search.evidence[*index].kind,
                EvidenceKind::Object(_) | EvidenceKind::Segment(..)
            )
        };
        let Some(index) = decisive.into_iter().flatten().find(is_unread) else {
            break decisive.map(|index| {
                Some(&search.evidence[index?]).map(|evidence| (evidence.state(), evidence.to_ms))
            });
        };
        let unread = search.evidence.swap_remove(index);
        search.read(unread.kind)?;
    };

    // The result is exact if the archiver's first read of the revision after the requested time
    // returned the same revision. The last record before that time must also be no older than the
    // retention. Otherwise the clock may have been behind, and pruning may have deleted the
    // segments that would show it.
    let retention_ms = catalog.tip.and_then(|tip| tip.retention_ms).unwrap_or(u64::MAX);
    let is_exact = reached
        .zip(after)
        .is_some_and(|((state, _), (next_state, _))| state == next_state)
        && nearest.is_some_and(|(_, nearest_ms)| time_ms - nearest_ms <= retention_ms.max(NEAR_MS));
    if !is_exact && let Some((first, loss)) = search.loss {
        return Err(catalog.unreadable_error(first, loss));
    }

    let ((revision, epoch), _) = reached.ok_or_else(|| catalog.outside_spans_error(0))?;
    if let Some(((earlier, _), _)) = conflict {
        return Err(catalog.error(UnrestorableReason::Ambiguous, [Some(earlier), Some(revision)]));
    }

    let warning = after.map_or(
        RestoreWarning::NoLaterProbe(catalog.revisions().1),
        |((revision, _), until_ms)| {
            let is_brief = before.is_some_and(|(_, sent_ms)| until_ms - sent_ms <= TOLERANCE_MS);
            RestoreWarning::BetweenProbes { revision, until_ms, is_brief }
        },
    );
    Ok((revision, epoch, (!is_exact).then_some(warning)))
}

/// Returns true if the backup `base` must be ignored in the search for the revision at `time_ms`,
/// because it may be from a replaced cluster. That is so if no log continues it, while the log of
/// another backup passes through its revision and beyond `time_ms`. This happens if the first
/// segment after a reconnect was lost, and a second archiver continued the log from before it.
fn is_bypassed(catalog: &TimelineCatalog, base: &BaseBackup, time_ms: u64) -> bool {
    let passes = |RestorableSpan { first, last, .. }: &RestorableSpan| {
        (first.revision..=last.revision).contains(&base.revision)
            && first.time_ms < base.time_ms
            && base.time_ms < time_ms
            && time_ms <= last.time_ms
    };
    catalog.run_of(base).is_none() && catalog.spans.iter().any(passes)
}

impl TimeSearch<'_> {
    /// Finds and reads the segments around the requested time in a log of the older archive format.
    /// Such a log has too many segments to read them all, and their names have no times. So this
    /// does a binary search, which assumes that the times rise.
    fn bisect(&mut self) -> Result<(), UnrestorablePoint> {
        let objects = &self.catalog.objects;
        let mut unknown =
            Vec::from_iter((0..objects.len()).filter(|index| !objects[*index].has_full_extent));
        while !unknown.is_empty() {
            let middle = unknown.len() / 2;
            let count = self.evidence.len();
            self.read(EvidenceKind::Object(unknown.remove(middle)))?;
            match self.evidence.get(count) {
                Some(read) if read.from_ms <= self.time_ms => drop(unknown.drain(..middle)),
                Some(_) => unknown.truncate(middle),
                None => {}
            }
        }
        Ok(())
    }

    /// Returns the indexes of the records that determine the cluster's revision at the requested
    /// time, in this order:
    ///
    /// 1. the latest record from before that time;
    /// 2. the record with the highest revision that was reached by then;
    /// 3. a later read that returned a lower revision, which shows that a clock was set back;
    /// 4. the archiver's last read of the revision before that time;
    /// 5. its first read after that time.
    ///
    /// An index may refer to an unread part of the log that could contain such a record. The caller
    /// then reads that part and asks again.
    fn decisive_evidence(&self) -> [Option<usize>; 5] {
        let time_ms = self.time_ms;
        let all = self.evidence.iter().zip(0..);
        let reached = all.clone().filter(|(item, _)| {
            !matches!(item.kind, EvidenceKind::NotPassed) && item.from_ms <= time_ms
        });
        let Some(nearest) = reached.clone().max_by_key(|(item, _)| item.to_ms) else {
            return [None; 5];
        };

        let near_ms = nearest.0.to_ms.min(time_ms).saturating_sub(NEAR_MS);
        let last =
            reached.filter(|(item, _)| item.to_ms >= near_ms).max_by_key(|(item, _)| item.state());
        let revision = last.map_or(0, |(item, _)| item.revisions.1);

        let probes = |from_ms: u64, to_ms: u64| {
            let probes =
                all.clone().filter(|(item, _)| !matches!(item.kind, EvidenceKind::Reached));
            probes.filter(move |(item, _)| item.to_ms >= from_ms && item.from_ms <= to_ms)
        };

        let before = probes(time_ms.saturating_sub(TOLERANCE_MS), time_ms)
            .max_by_key(|(item, _)| item.to_ms);
        let after = probes(time_ms, self.now_ms.saturating_add(TOLERANCE_MS));
        let after = after
            .filter(|(item, _)| item.revisions.1 >= revision)
            .min_by_key(|(item, _)| item.from_ms);

        let until_ms =
            after.map_or(0, |(item, _)| item.from_ms).max(time_ms.saturating_add(NEAR_MS));
        let later = probes(time_ms.saturating_add(TOLERANCE_MS), until_ms);
        let conflict = later
            .filter(|(item, _)| item.revisions.0 < revision)
            .min_by_key(|(item, _)| item.from_ms);

        [Some(nearest), last, conflict, before, after].map(|chosen| Some(chosen?.1))
    }

    /// Replaces an unread part of the log by its details. Downloading an object gives the ranges of
    /// revisions and times of its segments, and decoding a segment gives the exact time of each
    /// revision.
    fn read(&mut self, unread: EvidenceKind) -> Result<(), UnrestorablePoint> {
        let TimelineCatalog { timeline, objects, .. } = self.catalog;
        let (extent, read) = match unread {
            EvidenceKind::Object(index) => {
                let of = |segment: ArchiveSegment| {
                    TimeEvidence::from_extent(
                        &{ segment.header.extent },
                        EvidenceKind::Segment(index, segment.into()),
                    )
                };
                let add = |all: Vec<ArchiveSegment>| {
                    // In the older archive format, the listing does not read every segment, and
                    // assumes that each ends where the next one starts. If this one turns out to
                    // end earlier, an object after it is missing.
                    let end = all[all.len() - 1].header.extent.end.revision;
                    if end < objects[index].extent.end.revision {
                        self.loss.get_or_insert_with(|| (end, timeline.missing_error(end)));
                    }
                    self.evidence.extend(all.into_iter().map(of));
                };
                (objects[index].extent, timeline.read_segments(&objects[index]).map(add))
            }
            EvidenceKind::Segment(index, segment) => {
                (segment.header.extent, self.add(&objects[index], &segment))
            }
            EvidenceKind::Reached | EvidenceKind::NotPassed => return Ok(()),
        };

        match read {
            Err(loss) if loss.is_loss() => {
                self.loss = self.loss.take().or(Some((extent.start.revision, loss)))
            }
            read => read.map_err(|error| self.catalog.unreadable_error(0, error))?,
        }
        Ok(())
    }

    /// Decodes a segment, and adds its changes and probes as evidence.
    fn add(&mut self, object: &LogObject, segment: &ArchiveSegment) -> Result<(), ArchiveError> {
        let content =
            segment.content().map_err(|cause| self.catalog.timeline.decode_error(object, cause))?;
        let extent = segment.header.extent;
        let mut add = |kind, revision, time_ms| {
            self.evidence.push(TimeEvidence::new(kind, revision, extent.epoch, time_ms));
        };

        let mut next = extent.start.revision;
        for together in content.changes.chunk_by(|one, other| one.time_ms == other.time_ms) {
            // The older archive format stores no reads of the cluster's revision, so nothing else
            // shows until when the previous revision was current. If the watch delivered this
            // change live, assume that it was written when it arrived.
            if segment.header.is_format_1() && !together[0].is_late {
                add(EvidenceKind::NotPassed, next - 1, together[0].time_ms);
            }
            next += together.len() as u64;
            add(EvidenceKind::Reached, next - 1, together[0].time_ms);
        }

        for probe in content.probes {
            add(EvidenceKind::NotPassed, probe.revision, probe.sent_ms);
            add(EvidenceKind::Reached, probe.revision, probe.received_ms);
        }
        Ok(())
    }
}
