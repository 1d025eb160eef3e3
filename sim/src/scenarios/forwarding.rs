//! Scenarios with writes that followers forward to the leader.

use std::assert_matches;

use super::cluster::TestCluster;
use super::snapshots::with_short_logs;
use crate::history::{CallResult, OperationId};

#[test]
fn a_write_that_is_lost_on_its_way_to_the_leader_is_sent_again() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.write(follower, 0);
    cluster.world.break_link(follower, cluster.id(leader), 10_000);
    let write = cluster.set(follower, 0);
    let answer = cluster.await_result(write);
    assert_matches!(answer, CallResult::Written(_), "the write is {answer}");
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn a_follower_does_not_fill_the_log_of_slow_disks_with_empty_batches() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.append_bytes = 1).settle();
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let last = |it: &TestCluster| it.replica(leader).raft().summary().last.index.0;
    cluster.write(follower, 0);
    let before = last(&cluster);
    for at in (0..3).filter(|at| *at != follower) {
        cluster.world.hosts[at].hung_until_us = cluster.world.now_us + 4_500_000;
    }
    cluster.set(follower, 0);
    cluster.run_for(6_000);
    assert_eq!(last(&cluster) - before, 4, "the write, and three empty batches");
}

/// Lets the other servers compact the entry of a committed `write` into a snapshot, and then
/// reconnects the server at `at`, which is waiting for that entry. The server must report an
/// unknown outcome. If it treated the write as lost and retried it, the write would be applied
/// twice.
fn outcome_is_unknown_after_snapshot(mut cluster: TestCluster, at: usize, write: OperationId) {
    let leader = cluster.leader();
    assert!(cluster.read(leader, 0).is_some(), "the write is committed");
    let committed = cluster.replica(leader).status().last_index;
    while cluster.replica(leader).raft().status().first_index <= committed.next() {
        cluster.write(leader, 1);
    }

    cluster.world.network.heal();
    cluster.step_until(|it| it.replica(at).raft().awaits_snapshot());
    assert!(cluster.world.workload.is_open(write), "the write has not timed out");
    cluster.run_until("it is installed", |it| it.replica(at).status().snapshot_index >= committed);

    cluster.write(leader, 1);
    assert_eq!(cluster.await_result(write), CallResult::Unknown, "the snapshot hides the outcome");
}

#[test]
fn a_follower_gives_up_a_write_whose_entry_a_snapshot_replaces() {
    let mut cluster = with_short_logs(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.write(follower, 1);
    cluster.world.network.block((leader, follower));
    let write = cluster.set(follower, 0);
    cluster.run_for(50);
    outcome_is_unknown_after_snapshot(cluster, follower, write);
}

#[test]
fn a_deposed_leader_gives_up_a_write_whose_entry_a_snapshot_replaces() {
    let mut cluster = with_short_logs(3);
    let old = cluster.leader();
    cluster.write(old, 1);

    // The followers store the entry, but their acknowledgements are lost.
    for follower in cluster.followers() {
        cluster.world.network.block((follower, old));
    }
    let write = cluster.set(old, 0);
    cluster.run_for(50);
    cluster.cut_off(old, true);
    cluster.run_until("another leads", |it| it.world.leader().is_some_and(|at| at != old));
    outcome_is_unknown_after_snapshot(cluster, old, write);
}
