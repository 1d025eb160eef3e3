//! Runs clusters of real processes under faults, and checks them for linearizability.
//!
//! ```text
//!   seed ──> faults, up to three at a time; then all are healed        faults
//!            members, each with its own network and volume             network
//!            TLS and access control in half of the rounds               security
//!            clients, each at one member, record calls and responses   clients
//!            watchers and holders of leases move between members        watches, leases
//!              |
//!              v
//!            checker: an order of all calls explains all responses     mokv_checker::checker
//!            the events match the writes; leases end, and not early     watches, leases
//!            target/chaos/SEED-IO: report.html, history.jsonl, logs    report
//! ```
//!
//! `make test-all` runs a few rounds, and `make chaos` runs new seeds for an hour. A seed
//! reproduces the faults and their order, but real processes never repeat a run exactly.

mod clients;
mod faults;
mod leases;
mod mutations;
mod network;
mod report;
mod security;
mod thin_links;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use mokv_checker::checker;
use mokv_test_support::child::ignored_test;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::environment::{setting, temporary_directory};
use mokv_test_support::skip;
use tokio::task::LocalSet;

use self::clients::{Clients, RunEvents, RunRecorder};
use self::faults::{Fault, Nemesis};
use self::watches::Response;

/// The seed of the first round, unless `MOKV_CHAOS_SEED` is set.
const SEED: u64 = 1;
/// The minimum number of rounds. Two suffice because seeds 1 and 2 differ in every field of their
/// [`RoundSetup`]. `MOKV_CHAOS_MINUTES` adds more rounds.
const MIN_ROUNDS: u64 = 2;
/// Rounds continue, up to this number, until each fault has taken effect and one recovery has been
/// checked.
const MAX_ROUNDS_TO_COVER: u64 = 6;
/// The number of faults that overlap.
const FAULTS_AT_ONCE: usize = 3;
/// The longest time between two faults.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// The time after which a healed cluster must serve every call.
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
/// The fault-free period after the recovery, in which no call may fail and no leader may be
/// elected.
const FAULT_FREE_PERIOD: Duration = Duration::from_secs(5);
/// If a timer of this process fires later than this, the machine is overloaded and a failed
/// recovery proves nothing. Another round then follows.
const MAX_LATENESS: Duration = Duration::from_millis(50);
const TIMER: Duration = Duration::from_millis(5);

/// The prefix of the reason why a round failed.
const FAILURE: &str = "the round failed: ";
/// The prefix of a failure that the linearizability checker reports.
const WRONG_ANSWER: &str = "wrong answer: ";

/// The kind of cluster in a round.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct RoundSetup {
    size: usize,
    executors: usize,
    /// Set if the cluster uses TLS and access control.
    is_secure: bool,
}

impl RoundSetup {
    fn of(seed: u64) -> RoundSetup {
        RoundSetup {
            size: if seed.is_multiple_of(2) { 3 } else { 5 },
            executors: if seed % 4 < 2 { 1 } else { 4 },
            is_secure: (2..6).contains(&(seed % 8)),
        }
    }
}

impl fmt::Display for RoundSetup {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.executors == 1 { "" } else { "s" };
        let security = if self.is_secure { "TLS and access control" } else { "plain" };
        write!(out, "{} members, {} executor{plural}, {security}", self.size, self.executors)
    }
}

#[test]
fn eight_consecutive_seeds_have_every_setup_and_the_first_two_are_plain_and_secure() {
    let setups: BTreeSet<_> = (SEED..SEED + 8).map(RoundSetup::of).collect();
    assert_eq!(setups.len(), 8);
    assert_ne!(RoundSetup::of(SEED).is_secure, RoundSetup::of(SEED + 1).is_secure);
}

#[test]
fn clusters_under_faults_stay_linearizable_on_io_uring() {
    skip::unless!(network::available(), skip::io_uring());
    run_rounds("uring");
}

#[test]
fn clusters_under_faults_stay_linearizable_on_epoll() {
    skip::unless!(network::available());
    run_rounds("epoll");
}

fn run_rounds(io: &str) {
    let _cluster_lock = Cluster::empty();
    let status = rounds().env("MOKV_IO", io).status().expect("unshare can be started");
    assert!(status.success(), "{status}");
}

/// Returns the command that runs the test `in_namespaces` in new namespaces.
fn rounds() -> Command {
    isolated("chaos::in_namespaces")
}

/// Returns the command that runs an ignored test in new namespaces.
fn isolated(test: &str) -> Command {
    let unshare = "unshare --map-root-user --net --mount --pid --fork --kill-child --mount-proc";
    ignored_test(&Vec::from_iter(unshare.split(' ')), test)
}

#[tokio::test]
#[ignore = "runs within namespaces of its own, which the tests above make"]
async fn in_namespaces() {
    network::open();
    let directory = temporary_directory().join("../chaos");
    let end = Instant::now() + Duration::from_secs(60 * setting("MOKV_CHAOS_MINUTES", 0));
    let mut effects: BTreeMap<Fault, usize> = Fault::ALL.map(|fault| (fault, 0)).into();
    let mut recoveries = 0;
    for (rounds, seed) in (1..).zip(setting("MOKV_CHAOS_SEED", SEED)..) {
        let is_recovery_checked = round(seed, &directory, &mut effects).await;
        recoveries += usize::from(is_recovery_checked);
        let is_covered = recoveries > 0 && effects.values().all(|count| *count > 0);
        let needed = if is_covered { MIN_ROUNDS } else { MAX_ROUNDS_TO_COVER };
        if rounds >= needed && Instant::now() > end {
            break;
        }
    }
    println!("faults that took effect: {effects:?}; recoveries checked: {recoveries}");
    assert!(recoveries > 0, "the machine was always too busy to check the recovery");
    assert!(effects.values().all(|count| *count > 0), "a fault never took effect");
}

/// Runs one round: starts a cluster, injects each fault, and then checks and reports the clients'
/// calls. Returns whether the cluster's recovery has passed its check.
async fn round(seed: u64, parent: &Path, effects: &mut BTreeMap<Fault, usize>) -> bool {
    let io = env::var("MOKV_IO").unwrap_or_else(|_| "auto".to_owned());
    let directory = parent.join(format!("{seed}-{io}"));
    remove(&directory);
    fs::create_dir_all(&directory).expect("the target directory is writable");
    let recording = Arc::new(RunRecorder::new());
    // Run the cluster in a task, so that a report is written even if the run panics.
    let tasks = LocalSet::new();
    let run = tasks.spawn_local(run_cluster(seed, directory.to_owned(), recording.clone()));
    let (is_recovery_checked, error) = match tasks.run_until(run).await {
        Err(panic) => (false, Some(panic.to_string())),
        Ok(is_recovery_checked) => (is_recovery_checked, None),
    };
    let recorded = recording.take();
    let error = check(&recorded).err().map(|why| format!("{WRONG_ANSWER}{why}")).or(error);
    for event in recorded.faults.iter().filter(|event| event.effect.is_ok()) {
        *effects.entry(event.fault).or_default() += 1;
    }
    report::write(&directory, seed, &recorded, error.as_deref());
    let setup = RoundSetup::of(seed);
    let operations = recorded.history.operations.len();
    let Some(error) = error else {
        println!("seed {seed} ({setup}): {operations} operations, {}", report_in(&directory));
        check_coverage(&recorded);
        return is_recovery_checked;
    };
    // Move the failed round's files aside, because the next run clears `parent`.
    let kept = parent.with_file_name("chaos-failed");
    remove(&kept);
    fs::rename(&directory, &kept).expect("the target directory is writable");
    println!("seed {seed} ({setup}): {operations} operations, {}", report_in(&kept));
    assert!(operations > 0, "the cluster did not start: {error}");
    println!("{FAILURE}{error}");
    panic!("{error}\nrepeat these faults with: make chaos CHAOS_MINUTES=0 CHAOS_SEED={seed}");
}

fn check(recorded: &RunEvents) -> Result<(), String> {
    let mut history = recorded.history.clone();
    leases::add_expiries(&mut history);
    // A new cluster logs a store format upgrade, which may have come after the first writes.
    history.add_upgrade(None);
    checker::check(&history).map_err(|violation| violation.to_string())?;
    watches::check(&recorded.history, &recorded.watches)?;
    leases::check(&recorded.leases, &recorded.watches)
}

/// Prints how much data the checks of watches and leases covered, and asserts that there was some.
fn check_coverage(RunEvents { watches, .. }: &RunEvents) {
    let responses = || watches.iter().flatten().map(|received| &received.response);
    let events: usize = responses().map(|response| response.events().len()).sum();
    let progress = responses().filter(|it| matches!(it, Response::Progress(_))).count();
    let compacted = responses().filter(|it| matches!(it, Response::Compacted(_))).count();
    let pairs = watches.iter().flat_map(|watch| watch.windows(2));
    let moves = pairs.filter(|pair| pair[0].member != pair[1].member).count();
    let expired = leases::deletes(watches).collect::<BTreeMap<_, _>>().len();
    println!(
        "{events} events, {progress} progress responses, {moves} watches resumed at another member, \
         {compacted} compacted, {expired} leases expired"
    );
    assert!(![events, progress, moves, expired].contains(&0), "a check had nothing to judge");
}

fn remove(directory: &Path) {
    if directory.exists() {
        fs::remove_dir_all(directory).expect("the target directory is writable");
    }
}

fn report_in(directory: &Path) -> String {
    directory.canonicalize().expect("it exists").join("report.html").display().to_string()
}

/// Runs a cluster under all faults. Returns `false` if the recovery check failed while the machine
/// was too busy for that result to count.
async fn run_cluster(seed: u64, directory: PathBuf, recording: Arc<RunRecorder>) -> bool {
    let mut prng = Prng::new(seed);
    let setup = RoundSetup::of(seed);
    let (cluster, endpoints) = network::start_cluster(setup, &directory).await;
    let mut clients = Clients::start(&endpoints, &recording, &mut prng);
    let mut nemesis = Nemesis::new(cluster, endpoints.clone(), recording.clone());
    let mut faults = Fault::ALL;
    prng.shuffle(&mut faults);
    for group in faults.chunks_mut(FAULTS_AT_ONCE) {
        group.sort_unstable();
        for fault in group {
            nemesis.begin(*fault, &mut prng).await;
            tokio::time::sleep(MAX_PAUSE * prng.below(100) as u32 / 100).await;
        }
        nemesis.heal().await;
    }
    tokio::time::sleep(RECOVERY_LIMIT).await;
    clients.abandon_leases();
    let before = nemesis.terms().await;
    let late = max_timer_delay(FAULT_FREE_PERIOD).await;
    let after = nemesis.terms().await;
    nemesis.check_no_member_exited();
    clients.stop(&recording).await;
    if setup.is_secure {
        security::check_unauthenticated_calls_fail(&endpoints).await;
    }

    let outcome = if before == after {
        recording.check_recovery()
    } else {
        Err(format!("a leader is elected without a fault: the terms {before:?} became {after:?}"))
    };
    let Err(failure) = outcome else { return true };
    assert!(late > MAX_LATENESS, "{failure}");
    println!("recovery is not checked: timers were {late:?} late on a busy machine, and {failure}");
    false
}

/// Returns the longest delay of a timer of this process during `time`. The servers' heartbeats
/// suffer similar delays, so this measures the machine's load.
async fn max_timer_delay(time: Duration) -> Duration {
    let began = Instant::now();
    let mut latest = Duration::ZERO;
    while began.elapsed() < time {
        let slept = Instant::now();
        tokio::time::sleep(TIMER).await;
        latest = latest.max(slept.elapsed().saturating_sub(TIMER));
    }
    latest
}
