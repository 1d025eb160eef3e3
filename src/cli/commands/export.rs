//! Copies keys and values as JSON Lines: `mokv export` reads them from a cluster, a backup or an archive, and `mokv import` writes them into a cluster.
//!
//! This file implements the export. `format` defines and parses the lines, `leases` carries the expiry of keys over to the import, and `replaced` decides whether the file of an earlier export may be overwritten.

pub(in crate::cli) mod format;
mod import;
mod leases;
mod replaced;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressStyle};
use mokv_client::{Client, KeyValue, Keys, RangeRequest};

use super::past::{Saved, Source, StateArgs, max_held_bytes, revision_of};
use crate::backup::Pages;
use crate::cli::archive::for_client;
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, note};
use crate::cli::file::{self, about};
use crate::cli::input::moment::{self, Moment};
use crate::cli::output::{self, write_json};
use format::{Expiry, Line};
pub(crate) use import::{ImportArgs, import};
pub(super) use leases::{TimesLeft, seconds_left};
use replaced::{NewKeys, Origin};

const EXPORT_HELP: &str = "\
Writes the keys of one revision, a line each, whatever --output says:

  {\"key\":\"greeting\",\"value\":\"hello\",\"encoding\":\"utf8\",\"revision\":2}

A non-UTF-8 value has the encoding base64; such a key has \"key_encoding\":\"base64\". \
A key with a lease also has \"lease\", its id, and \"ttl\", the seconds that it has left; 0 if it has ended since. \
The export fails if that revision is compacted before its end; FILE is replaced only by a complete one. \
If it lacks over half of the keys in FILE, it first renames FILE, and warns. The new name is FILE.kept-N if the \
cluster has gone back or --prefix excludes those keys, and otherwise FILE.previous, which is replaced each time. \
`mokv snapshot save` also keeps history and revisions.

With --from, reads no cluster, and writes the same lines. A lease then has the time that a restore would give it:

  mokv export team.jsonl --prefix team/ --from s3://backups/shop --at '1h ago'";

/// Writes keys and values as JSON Lines.
#[derive(Debug, clap::Args)]
#[command(after_help = EXPORT_HELP)]
pub(crate) struct ExportArgs {
    /// The file to write, or - for stdout
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Export this revision, unless compacted
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=i64::MAX as u64))]
    revision: Option<u64>,
    /// Export this revision or, with an archive, this time: 2026-12-27 14:05, 20m ago [default: the latest]
    #[arg(long, value_name = "TIME|REVISION", value_parser = existing_moment, conflicts_with = "revision")]
    at: Option<Moment>,
    #[command(flatten)]
    state: StateArgs,
    /// Leave out keys with a lease, such as locks
    #[arg(long)]
    skip_leased: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Parses the value of `--at`. Rejects revision 0, which a cluster would interpret as its latest revision.
fn existing_moment(text: &str) -> Result<Moment, String> {
    match moment::parse(text)? {
        Moment::Revision(0) => Err("revisions begin at 1".to_owned()),
        moment => Ok(moment),
    }
}

pub(crate) fn export(args: &ExportArgs) -> Result<(), CliError> {
    let path = &args.file;
    let failed = |error| about(path, error);
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        let problem = "it names a directory; give a file, and select keys with --prefix";
        return Err(about(path, problem));
    }

    let is_source = |from: &PathBuf| {
        from.canonicalize().is_ok_and(|from| path.canonicalize().is_ok_and(|path| path == from))
    };
    if args.state.source.from.as_ref().is_some_and(is_source) {
        return Err(about(path, "the export would replace its own backup; give another file"));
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

    note!("exported {} keys", exported.written);
    if exported.skipped > 0 {
        note!("skipped {} keys that have a lease", exported.skipped);
    }
    Ok(())
}

/// The result of an export: the numbers of written and skipped keys, and where they were read from.
struct Exported {
    written: u64,
    skipped: u64,
    origin: Origin,
}

/// Writes the export to the regular file `target`. If the new export lacks most keys of the old file, which may mean data loss, the old file is renamed instead of overwritten.
fn replace_file(args: &ExportArgs, target: &Path) -> Result<Exported, CliError> {
    let write = |part: &tempfile::NamedTempFile| {
        let mut keys = NewKeys::default();
        let failed = |error| about(&args.file, error);
        let exported = write_lines(args, part.as_file(), failed, |pair| keys.add(pair))?;
        Ok((exported, keys.sorted()))
    };
    let (exported, _) = file::replace_or_keep(target, write, |old, _, (exported, keys)| {
        replaced::judge(old, keys, &args.prefix, &exported.origin)
    })?;
    Ok(exported)
}

/// Writes the lines to `out`, and passes each written key to `on_written`.
fn write_lines(
    args: &ExportArgs,
    out: impl Write,
    failed: impl Fn(io::Error) -> CliError,
    mut on_written: impl FnMut(&KeyValue),
) -> Result<Exported, CliError> {
    let mut out = BufWriter::new(out);
    let mut written = 0;
    let mut skipped = 0;
    let mut write = |pair: &KeyValue, expiry| {
        if pair.lease != 0 && args.skip_leased {
            skipped += 1;
            return Ok(());
        }
        written += 1;
        on_written(pair);
        write_json(&mut out, &Line::new(pair, expiry)).map_err(&failed)
    };

    let at = args.at.or(args.revision.map(Moment::Revision));
    let origin = match args.state.source.open()? {
        Source::Cluster => {
            let revision = at.map(revision_of).transpose()?.unwrap_or(0);
            let mut origin = None;
            args.client.run_with_connector(async |client, connector| {
                origin = Some(Origin::Cluster(Box::new(connector)));
                of_cluster(&client, revision, args, write).await
            })?;
            origin.expect("the export has run")
        }
        Source::Backup(mut saved) => {
            let revision = at.map(revision_of).transpose()?.unwrap_or(saved.revision());
            of_saved(&mut saved, revision, args, &mut write)?;
            Origin::Saved(saved.revision())
        }
        Source::Archive(archive) => {
            let StateArgs { source, cross_seams } = &args.state;
            let listing = archive.list_for_state(source.timeline, at, *cross_seams)?;
            let mut saved = Saved::at(&listing, &listing.locate(at)?)?;
            let revision = saved.revision();
            of_saved(&mut saved, revision, args, &mut write)?;
            if at.is_some() { Origin::Past } else { Origin::Saved(revision) }
        }
    };

    out.flush().map_err(failed)?;
    Ok(Exported { written, skipped, origin })
}

/// Reads the keys with the prefix from the cluster at `revision`, or at the latest revision if that is 0. Calls `each` with every key and the expiry of its lease.
async fn of_cluster(
    client: &Client,
    revision: u64,
    args: &ExportArgs,
    mut each: impl FnMut(&KeyValue, Option<Expiry>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let is_on_screen = args.file == Path::new("-") && io::stdout().is_terminal();
    let bar = if is_on_screen { ProgressBar::hidden() } else { progress(Some(0)) };
    let mut pages =
        client.pages(RangeRequest::new(Keys::prefix(&args.prefix)).at_revision(revision));
    let mut times = TimesLeft::default();
    while let Some(page) = if args.skip_leased {
        pages.next().await?
    } else {
        times.next_page(client, &mut pages).await?
    } {
        bar.set_length(pages.total());
        bar.inc(page.len() as u64);
        page.iter().try_for_each(|pair| each(pair, times.of(pair)))?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// Reads the keys with the prefix from a backup at `revision`. Calls `each` with every key and the expiry of its lease.
fn of_saved(
    saved: &mut Saved,
    revision: u64,
    args: &ExportArgs,
    mut each: impl FnMut(&KeyValue, Option<Expiry>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    saved.check_has(revision)?;
    let mut pages = Pages::new(args.prefix.as_bytes(), revision, max_held_bytes());
    while let Some(page) =
        pages.next(&mut saved.backup, output::progress()).map_err(|error| saved.failed(error))?
    {
        for (pair, seconds) in page.into_keys() {
            let expiry = seconds.map(|seconds| Expiry { lease: pair.lease, seconds });
            each(&for_client(pair), expiry)?;
        }
    }
    Ok(())
}

/// Returns a progress bar that counts keys. It is drawn on stderr, and only if that is a terminal.
pub(super) fn progress(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "{bar:40} {human_pos} of {human_len} keys, {eta} left")
        }
        None => (ProgressBar::no_length(), "{human_pos} keys"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is valid"))
}
