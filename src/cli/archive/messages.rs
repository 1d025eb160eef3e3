//! Formats the results, warnings and errors of archive operations as messages for the operator.
//!
//! The messages use the manual's terms. The *source* is the archived cluster, and a *timeline* is
//! the history of one source. A *base* is a full backup, on which a restore replays the log. A
//! *hole* is a range of revisions that the log missed. A *seam* is a place in the log where the
//! archiver reconnected, and could not prove that the source still had the same history.

use std::time::Duration;

use indicatif::HumanBytes;

use super::location::ArchiveLocation;
use crate::backup::archive::{
    ArchiveReader, ArchiverNotice, ExpiredTimeline, PruneOutcome, ResolvedPoint, RestorePoint,
    RestoreWarning, TOLERANCE_MS, TimelineCatalog, UnrestorablePoint, UnrestorableReason,
};
use crate::cli::input::point_in_time::format_local_time;
use crate::cli::quoting::SuggestedCommand;

const UNCONFIRMED: &str = "after a seam that no base confirms; unless the source was restored or \
                           rebuilt there, add --cross-seams";

/// Formats a duration, with its whole days in front.
pub(crate) fn duration(ms: u64) -> String {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let rest = crate::duration::format(Duration::from_millis(ms % DAY_MS));
    match (ms / DAY_MS, ms % DAY_MS) {
        (0, _) => rest,
        (days, 0) => format!("{days}d"),
        (days, _) => format!("{days}d {rest}"),
    }
}

/// Returns a warning if the bucket's clock differs from this machine's.
pub(super) fn clock_skew_warning(bucket_ms: u64, local_ms: u64) -> Option<String> {
    let distance_ms = bucket_ms.abs_diff(local_ms);
    let direction = if bucket_ms < local_ms { "behind" } else { "ahead of" };
    (distance_ms > TOLERANCE_MS).then(|| {
        format!(
            "the bucket's clock is {} {direction} this machine's, and the archive has the \
             bucket's times; allow for that in a time such as '5m ago', or give a revision",
            duration((distance_ms + 500) / 1000 * 1000)
        )
    })
}

/// Returns a warning if `chosen` was preferred to another timeline (the history of another cluster)
/// that was archived at the same time.
pub(crate) fn outlasted_warning(
    reader: &ArchiveReader,
    chosen: &TimelineCatalog,
) -> Option<String> {
    let other = reader.outlasted(chosen)?.timeline.number;
    let chosen = chosen.timeline.number;
    Some(format!(
        "using timeline {chosen}, since the overlapping timeline {other} has been silent for its \
         whole retention; --timeline {other} reads that one, and deletes it in `mokv archive prune`"
    ))
}

/// Returns the message that explains why reading `chosen` needs `--timeline`, if that timeline
/// began below the last revision of an earlier one.
pub(crate) fn rollback_warning(reader: &ArchiveReader, chosen: &TimelineCatalog) -> Option<String> {
    let pre_rollback = reader.pre_rollback_timeline(chosen)?;
    let earlier = pre_rollback.timeline.number;
    let later = chosen.timeline.number;
    Some(format!(
        "timeline {later} began at revision {}, below revision {} of timeline {earlier}, so the cluster \
         may have lost its data; reading the archive needs --timeline {earlier} for the data from before \
         that, or --timeline {later}",
        chosen.first_revision()?,
        pre_rollback.end()?.revision
    ))
}

/// Returns the lines that report which revision a restore point has selected, and a warning if that
/// may not be the requested state.
pub(super) fn describe_point(
    archive: &ArchiveLocation,
    at: Option<RestorePoint>,
    point: &ResolvedPoint,
    timelines: usize,
) -> (Vec<String>, Option<String>) {
    let ResolvedPoint { timeline, revision, time_ms, warning: restore_warning, .. } = *point;

    let asked = match at {
        Some(RestorePoint::Time(time_ms)) => format!("{} is ", format_local_time(time_ms)),
        Some(RestorePoint::Revision(_)) => "using ".to_owned(),
        None => "the archive ends with ".to_owned(),
    };
    let of = if timelines > 1 { format!(" of timeline {timeline}") } else { String::new() };
    let mut lines =
        vec![format!("{asked}revision {revision}{of}, archived at {}", format_local_time(time_ms))];
    if timelines > 1 && at.is_none() {
        let status = archive.advice("archive status");
        lines.push(format!("the source was replaced earlier; `{status}` lists all timelines"));
    }

    let any_up_to = |last| {
        let log = archive
            .advice("archive log")
            .number("timeline", timeline)
            .number("since", revision + 1);
        format!(
            "so the source had one of the revisions {revision} to {last} at that time; `{log}` lists them"
        )
    };

    let warning = restore_warning.map(|restore_warning| match restore_warning {
        RestoreWarning::BetweenProbes { revision: last, until_ms, .. } if last > revision => {
            format!("no archiver was watching until {}, {}", format_local_time(until_ms), any_up_to(last))
        }
        RestoreWarning::BetweenProbes { .. } | RestoreWarning::OtherEpoch => {
            "an archiver had to reconnect around that time; if the source was replaced then, or a clock \
             was wrong, this may be another state"
                .to_owned()
        }
        RestoreWarning::NoLaterProbe(last) if last > revision => {
            format!("no archiver has read the source's revision since, {}", any_up_to(last))
        }
        RestoreWarning::NoLaterProbe(_) => {
            "the archive ends there; if no archiver was running at that time, it \
                               lacks the last writes before it"
                .to_owned()
        }
        RestoreWarning::UnconfirmedReconnect(end) => format!("the log goes on to revision {end}, but {UNCONFIRMED}"),
        RestoreWarning::UnreachableLog(end) => {
            format!("the log goes on to revision {end}, but after a hole that no base follows")
        }
    });
    (lines, warning)
}

/// Explains why a restore point cannot be restored, and names the nearest revisions that can.
pub(super) fn unrestorable_message(
    archive: &ArchiveLocation,
    reader: &ArchiveReader,
    at: Option<RestorePoint>,
    error: UnrestorablePoint,
) -> String {
    let UnrestorablePoint { timeline, reason, nearest } = error;
    let requested = match at {
        Some(RestorePoint::Revision(revision)) => format!("revision {revision}"),
        Some(RestorePoint::Time(time_ms)) => format_local_time(time_ms),
        None => "the latest moment".to_owned(),
    };

    let mut text = match reason {
        UnrestorableReason::NoBase if timeline > 1 => {
            return format!(
                "timeline {timeline} has no base; choose an earlier one with --timeline"
            );
        }
        UnrestorableReason::NoBase => return "the archive has no base yet".to_owned(),
        UnrestorableReason::Overlap(other) => {
            return format!(
                "two clusters were archived at the same time, in the timelines {other} and {timeline}; \
                 choose one with --timeline, after a look at `{}`",
                archive.advice("archive status")
            );
        }
        UnrestorableReason::RolledBack => {
            let problem =
                reader.catalog(timeline).and_then(|chosen| rollback_warning(reader, chosen));
            let problem = problem.expect("the refusal is from this listing");
            return format!(
                "{problem}; `{}` lists the timelines",
                archive.advice("archive status")
            );
        }
        UnrestorableReason::Unreadable(cause) => format!("cannot read {requested}: {cause}"),
        UnrestorableReason::Ambiguous => {
            format!("{requested} occurs twice, because a clock was set back; give a revision")
        }
        UnrestorableReason::Unreachable => {
            format!("{requested} is after a hole that no base follows")
        }
        UnrestorableReason::UnconfirmedReconnect => format!("{requested} is {UNCONFIRMED}"),
        UnrestorableReason::SourceReplaced => {
            format!(
                "{requested} is after a seam at which the source was replaced, and no base has it"
            )
        }
        UnrestorableReason::Hole => format!("{requested} is in a hole"),
        UnrestorableReason::After => format!("{requested} is after the end of the archive"),
        UnrestorableReason::Before => format!("{requested} is before the start of the archive"),
    };

    let nearest = describe_revisions(reader, timeline, nearest.into_iter().flatten());
    if !nearest.is_empty() {
        text += &format!("; the nearest that can be restored is {nearest}");
    }

    if reader.catalogs.len() > 1 {
        text += &format!("; this is timeline {timeline}, and --timeline takes another");
    }
    if let Some(RestorePoint::Revision(_)) = at {
        let others = reader.catalogs.iter().filter(|other| other.timeline.number != timeline);
        for other in others.filter(|other| other.locate(at).is_ok()) {
            text += &format!("; timeline {} has {requested}", other.timeline.number);
        }
    }
    text
}

/// Formats `revisions` as alternatives, each with its time if the timeline can restore it.
fn describe_revisions(
    reader: &ArchiveReader,
    timeline: u32,
    revisions: impl Iterator<Item = u64>,
) -> String {
    let describe = |revision| {
        let at = Some(RestorePoint::Revision(revision));
        match reader.catalog(timeline).map(|catalog| catalog.locate(at)) {
            Some(Ok(point)) => {
                format!("revision {revision} ({})", format_local_time(point.time_ms))
            }
            _ => format!("revision {revision}"),
        }
    };
    Vec::from_iter(revisions.map(describe)).join(" or ")
}

/// Distinguishes a prune that deletes objects from one that only counts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PruneMode {
    Delete,
    DryRun,
}

/// Describes what a pruning has deleted in one timeline, or would delete.
pub(crate) fn pruned(pruned: &PruneOutcome, mode: PruneMode) -> String {
    let PruneOutcome {
        timeline,
        retention_ms,
        object_count: objects,
        bytes,
        oldest_kept: kept,
        ..
    } = *pruned;
    let Some(retention) = retention_ms.map(duration) else {
        return format!(
            "timeline {timeline} stores no retention, so it is not pruned; give --retention to its \
             archiver, or to `mokv archive prune`"
        );
    };
    let verb = if mode == PruneMode::DryRun { "would delete" } else { "deleted" };
    let rest = kept.map_or("no base is left".to_owned(), |base| {
        format!(
            "the oldest base left is revision {} of {}",
            base.revision,
            format_local_time(base.time_ms)
        )
    });
    let size = HumanBytes(bytes);
    format!(
        "timeline {timeline}: {verb} {objects} objects ({size}) beyond the retention of {retention}; {rest}"
    )
}

/// Returns the `mokv archive prune` command to suggest for deleting the whole history of a cluster
/// that is no longer archived.
pub(crate) fn delete_command(archive: &ArchiveLocation, timeline: u32) -> SuggestedCommand {
    archive.advice("archive prune").number("timeline", timeline)
}

/// Returns the warning about a cluster that has not been archived for longer than its retention.
/// Its history is never deleted automatically, because it may be the only backup, so the warning
/// names the command that deletes it.
pub(crate) fn expired_timeline(
    archive: &ArchiveLocation,
    expired_timeline: &ExpiredTimeline,
) -> String {
    let ExpiredTimeline { timeline, retention_ms, ended_ms, bytes, has_base } = *expired_timeline;
    let advice = match has_base {
        true => "it may be the only backup of its cluster; if it is not needed, delete it",
        false => "it has no base, so it cannot be restored; delete it",
    };

    format!(
        "timeline {timeline} ({}) ended at {}, and has outlived its retention of {}; {advice} \
         with `{}`",
        HumanBytes(bytes),
        format_local_time(ended_ms),
        duration(retention_ms),
        delete_command(archive, timeline)
    )
}

/// Returns the text of an archiver's notice.
pub(super) fn notice(notice: &ArchiverNotice, timeline: u32) -> String {
    match notice {
        ArchiverNotice::Hole(missed) => {
            let first = missed.start();
            let last = missed.end();
            format!(
                "the archive has a hole: the source compacted revisions {first} to {last} before \
             they were read; keep more history there"
            )
        }
        ArchiverNotice::Retention(old, new) => {
            let old = old.map_or("none".to_owned(), duration);
            let new = duration(*new);
            format!("--retention changes the retention of timeline {timeline} from {old} to {new}")
        }
        ArchiverNotice::Lost(loss) => format!(
            "the latest moment cannot be restored: {loss}; archiving it again, but check what \
             else deletes objects"
        ),
        ArchiverNotice::Replaced => "the volume was full for the whole retention, so a new base has \
                             replaced the log, and a hole follows; enlarge the volume, or shorten --retention"
            .to_owned(),
    }
}
