//! Runs the mirror's state machine against a model of two clusters, under seeded writes and faults.
//!
//! The invariant is that exit code 0 implies an exact copy, and that the mirror never changes the
//! key of a moved program. A key that differs at a start is excused only if the operator keeps it,
//! and one whose lease has ended only if the history is compacted and the mirror names it.
//!
//! Each seed enables some of these faults: late and lost writes, restarts of the mirror, moved
//! programs, a source that drops events, a target that loses data, long outages, and low limits.
//! `MIRROR_SEEDS=N` runs more seeds.

mod clusters;
mod world;

use std::collections::BTreeSet;

use bytes::Bytes;
use mokv::prng::Prng;
use mokv_client::{KeyValue, PutRequest};

use super::machine::messages::MirrorInput;
use super::machine::settings::{DifferingKeysAction, ExistingKeyArgs, ExtraKeysAction};
use crate::cli::quoting::quote;
use clusters::{CHECKPOINT_KEY, ModelKeys, ModelSource, ModelTarget, ModelWrite};
use world::{Faults, MAX_LATE_MS, Mechanism, MirrorRun, TTL_MS, World};

const SEEDS: u64 = 80;
const STEP_MS: u64 = 10;
/// The time for which a seed generates faults. The operator then stops the mirror.
const BUSY_MS: u64 = 10_000;
/// The number of keys that the source puts, with and without leases, and deletes.
const SERVICES: u64 = 100;
/// The number of keys that the source only overwrites. Moved programs may delete them.
const SETTINGS: u64 = 10;
/// The number of jobs in a queue, whose keys are always new.
const JOBS: u64 = 60;
/// Two keys that the source always writes together.
const PAIR: [&str; 2] = ["a-pair", "z-pair"];

/// The programs, the operator and the faults of one seed.
struct Scenario {
    world: World,
    /// If true, the source only puts and deletes one short-lived key after another. Later writes
    /// of the same keys would reveal most mistakes, which otherwise stay silent.
    is_quiet: bool,
    has_moved_programs: bool,
    has_restarts: bool,
    has_long_outages: bool,
    loses_data: bool,
    /// An earlier state of the target, to which it may return.
    backup: Option<ModelTarget>,
    has_lost_data: bool,
    write_count: u64,
    lease_count: i64,
    job_count: u64,
}

impl Scenario {
    fn new(seed: u64, removed: Option<Mechanism>) -> Scenario {
        let mut prng = Prng::new(seed);
        let mut one_in = |count| prng.below(count) == 0;
        let faults = Faults {
            unknown_write_rate: if one_in(2) { 100 } else { 0 },
            dropped_revision_rate: if one_in(3) { 50 } else { 0 },
            denies_history: one_in(8),
            removed,
        };
        let target = ModelTarget {
            max_writes: if one_in(5) { 20 } else { usize::MAX },
            // The source always fits, but not with two generations of jobs.
            quota: if one_in(3) { (SERVICES + SETTINGS + JOBS + 25) as usize } else { usize::MAX },
            ignores_guards: removed == Some(Mechanism::Ownership),
            ..ModelTarget::default()
        };
        let has_moved_programs = one_in(2) && target.quota == usize::MAX;

        Scenario {
            is_quiet: one_in(2),
            has_moved_programs,
            has_restarts: one_in(3),
            has_long_outages: one_in(3),
            loses_data: one_in(3),
            backup: None,
            has_lost_data: false,
            write_count: 0,
            lease_count: 0,
            job_count: 0,
            world: World {
                now_ms: 0,
                prng,
                faults,
                source: ModelSource::default(),
                target,
                source_down_until_ms: 0,
                target_down_until_ms: 0,
                late_writes: Vec::new(),
                output: String::new(),
            },
        }
    }

    fn put(&mut self, key: String, lease: i64) -> ModelWrite {
        self.write_count += 1;
        ModelWrite::Put(PutRequest::new(key, self.write_count.to_string()).lease(lease))
    }

    /// Returns a lease of the source, or 0.
    fn some_lease(&mut self) -> i64 {
        let World { prng, source, .. } = &mut self.world;
        let index = prng.below(2 * source.leases.len() as u64 + 1) as usize;
        source.leases.iter().nth(index).copied().unwrap_or(0)
    }

    fn service(&mut self, number: u64) -> ModelWrite {
        let lease = self.some_lease();
        self.put(format!("service/{number}."), lease)
    }

    /// Replaces the oldest `count` jobs by new ones.
    fn jobs(&mut self, count: u64) -> Vec<ModelWrite> {
        let numbers = self.job_count..self.job_count + count;
        self.job_count += count;
        let done = numbers.clone().map(|number| ModelWrite::Delete(format!("job/{number}").into()));
        done.chain(numbers.map(|number| self.put(format!("job/{}", number + JOBS), 0))).collect()
    }

    fn pair(&mut self) -> Vec<ModelWrite> {
        self.write_count += 1;
        PAIR.map(|key| ModelWrite::Put(PutRequest::new(key, self.write_count.to_string()))).into()
    }

    fn write_source(&mut self) {
        let number = self.world.prng.below(SERVICES);
        let service_key = Bytes::from(format!("service/{number}."));
        let lease = self.some_lease();
        let candidate = format!("lock/{}/{lease:x}", number % 2);

        let writes = match self.world.prng.below(100) {
            0 => (0..SERVICES).map(|number| self.service(number)).collect(),
            1 => self.jobs(JOBS),
            2..9 => {
                let source = &mut self.world.source;
                let ended = (source.leases.len() >= 6).then(|| source.leases.pop_first().unwrap());
                self.lease_count += 1;
                source.leases.insert(self.lease_count);
                let keys = source.keys.values().filter(|pair| Some(pair.lease) == ended);
                keys.map(|pair| ModelWrite::Delete(pair.key.clone())).collect()
            }
            9..14 => vec![self.service(number), ModelWrite::Delete(service_key)],
            14..24 => vec![ModelWrite::Delete(service_key)],
            24..34 => self.pair(),
            34..40 => vec![self.put(format!("setting/{}", number % SETTINGS), 0)],
            40..52 if lease != 0 => vec![self.put(candidate, lease)],
            52..58 => vec![ModelWrite::Delete(candidate.into())],
            58..70 => self.jobs(1),
            _ => vec![self.service(number)],
        };
        self.world.source.write(writes);
    }

    fn write_source_quietly(&mut self) {
        let last = self.world.source.keys.keys().find(|key| key.starts_with(b"mail/")).cloned();
        let write = match last {
            Some(key) => ModelWrite::Delete(key),
            None => self.put(format!("mail/{}", self.write_count), 0),
        };
        self.world.source.write(vec![write]);
    }

    /// Lets a moved program write to the target.
    fn write_target(&mut self, run: &MirrorRun) {
        let World { now_ms, prng, source, target, .. } = &mut self.world;
        let number = prng.below(SERVICES);
        let key = Bytes::from(format!("service/{number}."));
        let write = match prng.below(5) {
            // The first copy cannot tell these two from the keys of an earlier mirror.
            0 if run.has_caught_up => {
                ModelWrite::Delete(format!("setting/{}", number % SETTINGS).into())
            }
            1 if run.has_caught_up
                && let Some(pair) = source.keys.get(&key) =>
            {
                ModelWrite::Put(PutRequest::new(key, pair.value.clone()))
            }
            2 => {
                // The source has a lease with the same id.
                let lease = self.lease_count.max(1);
                target.leases.insert(lease, *now_ms + prng.below(2 * TTL_MS));
                ModelWrite::Put(PutRequest::new(key, "moved").lease(lease))
            }
            // An increment keeps the lease.
            3 if let Some(pair) = target.keys.get(&key) => {
                ModelWrite::Put(PutRequest::new(key, "moved").lease(pair.lease))
            }
            _ => ModelWrite::Put(PutRequest::new(key, "moved")),
        };
        target.write_foreign(write, source.revision);
    }

    /// Returns the target to its backup, if that loses a write of the mirror.
    fn lose_data(&mut self) {
        let World { target, faults, .. } = &mut self.world;
        let Some(mut backup) = self.backup.take() else { return };
        let checkpoint = target.keys.get(CHECKPOINT_KEY).cloned();
        if backup.keys.get(CHECKPOINT_KEY) != checkpoint.as_ref() {
            if faults.removed == Some(Mechanism::LossDetection) {
                backup.keys.extend(checkpoint.map(|pair| (pair.key.clone(), pair)));
            }
            *target = backup;
            self.has_lost_data = true;
        }
    }

    fn inject_faults(&mut self, run: &mut MirrorRun) {
        let is_calm = self.world.now_ms > self.world.target_down_until_ms + TTL_MS;
        let World { now_ms, prng, source, target, .. } = &mut self.world;
        // The concurrent batches of the first copy take little time, so they get more faults.
        let bound = if run.has_caught_up { 1000 } else { 400 };
        match prng.below(bound) {
            0..3 => source.compacted = source.revision,
            3..5 if self.has_long_outages => {
                self.world.target_down_until_ms = *now_ms + TTL_MS + 500
            }
            5..8 if is_calm => self.world.target_down_until_ms = *now_ms + TTL_MS / 6,
            8 => self.world.source_down_until_ms = *now_ms + prng.below(TTL_MS + 500),
            9..12 if self.has_restarts => *run = self.start(false),
            12..30 => self.backup = Some(target.clone()),
            30..34 if self.loses_data => self.lose_data(),
            34..60 if self.has_moved_programs => self.write_target(run),
            60 => target.compacted = target.revision,
            _ => {}
        }
    }

    /// Starts a mirror with the flags that the guide advises. After programs have moved, the
    /// operator may first try without `--differing`, and so learn whether it `is_required`.
    fn start(&mut self, is_required: bool) -> MirrorRun {
        // A new mirror knows of no earlier conflict.
        let World { source, target, prng, .. } = &mut self.world;
        for target in self.backup.iter_mut().chain([target]) {
            target.foreign_keys.values_mut().for_each(|revision| *revision = source.revision);
        }

        let (further, differing) = match self.has_moved_programs {
            true if !is_required && prng.below(2) == 0 => (ExtraKeysAction::Keep, None),
            true => (ExtraKeysAction::Keep, Some(DifferingKeysAction::Keep)),
            false => (ExtraKeysAction::Delete, Some(DifferingKeysAction::Overwrite)),
        };
        self.world.start(ExistingKeyArgs { further: Some(further), differing })
    }

    /// Runs mirrors until one has been stopped and has ended. Returns the violated invariant.
    fn run(&mut self) -> Result<(), String> {
        let settings =
            (0..SETTINGS).map(|number| self.put(format!("setting/{number}"), 0)).collect();
        for writes in [settings, self.pair(), self.jobs(JOBS)] {
            self.world.source.write(writes);
        }
        (0..200).for_each(|_| self.write_source());

        let mut run = self.start(false);
        loop {
            self.world.now_ms += STEP_MS;
            let now_ms = self.world.now_ms;
            (now_ms < 10 * BUSY_MS).ok_or("the mirror does not end")?;

            // The source is written until the end, so that the final comparison races with it.
            match self.world.prng.below(20) {
                _ if now_ms > BUSY_MS + 500 => {}
                0 if self.is_quiet => self.write_source_quietly(),
                0..10 if !self.is_quiet => self.write_source(),
                _ => {}
            }
            if now_ms < BUSY_MS {
                self.inject_faults(&mut run);
            } else if run.stopped_at.is_none() {
                run.stopped_at = Some(self.world.source.revision);
                self.world.deliver(&mut run, MirrorInput::Stop);
            }
            self.world.step(&mut run);
            self.check_always(&run)?;

            match run.exit.take().map(|result| result.map_err(|error| error.to_string())) {
                None => {}
                Some(Ok(())) => return self.check_success(run),
                Some(Err(error)) if self.has_moved_programs && error.contains("were left out") => {
                    return Ok(());
                }
                Some(Err(error)) => {
                    // The late claim of a mirror that has died can defeat that of the next one.
                    let is_expected = self.has_moved_programs && error.contains("give --differing")
                        || self.has_lost_data && error.contains("has lost data")
                        || (self.has_restarts || self.has_lost_data)
                            && error.contains("taken over");
                    is_expected.ok_or_else(|| format!("the mirror has failed: {error}"))?;
                    self.world.output += &(error + "\n");
                    run = self.start(true);
                }
            }
        }
    }

    fn check_always(&self, run: &MirrorRun) -> Result<(), String> {
        let World { now_ms, target, faults, .. } = &self.world;
        if let Some(key) = &target.overwritten_key {
            return Err(format!("the mirror has changed {key:?} of a moved program"));
        }

        // A restart with `--differing keep` may keep half of a transaction, and so may a backup.
        let may_be_torn = faults.removed.is_some() || self.has_moved_programs || self.has_lost_data;
        if !may_be_torn && run.machine.status(*now_ms).starts_with("following") {
            let [first, second] = PAIR.map(|key| &target.keys[key.as_bytes()].value);
            (first == second).ok_or("the target shows half of a transaction")?;
        }
        Ok(())
    }

    /// Checks that the copy is exact, also after the last late write.
    fn check_success(&mut self, mut run: MirrorRun) -> Result<(), String> {
        let revision = run.read_revision;
        (Some(revision) >= run.stopped_at)
            .ok_or("the mirror has ended before the signal's revision")?;
        let originals = self.world.source.keys_at(revision);
        self.check_copy(&originals, &run)?;

        self.world.target.leases.values_mut().for_each(|end_ms| *end_ms = u64::MAX);
        self.world.now_ms += MAX_LATE_MS;
        run.exit = Some(Ok(()));
        self.world.step(&mut run);
        self.check_copy(&originals, &run)
    }

    fn check_copy(&self, originals: &ModelKeys, run: &MirrorRun) -> Result<(), String> {
        let ModelTarget { keys, foreign_keys, expired_keys, .. } = &self.world.target;
        let content = |pair: &KeyValue| (pair.value.clone(), pair.version, pair.lease != 0);

        for key in BTreeSet::from_iter(originals.keys().chain(keys.keys())) {
            let original = originals.get(key);
            if let Some(taken_at) = foreign_keys.get(key) {
                let is_left_out = original.is_some_and(|pair| pair.revision() > *taken_at);
                (!is_left_out)
                    .ok_or_else(|| format!("inexact copy: a put of {key:?} was left out"))?;
                continue;
            }

            // No mirror can prevent an expiry after its last renewal.
            let has_just_expired =
                expired_keys.get(key).is_some_and(|lease| run.renewed.contains(lease));
            let is_named = self.world.target.last_lease(key).is_none()
                && self.world.output.contains(&format!("or expired in the target: {}", quote(key)));
            if key != CHECKPOINT_KEY
                && !has_just_expired
                && !is_named
                && keys.get(key).map(content) != original.map(content)
            {
                return Err(format!("inexact copy: {:?} instead of {original:?}", keys.get(key)));
            }
        }

        let ranked = |pairs: &ModelKeys| {
            let candidates = pairs
                .values()
                .filter(|pair| pair.key.starts_with(b"lock/") && keys.contains_key(&pair.key));
            let mut ranks = Vec::from_iter(
                candidates
                    .map(|pair| (pair.key.slice(..6), pair.create_revision, pair.key.clone())),
            );
            ranks.sort();
            let has_tie =
                ranks.array_windows().any(|[one, next]| (&one.0, one.1) == (&next.0, next.1));
            (Vec::from_iter(ranks.into_iter().map(|(_, _, key)| key)), has_tie)
        };
        (ranked(keys) == ranked(originals))
            .ok_or_else(|| format!("inexact copy: the order is {:?}", ranked(keys)))
    }
}

#[test]
fn exit_code_0_means_an_exact_copy_and_moved_programs_keep_their_keys() {
    let seeds = std::env::var("MIRROR_SEEDS").map_or(SEEDS, |count| count.parse().unwrap());
    let mut output = String::new();
    let mut violations = Vec::new();
    let mut success_count = 0;
    for seed in 0..seeds {
        let mut scenario = Scenario::new(seed, None);
        violations
            .extend(scenario.run().err().map(|violation| format!("seed {seed}: {violation}")));
        success_count += u64::from(!scenario.world.output.contains("leaving out"));
        output += &scenario.world.output;
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(success_count > seeds / 2, "only {success_count} seeds have no conflict");
    for situation in [
        "leases have expired",
        "no longer has the revision",
        "a quota of the target is full",
        "the target has lost data",
        "leaving out the puts",
        "it stays as another client has left it",
        "different in the target",
        "deleted in the target",
        "left alone until its lease",
    ] {
        assert!(output.contains(situation), "no seed has reached: {situation}");
    }
}

/// Asserts that some seed violates the invariant with `violation` if the model removes `mechanism`.
fn assert_needed(mechanism: Mechanism, violation: &str) {
    let mut results = (0..SEEDS).map(|seed| Scenario::new(seed, Some(mechanism)).run());
    assert!(results.any(|result| result.is_err_and(|found| found.contains(violation))));
}

#[test]
fn without_the_checkpoint_a_late_write_spoils_the_copy() {
    assert_needed(Mechanism::Fencing, "inexact copy");
}

#[test]
fn without_the_checkpoint_a_loss_of_data_goes_unnoticed() {
    assert_needed(Mechanism::LossDetection, "inexact copy");
}

#[test]
fn without_exact_ownership_a_moved_program_loses_a_key() {
    assert_needed(Mechanism::Ownership, "of a moved program");
}

#[test]
fn without_the_final_comparison_a_dropped_event_spoils_the_copy() {
    assert_needed(Mechanism::FinalComparison, "inexact copy");
}

#[test]
fn without_the_proof_of_its_revisions_a_restart_reverts_an_increment() {
    assert_needed(Mechanism::OwnRevisions, "of a moved program");
}

#[test]
fn without_the_last_lease_an_expired_key_stays_missing() {
    assert_needed(Mechanism::LastLeases, "inexact copy: None");
}

#[test]
fn without_the_copied_revision_a_restart_brings_a_deleted_key_back() {
    assert_needed(Mechanism::CopiedRevision, "of a moved program");
}

#[test]
fn without_the_choice_of_the_operator_a_differing_key_spoils_the_copy() {
    assert_needed(Mechanism::OperatorChoice, "was left out");
}
