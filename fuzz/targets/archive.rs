//! Fuzzes the archive reader. The input becomes the objects of an archive, which the target lists,
//! searches for restore points, reads, merges and prunes.

#![no_main]

#[path = "../../src/backup/archive/tests/memory.rs"]
mod memory;

use std::io;
use std::sync::Arc;

use arbitrary::Arbitrary;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use memory::{MemoryBucket, segment_of};
use mokv::backup::archive::{
    ArchiveBucket, ArchivePosition, ArchiveSegment, ArchiveSegmentHeader, ArchiveTimeline,
    ArchivedRevision, EncodedEvents, KeyValue, PruneInitiator, PruneOptions, RestorePoint,
    RevisionProbe, SegmentContent, TimelineCatalog, merge, prune,
};

#[derive(Arbitrary, Debug)]
enum Step<'a> {
    Base([u8; 5], &'a [u8]),
    /// A log segment with one revision, or an empty one that reaches to `end`. It need not be
    /// consistent with the other objects.
    Segment {
        start: (u8, u8),
        end: Option<(u8, u8)>,
        since: u8,
        epoch: u8,
        second: u8,
        is_old: bool,
    },
    Pack([u8; 10], &'a [u8]),
    Bytes(&'a str, &'a [u8]),
    Merge,
}

impl Step<'_> {
    fn into_object(self) -> Option<(String, Bytes)> {
        let (name, bytes) = match self {
            Step::Base([revision, second, epoch, compacted, uptime], bytes) => (
                format!("base/{revision:016}-{second}000-0-{epoch}-{compacted}-{uptime}000.gz"),
                bytes,
            ),
            Step::Segment { start, end, since, epoch, second, is_old } => {
                let position = |it: (u8, u8)| ArchivePosition {
                    revision: it.0.into(),
                    idle_count: it.1.into(),
                };
                let event = KeyValue {
                    key: "k".into(),
                    mod_revision: start.0.max(1).into(),
                    ..KeyValue::default()
                };
                let mut segment = segment_of(event, u64::from(second) * 1000 + 100);
                if let Some(end) = end {
                    segment = ArchiveSegment::new(segment.header, &SegmentContent::default());
                    segment.header.extent.end = position(end);
                }
                let extent = &mut segment.header.extent;
                extent.start = position(start);
                extent.hole_end = since.into();
                extent.epoch = epoch.into();
                segment.header.uptime_ms *= u64::from(!is_old);
                let name = format!("log/{:016}.{:010}", start.0, start.1);
                return Some((name.replace(".0000000000", ""), segment.encode()));
            }
            Step::Pack([a, b, c, d, since, epoch, from, to, current, level], bytes) => {
                let ends = format!("{a:016}.{b:010}-{c:016}.{d:010}");
                (
                    format!("log/{ends}-{since}-{epoch}-{from}000-{to}000-{current}-{level}.pack"),
                    bytes,
                )
            }
            Step::Bytes(name, bytes) => (name.to_owned(), bytes),
            Step::Merge => return None,
        };
        Some((name, Bytes::copy_from_slice(bytes)))
    }
}

fuzz_target!(|input: (Vec<Step<'_>>, bool, u8)| {
    let (steps, is_time, number) = input;
    let memory = Arc::new(MemoryBucket::default());
    let bucket: Arc<dyn ArchiveBucket> = memory.clone();
    let timeline = ArchiveTimeline::new(&bucket, 1);
    for step in steps.into_iter().take(200) {
        match step.into_object() {
            Some((name, bytes)) => {
                drop(memory.objects().insert(format!("timeline-1/{name}"), bytes))
            }
            None => drop(merge(&timeline, 3, ArchivePosition::default())),
        }
    }
    let number = u64::from(number);
    for at in [
        None,
        Some(if is_time {
            RestorePoint::Time(number * 1000)
        } else {
            RestorePoint::Revision(number)
        }),
    ] {
        let Ok(catalog) = TimelineCatalog::read(&timeline, at) else { return };
        catalog.log(catalog.revisions().0, catalog.revisions().1).for_each(drop);
        let Ok(point) = catalog.locate(at) else { continue };
        let _ = timeline.read_base(&catalog.bases[0], io::sink(), |_| {});
        // Up to its first error, the log must yield each requested revision once and in order.
        let mut next = catalog.bases[0].revision + 1;
        for part in catalog.changes(next, point.revision) {
            let Ok(part) = part else { return };
            assert_eq!(part.first_revision, next);
            next += part.changes.len() as u64;
        }
        assert!(next > point.revision);
    }
    let _ = prune(
        &bucket,
        PruneOptions {
            initiator: PruneInitiator::Operator(None),
            retention_ms: Some(number),
            is_dry_run: false,
        },
    );
});
