//! Merges the small objects of the log into *packs*, so that a week of log has hundreds of objects instead of 600,000.
//!
//! [`FAN_IN`] segments become a pack, and as many packs become a larger one. For a busy source, these cover a minute and an hour. The groups depend only on the log and not on a clock, so two archivers create the same packs. A pack is created conditionally and read back, and only then are its parts deleted.
//!
//! With object lock, each deleted part leaves a marker that listings must scan. So only the first merge of an
//! archiver lists the whole log.

use bytes::Bytes;

use super::catalog::Catalog;
use super::layout::{Error, Link, MARKER, Timeline, fence, marked_format, marker};
use super::segment::{Content, Extent, Head, Position, Segment, VERSION};

/// The number of objects that are merged into one pack.
pub const FAN_IN: usize = 60;
/// The maximum total size of the objects in a pack. A merge holds three copies of them in memory.
const MAX_PACK_BYTES: u64 = 16 << 20;
/// Small segments in a pack are joined up to this size, which compresses better. The size is limited because corruption makes a whole segment unreadable.
const JOINED_BYTES: u64 = 256 << 10;
/// The maximum number of groups that one call of [`merge`] packs.
const MAX_GROUPS: usize = 256;

/// The result of a merge.
#[derive(Debug, Default)]
pub struct Merged {
    /// The number of new packs. If there are any, another call may find more work.
    pub packs: usize,
    /// The error for a corrupt object, which was left in place.
    pub damage: Option<Error>,
    /// The error of a failed delete. Merging continues despite it, because readers use the pack and ignore its parts.
    pub undeleted: Option<Error>,
    /// The position from which the next call must list. Earlier objects need no further work.
    pub next: Position,
}

struct Merge<'a> {
    timeline: &'a Timeline,
    /// The segment that is never deleted, so that an archiver of format 1 finds it and stops.
    fence: Option<Position>,
    merged: Merged,
}

/// Merges each complete group of `fan_in` objects from the position `from` on. Does nothing unless the timeline's last segment has format 2.
///
/// # Errors
/// When the bucket fails. The next call continues the work.
pub fn merge(timeline: &Timeline, fan_in: usize, from: Position) -> Result<Merged, Error> {
    let merged = Merged { next: from, ..Merged::default() };
    let mut merge = Merge { timeline, fence: None, merged };
    merge.delete_covered(from)?;

    let Catalog { links, tip, .. } =
        Catalog::new(timeline, timeline.bases()?, timeline.list(from)?, 0, None)?;
    if tip.is_none_or(|tip| tip.is_format_1()) {
        return Ok(merge.merged);
    } else if marked_format(&*timeline.bucket)? != Some(VERSION) {
        timeline.bucket.upload(MARKER, &mut &marker()[..])?;
    }

    merge.fence = merge.fence.max(fence(&links));
    // Leave the newest segments unmerged, because a second archiver may still need to compare them with its own.
    let links = &links[..links.len().saturating_sub(fan_in.div_ceil(4))];

    let mut rest = links;
    let mut count = 0;
    let mut pending = None;
    while let Some(first) = rest.first().filter(|_| count < MAX_GROUPS) {
        // A group is a series of consecutive objects of one level, limited in number and size.
        let mut bytes = first.bytes;
        let further = rest.array_windows().take(fan_in - 1).take_while(|[link, next]| {
            bytes += next.bytes;
            next.level == first.level
                && link.extent.leads_to(&next.extent)
                && bytes <= MAX_PACK_BYTES
        });

        let group;
        (group, rest) = rest.split_at(1 + further.count());
        let is_finished = group.len() == fan_in || rest.iter().any(|it| it.level >= first.level);
        // Even a single segment is worth packing: a pack has its extent in its name, so readers need not fetch a header.
        let is_useful = group.len() > 1
            || first.level == 0 && first.bytes <= MAX_PACK_BYTES && !merge.is_fence(first);
        if first.level < 2 && is_finished && is_useful {
            merge.group(group)?;
            count += 1;
        }

        // Remember the first object that the next call must look at again.
        if first.level < 2 && (is_useful || !is_finished) {
            pending.get_or_insert(first);
        }
    }

    if let Some(link) = pending.or(links.last()).filter(|_| merge.merged.undeleted.is_none()) {
        // The name of a pack begins with its end, so a listing must start from that position to include it.
        merge.merged.next = if link.level == 0 { link.extent.start } else { link.extent.end };
    }
    Ok(merge.merged)
}

impl Merge<'_> {
    fn is_fence(&self, link: &Link) -> bool {
        link.level == 0 && Some(link.extent.start) == self.fence
    }

    /// Deletes objects that a pack already contains. An interrupted merge or a delayed archiver leaves those behind.
    fn delete_covered(&mut self, from: Position) -> Result<(), Error> {
        let listing = self.timeline.list(from)?;
        self.fence = fence(&listing);
        let mut rest = &listing[..];
        while let Some((pack, later)) =
            rest.split_first().filter(|_| self.merged.undeleted.is_none())
        {
            let parts;
            (parts, rest) = later.split_at(later.iter().take_while(|it| pack.covers(it)).count());
            self.replace(parts, pack)?;
        }
        Ok(())
    }

    /// Deletes `parts` if `pack`, which contains them, is intact. If the pack is corrupt and its parts are complete, deletes the pack instead, so that they are merged again.
    fn replace(&mut self, parts: &[Link], pack: &Link) -> Result<(), Error> {
        let deleted = Vec::from_iter(parts.iter().filter(|it| !self.is_fence(it)).copied());
        if deleted.is_empty() {
            return Ok(());
        }

        let bytes = self.timeline.fetch(&[*pack], u64::MAX).remove(0);
        if self.verified(pack, bytes)?.is_some() {
            self.delete(&deleted);
            return Ok(());
        }

        // The pack is unusable. Check whether intact parts cover its whole extent.
        let mut end = pack.extent.start;
        for part in parts {
            let bytes = self.timeline.fetch(&[*part], u64::MAX).remove(0);
            let read = self.verified(part, bytes)?.filter(|_| part.extent.start == end);
            end = read.map_or(end, |segments| extent_of(&segments).end);
        }
        if end == pack.extent.end && self.is_damaged(pack)? {
            self.delete(&[*pack]);
        }
        Ok(())
    }

    fn delete(&mut self, links: &[Link]) {
        if let Err(error) = self.timeline.delete(&[], links) {
            self.merged.undeleted = Some(error.into());
        }
    }

    /// Returns true if a pack exists, and is corrupt.
    fn is_damaged(&mut self, pack: &Link) -> Result<bool, Error> {
        let bytes = self.timeline.fetch(&[*pack], u64::MAX).remove(0);
        Ok(bytes.is_ok() && self.verified(pack, bytes)?.is_none())
    }

    /// Returns the verified segments of an object. Returns `None` if it is corrupt, or is missing because another archiver has merged it.
    fn verified(
        &mut self,
        link: &Link,
        bytes: Result<Bytes, Error>,
    ) -> Result<Option<Vec<Segment>>, Error> {
        let read = bytes.and_then(|bytes| self.timeline.split(link, bytes)).and_then(|segments| {
            let checked = segments.iter().try_for_each(Segment::check);
            checked.map(|()| segments).map_err(|it| self.timeline.damaged(link, it))
        });
        match read {
            Err(Error::Missing(_)) => {}
            Err(damage @ Error::Damaged(..)) => self.merged.damage = Some(damage),
            read => return read.map(Some),
        }
        Ok(None)
    }

    /// Packs a group of objects. A corrupt object is left out, so the objects before and after it get separate packs.
    fn group(&mut self, inputs: &[Link]) -> Result<(), Error> {
        let objects = self.timeline.fetch(inputs, u64::MAX);
        let mut parts = Vec::new();
        // Another archiver is merging the same group.
        if objects.iter().any(|it| matches!(it, Err(Error::Missing(_)))) {
            return Ok(());
        }

        for (link, bytes) in inputs.iter().zip(objects) {
            let read = self.verified(link, bytes)?;
            parts.extend(read.map(|it| (Link { extent: extent_of(&it), ..*link }, it)));
        }

        for parts in parts.chunk_by(|one, next| one.0.extent.leads_to(&next.0.extent)) {
            let segments = join(parts.iter().flat_map(|it| &it.1));
            let pack = Link {
                extent: extent_of(&segments),
                is_known: true,
                level: inputs[0].level + 1,
                bytes: 0,
            };

            let mut bytes = Vec::new();
            segments.into_iter().for_each(|it| bytes.extend_from_slice(&it.encode()));

            let is_new = self.timeline.bucket.create(&self.timeline.name(&pack), bytes.into())?;
            self.replace(&Vec::from_iter(parts.iter().map(|it| it.0)), &pack)?;
            if is_new {
                self.merged.packs += 1;
            }
        }
        Ok(())
    }
}

fn extent_of(segments: &[Segment]) -> Extent {
    segments.iter().map(|it| it.head.extent).reduce(Extent::join).unwrap_or_default()
}

/// Returns the same consecutive segments, with adjacent small ones joined into larger ones.
fn join<'a>(segments: impl Iterator<Item = &'a Segment>) -> Vec<Segment> {
    let mut joined = Vec::new();
    let mut open = None::<(Head, Content)>;
    let close = |(head, content)| Segment::new(head, &content);
    for segment @ Segment { head: next, .. } in segments {
        // A large segment or a hole is kept as it is.
        let is_small = next.content_bytes < JOINED_BYTES / 2 && !next.extent.is_hole();
        let Some(content) = is_small.then(|| segment.content().ok()).flatten() else {
            joined.extend(open.take().map(close).into_iter().chain([segment.clone()]));
            continue;
        };

        // A segment stores one TTL for each lease id, so segments that disagree on a TTL stay apart.
        let fits = |(head, all): &&mut (Head, Content)| {
            let agrees =
                |(id, ttl_s): (&i64, &u64)| all.leases.get(id).is_none_or(|it| it == ttl_s);
            head.content_bytes + next.content_bytes <= JOINED_BYTES
                && head.is_format_1() == next.is_format_1()
                && content.leases.iter().all(agrees)
        };

        let Some((head, all)) = open.as_mut().filter(fits) else {
            joined.extend(open.replace((*next, content)).map(close));
            continue;
        };

        let earlier = std::mem::replace(head, *next);
        head.extent = earlier.extent.join(next.extent);
        head.content_bytes += earlier.content_bytes;
        all.changes.extend(content.changes);
        all.leases.extend(content.leases);
        all.probes.extend(content.probes);
    }

    joined.extend(open.map(close));
    joined
}
