//! Opens an archive, and reads moments from it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, BufWriter, ErrorKind};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_client::mvccpb;

use super::directory::Directory;
use super::s3;
use super::spool::{Replayed, temporary_file};
use crate::archive::{
    Base, Bucket, Catalog, Error, KeyValue, MARKER, Moment, Point, Segment, Timeline, Unrestorable,
    VERSION,
};
use crate::backup::Backup;
use crate::cli::exit::{CliError, tell};
use crate::cli::input::moment::show_time;
use crate::cli::input::values;
use crate::cli::output::{escape, progress};
use crate::server::memory_limit_bytes;

const MARKER_TEXT: &str = "mokv archive, format ";

/// A directory or a bucket with an archive.
pub(crate) struct Archive {
    /// The location, for messages. It has no credentials.
    pub(super) name: String,
    pub(super) bucket: Arc<dyn Bucket>,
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
    /// Opens an existing archive.
    pub(crate) fn open(location: &Path) -> Result<Archive, CliError> {
        let archive = Archive::at(location, false)?;
        // A copy may lack the marker.
        if !archive.has_marker()? && archive.timelines(None)?.is_empty() {
            return Err(archive.failed("there is no archive; check the location"));
        }
        Ok(archive)
    }

    /// Opens or creates an archive, and checks that the bucket can keep two archivers apart.
    pub(super) fn prepare(location: &Path) -> Result<Archive, CliError> {
        let archive = Archive::at(location, true)?;
        archive.has_marker()?;
        let text = format!("{MARKER_TEXT}{VERSION}\n");
        let create = || archive.bucket.create(MARKER, text.clone().into());
        if create().and_then(|_| create()).map_err(|error| archive.failed(error))? {
            let why = "the server ignores If-None-Match, so archivers could overwrite each other; \
                       use one with conditional writes";
            return Err(archive.failed(why));
        }
        Ok(archive)
    }

    fn at(location: &Path, creates: bool) -> Result<Archive, CliError> {
        let usage =
            |why: &str| CliError::Usage(format!("{why}; write s3://BUCKET/PATH or a directory"));
        let root = match split_scheme(location) {
            None if location.as_os_str().is_empty() => return Err(usage("the location is empty")),
            None if location.to_string_lossy().starts_with("s3:") => {
                return Err(usage("the URL lacks a slash"));
            }
            None => location.to_owned(),
            Some((scheme, path)) if scheme == "file" => PathBuf::from(path),
            Some((scheme, rest)) if scheme == "s3" => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_valid = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
                // The URL may have a key, so these errors do not show it.
                if rest.contains(['@', '?']) {
                    return Err(usage("keys and options belong in the AWS_* variables"));
                } else if bucket.is_empty() || !bucket.chars().all(is_valid) {
                    return Err(usage("the name of the bucket is invalid"));
                }
                let name = format!("s3://{}", escape(rest.as_bytes()));
                let bucket = s3::S3::new(bucket, prefix);
                let bucket = bucket.map_err(|why| CliError::Usage(format!("{name}: {why}")))?;
                return Ok(Archive { name, bucket: Arc::new(bucket) });
            }
            Some((scheme, _)) => {
                let hint = "the address of an S3 server belongs in AWS_ENDPOINT_URL";
                return Err(usage(&format!("{scheme}:// is not supported, and {hint}")));
            }
        };
        let root = values::expand_home(root).map_err(CliError::Usage)?;
        if creates {
            super::location::check_new(&root)?;
        }
        let name = escape(root.as_os_str().as_encoded_bytes()).into_owned();
        let directory = Directory::new(root);
        let prepared = if creates { directory.prepare() } else { Ok(()) };
        let archive = Archive { name, bucket: Arc::new(directory) };
        prepared.map_err(|error| archive.failed(error))?;
        Ok(archive)
    }

    fn has_marker(&self) -> Result<bool, CliError> {
        let text = match self.bucket.read(MARKER, None) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            read => String::from_utf8_lossy(&read.map_err(|it| self.failed(it))?).into_owned(),
        };
        match text.trim().strip_prefix(MARKER_TEXT).and_then(|it| it.parse::<u32>().ok()) {
            Some(format) if format > VERSION => Err(self.failed(format!(
                "the archive has format {format}, and this mokv reads up to {VERSION}; use a later release"
            ))),
            _ => Ok(true),
        }
    }

    /// Returns an error that names the archive.
    pub(crate) fn failed(&self, problem: impl Display) -> CliError {
        CliError::Failed(format!("{}: {problem}", self.name))
    }

    /// Returns all timelines or the one with a number, the oldest first.
    pub(crate) fn timelines(&self, number: Option<u32>) -> Result<Vec<Timeline>, CliError> {
        let mut timelines = Timeline::all(&self.bucket).map_err(|error| self.failed(error))?;
        timelines.retain(|timeline| number.is_none_or(|number| number == timeline.number));
        match number.filter(|_| timelines.is_empty()) {
            Some(number) => Err(self.failed(format!(
                "there is no timeline {number}; `mokv archive status` lists them"
            ))),
            None => Ok(timelines),
        }
    }

    /// Lists a timeline, or enough of it for the moments from `since` on.
    pub(crate) fn catalog(&self, number: u32, since: Option<Moment>) -> Result<Catalog, CliError> {
        let spinner = indicatif::ProgressBar::new_spinner().with_message("listing the archive");
        spinner.enable_steady_tick(std::time::Duration::from_millis(200));
        Catalog::read(Timeline::new(&self.bucket, number), since).map_err(|it| self.failed(it))
    }

    /// Finds a moment, or the latest one, and prints it to stderr. Without a `timeline`, a revision is one
    /// of the newest timeline, and a time is one of the timeline that had begun then.
    pub(crate) fn locate(
        &self,
        at: Option<Moment>,
        timeline: Option<u32>,
    ) -> Result<Point, CliError> {
        let timelines = self.timelines(timeline)?;
        let mut refusal = None;
        for Timeline { number, .. } in timelines.iter().rev() {
            let catalog = self.catalog(*number, at.or(Some(Moment::Time(u64::MAX))))?;
            let why = match catalog.locate(at) {
                Ok(point) => return Ok(self.announce(at, point, timelines.len())),
                Err(why) => why,
            };
            let is_earlier = !matches!(at, Some(Moment::Revision(_))) && why.before.is_none();
            let is_final = why.cause.is_some() || !is_earlier && why.before.or(why.after).is_some();
            if is_final || why.after.is_some() {
                refusal = Some(self.refusal(&catalog, at, why, timelines.len()));
            }
            if is_final {
                break;
            }
        }
        Err(refusal.unwrap_or_else(|| self.failed("the archive has no base yet")))
    }

    fn announce(&self, at: Option<Moment>, point: Point, timelines: usize) -> Point {
        let Point { timeline, revision, time_ms, .. } = point;
        let asked = match at {
            Some(Moment::Time(time_ms)) => format!("{} is ", show_time(time_ms)),
            Some(Moment::Revision(_)) => "using ".to_owned(),
            None => "the archive ends with ".to_owned(),
        };
        let of = if timelines > 1 { format!(" of timeline {timeline}") } else { String::new() };
        tell(&format!("mokv: {asked}revision {revision}{of}, archived at {}", show_time(time_ms)));
        if timelines > 1 && at.is_none() {
            tell(
                "mokv: the source was replaced earlier; `mokv archive status` lists all timelines",
            );
        }
        match (at, point.end) {
            (None, Some(end)) if end > revision => tell(&format!(
                "mokv: warning: the log goes on to revision {end}, but after a hole that no base follows"
            )),
            (Some(Moment::Time(asked_ms)), Some(_)) if asked_ms > time_ms => tell(
                "mokv: warning: the archive ends there; if no archiver was running at that time, it lacks the last writes before it",
            ),
            _ => {}
        }
        if let Some(late_ms) = point.late_ms {
            tell(&format!(
                "mokv: warning: no archiver was watching until {}, so later revisions may also precede \
                 that time; `mokv archive log --since {}` lists them",
                show_time(late_ms),
                revision + 1
            ));
        }
        point
    }

    /// Returns the error for a moment that cannot be restored, with the nearest ones that can.
    pub(crate) fn refusal(
        &self,
        catalog: &Catalog,
        at: Option<Moment>,
        Unrestorable { cause, before, after }: Unrestorable,
        timelines: usize,
    ) -> CliError {
        let moment = match at {
            Some(Moment::Revision(revision)) => format!("revision {revision}"),
            Some(Moment::Time(time_ms)) => show_time(time_ms),
            None => "the latest moment".to_owned(),
        };
        let mut text = match (cause, before, after) {
            (Some(cause), ..) => format!("cannot read {moment}: {cause}"),
            (None, Some(_), None) if catalog.stranded.is_some() => {
                format!("{moment} is after a hole that no base follows")
            }
            (None, Some(_), Some(_)) => format!("{moment} is in a hole"),
            (None, Some(_), None) => format!("{moment} is after the end of the archive"),
            (None, None, _) => format!("{moment} is before the start of the archive"),
        };
        let nearest = [before, after].into_iter().flatten().map(|revision| {
            match catalog.locate(Some(Moment::Revision(revision))) {
                Ok(point) => format!("revision {revision} ({})", show_time(point.time_ms)),
                Err(_) => format!("revision {revision}"),
            }
        });
        let nearest = Vec::from_iter(nearest).join(" or ");
        if !nearest.is_empty() {
            text += &format!("; the nearest that can be restored is {nearest}");
        }
        if timelines > 1 {
            text += &format!(
                "; this is timeline {}, and --timeline takes another",
                catalog.timeline.number
            );
        }
        self.failed(text)
    }

    /// Downloads and verifies a base.
    pub(crate) fn base(&self, timeline: &Timeline, base: &Base) -> Result<Backup, Error> {
        let (file, progress) = (temporary_file()?, progress());
        let out = BufWriter::with_capacity(1 << 20, &file);
        timeline.read_base(base, out, |bytes| progress("downloading", bytes, base.bytes))?;
        let damaged = |why: String| Error::Damaged(timeline.base_name(base), why);
        let backup = Backup::open(file, false, memory_limit_bytes(0), &progress);
        let backup = backup.map_err(|error| match error.is_damage() {
            true => damaged(error.to_string()),
            false => Error::Io(io::Error::other(error)),
        })?;
        match backup.summary.revision {
            revision if revision == base.revision => Ok(backup),
            revision => Err(damaged(format!("it has revision {revision}"))),
        }
    }

    /// Returns the state at a point, with its history. Uses an earlier base in place of a lost one.
    pub(crate) fn backup(&self, point: &Point) -> Result<Backup, CliError> {
        let mut catalog = self.catalog(point.timeline, Some(point.moment()))?;
        let (mut lost, mut loss) = (Vec::new(), None);
        let at = Some(Moment::Revision(point.revision));
        loop {
            let Some(base) = catalog.bases_of(point).into_iter().find(|it| !lost.contains(it))
            else {
                let first = lost.iter().map(|base: &Base| base.revision).min().unwrap_or(0);
                let cause = loss.unwrap_or_else(|| Error::Missing("its base".to_owned()));
                let mut why = catalog.broken(first, cause);
                why.after =
                    catalog.bases.iter().map(|it| it.revision).find(|it| *it > point.revision);
                return Err(self.refusal(&catalog, at, why, 1));
            };
            if let Some(loss) = &loss {
                tell(&format!(
                    "mokv: warning: {loss}; using the base at revision {}",
                    base.revision
                ));
            }
            match self.base(&catalog.timeline, &base) {
                Ok(backup) => return self.replay(&catalog, backup, point.revision),
                Err(error) if error.is_loss() => {
                    (catalog, loss) = (self.catalog(point.timeline, None)?, Some(error));
                    lost.push(base);
                }
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    fn replay(&self, catalog: &Catalog, base: Backup, last: u64) -> Result<Backup, CliError> {
        let (revisions, mut ttls) = (base.summary.revision + 1..=last, BTreeMap::new());
        let mut changes = Replayed::new(revisions.clone()).map_err(|error| self.failed(error))?;
        self.segments(catalog, revisions, |segment, bytes| {
            for (id, ttl_s) in segment.leases {
                let known = ttls.entry(id).or_default();
                *known = if ttl_s > 0 { ttl_s } else { *known };
            }
            changes.push(bytes).map_err(|error| self.failed(error))
        })?;
        base.replay(changes, last, &ttls, &progress()).map_err(|error| self.failed(error))
    }

    /// Passes the segments that have these revisions, and their bytes. Fails at a hole.
    fn segments(
        &self,
        catalog: &Catalog,
        revisions: RangeInclusive<u64>,
        mut each: impl FnMut(Segment, &[u8]) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        if revisions.is_empty() {
            return Ok(());
        }
        let (mut segments, progress) =
            (catalog.segments(*revisions.start(), *revisions.end()), progress());
        let (total, at) = (segments.left_bytes(), Some(Moment::Revision(*revisions.end())));
        while let Some(read) = segments.next() {
            let (first, cause) = match read {
                Ok((Segment { first, last, changes, .. }, _)) if changes.is_empty() => {
                    (first, Error::Missing(format!("the log from revision {first} to {last}")))
                }
                Ok((segment, bytes)) => {
                    progress("reading the log", total - segments.left_bytes(), total);
                    each(segment, &bytes)?;
                    continue;
                }
                Err(failure) => failure,
            };
            let catalog = self.catalog(catalog.timeline.number, None)?;
            return Err(self.refusal(&catalog, at, catalog.broken(first, cause), 1));
        }
        Ok(())
    }

    /// Passes the time and the events of each of these revisions. Version 0 is a delete.
    pub(crate) fn changes(
        &self,
        timeline: u32,
        revisions: RangeInclusive<u64>,
        mut each: impl FnMut(u64, Vec<mvccpb::KeyValue>) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let catalog = self.catalog(timeline, Some(Moment::Revision(*revisions.start())))?;
        self.segments(&catalog, revisions.clone(), |segment, _| {
            let changes = (segment.first..).zip(segment.changes);
            changes.filter(|it| revisions.contains(&it.0)).try_for_each(|(_, change)| {
                each(change.time_ms, change.events.into_iter().map(for_client).collect())
            })
        })
    }
}

/// Returns the same message as a type of the client crate.
pub(crate) fn for_client(version: KeyValue) -> mvccpb::KeyValue {
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = version;
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}
