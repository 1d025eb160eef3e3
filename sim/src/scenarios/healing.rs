//! Scenarios in which a member's files or in-memory store are corrupt, and the member must repair
//! them or heal from its peers.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::disk::ExpectedRecovery;
use crate::host::ProcessState;
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::replica::{RemovalMode, ServerRole};
use mokv::storage::{BLOCK_BYTES, FileName, SegmentId};
use mokv::types::NodeId;

const FIRST_SEGMENT: FileName = FileName::Segment(SegmentId(1));
/// An offset in the first block of a segment.
const FIRST_BLOCK: usize = BLOCK_BYTES + 40;
/// A time that covers several timeouts of a request to heal, and several periodic integrity checks,
/// in ms.
const LONG_MS: u64 = 40_000;

#[test]
fn a_corrupt_leader_heals_under_a_new_id() {
    let mut cluster = cluster_with_key(3);
    let leader = cluster.leader();
    let old = corrupt_log(&mut cluster, leader);
    await_healed(&mut cluster, leader, old);
    assert_eq!(cluster.voter_count(), 3);
}

#[test]
fn without_a_majority_no_corrupt_file_is_changed() {
    for (size, corrupt_count) in [(1, 1), (2, 1), (3, 2), (3, 3)] {
        let mut cluster = cluster_with_key(size);
        // Corrupt the followers first and the leader last.
        let mut hosts = cluster.followers();
        hosts.push(cluster.leader());
        let hosts = &hosts[..corrupt_count];
        hosts.iter().for_each(|at| _ = corrupt_log(&mut cluster, *at));
        let files = |cluster: &TestCluster| {
            Vec::from_iter(hosts.iter().map(|at| cluster.world.hosts[*at].disk.contents()))
        };
        let before = files(&cluster);
        cluster.run_for(LONG_MS);
        assert!(files(&cluster) == before, "{corrupt_count} of {size}");
        assert!(
            cluster.world.counters.corruptions_detected > corrupt_count as u64,
            "each stops, and starts again"
        );
    }
}

#[test]
fn a_voter_that_answers_but_stores_nothing_confirms_no_majority() {
    let mut cluster = cluster_with_key(3);
    let [corrupt, hung] = cluster.followers()[..] else { panic!("two follow") };
    cluster.world.hosts[hung].hung_until_us = cluster.world.now_us + LONG_MS * 1_000;
    let old = corrupt_log(&mut cluster, corrupt);
    cluster.run_for(LONG_MS - 1_000);
    assert_eq!(cluster.id(corrupt), old);
    await_healed(&mut cluster, corrupt, old);
}

#[test]
fn two_of_five_heal_one_after_the_other() {
    let mut cluster = cluster_with_key(5);
    let corrupt = cluster.followers()[..2].to_vec();
    for at in &corrupt {
        corrupt_log(&mut cluster, *at);
        cluster.world.hosts[*at].disk.set_slow(2_000);
    }
    cluster.run_until("both have healed", |cluster| {
        let members = cluster.replica(cluster.leader()).servers().len();
        assert!(members <= 6, "two heal at once");
        cluster.world.counters.healed == 2 && members == 5
    });
}

#[test]
fn a_member_without_space_for_a_copy_keeps_its_files() {
    let mut cluster = cluster_with_key(3);
    let full = cluster.followers()[0];
    cluster.world.hosts[full].disk.set_full(true);
    let old = corrupt_log(&mut cluster, full);
    cluster.run_for(LONG_MS / 2);
    assert_eq!(cluster.id(full), old);
    let remedy = cluster.world.hosts[full].start_error.as_ref().map(|it| &it.remedy);
    assert_matches!(remedy, Some(StartRemedy::Salvage(_)), "it gets no permission: {remedy:?}");
    cluster.world.hosts[full].disk.set_full(false);
    await_healed(&mut cluster, full, old);
}

#[test]
fn an_idle_member_repairs_each_kind_of_file() {
    let mut cluster = cluster_with_key(3);
    let at = cluster.followers()[0];
    let segment_bytes = cluster.world.plan.segment_bytes;
    let id = cluster.id(at);
    let last = cluster.replica(at).status().last_index;
    for (file, offset) in [
        (FIRST_SEGMENT, FIRST_BLOCK),
        // The previous repair created these two files.
        (FileName::Snapshot(last), 30),
        (FileName::Segment(SegmentId(2)), 20),
        (FileName::Identity, BLOCK_BYTES + 22),
        (FileName::HardState, 22),
    ] {
        let is_sound =
            |cluster: &TestCluster| cluster.world.hosts[at].disk.is_intact(segment_bytes);
        cluster.world.hosts[at].disk.flip(file, offset);
        assert!(!is_sound(&cluster), "{file}");
        cluster.run_until("the file is repaired", is_sound);
    }
    cluster.restart(at);
    assert!(cluster.read(at, 0).is_some() && cluster.id(at) == id);
    assert_eq!(cluster.replica(at).status().last_index, last, "the checks write no entry");
}

#[test]
fn a_repair_keeps_the_entries_that_no_snapshot_has() {
    let mut cluster = cluster_with_key(2);
    let leader = cluster.leader();
    let hung = cluster.followers()[0];
    let segment_bytes = cluster.world.plan.segment_bytes;
    cluster.world.hosts[hung].hung_until_us = cluster.world.now_us + LONG_MS * 1_000;
    // This entry cannot commit while the follower hangs, so the snapshot for the repair must wait
    // for it.
    cluster.set(leader, 1);
    cluster.run_for(500);
    cluster.world.hosts[leader].disk.flip(FIRST_SEGMENT, 20);
    let is_sound =
        |cluster: &TestCluster| cluster.world.hosts[leader].disk.is_intact(segment_bytes);
    cluster.run_for(LONG_MS / 2);
    assert!(!is_sound(&cluster), "the only copy of the entry is deleted");
    cluster.run_until("the file is repaired", is_sound);
    cluster.restart(leader);
    cluster.run_until("it serves", |cluster| cluster.replica(leader).is_serving());
    assert!(cluster.read(leader, 1).is_some());
}

#[test]
fn a_member_with_a_flipped_bit_heals_whether_it_leads_or_not() {
    let mut cluster = cluster_with_key(3);
    for leads in [false, true] {
        let at = if leads { cluster.leader() } else { cluster.followers()[0] };
        let old = cluster.id(at);
        assert!(cluster.world.corrupt_memory(at));
        await_healed(&mut cluster, at, old);
    }
    assert_eq!(cluster.world.counters.diverged_stores, 2);
}

#[test]
fn a_flipped_bit_without_a_majority_raises_the_alarm_and_reaches_no_snapshot() {
    let mut cluster = TestCluster::with_plan(2, |plan| plan.snapshot_log_bytes = 1 << 10).settle();
    cluster.write(0, 0);
    let leader = cluster.leader();
    let at = cluster.followers()[0];
    let value = cluster.read(at, 0);
    let id = cluster.id(at);
    assert!(cluster.world.corrupt_memory(at));
    (0..50).for_each(|_| _ = cluster.write(leader, 1));
    cluster.run_for(LONG_MS);
    assert!((0..2).all(|at| cluster.replica(at).is_corrupt()));
    cluster.restart(at);
    cluster.run_until("the alarm clears", |cluster| !cluster.replica(leader).is_corrupt());
    assert_eq!((cluster.read(at, 0), cluster.id(at)), (value, id));
}

#[test]
fn stores_that_differ_without_a_majority_are_kept_until_there_is_one() {
    let mut cluster = cluster_with_key(3);
    let [wrong, absent] = cluster.followers()[..] else { panic!("two follow") };
    cluster.stop(absent);
    let old = diverge(&mut cluster, wrong);
    cluster.run_for(LONG_MS / 2);
    assert!(cluster.replica(wrong).is_corrupt() && cluster.replica(cluster.leader()).is_corrupt());
    assert_eq!((cluster.id(wrong), cluster.world.counters.diverged_stores), (old, 0));
    cluster.start(absent);
    await_healed(&mut cluster, wrong, old);
    assert!((0..3).all(|at| !cluster.replica(at).is_corrupt()));
}

#[test]
fn a_store_whose_hash_has_no_majority_is_not_copied() {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.snapshot_log_bytes = 1 << 10;
        plan.retained_log_bytes = 1 << 8;
    })
    .settle();
    let leader = cluster.leader();
    let behind = cluster.followers()[0];
    cluster.stop_and_await_log_release(behind);
    (0..100).for_each(|_| _ = cluster.write(leader, 0));
    // Wait until no snapshot is due, so that none is taken of the diverged store.
    cluster.run_for(LONG_MS);
    diverge(&mut cluster, leader);
    cluster.run_until("the alarm is raised", |cluster| cluster.replica(leader).is_corrupt());
    cluster.start(behind);
    cluster.run_for(LONG_MS);
    assert!(!cluster.replica(behind).has_caught_up());
    // Only the leader's memory has diverged, so a restart loads the correct store from its files.
    cluster.restart(leader);
    cluster.run_until("it catches up", |cluster| cluster.replica(behind).has_caught_up());
}

#[test]
fn a_member_heals_only_from_stores_that_agree() {
    let mut cluster = cluster_with_key(3);
    let leader = cluster.leader();
    let corrupt = cluster.followers()[0];
    let old = corrupt_log(&mut cluster, corrupt);
    diverge(&mut cluster, leader);
    cluster.run_for(LONG_MS);
    assert!(cluster.replica(leader).is_corrupt());
    assert_eq!(cluster.id(corrupt), old);
}

#[test]
fn a_learner_that_never_starts_is_removed_once_the_old_member_is_back() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.dead_after_ms = 0).settle();
    cluster.write(0, 0);
    let leader = cluster.leader();
    let at = cluster.followers()[0];
    cluster.read(at, 0);
    assert!(cluster.world.corrupt_memory(at));
    let members = |cluster: &TestCluster| cluster.replica(leader).servers().len();
    cluster.run_until("its new id is admitted", |cluster| members(cluster) == 4);
    cluster.restart(at);
    cluster.run_until("that id is removed", |cluster| members(cluster) == 3);
    assert_eq!(cluster.voters(), [0, 1, 2]);
}

/// Returns a cluster in which every member has applied the write of one key.
fn cluster_with_key(size: usize) -> TestCluster {
    let mut cluster = TestCluster::settled(size);
    (0..2).for_each(|_| _ = cluster.write(0, 0));
    cluster.run_for(500);
    cluster
}

/// Corrupts the log of a server and restarts it. Returns the id that it had before.
pub(super) fn corrupt_log(cluster: &mut TestCluster, at: usize) -> NodeId {
    cluster.world.kill(at);
    cluster.world.hosts[at].disk.flip(FIRST_SEGMENT, FIRST_BLOCK);
    cluster.world.hosts[at].expected_recovery = Some(ExpectedRecovery::Detect);
    cluster.world.start(at);
    cluster.id(at)
}

/// Changes the store of a server without a log entry, so that it diverges from the other members.
/// Returns the server's id.
fn diverge(cluster: &mut TestCluster, at: usize) -> NodeId {
    let ProcessState::Running(server) = &mut cluster.world.hosts[at].process else {
        panic!("it runs")
    };
    server.diverge("stray");
    cluster.id(at)
}

/// Waits until the server at `at` has healed: a new identity has replaced `old` as a voter, and has
/// the key.
pub(super) fn await_healed(cluster: &mut TestCluster, at: usize, old: NodeId) {
    cluster.run_until("it has healed", |cluster| {
        let is_new = cluster.is_running(at) && cluster.id(at) != old;
        let has_replaced = || cluster.replica(at).raft().configuration().has_removed(old);
        is_new && cluster.replica(at).status().role == ServerRole::Follower && has_replaced()
    });
    assert!(cluster.read(at, 0).is_some());
    cluster.run_for(500);
    assert!(!cluster.has_file(at, "damaged-"), "its damaged files are deleted");
}

#[test]
fn a_corrupt_learner_and_a_corrupt_voter_leave_a_majority() {
    let mut cluster = cluster_with_key(3);
    let learner = cluster.add();
    cluster.run_until("it is admitted", |it| it.replica(it.leader()).servers().len() == 4);
    assert_eq!(cluster.voter_count(), 3);
    for at in [learner, cluster.followers()[0]] {
        cluster.stop(at);
        cluster.world.hosts[at].disk.flip(FIRST_SEGMENT, 20);
        cluster.world.hosts[at].expected_recovery = Some(ExpectedRecovery::Detect);
        cluster.world.record_fatal_corruption(at);
    }
    assert_eq!(crate::liveness::run_liveness_phase(&mut cluster.world), Ok(()));
}

/// A corrupt server asks to heal under a new id. If it crashes before it has stored that id, it
/// draws another, so the learner with the first id never runs. A forced removal may promote that
/// learner or not. Either way only two voters have data, and the learner must not be counted as
/// redundancy.
#[test]
fn a_learner_that_never_starts_adds_no_redundancy_even_if_it_is_promoted() {
    for gets_vote in [true, false] {
        let mut cluster = TestCluster::with_plan(4, |plan| plan.dead_after_ms = 3_000).settle();
        cluster.write(0, 0);
        let leader = cluster.leader();
        let [corrupt, leaving, other] = [1, 2, 3].map(|step| (leader + step) % 4);
        let configuration = |it: &TestCluster| it.replica(leader).raft().configuration().clone();
        let remove = |cluster: &mut TestCluster, id| {
            cluster.world.invariants.allow_removal(id);
            let is_removed = (0..60).any(|_| {
                cluster.run_for(250);
                cluster.with_replica(leader, |replica, now_ms| {
                    replica.remove(id, RemovalMode::Forced, now_ms)
                }) == Ok(true)
            });
            assert!(is_removed);
        };

        cluster.stop(corrupt);
        cluster.world.hosts[corrupt].disk.remove_file(FileName::HardState);
        cluster.world.hosts[corrupt].expected_recovery = Some(ExpectedRecovery::Detect);
        cluster.world.record_fatal_corruption(corrupt);
        cluster.spawn(corrupt);
        cluster.step_until(|it| !configuration(it).learners.is_empty());
        cluster.stop(corrupt);
        let learner = *configuration(&cluster).learners.first().expect("there is one");
        cluster.run_until("the old id is removed", |it| configuration(it).voters.len() == 3);
        cluster.run_for(500);

        if !gets_vote {
            remove(&mut cluster, learner);
        }
        let id = cluster.id(leaving);
        cluster.stop(leaving);
        remove(&mut cluster, id);
        cluster.run_for(1_000);
        assert_eq!(configuration(&cluster).is_voter(learner), gets_vote);

        // The cluster would not survive the loss of either remaining voter, so the nemesis must not
        // corrupt their disks.
        cluster.world.refresh_atlas();
        assert!(!cluster.world.may_lose_data(leader) && !cluster.world.may_lose_data(other));
        cluster.stop(other);
        cluster.run_for(5_000);
        assert_eq!(cluster.world.leader(), None);
    }
}
