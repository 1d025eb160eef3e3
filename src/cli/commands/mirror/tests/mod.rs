//! Runs the mirror against a model of two clusters, under random writes, leases, compactions and
//! faults.

mod model;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use mokv::prng::Prng;

use super::follower::{MirrorFollower, MirrorStage};
use super::initial_scan::{ExistingKeyArgs, scan_target};
use super::ledger::{MirrorConflict, MirroredChange};
use model::{Model, Source, TTL_MS, Target, World};

const SEEDS: u64 = 60;
const STEP_MS: u64 = 10;
/// How long a run generates writes and faults.
const BUSY_MS: u64 = 15_000;
/// The number of keys that the source puts, with and without leases, and deletes.
const SERVICES: u64 = 200;
/// The number of keys that the source only overwrites. Other clients may delete them in the target.
const SETTINGS: u64 = 10;
/// Two keys that the source always writes together.
const PAIR: [&str; 2] = ["a-pair", "z-pair"];

/// Generates the writes of the programs that use the two clusters, and injects the faults.
struct Load {
    /// True if the target may be down for longer than a lease's time to live.
    has_long_outages: bool,
    writes: u64,
    leases: i64,
}

impl Load {
    fn put(&mut self, key: String, lease: i64) -> MirroredChange {
        self.writes += 1;
        MirroredChange { key: key.into(), value: Some(self.writes.to_string().into()), lease }
    }

    fn service(&mut self, number: u64, world: &mut World) -> MirroredChange {
        let leases = &world.source.leases;
        let lease = leases.iter().nth(world.prng.below(2 * leases.len() as u64 + 1) as usize);
        self.put(format!("service/{number}"), lease.copied().unwrap_or(0))
    }

    fn pair(&mut self) -> Vec<MirroredChange> {
        let put = self.put(String::new(), 0);
        PAIR.map(|key| MirroredChange { key: key.into(), ..put.clone() }).into()
    }

    fn write_source(&mut self, world: &mut World) {
        let delete = |key: Bytes| MirroredChange { key, value: None, lease: 0 };
        let number = world.prng.below(SERVICES);
        let changes = match world.prng.below(100) {
            0 => (0..SERVICES).map(|number| self.service(number, world)).collect(),
            1..6 => {
                self.leases += 1;
                world.source.leases.insert(self.leases);
                return;
            }
            6..9 => {
                let ended = world.source.leases.pop_first();
                let keys = world.source.keys.values().filter(|(_, put)| Some(put.lease) == ended);
                keys.map(|(_, put)| delete(put.key.clone())).collect()
            }
            9..14 => {
                let put = self.service(number, world);
                vec![put.clone(), delete(put.key)]
            }
            14..30 => vec![delete(format!("service/{number}").into())],
            30..45 => self.pair(),
            45..55 => vec![self.put(format!("setting/{}", number % SETTINGS), 0)],
            _ => vec![self.service(number, world)],
        };
        world.source.write(changes);
    }

    fn step(&mut self, world: &mut World, stage: MirrorStage) {
        (0..world.prng.below(3)).for_each(|_| self.write_source(world));

        let World { now_ms, prng, source, target } = world;
        let number = prng.below(SERVICES);
        let is_calm = *now_ms > target.down_until_ms + TTL_MS;
        match prng.below(1000) {
            0..4 => source.compacted = source.revision,
            4 if self.has_long_outages => target.down_until_ms = *now_ms + 2 * TTL_MS,
            5..8 if is_calm => target.down_until_ms = *now_ms + TTL_MS / 6,
            8 => source.down_until_ms = *now_ms + prng.below(2 * TTL_MS),
            9..20 => {
                let key = Bytes::from(format!("service/{number}"));
                target.put(key.clone(), "moved".into(), 0);
                target.foreign_writes.entry(key).or_insert(source.revision);
            }
            20..23 if stage == MirrorStage::Following => {
                let key = Bytes::from(format!("setting/{}", number % SETTINGS));
                target.keys.remove(&key);
                target.foreign_writes.entry(key).or_insert(source.revision);
            }
            _ => {}
        }
    }
}

/// Returns a source with keys, and a target that has some of them, as if an earlier mirror had
/// copied them.
fn world(seed: u64, load: &mut Load) -> World {
    let source = Source::default();
    let target = Target::default();
    let mut world = World { now_ms: 0, prng: Prng::new(seed), source, target };
    world.source.has_no_history = seed % 7 == 6;
    world.target.max_writes = if seed % 5 == 4 { 20 } else { usize::MAX };

    let settings = (0..SETTINGS).map(|number| load.put(format!("setting/{number}"), 0)).collect();
    world.source.write(settings);
    world.source.write(load.pair());
    for (_, put) in world.source.keys.values().take(seed as usize % 3) {
        world.target.put(put.key.clone(), put.value.clone().unwrap(), 0);
    }
    world
}

/// Runs a mirror until it has stopped, and checks the target.
fn run(seed: u64) -> World {
    let mut load = Load { has_long_outages: seed.is_multiple_of(2), writes: 0, leases: 0 };
    let model = Model(Rc::new(RefCell::new(world(seed, &mut load))));
    let follower = MirrorFollower::new(&model);
    let mut cx = Context::from_waker(Waker::noop());

    let mut surveying = pin!(scan_target(&follower.writer, ExistingKeyArgs::default()));
    while surveying.as_mut().poll(&mut cx).map(Result::unwrap).is_pending() {
        model.0.borrow_mut().now_ms += STEP_MS;
    }
    (0..300).for_each(|_| load.write_source(&mut model.0.borrow_mut()));

    let mut running = pin!(follower.run());
    loop {
        if let Poll::Ready(result) = running.as_mut().poll(&mut cx) {
            result.unwrap_or_else(|fault| panic!("seed {seed}: {fault:?}"));
            break;
        }

        let world = &mut *model.0.borrow_mut();
        let stage = follower.stage.get();
        if !matches!(stage, MirrorStage::Listing { .. }) {
            let [first, second] = PAIR.map(|key| &world.target.keys[key.as_bytes()].value);
            assert_eq!(first, second, "seed {seed}: the target shows half of a transaction");
        }

        world.now_ms += STEP_MS;
        world.target.expire(world.now_ms);
        assert!(world.now_ms < 10 * BUSY_MS, "seed {seed}: the mirror does not end");
        if world.now_ms < BUSY_MS {
            load.step(world, stage);
        } else if world.now_ms > world.source.down_until_ms.max(world.target.down_until_ms) {
            follower.writer.is_stopping.set(true);
        }
    }

    let conflicts = std::mem::take(&mut follower.writer.ledger.borrow_mut().conflicts);
    let world = model.0.replace(world(seed, &mut load));
    check(seed, &world, conflicts);
    assert!(
        load.has_long_outages || world.target.expired_keys == 0,
        "seed {seed}: a lease has expired"
    );
    world
}

fn check(seed: u64, World { source, target, .. }: &World, conflicts: Vec<MirrorConflict>) {
    let keys = BTreeSet::from_iter(source.keys.keys().chain(target.keys.keys()));
    for key in keys.into_iter().filter(|key| !target.foreign_writes.contains_key(*key)) {
        let original = source.keys.get(key).map(|(_, put)| (put.value.clone().unwrap(), put.lease));
        let copy = target.keys.get(key).map(|pair| (pair.value.clone(), pair.lease));
        assert_eq!(copy, original, "seed {seed}: {key:?}");
    }

    for (key, taken_at) in &target.foreign_writes {
        let is_put_later = source.keys.get(key).is_some_and(|(revision, _)| revision > taken_at);
        let is_reported = conflicts.contains(&MirrorConflict::PutSkipped(key.clone()));
        assert!(
            is_reported || !is_put_later,
            "seed {seed}: a put of {key:?} was left out in silence"
        );
    }
    for MirrorConflict::PutSkipped(key) | MirrorConflict::DeleteSkipped(key) in conflicts {
        assert!(
            target.foreign_writes.contains_key(&key),
            "seed {seed}: no other client has changed {key:?}"
        );
    }
}

#[test]
fn the_target_ends_as_the_source_apart_from_the_writes_of_its_own_clients() {
    let worlds = Vec::from_iter((0..SEEDS).map(run));
    assert!(worlds.iter().any(|world| world.target.expired_keys > 0), "no lease has expired");
    assert!(
        worlds.iter().all(|world| !world.target.foreign_writes.is_empty()),
        "a target had no writer"
    );
}
