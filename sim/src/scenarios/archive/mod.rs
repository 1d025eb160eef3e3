//! A seeded simulation of continuous archiving: two archivers write real bytes to one bucket, while
//! merges, pruning and restores run concurrently.
//!
//! In every seed the archivers crash, pause and lose their watches, and the bucket fails. The bits
//! of the seed enable the additional faults of [`ArchiveFaults`]. These properties must hold:
//!
//! - **exact restore**: each point that the archive lists as restorable has the keys and metadata
//!   of the model.
//! - **complete restore**: each stored revision of a single source history is restorable, if there
//!   is no gap since a base backup.
//! - **retention**: no deletion removes a restore point within the retention period. An idle
//!   cluster is not mistaken for a lost one.
//! - **last state**: no deletion removes the latest restore point of a timeline, unless the
//!   operator has named that timeline. On a full volume, an archiver that holds a later backup may
//!   fall back to the old base backup.
//! - **lag**: whatever an archiver reports as archived can be restored, and the archiver catches up
//!   once the faults end.
//!
//! `SEED=N` runs one seed and prints its events. `SEEDS=N` runs more.

mod bucket;
mod checks;
mod process;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use mokv::backup::BackupFormat;
use mokv::backup::archive::{
    ArchivePosition, ArchiveTimeline, ClockReading, PruneInitiator, PruneOptions, merge, prune,
};
use mokv::prng::Prng;

use self::bucket::{BucketConnection, BucketUser};
use self::process::ArchiverProcess;
use self::source::SourceHistory;

const SEEDS: u64 = 64;
/// Seeds that reach rare events. In the first, the reconnect point before a base backup is lost. In
/// the other two, a base backup replaces the log on a full volume, and the log continues across a
/// reconnect point.
const RARE_SEEDS: [u64; 3] = [331, 481, 864];
const START_MS: u64 = 1_800_000_000_000;
const FAULTS_MS: u64 = 200_000;
const RETENTION_MS: u64 = 40_000;
const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
const FAN_IN: usize = 5;

/// The faults of a seed.
#[derive(Clone, Copy, Debug)]
struct ArchiveFaults {
    kind: BackupFormat,
    compacts: bool,
    /// The source cluster is restored or rebuilt. Restore drills and foreign clusters also write to
    /// its archive.
    replaces: bool,
    /// The bucket loses objects.
    loses: bool,
    /// The amount by which a faulty wall clock is off, in ms.
    shift_ms: u64,
    /// The volume is full for a while.
    fills: bool,
    /// The source restarts, or is down for longer than the retention period. With `replaces`, it
    /// then comes back empty, possibly for only a few seconds.
    stops: bool,
}

struct ArchiveModel {
    plan: ArchiveFaults,
    prng: Prng,
    is_traced: bool,
    faults_have_ended: bool,
    /// The true time.
    now_ms: u64,
    /// The current error of each archiver's wall clock.
    shifts_ms: [i64; 2],
    /// The time at which the outermost step began. Other steps run nested within its calls to the
    /// bucket.
    step_began_ms: u64,
    histories: Vec<SourceHistory>,
    production: usize,
    idle_until_ms: u64,
    /// While the production cluster is down: the time at which the outage ends, and whether its
    /// data is lost.
    outage: Option<(u64, bool)>,
    /// The time at which the empty cluster that replaced a lost one is itself lost.
    replacement_dies_ms: Option<u64>,
    /// For each archiver that is replacing the log on a full volume by a new base backup: its
    /// timeline, and the revision of that backup.
    replacements: [Option<(u32, u64)>; 2],
    objects: BTreeMap<String, Bytes>,
    down_until_ms: u64,
    /// While the volume is full: the time at which that ends, and the limit for the total size of
    /// all objects.
    capacity: Option<(u64, usize)>,
    /// The time at which an object was last lost.
    lost_ms: u64,
    seen: BTreeSet<&'static str>,
}

impl ArchiveModel {
    fn now(&self, number: usize) -> ClockReading {
        let wall_ms = self.now_ms.saturating_add_signed(self.shifts_ms[number]);
        ClockReading { wall_ms, mono_ms: self.now_ms - START_MS }
    }

    fn used_bytes(&self) -> usize {
        self.objects.values().map(Bytes::len).sum()
    }

    fn trace(&self, event: std::fmt::Arguments<'_>) {
        if self.is_traced {
            eprintln!("{} {event}", self.now_ms - START_MS);
        }
    }

    fn replace_source(&mut self, next: SourceHistory) {
        self.histories[self.production].ended_ms = self.now_ms;
        self.production = self.histories.len();
        self.trace(format_args!("the source is cluster {} at {}", next.cluster, next.last()));
        self.histories.push(next);
    }

    fn stop_source(&mut self, until_ms: u64, is_lost: bool) {
        self.trace(format_args!("the source is down until {}", until_ms - START_MS));
        self.outage = Some((until_ms, is_lost));
    }

    fn end_outage(&mut self) {
        if let Some((_, true)) =
            self.outage.take_if(|it| it.0 <= self.now_ms || self.faults_have_ended)
        {
            let cluster = match self.plan.kind {
                BackupFormat::Etcd => self.histories[self.production].cluster,
                BackupFormat::Mokv => self.prng.next_u64(),
            };
            self.replace_source(SourceHistory { cluster, ..SourceHistory::new(self.now_ms) });
            self.seen.insert("empty heir");

            let life_ms = 1000 + self.prng.below(RETENTION_MS / 4);
            self.replacement_dies_ms = (self.prng.below(2) == 0).then_some(self.now_ms + life_ms);
        }
    }

    /// Injects one random event, if any: a write, compaction, outage or replacement of the source,
    /// or a fault of the bucket.
    fn inject_event(&mut self) {
        let ArchiveModel { plan, now_ms, production, .. } = *self;
        let source = &mut self.histories[production];
        let prng = &mut self.prng;
        match prng.below(3000) {
            0 => self.idle_until_ms = now_ms + prng.below(2 * RETENTION_MS),
            1 => self.down_until_ms = now_ms + prng.below(RETENTION_MS / 2),
            2 if plan.fills => self.capacity = Some((now_ms + 2 * RETENTION_MS, self.used_bytes())),
            _ if self.outage.is_some() => {}
            _ if self.replacement_dies_ms.is_some_and(|dies_ms| dies_ms <= now_ms) => {
                self.replacement_dies_ms = None;
                self.stop_source(now_ms + 2 * RETENTION_MS, true);
                self.seen.insert("dead heir");
            }
            3..=4 if plan.replaces => {
                let next = source.replaced(
                    now_ms,
                    plan.kind == BackupFormat::Etcd && prng.below(4) > 0,
                    prng,
                );
                self.replace_source(next);
            }
            5..=10 if plan.loses && !self.objects.is_empty() => {
                let among = if prng.below(3) == 0 { 2 } else { self.objects.len() as u64 };
                let name = self.objects.keys().nth_back(prng.below(among) as usize).cloned();
                self.trace(format_args!("lose {name:?}"));
                self.objects.remove(&name.unwrap_or_default());
                self.lost_ms = now_ms;
            }
            11..=40 if plan.compacts => {
                source.compacted =
                    source.compacted.max(source.last().saturating_sub(prng.below(4)));
            }
            41..=200 if now_ms >= self.idle_until_ms => {
                let value_bytes = if prng.below(1000) == 0 { 200_000 } else { 8 };
                let alive = self.histories.iter_mut().filter(|it| it.ended_ms == u64::MAX);
                alive.for_each(|it| it.write(now_ms, value_bytes, prng));
            }
            201 if plan.stops => {
                let until_ms = now_ms + RETENTION_MS + prng.below(RETENTION_MS);
                self.stop_source(until_ms, plan.replaces);
            }
            // Restart the source while the bucket is down, so that the base backup after the
            // reconnect has to wait for the bucket.
            202..=203 if plan.stops => {
                self.down_until_ms = now_ms + prng.below(RETENTION_MS / 2);
                self.stop_source(now_ms + 1000, false);
            }
            _ => {}
        }
    }

    fn inject_process_fault(&mut self, process: &mut ArchiverProcess, number: usize) {
        let ArchiveModel { plan, now_ms, .. } = *self;
        match self.prng.below(2000) {
            0..=3 => {
                process.drill.into_iter().for_each(|it| self.histories[it].ended_ms = now_ms);
                self.trace(format_args!("{number}: crash"));
                // With `replaces`, always pass the retention flag. Otherwise a new timeline could
                // inherit the short retention of a restore drill.
                let has_flag = self.prng.below(2) == 0 || plan.replaces;
                *process = ArchiverProcess::new(has_flag.then_some(RETENTION_MS), None);
            }
            4 => process.paused_until_ms = now_ms + self.prng.below(2 * RETENTION_MS),
            5..=6 => process.stalled_until_ms = now_ms + self.prng.below(20_000),
            7..=12 if process.watch.take().is_some() => {
                process.archiver.as_mut().expect("it watches").0.on_watch_closed(self.now(number));
            }
            13..=16 if plan.shift_ms > 0 && number == 0 => {
                self.shifts_ms[0] = (self.prng.below(3) as i64 - 1) * plan.shift_ms as i64;
                self.trace(format_args!("0: the clock is wrong by {}", self.shifts_ms[0]));
            }
            17 if plan.replaces && number == 1 && process.drill.is_none() => {
                let copy = self.histories[self.production].replaced(now_ms, false, &mut self.prng);
                *process = ArchiverProcess::new(Some(RETENTION_MS / 8), Some(self.histories.len()));
                self.trace(format_args!("1: a drill with cluster {}", copy.cluster));
                self.histories.push(SourceHistory { is_drill: true, ..copy });
            }
            // A foreign cluster archives to the same path. It is lost when its archiver next
            // crashes.
            18 if plan.replaces && number == 1 && process.drill.is_none() => {
                let cluster = self.prng.next_u64();
                *process = ArchiverProcess::new(Some(RETENTION_MS), Some(self.histories.len()));
                self.trace(format_args!("1: cluster {cluster} shares the path"));
                self.histories.push(SourceHistory { cluster, ..SourceHistory::new(now_ms) });
                self.seen.insert("shared path");
            }
            _ => {}
        }
    }
}

/// The shared state of the simulation. An archiver process stays locked while it waits for the
/// bucket, so nested steps cannot run it.
#[derive(Clone)]
struct ArchiveWorld(Arc<(Mutex<ArchiveModel>, [Mutex<ArchiverProcess>; 2])>);

impl ArchiveWorld {
    fn new(seed: u64, is_traced: bool) -> ArchiveWorld {
        let [is_etcd, compacts, replaces, loses, shifts, fills] =
            [0, 1, 2, 3, 4, 5].map(|bit| seed >> bit & 1 == 1);
        let kind = if is_etcd { BackupFormat::Etcd } else { BackupFormat::Mokv };
        let shift_ms = u64::from(shifts) * if seed.is_multiple_of(3) { 10_000 } else { YEAR_MS };
        let model = ArchiveModel {
            plan: ArchiveFaults {
                kind,
                compacts,
                replaces,
                loses,
                shift_ms,
                fills,
                stops: seed % 5 > 2,
            },
            prng: Prng::new(seed),
            is_traced,
            faults_have_ended: false,
            now_ms: START_MS,
            shifts_ms: [0; 2],
            step_began_ms: START_MS,
            histories: vec![SourceHistory::new(START_MS)],
            production: 0,
            idle_until_ms: 0,
            outage: None,
            replacement_dies_ms: None,
            replacements: [None; 2],
            objects: BTreeMap::new(),
            down_until_ms: 0,
            capacity: None,
            lost_ms: 0,
            seen: BTreeSet::new(),
        };
        model.trace(format_args!("{:?}", model.plan));
        ArchiveWorld(Arc::new((
            model.into(),
            [(); 2].map(|()| ArchiverProcess::new(Some(RETENTION_MS), None).into()),
        )))
    }

    fn model(&self) -> MutexGuard<'_, ArchiveModel> {
        self.0.0.try_lock().expect("the model is free")
    }

    fn processes(&self) -> impl Iterator<Item = MutexGuard<'_, ArchiverProcess>> {
        self.0.1.iter().map(|it| it.try_lock().expect("no step runs"))
    }

    fn below(&self, bound: u64) -> u64 {
        self.model().prng.below(bound)
    }

    fn step(&self) {
        let number = self.below(2) as usize;
        let elapsed_ms = 1 + self.below(100);
        let mut process = self.0.1[number].try_lock().ok();
        let mut model = self.model();
        model.now_ms += elapsed_ms;
        model.end_outage();
        if !model.faults_have_ended {
            model.inject_event();
            process.iter_mut().for_each(|it| model.inject_process_fault(it, number));
        }
        let process =
            process.filter(|it| it.paused_until_ms <= model.now_ms || model.faults_have_ended);
        drop(model);
        process.into_iter().for_each(|mut it| it.step(self, number));
    }

    /// Runs the simulation until `end_ms`, with operator commands and checks at random times.
    fn run_until(&self, end_ms: u64) {
        let plan = self.model().plan;

        while let now_ms = { self.model().now_ms }
            && now_ms < end_ms
        {
            self.model().step_began_ms = now_ms;
            let bucket = BucketConnection::open(self, BucketUser::Operator);
            match self.below(1000) {
                0 | 17..=18 => checks::check_restore_points(self, 20),
                1 => checks::check_concurrent_restore(self),
                2 if plan.shift_ms == 0 => self.prune(None),
                19 if plan.shift_ms == 0 && plan.replaces => {
                    let timelines = ArchiveTimeline::all(&bucket).expect("it is up");
                    let chosen = self.below(timelines.len() as u64 + 1) as usize;
                    self.prune(timelines.get(chosen).map(|timeline| timeline.number));
                }
                // Merge concurrently, as if a job from before an archiver's restart were still
                // running.
                3..=6 => ArchiveTimeline::all(&bucket)
                    .iter()
                    .flatten()
                    .for_each(|it| drop(merge(it, FAN_IN, ArchivePosition::default()))),
                7..=16 => self.check_lags(),
                _ => self.step(),
            }
        }
    }

    /// Runs `mokv archive prune`, for one timeline or for all.
    fn prune(&self, named: Option<u32>) {
        self.model().trace(format_args!("the operator prunes {named:?}"));
        let bucket =
            BucketConnection::open(self, named.map_or(BucketUser::Operator, BucketUser::Remover));
        let policy = PruneOptions {
            initiator: PruneInitiator::Operator(named),
            retention_ms: None,
            is_dry_run: false,
        };

        let results = prune(&bucket, policy).unwrap_or_default();
        if results.iter().any(|pruned| pruned.expired_timeline.is_some()) {
            self.model().seen.insert("outlived");
        }
    }

    /// Checks that the revision which each archiver reported as archived within the last second can
    /// be restored. Skipped once the bucket has lost an object.
    fn check_lags(&self) {
        let offered = checks::restorable(self);
        for process in self.processes() {
            let (model, Some((archiver, timeline))) = (self.model(), &process.archiver) else {
                continue;
            };
            let source = &model.histories[process.drill.unwrap_or(model.production)];
            let time_ms = START_MS + archiver.status().complete_until_ms.unwrap_or(0);
            if model.lost_ms == 0 && time_ms > source.began_ms.max(model.now_ms - 1000) {
                let claimed = (timeline.number, source.revision_at(time_ms));
                assert!(offered.contains(&claimed), "lag: {claimed:?} cannot be restored");
            }
        }
    }

    fn run(&self) {
        self.run_until(START_MS + FAULTS_MS);
        checks::check_restore_points(self, 3);
        let mut model = self.model();
        model.faults_have_ended = true;
        model.capacity = None;
        model.shifts_ms = [0; 2];
        let plan = model.plan;
        let end_ms = model.now_ms + 100_000;
        model.trace(format_args!("the faults end"));
        drop(model);
        self.run_until(end_ms);
        let reader = checks::status(self, BucketUser::Checker);
        for process in self.processes() {
            let Some((archiver, timeline)) = &process.archiver else { continue };
            let catalog = reader.catalog(timeline.number).expect("lag: the timeline is empty");
            let state = catalog.locate(None).and_then(|point| checks::restore(catalog, &point));
            let model = self.model();
            let source = &model.histories[process.drill.unwrap_or(model.production)];
            assert!(state.ok() == source.state(source.last()), "lag: the archive is outdated");
            let lag_ms = (end_ms - START_MS) as i64 - archiver.status().lag_from_ms.unwrap_or(0);
            assert!(lag_ms < 35_000, "lag: it stays at {lag_ms} ms");
            let tip = catalog.tip.expect("lag: the log is empty");
            let silent_ms = model.now_ms.saturating_sub(tip.extent.to_ms);
            let is_alive = tip.retention_ms.is_none_or(|it| silent_ms < it);
            assert!(is_alive, "retention: an idle timeline is silent for {silent_ms} ms");
            assert!(plan.loses || catalog.losses.is_empty(), "retention: {:?}", catalog.losses);
        }
    }
}

#[test]
fn listed_restore_points_restore_exactly_and_the_retention_holds() {
    let [one, count] = ["SEED", "SEEDS"].map(|name| std::env::var(name).ok()?.parse::<u64>().ok());
    let mut seen = BTreeSet::new();
    let mut failed = Vec::new();
    let seeds = BTreeSet::from_iter((0..count.unwrap_or(SEEDS)).chain(RARE_SEEDS));
    for seed in one.map_or(seeds, |seed| [seed].into()) {
        let world = ArchiveWorld::new(seed, one.is_some());
        match std::panic::catch_unwind(|| world.run()) {
            Ok(()) => {
                let reached = std::mem::take(&mut world.model().seen);
                world.model().trace(format_args!("the seed reaches {reached:?}"));
                seen.extend(reached);
                // Drop the processes to break the reference cycle: their bucket connections refer
                // to the world.
                world.processes().for_each(|mut it| *it = ArchiverProcess::default());
            }
            Err(_) => {
                eprintln!("SEED={seed} fails");
                failed.push(seed);
                assert!(count.is_some(), "SEED={seed}");
            }
        }
    }
    assert!(failed.is_empty(), "SEED={failed:?}");
    let all = [
        "dead heir",
        "empty heir",
        "exact time",
        "full volume",
        "hole",
        "loss",
        "outlived",
        "overlap",
        "pruning",
        "removal",
        "room for a base",
        "seam",
        "shared path",
        "warning",
    ];
    assert!(one.is_some() || seen == all.into(), "the seeds reach only {seen:?}");
}
