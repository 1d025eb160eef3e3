//! Opens the source from which `mokv history`, `undo` and `export` read old versions of keys: the
//! cluster's history, a backup file, or an archive.
//!
//! An *archive* has a *timeline* for the history of each archived cluster. A timeline consists of
//! *base backups*, which are full backups, and a log of the changes, which an *archiver* process
//! writes. A *seam* is a place in the log where the archiver reconnected, and could not prove that
//! the cluster was still the same.
//!
//! | source | to read the keys at one revision | to read the changes in a range of revisions |
//! |---|---|---|
//! | cluster | a range request at that revision | `History::next_kept` |
//! | backup | [`OpenedBackup`] | [`OpenedBackup`] |
//! | archive | a base backup plus the log, as an [`OpenedBackup`] | [`for_each_archived`] |

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use mokv_client::{KeyValue, WatchError};
use tempfile::NamedTempFile;

use super::backup_input::BackupInputArgs;
use crate::backup::VerifiedBackup;
use crate::backup::archive::{ArchivedRevision, ResolvedPoint, RestorePoint, TimelineCatalog};
use crate::cli::archive::{ArchiveHandle, ArchiveListing, for_client, is_archive};
use crate::cli::exit::{CliError, failed, usage, warning};
use crate::cli::file::with_path;
use crate::cli::output::progress;
use crate::cli::quoting::display_name;
use crate::server::memory_limit_bytes;

// The flags that select a backup or an archive as the source of old versions, instead of the
// cluster.
#[derive(Debug, clap::Args)]
pub(super) struct HistorySourceArgs {
    /// Read from this archive, backup or etcd snapshot instead of the cluster's history
    #[arg(long, value_name = "URL|FILE")]
    pub(super) from: Option<PathBuf>,
    /// The archive timeline to read [default: the newest, or the one that covers the specified
    /// time]
    #[arg(long, value_name = "N", requires = "from")]
    pub(super) timeline: Option<u32>,
    /// Accept an etcd file without a valid SHA-256 checksum
    #[arg(long, requires = "from")]
    pub(super) skip_hash_check: bool,
}

// The source flags of a command that reads all keys at one point in time.
#[derive(Debug, clap::Args)]
pub(super) struct PointInTimeSourceArgs {
    #[command(flatten)]
    pub(super) source: HistorySourceArgs,
    /// Replay across seams (points where the archiver reconnected to etcd) even if no base backup
    /// confirms them
    #[arg(long, requires = "from")]
    pub(super) cross_seams: bool,
}

/// Where a command reads old versions of keys.
pub(super) enum HistorySource {
    Cluster,
    Backup(Box<OpenedBackup>),
    Archive(ArchiveHandle),
}

impl HistorySourceArgs {
    /// Opens the source that the flags select. A backup file is verified first. This makes no call
    /// to a cluster.
    pub(super) fn open(&self) -> Result<HistorySource, CliError> {
        match &self.from {
            None => Ok(HistorySource::Cluster),
            Some(from) if is_archive(from) => {
                Ok(HistorySource::Archive(ArchiveHandle::open(from)?))
            }
            Some(from) if self.timeline.is_some() => {
                Err(with_path(from, "this is no archive, so it has no --timeline"))
            }
            Some(from) => {
                let input =
                    BackupInputArgs { file: from.clone(), skip_hash_check: self.skip_hash_check };
                let (backup, _temp_file) = input.verify()?;
                Ok(HistorySource::Backup(Box::new(OpenedBackup {
                    backup,
                    name: display_name(from),
                    _temp_file,
                })))
            }
        }
    }
}

/// A readable backup: either a verified file, or the state that was assembled from an archive for
/// one point in time.
pub(super) struct OpenedBackup {
    pub(super) backup: VerifiedBackup,
    /// The name of the file or the archive, for error messages.
    name: String,
    /// The temporary copy that is read if the input is a stream or gzipped. Dropping it deletes the
    /// file.
    _temp_file: Option<NamedTempFile>,
}

impl OpenedBackup {
    /// Assembles the state at `point` from the archive's base backup and log, and prints any
    /// warnings about it.
    pub(super) fn from_archive(
        listing: &ArchiveListing<'_>,
        point: &ResolvedPoint,
    ) -> Result<OpenedBackup, CliError> {
        Ok(OpenedBackup {
            backup: listing.backup(point)?,
            name: listing.archive.name.clone(),
            _temp_file: None,
        })
    }

    pub(super) fn revision(&self) -> u64 {
        self.backup.summary.revision
    }

    /// Fails if `revision` is compacted in the backup, or newer than the backup.
    pub(super) fn check_has_revision(&self, revision: u64) -> Result<(), CliError> {
        let first = self.backup.compacted().max(1);
        let last = self.revision();
        if (first..=last).contains(&revision) {
            return Ok(());
        }
        Err(self.failed(format!("this backup has the revisions {first} to {last}, not {revision}")))
    }

    /// Calls `visit` for every version whose revision is in `revisions`. The versions of one key
    /// arrive oldest first.
    pub(super) fn for_each_version(
        &mut self,
        revisions: RangeInclusive<u64>,
        mut visit: impl FnMut(KeyValue) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let failed = |error| failed!("{}: {error}", self.name);
        for version in self.backup.versions(progress()).map_err(failed)? {
            let version = for_client(version.map_err(failed)?);
            if revisions.contains(&version.revision()) {
                visit(version)?;
            }
        }
        Ok(())
    }

    pub(super) fn failed(&self, problem: impl Display) -> CliError {
        failed!("{}: {problem}", self.name)
    }
}

/// A change, or a gap in the changes, that [`for_each_archived`] reports while it reads a range of
/// revisions from a continuous backup archive. The archive has full backups, and a log of the
/// changes between them.
pub(super) enum ArchiveHistoryItem<'a> {
    /// All puts and deletes of one revision, read from the archive's change log.
    Logged(&'a ArchivedRevision),
    /// A version that is missing from the archive's log, and was read from a full backup in the
    /// archive.
    InBase(KeyValue),
    /// Revisions that the archive's change log lacks, and that no readable full backup has
    /// completely. If a backup has compacted them, the key versions that survived that compaction
    /// still follow as `InBase` items.
    Missing(RangeInclusive<u64>),
    /// The full backup that should fill a gap in the archive's change log cannot be read. A
    /// `Missing` item for that gap follows.
    Unreadable(CliError),
}

/// Calls `visit` for the changes of `revisions`, oldest first. Reads them from the log, and fills
/// any gap in the log from the next base backup.
///
/// Such gaps are normal: the log lacks the writes from before an archiver's first watch, which may
/// include the first writes after a restore.
pub(super) fn for_each_archived(
    listing: &ArchiveListing<'_>,
    catalog: &TimelineCatalog,
    revisions: RangeInclusive<u64>,
    mut visit: impl FnMut(ArchiveHistoryItem<'_>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let (mut next, last) = revisions.into_inner();
    let (oldest, newest) = catalog.revisions();
    for read in catalog.log(next.max(oldest), last.min(newest)) {
        match read {
            Ok(part) if part.changes.is_empty() => {}
            Ok(part) => {
                fill_gap_from_base(listing, catalog, next..=part.first_revision - 1, &mut visit)?;
                for change in &part.changes {
                    visit(ArchiveHistoryItem::Logged(change))?;
                }
                next = part.first_revision + part.changes.len() as u64;
            }
            Err((_, error)) if error.is_loss() => warning!("{error}"),
            Err((_, error)) => return Err(listing.archive.failed(error)),
        }
    }
    fill_gap_from_base(listing, catalog, next..=last, &mut visit)
}

/// Passes to `visit` the key versions of the revisions in `gap`, which the archive's change log
/// lacks. They are read from the MVCC history of the first full backup at or after the end of the
/// gap. Revisions that this backup has compacted are reported as missing, as is the whole gap if
/// there is no such backup or it is unreadable.
fn fill_gap_from_base(
    listing: &ArchiveListing<'_>,
    catalog: &TimelineCatalog,
    gap: RangeInclusive<u64>,
    visit: &mut impl FnMut(ArchiveHistoryItem<'_>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    if gap.is_empty() {
        return Ok(());
    }
    let later = catalog
        .bases
        .iter()
        .map(|base| base.revision)
        .filter(|base_revision| base_revision >= gap.end());
    let Some(revision) = later.min() else { return visit(ArchiveHistoryItem::Missing(gap)) };

    let at = Some(RestorePoint::Revision(revision));
    let point = catalog.locate(at).map_err(|why| listing.unrestorable_error(at, why));
    let mut base = match point.and_then(|point| OpenedBackup::from_archive(listing, &point)) {
        Ok(base) => base,
        Err(error) => {
            visit(ArchiveHistoryItem::Unreadable(error))?;
            return visit(ArchiveHistoryItem::Missing(gap));
        }
    };

    let compacted = *gap.start()..=base.backup.compacted().min(*gap.end());
    if !compacted.is_empty() {
        visit(ArchiveHistoryItem::Missing(compacted))?;
    }
    base.for_each_version(gap, |version| visit(ArchiveHistoryItem::InBase(version)))
}

/// Returns the revision that a restore point names. Fails for a time, because only an archive can
/// map times to revisions.
pub(super) fn revision_of(point: RestorePoint) -> Result<u64, CliError> {
    match point {
        RestorePoint::Revision(revision) => Ok(revision),
        RestorePoint::Time(_) => Err(usage!(
            "only an archive has times; give one in --from, or a revision from `mokv undo --list`"
        )),
    }
}

/// Returns the memory budget for the old keys and values that a command holds: half of the default
/// memory limit.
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
