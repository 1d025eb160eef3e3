//! Tests archives as they age: heirs, overlaps, and buckets that keep or refuse deletes.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::ops::{Range, RangeInclusive};
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::*;

/// A bucket with object lock, which counts the delete markers that listings scan.
#[derive(Default)]
struct Locked {
    memory: Memory,
    /// The wall clock. Without one, it is far in the future.
    now_ms: Mutex<Option<u64>>,
    markers: Mutex<BTreeSet<String>>,
    scanned: AtomicUsize,
    refuses_deletes: AtomicBool,
}

impl Bucket for Locked {
    fn now_ms(&self) -> u64 {
        self.now_ms.lock().expect("no panic").unwrap_or(self.memory.now_ms())
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        self.memory.folders()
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
        if self.refuses_deletes.load(Relaxed) {
            return Err(ErrorKind::PermissionDenied.into());
        }
        self.markers.lock().expect("no panic").extend(names.iter().cloned());
        self.memory.delete(names)
    }
}

/// Returns two timelines of one bucket.
fn locked() -> (Arc<Locked>, [Timeline; 2]) {
    let locked = Arc::new(Locked::default());
    let bucket: Arc<dyn Bucket> = locked.clone();
    (locked, [1, 2].map(|number| Timeline::new(&bucket, number)))
}

/// Stores a revision for each second, and a base for each tenth.
fn extend(timeline: &Timeline, begin_s: u64, seconds: RangeInclusive<u64>, retention_s: u64) {
    for second in seconds {
        let mut segment = segment_of(event(second), second * 1000);
        segment.head.begin_ms = begin_s * 1000;
        segment.head.retention_ms = Some(retention_s * 1000);
        timeline.store(&segment, None).expect("it is up");
        if second.is_multiple_of(10) {
            add_base(timeline, second);
        }
    }
}

#[test]
fn the_last_state_of_a_lost_cluster_stays_for_a_retention_after_its_heir_began() {
    let policy = Policy { by: Pruner::Operator(None), retention_ms: None, is_dry: false };
    for heir_retention_s in [5, 30, 90] {
        let (bucket, [lost, heir]) = locked();
        extend(&lost, 10, 10..=15, 30);
        for (seconds, left) in [(100..=101, 1), (102..=129, 1), (130..=131, 0)] {
            *bucket.now_ms.lock().expect("no panic") = Some(seconds.end() * 1000 + 200);
            extend(&heir, 100, seconds, heir_retention_s);
            prune(&heir.bucket, policy).expect("it is up");
            assert_eq!(spans(&lost), [(10, 15)].repeat(left), "{heir_retention_s}");
        }
    }
}

#[test]
fn an_outage_of_the_heir_does_not_count_for_its_retention() {
    let (_, [lost, heir]) = locked();
    extend(&lost, 10, 10..=15, 30);
    extend(&heir, 20, 20..=21, 30);
    let mut late = segment_of(event(22), 500_000);
    (late.head.begin_ms, late.head.retention_ms) = (20_000, Some(30_000));
    heir.store(&late, None).expect("it is up");
    let policy = Policy { by: Pruner::Operator(None), retention_ms: None, is_dry: false };
    prune(&heir.bucket, policy).expect("it is up");
    assert_eq!(spans(&lost), [(10, 15)]);
}

#[test]
fn an_overlap_ends_once_either_timeline_has_been_silent_for_its_retention() {
    for (living, silent) in [(0, 1), (1, 0)] {
        let (_, both) = locked();
        let open = || Reader::open(&both, Some(Moment::END)).expect("it is up");
        extend(&both[silent], 10, 10..=12, 30);
        extend(&both[living], 10, 10..=41, 5);
        assert!(open().locate(None).is_err_and(|it| matches!(it.reason, Reason::Overlap(1))));

        extend(&both[living], 10, 42..=45, 5);
        let (reader, number) = (open(), both[living].number);
        assert!(reader.locate(None).is_ok_and(|it| (it.timeline, it.revision) == (number, 45)));
        assert_eq!(reader.age().map(|it| it.0), Some(number));
        assert!(reader.outlasted(&reader.catalogs[living]).is_some());
    }
}

#[test]
fn the_latest_restore_and_routine_merges_scan_no_old_delete_markers() {
    let ((bucket, [routine, whole]), mut from) = (locked(), Position::default());
    for second in (10..220).step_by(3) {
        for timeline in [&routine, &whole] {
            extend(timeline, 10, second..=second + 2, 1000);
        }
        merge(&whole, 4, Position::default()).expect("it is up");
        bucket.scanned.store(0, Relaxed);
        from = merge(&routine, 4, from).expect("it is up").next;
        assert!(bucket.scanned.swap(0, Relaxed) < 70, "{second}");
        let latest = Catalog::read(&routine, Some(Moment::END)).expect("it is up").locate(None);
        assert!(latest.is_ok_and(|it| it.revision == second + 2));
        assert!(bucket.scanned.load(Relaxed) < 15, "{second}");
    }
    assert_eq!(read(&routine).links, read(&whole).links);
}

#[test]
fn merging_goes_on_while_deletes_are_refused_and_deletes_the_parts_later() {
    let ((bucket, [timeline, _]), mut from) = (locked(), Position::default());
    bucket.refuses_deletes.store(true, Relaxed);
    for seconds in [10..=18, 19..=26, 27..=34] {
        extend(&timeline, 10, seconds, 1000);
        let merged = merge(&timeline, 4, from).expect("it is up");
        assert!(merged.packs >= 2 && merged.undeleted.is_some(), "{merged:?}");
        from = merged.next;
    }
    bucket.refuses_deletes.store(false, Relaxed);
    assert!(merge(&timeline, 4, from).is_ok_and(|it| it.undeleted.is_none()));
    assert_eq!(timeline.list(Position::default()).expect("it is up").len(), 1 + 2 + 1);
    assert_eq!(spans(&timeline), [(10, 34)]);
}

#[test]
fn pruning_keeps_the_segment_that_joins_a_base_to_the_next_seam() {
    let (_, [timeline, _]) = locked();
    let mut after_seam = segment_of(event(11), 60_000);
    after_seam.head.extent.era = 2;
    for segment in [segment_of(event(10), 9000), after_seam] {
        timeline.store(&segment, None).expect("it is up");
    }
    add_base(&timeline, 10);
    let policy = Policy { by: Pruner::Operator(None), retention_ms: Some(5000), is_dry: false };
    prune(&timeline.bucket, policy).expect("it is up");
    assert!(read(&timeline).crossing(11).is_some());
}

#[test]
fn a_seam_joins_a_base_without_a_log_to_the_log_of_an_earlier_or_later_era() {
    for (base_era, log_era) in [(1, 0), (1, 3)] {
        let (_, [timeline, _]) = locked();
        for revision in 9..=12 {
            let mut segment = segment_of(event(revision), revision * 1000);
            segment.head.extent.era = log_era;
            timeline.store(&segment, None).expect("it is up");
        }
        let (time_ms, steady_ms) = (10_000, 10_000);
        let base = Base { revision: 10, era: base_era, time_ms, steady_ms, ..Base::default() };
        timeline.write_base(&base, &b"a backup"[..]).expect("it is up");
        let mut catalog = read(&timeline);
        let wanted = Some(Moment::Revision(12));
        assert!(catalog.locate(wanted).is_err_and(|it| matches!(it.reason, Reason::Seam)));
        catalog.trusts_seams = true;
        assert!(catalog.locate(wanted).is_ok_and(|it| it.crossing.is_some()));
        assert!(catalog.locate(Some(Moment::Revision(9))).is_err());
    }
}
