//! Saves and restores backups: `mokv snapshot save`, `restore` and `status`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use rustix::fs::OFlags;

use super::client::ClientArgs;
use super::config::{self, ServeArgs};
use super::exit::CliError;
use super::output::{Format, Printer};
use crate::server::ServeError;
use crate::server::backup::{self, Backup, Summary, Verifier};

/// The commands for backups.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save all keys and their history to a file, while clients go on
    Save {
        /// The new file, or - for standard output
        file: PathBuf,
        #[command(flatten)]
        source: Source,
        /// Then remove the oldest files beside it with the same extension, and keep this many
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Restore a backup in an empty data directory, for the first member of a new cluster
    Restore {
        /// The backup
        file: PathBuf,
        #[command(flatten)]
        serve: Box<ServeArgs>,
    },
    /// Verify a backup, and print its revision and size
    Status {
        /// The backup
        file: PathBuf,
        /// plain, table or json [default: plain]
        #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
        output: Option<Format>,
    },
}

// The origin of a backup, if it is not a running member.
#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    /// Read this data directory of a stopped server, instead of asking a member
    #[arg(long, value_name = "DIR", value_parser = super::values::path())]
    data_dir: Option<PathBuf>,
    /// Save what is intact in a damaged data directory, and report what is missing: the last state
    /// before the damage (consistent, the default), or also the data behind it (all)
    #[arg(long, value_name = "EXTENT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "consistent", requires = "data_dir", conflicts_with = "keep")]
    salvage: Option<Extent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Extent {
    Consistent,
    All,
}

pub(crate) fn run(command: SnapshotCommand) -> Result<(), CliError> {
    match command {
        SnapshotCommand::Save { file, source, keep, client } if file.as_os_str() == "-" => {
            if keep.is_some() {
                return Err(CliError::Usage("--keep needs a file, not standard output".to_owned()));
            }
            save_to_stdout(&source, &client)
        }
        SnapshotCommand::Save { file, source, keep, client } => {
            if source.salvage.is_some() && file.exists() {
                let why =
                    format!("{} exists, and may have more data; give a new name", file.display());
                return Err(CliError::Usage(why));
            }
            // Another kind of file, such as a device, would be replaced.
            if file.exists() && !file.is_file() {
                let why = format!("{} is not a file; give another name", file.display());
                return Err(CliError::Usage(why));
            }
            if keep.is_some() && file.extension().is_none() {
                let why = "--keep finds other backups by their extension; give the file one";
                return Err(CliError::Usage(why.to_owned()));
            }
            save(&file, &source, &client)?;
            keep.map_or(Ok(()), |keep| remove_older(&file, keep as usize))
        }
        SnapshotCommand::Restore { file, serve } => restore(&file, &serve),
        SnapshotCommand::Status { file, output } => {
            print(Printer::stdout(), &verify(&file)?, output)
        }
    }
}

/// Writes to another name first, so that the file is complete if it exists.
fn save(path: &Path, source: &Source, client: &ClientArgs) -> Result<(), CliError> {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    let part = PathBuf::from(name);
    let saved = write(&part, source, client).and_then(|()| verify(&part));
    let renamed = saved.and_then(|summary| {
        // The new name must be durable before older backups are removed.
        let sync = |()| File::open(directory_of(path)).map_or(Ok(()), |dir| dir.sync_all());
        fs::rename(&part, path).and_then(sync).map_err(|error| about(path, error.into()))?;
        Ok(summary)
    });
    if renamed.is_err() {
        // The first error says more than one about the removal.
        let _ = fs::remove_file(&part);
    }
    print(Printer::stdout(), &renamed?, client.output)
}

fn write(part: &Path, source: &Source, client: &ClientArgs) -> Result<(), CliError> {
    let failed = |error: io::Error| about(part, error.into());
    // Anyone may have made a link of that name in a shared directory.
    let flags = OFlags::NOFOLLOW.bits().cast_signed();
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(true).mode(0o600).custom_flags(flags);
    let mut file = options.open(part).map_err(failed)?;
    copy(source, client, &mut file, part)?;
    file.sync_all().map_err(failed)
}

fn save_to_stdout(source: &Source, client: &ClientArgs) -> Result<(), CliError> {
    if io::stdout().is_terminal() {
        let why = "a backup is binary; redirect standard output, or name a file";
        return Err(CliError::Usage(why.to_owned()));
    }
    let (mut out, name) = (Verifier::new(io::stdout()), Path::new("standard output"));
    copy(source, client, &mut out, name)?;
    let summary = out.finish().map_err(|error| about(name, error))?;
    print(Printer::new(io::stderr()), &summary, client.output)
}

/// Writes a backup to `out`, which errors call `name`.
fn copy(
    source: &Source,
    client: &ClientArgs,
    out: &mut impl Write,
    name: &Path,
) -> Result<(), CliError> {
    let failed = |error: io::Error| about(name, error.into());
    match (&source.data_dir, source.salvage) {
        (Some(dir), None) => backup::copy_stopped(dir, out).map_err(|error| about(dir, error)),
        (Some(dir), Some(extent)) => {
            backup::salvage(dir, extent == Extent::All, out, |finding| {
                // A closed stderr must not end the salvage.
                let _ = writeln!(io::stderr(), "{finding}");
            })
            .map_err(|error| about(dir, error))
        }
        (None, _) => client.run(|client| async move {
            let mut backup = client.backup().await?;
            let bar = progress("saving");
            while let Some((bytes, left)) = backup.next().await? {
                out.write_all(&bytes).map_err(failed)?;
                bar.inc(bytes.len() as u64);
                bar.set_length(bar.position() + left);
            }
            Ok(())
        }),
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Removes the oldest backups beside a new one, which is always kept.
fn remove_older(path: &Path, keep: usize) -> Result<(), CliError> {
    let dir = directory_of(path);
    let failed = |error: io::Error| about(dir, error.into());
    let mut backups = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let other = entry.map_err(failed)?.path();
        let metadata = fs::symlink_metadata(&other).map_err(failed)?;
        let is_new = other.file_name() == path.file_name();
        if metadata.is_file() && !is_new && other.extension() == path.extension() {
            backups.push((metadata.modified().map_err(failed)?, other));
        }
    }
    backups.sort_unstable();
    let older = (backups.len() + 1).saturating_sub(keep);
    backups[..older].iter().try_for_each(|(_, backup)| fs::remove_file(backup)).map_err(failed)
}

fn restore(path: &Path, serve: &ServeArgs) -> Result<(), CliError> {
    let settings = config::resolve(serve)?;
    // A damaged backup must leave the data directory empty.
    verify(path)?;
    let backup = Backup::open(path).map_err(|error| about(path, error))?;
    let bar = progress("restoring");
    let len_bytes = backup.left_bytes();
    bar.set_length(len_bytes);
    let identity =
        backup::restore(&settings, backup, move |left| bar.set_position(len_bytes - left))
            .map_err(|error| about(path, error))?;
    let mut printer = Printer::stdout();
    printer.line(format_args!(
        "restored in {} as {} ({}); start it with the same options, and others with empty data \
         directories",
        settings.data_dir.display(),
        settings.node_name,
        identity.node
    ))?;
    printer.finish()
}

fn verify(path: &Path) -> Result<Summary, CliError> {
    let backup = Backup::open(path).map_err(|error| about(path, error))?;
    let bar = progress("verifying");
    let len_bytes = backup.left_bytes();
    bar.set_length(len_bytes);
    let verified = backup.verify(|left| bar.set_position(len_bytes - left));
    verified.map_err(|error| about(path, error))
}

fn print(
    mut printer: Printer<impl Write>,
    summary: &Summary,
    format: Option<Format>,
) -> Result<(), CliError> {
    let Summary { revision, versions, bytes, cluster } = summary;
    match format.unwrap_or(Format::Plain) {
        Format::Plain => {
            printer
                .line(format_args!("revision {revision}, {versions} versions, {bytes} bytes"))?;
        }
        Format::Table => printer.table(
            &["REVISION", "VERSIONS", "BYTES", "CLUSTER"],
            [[revision.to_string(), versions.to_string(), bytes.to_string(), cluster.clone()]],
        )?,
        Format::Json => printer.json(summary)?,
    }
    printer.finish()
}

/// Returns a bar on stderr, which is only visible in a terminal.
fn progress(what: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:40} {bytes} of {total_bytes}, {eta} left");
    ProgressBar::new(0).with_message(what).with_style(style.expect("the template is valid"))
}

fn about(path: &Path, error: ServeError) -> CliError {
    CliError::Failed(format!("{}: {error}", path.display()))
}
