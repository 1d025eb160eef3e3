//! A simulated archiver process. It drives the archiver's state machine as `mokv archive run` does.

use std::collections::VecDeque;
use std::io::Cursor;

use bytes::Bytes;
use mokv::backup::archive::{
    Action, Archiver, Base, End, Events, Job, Known, Notice, Source, Spool, Start, Timeline,
};
use mokv::backup::{Kind, inspect};

use super::bucket::{Connection, User};
use super::source::LEASES;
use super::{FAN_IN, Model, World};

/// An in-memory spool that holds at most two segments.
#[derive(Default)]
pub(super) struct Queue(VecDeque<Bytes>);

impl Spool for Queue {
    fn push(&mut self, bytes: &[u8]) -> bool {
        let has_room = self.0.len() < 2;
        self.0.extend(has_room.then(|| Bytes::copy_from_slice(bytes)));
        has_room
    }

    fn pop(&mut self) -> Option<Bytes> {
        self.0.pop_front()
    }
}

#[derive(Default)]
pub(super) struct Process {
    pub(super) archiver: Option<(Archiver<Queue>, Timeline)>,
    known: Known,
    retention_ms: Option<u64>,
    /// The index of the source's history, if the source is a restore drill or a foreign cluster instead of production.
    pub(super) drill: Option<usize>,
    /// While a watch is open: the index of the watched history, and the next revision to deliver.
    pub(super) watch: Option<(usize, u64)>,
    /// The archiver's actions that are in progress, each with the history that was being watched when it began.
    work: Vec<(Action, Option<usize>)>,
    backup: Option<Bytes>,
    /// The revision at which the watch has resumed.
    resumed: Option<u64>,
    pub(super) paused_until_ms: u64,
    /// Until this time, the watch sends no events.
    pub(super) stalled_until_ms: u64,
}

impl Process {
    pub(super) fn new(retention_ms: Option<u64>, drill: Option<usize>) -> Process {
        Process { retention_ms, drill, ..Process::default() }
    }

    /// Collects the archiver's new actions, and then either completes one of them or delivers events from its watch.
    pub(super) fn step(&mut self, world: &World, number: usize) {
        let now = || world.model().now(number);
        let Some((archiver, timeline)) = &mut self.archiver else {
            let bucket = Connection::open(world, User::Archiver(number));
            let Ok(start) = Start::read(&bucket, self.known.clone()) else { return };
            let timeline = start.timeline.clone();
            self.archiver =
                Some((Archiver::new(now(), start, self.retention_ms, Queue::default()), timeline));
            return;
        };
        while let Some(action) = archiver.poll(now()) {
            let model = &mut *world.model();
            match &action {
                Action::Run(Job::Store(it, _)) => {
                    model.trace(format_args!("{number}: {:?}", it.head.extent))
                }
                action => model.trace(format_args!("{number}: {action:?}")),
            }
            let plan = model.plan;
            match action {
                Action::Unwatch => {
                    self.watch = None;
                    self.work.retain(|it| !matches!(it.0, Action::Watch(_)));
                }
                Action::Report(Notice::Hole(..)) => {
                    assert!(plan.compacts || plan.fills, "a hole without a cause");
                    model.seen.insert("hole");
                }
                Action::Report(Notice::Lost(_)) => drop(model.seen.insert("loss")),
                Action::Report(Notice::Replaced) => drop(model.seen.insert("full volume")),
                Action::Report(Notice::Retention(..)) => {}
                Action::End(end, known) => {
                    assert!(
                        !matches!(end, End::Leave(_)) || plan.replaces || plan.loses,
                        "{end:?}"
                    );
                    return *self =
                        Process { known, ..Process::new(self.retention_ms, self.drill) };
                }
                action => self.work.push((action, self.watch.map(|watch| watch.0))),
            }
        }
        let chosen = (world.below(self.work.len() as u64 + 1) as usize).checked_sub(1);
        match chosen.map(|at| self.work.remove(at)) {
            Some((Action::Run(job), _)) => {
                let job =
                    if let Job::Merge(_, from) = job { Job::Merge(FAN_IN, from) } else { job };
                if let Job::Replace { base, .. } = &job {
                    world.model().replacements[number] = Some((timeline.number, base.revision));
                }
                let done = job.run(timeline, self.backup.clone().map(Cursor::new));
                world.model().replacements[number] = None;
                archiver.finished(now(), done);
            }
            action => self.ask_source(&mut world.model(), number, action),
        }
    }

    fn ask_source(
        &mut self,
        model: &mut Model,
        number: usize,
        action: Option<(Action, Option<usize>)>,
    ) {
        let (archiver, _) = self.archiver.as_mut().expect("it runs");
        let now = model.now(number);
        let present = self.drill.unwrap_or(model.production);
        let source = &model.histories[present];
        let kind = model.plan.kind;
        let is_down = model.outage.is_some() && self.drill.is_none();
        match (action, &mut self.watch) {
            (Some((Action::Watch(_), _)), _) | (None, Some(_)) if is_down => {
                self.watch = None;
                archiver.closed(now, false);
            }
            (Some((Action::Watch(from), _)), _) => {
                let cluster = source.cluster;
                let revision = source.last();
                archiver
                    .opened(now, Source { cluster, revision, has_random_id: kind == Kind::Mokv });
                self.watch = Some((present, from.unwrap_or(revision + 1)));
                self.resumed = from;
            }
            (Some((_download, watched)), _) => {
                self.backup = (watched == Some(present) && !is_down).then(|| source.backup(kind));
                let base = self.backup.as_ref().map(|bytes| {
                    let found = inspect(Cursor::new(bytes)).expect("it is intact");
                    let revision = found.revision;
                    let compacted = found.compacted;
                    Base { revision, compacted, time_ms: now.wall_ms, ..Base::default() }
                });
                archiver.downloaded(now, base);
            }
            (None, &mut Some((watched, next))) if watched != present || next < source.compacted => {
                self.watch = None;
                archiver.closed(now, watched == present);
            }
            (None, Some((_, next))) => {
                archiver.probed(now, now, source.last());
                let count =
                    if model.now_ms < self.stalled_until_ms { 0 } else { 1 + model.prng.below(20) };
                let revisions = source.revisions.iter().skip(*next as usize).take(count as usize);
                // Imitate etcd 3.4: a watch that starts exactly at the compacted revision misses the deletes of that revision.
                let dropped =
                    self.resumed.filter(|it| *it == source.compacted).map(u64::cast_signed);
                *next += revisions.len() as u64;
                let events = revisions.flat_map(|it| it.1.clone());
                let mut response = Events::from_iter(
                    events.filter(|it| it.version > 0 || Some(it.mod_revision) != dropped),
                );
                while let Some(revision) = response.take_revision() {
                    archiver.received(now, revision, &LEASES.into());
                }
            }
            (None, None) => {}
        }
    }
}
