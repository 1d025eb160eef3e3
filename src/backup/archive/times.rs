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

/// The maximum uncertainty of a time that is accepted without a warning.
pub const TOLERANCE_MS: u64 = 2000;
/// The distance from the requested time within which an observation of the source's revision
/// counts. A running archiver stores at least two observations in this period.
const NEAR_MS: u64 = 60_000;

/// An observation of the source's revision at some time. For a part of the log that was not read
/// yet, it holds the bounds of all observations in that part.
struct TimeEvidence {
    /// The lowest and the highest revision that the observations can have.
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

    /// Returns the highest revision and the epoch, which together identify a state of the source.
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

/// Returns the revision and the epoch that the source had at a time, and a warning if they are not
/// exact.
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

    // Read objects and segments on demand, until all decisive evidence consists of real
    // observations.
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

    // The result is exact if the next probe (a read of the source's revision) saw the same
    // revision. The nearest evidence must also be within the retention. Beyond it, pruning may have
    // deleted the segments that would show that a clock was behind.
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

/// Returns true if no log continues `base`, while another part of the log passes through its
/// revision and beyond `time_ms`. Such a base backup may have another history, so it is ignored as
/// evidence. This happens if the segment that began its epoch was lost, and a second archiver
/// continued the old epoch.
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
    /// Reads the segments in the older format 1 around the requested time. The catalog lacks their
    /// times, so this does a binary search, and assumes that the times rise.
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

    /// Returns the indexes of the evidence that decides the search, in this order:
    ///
    /// 1. the nearest observation before the requested time;
    /// 2. the last revision that was reached by then;
    /// 3. a later probe with a lower revision, which shows that a clock was set back;
    /// 4. the last probe before the time;
    /// 5. the first probe after the time.
    ///
    /// An index may refer to an unread part of the log that could contain such evidence.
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

    /// Reads an object or decodes a segment, and adds the finer evidence that it contains.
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
                    // The catalog assumed that this unread segment of format 1 ends where the next
                    // one starts. If it ends earlier, an object is missing.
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
            // The older format 1 stores no reads of the source's revision. So if a change arrived
            // while a watch was open, its arrival counts as the time of its write.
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
