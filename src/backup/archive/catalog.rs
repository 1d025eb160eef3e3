//! Lists the objects of a timeline, and works out which revisions can be restored from them.
//!
//! Restores, `mokv archive status` and the archiver's lag all rely on this listing. It detects every missing object, because it knows the range of each: a pack (merged segments) has its range in its name, and a segment in its header. Format 1 has no packs, and a week can have 600,000 segments, so only the newest of those are read, and the rest are assumed to be complete.
//!
//! In a bucket with object lock, a listing also scans the markers of deleted objects, which is slow. So a restore of the latest state lists only what follows each timeline's newest base backup, and skips a timeline without base backups if a newer timeline has one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::clock::is_before;
use super::layout::{Base, Error, Link, Timeline};
use super::moment::{Mark, Moment, Point, Reason, Refusal};
use super::segment::{Extent, FRONT_BYTES, Head, Position, Segment};

/// The maximum number of times that the log is listed, if merging or pruning keeps changing it meanwhile.
pub(super) const MAX_LISTINGS: usize = 8;
/// The maximum number of segment headers that are fetched in one batch.
const HEADS_AHEAD: usize = 32;
/// Limits how many segments of format 1 a listing reads: the budget, and the cost of a large segment. A small segment costs 1.
const FORMAT_1_BUDGET: (usize, usize) = (96, 16);
/// The factor by which each attempt starts a listing further before a base backup's revision, until the listing includes the segment with that revision.
const BACKOFF: u64 = 16;

/// A range of revisions that can be restored, unless the content of an object is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The revision of the oldest base backup in the span.
    pub first: Mark,
    /// The last revision before a hole, a lost object or the end of the log.
    pub last: Mark,
    /// The state at `last` includes every write that was acknowledged before this time.
    pub current_ms: u64,
    /// The first and the last epoch of the span.
    pub(super) eras: (u64, u64),
    /// The index in `Catalog::runs` of the span's last run, or `None` for a base backup that no log continues.
    run: Option<usize>,
}

/// The objects of a timeline as one listing found them, and the revisions that can be restored from them.
pub struct Catalog {
    /// The timeline.
    pub timeline: Timeline,
    /// The base backups, oldest first.
    pub bases: Vec<Base>,
    /// The ranges of revisions that can be restored, oldest first.
    pub spans: Vec<Span>,
    /// The missing or corrupt parts of the log, keyed by their first revision.
    pub losses: BTreeMap<u64, Error>,
    /// The header of the last segment that can be read.
    pub tip: Option<Head>,
    /// True if a restore may replay across a reconnect point although no later base backup confirms that the source stayed the same (`--cross-seams`).
    pub trusts_seams: bool,
    /// The earliest time in the timeline, or `u64::MAX` if it has none.
    pub(super) begin_ms: u64,
    /// The revision of the oldest base backup, even if a partial listing has left it out of `bases`.
    pub(super) oldest_base: Option<u64>,
    /// The error for a corrupt object after `tip`. Its name is taken, so the log cannot be continued.
    pub(super) blocked: Option<Error>,
    /// The objects of the log in order, starting with the one that has the oldest base backup's revision.
    pub(super) links: Vec<Link>,
    /// The unbroken parts of the log. A hole, a reconnect point or a lost object ends a run.
    pub(super) runs: Vec<Extent>,
}

impl Catalog {
    /// Lists a timeline. With `since`, the listing may omit what only earlier restore points need.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(timeline: &Timeline, since: Option<Moment>) -> Result<Catalog, Error> {
        let mut lost = Vec::new();
        for _ in 1..MAX_LISTINGS {
            // An object that is merged or pruned during a listing looks lost, but only in that listing. So list again until no new loss appears.
            let catalog = Catalog::list(timeline, since)?;
            if catalog.losses.keys().all(|it| lost.contains(it)) {
                return Ok(catalog);
            }
            lost = catalog.losses.into_keys().collect();
        }
        Catalog::list(timeline, since)
    }

    /// Lists the timelines that have an object, the oldest first.
    ///
    /// Skips a timeline without base backups if `suffices` is true for a newer timeline. Its listing would begin at the start of the log, and with object lock would scan a delete marker for each object that a deleted timeline ever had.
    pub(super) fn read_all(
        timelines: &[Timeline],
        since: Option<Moment>,
        suffices: impl Fn(&Catalog) -> bool,
    ) -> Result<Vec<Catalog>, Error> {
        let mut catalogs = Vec::new();
        for timeline in timelines.iter().rev() {
            if catalogs.iter().any(&suffices) && timeline.bases()?.is_empty() {
                continue;
            }

            let catalog = Catalog::read(timeline, since)?;
            if catalog.size().0 > 0 || !catalog.losses.is_empty() {
                catalogs.push(catalog);
            }
        }

        catalogs.reverse();
        Ok(catalogs)
    }

    fn list(timeline: &Timeline, since: Option<Moment>) -> Result<Catalog, Error> {
        let mut bases = timeline.bases()?;
        let begin_ms = bases.iter().map(|it| it.time_ms).min().unwrap_or(u64::MAX);
        let oldest_base = bases.iter().map(|it| it.revision).min();

        // Find the index of the oldest base backup that `since` needs, and drop the earlier ones.
        let needed = match since {
            Some(Moment::END) => bases.len().checked_sub(1),
            // Only a log of format 1 is slow to list. Once a base backup of format 2 exists, list everything.
            _ if bases.iter().any(|it| it.steady_ms > 0) => None,
            Some(Moment::Revision(it)) => bases.iter().rposition(|base| base.revision <= it),
            Some(Moment::Time(it)) => bases.iter().rposition(|base| base.time_ms <= it),
            None => None,
        };
        let earlier = Vec::from_iter(bases.drain(..needed.unwrap_or(0)).map(|it| it.revision));
        let oldest = bases.iter().map(|it| it.revision).min().unwrap_or(0);
        let previous = earlier.into_iter().rfind(|it| *it < oldest).unwrap_or(0);

        // With object lock, a listing scans a delete marker for each merged segment in its range. So start as close to the oldest needed base backup as possible, and go further back only if its revision is not covered.
        let is_merged = needed.is_some() && bases[0].steady_ms > 0;
        let distances = std::iter::successors(Some(0), |it| Some((it * BACKOFF).max(1)));
        let near = distances.map(|it| oldest.saturating_sub(it));
        let near = near.take_while(|it| is_merged && *it > previous);
        for revision in near.chain([previous]).filter(|it| *it > 0) {
            let links = timeline.list(Position { revision, idle: 0 })?;
            let first = links.first().map_or(u64::MAX, |it| it.extent.start.revision);
            // If the source was idle, the segment with the base backup's own revision may be pruned, so a merged log may also begin with the next revision.
            let max_first = if is_merged { oldest + 1 } else { oldest };
            if first <= max_first {
                let catalog = Catalog::new(timeline, bases.clone(), links, begin_ms, oldest_base)?;
                if first <= oldest || catalog.run_of(&bases[0]).is_some() {
                    return Ok(catalog);
                }
            }
        }

        Catalog::new(timeline, bases, timeline.list(Position::default())?, begin_ms, oldest_base)
    }

    /// Builds a catalog from listed objects: reads the segment headers, and finds the restorable spans.
    pub(super) fn new(
        timeline: &Timeline,
        bases: Vec<Base>,
        mut links: Vec<Link>,
        begin_ms: u64,
        oldest_base: Option<u64>,
    ) -> Result<Catalog, Error> {
        let oldest = bases.iter().map(|it| it.revision).min().unwrap_or(0);
        links.dedup_by(|later, earlier| earlier.covers(later));

        let timeline = timeline.clone();
        let (spans, losses, tip, trusts_seams, blocked, runs) = Default::default();
        let mut catalog = Catalog {
            timeline,
            bases,
            spans,
            losses,
            tip,
            trusts_seams,
            begin_ms,
            oldest_base,
            blocked,
            links,
            runs,
        };

        catalog.read_heads(oldest)?;
        let stored_ms = catalog.tip.map(|tip| tip.begin_ms).filter(|it| *it > 0);
        catalog.begin_ms = begin_ms.min(stored_ms.unwrap_or(u64::MAX));

        catalog.find_runs(oldest);
        catalog.find_spans();
        Ok(catalog)
    }

    /// Fills in the extent of each object, going from the end of the log back to the revision `oldest`. Drops earlier objects, lost ones, and those that conflict with their successor.
    fn read_heads(&mut self, oldest: u64) -> Result<(), Error> {
        // The objects that stay are moved to the end of `links`, from the index `kept` on.
        let mut kept = self.links.len();
        let mut budget = FORMAT_1_BUDGET.0;
        let mut fronts = BTreeMap::new();
        let mut last_kept = 0;

        for at in (0..self.links.len()).rev() {
            let mut link = self.links[at];
            let next = self.links.get(kept).map(|it| it.extent);
            let start = link.extent.start;
            let is_adjacent = last_kept == at + 1;

            match next {
                Some(next) if next.start.revision <= oldest => break,
                Some(_) if link.is_known => {}
                // The budget for format 1 is used up, so assume that this segment reaches up to the next one.
                Some(next) if budget == 0 && is_adjacent && start.revision > next.since => {
                    link.extent = Extent { start, end: next.start, ..next };
                }
                _ => {
                    if !link.is_known && !fronts.contains_key(&start) {
                        let batch =
                            self.links[..=at].iter().rev().take(HEADS_AHEAD.min(budget + 1));
                        let batch = Vec::from_iter(batch.filter(|it| !it.is_known).copied());
                        let read = self.timeline.fetch(&batch, FRONT_BYTES);
                        fronts = batch.iter().map(|it| it.extent.start).zip(read).collect();
                    }

                    let Some(head) = self.head(&link, fronts.remove(&start))? else { continue };
                    let cost = if link.bytes > FRONT_BYTES { FORMAT_1_BUDGET.1 } else { 1 };
                    budget = budget.saturating_sub(if head.is_format_1() { cost } else { 0 });
                    link.extent = if link.is_known { link.extent } else { head.extent };
                    link.is_known = true;
                    self.tip.get_or_insert(head);
                }
            }

            // Objects may overlap: two archivers can merge different groups, and a delayed archiver can store a segment that was already merged. An overlap is accepted within one run.
            let Extent { end, since, era, .. } = link.extent;
            let fits = |next: Extent| {
                end <= next.start || end < next.end && (since, era) == (next.since, next.era)
            };

            if next.is_some() && link.extent.last() < oldest {
                break;
            } else if next.is_none_or(fits) {
                kept = kept - 1;
                last_kept = at;
                self.links[kept] = link;
            }
        }

        self.links.drain(..kept);
        Ok(())
    }

    /// Returns the header of the last segment in an object. If the object is missing or corrupt, records that in `losses` and returns `None`. `front` has the object's first bytes, if they were fetched already.
    fn head(
        &mut self,
        link: &Link,
        front: Option<Result<Bytes, Error>>,
    ) -> Result<Option<Head>, Error> {
        let last = |all: Vec<Segment>| all[all.len() - 1].head;
        let read = front.transpose().and_then(|front| match front {
            Some(whole) if link.bytes <= FRONT_BYTES => self.timeline.split(link, whole).map(last),
            front => match front.map(|mut front| Head::take(&mut front)) {
                Some(Ok(Some(head))) if head.extent.start == link.extent.start => Ok(head),
                _ => self.timeline.segments(link).map(last),
            },
        });
        match read {
            Err(loss) if loss.is_loss() => {
                if self.tip.is_none() && matches!(loss, Error::Damaged(..)) {
                    self.blocked = Some(loss.clone());
                }
                self.losses.insert(link.extent.start.revision, loss);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Groups the objects into unbroken runs, and records each gap between two objects as a loss.
    fn find_runs(&mut self, oldest: u64) {
        let mut expected = if self.bases.is_empty() { u64::MAX } else { oldest + 1 };
        for &Link { extent, .. } in &self.links {
            let has_gap = expected < extent.start.revision;
            if has_gap {
                self.losses.entry(expected).or_insert_with(|| self.timeline.missing(expected));
            }

            let continues = |run: &&mut Extent| (run.since, run.era) == (extent.since, extent.era);
            match self.runs.last_mut().filter(|run| continues(run) && !has_gap) {
                Some(run) => *run = Extent { start: run.start, ..extent },
                None => self.runs.push(extent),
            }

            expected = extent.end.revision;
            self.begin_ms = self.begin_ms.min(extent.from_ms);
        }
    }

    /// Returns the index of the run that continues a base backup.
    pub(super) fn run_of(&self, base: &Base) -> Option<usize> {
        self.runs.iter().rposition(|run| run.era == base.era && has_state(run, base.revision))
    }

    /// Computes the span that each base backup can restore, and joins spans that continue each other.
    fn find_spans(&mut self) {
        for base @ &Base { era, revision, time_ms, compacted, .. } in &self.bases {
            let first = Mark { revision, time_ms };
            let run = self.run_of(base);
            let current_ms = run.map_or(time_ms, |at| self.runs[at].current_ms);
            let span = Span { first, last: self.reach(base), current_ms, eras: (era, era), run };

            let continues = |earlier: &&mut Span| match run {
                _ if earlier.run == run => earlier.last.revision == span.last.revision,
                Some(run) => {
                    compacted <= earlier.last.revision && follows(&self.runs[..=run], earlier)
                }
                None => false,
            };
            match self.spans.last_mut().filter(continues) {
                Some(it) => *it = Span { first: it.first, eras: (it.eras.0, era), ..span },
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
        let first = lost.clone().chain(self.links.first().map(|it| it.extent.start.revision)).min();
        (first.unwrap_or(1), lost.chain(self.tip.map(|it| it.extent.last())).max().unwrap_or(0))
    }

    /// Returns the revision at which the timeline began, or the lowest that its objects still show.
    ///
    /// A log begins with a hole up to the source's revision at that time, and each segment stores the end of the most recent hole. So the beginning stays known after pruning, unless another hole has followed.
    #[must_use]
    pub fn first_revision(&self) -> Option<u64> {
        let hole_end = self.tip.map(|tip| tip.extent.since).filter(|revision| *revision > 0);
        hole_end.into_iter().chain(self.oldest_base).min()
    }

    /// Returns the last revision that can be restored.
    #[must_use]
    pub fn end(&self) -> Option<Mark> {
        self.spans.last().map(|span| span.last)
    }

    /// Returns the newest base backup, if an unbroken log leads from it to the last segment.
    pub(super) fn current_base(&self) -> Option<Base> {
        let is_current = self.spans.last()?.run? + 1 == self.runs.len() && self.blocked.is_none();
        self.bases.last().copied().filter(|_| is_current)
    }

    /// Returns the end of the log if it cannot be restored, because it lies beyond the last restorable span.
    #[must_use]
    pub fn stranded(&self) -> Option<Mark> {
        let run = self.runs.last()?;
        let reached = self.spans.last().map_or(run.since, |span| span.last.revision);
        (reached < run.last()).then(|| Mark { revision: run.last(), time_ms: run.to_ms })
    }

    /// Returns true if this timeline is older than `other`, and was still being written after `other` began.
    pub(super) fn overlaps(&self, other: &Catalog) -> bool {
        self.timeline.number < other.timeline.number
            && self.tip.is_some_and(|tip| tip.extent.current_ms > other.begin_ms)
    }

    /// Returns true if the two timelines overlap, and this one was still being written a whole retention after `other` ended.
    pub(super) fn outlasts(&self, other: &Catalog) -> bool {
        let Some((own, last)) = self.tip.zip(other.tip) else { return false };
        let retention_ms = last.retention_ms.or(own.retention_ms).unwrap_or(u64::MAX);
        let horizon =
            [own.extent.current_ms, own.stamp_ms()].map(|it| it.saturating_sub(retention_ms));
        (self.overlaps(other) || other.overlaps(self))
            && is_before([last.extent.to_ms, last.stamp_ms()], horizon)
    }

    /// Returns the number of objects, and their size.
    #[must_use]
    pub fn size(&self) -> (usize, u64) {
        let sizes =
            self.bases.iter().map(|it| it.bytes).chain(self.links.iter().map(|it| it.bytes));
        (self.bases.len() + self.links.len(), sizes.sum())
    }

    /// Returns the last revision that can be restored from a base backup, by replaying the log of its epoch.
    pub(super) fn reach(&self, base: &Base) -> Mark {
        let run = self.run_of(base).map(|at| self.runs[at]);
        let (revision, time_ms) = run.map_or((base.revision, 0), |run| (run.last(), run.to_ms));
        Mark { revision, time_ms: time_ms.max(base.time_ms) }
    }

    /// Returns the newest span that contains this revision and this epoch.
    pub(super) fn span_of(&self, revision: u64, era: u64) -> Option<&Span> {
        self.spans.iter().rfind(|Span { first, last, eras, .. }| {
            (first.revision..=last.revision).contains(&revision) && (eras.0..=eras.1).contains(&era)
        })
    }

    /// Returns true if `revision` is that of the base backup, or is reached by replaying the log of its epoch.
    pub(super) fn leads(&self, base: &Base, revision: u64) -> bool {
        (base.revision..=self.reach(base).revision).contains(&revision)
    }

    /// Returns the base backups from which a point can be restored, in the order of preference.
    pub(super) fn bases_of(&self, point: &Point) -> Vec<Base> {
        if let Some(crossing) = &point.crossing {
            // Prefer the path in this listing, which may have more base backups than the listing that found the point.
            return self.crossing(point.revision).as_ref().unwrap_or(crossing).earlier.clone();
        }

        // Take the newest base backup first, but one from after the requested time last, since it may have later users.
        let Point { revision, era, asked_ms, .. } = *point;
        let earlier =
            self.bases.iter().rev().filter(|it| it.era == era && self.leads(it, revision));
        let mut bases = Vec::from_iter(earlier.copied());
        bases.sort_by_key(|base| base.time_ms > asked_ms);

        // Without an earlier base backup, use a later one whose history still includes the revision.
        let span = self.span_of(revision, era).filter(|_| bases.is_empty());
        let eras = era..=span.map_or(era, |span| span.eras.1);
        let has_it = |it: &&Base| (it.compacted..=it.revision).contains(&revision);
        bases.extend(self.bases.iter().filter(has_it).find(|it| eras.contains(&it.era)));
        bases
    }

    pub(super) fn refusal(&self, reason: Reason, nearest: [Option<u64>; 2]) -> Refusal {
        Refusal { timeline: self.timeline.number, reason, nearest }
    }

    /// Returns the error for a revision that is in no restorable span, with the nearest revisions that are.
    pub(super) fn outside(&self, revision: u64) -> Refusal {
        let before =
            self.spans.iter().map(|it| it.last.revision).filter(|it| *it <= revision).max();
        let after =
            self.spans.iter().map(|it| it.first.revision).filter(|it| *it >= revision).min();
        let reason = match (before.and_then(|it| self.losses.get(&(it + 1))), before, after) {
            _ if self.crossing(revision).is_some() => Reason::Seam,
            (Some(loss), ..) => Reason::Unreadable(loss.clone()),
            _ if self.spans.is_empty() => Reason::NoBase,
            (_, Some(_), None) if self.current_base().is_none() => Reason::Stranded,
            (_, Some(_), None) => Reason::After,
            (_, None, Some(_)) => Reason::Before,
            _ => Reason::Hole,
        };
        self.refusal(reason, [before, after])
    }

    /// Returns the error for a restore point that needs the revisions from `first` on, which cannot be read.
    pub(super) fn broken(&self, first: u64, cause: Error) -> Refusal {
        let spans = self.spans.iter().filter(|it| it.first.revision < first);
        let before = spans.map(|span| span.last.revision.min(first - 1)).max();
        let after = self.bases.iter().map(|base| base.revision).filter(|it| *it >= first).min();
        let nearest = if cause.is_loss() { [before, after] } else { [None; 2] };
        self.refusal(Reason::Unreadable(cause), nearest)
    }
}

/// Returns the greatest stored reading of the uptime clock. Format 1 stores none, so there it is the last wall-clock time.
pub(super) fn steady_ms(catalogs: &[Catalog]) -> Option<u64> {
    let tips = catalogs.iter().filter_map(|it| it.tip).map(|it| (it.steady_ms, it.stamp_ms()));
    let bases = catalogs.iter().flat_map(|it| &it.bases).map(|it| (it.steady_ms, it.stamp_ms()));
    tips.chain(bases).max().map(|it| it.1)
}

/// Returns true if the log continues from the end of `span` to the last of `runs`, interrupted only by reconnect points.
fn follows(runs: &[Extent], span: &Span) -> bool {
    let joined = runs.chunk_by(is_seam).next_back().unwrap_or_default();
    joined.iter().any(|run| run.era > span.eras.1 && has_state(run, span.last.revision))
}

/// Returns true if no revision is missing between two consecutive runs, so that only a reconnect point separates them.
pub(super) fn is_seam(one: &Extent, next: &Extent) -> bool {
    (one.end.revision, one.since) == (next.start.revision, next.since)
}

/// Returns true if a run contains `revision`, or begins directly after it.
pub(super) fn has_state(run: &Extent, revision: u64) -> bool {
    (run.since.max(run.start.revision.saturating_sub(1))..=run.last()).contains(&revision)
}
