//! Checks of an archive: restores the points that it lists as restorable, and compares the results
//! with the model of the source cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};

use mokv::backup::archive::{
    ArchiveReader, ArchiveReaderHost, ArchiveSegment, ArchiveTimeline, ResolvedPoint,
    RestorableSpan, RestorePoint, TimelineCatalog, UnrestorablePoint, UnrestorableReason,
};
use mokv::backup::{BackupFormat, ProgressFn, RestoreTarget, load};
use mokv::store::{KeyValueContent, messages};

use super::bucket::{BucketConnection, BucketUser};
use super::source::{KeyState, LEASES, SourceHistory};
use super::{ArchiveModel, ArchiveWorld, RETENTION_MS, YEAR_MS};

/// How far a restore to a point in time may miss that time without a warning, in ms.
const TOLERANCE_MS: u64 = 2000;

struct InMemoryHost;

impl ArchiveReaderHost for InMemoryHost {
    type TempFile = Cursor<Vec<u8>>;

    fn temp_file(&self) -> io::Result<Self::TempFile> {
        Ok(Cursor::default())
    }

    fn memory_bytes(&self) -> usize {
        usize::MAX
    }

    fn progress(&self) -> impl ProgressFn {
        |_, _, _| {}
    }
}

pub(super) fn status(world: &ArchiveWorld, user: BucketUser) -> ArchiveReader {
    let timelines = ArchiveTimeline::all(&BucketConnection::open(world, user)).expect("it is up");
    ArchiveReader::open(&timelines, None).expect("it is up")
}

/// Restores `point` into a store, and returns the store's keys.
pub(super) fn restore(
    catalog: &TimelineCatalog,
    point: &ResolvedPoint,
) -> Result<KeyState, UnrestorablePoint> {
    let parts = catalog
        .backup(point, &InMemoryHost)?
        .restore(&RestoreTarget::unlimited(BackupFormat::Mokv), |_, _, _| {});
    let store = parts.and_then(|it| load(it.1)).unwrap_or_else(|it| panic!("exact restore: {it}"));
    let keys = ["origin", "k0", "k1", "k2", "k3", "k4", "k5"];
    let versions = Vec::from_iter(keys.iter().filter_map(|key| store.get(key.as_bytes())).cloned());
    let leases = Vec::from_iter(store.leases().map(|it| (it.id, it.ttl_s)));
    let found = (store.revision().0, store.len(), &leases[..]);
    assert!(
        found == (point.revision, versions.len(), &LEASES[..]),
        "exact restore: {found:?} at {point:?}"
    );
    Ok(messages(&versions, KeyValueContent::Full)
        .into_iter()
        .map(|it| (it.key.clone(), it))
        .collect())
}

/// Restores `point`, and checks that some source history that satisfies `is_candidate` had exactly
/// these keys at that revision.
fn compare(
    world: &ArchiveWorld,
    catalog: &TimelineCatalog,
    point: &ResolvedPoint,
    is_candidate: impl Fn(&SourceHistory) -> bool,
) -> Result<(), UnrestorablePoint> {
    let state = Some(restore(catalog, point)?);
    let model = world.model();
    let is_real =
        model.histories.iter().any(|it| is_candidate(it) && it.state(point.revision) == state);
    assert!(is_real, "exact restore: the source never had the keys of {point:?}");
    Ok(())
}

/// Checks restores by revision and by time: both ends of each restorable span, and a sample of one
/// in `step` of the revisions and of the seconds.
pub(super) fn check_restore_points(world: &ArchiveWorld, step: usize) {
    let reader = status(world, BucketUser::Checker);
    let (plan, now_ms) = {
        let model = world.model();
        (model.plan, model.now_ms)
    };
    for catalog in &reader.catalogs {
        for RestorableSpan { first, last, .. } in &catalog.spans {
            let some = (first.revision + 1 + world.below(step as u64)..last.revision).step_by(step);
            for revision in some.chain([first.revision, last.revision]) {
                let point = catalog.locate(Some(RestorePoint::Revision(revision)));
                let restored = point.and_then(|point| compare(world, catalog, &point, |_| true));
                restored
                    .unwrap_or_else(|why| panic!("exact restore: revision {revision}: {why:?}"));
            }
        }
    }
    check_stored_revisions(world);
    let restorable = revisions(&reader);
    for time_ms in (now_ms - 2 * RETENTION_MS..now_ms).step_by(1000 * step) {
        let at = Some(RestorePoint::Time(time_ms));
        let located = reader.locate(at).or_else(|why| match why.reason {
            // The source was rolled back, so select the timeline explicitly, as an operator would.
            UnrestorableReason::RolledBack if plan.replaces || plan.loses => {
                reader.catalog(why.timeline).expect("it is listed").locate(at)
            }
            _ => Err(why),
        });
        let point = match located {
            Ok(point) => point,
            Err(UnrestorablePoint { reason: UnrestorableReason::Overlap(_), .. })
                if plan.replaces || plan.loses =>
            {
                world.model().seen.insert("overlap");
                continue;
            }
            Err(why) => {
                let has_it =
                    |it: &RestorableSpan| (it.first.time_ms..=it.last.time_ms).contains(&time_ms);
                let is_offered =
                    reader.catalog(why.timeline).is_some_and(|it| it.spans.iter().any(has_it));
                assert!(!is_offered || plan.shift_ms > 0, "exact restore: time {time_ms}: {why:?}");
                continue;
            }
        };
        // A reader cannot detect a clock that is wrong by only seconds, so exactness is required
        // only without such an error.
        let is_exact = point.warning.is_none() && plan.shift_ms.is_multiple_of(YEAR_MS);
        let from_ms = time_ms - TOLERANCE_MS;
        let to_ms = time_ms + TOLERANCE_MS;
        let had_it = |it: &SourceHistory| {
            let revisions = it.revision_at(from_ms)..=it.revision_at(time_ms);
            it.began_ms <= to_ms && from_ms <= it.ended_ms && revisions.contains(&point.revision)
        };
        world.model().seen.insert(if is_exact { "exact time" } else { "warning" });
        let catalog = reader.catalog(point.timeline).expect("it is listed");
        let restored = compare(world, catalog, &point, |it| !is_exact || had_it(it));
        // The source may have been replaced while the archiver was disconnected. Only the restore
        // itself detects that, and then fails.
        let may_fail = plan.replaces && !restorable.contains(&(point.timeline, point.revision));
        assert!(restored.is_ok() || may_fail, "exact restore: time {time_ms}: {restored:?}");
    }
}

/// Returns the revisions in a timeline's log objects, decoded directly instead of through a
/// catalog.
fn logged(model: &ArchiveModel, timeline: u32) -> BTreeSet<u64> {
    let folder = format!("timeline-{timeline}/log/");
    let mut changes = BTreeSet::new();
    let mut holes = BTreeSet::new();
    for (_, bytes) in model.objects.iter().filter(|it| it.0.starts_with(&folder)) {
        let mut rest = bytes.clone();
        while !rest.is_empty() {
            let extent = ArchiveSegment::take(&mut rest).expect("it is intact").header.extent;
            let revisions = if extent.is_hole() { &mut holes } else { &mut changes };
            revisions.extend(extent.start.revision..extent.end.revision);
        }
    }
    // A delayed archiver may have written a segment into a range that is marked as a hole. Such a
    // segment is not part of the log.
    &changes - &holes
}

/// Checks that stored revisions are restorable even if no span lists them. For each base backup,
/// restores the first and the last such revision that follow it without a gap.
fn check_stored_revisions(world: &ArchiveWorld) {
    let reader = status(world, BucketUser::Checker);
    let restorable = revisions(&reader);
    for mut catalog in reader.catalogs {
        let model = world.model();
        let number = catalog.timeline.number;
        let sources = model.histories.iter().filter(|it| it.cluster == catalog.cluster());
        let is_whole = sources.count() == 1 && model.lost_ms == 0;
        let logged = logged(&model, number);
        drop(model);
        let bases = BTreeSet::from_iter(catalog.bases.iter().map(|it| it.revision));
        for &base in &bases {
            let end = (base + 1..u64::MAX).find(|it| !logged.contains(it) || bases.contains(it));
            let end = end.expect("the log ends");
            catalog.trusts_reconnects = is_whole && !logged.contains(&end);
            let mut unlisted = (base + 1..end).filter(|it| !restorable.contains(&(number, *it)));
            for revision in [unlisted.next(), unlisted.next_back()].into_iter().flatten() {
                let point = catalog.locate(Some(RestorePoint::Revision(revision)));
                match point.and_then(|point| compare(world, &catalog, &point, |_| true)) {
                    Ok(()) => drop(world.model().seen.insert("seam")),
                    Err(why) => {
                        assert!(!is_whole, "complete restore: revision {revision}: {why:?}")
                    }
                }
            }
        }
    }
}

/// Restores the latest point while the archivers merge and prune concurrently.
pub(super) fn check_concurrent_restore(world: &ArchiveWorld) {
    let Some(catalog) = status(world, BucketUser::Operator).catalogs.pop() else { return };
    let Some(RestorableSpan { last, .. }) = catalog.spans.last() else { return };
    if let Err(why) =
        catalog.locate(None).and_then(|point| compare(world, &catalog, &point, |_| true))
    {
        let is_left = restorable(world)
            .iter()
            .any(|it| (it.0, it.1) == (catalog.timeline.number, last.revision));
        let plan = world.model().plan;
        assert!(!is_left || plan.loses, "exact restore: beside the archivers: {why:?}");
    }
}

/// Returns every pair of timeline and revision that the archive lists as restorable.
pub(super) fn restorable(world: &ArchiveWorld) -> BTreeSet<(u32, u64)> {
    revisions(&status(world, BucketUser::Checker))
}

fn revisions(reader: &ArchiveReader) -> BTreeSet<(u32, u64)> {
    let spans = reader
        .catalogs
        .iter()
        .flat_map(|it| it.spans.iter().map(|span| (it.timeline.number, span)));
    spans
        .flat_map(|(number, it)| (it.first.revision..=it.last.revision).map(move |it| (number, it)))
        .collect()
}

/// Returns the latest restorable revision of each timeline, both without and with `--cross-seams`.
fn last_states(reader: &mut ArchiveReader) -> BTreeMap<(u32, bool), u64> {
    let mut states = BTreeMap::new();
    for catalog in &mut reader.catalogs {
        for crosses_reconnects in [false, true] {
            catalog.trusts_reconnects = crosses_reconnects;
            if let Ok(point) = catalog.locate(None) {
                states.insert((point.timeline, crosses_reconnects), point.revision);
            }
        }
    }

    states
}

/// Checks that a deletion by `user` has not lowered the latest restorable revision of any timeline.
fn assert_keeps_last_states(
    model: &mut ArchiveModel,
    user: BucketUser,
    before: &BTreeMap<(u32, bool), u64>,
    after: &BTreeMap<(u32, bool), u64>,
) {
    for (key @ &(timeline, _), revision) in before {
        let left = after.get(key);
        if left >= Some(revision) {
            continue;
        }

        match user {
            BucketUser::Remover(named) if named == timeline => drop(model.seen.insert("removal")),
            BucketUser::Archiver(number)
                if left.is_some()
                    && model.replacements[number]
                        .is_some_and(|(own, held)| own == timeline && held >= *revision) =>
            {
                model.seen.insert("room for a base");
            }
            _ => {
                panic!("last state: timeline {timeline} goes from revision {revision} to {left:?}")
            }
        }
    }
}

/// Runs `delete`, and checks that it removes neither the latest restorable state of a timeline, nor
/// a revision that was current within the retention period, measured in true time.
pub(super) fn check_deletion(world: &ArchiveWorld, user: BucketUser, delete: impl FnOnce()) {
    let mut reader = status(world, BucketUser::Checker);
    let last_before = last_states(&mut reader);
    delete();
    let mut rest = status(world, BucketUser::Checker);
    let last_after = last_states(&mut rest);

    // Skip the checks if the bucket lost an object during this step: an object can be lost after it
    // was verified, but before the objects that it replaces are deleted.
    let model = &mut *world.model();
    if model.lost_ms >= model.step_began_ms {
        return;
    }
    assert_keeps_last_states(model, user, &last_before, &last_after);

    let before = revisions(&reader);
    let after = revisions(&rest);
    assert!(before.is_empty() || !after.is_empty(), "retention: nothing is left");
    // Tolerate a wall clock that is wrong by seconds. After a restart, the archiver's monotonic
    // clock can have the same error, so it goes unnoticed.
    let error_ms = model.plan.shift_ms % YEAR_MS;
    for &(timeline, revision) in before.difference(&after) {
        let cluster = reader.catalog(timeline).map_or(0, TimelineCatalog::cluster);
        let until = revision + u64::from(before.contains(&(timeline, revision + 1)));
        let has_expired = |it: &SourceHistory| {
            let is_old = it
                .revisions
                .get(until as usize)
                .is_some_and(|it| it.0 + RETENTION_MS <= model.now_ms + error_ms);
            [0, it.cluster].contains(&cluster) && (is_old || it.is_drill)
        };
        assert!(
            model.histories.iter().any(has_expired),
            "retention: revision {revision} of timeline {timeline} is deleted"
        );
        model.seen.insert("pruning");
    }
}
