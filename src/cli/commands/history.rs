//! Prints the versions of a key, from the cluster's history, an archive or a backup:
//! `mokv history`.
//!
//! An *archive* holds full backups of a cluster (*bases*) and a log of its changes, with their
//! times. A *timeline* is the history of one cluster in an archive. A *gap* is a range of revisions
//! that the source lacks in the middle of the history.
//!
//! Each source is read once, oldest version first, and each version is printed as it arrives. So
//! the memory use does not grow with the number of versions.

use std::io::{BufWriter, StdoutLock};
use std::ops::RangeInclusive;

use mokv_client::{Client, KeyValue, Past, RangeRequest, WatchCreateRequest};
use serde_json::Value;

use crate::backup::archive::ArchivedRevision;
use crate::cli::archive::{ArchiveListing, for_client};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note, usage, warning};
use crate::cli::history_source::{
    ArchiveHistoryItem, HistorySource, HistorySourceArgs, for_each_archived,
};
use crate::cli::input::point_in_time::{format_local_time, rfc_3339};
use crate::cli::output::{OutputPrinter, escape, json_pair};
use crate::cli::quoting::quote;

/// The revision of an empty store. No key was written at it: the first write has revision 2.
const EMPTY_REVISION: u64 = 1;

const HELP: &str = "\
Prints the puts and deletes of KEY, oldest first, and reports on stderr how far back the history \
goes. The first line may be older, because it shows the value that the key had at that point. \
Requires only read permission on KEY.

With --from, the command does not contact a cluster. An archive goes back as far as its retention \
period, and the command reads its oldest base backup and its entire log. Only changes in the log \
have a timestamp; a change marked with < happened earlier than shown.

The command also works on etcd 3.4 to 3.7. To revert to a version, use `mokv undo`. Only the audit \
log records who made each change.

Output, one line per version; VERSION counts the puts since the key was created, unless a put set it explicitly, and is 0 for a delete:
  plain  REVISION, PUT or DELETE, VERSION, TIME (archives only) and VALUE, tab-separated (the default)
  json   {\"type\", \"key\", \"value\", \"encoding\", \"revision\", \"version\", \"lease\"}, and with an
         archive \"time\" and \"late\", as in `mokv archive log`

Exits with 3 if the key has no versions, and with 1 if revisions are missing between the first and \
the last.";

/// Prints the versions of a key.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct HistoryArgs {
    /// The key
    key: String,
    #[command(flatten)]
    source: HistorySourceArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(mut args: HistoryArgs) -> Result<(), CliError> {
    if args.key.is_empty() {
        return Err(usage!("the key is empty; name one, or run `mokv undo --list` for all keys"));
    }
    let mut history_printer = HistoryPrinter::new(&args.key, args.client.streams_json()?);

    let source_note = match args.source.open()? {
        HistorySource::Archive(archive) => {
            print_from_archive(&archive.list(args.source.timeline, None)?, &mut history_printer)?
        }
        HistorySource::Backup(mut opened) => {
            let last = opened.revision();
            history_printer.complete_after = opened.backup.compacted().max(EMPTY_REVISION);
            opened.for_each_version(0..=last, |version| history_printer.print(&version, None))?;
            format!("the backup ends with revision {last}")
        }
        HistorySource::Cluster => {
            args.client.fill_from_etcd_env_if_no_local_server();
            let history_printer = &mut history_printer;
            args.client.run(async |client| print_from_cluster(&client, history_printer).await)?;
            match history_printer.complete_after {
                EMPTY_REVISION => "nothing was compacted".to_owned(),
                _ => "earlier changes were compacted, and an archive in --from may have them"
                    .to_owned(),
            }
        }
    };
    history_printer.finish(&source_note)
}

/// Prints the versions that the cluster's history still has, by watching the key from the first
/// revision.
async fn print_from_cluster(
    client: &Client,
    history_printer: &mut HistoryPrinter<'_>,
) -> Result<(), CliError> {
    let request = WatchCreateRequest::new(history_printer.key).start_revision(EMPTY_REVISION);
    let mut history = client.history(request.clone()).await?;
    while let Some(step) = history.next_kept().await? {
        let versions = match step {
            Past::Events(events) => events.into_iter().filter_map(|event| event.kv).collect(),
            Past::Compacted { base } => {
                // The watch has skipped ahead to `base`, the compacted revision. The store still
                // has the version of the key that was current at `base`, but the watch does not
                // send it, so read it with a range request. If a newer compaction has removed
                // `base` too, restart the watch.
                let at_compaction =
                    client.range(RangeRequest::new(history_printer.key).at_revision(base)).await;
                if at_compaction.as_ref().is_err_and(|error| error.is_compacted()) {
                    history = client.history(request.clone()).await?;
                    continue;
                }

                let last_covered =
                    history_printer.complete_after.max(history_printer.last_revision);
                history_printer.report_missing(last_covered + 1..=base, "were compacted meanwhile");
                Vec::from_iter(at_compaction?.kvs.into_iter().filter(|version_at_base| {
                    version_at_base.revision() > history_printer.last_revision
                }))
            }
        };
        versions.iter().try_for_each(|version| history_printer.print(version, None))?;
    }
    Ok(())
}

/// Prints the versions in one timeline (the history of one cluster) of an archive. Returns a
/// description of the revisions and times that the timeline covers.
fn print_from_archive(
    listing: &ArchiveListing<'_>,
    history_printer: &mut HistoryPrinter<'_>,
) -> Result<String, CliError> {
    let catalog = listing.choose(None)?;
    let (_, last_logged) = catalog.revisions();
    let last = catalog.bases.iter().map(|base| base.revision).fold(last_logged, u64::max);
    let mut times = None;
    history_printer.has_times = true;

    for_each_archived(listing, catalog, EMPTY_REVISION + 1..=last, |archived| {
        match archived {
            ArchiveHistoryItem::Logged(change) => {
                history_printer.has_started = true;
                let (_, last_ms) = times.get_or_insert((change.time_ms, 0));
                *last_ms = change.time_ms;
                change.events().try_for_each(|event| {
                    history_printer.print(&for_client(event), Some(change))
                })?;
            }
            ArchiveHistoryItem::InBase(version) => history_printer.print(&version, None)?,
            ArchiveHistoryItem::Missing(revisions) => {
                history_printer.report_missing(revisions, "are missing in the archive")
            }
            ArchiveHistoryItem::Unreadable(error) => {
                history_printer.warn_about_gap(error.to_string())
            }
        }
        Ok(())
    })?;

    let times = times.map(|(from_ms, to_ms)| {
        format!(
            ", and has times from {} to {}",
            format_local_time(from_ms),
            format_local_time(to_ms)
        )
    });
    Ok(format!("the archive ends with revision {last}{}", times.unwrap_or_default()))
}

/// Prints the versions of a key, and tracks how far back the output reaches and whether it has
/// gaps.
struct HistoryPrinter<'a> {
    key: &'a str,
    printer: OutputPrinter<BufWriter<StdoutLock<'static>>>,
    is_json: bool,
    /// True if the source is an archive, so that each line has a time column.
    has_times: bool,
    /// The revision of the last printed version, or 0 if there is none.
    last_revision: u64,
    /// The revision from which on the printed history is complete: it has every later change of the
    /// key, unless `gap` reports missing revisions. The user is told this as how far back the
    /// history reaches.
    complete_after: u64,
    /// True once a version of the key or an entry of an archive's log was read. Revisions that are
    /// missing before then only mean that the history starts later. Revisions that are missing
    /// afterwards make the output incomplete, which fails the command.
    has_started: bool,
    /// A message about the last revisions that were missing or unreadable in the middle of the
    /// history. If it is set, the command fails at the end, because the output is incomplete.
    gap: Option<String>,
}

impl<'a> HistoryPrinter<'a> {
    fn new(key: &'a str, is_json: bool) -> HistoryPrinter<'a> {
        HistoryPrinter {
            key,
            printer: OutputPrinter::stdout(),
            is_json,
            has_times: false,
            last_revision: 0,
            complete_after: EMPTY_REVISION,
            has_started: false,
            gap: None,
        }
    }

    /// Prints `pair` if it is a version of the requested key. If it comes from the change log of a
    /// backup archive, `change` is that log entry, and supplies the time of the change.
    fn print(
        &mut self,
        pair: &KeyValue,
        change: Option<&ArchivedRevision>,
    ) -> Result<(), CliError> {
        let KeyValue { version, lease, .. } = *pair;
        let revision = pair.revision();
        if pair.key != self.key {
            return Ok(());
        }
        self.last_revision = revision;
        self.has_started = true;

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
            Some(change) if change.is_late => format!("<{}\t", format_local_time(change.time_ms)),
            Some(change) => format!("{}\t", format_local_time(change.time_ms)),
            None if self.has_times => "-\t".to_owned(),
            None => String::new(),
        };
        let value = escape(&pair.value);
        self.printer.line(format_args!("{revision}\t{kind}\t{version}\t{time}{value}"))
    }

    /// Records that the cluster or the archive lacks the changes of `revisions`. If nothing was
    /// read yet, the history merely starts later. Otherwise the output has a gap, so this warns,
    /// and the command fails at the end.
    fn report_missing(&mut self, revisions: RangeInclusive<u64>, cause: &str) {
        if revisions.is_empty() {
            return;
        }
        let (first, last) = revisions.into_inner();
        if self.has_started {
            self.warn_about_gap(format!("revisions {first} to {last} {cause}"));
        } else {
            self.complete_after = last;
        }
    }

    fn warn_about_gap(&mut self, gap: String) {
        warning!("{}", self.gap.insert(gap));
    }

    /// Flushes the output, and reports how far back the history reaches, followed by `source_note`,
    /// a note about the source. Fails if the history has a gap or no version.
    fn finish(self, source_note: &str) -> Result<(), CliError> {
        self.printer.finish()?;
        note!("the history reaches back to revision {}; {source_note}", self.complete_after);

        match self.gap {
            Some(gap) => Err(failed!("the history is incomplete: {gap}")),
            None if self.last_revision == 0 => {
                Err(CliError::Missing(format!("the key {} has no version in it", quote(self.key))))
            }
            None => Ok(()),
        }
    }
}
