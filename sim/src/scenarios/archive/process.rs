//! A simulated archiver process. It drives the archiver's state machine as `mokv archive run` does.

use std::collections::VecDeque;
use std::io::Cursor;

use bytes::Bytes;
use mokv::backup::archive::{
    ArchiveTimeline, ArchiverAction, ArchiverCarryOver, ArchiverEndReason, ArchiverNotice,
    ArchiverStart, BaseBackup, BucketJob, EncodedEvents, SegmentSpool, SourceStatus,
    TimelineArchiver,
};
use mokv::backup::{BackupFormat, inspect};

use super::bucket::{BucketConnection, BucketUser};
use super::source::LEASES;
use super::{ArchiveModel, ArchiveWorld, FAN_IN};

/// An in-memory spool that holds at most two segments.
#[derive(Default)]
pub(super) struct MemorySpool(VecDeque<Bytes>);

impl SegmentSpool for MemorySpool {
    fn push(&mut self, bytes: &[u8]) -> bool {
        let has_space = self.0.len() < 2;
        self.0.extend(has_space.then(|| Bytes::copy_from_slice(bytes)));
        has_space
    }

    fn pop(&mut self) -> Option<Bytes> {
        self.0.pop_front()
    }
}

#[derive(Default)]
pub(super) struct ArchiverProcess {
    pub(super) archiver: Option<(TimelineArchiver<MemorySpool>, ArchiveTimeline)>,
    known: ArchiverCarryOver,
    retention_ms: Option<u64>,
    /// The index of the source's history, if the source is a restore drill or a foreign cluster
    /// instead of production.
    pub(super) drill: Option<usize>,
    /// While a watch is open: the index of the watched history, and the next revision to deliver.
    pub(super) watch: Option<(usize, u64)>,
    /// The archiver's actions that are in progress, each with the history that was being watched
    /// when it began.
    work: Vec<(ArchiverAction, Option<usize>)>,
    backup: Option<Bytes>,
    /// The revision at which the watch has resumed.
    resumed: Option<u64>,
    pub(super) paused_until_ms: u64,
    /// Until this time, the watch sends no events.
    pub(super) stalled_until_ms: u64,
}

impl ArchiverProcess {
    pub(super) fn new(retention_ms: Option<u64>, drill: Option<usize>) -> ArchiverProcess {
        ArchiverProcess { retention_ms, drill, ..ArchiverProcess::default() }
    }

    /// Collects the archiver's new actions, and then either completes one of them or delivers
    /// events from its watch.
    pub(super) fn step(&mut self, world: &ArchiveWorld, number: usize) {
        let now = || world.model().now(number);
        let Some((archiver, timeline)) = &mut self.archiver else {
            let bucket = BucketConnection::open(world, BucketUser::Archiver(number));
            let Ok(start) = ArchiverStart::read(&bucket, self.known.clone()) else { return };
            let timeline = start.timeline.clone();
            self.archiver = Some((
                TimelineArchiver::new(now(), start, self.retention_ms, MemorySpool::default()),
                timeline,
            ));
            return;
        };
        while let Some(action) = archiver.poll(now()) {
            let model = &mut *world.model();
            match &action {
                ArchiverAction::Run(BucketJob::Store(it, _)) => {
                    model.trace(format_args!("{number}: {:?}", it.header.extent))
                }
                action => model.trace(format_args!("{number}: {action:?}")),
            }
            let plan = model.plan;
            match action {
                ArchiverAction::Unwatch => {
                    self.watch = None;
                    self.work.retain(|it| !matches!(it.0, ArchiverAction::Watch(_)));
                }
                ArchiverAction::Report(ArchiverNotice::Hole(..)) => {
                    assert!(plan.compacts || plan.fills, "a hole without a cause");
                    model.seen.insert("hole");
                }
                ArchiverAction::Report(ArchiverNotice::Lost(_)) => drop(model.seen.insert("loss")),
                ArchiverAction::Report(ArchiverNotice::Replaced) => {
                    model.seen.insert("full volume");
                }
                ArchiverAction::Report(ArchiverNotice::Retention(..)) => {}
                ArchiverAction::End(end, known) => {
                    assert!(
                        !matches!(end, ArchiverEndReason::LeaveTimeline(_))
                            || plan.replaces
                            || plan.loses,
                        "{end:?}"
                    );
                    return *self = ArchiverProcess {
                        known,
                        ..ArchiverProcess::new(self.retention_ms, self.drill)
                    };
                }
                action => self.work.push((action, self.watch.map(|watch| watch.0))),
            }
        }
        let chosen = (world.below(self.work.len() as u64 + 1) as usize).checked_sub(1);
        match chosen.map(|at| self.work.remove(at)) {
            Some((ArchiverAction::Run(job), _)) => {
                let job = if let BucketJob::Merge(_, from) = job {
                    BucketJob::Merge(FAN_IN, from)
                } else {
                    job
                };
                if let BucketJob::Replace { base, .. } = &job {
                    world.model().replacements[number] = Some((timeline.number, base.revision));
                }
                let done = job.run(timeline, self.backup.clone().map(Cursor::new));
                world.model().replacements[number] = None;
                archiver.on_job_result(now(), done);
            }
            action => self.ask_source(&mut world.model(), number, action),
        }
    }

    fn ask_source(
        &mut self,
        model: &mut ArchiveModel,
        number: usize,
        action: Option<(ArchiverAction, Option<usize>)>,
    ) {
        let (archiver, _) = self.archiver.as_mut().expect("it runs");
        let now = model.now(number);
        let present = self.drill.unwrap_or(model.production);
        let source = &model.histories[present];
        let kind = model.plan.kind;
        let is_down = model.outage.is_some() && self.drill.is_none();
        match (action, &mut self.watch) {
            (Some((ArchiverAction::Watch(_), _)), _) | (None, Some(_)) if is_down => {
                self.watch = None;
                archiver.on_watch_closed(now);
            }
            (Some((ArchiverAction::Watch(from), _)), _) => {
                let cluster = source.cluster;
                let revision = source.last();
                archiver.on_watch_opened(
                    now,
                    SourceStatus { cluster, revision, has_random_id: kind == BackupFormat::Mokv },
                );
                self.watch = Some((present, from.unwrap_or(revision + 1)));
                self.resumed = from;
            }
            (Some((_download, watched)), _) => {
                self.backup = (watched == Some(present) && !is_down).then(|| source.backup(kind));
                let base = self.backup.as_ref().map(|bytes| {
                    let found = inspect(Cursor::new(bytes)).expect("it is intact");
                    let revision = found.revision;
                    let compacted = found.compacted;
                    BaseBackup {
                        revision,
                        compacted,
                        time_ms: now.wall_ms,
                        ..BaseBackup::default()
                    }
                });
                archiver.on_download(now, base);
            }
            (None, &mut Some((watched, next))) if watched != present || next < source.compacted => {
                self.watch = None;
                if watched == present {
                    archiver.on_watch_compacted(now);
                } else {
                    archiver.on_watch_closed(now);
                }
            }
            (None, Some((_, next))) => {
                archiver.on_probe(now, now, source.last());
                let count =
                    if model.now_ms < self.stalled_until_ms { 0 } else { 1 + model.prng.below(20) };
                let revisions = source.revisions.iter().skip(*next as usize).take(count as usize);
                // Imitate etcd 3.4: a watch that starts exactly at the compacted revision misses
                // the deletes of that revision.
                let dropped =
                    self.resumed.filter(|it| *it == source.compacted).map(u64::cast_signed);
                *next += revisions.len() as u64;
                let events = revisions.flat_map(|it| it.1.clone());
                let mut response = EncodedEvents::from_iter(
                    events.filter(|it| it.version > 0 || Some(it.mod_revision) != dropped),
                );
                while let Some(revision) = response.take_revision() {
                    archiver.on_revision(now, revision, &LEASES.into());
                }
            }
            (None, None) => {}
        }
    }
}
