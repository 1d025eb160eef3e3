//! Finds the revision that the source cluster had at a given time.
//!
//! There are two kinds of evidence. The arrival of a change, or the response to a probe (a linearizable read of the revision), shows that the source had *reached* a revision by then. Only the time at which a probe was sent shows that the source had *not passed* one. The search selects the last revision that was reached by the given time. The result is exact if the next probe saw the same revision.
//!
//! An archiver probes four times a second. If the probes before and after a time differ, the source may have had any revision in between. A restore accepts that silently if the probes are at most 2 s apart, and otherwise warns and names both revisions. It also warns if no probe follows the time.
//!
//! A clock can be wrong, so times need not rise with revisions. Therefore only evidence near the given time counts, and a wrong date affects only the period whose times it recorded.

use super::catalog::{Catalog, Span};
use super::layout::{Base, Error, Link};
use super::moment::{Doubt, Reason, Refusal};
use super::segment::{Extent, Segment};

/// The maximum uncertainty of a time that is accepted without a warning.
pub const TOLERANCE_MS: u64 = 2000;
/// The distance from the requested time within which evidence counts. A running archiver stores a probe at least twice in this period.
const NEAR_MS: u64 = 60_000;

/// An observation of the source's revision at some time. For a part of the log that was not read yet, it holds the bounds of all observations in that part.
struct Evidence {
    /// The lowest and the highest revision that the observations can have.
    revisions: (u64, u64),
    era: u64,
    from_ms: u64,
    to_ms: u64,
    kind: Kind,
}

enum Kind {
    /// A log object that was not fetched yet, by its index in the catalog.
    Object(usize),
    /// A segment that was not decoded yet, and the index of its object.
    Segment(usize, Box<Segment>),
    /// The source had reached the revision by this time.
    Reached,
    /// The source had no later revision at this time.
    NotPassed,
}

impl Evidence {
    fn of_extent(extent: &Extent, kind: Kind) -> Evidence {
        let Extent { start, era, from_ms, to_ms, .. } = *extent;
        let revisions = (start.revision.saturating_sub(1), extent.last());
        Evidence { revisions, era, from_ms, to_ms, kind }
    }

    fn new(kind: Kind, revision: u64, era: u64, time_ms: u64) -> Evidence {
        Evidence { revisions: (revision, revision), era, from_ms: time_ms, to_ms: time_ms, kind }
    }

    fn state(&self) -> (u64, u64) {
        (self.revisions.1, self.era)
    }
}

struct Search<'a> {
    catalog: &'a Catalog,
    time_ms: u64,
    now_ms: u64,
    evidence: Vec<Evidence>,
    /// The first revision of an object that could not be read, and the error.
    loss: Option<(u64, Error)>,
}

/// Returns the revision and the epoch that the source had at a time, and a warning if they are not exact.
pub(super) fn find(catalog: &Catalog, time_ms: u64) -> Result<(u64, u64, Option<Doubt>), Refusal> {
    let links = catalog.links.iter().enumerate().filter(|(_, link)| link.is_known);
    let links = links.map(|(at, link)| Evidence::of_extent(&link.extent, Kind::Object(at)));
    let bases = catalog.bases.iter().filter(|it| !is_bypassed(catalog, it, time_ms));
    let bases = bases.map(|it| Evidence::new(Kind::Reached, it.revision, it.era, it.time_ms));
    let evidence = links.chain(bases).collect();

    let now_ms = catalog.timeline.bucket.now_ms();
    let mut search = Search { catalog, time_ms, now_ms, evidence, loss: None };
    search.bisect()?;

    // Read objects and segments on demand, until all decisive evidence consists of real observations.
    let [nearest, reached, conflict, before, after] = loop {
        let decisive = search.decisive();
        let is_unread =
            |at: &usize| matches!(search.evidence[*at].kind, Kind::Object(_) | Kind::Segment(..));
        let Some(at) = decisive.into_iter().flatten().find(is_unread) else {
            break decisive.map(|at| Some(&search.evidence[at?]).map(|it| (it.state(), it.to_ms)));
        };
        let unread = search.evidence.swap_remove(at);
        search.read(unread.kind)?;
    };

    // The result is exact if the next probe saw the same revision. The nearest evidence must also be within the retention: beyond it, pruning may have deleted the evidence that a clock was behind.
    let retention_ms = catalog.tip.and_then(|tip| tip.retention_ms).unwrap_or(u64::MAX);
    let is_exact = reached.zip(after).is_some_and(|(reached, after)| reached.0 == after.0)
        && nearest.is_some_and(|(_, nearest_ms)| time_ms - nearest_ms <= retention_ms.max(NEAR_MS));
    if let Some((first, loss)) = search.loss.filter(|_| !is_exact) {
        return Err(catalog.broken(first, loss));
    }

    let ((revision, era), _) = reached.ok_or_else(|| catalog.outside(0))?;
    if let Some(((earlier, _), _)) = conflict {
        return Err(catalog.refusal(Reason::Ambiguous, [Some(earlier), Some(revision)]));
    }

    let doubt =
        after.map_or(Doubt::Unprobed(catalog.revisions().1), |((revision, _), until_ms)| {
            let is_brief = before.is_some_and(|(_, sent_ms)| until_ms - sent_ms <= TOLERANCE_MS);
            Doubt::Unwatched { revision, until_ms, is_brief }
        });
    Ok((revision, era, (!is_exact).then_some(doubt)))
}

/// Returns true if no log continues `base`, while the log of another epoch passes through its revision and beyond `time_ms`. Such a base backup is ignored as evidence. This happens if the segment that began its epoch was lost, and a second archiver continued the old epoch.
fn is_bypassed(catalog: &Catalog, base: &Base, time_ms: u64) -> bool {
    let passes = |Span { first, last, .. }: &Span| {
        (first.revision..=last.revision).contains(&base.revision)
            && first.time_ms < base.time_ms
            && base.time_ms < time_ms
            && time_ms <= last.time_ms
    };
    catalog.run_of(base).is_none() && catalog.spans.iter().any(passes)
}

impl Search<'_> {
    /// Reads the segments of format 1 around the requested time. The catalog lacks their times, so this does a binary search, and assumes that the times rise.
    fn bisect(&mut self) -> Result<(), Refusal> {
        let links = &self.catalog.links;
        let mut unknown = Vec::from_iter((0..links.len()).filter(|at| !links[*at].is_known));
        while !unknown.is_empty() {
            let middle = unknown.len() / 2;
            let count = self.evidence.len();
            self.read(Kind::Object(unknown.remove(middle)))?;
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
    fn decisive(&self) -> [Option<usize>; 5] {
        let time_ms = self.time_ms;
        let all = self.evidence.iter().zip(0..);
        let reached = all
            .clone()
            .filter(|(it, _)| !matches!(it.kind, Kind::NotPassed) && it.from_ms <= time_ms);
        let Some(nearest) = reached.clone().max_by_key(|(it, _)| it.to_ms) else {
            return [None; 5];
        };

        let near_ms = nearest.0.to_ms.min(time_ms).saturating_sub(NEAR_MS);
        let last = reached.filter(|(it, _)| it.to_ms >= near_ms).max_by_key(|(it, _)| it.state());
        let revision = last.map_or(0, |(it, _)| it.revisions.1);

        let probes = |from_ms: u64, to_ms: u64| {
            let probes = all.clone().filter(|(it, _)| !matches!(it.kind, Kind::Reached));
            probes.filter(move |(it, _)| it.to_ms >= from_ms && it.from_ms <= to_ms)
        };

        let before =
            probes(time_ms.saturating_sub(TOLERANCE_MS), time_ms).max_by_key(|(it, _)| it.to_ms);
        let after = probes(time_ms, self.now_ms.saturating_add(TOLERANCE_MS));
        let after =
            after.filter(|(it, _)| it.revisions.1 >= revision).min_by_key(|(it, _)| it.from_ms);

        let until_ms = after.map_or(0, |(it, _)| it.from_ms).max(time_ms.saturating_add(NEAR_MS));
        let later = probes(time_ms.saturating_add(TOLERANCE_MS), until_ms);
        let conflict =
            later.filter(|(it, _)| it.revisions.0 < revision).min_by_key(|(it, _)| it.from_ms);

        [Some(nearest), last, conflict, before, after].map(|it| Some(it?.1))
    }

    /// Reads an object or decodes a segment, and adds the finer evidence that it contains.
    fn read(&mut self, unread: Kind) -> Result<(), Refusal> {
        let Catalog { timeline, links, .. } = self.catalog;
        let (extent, read) = match unread {
            Kind::Object(at) => {
                let of = |it: Segment| {
                    Evidence::of_extent(&{ it.head.extent }, Kind::Segment(at, it.into()))
                };
                let add = |all: Vec<Segment>| {
                    // The catalog assumed that this unread segment of format 1 ends where the next one starts. If it ends earlier, an object is missing.
                    let end = all[all.len() - 1].head.extent.end.revision;
                    if end < links[at].extent.end.revision {
                        self.loss.get_or_insert_with(|| (end, timeline.missing(end)));
                    }
                    self.evidence.extend(all.into_iter().map(of));
                };
                (links[at].extent, timeline.segments(&links[at]).map(add))
            }
            Kind::Segment(at, segment) => (segment.head.extent, self.add(&links[at], &segment)),
            Kind::Reached | Kind::NotPassed => return Ok(()),
        };

        match read {
            Err(loss) if loss.is_loss() => {
                self.loss = self.loss.take().or(Some((extent.start.revision, loss)))
            }
            read => read.map_err(|error| self.catalog.broken(0, error))?,
        }
        Ok(())
    }

    fn add(&mut self, link: &Link, segment: &Segment) -> Result<(), Error> {
        let content = segment.content().map_err(|it| self.catalog.timeline.damaged(link, it))?;
        let extent = segment.head.extent;
        let mut add = |kind, revision, time_ms| {
            self.evidence.push(Evidence::new(kind, revision, extent.era, time_ms));
        };

        let mut next = extent.start.revision;
        for together in content.changes.chunk_by(|one, other| one.time_ms == other.time_ms) {
            // Format 1 has no probes, so the arrival of a change during a watch counts as the time of its write.
            if segment.head.is_format_1() && !together[0].is_late {
                add(Kind::NotPassed, next - 1, together[0].time_ms);
            }
            next += together.len() as u64;
            add(Kind::Reached, next - 1, together[0].time_ms);
        }

        for probe in content.probes {
            add(Kind::NotPassed, probe.revision, probe.sent_ms);
            add(Kind::Reached, probe.revision, probe.answered_ms);
        }
        Ok(())
    }
}
