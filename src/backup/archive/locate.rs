//! Resolves a restore point (a revision, a time, or the latest state) to a revision and an epoch of one timeline.

use super::catalog::{Catalog, has_state};
use super::moment::{Doubt, Moment, Point, Refusal};
use super::times;

impl Catalog {
    /// Resolves a restore point. `None` selects the latest state of the timeline.
    ///
    /// # Errors
    /// When the point is in no restorable span, or an object that is needed to resolve it cannot be read.
    pub fn locate(&self, moment: Option<Moment>) -> Result<Point, Refusal> {
        let newest = self.spans.last().ok_or_else(|| self.outside(0))?;
        let (revision, era, doubt) = match moment {
            None => {
                let (revision, doubt) = self.latest(newest.last.revision);
                (revision, newest.eras.1, doubt)
            }
            Some(Moment::Revision(revision)) => (revision, self.era_of(revision), None),
            Some(Moment::Time(time_ms)) => match times::find(self, time_ms)? {
                // The epoch of that time cannot be restored, so use the same revision in another epoch, with a warning.
                (revision, era, doubt) if self.span_of(revision, era).is_none() => {
                    let doubt = doubt.filter(|it| !it.is_brief()).or(Some(Doubt::OtherEra));
                    (revision, self.era_of(revision), doubt)
                }
                found => found,
            },
        };

        // The revision must be in a restorable span, or be reachable across reconnect points.
        let span = self.span_of(revision, era);
        let crossing = self.usable_crossing(revision);
        let last = span.map(|it| it.last).or(crossing.as_ref().map(|it| it.last));
        let last = last.ok_or_else(|| self.outside(revision))?;

        // Reject a time that falls into the gap after a span. Only at the end of the timeline is a warning enough.
        let asked_ms = if let Some(Moment::Time(it)) = moment { it } else { u64::MAX };
        let is_end = span.is_none_or(|it| it == newest) && self.revisions().1 <= revision;
        let is_beyond = revision == last.revision
            && asked_ms > last.time_ms
            && self.usable_crossing(revision + 1).is_none();
        if moment.is_some() && doubt.is_some() && is_beyond && !is_end {
            return Err(self.outside(revision + 1));
        }

        // Find the time at which the revision was archived.
        let base = self.bases.iter().find(|base| base.revision == revision);
        let arrival = self.log(revision, revision).next().transpose();
        let time_ms = match (arrival.map(|it| Some(it?.changes.first()?.time_ms)), base) {
            (Ok(Some(time_ms)), _) => time_ms,
            (_, Some(base)) => base.time_ms,
            (Ok(None), None) => span.map_or(last, |it| it.first).time_ms,
            (Err((first, error)), None) => return Err(self.broken(first, error)),
        };

        let timeline = self.timeline.number;
        let cluster = self.cluster();
        let doubt = doubt.filter(|it| !it.is_brief());
        let mut point =
            Point { timeline, cluster, revision, time_ms, doubt, crossing, era, asked_ms };

        // Warn if a time can only be restored from a base backup of another epoch.
        if asked_ms < u64::MAX && self.bases_of(&point).iter().all(|it| it.era != era) {
            point.doubt.get_or_insert(Doubt::OtherEra);
        }
        Ok(point)
    }

    /// Returns the latest revision that can be restored, and a warning if the log continues beyond it. `reached` is the end of the newest span.
    fn latest(&self, reached: u64) -> (u64, Option<Doubt>) {
        let revision = match self.crossing(reached + 1).map(|it| it.last.revision) {
            Some(end) if !self.trusts_seams => return (reached, Some(Doubt::Seam(end))),
            end => end.unwrap_or(reached),
        };
        let lost = self.losses.range(revision + 1..).next_back().map(|it| *it.0);
        let end = self.stranded().map(|end| end.revision).filter(|end| *end > revision);
        (revision, end.or(lost).map(Doubt::Stranded))
    }

    /// Returns the newest epoch in which a revision can be restored.
    fn era_of(&self, revision: u64) -> u64 {
        let base = self.bases.iter().rfind(|it| self.leads(it, revision));
        let runs = self.runs.iter().filter(|it| has_state(it, revision)).map(|it| it.era);
        let run = { runs }.rfind(|era| self.span_of(revision, *era).is_some());
        base.map(|it| it.era).or(run).unwrap_or(0)
    }
}
