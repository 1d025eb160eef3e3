//! Copies keys and values out of a cluster and into one, as JSON Lines: `mokv export` and `import`.
//!
//! This file has the export. `format` has the lines, and `leases` carries over the expiry of keys.

pub(in crate::cli) mod format;
mod import;
mod leases;
mod replaced;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressStyle};
use mokv_client::{Keys, RangeRequest};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, tell};
use crate::cli::file::{self, about};
use crate::cli::output::write_json;
use format::Line;
pub(crate) use import::{ImportArgs, import};
pub(super) use leases::TimesLeft;

const EXPORT_HELP: &str = "\
Writes the keys of one revision, a line each, whatever --output says:

  {\"key\":\"greeting\",\"value\":\"hello\",\"encoding\":\"utf8\",\"revision\":2}

A non-UTF-8 value has the encoding base64; such a key has \"key_encoding\":\"base64\". \
A key with a lease also has \"lease\", its id, and \"ttl\", the seconds that it has left; 0 if it has ended since. \
The export fails if that revision is compacted before its end; FILE is replaced only by a complete one. \
An export without keys first renames a FILE that has some to FILE.kept-N, and warns. \
`mokv snapshot save` also keeps history and revisions.";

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
    /// Leave out keys with a lease, such as locks
    #[arg(long)]
    skip_leased: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn export(args: &ExportArgs) -> Result<(), CliError> {
    let path = &args.file;
    let failed = |error| about(path, error);
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(about(
            path,
            "it names a directory; give a file, and select keys with --prefix",
        ));
    }

    let (keys, skipped) = if path == Path::new("-") || path == Path::new("/dev/stdout") {
        write_lines(args, io::stdout().lock(), CliError::stdout)?
    } else if let Some(target) = file::regular_target(path).map_err(failed)? {
        let write = |part: &tempfile::NamedTempFile| write_lines(args, part.as_file(), failed);
        file::replace_or_keep(&target, write, replaced::reason_to_keep)?
    } else {
        write_lines(args, File::options().append(true).open(path).map_err(failed)?, failed)?
    };

    tell(&format!("mokv: exported {keys} keys"));
    if skipped > 0 {
        tell(&format!("mokv: skipped {skipped} keys that have a lease"));
    }
    Ok(())
}

/// Returns the number of written keys, and of skipped ones.
fn write_lines(
    args: &ExportArgs,
    out: impl Write,
    failed: impl Fn(io::Error) -> CliError,
) -> Result<(u64, u64), CliError> {
    let is_on_screen = args.file == Path::new("-") && io::stdout().is_terminal();
    let bar = if is_on_screen { ProgressBar::hidden() } else { progress(Some(0)) };
    let mut out = BufWriter::new(out);
    let mut counts = (0, 0);
    let counted = &mut counts;
    args.client.run(|client| async move {
        let request = RangeRequest::new(Keys::prefix(&args.prefix));
        let mut pages = client.pages(request.at_revision(args.revision.unwrap_or(0)));
        let (mut times, mut written) = (TimesLeft::default(), 0);
        while let Some(mut page) = pages.next().await? {
            bar.set_length(pages.total());
            bar.inc(page.len() as u64);

            page.retain(|pair| pair.lease == 0 || !args.skip_leased);
            times.ask(&client, &page).await?;
            for pair in &page {
                write_json(&mut out, &Line::new(pair, times.of(pair))).map_err(&failed)?;
            }
            written += page.len() as u64;
        }

        out.flush().map_err(failed)?;
        bar.finish_and_clear();
        *counted = (written, bar.position() - written);
        Ok(())
    })?;
    Ok(counts)
}

/// Returns a count of keys on stderr, which is only visible in a terminal.
pub(super) fn progress(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "{bar:40} {human_pos} of {human_len} keys, {eta} left")
        }
        None => (ProgressBar::no_length(), "{human_pos} keys"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is valid"))
}
