//! Scenarios for a rolling upgrade from the previous release: rolling it back, and finalizing it.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::model::StoreModel;
use crate::plan::{BootstrapMode, FaultKind, RunPlan};
use mokv::replica::{FinalizeStatus, NotReadyReason};
use mokv::store::Store;
use mokv::types::{Command, PeerInfo, Revision, StoreFormat};

const OLD: StoreFormat = crate::plan::OLD_FORMAT;
const NEW: StoreFormat = StoreFormat::LATEST;
/// The delay after which the leader finalizes an upgrade automatically, in the tests that enable
/// this. It stands for one day in production.
const AUTO_FINALIZE_MS: u64 = 200_000;

#[test]
fn members_roll_back_and_old_servers_join_until_the_upgrade_is_finalized() {
    let mut cluster = upgraded(None);
    cluster.run_for(AUTO_FINALIZE_MS);
    let added = cluster.add();
    install(&mut cluster, added, OLD);
    cluster.run_until("the old server votes", |cluster| cluster.voters().contains(&added));
    let follower = cluster.followers()[0];
    let old = vec![cluster.id(added)];
    assert_eq!(request_finalize(&mut cluster, follower), FinalizeStatus::OlderMembers(old));
    assert!((0..4).all(|at| cluster.replica(at).stored_format() == OLD));
    install(&mut cluster, added, NEW);
    let follower = cluster.followers()[0];
    finalize(&mut cluster, follower);
    assert!((0..4).all(|at| !cluster.world.check_rollback(at)));
}

#[test]
fn a_rollback_is_possible_until_a_log_has_the_upgrade() {
    let assert_open = |cluster: &mut TestCluster, is_open: bool| {
        for at in 0..3 {
            assert_eq!(cluster.world.check_rollback(at), is_open);
        }
    };
    let mut cluster = upgraded(None);
    assert_open(&mut cluster, true);

    // Roll each member back to the previous release, and then upgrade each again.
    for (format, at) in [OLD, NEW].into_iter().flat_map(|format| (0..3).map(move |at| (format, at)))
    {
        install(&mut cluster, at, format);
        cluster.write(at, 0);
        assert_open(&mut cluster, true);
    }

    // A rollback becomes impossible as soon as the upgrade entry is in a log, even before it is
    // committed.
    cluster.run_for(3_000);
    let leader = cluster.leader();
    request_finalize(&mut cluster, leader);
    cluster.run_for(100);
    cluster.cut_off(leader, true);
    assert_eq!(request_finalize(&mut cluster, leader), FinalizeStatus::Requested);
    cluster.run_for(100);
    assert_eq!(cluster.replica(leader).store().format(), OLD);
    assert!(!cluster.world.check_rollback(leader));

    cluster.cut_off(leader, false);
    finalize(&mut cluster, leader);
    assert_open(&mut cluster, false);
}

#[test]
fn an_upgraded_member_that_is_silent_blocks_finalization() {
    let mut cluster = upgraded(Some(AUTO_FINALIZE_MS));
    let leader = cluster.leader();
    let silent = cluster.followers()[0];
    cluster.run_for(AUTO_FINALIZE_MS - 10_000);
    cluster.stop(silent);
    cluster.run_for(20_000);
    assert_eq!(
        request_finalize(&mut cluster, leader),
        FinalizeStatus::AwaitingReplies(vec![cluster.id(silent)])
    );
    install(&mut cluster, silent, OLD);
    cluster.write(silent, 0);
    assert!((0..3).all(|at| cluster.replica(at).stored_format() == OLD));
}

#[test]
fn the_reply_of_a_member_that_has_died_since_does_not_count() {
    let mut cluster = upgraded(None);
    let leader = cluster.leader();
    let dead = cluster.followers()[0];
    assert_matches!(request_finalize(&mut cluster, leader), FinalizeStatus::AwaitingReplies(_));
    cluster.run_for(100);
    cluster.stop(dead);
    // Break the link explicitly. If the machine only went silent, the leader could not notice its
    // death this soon.
    cluster.world.break_link(leader, cluster.id(dead), 0);
    cluster.run_for(200);
    assert_eq!(
        request_finalize(&mut cluster, leader),
        FinalizeStatus::AwaitingReplies(vec![cluster.id(dead)])
    );
}

#[test]
fn the_late_hello_of_an_ended_process_does_not_block_the_upgrade() {
    let mut cluster = upgraded_with(None, |plan| plan.latency_us = (1_000, 50_000));
    for _ in 0..20 {
        let follower = cluster.followers()[0];
        for format in [OLD, NEW] {
            cluster.world.hosts[follower].pinned_format = Some(format);
            cluster.restart(follower);
            cluster.run_for(1);
        }
        cluster.run_for(3_000);

        let leader = cluster.leader();
        assert_matches!(request_finalize(&mut cluster, leader), FinalizeStatus::AwaitingReplies(_));
    }
}

#[test]
fn the_auto_finalize_delay_restarts_after_a_new_leader_a_rollback_or_a_long_silence() {
    let interruptions: [fn(&mut TestCluster, usize); 3] = [
        |cluster, at| cluster.transfer(cluster.leader(), at),
        |cluster, at| [OLD, NEW].into_iter().for_each(|format| install(cluster, at, format)),
        |cluster, at| {
            cluster.stop(at);
            cluster.run_for(AUTO_FINALIZE_MS / 3);
            cluster.start(at);
        },
    ];
    for interrupt in interruptions {
        let mut cluster = upgraded(Some(AUTO_FINALIZE_MS));
        cluster.run_for(AUTO_FINALIZE_MS / 2);
        let follower = cluster.followers()[0];
        interrupt(&mut cluster, follower);
        cluster.run_for(AUTO_FINALIZE_MS - 10_000);
        assert!((0..3).all(|at| cluster.replica(at).stored_format() == OLD));
        cluster.run_until("the upgrade is finished", is_finalized);
    }
}

#[test]
fn a_member_that_rolls_back_after_its_reply_stops_before_it_stores_the_new_format() {
    for needs_snapshot in [false, true] {
        let mut cluster = upgraded(None);
        let leader = cluster.leader();
        let late = cluster.followers()[0];
        request_finalize(&mut cluster, leader);
        cluster.run_for(100);
        cluster.world.network.block((leader, late));
        finalize_without_waiting(&mut cluster, leader);
        cluster.stop(late);
        cluster.world.network.heal();
        let last = cluster.replica(leader).status().last_index;
        while needs_snapshot && cluster.replica(leader).storage().find_extent(last).is_some() {
            cluster.write(leader, 0);
        }
        cluster.world.hosts[late].pinned_format = Some(OLD);
        cluster.start(late);
        cluster.run_until("it stops", |cluster| !cluster.is_running(late));
        assert!(cluster.world.check_rollback(late));
        install(&mut cluster, late, NEW);
        cluster.run_until("it has caught up", is_finalized);
    }
}

#[test]
fn an_outdated_member_gets_no_entry_and_no_vote_until_it_is_upgraded() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let old = cluster.followers()[0];
    restart_in_generation(&mut cluster, old, PeerInfo::OLDEST_GENERATION - 1);
    let stored = cluster.replica(old).status().last_index;

    // The outdated member gets no entries, but it is alive, so the leader must not remove it.
    cluster.write(leader, 0);
    cluster.run_for(60_000);
    assert_eq!(cluster.replica(old).status().last_index, stored);
    assert_eq!((cluster.leader(), cluster.voter_count()), (leader, 3));
    assert_eq!(cluster.replica(leader).outdated_servers(), [format!("n{}", old + 1)]);

    // Without the leader, the remaining member has no majority. It must report the outdated peer as
    // the cause, not advise a forced recovery.
    let other = 3 - leader - old;
    cluster.stop(leader);
    cluster.run_for(20_000);
    assert_eq!(cluster.replica(other).call_rejection(), Some(NotReadyReason::Outdated));
    assert_eq!(cluster.replica(old).status().leader, None);

    restart_in_generation(&mut cluster, old, PeerInfo::OLDEST_GENERATION);
    cluster.run_until("it serves", |cluster| cluster.replica(old).is_serving());
    cluster.write(old, 0);
    assert!(cluster.replica(other).outdated_servers().is_empty());
}

#[test]
fn an_outdated_server_joins_once_it_is_upgraded() {
    let mut cluster = TestCluster::settled(3);
    let added = cluster.world.add_host().expect("there is room for a machine");
    cluster.world.hosts[added].generation = PeerInfo::OLDEST_GENERATION - 1;
    cluster.run_for(20_000);
    assert_eq!(cluster.replica(0).raft().configuration().members.len(), 3);

    restart_in_generation(&mut cluster, added, PeerInfo::GENERATION);
    cluster.run_until("it votes", |cluster| cluster.voters().contains(&added));
}

/// No server of this release writes log entries in the first store format, so this test replays
/// such a log directly, without a cluster.
#[test]
fn the_history_of_a_log_in_the_first_format_begins_with_its_upgrade() {
    let set = |value: &'static str| Command::Set { key: "a".into(), value: value.into() };
    let delete = Command::Delete { key: "missing".into() };
    let mut store = Store::new(0, usize::MAX);
    let mut model = StoreModel::default();

    for command in [set("1"), set("2"), delete, Command::Upgrade(NEW), set("3")] {
        assert_eq!(store.apply(&command), model.apply(&command), "{command:?}");
    }
    assert!(model.matches_store(&store));
    assert_eq!((store.compacted(), model.compacted()), (Revision(4), 4));
}

fn restart_in_generation(cluster: &mut TestCluster, at: usize, generation: u32) {
    cluster.world.hosts[at].generation = generation;
    cluster.restart(at);
    cluster.run_for(3_000);
}

/// Returns a cluster of three that was bootstrapped by the previous release, and whose members all
/// run the new release now. The upgrade is not finalized yet.
fn upgraded(finalize_after_ms: Option<u64>) -> TestCluster {
    upgraded_with(finalize_after_ms, |_| {})
}

/// Like [`upgraded`], but first applies `change` to the plan.
pub(super) fn upgraded_with(
    finalize_after_ms: Option<u64>,
    change: fn(&mut RunPlan),
) -> TestCluster {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.faults = [FaultKind::Upgrade].into();
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.finalize_after_ms = finalize_after_ms;
        plan.dead_after_ms = 0;
        plan.snapshot_log_bytes = 8 << 10;
        plan.retained_log_bytes = 0;
        plan.segment_bytes = 32 << 10;
        change(plan);
    })
    .settle();
    (0..3).for_each(|at| install(&mut cluster, at, NEW));
    cluster.run_for(3_000);
    cluster
}

/// Restarts a server with the release whose latest store format is `format`.
fn install(cluster: &mut TestCluster, at: usize, format: StoreFormat) {
    cluster.world.hosts[at].pinned_format = Some(format);
    cluster.restart(at);
    cluster.run_until("it serves", |cluster| cluster.replica(at).is_serving());
}

/// Sends a server a single request to finalize the upgrade, and returns the status.
fn request_finalize(cluster: &mut TestCluster, at: usize) -> FinalizeStatus {
    cluster.world.rollout = crate::world::RolloutStage::MayFinalize;
    cluster.with_replica(at, |replica, now_ms| replica.finalize_upgrade(now_ms))
}

/// Repeats the request to finalize the upgrade until the server at `at` uses the latest format.
pub(super) fn finalize_without_waiting(cluster: &mut TestCluster, at: usize) {
    let is_done = |_| {
        cluster.run_for(20);
        request_finalize(cluster, at) == FinalizeStatus::Done
    };
    assert!((0..500).any(is_done), "the upgrade is not finished");
}

fn finalize(cluster: &mut TestCluster, at: usize) {
    finalize_without_waiting(cluster, at);
    cluster.run_until("all have the latest format", is_finalized);
}

fn is_finalized(cluster: &TestCluster) -> bool {
    (0..cluster.world.hosts.len()).all(|at| cluster.replica(at).store().format() == NEW)
}
