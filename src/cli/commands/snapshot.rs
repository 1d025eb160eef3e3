//! Saves, inspects, converts and restores backups: `mokv snapshot save`, `status`, `convert` and `restore`.

mod keep;
mod save;

use std::fs::File;
use std::io::{self, BufReader, IsTerminal, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use tempfile::NamedTempFile;

use crate::backup::{self, Backup, Bump, BumpError, Kind, MAX_BUMPED_REVISION, Summary, Target};
use crate::cli::archive::{Archive, is_archive};
use crate::cli::client::ClientArgs;
use crate::cli::config::{self, ServeArgs};
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::file::{self, about};
use crate::cli::input::moment::{self, Moment};
use crate::cli::output::{Format, Printer, progress};
use crate::cli::packing;
use crate::cli::quoting::shown;
use crate::server::backup as files;
use crate::server::memory_limit_bytes;
use save::{SAVE_HELP, Source, save, save_to_stdout};

/// The commands for backups.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save all keys and their history to a file, while clients go on
    #[command(after_help = SAVE_HELP)]
    Save {
        /// The new file, or - for standard output
        file: PathBuf,
        #[command(flatten)]
        source: Source,
        /// Then keep only this many of this cluster's backups whose names differ from FILE in their digits alone
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        #[command(flatten)]
        client: Box<ClientArgs>,
    },
    /// Restore a backup, or an archive's point in time, into an empty data directory for a new cluster
    Restore {
        #[command(flatten)]
        input: Input,
        #[command(flatten)]
        at: At,
        #[command(flatten)]
        bump: BumpArgs,
        /// Drop the history, as any bump does; accepted for scripts of etcdutl
        #[arg(long)]
        mark_compacted: bool,
        /// Omit etcd's oversized keys instead of failing
        #[arg(long)]
        skip_oversized_keys: bool,
        #[command(flatten)]
        serve: Box<ServeArgs>,
    },
    /// Verify a backup, and print its revision and size
    Status {
        #[command(flatten)]
        input: Input,
        #[command(flatten)]
        at: At,
        /// plain, table or json [default: plain]
        #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
        output: Option<Format>,
    },
    /// Convert a backup or an archive to a snapshot of etcd, or the reverse, with its history, leases and users
    Convert {
        #[command(flatten)]
        input: Input,
        /// The new file
        converted: PathBuf,
        #[command(flatten)]
        at: At,
        /// The format of the new file [default: the other one than that of the source]
        #[arg(long, value_name = "FORMAT", value_enum)]
        to: Option<To>,
        /// Omit etcd's oversized keys instead of failing
        #[arg(long)]
        skip_oversized_keys: bool,
    },
}

// The flag that sets by how much a restore or a forced recovery raises the revision.
#[derive(Debug, clap::Args)]
pub(crate) struct BumpArgs {
    /// Raise the revision by at least this, and drop the history; 0 keeps both, so revisions repeat. The default is
    /// enough, unless an earlier N was larger, or the cluster has averaged 100,000 writes a second [default: by the clock]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..MAX_BUMPED_REVISION))]
    bump_revision: Option<u64>,
}

impl BumpArgs {
    pub(super) fn least(&self) -> u64 {
        self.bump_revision.unwrap_or(Bump::DEFAULT_LEAST)
    }
}

// The arguments that name the backup or the archive to read.
#[derive(Debug, clap::Args)]
pub(crate) struct Input {
    /// A backup or etcd 3.4 to 3.7 snapshot, optionally gzipped; - for stdin; or an
    /// archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    pub(super) file: PathBuf,
    /// Accept an etcd file without a valid SHA-256, such as a stopped member's snap/db
    #[arg(long)]
    pub(super) skip_hash_check: bool,
}

// The flags that select a restore point in an archive.
#[derive(Debug, clap::Args)]
pub(crate) struct At {
    /// The revision or time in an archive: 1234, '20m ago', '2026-12-27 14:05' [default: the latest]
    #[arg(long = "at", value_name = "TIME|REVISION", value_parser = moment::parse)]
    moment: Option<Moment>,
    /// The timeline of the archive [default: the newest, or that of the time]
    #[arg(long, value_name = "N")]
    timeline: Option<u32>,
    /// Replay across seams of the archive that no base backup confirms
    #[arg(long)]
    cross_seams: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum To {
    Mokv,
    Etcd,
}

pub(crate) fn run(command: SnapshotCommand) -> Result<(), CliError> {
    match command {
        SnapshotCommand::Save { file, source, keep, client } if file.as_os_str() == "-" => {
            if keep.is_some() {
                return Err(usage!("--keep needs a file, not standard output"));
            }
            save_to_stdout(&source, &client)
        }
        SnapshotCommand::Save { file, source, keep, client } => save(&file, &source, keep, &client),
        SnapshotCommand::Restore {
            input,
            at,
            bump,
            mark_compacted,
            skip_oversized_keys,
            serve,
        } => {
            if mark_compacted && bump.least() == 0 {
                return Err(usage!(
                    "--bump-revision=0 keeps the history that --mark-compacted drops; give one of them"
                ));
            }
            restore(&input, &at, bump.least(), skip_oversized_keys, &serve)
        }
        SnapshotCommand::Status { input, at, output } => {
            let (mut backup, _copy) = input.read(&at)?;
            if let Err(refusal) = backup.plan(&Target::unlimited(Kind::Mokv)) {
                warning!("a restore for mokv would fail: {refusal}");
            }
            print(Printer::stdout(), &backup.summary, output)
        }
        SnapshotCommand::Convert { input, converted, at, to, skip_oversized_keys } => {
            if converted.as_os_str() == "-" || converted == input.file {
                return Err(usage!("give the converted backup a file name of its own"));
            }

            check_target(&converted)?;
            let (mut backup, _copy) = input.read(&at)?;

            let is_for_etcd = to.map_or(backup.summary.etcd.is_none(), |to| to == To::Etcd);
            let kind = if is_for_etcd { Kind::Etcd } else { Kind::Mokv };
            let target = Target { skips_oversized: skip_oversized_keys, ..Target::unlimited(kind) };
            input.check_plan(&mut backup, &target)?;

            let summary = file::replace(&converted, |part| {
                let progress = progress();
                backup
                    .restore(&target, move |_, done, total| progress("converting", done, total))
                    .and_then(|(_, parts)| backup::write(parts, kind, &mut part.as_file()))
                    .map_err(|error| about(&converted, error))?;
                Ok(verify(part.path(), false)?.summary)
            })?;
            print(Printer::stdout(), &Summary { etcd: None, ..summary }, None)
        }
    }
}

impl Input {
    /// Verifies the backup file, or assembles a backup from an archive at the restore point `at`. Also returns the temporary copy, if there is one, which must outlive the backup.
    fn read(&self, at: &At) -> Result<(Backup, Option<NamedTempFile>), CliError> {
        let has_moment = at.moment.is_some() || at.timeline.is_some();
        if !(is_archive(&self.file) || has_moment && self.file.is_dir()) {
            let why = format!("{} is no archive; --at and --timeline need one", shown(&self.file));
            return if has_moment { Err(CliError::Usage(why)) } else { self.verify() };
        }

        let archive = Archive::open(&self.file)?;
        let listing = archive.list_for_state(at.timeline, at.moment, at.cross_seams)?;
        Ok((listing.backup(&listing.locate_exactly(at.moment)?)?, None))
    }

    /// Plans a restore of `backup` for `target`, and prints the plan's warnings. Fails if that restore is not possible.
    fn check_plan(&self, backup: &mut Backup, target: &Target) -> Result<(), CliError> {
        let plan = backup.plan(target).map_err(|error| match error {
            backup::Error::Bump(BumpError::Least(..)) => CliError::Usage(error.to_string()),
            _ => about(&self.file, error),
        })?;
        plan.warnings.iter().for_each(|warning| warning!("{warning}"));
        Ok(())
    }

    /// Verifies the backup file. A backup is read several times, so a stream or a gzipped file is first copied to a temporary file, which is returned too.
    pub(super) fn verify(&self) -> Result<(Backup, Option<NamedTempFile>), CliError> {
        let file = &self.file;
        let copy = if file.as_os_str() == "-" {
            if io::stdin().is_terminal() {
                return Err(usage!("a backup is binary; redirect standard input, or name a file"));
            }
            packing::copy(file, io::stdin().lock())?
        } else if file.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
            let pipe = File::open(file).map_err(|error| about(file, error))?;
            packing::copy(file, BufReader::new(pipe))?
        } else {
            let error = match verify(file, self.skip_hash_check) {
                Ok(backup) => return Ok((backup, None)),
                Err(error) => error,
            };
            match packing::open_gzipped(file) {
                Some(gzipped) => packing::copy(file, gzipped)?,
                None => return Err(packing::refusal(file).unwrap_or(error)),
            }
        };

        match verify_as(file, copy.path(), self.skip_hash_check) {
            Ok(backup) => Ok((backup, Some(copy))),
            Err(error) => Err(packing::refusal_of_copy(file, copy.path()).unwrap_or(error)),
        }
    }
}

/// Fails if `path` exists and is not a regular file. The final rename would otherwise replace a device or a pipe.
fn check_target(path: &Path) -> Result<(), CliError> {
    let target = file::regular_target(path).map_err(|error| about(path, error))?;
    let refusal = || usage!("{} is not a file; give another name", shown(path));
    target.map(drop).ok_or_else(refusal)
}

fn restore(
    input: &Input,
    at: &At,
    least_bump: u64,
    skips_oversized: bool,
    serve: &ServeArgs,
) -> Result<(), CliError> {
    let settings = config::resolve(serve)?.settings;
    config::etcd::unread_variables().inspect(|it| warning!("{it}"));

    // Verify the backup before touching the data directory, so that a corrupt backup leaves it empty.
    let (mut backup, _copy) = input.read(at)?;
    let memory_bytes = memory_limit_bytes(settings.max_memory_bytes);
    let bump = Bump { least: least_bump, unix_ms: moment::now_ms() };
    let target = Target { kind: Kind::Mokv, memory_bytes, bump, skips_oversized };
    input.check_plan(&mut backup, &target)?;

    let etcd = backup.summary.etcd.clone();
    let is_auth_enabled = backup.is_auth_enabled();
    let identity = files::restore(&settings, backup, &target, progress())
        .map_err(|error| about(&input.file, error))?;

    if is_auth_enabled {
        warning!(
            "users, roles and passwords are those of the backup, so replaced passwords \
             work again, and newer ones fail, even in `mokv status`; once the cluster runs, repeat \
             later changes, for example with `mokv auth apply` (docs/restore.md)"
        );
    } else if settings.network.client_tls.is_some() {
        // The server uses TLS, so it is probably meant to be secured. A backup from before `auth enable` would turn access control off without anyone noticing.
        note!("access control is off in this backup; if it was turned on later, do that again");
    }

    let mut printer = Printer::stdout();
    etcd.iter().try_for_each(|contents| printer.line(format_args!("{contents}")))?;
    printer.line(format_args!(
        "restored in {} as {} ({}); start it with the same options, and others with empty data \
         directories once `mokv status` succeeds here. Give each server all members as seeds ({})",
        shown(&settings.data_dir),
        settings.member.node_name,
        identity.node,
        settings.member.flag_names.seeds
    ))?;
    printer.finish()
}

fn verify(path: &Path, skips_hash: bool) -> Result<Backup, CliError> {
    if files::is_outdated(path) {
        warning!(
            "this file of etcd is outdated: it lacks all that mokv has written in its data directory; \
              `mokv snapshot save FILE --data-dir DIR` saves that"
        );
    }
    verify_as(path, path, skips_hash)
}

/// Verifies the file at `path`. Errors and warnings refer to it as `name`, because `path` may be a temporary copy.
fn verify_as(name: &Path, path: &Path, skips_hash: bool) -> Result<Backup, CliError> {
    let backup =
        files::verify(path, skips_hash, &progress()).map_err(|error| about(name, error))?;
    for warning in &backup.warnings {
        warning!("{}: {warning}", shown(name));
    }
    Ok(backup)
}

fn print(
    mut printer: Printer<impl Write>,
    summary: &Summary,
    format: Option<Format>,
) -> Result<(), CliError> {
    let Summary { revision, versions, bytes, cluster, etcd } = summary;
    match format.unwrap_or(Format::Plain) {
        Format::Plain => {
            printer
                .line(format_args!("revision {revision}, {versions} versions, {bytes} bytes"))?;
            etcd.iter().try_for_each(|contents| printer.line(format_args!("{contents}")))?;
        }
        Format::Table => printer.table(
            &["REVISION", "VERSIONS", "BYTES", "CLUSTER"],
            [[revision.to_string(), versions.to_string(), bytes.to_string(), cluster.clone()]],
        )?,
        Format::Json => printer.json(summary)?,
    }
    printer.finish()
}
