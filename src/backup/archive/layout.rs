//! Names, lists and reads the objects of an archive, through an [`ArchiveBucket`].
//!
//! ```text
//!   mokv-archive                                                     marks the location
//!   timeline-1/base/REVISION-TIME-USERS-EPOCH-COMPACTED-UPTIME.gz    a backup as the source sent it
//!   timeline-1/base/REVISION-TIME-USERS.gz                           the same in format 1
//!   timeline-1/log/START                                             a segment
//!   timeline-1/log/END-START-HOLE-EPOCH-FROM-TO-COMPLETE-LEVEL.pack  a pack: merged segments
//! ```
//!
//! A *timeline* is the archived history of one cluster, the *source*. It has *base backups*, which
//! are full backups, and a log of *segments* with the changes. *Format 1* is the older format of
//! archives; this release reads it, and writes format 2.
//!
//! START and END are positions in the log, written as `REVISION.IDLE`. IDLE numbers the segments
//! without a revision, which an idle source leaves. The name of a segment omits `.0`, so it equals
//! its name in format 1. The other parts of the names are fields of [`BaseBackup`],
//! [`ArchiveExtent`] and `LogObject`.
//!
//! A pack's name has all fields of its [`ArchiveExtent`], so a listing alone shows what can be
//! restored. The name begins with END, so the pack sorts after the objects that it replaces. If a
//! merge deletes one of those during a listing, the listing therefore still finds the pack.

use std::cmp::Reverse;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzEncoder;
use flate2::write::GzDecoder;
use thiserror::Error;

use super::segment::{
    ArchiveExtent, ArchivePosition, ArchiveSegment, MAX_NUMBER, SegmentDecodeError, VERSION,
};

/// The name of the object that marks a location as an archive.
pub const MARKER: &str = "mokv-archive";
const MARKER_TEXT: &str = "mokv archive, format ";

/// The number of bytes of a base backup that are read at once.
const CHUNK_BYTES: u64 = 8 << 20;
/// The maximum number of objects in one delete request.
const MAX_DELETES: usize = 64;

/// The storage of an archive: a directory or a cloud bucket. An object appears whole or not at all,
/// and is durable once it appears.
///
/// Only a missing object gives [`ErrorKind::NotFound`]; a missing bucket does not.
pub trait ArchiveBucket: Send + Sync {
    /// Returns the wall clock, in milliseconds since 1970. Sends no request.
    fn now_ms(&self) -> u64;

    /// Returns the names of the top-level folders.
    fn folders(&self) -> io::Result<Vec<String>>;

    /// Calls `each` with the name and size of every object in `folder` whose name sorts after
    /// `after`, in any order.
    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()>;

    /// Returns an object, or a part of it.
    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes>;

    /// Reads several objects, possibly at the same time.
    fn read_each(&self, wanted: &[(String, Option<Range<u64>>)]) -> Vec<io::Result<Bytes>> {
        wanted.iter().map(|(name, range)| self.read(name, range.clone())).collect()
    }

    /// Creates an object unless it exists. Returns false if it does.
    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool>;

    /// Creates or replaces an object of any size. Returns the size.
    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64>;

    /// Deletes the objects, possibly concurrently. Ignores those that do not exist.
    fn delete(&self, names: &[String]) -> io::Result<()>;
}

/// Returns the content of the [`MARKER`] object, which states the archive's format.
#[must_use]
pub fn marker() -> Bytes {
    format!("{MARKER_TEXT}{VERSION}\n").into()
}

/// Returns the format that the [`MARKER`] object states, 0 if it states none, or `None` if the
/// object does not exist.
///
/// # Errors
/// When the bucket fails, or the format is that of a later release.
pub fn marked_format(bucket: &dyn ArchiveBucket) -> Result<Option<u32>, ArchiveError> {
    let text = match bucket.read(MARKER, None) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => String::from_utf8_lossy_owned(read?.into()),
    };
    match text.trim().strip_prefix(MARKER_TEXT).and_then(|number| number.parse().ok()).unwrap_or(0)
    {
        format @ ..=VERSION => Ok(Some(format)),
        format => {
            Err(ArchiveError::Newer("the archive".to_owned(), SegmentDecodeError::Newer(format)))
        }
    }
}

/// The reason why an object cannot be used.
#[derive(Clone, Debug, Error)]
pub enum ArchiveError {
    /// The bucket or a local file failed.
    #[error(transparent)]
    Io(Arc<io::Error>),
    /// The object does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// The named object is corrupt, for the given reason.
    #[error("{0} is damaged: {1}")]
    Corrupt(String, String),
    /// A later release wrote the object.
    #[error("{0} cannot be read: {1}")]
    Newer(String, SegmentDecodeError),
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> ArchiveError {
        ArchiveError::Io(error.into())
    }
}

impl ArchiveError {
    /// Returns true if the object is missing or corrupt, so that a retry is useless.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        matches!(self, ArchiveError::Missing(_) | ArchiveError::Corrupt(..))
    }

    pub(super) fn is_full(&self) -> bool {
        let kinds = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded];
        matches!(self, ArchiveError::Io(error) if kinds.contains(&error.kind()))
    }

    pub(super) fn from_decode_error(name: String, cause: SegmentDecodeError) -> ArchiveError {
        match cause {
            SegmentDecodeError::Corrupt(why) => ArchiveError::Corrupt(name, why.to_owned()),
            SegmentDecodeError::Newer(_) => ArchiveError::Newer(name, cause),
        }
    }

    fn from_read_error(name: String, error: io::Error) -> ArchiveError {
        if error.kind() == ErrorKind::NotFound { ArchiveError::Missing(name) } else { error.into() }
    }
}

/// A full backup in an archive, as the name of its object describes it. Base backups sort in the
/// order of the history: by epoch, and then by revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseBackup {
    /// The epoch of the log segments that continue this backup. An epoch is a part of the log in
    /// which the source provably had one history.
    pub epoch: u64,
    /// The revision inside the backup.
    pub revision: u64,
    /// The reading of the uptime clock, which advances only while an archiver runs, when the backup
    /// was stored. It is 0 in the older format 1.
    pub uptime_ms: u64,
    /// The oldest revision that can be read from the backup. It equals `revision` in format 1.
    pub compacted: u64,
    /// The time at which the source began to send the backup, in milliseconds since 1970.
    pub time_ms: u64,
    /// A number that changes with the users, roles and quotas, or 0 if the source reports none.
    pub auth_fingerprint: u64,
    /// The size of the object.
    pub bytes: u64,
}

impl BaseBackup {
    /// Returns the reading of the uptime clock (the running time of archivers). The older format 1
    /// has none, so the backup's wall-clock time is used instead.
    pub(super) fn uptime_or_wall_ms(&self) -> u64 {
        if self.uptime_ms == 0 { self.time_ms } else { self.uptime_ms }
    }
}

/// An object of the log: a single segment, or a pack of merged segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogObject {
    /// The part of the log in this object. A segment's name gives only its start, so `end` equals
    /// `start` until the header is read.
    pub(super) extent: ArchiveExtent,
    /// True if all fields of `extent` are known. A listing gives them for a merged object, whose
    /// name contains them. For a single segment it gives only the start, until the header is read.
    pub(super) has_full_extent: bool,
    /// The number of merges that produced this object: 0 for a single segment, 1 for a pack (merged
    /// object) of segments, 2 for a pack of such packs. Only objects of the same level are merged
    /// together.
    pub(super) level: u8,
    pub(super) bytes: u64,
}

impl LogObject {
    pub(super) fn segment(start: ArchivePosition) -> LogObject {
        LogObject {
            extent: ArchiveExtent { start, end: start, ..ArchiveExtent::default() },
            ..LogObject::default()
        }
    }

    fn name(&self) -> String {
        let LogObject {
            extent: ArchiveExtent { start, end, hole_end, epoch, from_ms, to_ms, complete_until_ms },
            level,
            ..
        } = *self;
        let show =
            |ArchivePosition { revision, idle_count }| format!("{revision:016}.{idle_count:010}");
        match (level, start.idle_count) {
            (0, 0) => format!("{:016}", start.revision),
            (0, _) => show(start),
            _ => {
                let end = show(end);
                let start = show(start);
                format!(
                    "{end}-{start}-{hole_end}-{epoch}-{from_ms}-{to_ms}-{complete_until_ms}-{level}.pack"
                )
            }
        }
    }

    /// Parses the name of a segment or a pack. Returns `None` for any other name.
    fn parse(name: &str, bytes: u64) -> Option<LogObject> {
        // A merged object's name begins with its end position, followed by the other fields. A
        // single segment's name has only its start position, which therefore lands in `end` here.
        let [
            end_revision,
            end_idle,
            start_revision,
            start_idle,
            hole_end,
            epoch,
            from_ms,
            to_ms,
            complete_until_ms,
            level,
        ] = parse_numbers(name);
        let end = ArchivePosition { revision: end_revision, idle_count: end_idle };
        let start = ArchivePosition { revision: start_revision, idle_count: start_idle };
        let extent =
            ArchiveExtent { start, end, hole_end, epoch, from_ms, to_ms, complete_until_ms };
        let object = match level.try_into().ok()? {
            0 => LogObject { bytes, ..LogObject::segment(end) },
            level => extent.is_valid().then_some(LogObject {
                extent,
                has_full_extent: true,
                level,
                bytes,
            })?,
        };
        (object.name() == name).then_some(object)
    }

    /// Returns true if this is a pack that contains all of `other`.
    pub(super) fn covers(&self, other: &LogObject) -> bool {
        let ArchiveExtent { start, end, .. } = self.extent;
        let other = other.extent;
        self.level > 0 && (start..end).contains(&other.start) && other.end <= end
    }
}

/// Returns the numbers in a name, and 0 for each that is absent or invalid.
fn parse_numbers<const N: usize>(name: &str) -> [u64; N] {
    let mut parts =
        name.split(['-', '.']).map(|part| part.parse().ok().filter(|number| *number <= MAX_NUMBER));
    [(); N].map(|()| parts.next().flatten().unwrap_or(0))
}

/// Returns the position of the segment that must never be deleted: the newest one whose name an
/// archiver of an older release, which knows only format 1, can parse.
///
/// Such an archiver stops when it finds a segment of format 2. If it found no segment, it would
/// start a new log and prune the archive.
pub(super) fn format_1_guard(listing: &[LogObject]) -> Option<ArchivePosition> {
    listing
        .iter()
        .rfind(|object| object.level == 0 && object.extent.start.idle_count == 0)
        .map(|object| object.extent.start)
}

/// The result of an attempt to extend the log.
#[derive(Debug)]
pub enum AppendOutcome {
    /// The object was created, with this size.
    Created(u64),
    /// Another archiver has already stored a different segment at this position. The fields are
    /// that segment and its size.
    Existing(Box<ArchiveSegment>, u64),
    /// The segment does not follow the end of the log: its position was already merged or pruned,
    /// or the preceding segment is lost. The archiver must list the log again to find the real end.
    Detached,
    /// A corrupt object already has the segment's name.
    Blocked(ArchiveError),
}

/// A handle for the objects of one timeline, which is the history of one cluster.
#[derive(Clone)]
pub struct ArchiveTimeline {
    pub(super) bucket: Arc<dyn ArchiveBucket>,
    /// The number of the timeline, starting at 1.
    pub number: u32,
}

impl ArchiveTimeline {
    /// Returns a timeline, which need not exist.
    #[must_use]
    pub fn new(bucket: &Arc<dyn ArchiveBucket>, number: u32) -> ArchiveTimeline {
        ArchiveTimeline { bucket: Arc::clone(bucket), number }
    }

    /// Returns all timelines, the oldest first.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn all(bucket: &Arc<dyn ArchiveBucket>) -> io::Result<Vec<ArchiveTimeline>> {
        let parse = |name: &String| {
            let number: u32 = name.strip_prefix("timeline-")?.parse().ok()?;
            (*name == format!("timeline-{number}") && number < u32::MAX).then_some(number)
        };
        let mut numbers: Vec<_> = bucket.folders()?.iter().filter_map(parse).collect();
        numbers.sort_unstable();
        Ok(numbers.into_iter().map(|number| ArchiveTimeline::new(bucket, number)).collect())
    }

    /// Returns the object name of a base backup.
    #[must_use]
    pub fn base_name(&self, base: &BaseBackup) -> String {
        let BaseBackup {
            revision,
            time_ms,
            auth_fingerprint: users,
            epoch,
            compacted,
            uptime_ms,
            ..
        } = base;
        let front = format!("timeline-{}/base/{revision:016}-{time_ms}-{users}", self.number);
        match uptime_ms {
            0 => format!("{front}.gz"),
            _ => format!("{front}-{epoch}-{compacted}-{uptime_ms}.gz"),
        }
    }

    pub(super) fn object_name(&self, object: &LogObject) -> String {
        format!("timeline-{}/log/{}", self.number, object.name())
    }

    /// Returns the error that reports the segment starting at `revision` as missing.
    pub(super) fn missing_error(&self, revision: u64) -> ArchiveError {
        ArchiveError::Missing(
            self.object_name(&LogObject::segment(ArchivePosition { revision, idle_count: 0 })),
        )
    }

    /// Lists the base backups, oldest first.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn bases(&self) -> io::Result<Vec<BaseBackup>> {
        let folder = format!("timeline-{}/base", self.number);
        let mut bases = Vec::new();
        self.bucket.list(&folder, "", &mut |name, bytes| {
            let [revision, time_ms, users, epoch, compacted, uptime_ms] = parse_numbers(name);
            let compacted = if uptime_ms == 0 { revision } else { compacted };
            let base = BaseBackup {
                epoch,
                revision,
                uptime_ms,
                compacted,
                time_ms,
                auth_fingerprint: users,
                bytes,
            };

            // Ignore objects whose name is not exactly that of a base backup.
            if self.base_name(&base) == format!("{folder}/{name}") {
                bases.push(base);
            }
        })?;
        bases.sort_unstable();
        Ok(bases)
    }

    /// Lists the log from the position `from` on: at least the single segments that begin there or
    /// later, and the merged objects that end there or later. The result is sorted by start, and a
    /// merged object comes before any leftover objects that it contains.
    pub(super) fn list(&self, from: ArchivePosition) -> io::Result<Vec<LogObject>> {
        let after = match (from.revision, from.idle_count) {
            (0, _) => String::new(),
            (revision, 0) => format!("{:016}z", revision - 1),
            (revision, idle_count) => {
                LogObject::segment(ArchivePosition { revision, idle_count: idle_count - 1 }).name()
            }
        };

        let folder = format!("timeline-{}/log", self.number);
        let mut objects = Vec::new();
        self.bucket.list(&folder, &after, &mut |name, bytes| {
            objects.extend(LogObject::parse(name, bytes))
        })?;

        objects.sort_unstable_by_key(|object| {
            (object.extent.start, Reverse((object.extent.end, object.level)), object.extent)
        });
        Ok(objects)
    }

    /// Reads up to `max_bytes` of each object.
    pub(super) fn fetch(
        &self,
        objects: &[LogObject],
        max_bytes: u64,
    ) -> Vec<Result<Bytes, ArchiveError>> {
        let want = |object: &LogObject| {
            (self.object_name(object), (object.bytes > max_bytes).then_some(0..max_bytes))
        };
        let wanted = Vec::from_iter(objects.iter().map(want));
        let read = self.bucket.read_each(&wanted).into_iter().zip(wanted);
        read.map(|(bytes, (name, _))| {
            bytes.map_err(|error| ArchiveError::from_read_error(name, error))
        })
        .collect()
    }

    /// Splits the bytes of an object into its segments, of which there is at least one. Verifies
    /// their headers, and that they match the object's name.
    pub(super) fn split_segments(
        &self,
        object: &LogObject,
        mut bytes: Bytes,
    ) -> Result<Vec<ArchiveSegment>, ArchiveError> {
        let mut segments = Vec::new();
        while segments.is_empty() || !bytes.is_empty() {
            segments.push(
                ArchiveSegment::take(&mut bytes)
                    .map_err(|cause| self.decode_error(object, cause))?,
            );
        }

        let mut extents = segments[1..].iter().map(|segment| segment.header.extent);
        let join = |all: ArchiveExtent, next| {
            (object.level > 0 && all.is_continued_by(&next)).then(|| all.join(next))
        };
        match extents.try_fold(segments[0].header.extent, join) {
            Some(all) if all == object.extent => Ok(segments),
            Some(all) if object.level == 0 && all.start == object.extent.start => {
                match object.has_full_extent {
                    // The segment's header differs from the one read earlier. The original was
                    // merged into a larger object and deleted, and a delayed archiver has reused
                    // its name. Report it as missing, so that the reader lists the log again.
                    true => Err(ArchiveError::Missing(self.object_name(object))),
                    false => Ok(segments),
                }
            }
            _ => Err(self
                .decode_error(object, SegmentDecodeError::Corrupt("it does not match its name"))),
        }
    }

    pub(super) fn decode_error(
        &self,
        object: &LogObject,
        cause: SegmentDecodeError,
    ) -> ArchiveError {
        ArchiveError::from_decode_error(self.object_name(object), cause)
    }

    pub(super) fn read_segments(
        &self,
        object: &LogObject,
    ) -> Result<Vec<ArchiveSegment>, ArchiveError> {
        self.split_segments(object, self.fetch(&[*object], u64::MAX).remove(0)?)
    }

    /// Appends a segment after the one that begins at `previous`. The call is idempotent, so it can
    /// be retried after any error.
    ///
    /// # Errors
    /// When the bucket fails, or has an object of a later release at this name.
    pub fn store(
        &self,
        segment: &ArchiveSegment,
        previous: Option<ArchivePosition>,
    ) -> Result<AppendOutcome, ArchiveError> {
        let ArchiveExtent { start, mut end, .. } = segment.header.extent;
        let object = LogObject::segment(start);
        let bytes = segment.encode();
        let mut stored = AppendOutcome::Created(bytes.len() as u64);

        if !self.bucket.create(&self.object_name(&object), bytes)? {
            let bytes = self.fetch(&[object], u64::MAX).remove(0)?;
            match self.split_segments(&object, bytes.clone()).map(|mut segments| segments.remove(0))
            {
                // An earlier attempt succeeded, or another archiver stored an identical segment.
                Ok(existing) if existing == *segment => {}
                Ok(existing) => {
                    end = existing.header.extent.end;
                    stored = AppendOutcome::Existing(existing.into(), bytes.len() as u64);
                }
                Err(error @ ArchiveError::Corrupt(..)) => return Ok(AppendOutcome::Blocked(error)),
                Err(error) => return Err(error),
            }
        }

        // Merging and pruning free the names of old segments, so a delayed archiver can create one
        // in the middle of the log. Check that the segment fits between the objects around it, or
        // it would start a second branch there.
        let around = self.list(previous.unwrap_or(start))?;
        let precedes = |other: &LogObject| match other.level {
            0 => Some(other.extent.start) == previous,
            _ => other.extent.end == start,
        };
        let next = around.iter().map(|other| other.extent.start).find(|position| *position > start);
        let is_attached = (previous.is_none() || around.iter().any(precedes))
            && !around.iter().any(|other| other.covers(&object))
            && next.is_none_or(|next| next == end);
        Ok(if is_attached { stored } else { AppendOutcome::Detached })
    }

    /// Stores a backup. Returns the size of the object.
    ///
    /// # Errors
    /// When the bucket or `backup` fails.
    pub fn write_base(&self, base: &BaseBackup, backup: impl Read) -> io::Result<u64> {
        self.bucket.upload(&self.base_name(base), &mut gzipped(backup))
    }

    /// Unpacks a base backup into `out`, and verifies gzip's checksum. Calls `progress` with the
    /// number of bytes read so far.
    ///
    /// # Errors
    /// When the object is lost, or the bucket or `out` fails.
    pub fn read_base(
        &self,
        base: &BaseBackup,
        out: impl Write,
        progress: impl Fn(u64),
    ) -> Result<(), ArchiveError> {
        let name = self.base_name(base);
        let mut decoder = GzDecoder::new(out);
        let classify_error = |error: io::Error| match error.kind() {
            ErrorKind::InvalidInput | ErrorKind::UnexpectedEof | ErrorKind::WriteZero => {
                ArchiveError::Corrupt(name.clone(), error.to_string())
            }
            _ => error.into(),
        };

        for start in (0..base.bytes).step_by(CHUNK_BYTES as usize) {
            let end = base.bytes.min(start + CHUNK_BYTES);
            let chunk = self.bucket.read(&name, Some(start..end));
            let chunk =
                chunk.map_err(|error| ArchiveError::from_read_error(name.clone(), error))?;
            decoder.write_all(&chunk).map_err(classify_error)?;
            progress(end);
        }

        Ok(decoder.finish().map_err(classify_error)?.flush()?)
    }

    /// Deletes objects. The base backups go first, so that an interruption leaves no base backup
    /// without its log.
    pub(super) fn delete(&self, bases: &[BaseBackup], objects: &[LogObject]) -> io::Result<()> {
        bases.iter().try_for_each(|base| self.bucket.delete(&[self.base_name(base)]))?;
        let names = |objects: &[LogObject]| {
            Vec::from_iter(objects.iter().map(|object| self.object_name(object)))
        };
        objects.chunks(MAX_DELETES).try_for_each(|objects| self.bucket.delete(&names(objects)))
    }
}

pub(super) fn gzipped(backup: impl Read) -> impl Read {
    GzEncoder::new(BufReader::with_capacity(1 << 20, backup), Compression::fast())
}
