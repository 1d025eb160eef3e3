//! Resolves a restore point (a revision, a time, or the latest state) to a revision and an epoch of
//! one *timeline*, the archived history of one cluster.
//!
//! A restore replays the archive's log on top of a *base backup*, which is a full backup. A *span*
//! is a range of revisions that can be restored that way. At a *reconnect point* in the log, the
//! archiver could not prove that the cluster still had the same history, so a new *epoch* begins.
//! The same revision may stand for different states in different epochs. A *replay path* leads
//! across reconnect points to a revision that is in no span.

use super::catalog::{TimelineCatalog, has_state};
use super::restore_point::{ResolvedPoint, RestorePoint, RestoreWarning, UnrestorablePoint};
use super::times;

impl TimelineCatalog {
    /// Resolves a restore point. `None` selects the latest state of the timeline.
    ///
    /// # Errors
    /// When the point is in no restorable span, or an object that is needed to resolve it cannot be
    /// read.
    pub fn locate(
        &self,
        restore_point: Option<RestorePoint>,
    ) -> Result<ResolvedPoint, UnrestorablePoint> {
        let newest = self.spans.last().ok_or_else(|| self.outside_spans_error(0))?;
        let (revision, epoch, warning) = match restore_point {
            None => {
                let (revision, warning) = self.latest(newest.last.revision);
                (revision, newest.epochs.1, warning)
            }
            Some(RestorePoint::Revision(revision)) => (revision, self.epoch_of(revision), None),
            Some(RestorePoint::Time(time_ms)) => match times::find(self, time_ms)? {
                // The part of the log that was written at the requested time cannot be restored.
                // Try the same revision from the other side of an archiver's reconnect, and warn,
                // because the cluster may have been replaced at that reconnect.
                (revision, epoch, warning) if self.span_of(revision, epoch).is_none() => {
                    let warning = warning
                        .filter(|inexact| !inexact.is_brief())
                        .or(Some(RestoreWarning::OtherEpoch));
                    (revision, self.epoch_of(revision), warning)
                }
                found => found,
            },
        };

        // A revision can be restored if a backup and the unbroken log after it cover it. Failing
        // that, the log may be replayed across reconnects of the archiver, if a later backup can
        // confirm the result or the user accepts the risk.
        let span = self.span_of(revision, epoch);
        let path = self.usable_replay_path(revision);
        let last = span.map(|covering| covering.last).or(path.as_ref().map(|across| across.last));
        let last = last.ok_or_else(|| self.outside_spans_error(revision))?;

        // Reject a time that falls into a gap in the archive, because the last revision before the
        // gap may lack writes from before that time. For a time after the very end of the log, a
        // warning is enough.
        let requested_ms =
            if let Some(RestorePoint::Time(time_ms)) = restore_point { time_ms } else { u64::MAX };
        let is_end =
            span.is_none_or(|covering| covering == newest) && self.revisions().1 <= revision;
        let is_beyond = revision == last.revision
            && requested_ms > last.time_ms
            && self.usable_replay_path(revision + 1).is_none();
        if restore_point.is_some() && warning.is_some() && is_beyond && !is_end {
            return Err(self.outside_spans_error(revision + 1));
        }

        // Find the time at which the revision was archived.
        let base = self.bases.iter().find(|base| base.revision == revision);
        let arrival = self.log(revision, revision).next().transpose();
        let time_ms = match (arrival.map(|slice| Some(slice?.changes.first()?.time_ms)), base) {
            (Ok(Some(time_ms)), _) => time_ms,
            (_, Some(base)) => base.time_ms,
            (Ok(None), None) => span.map_or(last, |span| span.first).time_ms,
            (Err((first, error)), None) => return Err(self.unreadable_error(first, error)),
        };

        let timeline = self.timeline.number;
        let cluster = self.cluster();
        let warning = warning.filter(|candidate| !candidate.is_brief());
        let mut point = ResolvedPoint {
            timeline,
            cluster,
            revision,
            time_ms,
            warning,
            replay_path: path,
            epoch,
            requested_ms,
        };

        // Warn if the archiver reconnected between the requested time and every backup from which
        // the revision can be restored. If the cluster was replaced at that reconnect, the restored
        // state is not the one from that time.
        if requested_ms < u64::MAX && self.bases_of(&point).iter().all(|base| base.epoch != epoch) {
            point.warning.get_or_insert(RestoreWarning::OtherEpoch);
        }
        Ok(point)
    }

    /// Returns the latest revision that can be restored, and a warning if the log has later ones
    /// that cannot. `reached` is the last revision that the newest backup and the unbroken log
    /// after it cover. With `--cross-seams`, the result may lie beyond it, across reconnects of the
    /// archiver.
    fn latest(&self, reached: u64) -> (u64, Option<RestoreWarning>) {
        let revision = match self.replay_path(reached + 1).map(|path| path.last.revision) {
            Some(end) if !self.trusts_reconnects => {
                return (reached, Some(RestoreWarning::UnconfirmedReconnect(end)));
            }
            end => end.unwrap_or(reached),
        };
        let lost = self.losses.range(revision + 1..).next_back().map(|(first, _)| *first);
        let end = self.unreachable_end().map(|end| end.revision).filter(|end| *end > revision);
        (revision, end.or(lost).map(RestoreWarning::UnreachableLog))
    }

    /// Returns the number of the newest epoch from which `revision` can be restored, or 0 if there
    /// is none. Epochs are the parts of the log between reconnects at which the cluster may have
    /// been replaced, so several can contain one revision.
    fn epoch_of(&self, revision: u64) -> u64 {
        let base = self.bases.iter().rfind(|candidate| self.can_reach(candidate, revision));
        let runs = self.runs.iter().filter(|run| has_state(run, revision)).map(|run| run.epoch);
        let run = { runs }.rfind(|epoch| self.span_of(revision, *epoch).is_some());
        base.map(|base| base.epoch).or(run).unwrap_or(0)
    }
}
