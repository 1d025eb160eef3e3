//! Opens an archive by its location, and reads restore points from it, with messages for the user.
//!
//! An archive has one *timeline* for the history of each archived cluster. A timeline consists of
//! *base backups*, which are full backups, and a log of the changes. A *restore point* is a
//! revision or a time. A small *marker* object identifies a location as an archive.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_client::mvccpb;

use super::agent::BucketPurpose;
use super::directory::DirectoryBucket;
use super::location::{ArchiveLocation, FORMS};
use super::remote::{BucketProvider, RemoteBucket};
use super::spool::temporary_file;
use super::{azure, messages, s3};
use crate::backup::archive::{
    ArchiveBucket, ArchiveReader, ArchiveReaderHost, ArchiveTimeline, KeyValue, MARKER,
    ResolvedPoint, RestorePoint, TimelineCatalog, UnrestorablePoint, UnrestorableReason,
    marked_format, marker,
};
use crate::backup::{ProgressFn, VerifiedBackup};
use crate::cli::exit::{CliError, failed, note, usage, warning};
use crate::cli::file::absolute;
use crate::cli::input::{point_in_time, values};
use crate::cli::output::progress;
use crate::cli::quoting::display_name;
use crate::server::memory_limit_bytes;

static PROVIDERS: [BucketProvider; 2] = [s3::S3, azure::AZURE];

/// A directory or a bucket with an archive.
pub(crate) struct ArchiveHandle {
    /// The location, for messages. It has no credentials.
    pub(crate) name: String,
    pub(crate) location: ArchiveLocation,
    pub(crate) bucket: Arc<dyn ArchiveBucket>,
}

/// Returns true for a URL, and for a directory with an archive.
pub(crate) fn is_archive(location: &Path) -> bool {
    let path = values::expand_home(location.to_owned()).unwrap_or_default();
    split_scheme(location).is_some() && !path.exists() || path.join(MARKER).exists()
}

fn split_scheme(location: &Path) -> Option<(String, &str)> {
    let (scheme, rest) = location.to_str()?.trim().split_once("://")?;
    let is_scheme = scheme.chars().all(|c| c.is_ascii_alphanumeric());
    is_scheme.then(|| (scheme.to_ascii_lowercase(), rest))
}

impl ArchiveHandle {
    /// Opens an existing archive. Requests to it are retried during a short outage of the bucket.
    pub(crate) fn open(location: &Path) -> Result<ArchiveHandle, CliError> {
        ArchiveHandle::open_existing(location, BucketPurpose::Read)
    }

    /// Opens an existing archive for a check, which must report an outage at once.
    pub(crate) fn open_for_monitoring(location: &Path) -> Result<ArchiveHandle, CliError> {
        ArchiveHandle::open_existing(location, BucketPurpose::Monitor)
    }

    fn open_existing(location: &Path, purpose: BucketPurpose) -> Result<ArchiveHandle, CliError> {
        let archive = ArchiveHandle::connect(location, purpose)?;
        // A copy of an archive may lack the marker object, so timelines alone are accepted too.
        if !archive.has_marker()? && archive.timelines(None)?.is_empty() {
            return Err(archive.failed("there is no archive; check the location"));
        }
        archive.compare_clocks();
        Ok(archive)
    }

    /// Opens or creates an archive for writing. Checks that the bucket supports conditional writes,
    /// which keep two archivers from overwriting each other.
    pub(super) fn prepare(location: &Path) -> Result<ArchiveHandle, CliError> {
        let archive = ArchiveHandle::connect(location, BucketPurpose::Archive)?;
        archive.has_marker()?;

        // Test conditional writes by creating the object that marks the location as an archive
        // twice. If the second attempt succeeds too, the server ignores the condition.
        let create = || archive.bucket.create(MARKER, marker());
        if create().and_then(|_| create()).map_err(|error| archive.failed(error))? {
            let why = "the server ignores If-None-Match, so archivers could overwrite each other; \
                       use one with conditional writes";
            return Err(archive.failed(why));
        }

        archive.compare_clocks();
        Ok(archive)
    }

    /// Parses a location, and sets up the client for its bucket or directory. For an archiver, also
    /// creates a missing directory.
    fn connect(location: &Path, purpose: BucketPurpose) -> Result<ArchiveHandle, CliError> {
        let creates = purpose == BucketPurpose::Archive;
        let usage = |why: &str| usage!("{why}; write {FORMS}");
        let provider = |scheme: &str| PROVIDERS.iter().find(|provider| provider.scheme == scheme);
        let text = location.to_string_lossy();

        let root = match split_scheme(location) {
            None if text.split_once(':').and_then(|(scheme, _)| provider(scheme)).is_some() => {
                return Err(usage("the URL lacks a slash"));
            }
            None if super::location::has_password(location) => {
                return Err(usage("the location has a user and a password, and no scheme"));
            }
            None => location.to_owned(),
            Some((scheme, path)) if scheme == "file" => PathBuf::from(path),
            Some((scheme, rest)) if let Some(provider) = provider(&scheme) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
                // These errors omit the URL, because it may contain a secret key.
                if rest.contains(['@', '?']) {
                    let why = format!(
                        "keys and options belong in the {}* variables",
                        provider.variable_prefix
                    );
                    return Err(usage(&why));
                } else if bucket.is_empty() || !bucket.chars().all(is_valid) {
                    return Err(usage(&format!("the name of the {} is invalid", provider.noun)));
                }

                let location = ArchiveLocation(format!("{scheme}://{rest}").into());
                let name = display_name(&location.0);
                let bucket = RemoteBucket::new(provider, bucket, prefix, purpose);
                let bucket = bucket.map_err(|why| usage!("{name}: {why}"))?;
                let archive = ArchiveHandle { name, location, bucket: Arc::new(bucket) };

                let is_unexpanded_path =
                    creates && prefix.split('/').any(super::location::is_unexpanded);
                if is_unexpanded_path && !archive.has_marker()? {
                    return Err(usage("the path has an unexpanded variable or a placeholder"));
                }
                return Ok(archive);
            }
            Some((scheme, _)) => {
                let hint =
                    "a server's address belongs in AWS_ENDPOINT_URL or AZURE_STORAGE_ENDPOINT";
                return Err(usage(&format!(
                    "{}:// is not supported, and {hint}",
                    display_name(scheme)
                )));
            }
        };

        if root.is_empty() {
            return Err(usage("the location is empty"));
        }
        let root = values::expand_home(root).map_err(CliError::Usage)?;
        if creates {
            super::location::check_new(&root)?;
        }

        let location = ArchiveLocation(absolute(&root));
        let root = if creates { location.0.clone() } else { root };
        let name = display_name(&root);
        let directory = DirectoryBucket::new(root);
        let prepared = if creates { directory.prepare() } else { Ok(()) };
        let archive = ArchiveHandle { name, location, bucket: Arc::new(directory) };
        prepared.map_err(|error| archive.failed(error))?;
        Ok(archive)
    }

    /// Warns if the bucket's clock differs from the local one. The bucket's clock is only known
    /// after its first response.
    fn compare_clocks(&self) {
        if let Some(warning) =
            messages::clock_skew_warning(self.bucket.now_ms(), point_in_time::now_ms())
        {
            warning!("{warning}");
        }
    }

    fn has_marker(&self) -> Result<bool, CliError> {
        marked_format(&*self.bucket)
            .map(|format| format.is_some())
            .map_err(|error| self.failed(error))
    }

    /// Returns an error that names the archive.
    pub(crate) fn failed(&self, problem: impl Display) -> CliError {
        failed!("{}: {problem}", self.name)
    }

    /// Returns all timelines, oldest first, or only the one with the given number.
    pub(crate) fn timelines(&self, number: Option<u32>) -> Result<Vec<ArchiveTimeline>, CliError> {
        let mut timelines =
            ArchiveTimeline::all(&self.bucket).map_err(|error| self.failed(error))?;
        timelines.retain(|timeline| number.is_none_or(|number| number == timeline.number));
        match number {
            Some(number) if timelines.is_empty() => Err(self.failed(format!(
                "there is no timeline {number}; `{}` lists them",
                self.location.advice("archive status")
            ))),
            _ => Ok(timelines),
        }
    }

    /// Lists the backups and the log of every archived cluster, or only of the one with the number
    /// `timeline`. `since` is the earliest revision or time that the caller wants to restore, and
    /// objects that only earlier ones need may be left out.
    pub(crate) fn list(
        &self,
        timeline: Option<u32>,
        since: Option<RestorePoint>,
    ) -> Result<ArchiveListing<'_>, CliError> {
        let spinner = indicatif::ProgressBar::new_spinner().with_message("listing the archive");
        spinner.enable_steady_tick(std::time::Duration::from_millis(200));
        let reader = ArchiveReader::open(&self.timelines(timeline)?, since);
        Ok(ArchiveListing { archive: self, reader: reader.map_err(|error| self.failed(error))? })
    }

    /// Lists the objects that are needed to read the state at the revision or time `at`, or the
    /// latest state. `trusts_reconnects` is the value of `--cross-seams`.
    ///
    /// `timeline` selects one cluster's history. Without it, reading from the result fails if the
    /// default history began below the last revision of an earlier one, because its cluster may
    /// have lost its data.
    pub(crate) fn list_for_state(
        &self,
        timeline: Option<u32>,
        at: Option<RestorePoint>,
        trusts_reconnects: bool,
    ) -> Result<ArchiveListing<'_>, CliError> {
        let mut listing = self.list(timeline, at.or(Some(RestorePoint::LATEST)))?;
        for catalog in &mut listing.reader.catalogs {
            catalog.trusts_reconnects = trusts_reconnects;
        }
        Ok(listing)
    }
}

/// Provides an archive reader with this machine's temporary files, memory limit and progress bar.
pub(crate) struct LocalHost;

impl ArchiveReaderHost for LocalHost {
    type TempFile = File;

    fn temp_file(&self) -> io::Result<File> {
        temporary_file()
    }

    fn memory_bytes(&self) -> usize {
        memory_limit_bytes(0)
    }

    fn progress(&self) -> impl ProgressFn {
        progress()
    }
}

/// The listing of an archive, with methods that turn the reader's results into messages and errors
/// for the user.
pub(crate) struct ArchiveListing<'a> {
    pub(crate) archive: &'a ArchiveHandle,
    pub(crate) reader: ArchiveReader,
}

impl ArchiveListing<'_> {
    /// Returns the history of the cluster that was being archived at `at` if that is a time, and
    /// otherwise the newest one. If the archive has several, prints its number to stderr, so that
    /// the user can choose another with `--timeline`.
    pub(crate) fn choose(&self, at: Option<RestorePoint>) -> Result<&TimelineCatalog, CliError> {
        let empty = || self.archive.failed("the archive is empty");
        let catalog = self.reader.choose(at).ok_or_else(empty)?;
        self.reader
            .check_not_rolled_back(catalog)
            .map_err(|error| self.unrestorable_error(at, error))?;
        if self.reader.catalogs.len() > 1 {
            let number = catalog.timeline.number;
            note!("this is timeline {number}; --timeline takes another");
        }
        Ok(catalog)
    }

    /// Resolves a restore point for reading keys, and prints the result to stderr. `None` selects
    /// the latest state. A revision before the log may be served from the history of the next base
    /// backup.
    pub(crate) fn locate(&self, at: Option<RestorePoint>) -> Result<ResolvedPoint, CliError> {
        let found = self.reader.locate(at);
        let point = found.or_else(|error| {
            self.in_next_base(at, &error).ok_or_else(|| self.unrestorable_error(at, error))
        })?;
        self.report_point(at, &point);
        Ok(point)
    }

    /// Resolves a revision or time for a restore, and prints the result to stderr. Unlike
    /// [`locate`](Self::locate), it rejects a revision that the archive's log does not cover, even
    /// if a later backup still has it in its history.
    pub(crate) fn locate_exactly(
        &self,
        at: Option<RestorePoint>,
    ) -> Result<ResolvedPoint, CliError> {
        let point = self.reader.locate(at).map_err(|error| self.unrestorable_error(at, error))?;
        self.report_point(at, &point);
        Ok(point)
    }

    /// Resolves a revision that the archiver missed, by using the next full backup if that has not
    /// compacted the revision yet. Missed revisions are common after a restore, when clients write
    /// before the archiver is running again.
    fn in_next_base(
        &self,
        at: Option<RestorePoint>,
        error: &UnrestorablePoint,
    ) -> Option<ResolvedPoint> {
        let (
            RestorePoint::Revision(revision),
            UnrestorableReason::Before | UnrestorableReason::Hole,
        ) = (at?, &error.reason)
        else {
            return None;
        };
        let catalog = self.reader.catalog(error.timeline)?;
        let next = catalog.bases.iter().find(|base| Some(base.revision) == error.nearest[1]);
        let next = next.filter(|base| base.compacted <= revision)?;

        let mut point = catalog.locate(Some(RestorePoint::Revision(next.revision))).ok()?;
        point.revision = revision;
        Some(point)
    }

    /// Prints which revision a restore point has selected, and any warnings about it, to stderr.
    fn report_point(&self, at: Option<RestorePoint>, point: &ResolvedPoint) {
        let timelines = self.reader.catalogs.len();
        let (lines, restore_warning) =
            messages::describe_point(&self.archive.location, at, point, timelines);
        for line in lines {
            note!("{line}");
        }

        let outlasted = messages::outlasted_warning(&self.reader, self.catalog(point));
        for warning in restore_warning.iter().chain(&outlasted) {
            warning!("{warning}");
        }
    }

    pub(crate) fn catalog(&self, point: &ResolvedPoint) -> &TimelineCatalog {
        self.reader.catalog(point.timeline).expect("the point is from this listing")
    }

    /// Returns the state at a point, with its history, and prints its warnings.
    pub(crate) fn backup(&self, point: &ResolvedPoint) -> Result<VerifiedBackup, CliError> {
        let backup = self.catalog(point).backup(point, &LocalHost);
        let backup = backup.map_err(|error| {
            self.unrestorable_error(Some(RestorePoint::Revision(point.revision)), error)
        })?;
        for warning in &backup.warnings {
            warning!("{warning}");
        }
        Ok(backup)
    }

    pub(crate) fn unrestorable_error(
        &self,
        at: Option<RestorePoint>,
        error: UnrestorablePoint,
    ) -> CliError {
        self.archive.failed(messages::unrestorable_message(
            &self.archive.location,
            &self.reader,
            at,
            error,
        ))
    }
}

/// Converts the server's `KeyValue` to the identical protobuf type of the client crate.
pub(crate) fn for_client(version: KeyValue) -> mvccpb::KeyValue {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = version;
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}
