//! Reads the revisions of a timeline's log in order. Archivers may merge the log's objects meanwhile, so the reader lists the log again when an object has disappeared.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::catalog::{Catalog, MAX_LISTINGS};
use super::layout::{Error, Link, Timeline};
use super::moment::Moment;
use super::segment::{Change, Content, Segment};

/// The limits of one read-ahead batch: the number of objects, and the total size at which no more are added.
const READ_AHEAD: (usize, u64) = (32, 16 << 20);

/// The revisions of one segment that lie within the requested range.
pub struct Part {
    /// The whole segment. If it records a hole, it has no changes.
    pub segment: Segment,
    /// The revision of the first change.
    pub first: u64,
    /// One change for each revision from `first` on.
    pub changes: Vec<Change>,
    pub(super) leases: BTreeMap<i64, u64>,
}

/// An iterator that returns each revision of a range once, segment by segment.
///
/// An error carries the first revision that cannot be read. The iteration then continues with the next readable revision.
pub struct Log {
    timeline: Timeline,
    /// The missing or corrupt parts of the log that the listing found, keyed by their first revision.
    losses: BTreeMap<u64, Error>,
    /// The objects that were not requested yet.
    links: VecDeque<Link>,
    /// The size of the objects that were not decoded yet.
    pub(super) left_bytes: u64,
    /// True if the segments that an idle source leaves, with probes but no revision, are returned too.
    has_probes: bool,
    /// The objects that were fetched, but not split into segments yet.
    objects: VecDeque<(Link, Result<Bytes, Error>)>,
    /// The segments of the current object that were not returned yet.
    segments: VecDeque<(Link, Segment)>,
    /// The number of times that the log was listed again since the last segment was returned.
    listings: usize,
    next: u64,
    last: u64,
}

impl Catalog {
    /// Returns the revisions from `first` to `last`, holes included.
    #[must_use]
    pub fn log(&self, first: u64, last: u64) -> Log {
        self.read_log(first, last, false)
    }

    /// Returns a reader for all segments, including those that have only probes and no revision.
    pub(super) fn whole_log(&self) -> Log {
        let (first, last) = self.revisions();
        self.read_log(first, last, true)
    }

    fn read_log(&self, first: u64, last: u64, has_probes: bool) -> Log {
        // An object is wanted if it has a revision of the range. One with only probes has `start == end`.
        let is_wanted = |Link { extent, .. }: &&Link| {
            let start = extent.start.revision.max(first);
            let end = extent.end.revision.min(last + 1);
            start < end || start == end && has_probes
        };

        let links = VecDeque::from_iter(self.links.iter().filter(is_wanted).copied());
        Log {
            timeline: self.timeline.clone(),
            losses: self.losses.clone(),
            left_bytes: links.iter().map(|it| it.bytes).sum(),
            links,
            has_probes,
            objects: VecDeque::new(),
            segments: VecDeque::new(),
            listings: 0,
            next: first,
            last,
        }
    }
}

/// An object that cannot be read, and the cause.
type Unreadable = (Box<Link>, Error);

impl Log {
    /// Fetches the next batch of objects, within the limits of [`READ_AHEAD`].
    fn fetch_batch(&mut self) {
        let (max_objects, max_bytes) = READ_AHEAD;
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch.len() < max_objects && batch_bytes < max_bytes && let Some(object) = self.links.pop_front() {
            batch_bytes += object.bytes;
            batch.push(object);
        }

        let contents = self.timeline.fetch(&batch, u64::MAX);
        self.objects = batch.into_iter().zip(contents).collect();
    }

    /// Returns the next segment and the object that contains it. Lists the log again if an object has disappeared.
    fn next_segment(&mut self) -> Result<Option<(Link, Segment)>, Unreadable> {
        while self.segments.is_empty() {
            if self.objects.is_empty() {
                self.fetch_batch();
            }

            let Some((link, bytes)) = self.objects.pop_front() else { break };
            self.left_bytes -= link.bytes;

            match bytes.and_then(|bytes| self.timeline.split(&link, bytes)) {
                Ok(segments) => self.segments = segments.into_iter().map(|it| (link, it)).collect(),
                Err(Error::Missing(_)) if self.listings < MAX_LISTINGS => {
                    // The object was probably merged into a pack since the listing.
                    let read = |since| {
                        Catalog::read(&self.timeline, since).map_err(|it| (Box::new(link), it))
                    };

                    // The short listing begins at the newest base backup. List everything if the reader still needs earlier segments.
                    let mut catalog = read(Some(Moment::END))?;
                    if self.has_probes || catalog.bases.iter().any(|it| it.revision >= self.next) {
                        catalog = read(None)?;
                    }

                    let log = catalog.read_log(self.next, self.last, self.has_probes);
                    *self = Log { listings: self.listings + 1, ..log };
                }
                Err(error) => return Err((Box::new(link), error)),
            }
        }

        Ok(self.segments.pop_front())
    }

    /// Skips the unreadable revisions before `next`. Returns the first of them, and the cause.
    fn skip_to(&mut self, next: u64) -> (u64, Error) {
        let first = std::mem::replace(&mut self.next, next);
        (first, self.losses.remove(&first).unwrap_or_else(|| self.timeline.missing(first)))
    }
}

impl Iterator for Log {
    type Item = Result<Part, (u64, Error)>;

    fn next(&mut self) -> Option<Self::Item> {
        // Segments with only probes can follow the last revision. They start at `last + 1`.
        let last_start = if self.has_probes { self.last + 1 } else { self.last };

        while self.next <= last_start {
            let first = self.next;
            let (link, segment) = match self.next_segment() {
                Ok(Some(next)) => next,
                // The log ends before the requested range does.
                Ok(None) if first <= self.last => return Some(Err(self.skip_to(self.last + 1))),
                Ok(None) => return None,
                Err((link, error)) => {
                    self.next = first.max(link.extent.end.revision);
                    return Some(Err((first.min(link.extent.start.revision), error)));
                }
            };

            let start = segment.head.extent.start.revision;
            let end = segment.head.extent.end.revision;

            // Revisions are missing before this segment. Report them, and keep the segment for the next call.
            if start > first {
                self.segments.push_front((link, segment));
                return Some(Err(self.skip_to(start)));
            }

            // Skip a segment whose revisions were all returned already, or precede the range.
            let is_wanted = end > first || (start == first && self.has_probes);
            if !is_wanted {
                continue;
            }

            self.next = end;
            self.listings = 0;
            let Content { mut changes, leases, .. } = match segment.content() {
                Ok(content) => content,
                Err(cause) => return Some(Err((start, self.timeline.damaged(&link, cause)))),
            };

            // Keep only the revisions from `first` to the end of the range.
            changes.truncate((self.last + 1 - start) as usize);
            changes.drain(..changes.len().min((first - start) as usize));
            return Some(Ok(Part { segment, first, changes, leases }));
        }

        None
    }
}
