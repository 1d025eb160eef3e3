//! Reads the revisions of a timeline in order, while archivers merge its objects.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::catalog::{Catalog, MAX_LISTINGS};
use super::layout::{Error, Link, Timeline};
use super::moment::Moment;
use super::segment::{Change, Content, Segment};

/// The most objects that are read ahead, and the size after which no further one is.
const READ_AHEAD: (usize, u64) = (32, 16 << 20);

/// The wanted revisions of one segment.
pub struct Part {
    /// The whole segment, which may be a hole.
    pub segment: Segment,
    /// The revision of the first change.
    pub first: u64,
    /// The changes.
    pub changes: Vec<Change>,
    pub(super) leases: BTreeMap<i64, u64>,
}

/// Returns each revision once. An error has the first revision that cannot be read, and the next one that
/// can follows it.
pub struct Log {
    timeline: Timeline,
    losses: BTreeMap<u64, Error>,
    /// The objects that were not requested yet.
    links: VecDeque<Link>,
    /// The size of the objects that were not decoded yet.
    pub(super) left_bytes: u64,
    has_probes: bool,
    objects: VecDeque<(Link, Result<Bytes, Error>)>,
    segments: VecDeque<(Link, Segment)>,
    /// The number of listings since the last revision.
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

    /// Returns all segments, also those that only have probes.
    pub(super) fn whole_log(&self) -> Log {
        let (first, last) = self.revisions();
        self.read_log(first, last, true)
    }

    fn read_log(&self, first: u64, last: u64, has_probes: bool) -> Log {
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
    /// Returns the next segment and its object. Lists the log again if an object is gone.
    fn next_segment(&mut self) -> Result<Option<(Link, Segment)>, Unreadable> {
        while self.segments.is_empty() {
            if self.objects.is_empty() {
                let mut bytes = 0;
                let count = self.links.iter().take(READ_AHEAD.0).take_while(|it| {
                    bytes += it.bytes;
                    bytes - it.bytes < READ_AHEAD.1
                });
                let batch = Vec::from_iter(self.links.drain(..count.count()));
                let read = self.timeline.fetch(&batch, u64::MAX);
                self.objects = batch.into_iter().zip(read).collect();
            }
            let Some((link, bytes)) = self.objects.pop_front() else { break };
            self.left_bytes -= link.bytes;
            match bytes.and_then(|bytes| self.timeline.split(&link, bytes)) {
                Ok(segments) => self.segments = segments.into_iter().map(|it| (link, it)).collect(),
                Err(Error::Missing(_)) if self.listings < MAX_LISTINGS => {
                    let read = |since| {
                        Catalog::read(&self.timeline, since).map_err(|it| (Box::new(link), it))
                    };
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

    /// Returns the loss of the revisions before `next`, and continues there.
    fn skip_to(&mut self, next: u64) -> (u64, Error) {
        let first = std::mem::replace(&mut self.next, next);
        (first, self.losses.remove(&first).unwrap_or_else(|| self.timeline.missing(first)))
    }
}

impl Iterator for Log {
    type Item = Result<Part, (u64, Error)>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.next <= self.last + u64::from(self.has_probes) {
            let first = self.next;
            let (link, segment) = match self.next_segment() {
                Ok(Some(next)) => next,
                Ok(None) => return (first <= self.last).then(|| Err(self.skip_to(self.last + 1))),
                Err((link, error)) => {
                    self.next = first.max(link.extent.end.revision);
                    return Some(Err((first.min(link.extent.start.revision), error)));
                }
            };
            let start = segment.head.extent.start.revision;
            let end = segment.head.extent.end.revision;
            if start > first {
                self.segments.push_front((link, segment));
                return Some(Err(self.skip_to(start)));
            } else if end > first || start == first && self.has_probes {
                self.next = end;
                self.listings = 0;
                let content =
                    segment.content().map_err(|it| (start, self.timeline.damaged(&link, it)));
                return Some(content.map(|Content { mut changes, leases, .. }| {
                    changes.truncate((self.last + 1 - start) as usize);
                    changes.drain(..changes.len().min((first - start) as usize));
                    Part { segment, first, changes, leases }
                }));
            }
        }
        None
    }
}
