//! Merges the small objects of an archive's log into *packs*, so that a week of log has hundreds of
//! objects instead of 600,000.
//!
//! An archiver appends the log as *segments*, about one a second. An object's *level* is 0 for a
//! segment, 1 for a pack of segments, and 2 for a pack of packs. Its *extent* is the range of
//! revisions and times that it covers.
//!
//! [`FAN_IN`] segments become a pack, and as many packs become a larger one. For a busy source,
//! these cover a minute and an hour. The groups depend only on the log and not on a clock, so two
//! archivers create the same packs. A pack is created conditionally and read back, and only then
//! are its parts deleted.
//!
//! One segment, the *guard*, is not deleted even after it is packed. It is the newest segment whose
//! name an archiver of an older release can parse (`format_1_guard`). Such an archiver knows only
//! format 1, and cannot see packs. It must find the guard, see the newer format and stop; otherwise
//! it would start a new log.
//!
//! In a bucket with S3 Object Lock, S3 keeps a deleted object, and hides it behind a *delete
//! marker*. Listings must scan those markers, and each deleted part adds one. So only the first
//! merge of an archiver lists the whole log. Delete markers are unrelated to [`MARKER`], the object
//! that states the archive's format.

use bytes::Bytes;

use super::catalog::TimelineCatalog;
use super::layout::{
    ArchiveError, ArchiveTimeline, LogObject, MARKER, format_1_guard, marked_format, marker,
};
use super::segment::{
    ArchiveExtent, ArchivePosition, ArchiveSegment, ArchiveSegmentHeader, SegmentContent, VERSION,
};

/// The number of log objects that are merged into one. A busy cluster produces a segment a second,
/// so the first merge gives objects of a minute, and the second of an hour.
pub const FAN_IN: usize = 60;
/// The maximum total size of the objects in a pack. A merge holds three copies of them in memory.
const MAX_PACK_BYTES: u64 = 16 << 20;
/// Small segments in a pack are joined up to this size, which compresses better. The size is
/// limited because corruption makes a whole segment unreadable.
const JOINED_BYTES: u64 = 256 << 10;
/// The maximum number of groups of log objects that one call of [`merge`] merges. The next call
/// continues with the rest.
const MAX_GROUPS: usize = 256;

/// The result of a merge.
#[derive(Debug, Default)]
pub struct LogMergeOutcome {
    /// The number of packs that were created. If there are any, another call may find more to
    /// merge.
    pub pack_count: usize,
    /// The error for a corrupt object, which was left in place.
    pub corruption: Option<ArchiveError>,
    /// The error of a failed delete. Merging continues despite it, because readers use the pack and
    /// ignore its parts.
    pub delete_error: Option<ArchiveError>,
    /// The log position at which the next merge starts its listing. Earlier objects need no further
    /// merging, and skipping them keeps the listing short.
    pub next: ArchivePosition,
}

/// The state of one call of [`merge`].
struct LogMerger<'a> {
    timeline: &'a ArchiveTimeline,
    /// The start position of the guard, if the listing has one.
    guard: Option<ArchivePosition>,
    merged: LogMergeOutcome,
}

/// Merges each complete group of `fan_in` log objects into one, from the position `from` on. Does
/// nothing if the log is empty, or its last segment is still in the older archive format.
///
/// # Errors
/// When the bucket fails. The next call continues the work.
pub fn merge(
    timeline: &ArchiveTimeline,
    fan_in: usize,
    from: ArchivePosition,
) -> Result<LogMergeOutcome, ArchiveError> {
    let merged = LogMergeOutcome { next: from, ..LogMergeOutcome::default() };
    let mut merger = LogMerger { timeline, guard: None, merged };
    merger.delete_covered(from)?;

    let TimelineCatalog { objects, tip, .. } =
        TimelineCatalog::new(timeline, timeline.bases()?, timeline.list(from)?, 0, None)?;
    if tip.is_none_or(|tip| tip.is_format_1()) {
        return Ok(merger.merged);
    } else if marked_format(&*timeline.bucket)? != Some(VERSION) {
        // Format 1 has no packs, so record the current format before creating any.
        timeline.bucket.upload(MARKER, &mut &marker()[..])?;
    }

    merger.guard = merger.guard.max(format_1_guard(&objects));
    // Leave the newest objects unmerged, because a second archiver may still need to compare its
    // own segments with them. The margin is a quarter of a group, rounded up. With `FAN_IN`, that
    // is 15 segments, or about 15 s of a busy source.
    let objects = &objects[..objects.len().saturating_sub(fan_in.div_ceil(4))];

    let mut rest = objects;
    let mut count = 0;
    let mut pending = None;
    while count < MAX_GROUPS
        && let Some(first) = rest.first()
    {
        // A group is a series of consecutive objects of one level, limited in number and size.
        let mut bytes = first.bytes;
        let extra = rest.array_windows().take(fan_in - 1).take_while(|[object, next]| {
            bytes += next.bytes;
            next.level == first.level
                && object.extent.is_continued_by(&next.extent)
                && bytes <= MAX_PACK_BYTES
        });

        let group;
        (group, rest) = rest.split_at(1 + extra.count());
        let is_finished =
            group.len() == fan_in || rest.iter().any(|later| later.level >= first.level);
        // Even a single segment is worth packing: a pack has its revisions and times in its name,
        // so readers need not fetch a header.
        let is_useful = group.len() > 1
            || first.level == 0 && first.bytes <= MAX_PACK_BYTES && !merger.is_guard(first);
        if first.level < 2 && is_finished && is_useful {
            merger.pack_group(group)?;
            count += 1;
        }

        // Remember the first object that may still need merging, so that the next call starts its
        // listing there.
        if first.level < 2 && (is_useful || !is_finished) {
            pending.get_or_insert(first);
        }
    }

    if merger.merged.delete_error.is_none()
        && let Some(object) = pending.or(objects.last())
    {
        // Listings go by name. A segment is named after its start position, but a pack after its
        // end, so the next listing must start there to include it.
        merger.merged.next =
            if object.level == 0 { object.extent.start } else { object.extent.end };
    }
    Ok(merger.merged)
}

impl LogMerger<'_> {
    fn is_guard(&self, object: &LogObject) -> bool {
        object.level == 0 && Some(object.extent.start) == self.guard
    }

    /// Deletes the log objects whose content is already in a pack. An interrupted merge or a
    /// delayed archiver leaves such duplicates behind.
    fn delete_covered(&mut self, from: ArchivePosition) -> Result<(), ArchiveError> {
        let listing = self.timeline.list(from)?;
        self.guard = format_1_guard(&listing);
        let mut rest = &listing[..];
        while self.merged.delete_error.is_none()
            && let Some((pack, later)) = rest.split_first()
        {
            let parts;
            (parts, rest) =
                later.split_at(later.iter().take_while(|object| pack.covers(object)).count());
            self.delete_redundant(parts, pack)?;
        }
        Ok(())
    }

    /// Deletes `parts` if `pack`, which contains them, is intact. If the pack is corrupt and its
    /// parts are complete, deletes the pack instead, so that they are merged again.
    fn delete_redundant(
        &mut self,
        parts: &[LogObject],
        pack: &LogObject,
    ) -> Result<(), ArchiveError> {
        let deleted = Vec::from_iter(parts.iter().filter(|part| !self.is_guard(part)).copied());
        if deleted.is_empty() {
            return Ok(());
        }

        let bytes = self.timeline.fetch(&[*pack], u64::MAX).remove(0);
        if self.verified_segments(pack, bytes)?.is_some() {
            self.delete(&deleted);
            return Ok(());
        }

        // The pack is corrupt or missing, so keep its parts. If the intact parts cover its whole
        // extent and the pack is corrupt, delete the pack, so that a later merge creates it again.
        // `end` is the position up to which intact parts follow each other without a gap.
        let mut end = pack.extent.start;
        for part in parts {
            let bytes = self.timeline.fetch(&[*part], u64::MAX).remove(0);
            let read = self.verified_segments(part, bytes)?.filter(|_| part.extent.start == end);
            end = read.map_or(end, |segments| extent_of(&segments).end);
        }
        if end == pack.extent.end && self.is_corrupt(pack)? {
            self.delete(&[*pack]);
        }
        Ok(())
    }

    fn delete(&mut self, objects: &[LogObject]) {
        if let Err(error) = self.timeline.delete(&[], objects) {
            self.merged.delete_error = Some(error.into());
        }
    }

    /// Downloads a pack, and returns true if it exists but fails verification.
    fn is_corrupt(&mut self, pack: &LogObject) -> Result<bool, ArchiveError> {
        let bytes = self.timeline.fetch(&[*pack], u64::MAX).remove(0);
        Ok(bytes.is_ok() && self.verified_segments(pack, bytes)?.is_none())
    }

    /// Returns the verified segments of an object. Returns `None` if it is corrupt, or is missing
    /// because another archiver has merged it.
    fn verified_segments(
        &mut self,
        object: &LogObject,
        bytes: Result<Bytes, ArchiveError>,
    ) -> Result<Option<Vec<ArchiveSegment>>, ArchiveError> {
        let read = bytes.and_then(|bytes| self.timeline.split_segments(object, bytes)).and_then(
            |segments| {
                let checked = segments.iter().try_for_each(ArchiveSegment::verify_checksum);
                checked
                    .map(|()| segments)
                    .map_err(|cause| self.timeline.decode_error(object, cause))
            },
        );
        match read {
            Err(ArchiveError::Missing(_)) => {}
            Err(corruption @ ArchiveError::Corrupt(..)) => {
                self.merged.corruption = Some(corruption)
            }
            read => return read.map(Some),
        }
        Ok(None)
    }

    /// Packs a group of objects. A corrupt object is left out, so the objects before and after it
    /// get separate packs.
    fn pack_group(&mut self, inputs: &[LogObject]) -> Result<(), ArchiveError> {
        let contents = self.timeline.fetch(inputs, u64::MAX);
        let mut parts = Vec::new();
        // An input is missing, so another archiver is merging the same group. Leave the group to
        // it.
        if contents.iter().any(|content| matches!(content, Err(ArchiveError::Missing(_)))) {
            return Ok(());
        }

        for (object, bytes) in inputs.iter().zip(contents) {
            let read = self.verified_segments(object, bytes)?;
            parts.extend(
                read.map(|segments| {
                    (LogObject { extent: extent_of(&segments), ..*object }, segments)
                }),
            );
        }

        for parts in parts.chunk_by(|(one, _), (next, _)| one.extent.is_continued_by(&next.extent))
        {
            let segments = join(parts.iter().flat_map(|(_, segments)| segments));
            let pack = LogObject {
                extent: extent_of(&segments),
                has_full_extent: true,
                level: inputs[0].level + 1,
                bytes: 0,
            };

            let mut bytes = Vec::new();
            for segment in segments {
                bytes.extend_from_slice(&segment.encode());
            }

            let is_new =
                self.timeline.bucket.create(&self.timeline.object_name(&pack), bytes.into())?;
            self.delete_redundant(&Vec::from_iter(parts.iter().map(|(object, _)| *object)), &pack)?;
            if is_new {
                self.merged.pack_count += 1;
            }
        }
        Ok(())
    }
}

fn extent_of(segments: &[ArchiveSegment]) -> ArchiveExtent {
    segments
        .iter()
        .map(|segment| segment.header.extent)
        .reduce(ArchiveExtent::join)
        .unwrap_or_default()
}

/// Returns the same consecutive segments, with adjacent small ones joined into larger ones.
fn join<'a>(segments: impl Iterator<Item = &'a ArchiveSegment>) -> Vec<ArchiveSegment> {
    let mut joined = Vec::new();
    let mut open = None::<(ArchiveSegmentHeader, SegmentContent)>;
    let close = |(header, content)| ArchiveSegment::new(header, &content);
    for segment @ ArchiveSegment { header: next, .. } in segments {
        // A large segment, or one that records a hole (a range of missed revisions), is kept as it
        // is.
        let is_small = next.content_bytes < JOINED_BYTES / 2 && !next.extent.is_hole();
        let Some(content) = is_small.then(|| segment.content().ok()).flatten() else {
            joined.extend(open.take().map(close).into_iter().chain([segment.clone()]));
            continue;
        };

        // A segment stores one TTL for each lease id, so segments that disagree on a TTL stay
        // apart.
        let fits = |(header, all): &&mut (ArchiveSegmentHeader, SegmentContent)| {
            let agrees = |(id, ttl_s): (&i64, &u64)| {
                all.leases.get(id).is_none_or(|known_s| known_s == ttl_s)
            };
            header.content_bytes + next.content_bytes <= JOINED_BYTES
                && header.is_format_1() == next.is_format_1()
                && content.leases.iter().all(agrees)
        };

        let Some((header, all)) = open.as_mut().filter(fits) else {
            joined.extend(open.replace((*next, content)).map(close));
            continue;
        };

        let earlier = std::mem::replace(header, *next);
        header.extent = earlier.extent.join(next.extent);
        header.content_bytes += earlier.content_bytes;
        all.changes.extend(content.changes);
        // A later put outdates the end of its lease, even if its segment records no new one.
        for id in content.leases.keys() {
            all.key_lease_ends_ms.remove(id);
        }
        all.key_lease_ends_ms.extend(content.key_lease_ends_ms);
        all.leases.extend(content.leases);
        all.probes.extend(content.probes);
    }

    joined.extend(open.map(close));
    joined
}
