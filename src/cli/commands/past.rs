//! Opens and reads the past of keys for `mokv history`, `undo` and `export`.
//!
//! | source | the keys at one revision | the changes of revisions |
//! |---|---|---|
//! | cluster | a read at that revision | `History::next_kept` |
//! | backup | [`Saved`] | [`Saved`] |
//! | archive | a base and the log, as a [`Saved`] | [`each_archived`] |

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use mokv_client::{KeyValue, WatchError};
use tempfile::NamedTempFile;

use super::snapshot::Input;
use crate::backup::Backup;
use crate::backup::archive::{Catalog, Change, Moment, Point};
use crate::cli::archive::{Archive, Listing, for_client, is_archive};
use crate::cli::exit::{CliError, failed, usage, warning};
use crate::cli::file::about;
use crate::cli::output::progress;
use crate::cli::quoting::shown;
use crate::server::memory_limit_bytes;

// The origin of old versions, if it is not the cluster.
#[derive(Debug, clap::Args)]
pub(super) struct SourceArgs {
    /// Read this archive, backup or snapshot of etcd instead of the cluster's history
    #[arg(long, value_name = "URL|FILE")]
    pub(super) from: Option<PathBuf>,
    /// The timeline of the archive [default: the newest, or that of a given time]
    #[arg(long, value_name = "N", requires = "from")]
    pub(super) timeline: Option<u32>,
    /// Accept a file of etcd without a valid SHA-256
    #[arg(long, requires = "from")]
    pub(super) skip_hash_check: bool,
}

// The origin of all keys at one moment.
#[derive(Debug, clap::Args)]
pub(super) struct StateArgs {
    #[command(flatten)]
    pub(super) source: SourceArgs,
    /// Replay across seams of the archive that no base backup confirms
    #[arg(long, requires = "from")]
    pub(super) cross_seams: bool,
}

/// The origin of old versions.
pub(super) enum Source {
    Cluster,
    Backup(Box<Saved>),
    Archive(Archive),
}

impl SourceArgs {
    /// Verifies a backup, or finds an archive. Calls no cluster.
    pub(super) fn open(&self) -> Result<Source, CliError> {
        match &self.from {
            None => Ok(Source::Cluster),
            Some(from) if is_archive(from) => Ok(Source::Archive(Archive::open(from)?)),
            Some(from) if self.timeline.is_some() => {
                Err(about(from, "this is no archive, so it has no --timeline"))
            }
            Some(from) => {
                let input = Input { file: from.clone(), skip_hash_check: self.skip_hash_check };
                let (backup, _copy) = input.verify()?;
                Ok(Source::Backup(Box::new(Saved { backup, name: shown(from), _copy })))
            }
        }
    }
}

/// A verified backup, or a point in time of an archive.
pub(super) struct Saved {
    pub(super) backup: Backup,
    name: String,
    /// The unpacked file, if the backup is a stream or gzipped.
    _copy: Option<NamedTempFile>,
}

impl Saved {
    /// Puts the state at a point together, and prints its warnings.
    pub(super) fn at(listing: &Listing<'_>, point: &Point) -> Result<Saved, CliError> {
        Ok(Saved {
            backup: listing.backup(point)?,
            name: listing.archive.name.clone(),
            _copy: None,
        })
    }

    pub(super) fn revision(&self) -> u64 {
        self.backup.summary.revision
    }

    /// Fails unless the backup has all keys of this revision.
    pub(super) fn check_has(&self, revision: u64) -> Result<(), CliError> {
        let first = self.backup.compacted().max(1);
        let last = self.revision();
        if (first..=last).contains(&revision) {
            return Ok(());
        }
        Err(self.failed(format!("this backup has the revisions {first} to {last}, not {revision}")))
    }

    /// Passes on the versions of some revisions, those of each key in their order.
    pub(super) fn each_version(
        &mut self,
        revisions: RangeInclusive<u64>,
        mut each: impl FnMut(KeyValue) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let failed = |error| failed!("{}: {error}", self.name);
        for version in self.backup.versions(progress()).map_err(failed)? {
            let version = for_client(version.map_err(failed)?);
            if revisions.contains(&version.revision()) {
                each(version)?;
            }
        }
        Ok(())
    }

    pub(super) fn failed(&self, problem: impl Display) -> CliError {
        failed!("{}: {problem}", self.name)
    }
}

/// A step through the revisions of a timeline.
pub(super) enum Archived<'a> {
    /// A revision of the log.
    Logged(&'a Change),
    /// A version that only a base has.
    InBase(KeyValue),
    /// Revisions whose changes may be lacking. A base may still have the versions that outlasted them.
    Missing(RangeInclusive<u64>),
    /// A base that cannot be read. Its revisions follow as missing.
    Unreadable(CliError),
}

/// Passes on some revisions in their order: from the log, and where that lacks them, from the next base.
/// The log lacks the writes before an archiver's first watch, which may include the first after a restore.
pub(super) fn each_archived(
    listing: &Listing<'_>,
    catalog: &Catalog,
    revisions: RangeInclusive<u64>,
    mut each: impl FnMut(Archived<'_>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let (mut next, last) = revisions.into_inner();
    let (oldest, newest) = catalog.revisions();
    for read in catalog.log(next.max(oldest), last.min(newest)) {
        match read {
            Ok(part) if part.changes.is_empty() => {}
            Ok(part) => {
                fill(listing, catalog, next..=part.first - 1, &mut each)?;
                part.changes.iter().try_for_each(|change| each(Archived::Logged(change)))?;
                next = part.first + part.changes.len() as u64;
            }
            Err((_, error)) if error.is_loss() => warning!("{error}"),
            Err((_, error)) => return Err(listing.archive.failed(error)),
        }
    }
    fill(listing, catalog, next..=last, &mut each)
}

/// Passes on revisions that the log lacks, as far as the next base has them.
fn fill(
    listing: &Listing<'_>,
    catalog: &Catalog,
    gap: RangeInclusive<u64>,
    each: &mut impl FnMut(Archived<'_>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    if gap.is_empty() {
        return Ok(());
    }
    let later = catalog.bases.iter().map(|base| base.revision).filter(|it| it >= gap.end());
    let Some(revision) = later.min() else { return each(Archived::Missing(gap)) };

    let at = Some(Moment::Revision(revision));
    let point = catalog.locate(at).map_err(|why| listing.refused(at, why));
    let mut base = match point.and_then(|point| Saved::at(listing, &point)) {
        Ok(base) => base,
        Err(error) => {
            each(Archived::Unreadable(error))?;
            return each(Archived::Missing(gap));
        }
    };

    let compacted = *gap.start()..=base.backup.compacted().min(*gap.end());
    if !compacted.is_empty() {
        each(Archived::Missing(compacted))?;
    }
    base.each_version(gap, |version| each(Archived::InBase(version)))
}

/// Returns the revision of a moment in a cluster or a backup.
pub(super) fn revision_of(moment: Moment) -> Result<u64, CliError> {
    match moment {
        Moment::Revision(revision) => Ok(revision),
        Moment::Time(_) => Err(usage!(
            "only an archive has times; give one in --from, or a revision from `mokv undo --list`"
        )),
    }
}

/// Returns the memory that a command may fill with old keys and values.
pub(super) fn max_held_bytes() -> usize {
    memory_limit_bytes(0) / 2
}

impl From<WatchError> for CliError {
    fn from(error: WatchError) -> CliError {
        match error {
            WatchError::Interrupted(error) | WatchError::Refused(error) => error.into(),
            end => CliError::Failed(end.to_string()),
        }
    }
}
