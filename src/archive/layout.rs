//! Names, lists and reads the objects of an archive, through a [`Bucket`].

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzEncoder;
use flate2::write::GzDecoder;
use thiserror::Error;

use super::segment::{DecodeError, Segment};

/// The name of the object that marks a location as an archive.
pub const MARKER: &str = "mokv-archive";

/// The number of bytes of a base that are read at once.
const PIECE_BYTES: u64 = 8 << 20;

/// A directory or a bucket. An object appears whole or not at all, and is durable once it appears.
///
/// Only a missing object gives [`ErrorKind::NotFound`]; a missing bucket does not.
pub trait Bucket: Send + Sync {
    /// Returns the names of the folders at the top.
    fn folders(&self) -> io::Result<Vec<String>>;

    /// Passes the name and size of each object in `folder` whose name sorts after `after`, in any order.
    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()>;

    /// Returns an object, or a part of it.
    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes>;

    /// Reads several objects, possibly at the same time.
    fn read_each(&self, names: &[String]) -> Vec<io::Result<Bytes>> {
        names.iter().map(|name| self.read(name, None)).collect()
    }

    /// Creates an object unless it exists. Returns false if it does.
    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool>;

    /// Creates or replaces an object of any size. Returns the size.
    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64>;

    /// Deletes an object, if it exists.
    fn delete(&self, name: &str) -> io::Result<()>;
}

/// The reason why an object cannot be used.
#[derive(Debug, Error)]
pub enum Error {
    /// The bucket or a local file failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The object does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// The object has the wrong bytes.
    #[error("{0} is damaged: {1}")]
    Damaged(String, String),
    /// A later release wrote the object.
    #[error("{0} cannot be read: {1}")]
    Newer(String, DecodeError),
}

impl Error {
    /// Returns true if the object is lost, so that a retry is useless.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        matches!(self, Error::Missing(_) | Error::Damaged(..))
    }

    fn of_read(name: String, error: io::Error) -> Error {
        if error.kind() == ErrorKind::NotFound { Error::Missing(name) } else { Error::Io(error) }
    }
}

/// A backup in an archive. The order is that of the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Base {
    /// The revision inside the backup.
    pub revision: u64,
    /// The time at which the source began to send it, in milliseconds since 1970.
    pub time_ms: u64,
    /// A number that changes with the users and roles, or 0 if the source reports none.
    pub users: u64,
    /// The size of the object.
    pub bytes: u64,
}

/// The first revision of a segment, and the size of its object.
pub(super) type Listed = (u64, u64);

/// The result of an attempt to extend the log.
#[derive(Debug)]
pub enum Stored {
    /// The object was created, with this size.
    Created(u64),
    /// The name was taken by this segment, of this size.
    Existing(Segment, u64),
    /// The preceding object is gone: it was pruned long ago, or the archive was emptied.
    Detached,
    /// The name is taken by a damaged object.
    Blocked(Error),
}

/// The objects of one history.
#[derive(Clone)]
pub struct Timeline {
    bucket: Arc<dyn Bucket>,
    /// Counts from 1.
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

    /// Returns the name of a base's object.
    #[must_use]
    pub fn base_name(&self, Base { revision, time_ms, users, .. }: &Base) -> String {
        format!("timeline-{}/base/{revision:016}-{time_ms}-{users}.gz", self.number)
    }

    pub(super) fn log_name(&self, first: u64) -> String {
        format!("timeline-{}/log/{first:016}", self.number)
    }

    /// Returns the bases, the oldest first.
    ///
    /// # Errors
    /// When the bucket fails.
    pub fn bases(&self) -> io::Result<Vec<Base>> {
        let (folder, mut bases) = (format!("timeline-{}/base", self.number), Vec::new());
        self.bucket.list(&folder, "", &mut |name, bytes| {
            let mut numbers = name.split(['-', '.']).map(|it| it.parse().unwrap_or(0));
            let [revision, time_ms, users] = [(); 3].map(|()| numbers.next().unwrap_or(0));
            let base = Base { revision, time_ms, users, bytes };
            bases.extend((self.base_name(&base) == format!("{folder}/{name}")).then_some(base));
        })?;
        bases.sort_unstable();
        Ok(bases)
    }

    /// Lists the log in order, at least from the segment with `revision` on. A log can have a million
    /// objects, so the listing begins at the latest of `bases` that is early enough.
    pub(super) fn logs_from(&self, revision: u64, bases: &[Base]) -> io::Result<Vec<Listed>> {
        let (folder, mut logs) = (format!("timeline-{}/log", self.number), Vec::new());
        let earlier = bases.iter().rev().find(|base| base.revision < revision);
        for after in earlier.map(|it| format!("{:016}", it.revision)).iter().chain([&String::new()])
        {
            logs.clear();
            self.bucket.list(&folder, after, &mut |name, bytes| {
                let first = name.parse().ok().filter(|first: &u64| name == format!("{first:016}"));
                logs.extend(first.map(|first| (first, bytes)));
            })?;
            logs.sort_unstable();
            if logs.first().is_some_and(|(first, _)| *first <= revision) {
                break;
            }
        }
        Ok(logs)
    }

    /// Reads the objects of the segments with these first revisions.
    pub(super) fn segments(&self, firsts: &[u64]) -> Vec<Result<Bytes, Error>> {
        let names: Vec<_> = firsts.iter().map(|first| self.log_name(*first)).collect();
        let read = self.bucket.read_each(&names).into_iter().zip(names);
        read.map(|(bytes, name)| bytes.map_err(|error| Error::of_read(name, error))).collect()
    }

    pub(super) fn decode(&self, first: u64, bytes: &[u8]) -> Result<Segment, Error> {
        let name = self.log_name(first);
        match Segment::decode(bytes) {
            Ok(segment) if segment.first == first => Ok(segment),
            Ok(other) => {
                Err(Error::Damaged(name, format!("it begins at revision {}", other.first)))
            }
            Err(cause @ DecodeError::Damaged(_)) => Err(Error::Damaged(name, cause.to_string())),
            Err(cause @ DecodeError::Newer(_)) => Err(Error::Newer(name, cause)),
        }
    }

    /// Returns a segment, and the size of its object.
    pub(super) fn segment(&self, first: u64) -> Result<(Segment, u64), Error> {
        let bytes = self.segments(&[first]).remove(0)?;
        Ok((self.decode(first, &bytes)?, bytes.len() as u64))
    }

    /// Adds a segment after the one that begins at `previous`. It can be repeated after any error.
    ///
    /// # Errors
    /// When the bucket fails, or has an object of a later release at this name.
    pub fn store(&self, segment: &Segment, previous: Option<u64>) -> Result<Stored, Error> {
        let bytes = segment.encode();
        let len_bytes = bytes.len() as u64;
        let stored = match self.bucket.create(&self.log_name(segment.first), bytes)? {
            true => Stored::Created(len_bytes),
            false => match self.segment(segment.first) {
                Ok((existing, len_bytes)) => Stored::Existing(existing, len_bytes),
                Err(error @ Error::Damaged(..)) => Stored::Blocked(error),
                Err(error) => return Err(error),
            },
        };
        // Pruning frees names, oldest first. An archiver that was away must not begin a second chain there.
        match previous.map(|first| self.bucket.read(&self.log_name(first), Some(0..1))) {
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(Stored::Detached),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(_)) | None => Ok(stored),
        }
    }

    /// Stores a backup. Returns the size of the object.
    ///
    /// # Errors
    /// When the bucket or `backup` fails.
    pub fn write_base(&self, base: &Base, backup: impl Read) -> io::Result<u64> {
        let backup = BufReader::with_capacity(1 << 20, backup);
        self.bucket.upload(&self.base_name(base), &mut GzEncoder::new(backup, Compression::fast()))
    }

    /// Writes a backup to `out`, and verifies gzip's checksum. `progress` gets the bytes that were read.
    ///
    /// # Errors
    /// When the object is lost, or the bucket or `out` fails.
    pub fn read_base(
        &self,
        base: &Base,
        out: impl Write,
        progress: impl Fn(u64),
    ) -> Result<(), Error> {
        let (name, mut decoder) = (self.base_name(base), GzDecoder::new(out));
        let judge = |error: io::Error| match error.kind() {
            ErrorKind::InvalidInput | ErrorKind::UnexpectedEof | ErrorKind::WriteZero => {
                Error::Damaged(name.clone(), error.to_string())
            }
            _ => Error::Io(error),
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

    pub(super) fn delete(&self, name: &str) -> io::Result<()> {
        self.bucket.delete(name)
    }
}
