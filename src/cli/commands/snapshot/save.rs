//! Writes a backup of a member or of a data directory: `mokv snapshot save`.
//!
//! Each backup is verified while it is written. Before it replaces an existing file, the two are
//! compared by their *labels*, which name a backup's cluster and revision. If the new backup does
//! not continue the history of the old one, the cluster may have lost data, so the old file is
//! renamed instead of overwritten.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use super::rotation::remove_older;
use super::{check_target, print};
use crate::backup::{self, BackupLabel, BackupSummary};
use crate::cli::client::ClientArgs;
use crate::cli::compression;
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::file::{self, MissingKeys, OldFileDecision, version_of, with_path};
use crate::cli::output::{OutputPrinter, progress};
use crate::cli::quoting::display_name;
use crate::server::backup::{self as files, BackupVerifier, SalvageExtent};
use crate::server::memory_limit_bytes;

pub(super) const SAVE_HELP: &str = "\
If FILE is a backup of another cluster or has a higher revision, the command first renames it and \
prints a warning. The new name is FILE.kept-N if the new backup has fewer than half as many keys \
without a lease. Otherwise it is FILE.previous, which is replaced each time.

--keep prints the name of each backup that it deletes, and never deletes a renamed file. See \
docs/backup.md for details.";

// The flags that select another source for a backup than the default, a running member with a
// quorum.
#[derive(Debug, clap::Args)]
pub(crate) struct SaveSourceArgs {
    /// Save the member's local data, which may be missing acknowledged writes; does not require a
    /// quorum
    #[arg(long, conflicts_with = "data_dir")]
    stale: bool,
    /// Read the data directory of a stopped server instead of contacting a member
    #[arg(long, value_name = "DIR", value_parser = crate::cli::input::values::data_dir())]
    data_dir: Option<PathBuf>,
    /// Save the intact data from a corrupt data directory, and report what is missing. Saves the
    /// last state before the corruption (consistent, the default), or also the data after it (all)
    #[arg(long, value_name = "EXTENT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "consistent", requires = "data_dir", conflicts_with = "keep")]
    salvage: Option<SalvageExtentArg>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum SalvageExtentArg {
    Consistent,
    All,
}

impl From<SalvageExtentArg> for SalvageExtent {
    fn from(arg: SalvageExtentArg) -> SalvageExtent {
        match arg {
            SalvageExtentArg::Consistent => SalvageExtent::Consistent,
            SalvageExtentArg::All => SalvageExtent::All,
        }
    }
}

/// The reason why a backup may lack writes that other members have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BackupStaleness {
    /// The backup is from a running member that may not have a quorum.
    Stale,
    /// The backup is from the data directory of a stopped member, whose log ends with this entry.
    Stopped { term: u64, index: u64 },
}

/// Saves a verified backup to `file`, and prints its summary. With `keep`, then removes older
/// backups with similar names, so that this many remain.
pub(super) fn save(
    file: &Path,
    source: &SaveSourceArgs,
    keep: Option<u32>,
    client: &ClientArgs,
) -> Result<(), CliError> {
    if source.salvage.is_some() && file.exists() {
        let why = format!("{} exists, and may have more data; give a new name", display_name(file));
        return Err(CliError::Usage(why));
    }
    check_target(file)?;

    // Identify the file that is at this path now, to notice if another `snapshot save` replaces it
    // while this one runs. Normally, an existing file with a higher revision than the new backup
    // suggests data loss, but a concurrently saved one may simply be newer. Allow for that only if
    // this backup needs a quorum (`is_current`), because only then is it sure to have every write
    // from before this command began.
    let old_version = version_of(file);
    let is_current = !source.stale && source.data_dir.is_none();
    let (staleness, summary) = file::replace_or_keep(
        file,
        |temp_file| copy_verified(source, client, BackupVerifier::of_file(temp_file), file),
        |old, new, _| check_old_file(old, new, is_current && version_of(old) != old_version),
    )?;
    print(OutputPrinter::stdout(), &summary, client.output)?;
    if let Some(BackupStaleness::Stopped { term, index }) = staleness {
        note!(
            "the log ends in term {term}, at index {index}; among several members, the highest \
             term and then the highest index has the newest data"
        );
    }

    match keep {
        Some(_) if summary.etcd.is_some() => warning!(
            "--keep removes nothing: snapshots of etcd name no cluster, so the others \
             may be of another one; remove old ones yourself"
        ),
        Some(_) if staleness == Some(BackupStaleness::Stale) => {
            note!("--keep removes nothing: others may have more")
        }
        Some(keep) => remove_older(file, keep as usize)?,
        None => {}
    }
    Ok(())
}

/// Decides whether the new backup `new` may overwrite the file `old`. The old file is renamed
/// instead if it may hold data that the new backup lacks, for example because it is from another
/// cluster or has a higher revision.
fn check_old_file(old: &Path, new: &Path, has_concurrent_save: bool) -> OldFileDecision {
    match discontinuity(old, new, has_concurrent_save) {
        Ok(warning) => OldFileDecision::decide(warning, || proof_of_loss(old, new)),
        Err(error) if error.is_corruption() => compression::reason_to_keep(old)
            .map_or(OldFileDecision::Overwrite, OldFileDecision::Keep),
        // A concurrent save has just renamed the old file, so there is nothing to keep. Do not
        // return `Keep`: that save may put its new backup at this path at any time, and the wrong
        // file would be renamed.
        Err(backup::BackupError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
            OldFileDecision::Overwrite
        }
        Err(error) => {
            OldFileDecision::Keep(format!("it may be a backup, but cannot be read: {error}"))
        }
    }
}

/// Returns a warning if the backup in `new` does not continue the history of the backup in `old`.
///
/// `has_concurrent_save` means that another save wrote `old` while this one ran. `old` may then
/// have the higher revision although nothing was lost, so it is also accepted if it continues
/// `new`. Otherwise hosts with the same schedule would keep renaming each other's files.
fn discontinuity(
    old: &Path,
    new: &Path,
    has_concurrent_save: bool,
) -> Result<Option<String>, backup::BackupError> {
    let old_label = BackupLabel::read(File::open(old)?)?;
    let new_label = BackupLabel::read(File::open(new)?)?;
    if old_label.is_continued_by(File::open(new)?)?
        || has_concurrent_save && new_label.is_continued_by(File::open(old)?)?
    {
        return Ok(None);
    }

    Ok(Some(if old_label.cluster != new_label.cluster {
        format!(
            "it is a backup of the cluster {}, and the new one of {}",
            old_label.cluster, new_label.cluster
        )
    } else if old_label.revision > new_label.revision {
        format!(
            "it has revision {}, and the new backup only {}",
            old_label.revision, new_label.revision
        )
    } else {
        format!("the new backup has another history at revision {}", old_label.revision)
    }))
}

/// Returns a message if the backup `new` has fewer than half as many keys without a lease as the
/// backup `old`, or if the keys cannot be counted. The cluster may then have lost data, so the
/// caller keeps `old` permanently. Keys with a lease are ignored, because they come and go.
fn proof_of_loss(old: &Path, new: &Path) -> Option<String> {
    let count = |path: &Path| {
        backup::count_unleased_keys(File::open(path)?, memory_limit_bytes(0), &progress())
    };
    let (old_keys, new_keys) = match count(old).and_then(|keys| Ok((keys, count(new)?))) {
        Ok(counts) => counts,
        Err(error) => return Some(format!("the keys cannot be counted: {error}")),
    };

    let shortfall = MissingKeys { missing: old_keys.saturating_sub(new_keys), total: old_keys };
    shortfall.is_most().then(|| {
        format!(
            "the number of keys without a lease has fallen from {old_keys} to {new_keys}; \
             check that the cluster has its data"
        )
    })
}

pub(super) fn save_to_stdout(source: &SaveSourceArgs, client: &ClientArgs) -> Result<(), CliError> {
    if io::stdout().is_terminal() {
        return Err(usage!("a backup is binary; redirect standard output, or name a file"));
    }
    let out = BackupVerifier::new(io::stdout());
    let name = Path::new("standard output");
    let (_, summary) = copy_verified(source, client, out, name)?;
    print(OutputPrinter::new(io::stderr()), &summary, client.output)
}

/// Writes a backup to `out` like [`copy`], and verifies it. Also returns its summary.
fn copy_verified(
    source: &SaveSourceArgs,
    client: &ClientArgs,
    mut out: BackupVerifier<'_, impl Write>,
    name: &Path,
) -> Result<(Option<BackupStaleness>, BackupSummary), CliError> {
    let staleness = copy(source, client, &mut out, name)?;
    let (summary, warnings) = out.finish(&progress()).map_err(|error| with_path(name, error))?;
    warnings.iter().for_each(|warning| warning!("{}: {warning}", display_name(name)));
    Ok((staleness, summary))
}

/// Writes a backup to `out`, from a running member or from a data directory. Errors refer to `out`
/// as `name`.
fn copy(
    source: &SaveSourceArgs,
    client: &ClientArgs,
    out: &mut impl Write,
    name: &Path,
) -> Result<Option<BackupStaleness>, CliError> {
    let Some(dir) = &source.data_dir else {
        download(client, source.stale, out, name)?;
        return Ok(source.stale.then_some(BackupStaleness::Stale));
    };
    let copied = match source.salvage {
        None => files::copy_stopped(dir, out),
        Some(extent) => files::salvage(dir, extent.into(), out, |finding| {
            // `salvage` reports each problem that it finds in the corrupt data directory. Ignore a
            // failure to print one, so that a closed stderr does not abort the backup.
            let _ = writeln!(io::stderr(), "{finding}");
        })
        .map(|()| None),
    };

    let last = copied.map_err(|error| with_path(dir, error))?;
    Ok(last.map(|(index, term)| BackupStaleness::Stopped { term: term.0, index: index.0 }))
}

fn download(
    client: &ClientArgs,
    is_stale: bool,
    out: &mut impl Write,
    name: &Path,
) -> Result<(), CliError> {
    // If the cluster is unavailable, suggest `--stale`, which needs no quorum but may miss recent
    // writes. Suggest another file name with it, so that such a backup does not replace a more
    // complete one.
    let advice = client.advice("snapshot save").operand("stale.mokv").flag("stale");
    client.run(async |client| {
        let mut backup = if is_stale {
            client.backup_stale().await?
        } else {
            client.backup().await.inspect_err(|error| {
                if matches!(error, mokv_client::Error::Unavailable { .. }) {
                    note!("to save the member's own data instead, run `{advice}`");
                }
            })?
        };
        if is_stale {
            note!("saving the data of {}", backup.source());
        }

        let progress = progress();
        let mut saved_bytes = 0;
        while let Some((bytes, remaining_bytes)) = backup.next().await? {
            out.write_all(&bytes).map_err(|error| with_path(name, error))?;
            saved_bytes += bytes.len() as u64;
            progress("saving", saved_bytes, saved_bytes + remaining_bytes);
        }
        Ok(())
    })
}
