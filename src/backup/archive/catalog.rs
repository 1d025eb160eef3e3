//! Finds the moments of a timeline that can be restored.
//!
//! Restores, `status` and the archiver's lag all rely on this one listing. It shows every missing object,
//! because it has the names of the packs and the heads of the segments. Format 1 has no packs, and a week
//! can have 600,000 segments, so all but its newest are assumed to be complete.
//!
//! With object lock, a listing also scans the markers of deleted objects. So a restore of the latest moment lists only
//! what follows each timeline's newest base, and skips a timeline without bases if a newer one has some.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::clock::is_before;
use super::layout::{Base, Error, Link, Timeline};
use super::moment::{Mark, Moment, Point, Reason, Refusal};
use super::segment::{Extent, FRONT_BYTES, Head, Position, Segment};

/// The most listings of a log that changes meanwhile.
pub(super) const MAX_LISTINGS: usize = 8;
/// The most heads that are read at once.
const HEADS_AHEAD: usize = 32;
/// The number of small segments of format 1 that are read, and what a larger one counts for.
const FORMAT_1_BUDGET: (usize, usize) = (96, 16);
/// The factor by which a listing goes further back, until it has the segment with a base's revision.
const BACKOFF: u64 = 16;

/// Revisions that can be restored, unless an object is damaged inside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The oldest base.
    pub first: Mark,
    /// The last revision before a hole, a lost object or the end of the log.
    pub last: Mark,
    /// The last revision has every write from before this time.
    pub current_ms: u64,
    /// The first era and the last.
    pub(super) eras: (u64, u64),
    /// The index of the last run, or `None` for a base without a log.
    run: Option<usize>,
}

/// The listing of a timeline.
pub struct Catalog {
    /// The timeline.
    pub timeline: Timeline,
    /// The bases, oldest first.
    pub bases: Vec<Base>,
    /// The spans, oldest first.
    pub spans: Vec<Span>,
    /// The lost parts of the log, by their first revisions.
    pub losses: BTreeMap<u64, Error>,
    /// The head of the last segment that can be read.
    pub tip: Option<Head>,
    /// True if a restore may cross a seam that no base confirms.
    pub trusts_seams: bool,
    /// The earliest time in the timeline, or `u64::MAX` if it has none.
    pub(super) begin_ms: u64,
    /// The revision of the oldest base, which the listing may have left out.
    pub(super) oldest_base: Option<u64>,
    /// The damage of an object after the tip.
    pub(super) blocked: Option<Error>,
    /// The chain, from the object with the oldest base's revision on.
    pub(super) links: Vec<Link>,
    /// The parts of the chain between holes, seams and losses.
    pub(super) runs: Vec<Extent>,
}

impl Catalog {
    /// Lists a timeline: all of it, or enough for the moments from `since` on.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(timeline: &Timeline, since: Option<Moment>) -> Result<Catalog, Error> {
        let mut lost = Vec::new();
        for _ in 1..MAX_LISTINGS {
            // An object that is merged or pruned during a listing looks lost in that one alone.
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
    /// Passes over a timeline without a base if a newer one `suffices`. Its listing would begin at the start
    /// of the log, and with object lock scan a marker for each object that a deleted timeline ever had.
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
        let needed = match since {
            Some(Moment::END) => bases.len().checked_sub(1),
            // Only the listing of format 1 is long.
            _ if bases.iter().any(|it| it.steady_ms > 0) => None,
            Some(Moment::Revision(it)) => bases.iter().rposition(|base| base.revision <= it),
            Some(Moment::Time(it)) => bases.iter().rposition(|base| base.time_ms <= it),
            None => None,
        };
        let earlier = Vec::from_iter(bases.drain(..needed.unwrap_or(0)).map(|it| it.revision));
        let oldest = bases.iter().map(|it| it.revision).min().unwrap_or(0);
        let previous = earlier.into_iter().rfind(|it| *it < oldest).unwrap_or(0);
        // With object lock, a listing scans a delete marker for each merged segment in its range.
        let is_merged = needed.is_some() && bases[0].steady_ms > 0;
        let distances = std::iter::successors(Some(0), |it| Some((it * BACKOFF).max(1)));
        let near = distances.map(|it| oldest.saturating_sub(it));
        let near = near.take_while(|it| is_merged && *it > previous);
        for revision in near.chain([previous]).filter(|it| *it > 0) {
            let links = timeline.list(Position { revision, idle: 0 })?;
            let first = links.first().map_or(u64::MAX, |it| it.extent.start.revision);
            // The revision of an idle source's base may be pruned.
            if first <= oldest + u64::from(is_merged) {
                let catalog = Catalog::new(timeline, bases.clone(), links, begin_ms, oldest_base)?;
                if first <= oldest || catalog.run_of(&bases[0]).is_some() {
                    return Ok(catalog);
                }
            }
        }
        Catalog::new(timeline, bases, timeline.list(Position::default())?, begin_ms, oldest_base)
    }

    /// Reads the heads of a listing, and finds its spans.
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

    /// Completes the extents from the end back to the revision `oldest`. Drops the other links, and those
    /// that are lost or do not fit.
    fn read_heads(&mut self, oldest: u64) -> Result<(), Error> {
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
            // Two archivers can make packs that overlap. A late writer leaves segments that do.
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

    /// Returns the last head in an object, or notes its loss.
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

    /// Returns the index of the run that continues a base.
    pub(super) fn run_of(&self, base: &Base) -> Option<usize> {
        self.runs.iter().rposition(|run| run.era == base.era && has_state(run, base.revision))
    }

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

    /// Returns the id of the source, or 0 if the log is lost.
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
    /// A log begins with a hole up to the source's revision, and each segment names the end of the last hole.
    /// So pruning hides the beginning only if a further hole has followed.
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

    /// Returns the newest base, if an unbroken log leads from it to the tip.
    pub(super) fn current_base(&self) -> Option<Base> {
        let is_current = self.spans.last()?.run? + 1 == self.runs.len() && self.blocked.is_none();
        self.bases.last().copied().filter(|_| is_current)
    }

    /// Returns the end of the log, if it lies beyond the last span.
    #[must_use]
    pub fn stranded(&self) -> Option<Mark> {
        let run = self.runs.last()?;
        let reached = self.spans.last().map_or(run.since, |span| span.last.revision);
        (reached < run.last()).then(|| Mark { revision: run.last(), time_ms: run.to_ms })
    }

    /// Returns true if this is an older timeline than `other`, and was still written after that began.
    pub(super) fn overlaps(&self, other: &Catalog) -> bool {
        self.timeline.number < other.timeline.number
            && self.tip.is_some_and(|tip| tip.extent.current_ms > other.begin_ms)
    }

    /// Returns true if two timelines overlap, and this one went on for a whole retention after `other` ended.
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

    /// Returns the last revision to which the log of its era leads from a base.
    pub(super) fn reach(&self, base: &Base) -> Mark {
        let run = self.run_of(base).map(|at| self.runs[at]);
        let (revision, time_ms) = run.map_or((base.revision, 0), |run| (run.last(), run.to_ms));
        Mark { revision, time_ms: time_ms.max(base.time_ms) }
    }

    pub(super) fn span_of(&self, revision: u64, era: u64) -> Option<&Span> {
        self.spans.iter().rfind(|Span { first, last, eras, .. }| {
            (first.revision..=last.revision).contains(&revision) && (eras.0..=eras.1).contains(&era)
        })
    }

    /// Returns true if a base has the state at `revision`, or the log of its era leads there.
    pub(super) fn leads(&self, base: &Base, revision: u64) -> bool {
        (base.revision..=self.reach(base).revision).contains(&revision)
    }

    /// Returns the bases that a point can be restored from, the best first.
    pub(super) fn bases_of(&self, point: &Point) -> Vec<Base> {
        if let Some(crossing) = &point.crossing {
            // A later listing may have more bases.
            return self.crossing(point.revision).as_ref().unwrap_or(crossing).earlier.clone();
        }
        let Point { revision, era, asked_ms, .. } = *point;
        let earlier =
            self.bases.iter().rev().filter(|it| it.era == era && self.leads(it, revision));
        let mut bases = Vec::from_iter(earlier.copied());
        bases.sort_by_key(|base| base.time_ms > asked_ms);
        let span = self.span_of(revision, era).filter(|_| bases.is_empty());
        let eras = era..=span.map_or(era, |span| span.eras.1);
        let has_it = |it: &&Base| (it.compacted..=it.revision).contains(&revision);
        bases.extend(self.bases.iter().filter(has_it).find(|it| eras.contains(&it.era)));
        bases
    }

    pub(super) fn refusal(&self, reason: Reason, nearest: [Option<u64>; 2]) -> Refusal {
        Refusal { timeline: self.timeline.number, reason, nearest }
    }

    /// Returns the refusal of a revision that is in no span.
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

    /// Returns the refusal of a moment that needs the revisions from `first` on, which are not readable.
    pub(super) fn broken(&self, first: u64, cause: Error) -> Refusal {
        let spans = self.spans.iter().filter(|it| it.first.revision < first);
        let before = spans.map(|span| span.last.revision.min(first - 1)).max();
        let after = self.bases.iter().map(|base| base.revision).filter(|it| *it >= first).min();
        let nearest = if cause.is_loss() { [before, after] } else { [None; 2] };
        self.refusal(Reason::Unreadable(cause), nearest)
    }
}

/// Returns the greatest stored value of the steady clock. In an archive of format 1 it is the last time.
pub(super) fn steady_ms(catalogs: &[Catalog]) -> Option<u64> {
    let tips = catalogs.iter().filter_map(|it| it.tip).map(|it| (it.steady_ms, it.stamp_ms()));
    let bases = catalogs.iter().flat_map(|it| &it.bases).map(|it| (it.steady_ms, it.stamp_ms()));
    tips.chain(bases).max().map(|it| it.1)
}

/// Returns true if only seams lie between the end of `span` and the last of `runs`.
fn follows(runs: &[Extent], span: &Span) -> bool {
    let joined = runs.chunk_by(is_seam).next_back().unwrap_or_default();
    joined.iter().any(|run| run.era > span.eras.1 && has_state(run, span.last.revision))
}

/// Returns true if no revision is missing between two runs.
pub(super) fn is_seam(one: &Extent, next: &Extent) -> bool {
    (one.end.revision, one.since) == (next.start.revision, next.since)
}

/// Returns true if a run begins with, passes or ends with the state after `revision`.
pub(super) fn has_state(run: &Extent, revision: u64) -> bool {
    (run.since.max(run.start.revision.saturating_sub(1))..=run.last()).contains(&revision)
}
