//! Reads the revisions of an archive's log in order. Archivers may merge the log's objects
//! meanwhile, so the reader lists the log again when an object has disappeared.
//!
//! Each *timeline* (the archived history of one cluster) has its own log. An object of the log is a
//! *segment* with consecutive revisions, or a *pack* of merged segments. Two kinds of segment have
//! no changes: one that records a *hole* (revisions that were compacted before they were archived),
//! and one that has only *probes* (timed reads of an idle cluster's revision).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::catalog::{MAX_LISTINGS, TimelineCatalog};
use super::layout::{ArchiveError, ArchiveTimeline, LogObject};
use super::restore_point::RestorePoint;
use super::segment::{ArchiveSegment, ArchivedRevision, SegmentContent};

/// The maximum number of objects in one read-ahead batch.
const READ_AHEAD_OBJECTS: usize = 32;
/// The total size at which no more objects are added to a read-ahead batch.
const READ_AHEAD_BYTES: u64 = 16 << 20;

/// The revisions of one segment that lie within the requested range.
pub struct SegmentSlice {
    /// The whole segment. If it records a hole (a range of missed revisions), it has no changes.
    pub segment: ArchiveSegment,
    /// The revision of the first change.
    pub first_revision: u64,
    /// One change for each revision from `first_revision` on.
    pub changes: Vec<ArchivedRevision>,
    /// The TTL in seconds of each lease that the segment's events refer to.
    pub(super) leases: BTreeMap<i64, u64>,
    /// The earliest end of each key lease, as in [`SegmentContent::key_lease_ends_ms`].
    pub(super) key_lease_ends_ms: BTreeMap<i64, u64>,
}

/// Selects whether a reader returns the segments that an idle cluster leaves. They have no
/// revision, only probes (timed reads of the cluster's revision).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdleSegments {
    Skip,
    Include,
}

/// An iterator that returns each revision of a range once, segment by segment.
///
/// An error carries the first revision that cannot be read. The iteration then continues with the
/// next readable revision.
pub struct ArchiveLogReader {
    timeline: ArchiveTimeline,
    /// The missing or corrupt parts of the log that the listing found, keyed by their first
    /// revision.
    losses: BTreeMap<u64, ArchiveError>,
    /// The objects that were not requested yet.
    unfetched: VecDeque<LogObject>,
    /// The size of the objects that were not decoded yet.
    pub(super) remaining_bytes: u64,
    idle_segments: IdleSegments,
    /// The objects that were fetched, but not split into segments yet.
    fetched: VecDeque<(LogObject, Result<Bytes, ArchiveError>)>,
    /// The segments of the current object that were not returned yet.
    segments: VecDeque<(LogObject, ArchiveSegment)>,
    /// The number of times that the log was listed again since the last segment was returned.
    relist_count: usize,
    next_revision: u64,
    last_revision: u64,
}

impl TimelineCatalog {
    /// Returns a reader for the revisions from `first` to `last`. Revisions that the archiver
    /// missed appear as a segment without changes, not as an error.
    #[must_use]
    pub fn log(&self, first: u64, last: u64) -> ArchiveLogReader {
        self.read_log(first, last, IdleSegments::Skip)
    }

    /// Returns a reader for every segment of the log, so that all of them can be verified. That
    /// includes the segments without changes that an archiver stores while the cluster is idle.
    pub(super) fn whole_log(&self) -> ArchiveLogReader {
        let (first, last) = self.revisions();
        self.read_log(first, last, IdleSegments::Include)
    }

    fn read_log(&self, first: u64, last: u64, idle_segments: IdleSegments) -> ArchiveLogReader {
        // Select the objects that have a revision in the requested range. An object that was stored
        // while the cluster was idle has no revision, so `start == end`, and it is selected only on
        // request.
        let is_wanted = |LogObject { extent, .. }: &&LogObject| {
            let start = extent.start.revision.max(first);
            let end = extent.end.revision.min(last + 1);
            start < end || start == end && idle_segments == IdleSegments::Include
        };

        let unfetched = VecDeque::from_iter(self.objects.iter().filter(is_wanted).copied());
        ArchiveLogReader {
            timeline: self.timeline.clone(),
            losses: self.losses.clone(),
            remaining_bytes: unfetched.iter().map(|object| object.bytes).sum(),
            unfetched,
            idle_segments,
            fetched: VecDeque::new(),
            segments: VecDeque::new(),
            relist_count: 0,
            next_revision: first,
            last_revision: last,
        }
    }
}

/// An object that cannot be read, and the cause.
type UnreadableObject = (Box<LogObject>, ArchiveError);

impl ArchiveLogReader {
    /// Fetches the next batch of objects, within the read-ahead limits.
    fn fetch_batch(&mut self) {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch.len() < READ_AHEAD_OBJECTS
            && batch_bytes < READ_AHEAD_BYTES
            && let Some(object) = self.unfetched.pop_front()
        {
            batch_bytes += object.bytes;
            batch.push(object);
        }

        let contents = self.timeline.fetch(&batch, u64::MAX);
        self.fetched = batch.into_iter().zip(contents).collect();
    }

    /// Returns the next segment and the object that contains it. Lists the log again if an object
    /// has disappeared.
    fn next_segment(&mut self) -> Result<Option<(LogObject, ArchiveSegment)>, UnreadableObject> {
        while self.segments.is_empty() {
            if self.fetched.is_empty() {
                self.fetch_batch();
            }

            let Some((object, bytes)) = self.fetched.pop_front() else { break };
            self.remaining_bytes -= object.bytes;

            match bytes.and_then(|bytes| self.timeline.split_segments(&object, bytes)) {
                Ok(segments) => {
                    self.segments = segments.into_iter().map(|segment| (object, segment)).collect()
                }
                Err(ArchiveError::Missing(_)) if self.relist_count < MAX_LISTINGS => {
                    // An archiver has probably merged the object into a larger one and deleted it
                    // since the listing. List the log again to find the merged object.
                    let read = |since| {
                        TimelineCatalog::read(&self.timeline, since)
                            .map_err(|error| (Box::new(object), error))
                    };

                    // A listing for the latest state is faster, but begins at the newest base
                    // backup. List everything if the reader still needs earlier segments.
                    let mut catalog = read(Some(RestorePoint::LATEST))?;
                    if self.idle_segments == IdleSegments::Include
                        || catalog.bases.iter().any(|base| base.revision >= self.next_revision)
                    {
                        catalog = read(None)?;
                    }

                    let log = catalog.read_log(
                        self.next_revision,
                        self.last_revision,
                        self.idle_segments,
                    );
                    *self = ArchiveLogReader { relist_count: self.relist_count + 1, ..log };
                }
                Err(error) => return Err((Box::new(object), error)),
            }
        }

        Ok(self.segments.pop_front())
    }

    /// Skips the unreadable revisions before `next_revision`. Returns the first of them, and the
    /// cause.
    fn skip_to(&mut self, next_revision: u64) -> (u64, ArchiveError) {
        let first = std::mem::replace(&mut self.next_revision, next_revision);
        (first, self.losses.remove(&first).unwrap_or_else(|| self.timeline.missing_error(first)))
    }
}

impl Iterator for ArchiveLogReader {
    type Item = Result<SegmentSlice, (u64, ArchiveError)>;

    fn next(&mut self) -> Option<Self::Item> {
        // The segments of an idle cluster have no revision, so they can follow the last one. They
        // start at `last_revision + 1`.
        let last_start = if self.idle_segments == IdleSegments::Include {
            self.last_revision + 1
        } else {
            self.last_revision
        };

        while self.next_revision <= last_start {
            let first = self.next_revision;
            let (object, segment) = match self.next_segment() {
                Ok(Some(next)) => next,
                // The log ends before the requested range does.
                Ok(None) if first <= self.last_revision => {
                    return Some(Err(self.skip_to(self.last_revision + 1)));
                }
                Ok(None) => return None,
                Err((object, error)) => {
                    self.next_revision = first.max(object.extent.end.revision);
                    return Some(Err((first.min(object.extent.start.revision), error)));
                }
            };

            let start = segment.header.extent.start.revision;
            let end = segment.header.extent.end.revision;

            // Revisions are missing before this segment. Report them, and keep the segment for the
            // next call.
            if start > first {
                self.segments.push_front((object, segment));
                return Some(Err(self.skip_to(start)));
            }

            // Skip a segment whose revisions were all returned already, or precede the range.
            let is_wanted =
                end > first || (start == first && self.idle_segments == IdleSegments::Include);
            if !is_wanted {
                continue;
            }

            self.next_revision = end;
            self.relist_count = 0;
            let SegmentContent { mut changes, leases, key_lease_ends_ms, .. } =
                match segment.content() {
                    Ok(content) => content,
                    Err(cause) => {
                        return Some(Err((start, self.timeline.decode_error(&object, cause))));
                    }
                };

            // Keep only the revisions from `first_revision` to the end of the range.
            changes.truncate((self.last_revision + 1 - start) as usize);
            changes.drain(..changes.len().min((first - start) as usize));
            return Some(Ok(SegmentSlice {
                segment,
                first_revision: first,
                changes,
                leases,
                key_lease_ends_ms,
            }));
        }

        None
    }
}
