//! Tests the format, and the cases that the simulator does not cover: corruption, and archives of
//! format 1.

mod maintenance;
mod memory;

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use prost::encoding::{bytes as field, message, uint64};

use self::memory::{MemoryBucket, segment_of};
use super::layout::AppendOutcome;
use super::*;

fn event(revision: u64) -> KeyValue {
    KeyValue { key: "k".into(), mod_revision: revision as i64, ..KeyValue::default() }
}

/// Returns a timeline with a base backup at revision 1 and second 1, and one more revision at each
/// of these seconds.
fn timeline(seconds: impl IntoIterator<Item = u64>) -> (Arc<MemoryBucket>, ArchiveTimeline) {
    let memory = Arc::new(MemoryBucket::default());
    let timeline = ArchiveTimeline::new(&(memory.clone() as Arc<dyn ArchiveBucket>), 1);
    add_base(&timeline, 1);
    for (revision, second) in (2..).zip(seconds) {
        timeline.store(&segment_of(event(revision), second * 1000), None).expect("it is up");
    }
    (memory, timeline)
}

fn add_base(timeline: &ArchiveTimeline, revision: u64) -> String {
    let time_ms = revision * 1000;
    let uptime_ms = revision * 1000;
    let base =
        BaseBackup { revision, compacted: revision, time_ms, uptime_ms, ..BaseBackup::default() };
    timeline.write_base(&base, &b"a backup"[..]).expect("it is up");
    timeline.base_name(&base)
}

fn read(timeline: &ArchiveTimeline) -> TimelineCatalog {
    TimelineCatalog::read(timeline, None).expect("it is up")
}

fn at(timeline: &ArchiveTimeline, time_ms: u64) -> Result<(u64, Option<RestoreWarning>), String> {
    let point = read(timeline).locate(Some(RestorePoint::Time(time_ms)));
    point
        .map(|it| (it.revision, it.warning))
        .map_err(|it| format!("{:?} {:?}", it.reason, it.nearest))
}

fn merge_all(timeline: &ArchiveTimeline, fan_in: usize) {
    while merge(timeline, fan_in, ArchivePosition::default()).expect("it is up").pack_count > 0 {}
}

fn spans(timeline: &ArchiveTimeline) -> Vec<(u64, u64)> {
    read(timeline).spans.iter().map(|it| (it.first.revision, it.last.revision)).collect()
}

fn corrupt(memory: &MemoryBucket, name: &str) {
    let mut bytes = memory.objects()[name].to_vec();
    *bytes.last_mut().expect("it is not empty") ^= 1;
    memory.objects().insert(name.to_owned(), bytes.into());
}

#[test]
fn no_changed_byte_of_a_segment_goes_unnoticed() {
    let decode = |bytes: &[u8]| ArchiveSegment::take(&mut Bytes::copy_from_slice(bytes))?.content();
    for bytes in [segment_of(event(7), 1000).encode(), format_1(7)] {
        assert!(decode(&bytes).is_ok_and(|it| it.changes[0].events().eq([event(7)])));
        for at in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            assert!(decode(&changed).is_err() && decode(&bytes[..at]).is_err(), "{at}");
        }
    }
    let mut longer = segment_of(event(7), 1000);
    longer.header.extent.end.revision += 1;
    assert!(decode(&longer.encode()).is_err());
}

#[test]
fn a_time_between_distant_probes_warns_and_one_that_occurs_twice_is_rejected() {
    let (_, timeline) = timeline((2..=100).chain([1 << 30]).chain(200..=400).chain(300..=500));
    for _ in ["segments", "packs"] {
        assert_eq!(at(&timeline, 50_500), Ok((50, None)));
        assert_eq!(at(&timeline, 50_950), Ok((50, None)));
        let warning =
            RestoreWarning::BetweenProbes { revision: 101, until_ms: 199_900, is_brief: false };
        assert_eq!(at(&timeline, 150_000), Ok((100, Some(warning))));
        assert_eq!(at(&timeline, 250_500), Ok((152, None)));
        assert_eq!(at(&timeline, 350_500), Err("Ambiguous [Some(254), Some(353)]".to_owned()));
        assert_eq!(at(&timeline, 450_500), Ok((453, None)));
        assert_eq!(at(&timeline, 600_000), Ok((503, Some(RestoreWarning::NoLaterProbe(503)))));
        assert_eq!(at(&timeline, 500), Err("Before [None, Some(1)]".to_owned()));
        merge_all(&timeline, 8);
    }
}

#[test]
fn a_reader_follows_a_merge_and_a_late_writer_does_not_fork_the_log() {
    let (memory, timeline) = timeline(2..=100);
    let before = read(&timeline);
    merge_all(&timeline, 4);
    assert_eq!(read(&timeline).size().0, 1 + 6 + 3);
    let changes = before.log(2, 100).flat_map(|part| part.expect("it is intact").changes);
    assert!(changes.flat_map(|it| it.events()).eq((2..=100).map(event)));

    let merged = memory.objects().clone();
    for revision in [18, 19, 97] {
        let previous = ArchivePosition { revision: revision - 1, idle_count: 0 };
        let stored = timeline.store(&segment_of(event(revision), 999_000), Some(previous));
        assert_matches!(stored, Ok(AppendOutcome::Detached), "{revision}: {stored:?}");
    }
    assert_eq!(at(&timeline, 18_500), Ok((18, None)));
    merge_all(&timeline, 4);
    assert!(*memory.objects() == merged);
}

#[test]
fn a_merge_keeps_the_end_of_a_key_lease_only_from_its_last_put() {
    let (_, timeline) = timeline([]);
    let store = |revision: u64, ids: &[i64], ends_ms: &[(i64, u64)]| {
        let segment = segment_of(event(revision), revision * 1000);
        let content = SegmentContent {
            leases: ids.iter().map(|id| (*id, 60)).collect(),
            key_lease_ends_ms: ends_ms.iter().copied().collect(),
            ..segment.content().expect("it is intact")
        };
        timeline.store(&ArchiveSegment::new(segment.header, &content), None).expect("it is up");
    };
    store(2, &[7, 8, 9], &[(7, 1000), (8, 1000), (9, 1000)]);
    store(3, &[7, 8], &[(7, 2000)]);
    store(4, &[], &[]);

    merge_all(&timeline, 2);
    let joined = read(&timeline).log(2, 3).next().expect("it has one").expect("it is intact");
    assert_eq!(joined.key_lease_ends_ms, BTreeMap::from([(7, 2000), (9, 1000)]));
}

#[test]
fn the_parts_of_a_corrupt_pack_stay_and_are_merged_again() {
    let (memory, timeline) = timeline(2..=6);
    let parts = memory.objects().clone();
    merge_all(&timeline, 4);
    let merged = memory.objects().clone();
    corrupt(&memory, merged.keys().find(|it| it.ends_with(".pack")).expect("there is one"));
    memory.objects().extend(parts);
    assert!(
        merge(&timeline, 4, ArchivePosition::default()).is_ok_and(|it| it.corruption.is_some())
    );
    assert!(*memory.objects() == merged);
}

#[test]
fn a_lost_object_ends_a_span_and_is_named_with_the_nearest_revisions() {
    let (memory, timeline) = timeline(2..=24);
    add_base(&timeline, 24);
    merge_all(&timeline, 4);
    let objects = read(&timeline).objects;
    for object in &objects[..objects.len() - 1] {
        let name = timeline.object_name(object);
        let first = object.extent.start.revision;
        let bytes = memory.objects().remove(&name).expect("it is listed");
        assert_eq!(spans(&timeline), [(1, first - 1), (24, 24)]);
        let why = format!(
            "Unreadable({:?}) [Some({}), Some(24)]",
            timeline.missing_error(first),
            first - 1
        );
        assert_eq!(at(&timeline, first * 1000 + 500), Err(why));
        memory.objects().insert(name.clone(), bytes);
        corrupt(&memory, &name);
        let losses = Vec::from_iter(read(&timeline).whole_log().filter_map(Result::err));
        assert_matches!(&losses[..], [(at, ArchiveError::Corrupt(it, _))] if (*at, it) == (first, &name));
        corrupt(&memory, &name);
    }
}

#[test]
fn pruning_keeps_an_earlier_base_in_place_of_a_corrupt_one() {
    let (memory, timeline) = timeline(2..=30);
    corrupt(&memory, &[10, 20, 28].map(|revision| add_base(&timeline, revision))[1]);
    for (is_dry_run, first) in [(true, 1), (false, 10)] {
        let policy = PruneOptions {
            initiator: PruneInitiator::Operator(None),
            retention_ms: Some(5000),
            is_dry_run,
        };
        let pruned = prune(&timeline.bucket, policy).expect("it is up").remove(0);
        assert_eq!((pruned.object_count, pruned.corruption.is_some()), (9, true));
        assert_eq!(spans(&timeline), [(first, 30)]);
    }
}

/// Returns a segment of format 1 with one revision, whose arrival time in seconds equals the
/// revision.
fn format_1(revision: u64) -> Bytes {
    let mut change = Vec::new();
    let mut segment = Vec::new();
    uint64::encode(1, &(revision * 1000), &mut change);
    message::encode(3, &event(revision), &mut change);
    for (tag, number) in (1..).zip([1, revision, revision, 0, revision * 1000]) {
        uint64::encode(tag, &number, &mut segment);
    }
    field::encode(6, &change, &mut segment);
    let length = (segment.len() as u64).to_le_bytes().to_vec();
    let mut encoder = flate2::write::DeflateEncoder::new(length, flate2::Compression::fast());
    let rest = encoder.write_all(&segment).and_then(|()| encoder.finish()).expect("a vector grows");
    [&b"MOKVARCH\x01\0\0\0"[..], &crc32fast::hash(&rest).to_le_bytes(), &rest].concat().into()
}

#[test]
fn a_long_log_of_format_1_is_searched_and_is_merged_only_behind_a_segment_of_format_2() {
    let (memory, timeline) = timeline([]);
    let revisions = (2..=300).filter(|it| *it != 150);
    memory.objects().extend(revisions.map(|it| (format!("timeline-1/log/{it:016}"), format_1(it))));
    merge_all(&timeline, FAN_IN);
    assert_eq!(memory.objects().len(), 299);
    let mut next = segment_of(event(301), 301_000);
    let probes = SegmentContent { changes: Vec::new(), ..next.content().expect("it is intact") };
    for _ in 0..100 {
        timeline.store(&next, None).expect("it is up");
        next.header.extent.begin_at(next.header.extent.end);
        next = ArchiveSegment::new(next.header, &probes);
    }
    for _ in ["segments", "packs"] {
        for revision in [2, 77, 148] {
            assert_eq!(at(&timeline, revision * 1000 + 500), Ok((revision, None)));
        }
        assert!(at(&timeline, 150_500).is_err_and(|it| it.contains("0150\")) [Some(149)")));
        merge_all(&timeline, FAN_IN);
    }
    assert_eq!(spans(&timeline), [(1, 149)]);
    let names = Vec::from_iter(memory.objects().keys().filter(|it| !it.contains('.')).cloned());
    assert_eq!(names, [MARKER, "timeline-1/log/0000000000000302"]);
}

#[test]
fn the_clock_of_a_server_replaces_a_wrong_local_one() {
    let mut clock = RemoteClock::default();
    for (from_ms, offset_ms) in [(0, 1_000_300), (10_000, 500_700)] {
        for mono_ms in (from_ms..from_ms + 10_000).step_by(1100) {
            clock.observe(((mono_ms + offset_ms) / 1000 * 1000) as i64, mono_ms, mono_ms + 10);
        }
        let correct_ms = 20_000 + offset_ms;
        let read =
            |wall_ms| clock.wall_ms(ClockReading { wall_ms, mono_ms: 20_000 }).abs_diff(correct_ms);
        assert_eq!(read(correct_ms), 0);
        assert!(read(correct_ms + 2000) < 100 && read(correct_ms - 10_000) < 100);
    }
}

#[test]
fn a_pruned_drill_still_overlaps_and_a_timeline_without_a_base_is_not_skipped() {
    let (_, production) = timeline(2..=10);
    let drill = ArchiveTimeline::new(&production.bucket, 2);
    let locate = || {
        let reader =
            ArchiveReader::open(&[production.clone(), drill.clone()], None).expect("it is up");
        reader.locate(None).map(drop).map_err(|it| format!("{} {:?}", it.timeline, it.reason))
    };
    drill.store(&segment_of(event(101), 101_000), None).expect("it is up");
    assert_eq!(locate(), Err("2 NoBase".to_owned()));
    add_base(&drill, 100);
    assert_eq!(locate(), Ok(()));

    let mut tip = segment_of(event(102), 102_000);
    tip.header.begin_ms = 5000;
    drill.store(&tip, None).expect("it is up");
    for (only, expected) in [(None, Err("2 Overlap(1)".to_owned())), (Some(1), Ok(()))] {
        let policy = PruneOptions {
            initiator: PruneInitiator::Operator(only),
            retention_ms: Some(5000),
            is_dry_run: false,
        };
        prune(&drill.bucket, policy).expect("it is up");
        assert_eq!(locate(), expected);
    }
}

#[test]
fn an_etcd_with_a_bumped_revision_does_not_continue_the_timeline() {
    for (revision, continues) in [(1_000_000, true), (1_000_000_000, false)] {
        let tip = segment_of(event(7), 1000).header;
        let mut builder = segment_builder::SegmentBuilder::starting_after(Some(tip), true, false);
        let source = SourceStatus { cluster: 1, has_random_id: false, revision };
        assert_eq!(
            builder.on_watch_opened(ClockReading { wall_ms: 60_000, mono_ms: 0 }, source).is_ok(),
            continues
        );
    }
}
