//! Names, lists and reads the objects of an archive, through a [`Bucket`].
//!
//! ```text
//!   mokv-archive                                                     marks the location
//!   timeline-1/base/REVISION-TIME-USERS-EPOCH-COMPACTED-UPTIME.gz    a backup as the source sent it
//!   timeline-1/base/REVISION-TIME-USERS.gz                           the same in format 1
//!   timeline-1/log/START                                             a segment
//!   timeline-1/log/END-START-HOLE-EPOCH-FROM-TO-COMPLETE-LEVEL.pack  a pack: merged segments
//! ```
//!
//! START and END are positions, written as `REVISION.IDLE`. The name of a segment omits `.0`, so it equals its name in format 1.
//!
//! A pack's name has all fields of its [`Extent`], so a listing alone shows what can be restored. The name begins with END, so the pack sorts after the objects that it replaces. If a merge deletes one of those during a listing, the listing therefore still finds the pack.

use std::cmp::Reverse;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzEncoder;
use flate2::write::GzDecoder;
use thiserror::Error;

use super::segment::{DecodeError, Extent, MAX_NUMBER, Position, Segment, VERSION};

/// The name of the object that marks a location as an archive.
pub const MARKER: &str = "mokv-archive";
const MARKER_TEXT: &str = "mokv archive, format ";

/// The number of bytes of a base backup that are read at once.
const PIECE_BYTES: u64 = 8 << 20;
/// The maximum number of objects in one delete request.
const MAX_DELETES: usize = 64;

/// The storage of an archive: a directory or a cloud bucket. An object appears whole or not at all, and is durable once it appears.
///
/// Only a missing object gives [`ErrorKind::NotFound`]; a missing bucket does not.
pub trait Bucket: Send + Sync {
    /// Returns the wall clock, in milliseconds since 1970. Sends no request.
    fn now_ms(&self) -> u64;

    /// Returns the names of the top-level folders.
    fn folders(&self) -> io::Result<Vec<String>>;

    /// Calls `each` with the name and size of every object in `folder` whose name sorts after `after`, in any order.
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

/// Returns the format that the [`MARKER`] object states, 0 if it states none, or `None` if the object does not exist.
///
/// # Errors
/// When the bucket fails, or the format is that of a later release.
pub fn marked_format(bucket: &dyn Bucket) -> Result<Option<u32>, Error> {
    let text = match bucket.read(MARKER, None) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => String::from_utf8_lossy_owned(read?.into()),
    };
    match text.trim().strip_prefix(MARKER_TEXT).and_then(|it| it.parse().ok()).unwrap_or(0) {
        format @ ..=VERSION => Ok(Some(format)),
        format => Err(Error::Newer("the archive".to_owned(), DecodeError::Newer(format))),
    }
}

/// The reason why an object cannot be used.
#[derive(Clone, Debug, Error)]
pub enum Error {
    /// The bucket or a local file failed.
    #[error(transparent)]
    Io(Arc<io::Error>),
    /// The object does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// The named object is corrupt, for the given reason.
    #[error("{0} is damaged: {1}")]
    Damaged(String, String),
    /// A later release wrote the object.
    #[error("{0} cannot be read: {1}")]
    Newer(String, DecodeError),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Io(error.into())
    }
}

impl Error {
    /// Returns true if the object is missing or corrupt, so that a retry is useless.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Damaged(..))
    }

    pub(super) fn is_full(&self) -> bool {
        let kinds = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded];
        matches!(self, Error::Io(error) if kinds.contains(&error.kind()))
    }

    pub(super) fn of_decoding(name: String, cause: DecodeError) -> Error {
        match cause {
            DecodeError::Damaged(why) => Error::Damaged(name, why.to_owned()),
            DecodeError::Newer(_) => Error::Newer(name, cause),
        }
    }

    fn of_read(name: String, error: io::Error) -> Error {
        if error.kind() == ErrorKind::NotFound { Error::Missing(name) } else { error.into() }
    }
}

/// A full backup in an archive, as the name of its object describes it. Base backups sort in the order of the history: by epoch, and then by revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Base {
    /// The epoch of the log segments that continue this backup.
    pub era: u64,
    /// The revision inside the backup.
    pub revision: u64,
    /// The reading of the uptime clock when the backup was stored, or 0 in format 1.
    pub steady_ms: u64,
    /// The oldest revision that can be read from the backup. It equals `revision` in format 1.
    pub compacted: u64,
    /// The time at which the source began to send the backup, in milliseconds since 1970.
    pub time_ms: u64,
    /// A number that changes with the users, roles and quotas, or 0 if the source reports none.
    pub users: u64,
    /// The size of the object.
    pub bytes: u64,
}

impl Base {
    /// Returns the reading of the uptime clock. Format 1 has none, so its wall-clock time is used instead.
    pub(super) fn stamp_ms(&self) -> u64 {
        if self.steady_ms == 0 { self.time_ms } else { self.steady_ms }
    }
}

/// An object of the log: a single segment, or a pack of merged segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Link {
    /// The part of the log in this object. A segment's name gives only its start, so `end` equals `start` until the header is read.
    pub(super) extent: Extent,
    /// True if the whole extent was read from a segment's header or a pack's name.
    pub(super) is_known: bool,
    /// 0 for a segment, 1 for a pack of segments, 2 for a pack of those.
    pub(super) level: u8,
    pub(super) bytes: u64,
}

impl Link {
    pub(super) fn segment(start: Position) -> Link {
        Link { extent: Extent { start, end: start, ..Extent::default() }, ..Link::default() }
    }

    fn name(&self) -> String {
        let Link {
            extent: Extent { start, end, since, era, from_ms, to_ms, current_ms },
            level,
            ..
        } = *self;
        let show = |Position { revision, idle }| format!("{revision:016}.{idle:010}");
        match (level, start.idle) {
            (0, 0) => format!("{:016}", start.revision),
            (0, _) => show(start),
            _ => {
                let end = show(end);
                let start = show(start);
                format!("{end}-{start}-{since}-{era}-{from_ms}-{to_ms}-{current_ms}-{level}.pack")
            }
        }
    }

    fn parse(name: &str, bytes: u64) -> Option<Link> {
        let [a, b, c, d, since, era, from_ms, to_ms, current_ms, level] = numbers(name);
        let [end, start] = [(a, b), (c, d)].map(|(revision, idle)| Position { revision, idle });
        let extent = Extent { start, end, since, era, from_ms, to_ms, current_ms };
        let link = match level.try_into().ok()? {
            0 => Link { bytes, ..Link::segment(end) },
            level => extent.is_valid().then_some(Link { extent, is_known: true, level, bytes })?,
        };
        (link.name() == name).then_some(link)
    }

    /// Returns true if this is a pack that contains all of `other`.
    pub(super) fn covers(&self, other: &Link) -> bool {
        let Extent { start, end, .. } = self.extent;
        let other = other.extent;
        self.level > 0 && (start..end).contains(&other.start) && other.end <= end
    }
}

/// Returns the numbers in a name, and 0 for each that is absent or invalid.
fn numbers<const N: usize>(name: &str) -> [u64; N] {
    let mut parts = name.split(['-', '.']).map(|it| it.parse().ok().filter(|it| *it <= MAX_NUMBER));
    [(); N].map(|()| parts.next().flatten().unwrap_or(0))
}

/// Returns the position of the segment that must never be deleted: the newest one whose name an archiver of format 1 can parse.
///
/// Such an old archiver stops when it finds a segment of format 2. If it found no segment, it would start a new log and prune the archive.
pub(super) fn fence(listing: &[Link]) -> Option<Position> {
    listing.iter().rfind(|it| it.level == 0 && it.extent.start.idle == 0).map(|it| it.extent.start)
}

/// The result of an attempt to extend the log.
#[derive(Debug)]
pub enum Stored {
    /// The object was created, with this size.
    Created(u64),
    /// Another archiver has already stored this segment, of this size, at the same position.
    Existing(Box<Segment>, u64),
    /// The position is not the end of the log: it was already merged or pruned, or the preceding segment is lost.
    Detached,
    /// A corrupt object already has the segment's name.
    Blocked(Error),
}

/// A handle for the objects of one timeline, which is the history of one cluster.
#[derive(Clone)]
pub struct Timeline {
    pub(super) bucket: Arc<dyn Bucket>,
    /// The number of the timeline, starting at 1.
    pub number: u32,
}

impl Timeline {
    /// Returns a timeline, which need not exist.
    #[must_use]
    pub fn new(bucket: &Arc<dyn Bucket>, number: u32) -> Timeline {
        Timeline { bucket: Arc::clone(bucket), number }
    }

    /// Returns all timelines, the oldest first.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn all(bucket: &Arc<dyn Bucket>) -> io::Result<Vec<Timeline>> {
        let parse = |name: &String| {
            let number: u32 = name.strip_prefix("timeline-")?.parse().ok()?;
            (*name == format!("timeline-{number}") && number < u32::MAX).then_some(number)
        };
        let mut numbers: Vec<_> = bucket.folders()?.iter().filter_map(parse).collect();
        numbers.sort_unstable();
        Ok(numbers.into_iter().map(|number| Timeline::new(bucket, number)).collect())
    }

    /// Returns the object name of a base backup.
    #[must_use]
    pub fn base_name(&self, base: &Base) -> String {
        let Base { revision, time_ms, users, era, compacted, steady_ms, .. } = base;
        let front = format!("timeline-{}/base/{revision:016}-{time_ms}-{users}", self.number);
        match steady_ms {
            0 => format!("{front}.gz"),
            _ => format!("{front}-{era}-{compacted}-{steady_ms}.gz"),
        }
    }

    pub(super) fn name(&self, link: &Link) -> String {
        format!("timeline-{}/log/{}", self.number, link.name())
    }

    /// Returns the error that reports the segment starting at `revision` as missing.
    pub(super) fn missing(&self, revision: u64) -> Error {
        Error::Missing(self.name(&Link::segment(Position { revision, idle: 0 })))
    }

    /// Lists the base backups, oldest first.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn bases(&self) -> io::Result<Vec<Base>> {
        let folder = format!("timeline-{}/base", self.number);
        let mut bases = Vec::new();
        self.bucket.list(&folder, "", &mut |name, bytes| {
            let [revision, time_ms, users, era, compacted, steady_ms] = numbers(name);
            let compacted = if steady_ms == 0 { revision } else { compacted };
            let base = Base { era, revision, steady_ms, compacted, time_ms, users, bytes };

            // Ignore objects whose name is not exactly that of a base backup.
            if self.base_name(&base) == format!("{folder}/{name}") {
                bases.push(base);
            }
        })?;
        bases.sort_unstable();
        Ok(bases)
    }

    /// Lists at least the segments that begin at `from` or later, and the packs that end there or later.
    /// The result is sorted by start, and a pack comes before the objects that it contains.
    pub(super) fn list(&self, from: Position) -> io::Result<Vec<Link>> {
        let after = match (from.revision, from.idle) {
            (0, _) => String::new(),
            (revision, 0) => format!("{:016}z", revision - 1),
            (revision, idle) => Link::segment(Position { revision, idle: idle - 1 }).name(),
        };

        let folder = format!("timeline-{}/log", self.number);
        let mut links = Vec::new();
        self.bucket
            .list(&folder, &after, &mut |name, bytes| links.extend(Link::parse(name, bytes)))?;

        links.sort_unstable_by_key(|it| {
            (it.extent.start, Reverse((it.extent.end, it.level)), it.extent)
        });
        Ok(links)
    }

    /// Reads up to `max_bytes` of each object.
    pub(super) fn fetch(&self, links: &[Link], max_bytes: u64) -> Vec<Result<Bytes, Error>> {
        let want = |it: &Link| (self.name(it), (it.bytes > max_bytes).then_some(0..max_bytes));
        let wanted = Vec::from_iter(links.iter().map(want));
        let read = self.bucket.read_each(&wanted).into_iter().zip(wanted);
        read.map(|(bytes, (name, _))| bytes.map_err(|error| Error::of_read(name, error))).collect()
    }

    /// Splits the bytes of an object into its segments, of which there is at least one. Verifies their headers, and that they match the object's name.
    pub(super) fn split(&self, link: &Link, mut bytes: Bytes) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        while segments.is_empty() || !bytes.is_empty() {
            segments.push(Segment::take(&mut bytes).map_err(|it| self.damaged(link, it))?);
        }

        let mut extents = segments[1..].iter().map(|it| it.head.extent);
        let join =
            |all: Extent, next| (link.level > 0 && all.leads_to(&next)).then(|| all.join(next));
        match extents.try_fold(segments[0].head.extent, join) {
            Some(all) if all == link.extent => Ok(segments),
            Some(all) if link.level == 0 && all.start == link.extent.start => match link.is_known {
                // The header differs from the one read earlier: the segment was merged, and a delayed archiver has reused its name.
                true => Err(Error::Missing(self.name(link))),
                false => Ok(segments),
            },
            _ => Err(self.damaged(link, DecodeError::Damaged("it does not match its name"))),
        }
    }

    pub(super) fn damaged(&self, link: &Link, cause: DecodeError) -> Error {
        Error::of_decoding(self.name(link), cause)
    }

    pub(super) fn segments(&self, link: &Link) -> Result<Vec<Segment>, Error> {
        self.split(link, self.fetch(&[*link], u64::MAX).remove(0)?)
    }

    /// Appends a segment after the one that begins at `previous`. The call is idempotent, so it can be retried after any error.
    ///
    /// # Errors
    /// When the bucket fails, or has an object of a later release at this name.
    pub fn store(&self, segment: &Segment, previous: Option<Position>) -> Result<Stored, Error> {
        let Extent { start, mut end, .. } = segment.head.extent;
        let link = Link::segment(start);
        let bytes = segment.encode();
        let mut stored = Stored::Created(bytes.len() as u64);

        if !self.bucket.create(&self.name(&link), bytes)? {
            let bytes = self.fetch(&[link], u64::MAX).remove(0)?;
            match self.split(&link, bytes.clone()).map(|mut it| it.remove(0)) {
                // An earlier attempt succeeded, or another archiver stored an identical segment.
                Ok(existing) if existing == *segment => {}
                Ok(existing) => {
                    end = existing.head.extent.end;
                    stored = Stored::Existing(existing.into(), bytes.len() as u64);
                }
                Err(error @ Error::Damaged(..)) => return Ok(Stored::Blocked(error)),
                Err(error) => return Err(error),
            }
        }

        // Merging and pruning free the names of old segments, so a delayed archiver can create one in the middle of the log. Check that the segment fits between the objects around it, or it would start a second branch there.
        let around = self.list(previous.unwrap_or(start))?;
        let precedes = |it: &Link| match it.level {
            0 => Some(it.extent.start) == previous,
            _ => it.extent.end == start,
        };
        let next = around.iter().map(|it| it.extent.start).find(|it| *it > start);
        let is_attached = (previous.is_none() || around.iter().any(precedes))
            && !around.iter().any(|it| it.covers(&link))
            && next.is_none_or(|next| next == end);
        Ok(if is_attached { stored } else { Stored::Detached })
    }

    /// Stores a backup. Returns the size of the object.
    ///
    /// # Errors
    /// When the bucket or `backup` fails.
    pub fn write_base(&self, base: &Base, backup: impl Read) -> io::Result<u64> {
        self.bucket.upload(&self.base_name(base), &mut gzipped(backup))
    }

    /// Unpacks a base backup into `out`, and verifies gzip's checksum. Calls `progress` with the number of bytes read so far.
    ///
    /// # Errors
    /// When the object is lost, or the bucket or `out` fails.
    pub fn read_base(
        &self,
        base: &Base,
        out: impl Write,
        progress: impl Fn(u64),
    ) -> Result<(), Error> {
        let name = self.base_name(base);
        let mut decoder = GzDecoder::new(out);
        let judge = |error: io::Error| match error.kind() {
            ErrorKind::InvalidInput | ErrorKind::UnexpectedEof | ErrorKind::WriteZero => {
                Error::Damaged(name.clone(), error.to_string())
            }
            _ => error.into(),
        };

        for start in (0..base.bytes).step_by(PIECE_BYTES as usize) {
            let end = base.bytes.min(start + PIECE_BYTES);
            let piece = self.bucket.read(&name, Some(start..end));
            let piece = piece.map_err(|error| Error::of_read(name.clone(), error))?;
            decoder.write_all(&piece).map_err(judge)?;
            progress(end);
        }

        Ok(decoder.finish().map_err(judge)?.flush()?)
    }

    /// Deletes objects. The base backups go first, so that an interruption leaves no base backup without its log.
    pub(super) fn delete(&self, bases: &[Base], links: &[Link]) -> io::Result<()> {
        bases.iter().try_for_each(|base| self.bucket.delete(&[self.base_name(base)]))?;
        let names = |links: &[Link]| Vec::from_iter(links.iter().map(|it| self.name(it)));
        links.chunks(MAX_DELETES).try_for_each(|links| self.bucket.delete(&names(links)))
    }
}

pub(super) fn gzipped(backup: impl Read) -> impl Read {
    GzEncoder::new(BufReader::with_capacity(1 << 20, backup), Compression::fast())
}
