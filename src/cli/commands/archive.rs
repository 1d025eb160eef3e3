//! Runs and inspects a continuous archive: `mokv archive run`, `status`, `verify`, `log` and
//! `prune`.
//!
//! An archive holds *bases* (full backups) of a cluster, and a log of every change since. The
//! *archiver* is the process that writes it.
//!
//! - A *timeline* is the numbered history of one cluster, and its *catalog* lists its objects. A
//!   timeline has *expired* if it ended longer ago than its retention.
//! - A *segment* is one object of the log.
//! - A *span* is a range of revisions that can be restored.
//! - A *hole* is a range of revisions that the cluster compacted before they were archived.
//! - At a *reconnect point* (a "seam" in the output), the archiver reconnected and could not prove
//!   that the cluster still had the same history.
//! - A *loss* is an object that is missing or corrupt.
//!
//! `mokv` exits with 0 when its stdout is a closed pipe. So if a command has both an output error
//! and a problem in the archive, it returns the problem. Otherwise `verify | head` would exit with
//! 0 for a corrupt archive.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::backup::archive::{
    ArchiveError, ArchiveReader, ArchiveVerifyReport, ArchivedRevision, ExpiredTimeline, KeyValue,
    PruneInitiator, PruneOptions, PruneOutcome, RestorePoint, SegmentSlice, TimedRevision,
    TimelineCatalog,
};
use crate::cli::archive::messages::PruneMode;
use crate::cli::archive::run::{self, RunArgs};
use crate::cli::archive::{ArchiveHandle, LocalHost, for_client, messages};
use crate::cli::exit::{CliError, note, warning};
use crate::cli::input::point_in_time::{self, format_local_time, rfc_3339};
use crate::cli::output::{OutputFormat, OutputPrinter, escape, json_pair, print_with};
use crate::cli::quoting::quote;
use crate::duration;

/// If one revision deletes more keys than this, `archive log` prints one summary line instead of a
/// line for each key.
const MAX_LISTED_DELETES: usize = 10;
/// `archive log` truncates each value to this many bytes in its plain output.
const MAX_DISPLAYED_VALUE_BYTES: usize = 100;

const NO_BASE_MESSAGE: &str = "the archive has no base yet";
/// The label that `archive status` prints for revisions that can be restored only by replaying the
/// archived log past a point where the archiving process reconnected to the cluster. They are shown
/// separately because that process could not prove that the cluster still had the same history
/// afterwards.
const RECONNECT_STATE: &str = "seam";

const RUN_HELP: &str = "\
The source can be mökv or etcd. If authentication is enabled, the user must have the root role. \
Several archivers can write to the same archive.

For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, plus AWS_ENDPOINT_URL for a \
provider other than AWS. For Azure, set AZURE_STORAGE_ACCOUNT and either AZURE_STORAGE_KEY or \
AZURE_STORAGE_SAS_TOKEN. See docs/reference/archive.md for role-based credentials.";

const LOG_HELP: &str = "\
Output, one line per change:
  plain  TIME, REVISION, PUT or DELETE, KEY and the start of VALUE, tab-separated (the default);
         more than 10 deletes in one revision are combined into one line
  json   {\"time\", \"late\", \"type\", \"key\", \"value\", \"encoding\", \"revision\", \"lease\"}
TIME is when the archiver received the change. It is late, and marked with <, if no archiver was watching.
Exits with 1 if changes are missing because of a gap or a lost object.";

const PRUNE_HELP: &str = "\
The retention period is measured back from the latest time in the archive. An archiver prunes \
automatically, and can keep running during this command. Both always keep the last state of each \
timeline.

A timeline is deleted only with --timeline, and only once it has expired and another timeline has \
a later state. If you pass --timeline with a shorter retention than the stored one, the command \
either deletes the entire timeline, or deletes nothing and exits with 1.";

/// The commands for archives.
#[derive(Debug, Subcommand)]
pub(crate) enum ArchiveCommand {
    /// Continuously archive a cluster to a directory, an S3 bucket or an Azure container, with a
    /// lag of seconds
    #[command(after_help = RUN_HELP)]
    Run(Box<RunArgs>),
    /// Print the revisions and times that can be restored, and any gaps
    Status(ArchiveStatusArgs),
    /// Read every object in an archive, and report any that are corrupt or missing
    Verify {
        /// The archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
        url: PathBuf,
    },
    /// Print the archived changes to keys, with timestamps
    #[command(after_help = LOG_HELP)]
    Log(ArchiveLogArgs),
    /// Delete data older than the retention period; does not require a cluster
    #[command(after_help = PRUNE_HELP)]
    Prune(ArchivePruneArgs),
}

/// The options of `mokv archive status`.
#[derive(Debug, clap::Args)]
pub(crate) struct ArchiveStatusArgs {
    /// The archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    url: PathBuf,
    /// Exit with 1 if the latest restorable time is older than this; use at least 1m
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    max_age: Option<Duration>,
    /// Read only this timeline
    #[arg(long, value_name = "N")]
    timeline: Option<u32>,
    /// The output format: plain, table or json [default: table]
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<OutputFormat>,
}

fn parse_age(text: &str) -> Result<Duration, String> {
    duration::parse(text)
        .ok_or_else(|| format!("{} is not a time; write 90s, 5m or 1h", quote(text)))
}

/// The options of `mokv archive prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct ArchivePruneArgs {
    /// The archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    url: PathBuf,
    /// Override the retention period for this run [default: as stored in each timeline]
    #[arg(long, value_name = "TIME", value_parser = run::retention)]
    retention: Option<u64>,
    /// Prune only this timeline, and delete it entirely if it has ended and expired
    #[arg(long, value_name = "N")]
    timeline: Option<u32>,
    /// Print what would be deleted without deleting it
    #[arg(long)]
    dry_run: bool,
}

/// The options of `mokv archive log`.
#[derive(Debug, clap::Args)]
pub(crate) struct ArchiveLogArgs {
    /// The archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    url: PathBuf,
    /// Print only the changes to this key [default: all keys]
    key: Option<String>,
    /// Print the changes to all keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Start at this revision or time: 1234, '20m ago', '2026-12-27 14:05'
    #[arg(long, value_name = "TIME|REVISION", value_parser = point_in_time::parse)]
    since: Option<RestorePoint>,
    /// Stop at this revision or time
    #[arg(long, value_name = "TIME|REVISION", value_parser = point_in_time::parse)]
    until: Option<RestorePoint>,
    /// Read this timeline [default: the one that was current at --until, or the newest]
    #[arg(long, value_name = "N")]
    timeline: Option<u32>,
    /// The output format: plain or json
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<OutputFormat>,
}

pub(crate) fn run(command: &ArchiveCommand) -> Result<(), CliError> {
    match command {
        ArchiveCommand::Run(args) => run::run(args),
        ArchiveCommand::Status(args) => status(args),
        ArchiveCommand::Prune(args) => prune(args),
        ArchiveCommand::Verify { url } => verify(&ArchiveHandle::open(url)?),
        ArchiveCommand::Log(args) => log(args),
    }
}

fn status(args: &ArchiveStatusArgs) -> Result<(), CliError> {
    let archive = ArchiveHandle::open_for_monitoring(&args.url)?;
    let reader = archive.list(args.timeline, None)?.reader;
    let expired = match args.timeline {
        None => find_expired(&reader, &reader),
        Some(_) => find_expired(&reader, &archive.list(None, Some(RestorePoint::LATEST))?.reader),
    };

    let format = args.output.unwrap_or(OutputFormat::Table);
    let printed = print_status(&archive, &reader.catalogs, &expired, format);
    warn_about_expired(&archive, expired.values());
    if let Some(newest) = reader.choose(None)
        && let Some(other) = reader.overlapping(newest)
    {
        let other = other.timeline.number;
        let newest = newest.timeline.number;
        warning!(
            "the timelines {other} and {newest} overlap in time, so a restore needs --timeline"
        );
    } else if let Some(problem) =
        reader.choose(None).and_then(|catalog| messages::rollback_warning(&reader, catalog))
    {
        warning!("{problem}");
    }
    if let Some(warning) =
        reader.choose(None).and_then(|catalog| messages::outlasted_warning(&reader, catalog))
    {
        warning!("{warning}");
    }

    for catalog in &reader.catalogs {
        let Some(loss) = catalog.losses.values().next() else { continue };
        let loss =
            archive.failed(format!("{loss}; run `{}`", archive.location.advice("archive verify")));

        // A missing or corrupt object normally fails the command. It is only a warning with
        // `--max-age`, which tests how recent the archive is, or if its timeline (the archived
        // history of one cluster) ended longer ago than the retention period. Such a timeline stays
        // until the operator deletes it, and would otherwise fail every status check although the
        // current cluster's archive is intact.
        if args.max_age.is_none() && !expired.contains_key(&catalog.timeline.number) {
            return Err(loss);
        }
        warning!("{loss}");
    }

    match args.max_age {
        Some(max_age) => check_age(&archive, &reader, max_age)?,
        None => check_has_base(&archive, &reader)?,
    }
    printed
}

/// Fails if the newest restorable time in the archive is older than `max_age`, or lies in the
/// future.
fn check_age(
    archive: &ArchiveHandle,
    reader: &ArchiveReader,
    max_age: Duration,
) -> Result<(), CliError> {
    let (timeline, time_ms, age_ms) =
        reader.age().ok_or_else(|| archive.failed(NO_BASE_MESSAGE))?;
    let problem = match age_ms {
        Some(age_ms) if Duration::from_millis(age_ms) <= max_age => return Ok(()),
        Some(age_ms) => {
            format!("{} ago; check its archiver", messages::duration(age_ms.next_multiple_of(1000)))
        }
        None => "in the future; check the clocks of its archiver and of this machine".to_owned(),
    };
    let time = format_local_time(time_ms);
    Err(archive.failed(format!(
        "the newest restorable moment of timeline {timeline} is {time}, {problem}"
    )))
}

/// Returns, by number, the timelines in `listed` that ended longer ago than their retention period.
/// A timeline is the archived history of one cluster. Automatic pruning always keeps a timeline's
/// last state, so the operator is warned to delete these by hand.
///
/// A timeline counts as ended only if another one has newer data, so `all` must list at least the
/// newest objects of every timeline.
fn find_expired(listed: &ArchiveReader, all: &ArchiveReader) -> BTreeMap<u32, ExpiredTimeline> {
    let found =
        listed.catalogs.iter().filter_map(|catalog| ExpiredTimeline::of(catalog, &all.catalogs));

    found.map(|expired| (expired.timeline, expired)).collect()
}

fn warn_about_expired<'a>(archive: &ArchiveHandle, all: impl Iterator<Item = &'a ExpiredTimeline>) {
    for expired in all {
        warning!("{}", messages::expired_timeline(&archive.location, expired));
    }
}

/// Divides the archived history of one cluster into the rows of `archive status`, and returns each
/// as (state, first revision, last revision). There are three states:
///
/// - `restorable`: the archive can restore each of these revisions.
/// - `seam`: a restore must replay the log past a point where the archiving process reconnected,
///   and could not prove that the cluster still had the same history.
/// - `hole`: these revisions cannot be restored.
///
/// Each restorable range is followed by at most one `seam` row and one `hole` row, in this order.
fn revision_ranges(catalog: &TimelineCatalog) -> Vec<(&'static str, TimedRevision, TimedRevision)> {
    let mut ranges = Vec::new();
    for (index, span) in catalog.spans.iter().enumerate() {
        ranges.push(("restorable", span.first, span.last));

        // `span` is a range of restorable revisions. Find where the gap after it ends: just before
        // the next such range or, after the last one, at the end of the archived log. If the log
        // does not go on beyond the last range, there is no gap to report.
        let next = catalog.spans.get(index + 1).map(|next_span| next_span.first);
        let end = next.map(|next_first| TimedRevision {
            revision: next_first.revision.saturating_sub(1),
            ..next_first
        });
        let Some(end) = end.or(catalog.unreachable_end()) else { break };

        // The first revisions of the gap may still be restorable, by replaying the archived log
        // past a point where the archiving process reconnected to the cluster. `crossed` is the
        // last of them. They get their own row, and the rest of the gap is shown as not restorable.
        let crossed =
            catalog.replay_path(span.last.revision + 1).map_or(span.last, |path| path.last);
        let crossed = std::cmp::min_by_key(end, crossed, |bound| bound.revision);
        for (state, before, last) in [(RECONNECT_STATE, span.last, crossed), ("hole", crossed, end)]
        {
            let first = TimedRevision { revision: before.revision + 1, ..before };
            ranges.extend((first.revision <= last.revision).then_some((state, first, last)));
        }
    }
    ranges
}

/// Prints which revisions the archive can and cannot restore, for each timeline (the archived
/// history of one cluster). The table format adds a line with each timeline's size and retention
/// period.
fn print_status(
    archive: &ArchiveHandle,
    catalogs: &[TimelineCatalog],
    expired: &BTreeMap<u32, ExpiredTimeline>,
    format: OutputFormat,
) -> Result<(), CliError> {
    let retention_ms = |catalog: &TimelineCatalog| catalog.tip?.retention_ms;
    let mut rows = Vec::new();
    let mut timelines = Vec::new();
    for catalog in catalogs {
        let number = catalog.timeline.number;
        let (objects, bytes) = catalog.size();
        let mut spans = vec![];
        for (state, first, last) in revision_ranges(catalog) {
            let [from, to] = [first.time_ms, last.time_ms];
            let [first, last] = [first.revision, last.revision];
            spans.push(json!({
                "state": state, "first": first, "last": last, "from": rfc_3339(from), "to": rfc_3339(to),
            }));
            let [number, first, last] = [number.into(), first, last].map(|value| value.to_string());
            rows.push([
                number,
                state.to_owned(),
                first,
                last,
                format_local_time(from),
                format_local_time(to),
            ]);
        }

        let is_expired = expired.contains_key(&number);
        timelines.push(json!({
            "timeline": number, "cluster": format!("{:016x}", catalog.cluster()), "spans": spans,
            "bases": catalog.bases.len(), "objects": objects, "bytes": bytes,
            "retention_seconds": retention_ms(catalog).map(|ms| ms / 1000),
            "current": catalog.spans.last().map(|span| rfc_3339(span.complete_until_ms)),
            "outlived": is_expired,
            "prune_command": is_expired.then(|| messages::delete_command(&archive.location, number).to_string()),
        }));
    }

    let mut printer = OutputPrinter::stdout();
    let header = ["TIMELINE", "STATE", "FIRST", "LAST", "FROM", "TO"];
    printer.rows(format, &header, rows.into_iter(), &json!({"timelines": timelines}))?;

    for catalog in catalogs.iter().filter(|_| format == OutputFormat::Table) {
        let number = catalog.timeline.number;
        let cluster = catalog.cluster();
        let (objects, bytes) = catalog.size();
        let bases = catalog.bases.len();
        let size = HumanBytes(bytes);
        let retention = retention_ms(catalog).map_or("none".to_owned(), messages::duration);
        printer.line(format_args!(
            "timeline {number}: cluster {cluster:016x}, bases: {bases}, objects: {objects}, {size}, \
             retention: {retention}"
        ))?;
    }
    printer.finish()
}

fn check_has_base(archive: &ArchiveHandle, reader: &ArchiveReader) -> Result<(), CliError> {
    let has_base = reader.catalogs.iter().any(|catalog| !catalog.bases.is_empty());
    has_base.ok_or_else(|| archive.failed(NO_BASE_MESSAGE))
}

/// Deletes the backups and log files of the archive that are older than the retention period.
/// Prints the outcome for each timeline (the archived history of one cluster).
fn prune(args: &ArchivePruneArgs) -> Result<(), CliError> {
    let archive = ArchiveHandle::open(&args.url)?;
    archive.timelines(args.timeline)?;
    let by = PruneInitiator::Operator(args.timeline);
    let policy =
        PruneOptions { initiator: by, retention_ms: args.retention, is_dry_run: args.dry_run };
    let outcomes = crate::backup::archive::prune(&archive.bucket, policy)
        .map_err(|error| archive.failed(error))?;

    if let [PruneOutcome { timeline, blocking_retention_ms: Some(stored_ms), corruption, .. }] =
        &outcomes[..]
    {
        let problem = match corruption {
            Some(corruption) => format!("{corruption}; timeline {timeline} was kept"),
            None => format!(
                "nothing was deleted: timeline {timeline} stores a retention of {}, and is the latest or was written \
                 too recently; check the number with `mokv archive status`, or omit --timeline to apply a shorter \
                 retention to all timelines",
                messages::duration(*stored_ms)
            ),
        };
        return Err(archive.failed(problem));
    }

    let (done, skipped): (Vec<_>, Vec<_>) =
        outcomes.iter().partition(|outcome| outcome.retention_ms.is_some());
    let mode = if args.dry_run { PruneMode::DryRun } else { PruneMode::Delete };
    let printed = print_lines(done.iter().map(|pruned| messages::pruned(pruned, mode)));
    for pruned in &skipped {
        warning!("{}", messages::pruned(pruned, mode));
    }
    warn_about_expired(
        &archive,
        outcomes.iter().filter_map(|pruned| pruned.expired_timeline.as_ref()),
    );

    if let Some(corruption) = outcomes.iter().find_map(|outcome| outcome.corruption.as_ref()) {
        return Err(archive.failed(format!("{corruption}; earlier objects were kept")));
    } else if done.is_empty() && !skipped.is_empty() {
        return Err(archive.failed("nothing was pruned; give --retention"));
    }
    printed
}

fn print_lines(mut lines: impl Iterator<Item = String>) -> Result<(), CliError> {
    print_with(|out| lines.try_for_each(|line| out.line(format_args!("{line}"))))
}

/// Reads every object of the archive, and fails if any is missing or corrupt.
fn verify(archive: &ArchiveHandle) -> Result<(), CliError> {
    let listing = archive.list(None, None)?;
    let mut verified = ArchiveVerifyReport::default();
    let expired = find_expired(&listing.reader, &listing.reader);
    warn_about_expired(archive, expired.values());

    for catalog in &listing.reader.catalogs {
        let is_expired = expired.contains_key(&catalog.timeline.number);
        if is_expired && catalog.bases.is_empty() {
            continue;
        }
        catalog.verify(&LocalHost, &mut verified).map_err(|error| archive.failed(error))?;

        // A restore starts from a full backup and replays the archived log. If the newest log
        // entries cannot be reached from any backup, report a missing backup. Do not report it for
        // a history that ended longer ago than its retention period: nothing archives that cluster
        // any more, so the operator could not fix the error.
        if let Some(end) = catalog.unreachable_end()
            && !is_expired
        {
            let base = format!("a base for the log up to revision {}", end.revision);
            verified.losses.push(ArchiveError::Missing(base));
        }

        // Where the archiving process reconnected, it could not prove that the cluster still had
        // the same history, so the log before and after that point may not fit together. For each
        // range of revisions that depends on such a point, rebuild the store at its last revision,
        // and warn if that fails.
        for (_, _, last) in
            revision_ranges(catalog).into_iter().filter(|(state, ..)| *state == RECONNECT_STATE)
        {
            let at = Some(RestorePoint::Revision(last.revision));
            if let Err(why) =
                catalog.locate(at).and_then(|point| catalog.backup(&point, &LocalHost))
            {
                warning!("{}", listing.unrestorable_error(at, why));
            }
        }
    }

    let ArchiveVerifyReport { base_count: bases, revision_count: revisions, losses } = verified;
    let intact = format!("intact: {bases} bases, {revisions} revisions");
    let printed = print_lines(losses.iter().map(ArchiveError::to_string).chain([intact]));
    match losses.len() {
        0 => check_has_base(archive, &listing.reader).and(printed),
        lost => Err(archive.failed(format!(
            "damaged or missing objects: {lost}; a restore that needs one names the nearest intact moment"
        ))),
    }
}

impl ArchiveLogArgs {
    /// Rejects options that cannot be served, such as an empty key or a reversed range. These would
    /// print an empty list, which wrongly suggests that nothing changed.
    fn check(&self) -> Result<(), CliError> {
        let is_reversed = match (self.since, self.until) {
            (Some(RestorePoint::Revision(since)), Some(RestorePoint::Revision(until)))
            | (Some(RestorePoint::Time(since)), Some(RestorePoint::Time(until))) => since > until,
            _ => false,
        };
        let why = if self.output == Some(OutputFormat::Table) {
            "this command prints no table; use -o plain or -o json"
        } else if self.key.as_deref() == Some("") && !self.prefix {
            "the key is empty; name one, or leave it out for all keys"
        } else if is_reversed {
            "--since is after --until; swap them"
        } else {
            return Ok(());
        };
        Err(CliError::Usage(why.to_owned()))
    }

    /// Returns whether the archive lacks changes in `part` that may lie between `--since` and
    /// `--until`, in which case the printed list is incomplete. That happens at a hole: revisions
    /// that the cluster compacted before they were archived. Their exact times are unknown, so they
    /// may lie anywhere from when the archived log was last known to be complete until the hole was
    /// discovered.
    fn is_relevant_hole(&self, part: &SegmentSlice) -> bool {
        let extent = part.segment.header.extent;
        let is_before =
            matches!(self.since, Some(RestorePoint::Time(since)) if extent.to_ms < since);
        let is_after = self.until.is_some_and(|until| match until {
            RestorePoint::Revision(until) => part.first_revision > until,
            RestorePoint::Time(until) => extent.complete_until_ms >= until,
        });
        extent.is_hole() && extent.start.revision > 0 && !is_before && !is_after
    }
}

/// Prints the archived changes that `args` selects. Goes on past missing revisions, and fails at
/// the end if there were any.
fn log(args: &ArchiveLogArgs) -> Result<(), CliError> {
    args.check()?;
    let archive = ArchiveHandle::open(&args.url)?;
    let listing = archive.list(args.timeline, args.since)?;
    let catalog = listing.choose(args.until)?;

    for (flag, point) in [("since", args.since), ("until", args.until)] {
        if let Some(RestorePoint::Time(time_ms)) = point {
            note!("{flag} {}", format_local_time(time_ms));
        }
    }

    // Find the revision at which to start reading. For a time, that is the last restorable revision
    // before it.
    let first = match args.since {
        Some(RestorePoint::Revision(revision)) => revision,
        Some(RestorePoint::Time(time_ms)) => {
            let before = catalog.locate(Some(RestorePoint::Time(time_ms.saturating_sub(1))));
            before.map_or_else(|why| why.nearest[0].unwrap_or(0), |point| point.revision)
        }
        None => 0,
    };

    let mut printer = OutputPrinter::stdout();
    let mut loss = None;
    let (oldest, last) = catalog.revisions();
    for read in catalog.log(first.max(oldest), last) {
        match read {
            Ok(part) => {
                if args.is_relevant_hole(&part) {
                    let first = part.first_revision;
                    let last = part.segment.header.extent.last_revision();
                    let hole = format!("revisions {first} to {last} are in a hole");
                    warning!("{}", loss.insert(hole));
                }
                if !print_segment_slice(&mut printer, args, part)? {
                    break;
                }
            }
            Err((_, error)) if error.is_loss() => {
                warning!("{}", loss.insert(error.to_string()));
            }
            Err((_, error)) => return Err(archive.failed(error)),
        }
    }

    printer.finish()?;
    loss.map_or(Ok(()), |loss| Err(archive.failed(format!("the list is incomplete: {loss}"))))
}

/// Prints the changes in one file of the archived log that match the key, `--since` and `--until`
/// of `args`. Returns false once `--until` is reached, so that the caller reads no further files.
fn print_segment_slice(
    printer: &mut OutputPrinter<impl Write>,
    args: &ArchiveLogArgs,
    SegmentSlice { segment, first_revision: first, changes, .. }: SegmentSlice,
) -> Result<bool, CliError> {
    // Orders a change relative to `--since` or `--until`. A missing bound compares as equal, so it
    // excludes nothing.
    let compare = |revision: u64, time_ms: u64, point: Option<RestorePoint>| {
        point.map_or(std::cmp::Ordering::Equal, |point| match point {
            RestorePoint::Revision(other) => revision.cmp(&other),
            RestorePoint::Time(other) => time_ms.cmp(&other),
        })
    };
    let last = segment.header.extent.last_revision();
    let is_wanted = |event: &KeyValue| match &args.key {
        Some(key) if args.prefix => event.key.starts_with(key.as_bytes()),
        Some(key) => event.key == key.as_bytes(),
        None => true,
    };

    for (revision, change) in (first..).zip(changes) {
        if compare(revision, change.time_ms, args.until).is_gt() {
            return Ok(false);
        }
        let events = Vec::from_iter(change.events().filter(is_wanted));
        if compare(revision, change.time_ms, args.since).is_ge() && !events.is_empty() {
            print_change(printer, change, events, args.output == Some(OutputFormat::Json))?;
        }
    }

    // Tell the caller to read the next log file unless its first revision is already past
    // `--until`. That revision's time is not known yet, so pass 0, which is never past an `--until`
    // that is a time.
    Ok(compare(last + 1, 0, args.until).is_le())
}

/// Prints the `events` of one revision, which must not be empty.
fn print_change(
    printer: &mut OutputPrinter<impl Write>,
    ArchivedRevision { time_ms, is_late, .. }: ArchivedRevision,
    mut events: Vec<KeyValue>,
    is_json: bool,
) -> Result<(), CliError> {
    let kind = |event: &KeyValue| if event.version == 0 { "DELETE" } else { "PUT" };
    if is_json {
        return events.into_iter().try_for_each(|event| {
            let kind = kind(&event);
            let lease = event.lease;
            let mut line = json_pair(&for_client(event));
            line["time"] = rfc_3339(time_ms).into();
            line["late"] = is_late.into();
            line["type"] = kind.into();
            line["lease"] = Value::from((lease != 0).then(|| format!("{lease:016x}")));
            printer.json(&line)
        });
    }

    let late_marker = if is_late { "<" } else { "" };
    let start = format!("{late_marker}{}\t{}", format_local_time(time_ms), events[0].mod_revision);
    let deletes = events.iter().filter(|event| event.version == 0).map(|event| &event.key);
    let count = deletes.clone().count();
    if let Some((first_key, last_key)) = deletes.clone().min().zip(deletes.max())
        && count > MAX_LISTED_DELETES
    {
        let first_key = escape(first_key);
        let last_key = escape(last_key);
        printer.line(format_args!("{start}\tDELETE\t{first_key} ... {last_key}\t{count} keys"))?;
        events.retain(|event| event.version > 0);
    }

    events.iter().try_for_each(|event| {
        let displayed = &event.value[..event.value.len().min(MAX_DISPLAYED_VALUE_BYTES)];
        let ellipsis = if displayed.len() < event.value.len() { "..." } else { "" };
        let key = escape(&event.key);
        let value = escape(displayed);
        printer.line(format_args!("{start}\t{}\t{key}\t{value}{ellipsis}", kind(event)))
    })
}
