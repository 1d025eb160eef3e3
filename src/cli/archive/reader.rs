//! Opens an archive by its location, and reads restore points from it, with messages for the user.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_client::mvccpb;

use super::agent::Purpose;
use super::directory::Directory;
use super::location::{FORMS, Location};
use super::remote::{Provider, Remote};
use super::spool::temporary_file;
use super::{azure, messages, s3};
use crate::backup::archive::{
    Bucket, Catalog, Host, KeyValue, MARKER, Moment, Point, Reader, Reason, Refusal, Timeline,
    marked_format, marker,
};
use crate::backup::{Backup, Progress};
use crate::cli::exit::{CliError, failed, note, usage, warning};
use crate::cli::file::absolute;
use crate::cli::input::{moment, values};
use crate::cli::output::progress;
use crate::cli::quoting::shown;
use crate::server::memory_limit_bytes;

static PROVIDERS: [Provider; 2] = [s3::S3, azure::AZURE];

/// A directory or a bucket with an archive.
pub(crate) struct Archive {
    /// The location, for messages. It has no credentials.
    pub(crate) name: String,
    pub(crate) location: Location,
    pub(crate) bucket: Arc<dyn Bucket>,
}

/// Returns true for a URL, and for a directory with an archive.
pub(crate) fn is_archive(location: &Path) -> bool {
    let path = values::expand_home(location.to_owned()).unwrap_or_default();
    split_scheme(location).is_some() && !path.exists() || path.join(MARKER).exists()
}

fn split_scheme(location: &Path) -> Option<(String, &str)> {
    let (scheme, rest) = location.to_str()?.trim().split_once("://")?;
    let is_scheme = scheme.chars().all(|it| it.is_ascii_alphanumeric());
    is_scheme.then(|| (scheme.to_ascii_lowercase(), rest))
}

impl Archive {
    /// Opens an existing archive. Requests to it are retried during a short outage of the bucket.
    pub(crate) fn open(location: &Path) -> Result<Archive, CliError> {
        Archive::existing(location, Purpose::Read)
    }

    /// Opens an existing archive for a check, which must report an outage at once.
    pub(crate) fn monitor(location: &Path) -> Result<Archive, CliError> {
        Archive::existing(location, Purpose::Monitor)
    }

    fn existing(location: &Path, purpose: Purpose) -> Result<Archive, CliError> {
        let archive = Archive::at(location, purpose)?;
        // A copy of an archive may lack the marker object, so timelines alone are accepted too.
        if !archive.has_marker()? && archive.timelines(None)?.is_empty() {
            return Err(archive.failed("there is no archive; check the location"));
        }
        archive.compare_clocks();
        Ok(archive)
    }

    /// Opens or creates an archive for writing. Checks that the bucket supports conditional writes, which keep two archivers from overwriting each other.
    pub(super) fn prepare(location: &Path) -> Result<Archive, CliError> {
        let archive = Archive::at(location, Purpose::Archive)?;
        archive.has_marker()?;

        // Create the marker twice. The second attempt must find that it exists.
        let create = || archive.bucket.create(MARKER, marker());
        if create().and_then(|_| create()).map_err(|error| archive.failed(error))? {
            let why = "the server ignores If-None-Match, so archivers could overwrite each other; \
                       use one with conditional writes";
            return Err(archive.failed(why));
        }

        archive.compare_clocks();
        Ok(archive)
    }

    /// Parses a location, and sets up the client for its bucket or directory. For an archiver, also creates a missing directory.
    fn at(location: &Path, purpose: Purpose) -> Result<Archive, CliError> {
        let creates = purpose == Purpose::Archive;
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
                let is_valid = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
                // These errors omit the URL, because it may contain a secret key.
                if rest.contains(['@', '?']) {
                    let why =
                        format!("keys and options belong in the {}* variables", provider.variables);
                    return Err(usage(&why));
                } else if bucket.is_empty() || !bucket.chars().all(is_valid) {
                    return Err(usage(&format!("the name of the {} is invalid", provider.noun)));
                }

                let location = Location(format!("{scheme}://{rest}").into());
                let name = shown(&location.0);
                let bucket = Remote::new(provider, bucket, prefix, purpose);
                let bucket = bucket.map_err(|why| usage!("{name}: {why}"))?;
                let archive = Archive { name, location, bucket: Arc::new(bucket) };

                let is_mistake = creates && prefix.split('/').any(super::location::is_unexpanded);
                if is_mistake && !archive.has_marker()? {
                    return Err(usage("the path has an unexpanded variable or a placeholder"));
                }
                return Ok(archive);
            }
            Some((scheme, _)) => {
                let hint =
                    "a server's address belongs in AWS_ENDPOINT_URL or AZURE_STORAGE_ENDPOINT";
                return Err(usage(&format!("{}:// is not supported, and {hint}", shown(scheme))));
            }
        };

        if root.is_empty() {
            return Err(usage("the location is empty"));
        }
        let root = values::expand_home(root).map_err(CliError::Usage)?;
        if creates {
            super::location::check_new(&root)?;
        }

        let location = Location(absolute(&root));
        let root = if creates { location.0.clone() } else { root };
        let name = shown(&root);
        let directory = Directory::new(root);
        let prepared = if creates { directory.prepare() } else { Ok(()) };
        let archive = Archive { name, location, bucket: Arc::new(directory) };
        prepared.map_err(|error| archive.failed(error))?;
        Ok(archive)
    }

    /// Warns if the bucket's clock differs from the local one. The bucket's clock is only known after its first response.
    fn compare_clocks(&self) {
        if let Some(warning) = messages::clocks(self.bucket.now_ms(), moment::now_ms()) {
            warning!("{warning}");
        }
    }

    fn has_marker(&self) -> Result<bool, CliError> {
        marked_format(&*self.bucket).map(|it| it.is_some()).map_err(|error| self.failed(error))
    }

    /// Returns an error that names the archive.
    pub(crate) fn failed(&self, problem: impl Display) -> CliError {
        failed!("{}: {problem}", self.name)
    }

    /// Returns all timelines, oldest first, or only the one with the given number.
    pub(crate) fn timelines(&self, number: Option<u32>) -> Result<Vec<Timeline>, CliError> {
        let mut timelines = Timeline::all(&self.bucket).map_err(|error| self.failed(error))?;
        timelines.retain(|timeline| number.is_none_or(|number| number == timeline.number));
        match number.filter(|_| timelines.is_empty()) {
            Some(number) => Err(self.failed(format!(
                "there is no timeline {number}; `{}` lists them",
                self.location.advice("archive status")
            ))),
            None => Ok(timelines),
        }
    }

    /// Lists all timelines, or only the given one. With `since`, the listing may omit what only earlier restore points need.
    pub(crate) fn list(
        &self,
        timeline: Option<u32>,
        since: Option<Moment>,
    ) -> Result<Listing<'_>, CliError> {
        let spinner = indicatif::ProgressBar::new_spinner().with_message("listing the archive");
        spinner.enable_steady_tick(std::time::Duration::from_millis(200));
        let reader = Reader::open(&self.timelines(timeline)?, since);
        Ok(Listing { archive: self, reader: reader.map_err(|error| self.failed(error))? })
    }

    /// Lists as much as is needed to read the state at a restore point, or the latest state. Unless `timeline` is given, the listing rejects a timeline whose source was rolled back. `trusts_seams` is the value of `--cross-seams`.
    pub(crate) fn list_for_state(
        &self,
        timeline: Option<u32>,
        at: Option<Moment>,
        trusts_seams: bool,
    ) -> Result<Listing<'_>, CliError> {
        let mut listing = self.list(timeline, at.or(Some(Moment::END)))?;
        listing.reader.catalogs.iter_mut().for_each(|it| it.trusts_seams = trusts_seams);
        Ok(listing)
    }
}

/// Provides an archive reader with this machine's temporary files, memory limit and progress bar.
pub(crate) struct ThisMachine;

impl Host for ThisMachine {
    type Scratch = File;

    fn scratch(&self) -> io::Result<File> {
        temporary_file()
    }

    fn memory_bytes(&self) -> usize {
        memory_limit_bytes(0)
    }

    fn progress(&self) -> impl Progress {
        progress()
    }
}

/// The listing of an archive, with methods that turn the reader's results into messages and errors for the user.
pub(crate) struct Listing<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) reader: Reader,
}

impl Listing<'_> {
    /// Returns the timeline for a restore point, or else the newest one. Prints its number to stderr if there are several.
    pub(crate) fn choose(&self, at: Option<Moment>) -> Result<&Catalog, CliError> {
        let empty = || self.archive.failed("the archive is empty");
        let catalog = self.reader.choose(at).ok_or_else(empty)?;
        self.reader.check_not_gone_back(catalog).map_err(|why| self.refused(at, why))?;
        if self.reader.catalogs.len() > 1 {
            let number = catalog.timeline.number;
            note!("this is timeline {number}; --timeline takes another");
        }
        Ok(catalog)
    }

    /// Resolves a restore point for reading keys, and prints the result to stderr. `None` selects the latest state. A revision before the log may be served from the history of the next base backup.
    pub(crate) fn locate(&self, at: Option<Moment>) -> Result<Point, CliError> {
        let found = self.reader.locate(at);
        let point = found
            .or_else(|why| self.in_next_base(at, &why).ok_or_else(|| self.refused(at, why)))?;
        self.tell_point(at, &point);
        Ok(point)
    }

    /// Resolves a restore point for a restore. Unlike [`locate`](Self::locate), it does not fall back on the history of a later base backup.
    pub(crate) fn locate_exactly(&self, at: Option<Moment>) -> Result<Point, CliError> {
        let point = self.reader.locate(at).map_err(|why| self.refused(at, why))?;
        self.tell_point(at, &point);
        Ok(point)
    }

    /// Looks for a revision that the log lacks in the history of the next base backup. This case is common after a restore, when programs write before the archiver is running again.
    fn in_next_base(&self, at: Option<Moment>, why: &Refusal) -> Option<Point> {
        let (Moment::Revision(revision), Reason::Before | Reason::Hole) = (at?, &why.reason) else {
            return None;
        };
        let catalog = self.reader.catalog(why.timeline)?;
        let next = catalog.bases.iter().find(|base| Some(base.revision) == why.nearest[1]);
        let next = next.filter(|base| base.compacted <= revision)?;

        let mut point = catalog.locate(Some(Moment::Revision(next.revision))).ok()?;
        point.revision = revision;
        Some(point)
    }

    fn tell_point(&self, at: Option<Moment>, point: &Point) {
        let timelines = self.reader.catalogs.len();
        let (lines, doubt) = messages::point(&self.archive.location, at, point, timelines);
        lines.iter().for_each(|line| note!("{line}"));

        let outlasted = messages::outlasted(&self.reader, self.catalog(point));
        doubt.iter().chain(&outlasted).for_each(|warning| warning!("{warning}"));
    }

    pub(crate) fn catalog(&self, point: &Point) -> &Catalog {
        self.reader.catalog(point.timeline).expect("the point is from this listing")
    }

    /// Returns the state at a point, with its history, and prints its warnings.
    pub(crate) fn backup(&self, point: &Point) -> Result<Backup, CliError> {
        let backup = self.catalog(point).backup(point, &ThisMachine);
        let backup =
            backup.map_err(|why| self.refused(Some(Moment::Revision(point.revision)), why))?;
        backup.warnings.iter().for_each(|warning| warning!("{warning}"));
        Ok(backup)
    }

    pub(crate) fn refused(&self, at: Option<Moment>, why: Refusal) -> CliError {
        self.archive.failed(messages::refusal(&self.archive.location, &self.reader, at, why))
    }
}

/// Returns the same message as a type of the client crate.
pub(crate) fn for_client(version: KeyValue) -> mvccpb::KeyValue {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = version;
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}
