//! Tests pruning and merging in archives as they age: replaced and overlapping timelines, and
//! buckets that keep delete markers or reject deletes.

use std::assert_matches;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::ops::{Range, RangeInclusive};
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::*;

/// A bucket with object lock, which counts the delete markers that listings scan.
#[derive(Default)]
struct ObjectLockBucket {
    memory: MemoryBucket,
    markers: Mutex<BTreeSet<String>>,
    scanned: AtomicUsize,
    rejects_deletes: AtomicBool,
}

impl ArchiveBucket for ObjectLockBucket {
    fn now_ms(&self) -> u64 {
        self.memory.now_ms()
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        // MinIO also lists a folder that has only markers.
        let markers = self.markers.lock().expect("no panic");
        let hidden = markers.iter().filter_map(|name| Some(name.split_once('/')?.0.to_owned()));

        Ok(Vec::from_iter(BTreeSet::from_iter(hidden.chain(self.memory.folders()?))))
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let names = format!("{folder}/{after}")..format!("{folder}0");
        self.scanned
            .fetch_add(self.markers.lock().expect("no panic").range(names).count(), Relaxed);
        self.memory.list(folder, after, each)
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        self.memory.read(name, range)
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool> {
        self.memory.create(name, bytes)
    }

    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64> {
        self.memory.upload(name, content)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        if self.rejects_deletes.load(Relaxed) {
            return Err(ErrorKind::PermissionDenied.into());
        }
        self.markers.lock().expect("no panic").extend(names.iter().cloned());
        self.memory.delete(names)
    }
}

/// Returns two timelines of one bucket.
fn locked() -> (Arc<ObjectLockBucket>, [ArchiveTimeline; 2]) {
    let locked = Arc::new(ObjectLockBucket::default());
    let bucket: Arc<dyn ArchiveBucket> = locked.clone();
    (locked, [1, 2].map(|number| ArchiveTimeline::new(&bucket, number)))
}

/// Stores a revision for each second, and a base backup for every tenth second.
fn extend(
    timeline: &ArchiveTimeline,
    begin_s: u64,
    seconds: RangeInclusive<u64>,
    retention_s: u64,
) {
    for second in seconds {
        let mut segment = segment_of(event(second), second * 1000);
        segment.header.begin_ms = begin_s * 1000;
        segment.header.retention_ms = Some(retention_s * 1000);
        timeline.store(&segment, None).expect("it is up");
        if second.is_multiple_of(10) {
            add_base(timeline, second);
        }
    }
}

/// Prunes with the stored retentions. Returns the expired timelines, which only the operator can
/// delete.
fn prune_by(timeline: &ArchiveTimeline, by: PruneInitiator) -> Vec<ExpiredTimeline> {
    let policy = PruneOptions { initiator: by, retention_ms: None, is_dry_run: false };
    let results = prune(&timeline.bucket, policy).expect("it is up");

    results.into_iter().filter_map(|pruned| pruned.expired_timeline).collect()
}

/// Returns each initiator of a pruning that passes no timeline number, at a time long after all
/// timelines have ended.
fn unnamed() -> [PruneInitiator; 4] {
    let archiver = |own| PruneInitiator::Archiver { own_timeline: own, uptime_ms: 1 << 40 };

    [archiver(None), archiver(Some(1)), archiver(Some(2)), PruneInitiator::Operator(None)]
}

#[test]
fn only_the_operator_deletes_a_last_state_and_exactly_when_it_is_reported() {
    // The other cluster is a replacement that fails at once, a replacement that keeps running, or
    // an unrelated cluster that began first.
    for (number, other_seconds, is_expired) in
        [(1, 40..=41, false), (1, 40..=200, true), (2, 10..=200, true)]
    {
        let (_, both) = locked();
        let lost = &both[number - 1];
        let other = &both[2 - number];
        extend(lost, 20, 20..=35, 30);
        extend(other, *other_seconds.start(), other_seconds, 30);

        for by in unnamed() {
            let found = prune_by(lost, by);
            let expected = is_expired.then(|| ExpiredTimeline {
                timeline: lost.number,
                retention_ms: 30_000,
                ended_ms: 35_151,
                bytes: read(lost).size().1,
                has_base: true,
            });
            assert_eq!(found, Vec::from_iter(expected), "{by:?}");
            assert_eq!(spans(lost), [(30, 35)], "{by:?}");
        }

        prune_by(lost, PruneInitiator::Operator(Some(other.number)));
        assert_eq!(spans(other).len(), 1);

        prune_by(lost, PruneInitiator::Operator(Some(lost.number)));
        assert_eq!(read(lost).size().0 == 0, is_expired);
    }
}

/// Prunes once with the given `--retention`. Returns the result for the first pruned timeline.
fn prune_with(timeline: &ArchiveTimeline, named: Option<u32>, retention_s: u64) -> PruneOutcome {
    let retention_ms = Some(retention_s * 1000);
    let policy = PruneOptions {
        initiator: PruneInitiator::Operator(named),
        retention_ms,
        is_dry_run: false,
    };
    prune(&timeline.bucket, policy).expect("it is up").remove(0)
}

#[test]
fn a_short_retention_deletes_a_named_timeline_whole_or_not_at_all() {
    let (_, [production, drill]) = locked();
    extend(&production, 10, 10..=60, 3600);
    extend(&drill, 20, 20..=45, 3600);

    for (timeline, retention_s) in [(&production, 5), (&drill, 20)] {
        let size = read(timeline).size();
        let pruned = prune_with(timeline, Some(timeline.number), retention_s);
        assert_eq!((pruned.blocking_retention_ms, read(timeline).size()), (Some(3_600_000), size));
    }

    assert_eq!(prune_with(&drill, Some(2), 5).blocking_retention_ms, None);
    assert_eq!(read(&drill).size(), (0, 0));
}

#[test]
fn a_live_timeline_is_trimmed_by_its_stored_retention_or_without_its_number() {
    for (named, retention_s, first) in [(Some(1), 35, 20), (Some(1), 25, 30), (None, 5, 50)] {
        let (_, [live, _]) = locked();
        extend(&live, 10, 10..=60, 25);

        assert_eq!(prune_with(&live, named, retention_s).blocking_retention_ms, None);
        assert_eq!(spans(&live), [(first, 60)]);
    }
}

#[test]
fn a_timeline_that_was_written_beside_a_later_one_has_not_ended_between_two_probes() {
    for (other_seconds, is_deleted) in [(20..=55, false), (20..=95, true), (40..=55, true)] {
        let (_, [first, other]) = locked();
        extend(&first, 10, 10..=31, 3600);
        extend(&other, *other_seconds.start(), other_seconds, 3600);

        prune_with(&first, Some(1), 5);
        assert_eq!(spans(&first), if is_deleted { vec![] } else { vec![(10, 31)] });
    }
}

#[test]
fn an_ended_timeline_stays_while_the_base_of_its_replacement_is_corrupt() {
    let (bucket, [lost, replacement]) = locked();
    extend(&lost, 10, 10..=15, 30);
    extend(&replacement, 100, 100..=101, 30);
    corrupt(&bucket.memory, &add_base(&replacement, 100));

    let policy = PruneOptions {
        initiator: PruneInitiator::Operator(Some(1)),
        retention_ms: None,
        is_dry_run: false,
    };
    let results = prune(&lost.bucket, policy).expect("it is up");

    assert!(results[0].corruption.is_some());
    assert_eq!(spans(&lost), [(10, 15)]);
}

#[test]
fn a_half_deleted_timeline_is_reported_and_the_operator_finishes_it() {
    let (_, [lost, replacement]) = locked();
    extend(&lost, 10, 10..=15, 30);
    extend(&replacement, 100, 100..=101, 30);
    let TimelineCatalog { bases, objects, .. } = read(&lost);
    lost.delete(&bases, &objects[..2]).expect("it is up");

    for by in unnamed() {
        let found = prune_by(&lost, by);
        assert_matches!(
            found[..],
            [ExpiredTimeline { timeline: 1, has_base: false, .. }],
            "{found:?}"
        );
        assert_eq!(read(&lost).objects, objects[2..]);
    }

    prune_by(&lost, PruneInitiator::Operator(Some(1)));
    assert_eq!(read(&lost).size(), (0, 0));
}

#[test]
fn the_latest_restore_and_a_start_scan_no_log_of_a_deleted_timeline() {
    let (bucket, both) = locked();
    let [lost, replacement] = &both;
    extend(lost, 10, 10..=19, 30);
    extend(replacement, 100, 100..=101, 30);
    prune_by(lost, PruneInitiator::Operator(Some(1)));

    // The restore and the archiver's start each scan only one delete marker: that of the deleted
    // base backup.
    bucket.scanned.store(0, Relaxed);
    let latest =
        ArchiveReader::open(&both, Some(RestorePoint::LATEST)).expect("it is up").locate(None);
    assert!(latest.is_ok_and(|point| (point.timeline, point.revision) == (2, 101)));
    assert_eq!(bucket.scanned.swap(0, Relaxed), 1);

    let start =
        ArchiverStart::read(&replacement.bucket, ArchiverCarryOver::default()).expect("it is up");
    assert_eq!(start.timeline.number, 2);
    assert_eq!(bucket.scanned.load(Relaxed), 1);
}

#[test]
fn an_overlap_ends_once_either_timeline_has_been_silent_for_its_retention() {
    for (living, silent) in [(0, 1), (1, 0)] {
        let (_, both) = locked();
        let open = || ArchiveReader::open(&both, Some(RestorePoint::LATEST)).expect("it is up");
        extend(&both[silent], 10, 10..=12, 30);
        extend(&both[living], 10, 10..=41, 5);
        assert!(
            open()
                .locate(None)
                .is_err_and(|it| matches!(it.reason, UnrestorableReason::Overlap(1)))
        );

        extend(&both[living], 10, 42..=45, 5);
        let reader = open();
        let number = both[living].number;
        assert!(reader.locate(None).is_ok_and(|it| (it.timeline, it.revision) == (number, 45)));
        assert_eq!(reader.age().map(|it| it.0), Some(number));
        assert!(reader.outlasted(&reader.catalogs[living]).is_some());
    }
}

/// Stores a timeline that begins at revision `first`, with a revision each second and a base backup
/// every tenth.
fn record(
    timeline: &ArchiveTimeline,
    first: u64,
    seconds: RangeInclusive<u64>,
    retention_s: Option<u64>,
) {
    let begin_s = *seconds.start();
    for (revision, second) in (first..).zip(seconds) {
        let time_ms = second * 1000;
        if revision > first {
            let mut segment = segment_of(event(revision), time_ms);
            segment.header.extent.hole_end = first;
            segment.header.uptime_ms = time_ms;
            segment.header.begin_ms = begin_s * 1000;
            segment.header.retention_ms = retention_s.map(|seconds| seconds * 1000);
            timeline.store(&segment, None).expect("it is up");
        }
        if (second - begin_s).is_multiple_of(10) {
            let base =
                BaseBackup { revision, time_ms, uptime_ms: time_ms, ..BaseBackup::default() };
            timeline.write_base(&base, &b"a backup"[..]).expect("it is up");
        }
    }
}

/// Returns the timeline that the error recommends if a restore of the latest state is rejected, or
/// else `None`.
fn advised(timelines: &[ArchiveTimeline]) -> Option<u32> {
    let [of_end, of_all] = [Some(RestorePoint::LATEST), None].map(|since| {
        let reader = ArchiveReader::open(timelines, since).expect("it is up");
        let error = reader.locate(None).err()?;
        assert_matches!(error.reason, UnrestorableReason::RolledBack);
        let higher =
            reader.pre_rollback_timeline(reader.catalog(error.timeline).expect("it is listed"));
        Some(higher.expect("it is the reason").timeline.number)
    });
    assert_eq!(of_end, of_all);
    of_end
}

#[test]
fn a_timeline_that_began_below_an_earlier_one_must_be_named_for_a_retention() {
    // The earlier timeline ends with revision 20 at second 29.
    for (situation, first, seconds, retention_s, asks) in [
        ("an empty cluster", 1, 31..=33, Some(60), true),
        ("one that has overtaken, also with a base", 1, 31..=85, Some(60), true),
        ("one that has outlived the retention", 1, 31..=90, Some(60), false),
        ("one that starts after a long outage", 1, 500..=503, Some(60), true),
        ("one that has run for the retention, and is still lower", 1, 31..=40, Some(5), false),
        ("an archive without a retention", 1, 31..=200, None, true),
        ("an earlier state without a bump", 19, 31..=33, Some(60), true),
        ("the last state without a bump", 20, 31..=33, Some(60), false),
        ("a restore with a bump", 1000, 31..=33, Some(60), false),
    ] {
        let (_, both) = locked();
        record(&both[0], 1, 10..=29, retention_s);
        record(&both[1], first, seconds, retention_s);
        assert_eq!(advised(&both), asks.then_some(1), "{situation}");
        assert_eq!(advised(&both[1..]), None, "{situation}");
    }
}

#[test]
fn pruning_hides_no_low_beginning_and_deletes_no_lost_state() {
    let (_, both) = locked();
    record(&both[0], 1, 10..=29, Some(600));
    record(&both[1], 1, 31..=85, Some(5));

    for by in unnamed() {
        prune_by(&both[0], by);
        assert!(spans(&both[1])[0].0 > 20);
        assert_eq!(spans(&both[0]).last().map(|span| span.1), Some(20));
        assert_eq!(advised(&both), Some(1), "{by:?}");
    }
}

#[test]
fn the_advice_skips_an_empty_cluster_but_not_a_restored_one() {
    for (first, expected) in [(1, 1), (1000, 2)] {
        let (_, [lost, second]) = locked();
        let all = [lost.clone(), second, ArchiveTimeline::new(&lost.bucket, 3)];
        record(&all[0], 1, 10..=29, Some(600));
        record(&all[1], first, 31..=85, Some(600));
        record(&all[2], 1, 90..=92, Some(600));
        assert_eq!(advised(&all), Some(expected));
    }
}

#[test]
fn the_latest_restore_and_routine_merges_scan_no_old_delete_markers() {
    let (bucket, [routine, whole]) = locked();
    let mut from = ArchivePosition::default();
    for second in (10..220).step_by(3) {
        for timeline in [&routine, &whole] {
            extend(timeline, 10, second..=second + 2, 1000);
        }
        merge(&whole, 4, ArchivePosition::default()).expect("it is up");
        bucket.scanned.store(0, Relaxed);
        from = merge(&routine, 4, from).expect("it is up").next;
        assert!(bucket.scanned.swap(0, Relaxed) < 70, "{second}");
        let latest = TimelineCatalog::read(&routine, Some(RestorePoint::LATEST))
            .expect("it is up")
            .locate(None);
        assert!(latest.is_ok_and(|it| it.revision == second + 2));
        assert!(bucket.scanned.load(Relaxed) < 15, "{second}");
    }
    assert_eq!(read(&routine).objects, read(&whole).objects);
}

#[test]
fn merging_continues_while_deletes_are_rejected_and_deletes_the_parts_later() {
    let (bucket, [timeline, _]) = locked();
    let mut from = ArchivePosition::default();
    bucket.rejects_deletes.store(true, Relaxed);
    for seconds in [10..=18, 19..=26, 27..=34] {
        extend(&timeline, 10, seconds, 1000);
        let merged = merge(&timeline, 4, from).expect("it is up");
        assert!(merged.pack_count >= 2 && merged.delete_error.is_some(), "{merged:?}");
        from = merged.next;
    }
    bucket.rejects_deletes.store(false, Relaxed);
    assert!(merge(&timeline, 4, from).is_ok_and(|it| it.delete_error.is_none()));
    assert_eq!(timeline.list(ArchivePosition::default()).expect("it is up").len(), 1 + 2 + 1);
    assert_eq!(spans(&timeline), [(10, 34)]);
}

#[test]
fn pruning_keeps_the_segment_that_joins_a_base_to_the_next_reconnect_point() {
    let (_, [timeline, _]) = locked();
    let mut after_reconnect = segment_of(event(11), 60_000);
    after_reconnect.header.extent.epoch = 2;
    for segment in [segment_of(event(10), 9000), after_reconnect] {
        timeline.store(&segment, None).expect("it is up");
    }
    add_base(&timeline, 10);
    let policy = PruneOptions {
        initiator: PruneInitiator::Operator(None),
        retention_ms: Some(5000),
        is_dry_run: false,
    };
    prune(&timeline.bucket, policy).expect("it is up");
    assert!(read(&timeline).replay_path(11).is_some());
}

#[test]
fn a_reconnect_point_joins_a_base_without_a_log_to_the_log_of_an_earlier_or_later_epoch() {
    for (base_epoch, log_epoch) in [(1, 0), (1, 3)] {
        let (_, [timeline, _]) = locked();
        for revision in 9..=12 {
            let mut segment = segment_of(event(revision), revision * 1000);
            segment.header.extent.epoch = log_epoch;
            timeline.store(&segment, None).expect("it is up");
        }
        let time_ms = 10_000;
        let uptime_ms = 10_000;
        let base = BaseBackup {
            revision: 10,
            epoch: base_epoch,
            time_ms,
            uptime_ms,
            ..BaseBackup::default()
        };
        timeline.write_base(&base, &b"a backup"[..]).expect("it is up");
        let mut catalog = read(&timeline);
        let wanted = Some(RestorePoint::Revision(12));
        assert!(
            catalog
                .locate(wanted)
                .is_err_and(|it| matches!(it.reason, UnrestorableReason::UnconfirmedReconnect))
        );
        catalog.trusts_reconnects = true;
        assert!(catalog.locate(wanted).is_ok_and(|it| it.replay_path.is_some()));
        assert!(catalog.locate(Some(RestorePoint::Revision(9))).is_err());
    }
}
