//! Opens and verifies the backup that a command reads: a file, standard input, or a restore point
//! (a revision or a time) in an archive.
//!
//! An *archive* holds full backups, called *base backups*, and a log of the changes since. It has
//! one *timeline* for each cluster that was archived. A *seam* is a place in its log where the
//! archiver reconnected, and could not prove that the cluster was still the same.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::archive::{ArchiveHandle, is_archive};
use super::compression;
use super::exit::{CliError, usage, warning};
use super::file::with_path;
use super::input::point_in_time::{self, RestorePoint};
use super::output::progress;
use super::quoting::display_name;
use crate::backup::{self, BumpError, EtcdHashCheck, RestoreTarget, VerifiedBackup};
use crate::server::backup as files;

// The arguments that name the backup or the archive to read.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupInputArgs {
    /// A backup or an etcd 3.4 to 3.7 snapshot, optionally gzipped (- for stdin), or an archive:
    /// s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    pub(super) file: PathBuf,
    /// Accept an etcd file without a valid SHA-256 checksum, such as a stopped member's snap/db
    #[arg(long)]
    pub(super) skip_hash_check: bool,
}

// The flags that select a restore point in an archive.
#[derive(Debug, clap::Args)]
pub(crate) struct RestorePointArgs {
    /// The revision or time to read from an archive: 1234, '20m ago', '2026-12-27 14:05'
    /// [default: the latest]
    #[arg(long = "at", value_name = "TIME|REVISION", value_parser = point_in_time::parse)]
    moment: Option<RestorePoint>,
    /// The archive timeline to read [default: the newest, or the one that covers the specified
    /// time]
    #[arg(long, value_name = "N")]
    timeline: Option<u32>,
    /// Replay across seams (points where the archiver reconnected to etcd) even if no base backup
    /// confirms them
    #[arg(long)]
    cross_seams: bool,
}

impl BackupInputArgs {
    /// Verifies the backup file, or assembles a backup from an archive at the revision or time that
    /// `at` selects.
    ///
    /// A stream or a gzipped file is read through a temporary file, which is returned too. Dropping
    /// that deletes the file, so the caller must keep it while it uses the backup.
    pub(super) fn read(
        &self,
        at: &RestorePointArgs,
    ) -> Result<(VerifiedBackup, Option<NamedTempFile>), CliError> {
        let has_restore_point = at.moment.is_some() || at.timeline.is_some();
        if !(is_archive(&self.file) || has_restore_point && self.file.is_dir()) {
            let why =
                format!("{} is no archive; --at and --timeline need one", display_name(&self.file));
            return if has_restore_point { Err(CliError::Usage(why)) } else { self.verify() };
        }

        let archive = ArchiveHandle::open(&self.file)?;
        let listing = archive.list_for_state(at.timeline, at.moment, at.cross_seams)?;
        Ok((listing.backup(&listing.locate_exactly(at.moment)?)?, None))
    }

    /// Checks, before anything is written, that the data of `backup` fits its destination `target`:
    /// a member with its memory limit, or a converted file. Prints the warnings about that restore,
    /// and fails if it is not possible.
    pub(super) fn check_plan(
        &self,
        backup: &mut VerifiedBackup,
        target: &RestoreTarget,
    ) -> Result<(), CliError> {
        let plan = backup.plan(target).map_err(|error| match error {
            backup::BackupError::Bump(BumpError::IncreaseTooLarge(..)) => {
                CliError::Usage(error.to_string())
            }
            _ => with_path(&self.file, error),
        })?;
        for warning in &plan.warnings {
            warning!("{warning}");
        }
        Ok(())
    }

    /// Verifies the backup file. A backup is read several times, so a stream or a gzipped file is
    /// first copied to a temporary file, which is returned too.
    pub(super) fn verify(&self) -> Result<(VerifiedBackup, Option<NamedTempFile>), CliError> {
        let file = &self.file;
        let hash_check =
            if self.skip_hash_check { EtcdHashCheck::WarnOnly } else { EtcdHashCheck::Require };
        let copy = if file.as_os_str() == "-" {
            if io::stdin().is_terminal() {
                return Err(usage!("a backup is binary; redirect standard input, or name a file"));
            }
            compression::copy_to_temp_file(file, io::stdin().lock())?
        } else if file.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
            let pipe = File::open(file).map_err(|error| with_path(file, error))?;
            compression::copy_to_temp_file(file, BufReader::new(pipe))?
        } else {
            let error = match verify(file, hash_check) {
                Ok(backup) => return Ok((backup, None)),
                Err(error) => error,
            };
            match compression::open_gzipped(file) {
                Some(gzipped) => compression::copy_to_temp_file(file, gzipped)?,
                None => return Err(compression::compressed_file_error(file).unwrap_or(error)),
            }
        };

        match verify_as(file, copy.path(), hash_check) {
            Ok(backup) => Ok((backup, Some(copy))),
            Err(error) => {
                Err(compression::compressed_copy_error(file, copy.path()).unwrap_or(error))
            }
        }
    }
}

/// Verifies the backup at `path`, and prints its warnings.
pub(super) fn verify(path: &Path, hash_check: EtcdHashCheck) -> Result<VerifiedBackup, CliError> {
    if files::is_outdated(path) {
        warning!(
            "this file of etcd is outdated: it lacks all that mokv has written in its data directory; \
              `mokv snapshot save FILE --data-dir DIR` saves that"
        );
    }
    verify_as(path, path, hash_check)
}

/// Verifies the file at `path`. Errors and warnings refer to it as `name`, because `path` may be a
/// temporary copy.
fn verify_as(
    name: &Path,
    path: &Path,
    hash_check: EtcdHashCheck,
) -> Result<VerifiedBackup, CliError> {
    let backup =
        files::verify(path, hash_check, &progress()).map_err(|error| with_path(name, error))?;
    for warning in &backup.warnings {
        warning!("{}: {warning}", display_name(name));
    }
    Ok(backup)
}
