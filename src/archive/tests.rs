//! Runs two archivers by seed, while they, the source and the bucket fail, and restores every revision.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::*;
use crate::prng::Prng;

const SEEDS: u64 = 100;
const STEPS: usize = 2500;
const RETENTION_MS: u64 = 30_000;

type State = BTreeMap<Bytes, KeyValue>;

/// A bucket whose calls can fail before or after their effect.
#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Bytes>>,
    faults: Mutex<Option<Prng>>,
}

impl Memory {
    fn with<T>(&self, call: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> io::Result<T> {
        let mut faults = self.faults.lock().expect("no panic");
        let mut fails = || faults.as_mut().is_some_and(|prng| prng.below(40) == 0);
        let result = (!fails()).then(|| call(&mut self.objects.lock().expect("no panic")));
        result.filter(|_| !fails()).ok_or_else(|| io::Error::other("the bucket is down"))
    }
}

impl Bucket for Memory {
    fn folders(&self) -> io::Result<Vec<String>> {
        let folder = |name: &String| Some(name.split_once('/')?.0.to_owned());
        let mut folders: Vec<_> = self.with(|all| all.keys().filter_map(folder).collect())?;
        folders.dedup();
        Ok(folders)
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let folder = format!("{folder}/");
        self.with(|all| {
            let found = all.iter().filter_map(|it| Some((it.0.strip_prefix(&folder)?, it.1.len())));
            found.filter(|it| it.0 > after).for_each(|(name, len)| each(name, len as u64));
        })
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let bytes = self.with(|all| all.get(name).cloned())?.ok_or(io::ErrorKind::NotFound)?;
        Ok(range.map_or(bytes.clone(), |it| bytes.slice(it.start as usize..it.end as usize)))
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool> {
        self.with(|all| !all.contains_key(name) && all.insert(name.to_owned(), bytes).is_none())
    }

    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64> {
        let mut bytes = Vec::new();
        let len = content.read_to_end(&mut bytes)?;
        self.with(|all| all.insert(name.to_owned(), bytes.into())).map(|_| len as u64)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.with(|all| drop(all.remove(name)))
    }
}

/// A spool for two segments.
#[derive(Default)]
struct Queue(VecDeque<Bytes>);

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

/// The life of a source between two restores.
#[derive(Clone)]
struct History {
    cluster: u64,
    /// The time, the events and the resulting state of each revision from 0 on.
    revisions: Vec<(u64, Vec<KeyValue>, State)>,
    compacted: u64,
}

impl History {
    fn last(&self) -> u64 {
        self.revisions.len() as u64 - 1
    }
}

/// An archiver and the work of its driver. A backup is the number of its history, and a revision.
#[derive(Default)]
struct Process {
    archiver: Option<(Archiver<Queue>, Timeline)>,
    known: Known,
    /// The history and the next revision of the open watch.
    watch: Option<(usize, u64)>,
    jobs: Vec<(Action, Option<usize>)>,
    backup: usize,
    paused_until_ms: u64,
}

struct World {
    prng: Prng,
    now_ms: u64,
    memory: Arc<Memory>,
    bucket: Arc<dyn Bucket>,
    histories: Vec<History>,
    compacts: bool,
    restores: bool,
    large: Option<Bytes>,
}

fn apply(state: &mut State, events: &[KeyValue]) {
    for event in events {
        match event.version {
            0 => state.remove(&event.key),
            _ => state.insert(event.key.clone(), event.clone()),
        };
    }
}

impl World {
    fn new(seed: u64) -> World {
        let (memory, revisions) = (Arc::new(Memory::default()), vec![Default::default(); 2]);
        World {
            prng: Prng::new(seed),
            now_ms: 1 << 40,
            bucket: memory.clone(),
            memory,
            histories: vec![History { cluster: 1, revisions, compacted: 0 }],
            compacts: seed % 2 == 1,
            restores: seed % 4 >= 2,
            large: (seed % 50 == 9).then(|| vec![0; 5 << 20].into()),
        }
    }

    fn source(&mut self) -> &mut History {
        self.histories.last_mut().expect("there is one")
    }

    /// Commits a revision, which may change a key twice. One that only deletes can repeat after a
    /// restore, and hide it.
    fn write(&mut self) {
        let (revision, mut events) = (self.source().last() as i64 + 1, Vec::new());
        let mut state = self.source().revisions.last().expect("there is one").2.clone();
        for number in 0..=self.prng.below(3) {
            let key = Bytes::from(format!("k{}", self.prng.below(6)));
            let mut event = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
            let old = state.get(&event.key);
            if old.is_none() || self.prng.below(3) > 0 || self.restores && number == 0 {
                event.create_revision = old.map_or(revision, |old| old.create_revision);
                event.version = old.map_or(1, |old| old.version + 1);
                let large = self.large.clone().filter(|_| self.prng.below(60) == 0);
                event.value = large.unwrap_or_else(|| self.prng.next_u64().to_string().into());
                event.lease = self.prng.below(3) as i64;
            }
            apply(&mut state, std::slice::from_ref(&event));
            events.push(event);
        }
        let now_ms = self.now_ms;
        self.source().revisions.push((now_ms, events, state));
    }

    /// Restores the source to an earlier revision. With the same id, only a compared event shows that.
    fn restore(&mut self) {
        let mut history = self.source().clone();
        history.revisions.truncate(2 + self.prng.below(history.last()) as usize);
        history.compacted = history.compacted.min(history.last());
        let objects = self.memory.objects.lock().expect("no panic");
        let logs = objects.iter().filter(|(name, _)| name.contains("/log/"));
        let tips = BTreeMap::from_iter(logs.map(|(name, bytes)| (name.split('/').next(), bytes)));
        let has_bare_tip = tips.values().any(|it| Segment::decode(it).expect("intact").is_hole());
        if self.compacts || has_bare_tip || self.prng.below(2) == 0 {
            history.cluster = self.prng.next_u64();
        }
        self.histories.push(history);
    }

    fn disturb(&mut self, process: &mut Process) {
        match self.prng.below(600) {
            0..=2 => *process = Process::default(),
            3 => process.paused_until_ms = self.now_ms + self.prng.below(2 * RETENTION_MS),
            4..=9 if process.watch.take().is_some() => {
                process.archiver.as_mut().expect("it watches").0.closed(self.now_ms, false);
            }
            10..=19 if self.compacts => {
                let (behind, source) = (self.prng.below(4), self.source());
                source.compacted = source.compacted.max(source.last().saturating_sub(behind));
            }
            20 if self.restores => self.restore(),
            21..=120 => self.write(),
            _ => {}
        }
    }

    /// Lets a process take its actions, and finish one of them or read its watch.
    fn step(&mut self, process: &mut Process) {
        self.now_ms += self.prng.below(100);
        let Some((archiver, _)) = &mut process.archiver else {
            let start = Start::read(&self.bucket, process.known).ok();
            let timeline = start.as_ref().map(|start| start.timeline.clone());
            let archiver = start.map(|it| Archiver::new(it, RETENTION_MS, Queue::default()));
            process.archiver = archiver.zip(timeline);
            return;
        };
        while let Some(action) = archiver.poll(self.now_ms) {
            match action {
                Action::Unwatch => {
                    process.watch = None;
                    process.jobs.retain(|job| !matches!(job.0, Action::Watch(_)));
                }
                Action::ReportHole(..) => assert!(self.compacts, "a hole without a compaction"),
                Action::End(end) => {
                    assert!(
                        !matches!(end, End::Leave(_)) || self.restores,
                        "{end:?} without a restore"
                    );
                    let timeline = process.archiver.as_ref().expect("it runs").1.number;
                    process.known.learn(timeline, &end);
                    return *process = Process { known: process.known, ..Process::default() };
                }
                job => process.jobs.push((job, process.watch.map(|watch| watch.0))),
            }
        }
        match self.prng.below(process.jobs.len() as u64 + 1) as usize {
            0 => self.read_watch(process),
            job => {
                let (job, watched) = process.jobs.remove(job - 1);
                self.finish(process, job, watched);
            }
        }
    }

    fn read_watch(&mut self, process: &mut Process) {
        let (Some((archiver, _)), Some((watched, next))) =
            (&mut process.archiver, &mut process.watch)
        else {
            return;
        };
        let (history, is_gone) = (&self.histories[*watched], *watched + 1 < self.histories.len());
        if is_gone || *next < history.compacted {
            process.watch = None;
            return archiver.closed(self.now_ms, !is_gone);
        }
        archiver.probed(self.now_ms, history.last());
        let revisions = history.revisions.iter().skip(*next as usize);
        let revisions = revisions.take(1 + self.prng.below(20) as usize);
        *next += revisions.len() as u64;
        let events = Vec::from_iter(revisions.flat_map(|revision| revision.1.clone()));
        archiver.received(self.now_ms, &events, &[(1, 10), (2, 20)].into());
    }

    fn finish(&mut self, process: &mut Process, job: Action, watched: Option<usize>) {
        let (archiver, timeline) = process.archiver.as_mut().expect("it runs");
        let (now_ms, present) = (self.now_ms, self.histories.len() - 1);
        let source = &self.histories[present];
        match job {
            Action::Watch(from) => {
                archiver.opened(now_ms, source.cluster, source.last());
                let mut next = from.unwrap_or(source.last() + 1);
                let resumed = source.revisions.get(next as usize);
                if let Some((_, events, _)) = resumed.filter(|_| next >= source.compacted) {
                    // As etcd 3.4 does, the source drops the deletes of the compacted revision.
                    let mut events = events.clone();
                    events.retain(|event| event.version > 0 || next > source.compacted);
                    archiver.received(now_ms, &events, &BTreeMap::new());
                    next += 1;
                }
                process.watch = Some((present, next));
            }
            Action::Store(segment, previous) => {
                archiver.stored(now_ms, timeline.store(&segment, previous).ok());
            }
            Action::Download => {
                let base = Base { revision: source.last(), time_ms: now_ms, ..Base::default() };
                archiver.downloaded(now_ms, Some(base).filter(|_| watched == Some(present)));
                process.backup = present;
            }
            Action::Upload(base) => {
                let backup = process.backup.to_le_bytes();
                archiver.uploaded(now_ms, timeline.write_base(&base, &backup[..]).ok());
            }
            Action::Prune(cutoff_ms) => {
                let pruned = prune(&self.bucket, timeline.number, cutoff_ms);
                assert!(pruned.unwrap_or_default().losses.is_empty());
                archiver.pruned(now_ms);
            }
            other => unreachable!("{other:?} is no job"),
        }
    }

    /// Returns the state at a moment, from its best base and the log.
    fn read(&self, catalog: &Catalog, moment: Option<Moment>) -> (Point, State) {
        let point = catalog.locate(moment).expect("it is in a span");
        let (base, mut backup) = (catalog.bases_of(&point)[0], Vec::new());
        catalog.timeline.read_base(&base, &mut backup, |_| {}).expect("it is intact");
        let history = &self.histories[usize::from_le_bytes(backup.try_into().expect("8 bytes"))];
        let mut state = history.revisions[base.revision as usize].2.clone();
        let revisions = base.revision + 1..=point.revision;
        for read in catalog.segments(*revisions.start(), *revisions.end()) {
            let (segment, _) = read.expect("it is intact");
            for change in revisions.clone().filter_map(|revision| segment.change(revision)) {
                let leases = change.events.iter().map(|it| it.lease).filter(|id| *id != 0);
                leases.for_each(|id| assert_eq!(segment.leases[&id], id as u64 * 10));
                apply(&mut state, &change.events);
            }
        }
        (point, state)
    }

    /// Checks that all revisions of each span belong to one history, and that no time gives a later write.
    fn check_spans(&mut self) {
        *self.memory.faults.lock().expect("no panic") = None;
        for timeline in Timeline::all(&self.bucket).expect("it is up") {
            let catalog = Catalog::read(timeline.clone(), None).expect("it is up");
            for Span { first, last } in catalog.spans.clone() {
                let mut histories = Vec::from_iter(&self.histories);
                let step = if self.large.is_some() { 20 } else { 1 };
                for revision in (first.revision..=last.revision).step_by(step) {
                    let (_, state) = self.read(&catalog, Some(Moment::Revision(revision)));
                    let at = revision as usize;
                    histories.retain(|it| it.revisions.get(at).is_some_and(|it| it.2 == state));
                    assert!(!histories.is_empty(), "revision {revision} is wrong");
                }
                let time_ms = first.time_ms + self.prng.below(last.time_ms - first.time_ms + 1);
                let at = Some(Moment::Time(time_ms));
                let recent = Catalog::read(timeline.clone(), at).expect("it is up");
                let (point, state) = self.read(&recent, at);
                let mut revisions =
                    self.histories.iter().flat_map(|it| it.revisions.get(point.revision as usize));
                assert!(revisions.any(|it| it.0 <= time_ms && it.2 == state), "{point:?}");
            }
        }
    }
}

fn run(seed: u64) -> World {
    let (mut world, mut processes) = (World::new(seed), [(); 2].map(|()| Process::default()));
    for step in 0..STEPS {
        if step % 1000 == 0 {
            world.check_spans();
            *world.memory.faults.lock().expect("no panic") = Some(Prng::new(seed + step as u64));
        }
        let process = &mut processes[world.prng.below(2) as usize];
        world.disturb(process);
        world.now_ms += 1;
        if process.paused_until_ms <= world.now_ms {
            world.step(process);
        }
    }
    world.check_spans();
    let calm_ms = world.now_ms;
    let is_current =
        |it: &Process| it.archiver.as_ref().is_some_and(|it| it.0.progress().current_ms > calm_ms);
    while !processes.iter().all(is_current) {
        assert!(world.now_ms < calm_ms + 120_000, "the archivers do not catch up");
        processes.iter_mut().for_each(|process| world.step(process));
    }
    world.check_spans();
    let state = world.source().revisions.last().expect("there is one").2.clone();
    for (_, timeline) in processes.into_iter().filter_map(|it| it.archiver) {
        let catalog = Catalog::read(timeline, None).expect("it is up");
        assert!(world.read(&catalog, None).1 == state, "the end of the archive is outdated");
        if !world.compacts && !world.restores {
            let [span] = catalog.spans[..] else { panic!("not one span: {:?}", catalog.spans) };
            let is_pruned = catalog.first > 0;
            assert!(!is_pruned || span.first.time_ms <= world.now_ms - RETENTION_MS);
        }
    }
    world
}

/// `SEED=N` runs one seed.
#[test]
fn every_restorable_revision_equals_the_source_under_faults() {
    let seed: Option<u64> = std::env::var("SEED").ok().and_then(|it| it.parse().ok());
    let mut seen = [seed.is_some(); 3];
    for seed in seed.map_or(0..SEEDS, |seed| seed..seed + 1) {
        let world =
            std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| panic!("SEED={seed}"));
        let timeline = Timeline::all(&world.bucket).expect("it is up").pop().expect("there is one");
        let catalog = Catalog::read(timeline, None).expect("it is up");
        let found = [catalog.spans.len() > 1, catalog.timeline.number > 1, catalog.first > 0];
        seen = [0, 1, 2].map(|at| seen[at] || found[at]);
    }
    assert_eq!(seen, [true; 3], "a hole, a further timeline, and a pruning");
}

#[test]
fn a_lost_segment_is_named_with_the_nearest_intact_revisions() {
    let world = run(0);
    let read = || Catalog::read(Timeline::new(&world.bucket, 1), None).expect("it is up");
    let (intact, first) = (read(), read().spans[0].first.revision);
    for segment in intact.segments(first + 1, intact.last).map(|it| it.expect("intact").0).skip(1) {
        let name = intact.timeline.log_name(segment.first);
        let bytes = world.memory.with(|all| all.remove(&name)).expect("it is up").expect("listed");
        for wrong in [None, Some(bytes.slice(..bytes.len() - 1))] {
            let is_missed = wrong.is_none() && segment.last == intact.last;
            world
                .memory
                .with(|all| all.extend(wrong.map(|it| (name.clone(), it))))
                .expect("it is up");
            let catalog = read();
            let mut losses = catalog.segments(catalog.first, catalog.last).filter_map(Result::err);
            let Some((first, loss)) = losses.next() else {
                assert!(is_missed, "only the loss of the last object leaves no trace");
                continue;
            };
            assert!(loss.to_string().starts_with(&name) && losses.next().is_none(), "{loss}");
            let Unrestorable { before, after, .. } = catalog.broken(first, loss);
            assert_eq!(before, Some(segment.first - 1));
            for revision in [before, after].into_iter().flatten() {
                let (_, state) = world.read(&catalog, Some(Moment::Revision(revision)));
                assert!(state == world.histories[0].revisions[revision as usize].2);
            }
        }
        world.memory.with(|all| all.insert(name, bytes)).expect("it is up");
    }
}

#[test]
fn pruning_keeps_an_earlier_base_in_place_of_a_damaged_one() {
    let world = run(0);
    let timeline = Timeline::new(&world.bucket, 1);
    let [.., earlier, newest] = timeline.bases().expect("it is up")[..] else { panic!("too few") };
    let damage = |bytes: &mut Bytes| *bytes = [&bytes[..bytes.len() - 8], &[0; 8]].concat().into();
    world.memory.with(|all| all.get_mut(&timeline.base_name(&newest)).map(damage)).expect("up");
    assert_eq!(prune(&world.bucket, 1, u64::MAX).expect("it is up").losses.len(), 1);
    assert_eq!(timeline.bases().expect("it is up"), [earlier, newest]);
    let catalog = Catalog::read(timeline, None).expect("it is up");
    assert!(catalog.segments(earlier.revision + 1, catalog.last).all(|read| read.is_ok()));
}

#[test]
fn no_changed_byte_of_a_segment_goes_unnoticed() {
    let event = KeyValue { key: "k".into(), mod_revision: 7, ..KeyValue::default() };
    let changes = vec![Change { time_ms: 1, is_late: false, events: vec![event] }];
    let segment = Segment { first: 7, last: 7, changes, ..Segment::default() };
    let bytes = segment.encode();
    assert_eq!(Segment::decode(&bytes), Ok(segment.clone()));
    for at in 0..bytes.len() {
        let mut changed = bytes.to_vec();
        changed[at] ^= 1;
        assert!(
            Segment::decode(&changed).is_err() && Segment::decode(&bytes[..at]).is_err(),
            "{at}"
        );
    }
    assert!(Segment::decode(&Segment { last: 8, ..segment }.encode()).is_err());
}
