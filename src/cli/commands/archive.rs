//! Keeps and inspects a continuous archive: `mokv archive run`, `status`, `verify` and `log`.

use std::io::Write;
use std::path::PathBuf;

use clap::Subcommand;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::watch::json_pair;
use crate::archive::{Catalog, Change, Error, KeyValue, Mark, Moment, Segment, Timeline};
use crate::cli::archive::run::{self, RunArgs};
use crate::cli::archive::{Archive, for_client};
use crate::cli::exit::{CliError, tell};
use crate::cli::input::moment::{self, rfc_3339, show_time};
use crate::cli::output::{Format, Printer, escape, progress};

/// The most deletes of one revision that get a line each.
const MAX_LISTED_DELETES: usize = 10;
/// The most bytes of a value in a line.
const SHOWN_VALUE_BYTES: usize = 100;

const RUN_HELP: &str = "\
The source is mökv or etcd. With access control, the user needs the role root. Several archivers may \
write to one archive.

For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, and for another provider \
AWS_ENDPOINT_URL. docs/backup.md lists the variables for roles.";

const LOG_HELP: &str = "\
Output, a line a change:
  plain  TIME, REVISION, PUT or DELETE, KEY and the start of VALUE, between tabs (the default);
         more than 10 deletes of one revision share a line
  json   {\"time\", \"late\", \"type\", \"key\", \"value\", \"encoding\", \"revision\", \"lease\"}
A time is that of the arrival at the archiver. It is late, and marked with <, if none was watching.";

/// The commands for archives.
#[derive(Debug, Subcommand)]
pub(crate) enum ArchiveCommand {
    /// Keep a directory or an S3 bucket within seconds of a cluster
    #[command(after_help = RUN_HELP)]
    Run(Box<RunArgs>),
    /// Print the revisions and times that can be restored, and the holes
    Status {
        /// s3://BUCKET/PATH or a directory
        url: PathBuf,
        /// plain, table or json [default: table]
        #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
        output: Option<Format>,
    },
    /// Read every object, and report those that are damaged or missing
    Verify {
        /// s3://BUCKET/PATH or a directory
        url: PathBuf,
    },
    /// Print the changes of keys, with their times
    #[command(after_help = LOG_HELP)]
    Log(LogArgs),
}

/// The options of `mokv archive log`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogArgs {
    /// s3://BUCKET/PATH or a directory
    url: PathBuf,
    /// The key [default: all keys]
    key: Option<String>,
    /// Print the changes of all keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Begin at this revision or time: 1234, '20m ago', '2026-12-27 14:05'
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    since: Option<Moment>,
    /// End at this revision or time
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    until: Option<Moment>,
    /// Read this timeline [default: the one that had begun at --until, or the newest]
    #[arg(long, value_name = "N")]
    timeline: Option<u32>,
    /// plain or json
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<Format>,
}

pub(crate) fn run(command: &ArchiveCommand) -> Result<(), CliError> {
    match command {
        ArchiveCommand::Run(args) => run::run(args),
        ArchiveCommand::Status { url, output } => {
            status(&Archive::open(url)?, output.unwrap_or(Format::Table))
        }
        ArchiveCommand::Verify { url } => verify(&Archive::open(url)?),
        ArchiveCommand::Log(args) => log(args),
    }
}

fn catalogs(archive: &Archive) -> Result<Vec<Catalog>, CliError> {
    archive.timelines(None)?.iter().map(|it| archive.catalog(it.number, None)).collect()
}

fn status(archive: &Archive, format: Format) -> Result<(), CliError> {
    let (catalogs, mut rows, mut timelines) = (catalogs(archive)?, Vec::new(), Vec::new());
    for catalog in &catalogs {
        let (number, (objects, bytes), mut spans) =
            (catalog.timeline.number, catalog.size(), vec![]);
        let mut add = |state: &str, first: Mark, last: Mark| {
            let [from, to] = [first.time_ms, last.time_ms];
            let [first, last] = [first.revision, last.revision];
            spans.push(json!({
                "state": state, "first": first, "last": last, "from": rfc_3339(from), "to": rfc_3339(to),
            }));
            let [number, first, last] = [number.into(), first, last].map(|it| it.to_string());
            rows.push([number, state.to_owned(), first, last, show_time(from), show_time(to)]);
        };
        for (at, span) in catalog.spans.iter().enumerate() {
            let before = catalog.spans[..at].last().map(|it| it.last);
            if let Some(before) = before.filter(|it| it.revision + 1 < span.first.revision) {
                let first = Mark { revision: before.revision + 1, ..before };
                add("hole", first, Mark { revision: span.first.revision - 1, ..span.first });
            }
            add("restorable", span.first, span.last);
        }
        if let Some((span, end)) = catalog.spans.last().zip(catalog.stranded) {
            add("hole", Mark { revision: span.last.revision + 1, ..span.last }, end);
        }
        timelines.push(json!({
            "timeline": number, "cluster": format!("{:016x}", catalog.cluster), "spans": spans,
            "bases": catalog.bases.len(), "objects": objects, "bytes": bytes,
        }));
    }
    let mut printer = Printer::stdout();
    let header = ["TIMELINE", "STATE", "FIRST", "LAST", "FROM", "TO"];
    printer.rows(format, &header, rows.into_iter(), &json!({"timelines": timelines}))?;
    for catalog in catalogs.iter().filter(|_| format == Format::Table) {
        let (Catalog { timeline, cluster, bases, .. }, (objects, bytes)) =
            (catalog, catalog.size());
        let (number, bases, size) = (timeline.number, bases.len(), HumanBytes(bytes));
        printer.line(format_args!(
            "timeline {number}: cluster {cluster:016x}, bases: {bases}, objects: {objects}, {size}"
        ))?;
    }
    printer.finish()?;
    match catalogs.iter().flat_map(|it| &it.losses).next() {
        Some((_, loss)) => Err(archive.failed(format!("{loss}; run `mokv archive verify`"))),
        None => has_base(archive, &catalogs),
    }
}

fn has_base(archive: &Archive, catalogs: &[Catalog]) -> Result<(), CliError> {
    let has_base = catalogs.iter().any(|catalog| !catalog.bases.is_empty());
    has_base.then_some(()).ok_or_else(|| archive.failed("the archive has no base yet"))
}

fn verify(archive: &Archive) -> Result<(), CliError> {
    let (catalogs, mut printer) = (catalogs(archive)?, Printer::stdout());
    let (mut bases, mut revisions, mut lost) = (0, 0, 0);
    for catalog in &catalogs {
        let (mut segments, mut losses) = (catalog.segments(catalog.first, catalog.last), vec![]);
        let (total, progress) = (segments.left_bytes(), progress());
        while let Some(read) = segments.next() {
            progress("verifying the log", total - segments.left_bytes(), total);
            match read {
                Ok((segment, _)) => revisions += segment.changes.len(),
                Err((first, loss)) if loss.is_loss() => losses.push((first, loss)),
                Err((_, error)) => return Err(archive.failed(error)),
            }
        }
        drop(progress);
        for base in &catalog.bases {
            match archive.base(&catalog.timeline, base) {
                Ok(_) => bases += 1,
                Err(loss) if loss.is_loss() => losses.push((base.revision, loss)),
                Err(error) => return Err(archive.failed(error)),
            }
        }
        if !losses.is_empty() {
            // An archiver may have pruned them meanwhile.
            let now = archive.catalog(catalog.timeline.number, None)?;
            let is_pruned = now.bases.first() != catalog.bases.first();
            let kept = now.bases.first().map_or(u64::MAX, |base| base.revision);
            losses.retain(|(revision, _)| !is_pruned || *revision >= kept);
        }
        let base_after = |end: Mark| {
            Error::Missing(format!("a base for the log up to revision {}", end.revision))
        };
        losses.extend(catalog.stranded.map(|end| (end.revision, base_after(end))));
        lost += losses.len();
        losses.iter().try_for_each(|(_, loss)| printer.line(format_args!("{loss}")))?;
    }
    printer.line(format_args!("intact: {bases} bases, {revisions} revisions"))?;
    printer.finish()?;
    match lost {
        0 => has_base(archive, &catalogs),
        _ => Err(archive.failed(format!(
            "damaged or missing objects: {lost}; a restore that needs one names the nearest intact moment"
        ))),
    }
}

fn log(args: &LogArgs) -> Result<(), CliError> {
    if args.output == Some(Format::Table) {
        let why = "this command prints no table; use -o plain or -o json";
        return Err(CliError::Usage(why.to_owned()));
    }
    let archive = Archive::open(&args.url)?;
    let timelines = archive.timelines(args.timeline)?;
    let had_begun = |timeline: &&Timeline| match args.until {
        Some(Moment::Time(until_ms)) => {
            timeline.bases().map_or(true, |it| it.iter().any(|base| base.time_ms <= until_ms))
        }
        _ => true,
    };
    let timeline = timelines.iter().rfind(had_begun).or(timelines.first());
    let number = timeline.ok_or_else(|| archive.failed("the archive is empty"))?.number;
    if timelines.len() > 1 {
        tell(&format!("mokv: this is timeline {number}; --timeline takes another"));
    }
    for (flag, moment) in [("since", args.since), ("until", args.until)] {
        if let Some(Moment::Time(time_ms)) = moment {
            tell(&format!("mokv: {flag} {}", show_time(time_ms)));
        }
    }
    let catalog = archive.catalog(number, args.since)?;
    let first = match args.since {
        Some(Moment::Revision(revision)) => revision,
        Some(Moment::Time(time_ms)) => {
            let before = catalog.locate(Some(Moment::Time(time_ms.saturating_sub(1))));
            before.map_or_else(|why| why.before.unwrap_or(0), |point| point.revision)
        }
        None => 0,
    };
    let (mut printer, mut loss) = (Printer::stdout(), None);
    for read in catalog.segments(first.max(catalog.first), catalog.last) {
        match read {
            Ok((segment, _)) => {
                if !print_segment(&mut printer, args, segment)? {
                    break;
                }
            }
            Err((_, error)) if error.is_loss() => {
                tell(&format!("mokv: warning: {}", loss.insert(error)));
            }
            Err((_, error)) => return Err(archive.failed(error)),
        }
    }
    printer.finish()?;
    loss.map_or(Ok(()), |loss| Err(archive.failed(format!("the list is incomplete: {loss}"))))
}

/// Prints the wanted changes. Returns false once `--until` is passed.
fn print_segment(
    printer: &mut Printer<impl Write>,
    args: &LogArgs,
    segment: Segment,
) -> Result<bool, CliError> {
    let compare = |revision: u64, time_ms: u64, moment: Option<Moment>| {
        moment.map_or(std::cmp::Ordering::Equal, |moment| match moment {
            Moment::Revision(other) => revision.cmp(&other),
            Moment::Time(other) => time_ms.cmp(&other),
        })
    };
    let Segment { first, last, .. } = segment;
    if segment.is_hole() && first > 0 {
        tell(&format!("mokv: warning: revisions {first} to {last} are in a hole"));
    }
    let is_wanted = |event: &KeyValue| match &args.key {
        Some(key) if args.prefix => event.key.starts_with(key.as_bytes()),
        Some(key) => event.key == key.as_bytes(),
        None => true,
    };
    for (revision, mut change) in (first..).zip(segment.changes) {
        if compare(revision, change.time_ms, args.until).is_gt() {
            return Ok(false);
        }
        change.events.retain(is_wanted);
        if compare(revision, change.time_ms, args.since).is_ge() && !change.events.is_empty() {
            print_change(printer, change, args.output == Some(Format::Json))?;
        }
    }
    Ok(compare(last + 1, 0, args.until).is_le())
}

fn print_change(
    printer: &mut Printer<impl Write>,
    Change { time_ms, is_late, mut events }: Change,
    is_json: bool,
) -> Result<(), CliError> {
    let kind = |event: &KeyValue| if event.version == 0 { "DELETE" } else { "PUT" };
    if is_json {
        return events.into_iter().try_for_each(|event| {
            let (kind, lease) = (kind(&event), event.lease);
            let mut line = json_pair(&for_client(event));
            (line["time"], line["late"]) = (rfc_3339(time_ms).into(), is_late.into());
            line["type"] = kind.into();
            line["lease"] = Value::from((lease != 0).then(|| format!("{lease:016x}")));
            printer.json(&line)
        });
    }
    let mark = if is_late { "<" } else { "" };
    let start = format!("{mark}{}\t{}", show_time(time_ms), events[0].mod_revision);
    let deletes = events.iter().filter(|event| event.version == 0).map(|event| &event.key);
    let count = deletes.clone().count();
    if let Some((least, last)) = deletes.clone().min().zip(deletes.max())
        && count > MAX_LISTED_DELETES
    {
        let (least, last) = (escape(least), escape(last));
        printer.line(format_args!("{start}\tDELETE\t{least} ... {last}\t{count} keys"))?;
        events.retain(|event| event.version > 0);
    }
    events.iter().try_for_each(|event| {
        let shown = &event.value[..event.value.len().min(SHOWN_VALUE_BYTES)];
        let more = if shown.len() < event.value.len() { "..." } else { "" };
        let (key, value) = (escape(&event.key), escape(shown));
        printer.line(format_args!("{start}\t{}\t{key}\t{value}{more}", kind(event)))
    })
}
