//! Saves, inspects, converts and restores backups: `mokv snapshot save`, `status`, `convert` and
//! `restore`.
//!
//! The input of the last three is a backup of mökv, a snapshot of etcd, or a point in time of an
//! *archive* (backups with a log of all later changes). A restore can *bump* the revision: it
//! raises the revision above any that the old cluster may have reached, so that clients never see
//! one reused.

mod rotation;
mod save;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use crate::backup::{
    self, BackupFormat, BackupSummary, EtcdHashCheck, MAX_BUMPED_REVISION, RestoreTarget,
    RevisionBump,
};
use crate::cli::backup_input::{BackupInputArgs, RestorePointArgs, verify};
use crate::cli::client::ClientArgs;
use crate::cli::config::{self, ServeArgs};
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::file::{self, with_path};
use crate::cli::input::point_in_time;
use crate::cli::output::{OutputFormat, OutputPrinter, progress};
use crate::cli::quoting::display_name;
use crate::server::backup as files;
use crate::server::memory_limit_bytes;
use save::{SAVE_HELP, SaveSourceArgs, save, save_to_stdout};

/// The commands for backups.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save all keys and their history to a file, without interrupting clients
    #[command(after_help = SAVE_HELP)]
    Save {
        /// The file to write, or - for stdout
        file: PathBuf,
        #[command(flatten)]
        source: SaveSourceArgs,
        /// After saving, keep only this many backups of this cluster among the files whose names
        /// differ from FILE only in their digits
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        #[command(flatten)]
        client: Box<ClientArgs>,
    },
    /// Restore a backup, or a point in time from an archive, into an empty data directory for a new
    /// cluster
    Restore {
        #[command(flatten)]
        input: BackupInputArgs,
        #[command(flatten)]
        at: RestorePointArgs,
        #[command(flatten)]
        bump: BumpArgs,
        /// Discard the history, as any revision bump does; accepted for compatibility with etcdutl
        #[arg(long)]
        mark_compacted: bool,
        /// Skip oversized keys in an etcd snapshot instead of failing
        #[arg(long)]
        skip_oversized_keys: bool,
        #[command(flatten)]
        serve: Box<ServeArgs>,
    },
    /// Verify a backup and print its revision and size
    Status {
        #[command(flatten)]
        input: BackupInputArgs,
        #[command(flatten)]
        at: RestorePointArgs,
        /// The output format: plain, table or json [default: plain]
        #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
        output: Option<OutputFormat>,
    },
    /// Convert a backup or an archive to an etcd snapshot, or an etcd snapshot to a backup,
    /// including history, leases and users
    Convert {
        #[command(flatten)]
        input: BackupInputArgs,
        /// The file to write
        converted: PathBuf,
        #[command(flatten)]
        at: RestorePointArgs,
        /// The output file's format [default: the opposite of the source's format]
        #[arg(long, value_name = "FORMAT", value_enum)]
        to: Option<ConvertFormat>,
        /// Skip oversized keys in an etcd snapshot instead of failing
        #[arg(long)]
        skip_oversized_keys: bool,
    },
}

// The flag that sets by how much a restore or a forced recovery raises the revision.
#[derive(Debug, clap::Args)]
pub(crate) struct BumpArgs {
    /// Increase the revision by at least N and discard the history; 0 keeps both, so revisions are
    /// reused. The default is sufficient unless an earlier N was larger, or the cluster has
    /// averaged 100,000 writes per second [default: derived from the clock]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..MAX_BUMPED_REVISION))]
    bump_revision: Option<u64>,
}

impl BumpArgs {
    pub(super) fn min_bump(&self) -> u64 {
        self.bump_revision.unwrap_or(RevisionBump::DEFAULT_MIN_INCREASE)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ConvertFormat {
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
            if mark_compacted && bump.min_bump() == 0 {
                return Err(usage!(
                    "--bump-revision=0 keeps the history that --mark-compacted drops; give one of them"
                ));
            }
            restore(&input, &at, bump.min_bump(), skip_oversized_keys, &serve)
        }
        SnapshotCommand::Status { input, at, output } => {
            let (mut backup, _temp_file) = input.read(&at)?;
            if let Err(error) = backup.plan(&RestoreTarget::unlimited(BackupFormat::Mokv)) {
                warning!("a restore for mokv would fail: {error}");
            }
            print(OutputPrinter::stdout(), &backup.summary, output)
        }
        SnapshotCommand::Convert { input, converted, at, to, skip_oversized_keys } => {
            if converted.as_os_str() == "-" || converted == input.file {
                return Err(usage!("give the converted backup a file name of its own"));
            }

            check_target(&converted)?;
            let (mut backup, _temp_file) = input.read(&at)?;

            let is_for_etcd =
                to.map_or(backup.summary.etcd.is_none(), |to| to == ConvertFormat::Etcd);
            let kind = if is_for_etcd { BackupFormat::Etcd } else { BackupFormat::Mokv };
            let target = RestoreTarget {
                skips_oversized: skip_oversized_keys,
                ..RestoreTarget::unlimited(kind)
            };
            input.check_plan(&mut backup, &target)?;

            let summary = file::replace(&converted, |temp_file| {
                let progress = progress();
                backup
                    .restore(&target, move |_, done, total| progress("converting", done, total))
                    .and_then(|(_, parts)| backup::write(parts, kind, &mut temp_file.as_file()))
                    .map_err(|error| with_path(&converted, error))?;
                Ok(verify(temp_file.path(), EtcdHashCheck::Require)?.summary)
            })?;
            print(OutputPrinter::stdout(), &BackupSummary { etcd: None, ..summary }, None)
        }
    }
}

/// Fails if `path` exists and is not a regular file. The final rename would otherwise replace a
/// device or a pipe.
fn check_target(path: &Path) -> Result<(), CliError> {
    let target = file::regular_target(path).map_err(|error| with_path(path, error))?;
    let not_a_file = || usage!("{} is not a file; give another name", display_name(path));
    target.map(drop).ok_or_else(not_a_file)
}

/// Restores the backup into the empty data directory that `serve` configures, and prints how to
/// start the new cluster. Raises the revision by at least `min_bump`.
fn restore(
    input: &BackupInputArgs,
    at: &RestorePointArgs,
    min_bump: u64,
    skips_oversized: bool,
    serve: &ServeArgs,
) -> Result<(), CliError> {
    let settings = config::resolve(serve)?.settings;
    if let Some(message) = config::etcd::unread_variables_warning() {
        warning!("{message}");
    }

    // Verify the backup before touching the data directory, so that a corrupt backup leaves it
    // empty.
    let (mut backup, _temp_file) = input.read(at)?;
    let memory_bytes = memory_limit_bytes(settings.max_memory_bytes);
    let bump = RevisionBump { min_increase: min_bump, unix_ms: point_in_time::now_ms() };
    let target = RestoreTarget { kind: BackupFormat::Mokv, memory_bytes, bump, skips_oversized };
    input.check_plan(&mut backup, &target)?;

    let etcd = backup.summary.etcd.clone();
    let is_auth_enabled = backup.is_auth_enabled();
    let identity = files::restore(&settings, backup, &target, progress())
        .map_err(|error| with_path(&input.file, error))?;

    if is_auth_enabled {
        warning!(
            "users, roles and passwords are those of the backup, so replaced passwords \
             work again, and newer ones fail, even in `mokv status`; once the cluster runs, repeat \
             later changes, for example with `mokv auth apply` (docs/restore.md)"
        );
    } else if settings.network.client_tls.is_some() {
        // The server uses TLS, so it is probably meant to be secured. A backup from before
        // `auth enable` would turn access control off without anyone noticing.
        note!("access control is off in this backup; if it was turned on later, do that again");
    }

    let mut printer = OutputPrinter::stdout();
    if let Some(contents) = &etcd {
        printer.line(format_args!("{contents}"))?;
    }
    printer.line(format_args!(
        "restored in {} as {} ({}); start it with the same options, and others with empty data \
         directories once `mokv status` succeeds here. Give each server all members as seeds ({})",
        display_name(&settings.data_dir),
        settings.member.node_name,
        identity.node,
        settings.member.flag_names.seeds
    ))?;
    printer.finish()
}

fn print(
    mut printer: OutputPrinter<impl Write>,
    summary: &BackupSummary,
    format: Option<OutputFormat>,
) -> Result<(), CliError> {
    let BackupSummary { revision, versions, bytes, cluster, etcd } = summary;
    match format.unwrap_or(OutputFormat::Plain) {
        OutputFormat::Plain => {
            printer
                .line(format_args!("revision {revision}, {versions} versions, {bytes} bytes"))?;
            if let Some(contents) = etcd {
                printer.line(format_args!("{contents}"))?;
            }
        }
        OutputFormat::Table => printer.table(
            &["REVISION", "VERSIONS", "BYTES", "CLUSTER"],
            [[revision.to_string(), versions.to_string(), bytes.to_string(), cluster.clone()]],
        )?,
        OutputFormat::Json => printer.json(summary)?,
    }
    printer.finish()
}
