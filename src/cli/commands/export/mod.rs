//! Copies keys and values as JSON Lines: `mokv export` reads them from a cluster, a backup or an
//! archive, and `mokv import` writes them into a cluster.
//!
//! This file implements the export, and `import` the import. `format` defines and parses the lines,
//! `leases` carries the expiry of keys over to the import, and `old_file` decides whether the file
//! of an earlier export may be overwritten.

pub(in crate::cli) mod format;
mod import;
mod leases;
mod old_file;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use mokv_client::{Client, KeyValue, Keys, RangeRequest};

use crate::backup::{BackupKeyPager, LeaseExpiry};
use crate::cli::archive::for_client;
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, note};
use crate::cli::file::{self, with_path};
use crate::cli::history_source::{
    HistorySource, OpenedBackup, PointInTimeSourceArgs, max_held_bytes, revision_of,
};
use crate::cli::input::point_in_time::{self, RestorePoint};
use crate::cli::leases::LeaseTtlCache;
use crate::cli::output::{self, key_progress_bar, write_json};
use format::ExportLine;
pub(crate) use import::{ImportArgs, import};
use old_file::{ExportOrigin, ExportedKeyHashes};

const EXPORT_HELP: &str = "\
Writes the keys at a single revision, one per line, regardless of --output:

  {\"key\":\"greeting\",\"value\":\"hello\",\"encoding\":\"utf8\",\"revision\":2}

A value that is not UTF-8 is encoded as base64; a key that is not UTF-8 is marked with \
\"key_encoding\":\"base64\". A key with a lease also has \"lease\" (the lease id) and \"ttl\" (the \
remaining seconds, or 0 if the lease has since ended). A key with its own TTL also has \
\"key_ttl\", the TTL in seconds after a renewal. To keep history and revisions as well, use `mokv \
snapshot save`.

The export fails if the revision is compacted before it finishes, and FILE is replaced only by a \
complete export. If more than half of the keys in FILE are missing from the new export, the \
command first renames FILE and prints a warning. The new name is FILE.kept-N if the cluster was \
rolled back or --prefix excludes those keys. Otherwise it is FILE.previous, which is replaced each \
time.

With --from, writes the same format without contacting a cluster. Each lease then has the \
remaining time that it would have after a restore:

  mokv export team.jsonl --prefix team/ --from s3://backups/shop --at '1h ago'";

/// Writes keys and values as JSON Lines.
#[derive(Debug, clap::Args)]
#[command(after_help = EXPORT_HELP)]
pub(crate) struct ExportArgs {
    /// The file to write, or - for stdout
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Include only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Export the keys at this revision, which must not be compacted
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=i64::MAX as u64))]
    revision: Option<u64>,
    /// Export the keys at this revision or, from an archive, at this time: 2026-12-27 14:05, 20m
    /// ago [default: the latest]
    #[arg(long, value_name = "TIME|REVISION", value_parser = parse_restore_point, conflicts_with = "revision")]
    at: Option<RestorePoint>,
    #[command(flatten)]
    state: PointInTimeSourceArgs,
    /// Skip keys that have a lease, such as locks
    #[arg(long)]
    skip_leased: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Parses the value of `--at`. Rejects revision 0, which a cluster would interpret as its latest
/// revision.
fn parse_restore_point(text: &str) -> Result<RestorePoint, String> {
    match point_in_time::parse(text)? {
        RestorePoint::Revision(0) => Err("revisions begin at 1".to_owned()),
        point => Ok(point),
    }
}

pub(crate) fn export(args: &ExportArgs) -> Result<(), CliError> {
    let path = &args.file;
    let failed = |error| with_path(path, error);
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        let problem = "it names a directory; give a file, and select keys with --prefix";
        return Err(with_path(path, problem));
    }

    let is_source = |from: &PathBuf| {
        from.canonicalize().is_ok_and(|from| path.canonicalize().is_ok_and(|path| path == from))
    };
    if args.state.source.from.as_ref().is_some_and(is_source) {
        return Err(with_path(path, "the export would replace its own backup; give another file"));
    }

    let exported = if path == Path::new("-") || path == Path::new("/dev/stdout") {
        write_lines(args, io::stdout().lock(), CliError::stdout, |_| {})?
    } else if let Some(target) = file::regular_target(path).map_err(failed)? {
        replace_file(args, &target)?
    } else {
        // A rename must not replace a pipe or a device, so write to it directly.
        let out = File::options().append(true).open(path).map_err(failed)?;
        write_lines(args, out, failed, |_| {})?
    };

    note!("exported {} keys", exported.written_count);
    if exported.skipped_count > 0 {
        note!("skipped {} keys that have a lease", exported.skipped_count);
    }
    Ok(())
}

/// The result of an export: the numbers of written and skipped keys, and where they were read from.
struct ExportSummary {
    written_count: u64,
    skipped_count: u64,
    origin: ExportOrigin,
}

/// Writes the export to the regular file `target`. If the new export lacks most keys of the old
/// file, which may mean data loss, the old file is renamed instead of overwritten.
fn replace_file(args: &ExportArgs, target: &Path) -> Result<ExportSummary, CliError> {
    let write = |temp_file: &tempfile::NamedTempFile| {
        let mut keys = ExportedKeyHashes::default();
        let failed = |error| with_path(&args.file, error);
        let exported = write_lines(args, temp_file.as_file(), failed, |pair| keys.add(pair))?;
        Ok((exported, keys.sorted()))
    };
    let (exported, _) = file::replace_or_keep(target, write, |old, _, (exported, keys)| {
        old_file::check_old_file(old, keys, &args.prefix, &exported.origin)
    })?;
    Ok(exported)
}

/// Reads the keys from the source that `args` names, writes a line for each to `out`, and passes
/// each written key to `on_written`. `failed` converts a write error into the command's error.
fn write_lines(
    args: &ExportArgs,
    out: impl Write,
    failed: impl Fn(io::Error) -> CliError,
    mut on_written: impl FnMut(&KeyValue),
) -> Result<ExportSummary, CliError> {
    let mut out = BufWriter::new(out);
    let mut written_count = 0;
    let mut skipped_count = 0;
    let mut write = |pair: &KeyValue, expiry| {
        if pair.lease != 0 && args.skip_leased {
            skipped_count += 1;
            return Ok(());
        }
        written_count += 1;
        on_written(pair);
        write_json(&mut out, &ExportLine::new(pair, expiry)).map_err(&failed)
    };

    let at = args.at.or(args.revision.map(RestorePoint::Revision));
    let origin = match args.state.source.open()? {
        HistorySource::Cluster => {
            let revision = at.map(revision_of).transpose()?.unwrap_or(0);
            let mut origin = None;
            args.client.run_with_connector(async |client, connector| {
                origin = Some(ExportOrigin::Cluster(Box::new(connector)));
                read_cluster(&client, revision, args, write).await
            })?;
            origin.expect("the export has run")
        }
        HistorySource::Backup(mut opened) => {
            let revision = at.map(revision_of).transpose()?.unwrap_or(opened.revision());
            read_backup(&mut opened, revision, args, &mut write)?;
            ExportOrigin::Backup(opened.revision())
        }
        HistorySource::Archive(archive) => {
            let PointInTimeSourceArgs { source, cross_seams: cross_reconnects } = &args.state;
            let listing = archive.list_for_state(source.timeline, at, *cross_reconnects)?;
            let mut opened = OpenedBackup::from_archive(&listing, &listing.locate(at)?)?;
            let revision = opened.revision();
            read_backup(&mut opened, revision, args, &mut write)?;
            if at.is_some() {
                ExportOrigin::PastRestorePoint
            } else {
                ExportOrigin::Backup(revision)
            }
        }
    };

    out.flush().map_err(failed)?;
    Ok(ExportSummary { written_count, skipped_count, origin })
}

/// Reads the keys with the prefix from the cluster at `revision`, or at the latest revision if that
/// is 0. Calls `on_key` with every key and the expiry of its lease.
async fn read_cluster(
    client: &Client,
    revision: u64,
    args: &ExportArgs,
    mut on_key: impl FnMut(&KeyValue, Option<LeaseExpiry>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    // A progress bar would garble the exported lines on the same terminal.
    let is_on_screen = args.file == Path::new("-") && io::stdout().is_terminal();
    let bar = if is_on_screen { ProgressBar::hidden() } else { key_progress_bar(Some(0)) };
    let mut pages =
        client.pages(RangeRequest::new(Keys::prefix(&args.prefix)).at_revision(revision));
    let mut lease_ttls = LeaseTtlCache::default();
    while let Some(page) = if args.skip_leased {
        pages.next().await?
    } else {
        lease_ttls.next_page(client, &mut pages).await?
    } {
        bar.set_length(pages.total());
        bar.inc(page.len() as u64);
        page.iter().try_for_each(|pair| on_key(pair, lease_ttls.expiry_of(pair)))?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// Reads the keys with the prefix from a backup at `revision`. Calls `on_key` with every key and
/// the expiry of its lease.
fn read_backup(
    opened: &mut OpenedBackup,
    revision: u64,
    args: &ExportArgs,
    mut on_key: impl FnMut(&KeyValue, Option<LeaseExpiry>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    opened.check_has_revision(revision)?;
    let mut pages = BackupKeyPager::new(args.prefix.as_bytes(), revision, max_held_bytes());
    while let Some(page) =
        pages.next(&mut opened.backup, output::progress()).map_err(|error| opened.failed(error))?
    {
        for (pair, expiry) in page.into_keys() {
            on_key(&for_client(pair), expiry)?;
        }
    }
    Ok(())
}
