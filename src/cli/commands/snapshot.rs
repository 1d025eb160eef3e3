//! Saves and restores backups: `mokv snapshot save`, `restore`, `status` and `convert`.

use std::fs;
use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use flate2::bufread::MultiGzDecoder;
use tempfile::NamedTempFile;

use crate::backup::{
    self, Backup, Bump, BumpError, Kind, MAX_BUMPED_REVISION, Summary, Target, native,
};
use crate::cli::archive::{Archive, is_archive};
use crate::cli::client::ClientArgs;
use crate::cli::config::{self, ServeArgs};
use crate::cli::exit::{CliError, tell};
use crate::cli::file::{self, about, directory_of};
use crate::cli::input::moment::{self, Moment};
use crate::cli::output::{Format, Printer, progress};
use crate::cli::quoting::shown;
use crate::server::backup::{self as files, Verifier};
use crate::server::memory_limit_bytes;

/// The commands for backups.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save all keys and their history to a file, while clients go on
    Save {
        /// The new file, or - for standard output
        file: PathBuf,
        #[command(flatten)]
        source: Source,
        /// Then remove the oldest backups of this cluster beside it with the same extension, and keep this many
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

// The rise of the revision in a restore or a recovery.
#[derive(Debug, clap::Args)]
pub(crate) struct BumpArgs {
    /// Raise the revision by at least this, and drop the history; 0 keeps both, so revisions repeat [default: by the clock]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..MAX_BUMPED_REVISION))]
    bump_revision: Option<u64>,
}

impl BumpArgs {
    pub(super) fn least(&self) -> u64 {
        self.bump_revision.unwrap_or(Bump::DEFAULT_LEAST)
    }
}

// A file to verify or restore.
#[derive(Debug, clap::Args)]
pub(crate) struct Input {
    /// A backup or etcd 3.4 to 3.7 snapshot, optionally gzipped; - for stdin; or an
    /// archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    pub(super) file: PathBuf,
    /// Accept an etcd file without a valid SHA-256, such as a stopped member's snap/db
    #[arg(long)]
    pub(super) skip_hash_check: bool,
}

// A moment of an archive.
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

// The origin of a backup, if it is not a member that reaches a quorum.
#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    /// Save the member's own data, which may lack acknowledged writes; needs no quorum
    #[arg(long, conflicts_with = "data_dir")]
    stale: bool,
    /// Read this data directory of a stopped server, instead of asking a member
    #[arg(long, value_name = "DIR", value_parser = crate::cli::input::values::data_dir())]
    data_dir: Option<PathBuf>,
    /// Save what is intact in a corrupt data directory, and report what is missing: the last state
    /// before the corruption (consistent, the default), or also the data behind it (all)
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
                let why = "--bump-revision=0 keeps the history that --mark-compacted drops; give one of them";
                return Err(CliError::Usage(why.to_owned()));
            }
            restore(&input, &at, bump.least(), skip_oversized_keys, &serve)
        }
        SnapshotCommand::Status { input, at, output } => {
            let (mut backup, _copy) = input.read(&at)?;
            if let Err(refusal) = backup.plan(&Target::unlimited(Kind::Mokv)) {
                tell(&format!("mokv: warning: a restore for mokv would fail: {refusal}"));
            }
            print(Printer::stdout(), &backup.summary, output)
        }
        SnapshotCommand::Convert { input, converted, at, to, skip_oversized_keys } => {
            if converted.as_os_str() == "-" || converted == input.file {
                return Err(CliError::Usage(
                    "give the converted backup a file name of its own".into(),
                ));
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
    /// Verifies the backup, or puts one together from an archive.
    fn read(&self, at: &At) -> Result<(Backup, Option<NamedTempFile>), CliError> {
        let has_moment = at.moment.is_some() || at.timeline.is_some();
        if !(is_archive(&self.file) || has_moment && self.file.is_dir()) {
            let why = format!("{} is no archive; --at and --timeline need one", shown(&self.file));
            return if has_moment { Err(CliError::Usage(why)) } else { self.verify() };
        }
        let archive = Archive::open(&self.file)?;
        let backup = archive.backup(at.moment, at.timeline, at.cross_seams)?;
        backup.warnings.iter().for_each(|warning| tell(&format!("mokv: warning: {warning}")));
        Ok((backup, None))
    }

    /// Prints the warnings of the plan, or returns its refusal.
    fn check_plan(&self, backup: &mut Backup, target: &Target) -> Result<(), CliError> {
        let plan = backup.plan(target).map_err(|error| match error {
            backup::Error::Bump(BumpError::Least(..)) => CliError::Usage(error.to_string()),
            _ => about(&self.file, error),
        })?;
        plan.warnings.iter().for_each(|warning| tell(&format!("mokv: warning: {warning}")));
        Ok(())
    }

    /// Verifies the backup. It is read several times, so a stream or a gzipped file is copied first.
    pub(super) fn verify(&self) -> Result<(Backup, Option<NamedTempFile>), CliError> {
        let failed = |error: io::Error| about(&self.file, error);
        let open = || fs::File::open(&self.file).map(BufReader::new);
        let mut stream: Box<dyn BufRead> = if self.file.as_os_str() == "-" {
            if io::stdin().is_terminal() {
                return Err(CliError::Usage(
                    "a backup is binary; redirect standard input, or name a file".into(),
                ));
            }
            Box::new(io::stdin().lock())
        } else if self.file.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
            Box::new(open().map_err(failed)?)
        } else {
            match verify(&self.file, self.skip_hash_check) {
                Err(_)
                    if self.file.is_file() && open().is_ok_and(|mut file| is_gzip(&mut file)) =>
                {
                    Box::new(open().map_err(failed)?)
                }
                verified => return Ok((verified?, None)),
            }
        };
        if is_gzip(&mut stream) {
            stream = Box::new(BufReader::new(MultiGzDecoder::new(stream)));
        }
        let dir = std::env::temp_dir();
        let copy = NamedTempFile::new()
            .and_then(|mut copy| io::copy(&mut stream, &mut copy).map(|_| copy));
        let copy = copy.map_err(|error| {
            let what = match error.kind() {
                io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => {
                    "the gzipped file is incomplete or damaged".to_owned()
                }
                _ => format!("cannot unpack it in {} (TMPDIR)", shown(&dir)),
            };
            about(&self.file, format!("{what}: {error}"))
        })?;
        Ok((verify_as(&self.file, copy.path(), self.skip_hash_check)?, Some(copy)))
    }
}

fn is_gzip(stream: &mut impl BufRead) -> bool {
    stream.fill_buf().is_ok_and(|front| front.starts_with(&[0x1f, 0x8b, 8]))
}

/// Refuses another kind of file, such as a device, which would be replaced.
fn check_target(path: &Path) -> Result<(), CliError> {
    let target = file::regular_target(path).map_err(|error| about(path, error))?;
    let refusal = || CliError::Usage(format!("{} is not a file; give another name", shown(path)));
    target.map(drop).ok_or_else(refusal)
}

/// The reason why another member may have later writes than a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caveat {
    /// It is from a running member that need not have a quorum.
    Stale,
    /// It is from a stopped member, whose log ends with this entry.
    Stopped { term: u64, index: u64 },
}

fn save(
    file: &Path,
    source: &Source,
    keep: Option<u32>,
    client: &ClientArgs,
) -> Result<(), CliError> {
    if source.salvage.is_some() && file.exists() {
        let why = format!("{} exists, and may have more data; give a new name", shown(file));
        return Err(CliError::Usage(why));
    }
    check_target(file)?;
    if keep.is_some() && file.extension().is_none() {
        let why = "--keep finds other backups by their extension; give the file one";
        return Err(CliError::Usage(why.to_owned()));
    }

    let (caveat, summary) =
        file::replace(file, |part| copy_verified(source, client, Verifier::of_file(part), file))?;
    print(Printer::stdout(), &summary, client.output)?;
    if let Some(Caveat::Stopped { term, index }) = caveat {
        tell(&format!(
            "mokv: the log ends in term {term}, at index {index}; among several members, the highest \
             term and then the highest index has the newest data"
        ));
    }

    match keep {
        Some(_) if summary.etcd.is_some() => tell(
            "mokv: warning: --keep removes nothing: snapshots of etcd name no cluster, so the others \
             may be of another one; remove old ones yourself",
        ),
        Some(_) if caveat == Some(Caveat::Stale) => {
            tell("mokv: --keep removes nothing: others may have more")
        }
        Some(keep) => remove_older(file, &summary.cluster, keep as usize)?,
        None => {}
    }
    Ok(())
}

fn save_to_stdout(source: &Source, client: &ClientArgs) -> Result<(), CliError> {
    if io::stdout().is_terminal() {
        let why = "a backup is binary; redirect standard output, or name a file";
        return Err(CliError::Usage(why.to_owned()));
    }
    let (out, name) = (Verifier::new(io::stdout()), Path::new("standard output"));
    let (_, summary) = copy_verified(source, client, out, name)?;
    print(Printer::new(io::stderr()), &summary, client.output)
}

/// Does what [`copy`] does, and also returns the contents.
fn copy_verified(
    source: &Source,
    client: &ClientArgs,
    mut out: Verifier<'_, impl Write>,
    name: &Path,
) -> Result<(Option<Caveat>, Summary), CliError> {
    let caveat = copy(source, client, &mut out, name)?;
    let (summary, warnings) = out.finish(&progress()).map_err(|error| about(name, error))?;
    warnings.iter().for_each(|it| tell(&format!("mokv: warning: {}: {it}", shown(name))));
    Ok((caveat, summary))
}

/// Writes a backup to `out`, which errors call `name`.
fn copy(
    source: &Source,
    client: &ClientArgs,
    out: &mut impl Write,
    name: &Path,
) -> Result<Option<Caveat>, CliError> {
    let Some(dir) = &source.data_dir else {
        download(client, source.stale, out, name)?;
        return Ok(source.stale.then_some(Caveat::Stale));
    };
    let copied = match source.salvage {
        None => files::copy_stopped(dir, out),
        Some(extent) => files::salvage(dir, extent == Extent::All, out, |finding| {
            // A closed stderr must not end the salvage.
            let _ = writeln!(io::stderr(), "{finding}");
        })
        .map(|()| None),
    };

    let last = copied.map_err(|error| about(dir, error))?;
    Ok(last.map(|(index, term)| Caveat::Stopped { term: term.0, index: index.0 }))
}

fn download(
    client: &ClientArgs,
    is_stale: bool,
    out: &mut impl Write,
    name: &Path,
) -> Result<(), CliError> {
    // Under another name, the old data replaces no better backup.
    let advice = client.advice("snapshot save").operand("stale.mokv").flag("stale");
    client.run(async |client| {
        let mut backup = if is_stale {
            client.backup_stale().await?
        } else {
            client.backup().await.inspect_err(|error| {
                if matches!(error, mokv_client::Error::Unavailable { .. }) {
                    tell(&format!("mokv: to save the member's own data instead, run `{advice}`"));
                }
            })?
        };
        if is_stale {
            tell(&format!("mokv: saving the data of {}", backup.source()));
        }

        let (progress, mut saved) = (progress(), 0);
        while let Some((bytes, left)) = backup.next().await? {
            out.write_all(&bytes).map_err(|error| about(name, error))?;
            saved += bytes.len() as u64;
            progress("saving", saved, saved + left);
        }
        Ok(())
    })
}

/// Removes the oldest backups of `cluster` beside a new one, which is always kept.
fn remove_older(path: &Path, cluster: &str, keep: usize) -> Result<(), CliError> {
    let dir = directory_of(path);
    let failed = |error: io::Error| about(dir, error);
    let mut backups = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let other = entry.map_err(failed)?.path();
        let metadata = fs::symlink_metadata(&other).map_err(failed)?;
        let is_new = other.file_name() == path.file_name();
        if metadata.is_file()
            && !is_new
            && other.extension() == path.extension()
            && fs::File::open(&other)
                .ok()
                .and_then(native::cluster_of)
                .is_some_and(|id| id == cluster)
        {
            backups.push((metadata.modified().map_err(failed)?, other));
        }
    }
    backups.sort_unstable();
    let older = (backups.len() + 1).saturating_sub(keep);
    backups[..older].iter().try_for_each(|(_, backup)| fs::remove_file(backup)).map_err(failed)
}

fn restore(
    input: &Input,
    at: &At,
    least_bump: u64,
    skips_oversized: bool,
    serve: &ServeArgs,
) -> Result<(), CliError> {
    let settings = config::resolve(serve)?.settings;
    config::etcd::unread_variables().inspect(|it| tell(&format!("mokv: warning: {it}")));
    // A damaged backup must leave the data directory empty.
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
        tell(
            "mokv: warning: users, roles and passwords are those of the backup, so replaced passwords \
             work again, and newer ones fail, even in `mokv status`; once the cluster runs, repeat \
             later changes, for example with `mokv auth apply` (docs/restore.md)",
        );
    } else if settings.network.client_tls.is_some() {
        // A backup from before `auth enable` would open a secured cluster unnoticed.
        tell(
            "mokv: access control is off in this backup; if it was turned on later, do that again",
        );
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
        tell(
            "mokv: warning: this file of etcd is outdated: it lacks all that mokv has written in its data directory; \
              `mokv snapshot save FILE --data-dir DIR` saves that",
        );
    }
    verify_as(path, path, skips_hash)
}

/// Verifies a file that messages call `name`.
fn verify_as(name: &Path, path: &Path, skips_hash: bool) -> Result<Backup, CliError> {
    let backup =
        files::verify(path, skips_hash, &progress()).map_err(|error| about(name, error))?;
    for warning in &backup.warnings {
        tell(&format!("mokv: warning: {}: {warning}", shown(name)));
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
