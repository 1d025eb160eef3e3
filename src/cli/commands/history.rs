//! Prints the versions of a key, from the cluster's history, an archive or a backup: `mokv history`.
//!
//! Each source is read once, oldest first, and each version is printed as it arrives. So the memory does not
//! grow with their number.

use std::io::{BufWriter, StdoutLock};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use mokv_client::{Client, Event, KeyValue, RangeRequest, WatchCreateRequest, WatchError};
use serde_json::Value;

use super::snapshot::Input;
use super::watch::json_pair;
use crate::backup::Backup;
use crate::backup::archive::{Catalog, Change, Moment};
use crate::cli::archive::{Archive, Listing, for_client, is_archive};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, Exit, tell};
use crate::cli::file::about;
use crate::cli::input::moment::{rfc_3339, show_time};
use crate::cli::output::{self, Printer, escape};
use crate::cli::quoting::quote;

/// The revision of an empty store. It has no change.
const EMPTY_REVISION: u64 = 1;

const HELP: &str = "\
Prints the puts and deletes of KEY, oldest first, and says on stderr how far back they reach. The first line may \
be older than that: it is the value that the key had then. Needs only the permission to read KEY.

With --from, reads no cluster. An archive also has the time of each change in its log.

Output, a line a version; VERSION is 1 for a put that created the key, and 0 for a delete:
  plain  REVISION, PUT or DELETE, VERSION, with an archive TIME, and VALUE, between tabs (the default)
  json   {\"type\", \"key\", \"value\", \"encoding\", \"revision\", \"version\", \"lease\"}, and with an
         archive \"time\" and \"late\", as in `mokv archive log`

Exits with 3 if there is no version, and with 1 if revisions are missing between the first and the last.";

/// Prints the versions of a key.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct HistoryArgs {
    /// The key
    key: String,
    /// Read this archive, backup or snapshot of etcd instead of the cluster's history
    #[arg(long, value_name = "URL|FILE")]
    from: Option<PathBuf>,
    /// The timeline of the archive [default: the newest]
    #[arg(long, value_name = "N", requires = "from")]
    timeline: Option<u32>,
    /// Accept a file of etcd without a valid SHA-256
    #[arg(long, requires = "from")]
    skip_hash_check: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(mut args: HistoryArgs) -> Result<(), CliError> {
    if args.key.is_empty() {
        let problem = "the key is empty; name one, or run `mokv undo --list` for all keys";
        return Err(CliError::Usage(problem.to_owned()));
    }
    let mut lines = Lines::new(&args.key, args.client.streams_json()?);

    let extent = match &args.from {
        Some(from) if is_archive(from) => of_archive(from, args.timeline, &mut lines)?,
        Some(from) if args.timeline.is_some() => {
            return Err(about(from, "this is no archive, so it has no --timeline"));
        }
        Some(from) => {
            let input = Input { file: from.clone(), skip_hash_check: args.skip_hash_check };
            let (mut backup, _copy) = input.verify()?;
            let last = backup.summary.revision;
            lines.reach = backup.compacted().max(EMPTY_REVISION);
            lines.print_backup(&mut backup, last, from)?;
            format!("the backup ends with revision {last}")
        }
        None => {
            args.client.or_of_etcd_if_no_default();
            let lines = &mut lines;
            args.client.run(async |client| of_cluster(&client, lines).await)?;
            match lines.reach {
                EMPTY_REVISION => "nothing was compacted".to_owned(),
                _ => "earlier changes were compacted, and an archive in --from may have them"
                    .to_owned(),
            }
        }
    };
    lines.finish(&extent)
}

async fn of_cluster(client: &Client, lines: &mut Lines<'_>) -> Result<(), CliError> {
    let (key, mut start) = (lines.key, EMPTY_REVISION);
    loop {
        let request = WatchCreateRequest::new(key).start_revision(start);
        let print = |event: Event| lines.print(&event.kv.unwrap_or_default(), None);
        let Some(compacted) = each_event(client, request, print).await? else { return Ok(()) };

        // A compaction keeps the version that each key had then, but a watch does not send it.
        let then = match client.range(RangeRequest::new(key).at_revision(compacted)).await {
            Err(error) if error.is_compacted() => continue,
            then => then?,
        };
        lines.skip(start.max(lines.last_revision + 1)..=compacted, "were compacted meanwhile");
        then.kvs.iter().try_for_each(|version| lines.print(version, None))?;
        start = compacted + 1;
    }
}

/// Passes on the past events of a request. Returns the compacted revision if that ends them early.
pub(super) async fn each_event(
    client: &Client,
    request: WatchCreateRequest,
    mut each: impl FnMut(Event) -> Result<(), CliError>,
) -> Result<Option<u64>, CliError> {
    let mut history = client.history(request).await?;
    loop {
        match history.next_part().await {
            Ok(Some(events)) => events.into_iter().try_for_each(&mut each)?,
            Ok(None) => return Ok(None),
            Err(WatchError::Compacted { revision }) => return Ok(Some(revision)),
            Err(WatchError::Interrupted(error) | WatchError::Refused(error)) => {
                return Err(error.into());
            }
            Err(end) => return Err(CliError::Failed(end.to_string())),
        }
    }
}

/// Reads the log of one timeline, and a base for the revisions that the log lacks. Returns what the timeline covers.
fn of_archive(
    location: &Path,
    timeline: Option<u32>,
    lines: &mut Lines<'_>,
) -> Result<String, CliError> {
    lines.has_times = true;
    let archive = Archive::open(location)?;
    let listing = archive.list(timeline, None)?;
    let catalog = listing.choose(None)?;
    if listing.reader.catalogs.len() > 1 {
        tell(&format!(
            "mokv: this is timeline {}; --timeline takes another",
            catalog.timeline.number
        ));
    }

    let (oldest, newest) = catalog.revisions();
    let (mut next, mut times) = (EMPTY_REVISION + 1, None);
    for read in catalog.log(oldest, newest) {
        let part = match read {
            Ok(part) if !part.changes.is_empty() => part,
            Ok(_) => continue,
            Err((_, error)) if error.is_loss() => {
                tell(&format!("mokv: warning: {error}"));
                continue;
            }
            Err((_, error)) => return Err(archive.failed(error)),
        };
        fill(next..=part.first - 1, (&listing, catalog), location, lines)?;

        for change in &part.changes {
            let key = lines.key.as_bytes();
            let mut versions = change.events().filter(|version| version.key == key);
            versions.try_for_each(|version| lines.print(&for_client(version), Some(change)))?;
            times.get_or_insert((change.time_ms, 0)).1 = change.time_ms;
        }
        next = part.first + part.changes.len() as u64;
        lines.has_begun = true;
    }

    let last = catalog.bases.iter().map(|base| base.revision).fold(newest, u64::max);
    fill(next..=last, (&listing, catalog), location, lines)?;
    let times = times.map(|(from_ms, to_ms)| {
        format!(", and has times from {} to {}", show_time(from_ms), show_time(to_ms))
    });
    Ok(format!("the archive ends with revision {last}{}", times.unwrap_or_default()))
}

/// Prints the versions of revisions that the log lacks, as far as the next base has them.
fn fill(
    gap: RangeInclusive<u64>,
    (listing, catalog): (&Listing<'_>, &Catalog),
    location: &Path,
    lines: &mut Lines<'_>,
) -> Result<(), CliError> {
    const MISSING: &str = "are missing in the archive";
    let (first, last) = (*gap.start(), *gap.end());
    let later = catalog.bases.iter().map(|base| base.revision).filter(|revision| *revision >= last);
    let Some(revision) = later.min().filter(|_| !gap.is_empty()) else {
        lines.skip(gap, MISSING);
        return Ok(());
    };

    let at = Some(Moment::Revision(revision));
    let point = catalog.locate(at).map_err(|why| listing.refused(at, why));
    let mut backup = match point.and_then(|point| listing.backup(&point)) {
        Ok(backup) => backup,
        Err(error) => {
            lines.warn(error.to_string());
            lines.skip(gap, MISSING);
            return Ok(());
        }
    };
    backup.warnings.iter().for_each(|warning| tell(&format!("mokv: warning: {warning}")));

    lines.skip(first..=backup.compacted().min(last), MISSING);
    lines.print_backup(&mut backup, last, location)
}

/// The printed versions of a key.
struct Lines<'a> {
    key: &'a str,
    printer: Printer<BufWriter<StdoutLock<'static>>>,
    is_json: bool,
    has_times: bool,
    /// The revision of the last line, or 0.
    last_revision: u64,
    /// All changes after this revision are printed, unless there is a `gap`.
    reach: u64,
    /// Some revisions were read, so any that are skipped from now on leave a gap.
    has_begun: bool,
    /// The description of the last gap.
    gap: Option<String>,
}

impl<'a> Lines<'a> {
    fn new(key: &'a str, is_json: bool) -> Lines<'a> {
        Lines {
            key,
            printer: Printer::stdout(),
            is_json,
            has_times: false,
            last_revision: 0,
            reach: EMPTY_REVISION,
            has_begun: false,
            gap: None,
        }
    }

    /// Prints a version, unless an earlier source had it. `change` is its entry in the log of an archive.
    fn print(&mut self, pair: &KeyValue, change: Option<&Change>) -> Result<(), CliError> {
        let KeyValue { version, lease, .. } = *pair;
        let revision = pair.revision();
        if revision <= self.last_revision {
            return Ok(());
        }
        self.last_revision = revision;
        self.has_begun = true;

        let kind = if version == 0 { "DELETE" } else { "PUT" };
        if self.is_json {
            let mut line = json_pair(pair);
            line["type"] = kind.into();
            line["version"] = version.into();
            line["lease"] = Value::from((lease != 0).then(|| format!("{lease:016x}")));
            if self.has_times {
                line["time"] = change.map(|change| rfc_3339(change.time_ms)).into();
                line["late"] = change.map(|change| change.is_late).into();
            }
            return self.printer.json(&line);
        }

        let time = match change {
            Some(change) if change.is_late => format!("<{}\t", show_time(change.time_ms)),
            Some(change) => format!("{}\t", show_time(change.time_ms)),
            None if self.has_times => "-\t".to_owned(),
            None => String::new(),
        };
        let value = escape(&pair.value);
        self.printer.line(format_args!("{revision}\t{kind}\t{version}\t{time}{value}"))
    }

    /// Prints the versions in a backup up to revision `last`.
    fn print_backup(
        &mut self,
        backup: &mut Backup,
        last: u64,
        name: &Path,
    ) -> Result<(), CliError> {
        for version in backup.versions(output::progress()).map_err(|error| about(name, error))? {
            let version = for_client(version.map_err(|error| about(name, error))?);
            if version.key == self.key.as_bytes() && version.revision() <= last {
                self.print(&version, None)?;
            }
        }
        Ok(())
    }

    /// Notes revisions whose changes the source lacks.
    fn skip(&mut self, revisions: RangeInclusive<u64>, cause: &str) {
        if revisions.is_empty() {
            return;
        }
        let (first, last) = revisions.into_inner();
        if self.has_begun {
            self.warn(format!("revisions {first} to {last} {cause}"));
        } else {
            self.reach = last;
        }
    }

    fn warn(&mut self, gap: String) {
        tell(&format!("mokv: warning: {}", self.gap.insert(gap)));
    }

    /// Says how far back the lines reach. `extent` adds what is special about their source.
    fn finish(self, extent: &str) -> Result<(), CliError> {
        self.printer.finish()?;
        tell(&format!("mokv: the history reaches back to revision {}; {extent}", self.reach));

        match self.gap {
            Some(gap) => Err(CliError::Failed(format!("the history is incomplete: {gap}"))),
            None if self.last_revision == 0 => Err(CliError::Advised {
                exit: Exit::NotFound,
                message: format!("the key {} has no version in it", quote(self.key)),
            }),
            None => Ok(()),
        }
    }
}
