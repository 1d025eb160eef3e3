//! Scenarios in which servers take, send and recover snapshots. The logs are kept short, so that
//! snapshots are frequent.

use std::assert_matches;

use super::cluster::TestCluster;
use mokv::proto::api::SetRequest;
use mokv::replica::{CatchUpStage, StoreSummary};
use mokv::service::Request;

/// The size of the log after which a server takes a snapshot.
const LOG_BYTES: u64 = 1 << 8;

/// Starts `size` servers that retain almost no log.
pub(super) fn with_short_logs(size: usize) -> TestCluster {
    let cluster = TestCluster::with_plan(size, |plan| {
        plan.snapshot_log_bytes = LOG_BYTES;
        plan.retained_log_bytes = 0;
        plan.segment_bytes = 32 << 10;
    });
    let mut cluster = cluster.settle();
    cluster.world.workload.set_value_bytes(32 * LOG_BYTES as usize);
    cluster
}

#[test]
fn a_snapshot_replaces_the_entries_of_an_earlier_leader() {
    let mut cluster = with_short_logs(3);
    let old = cluster.leader();
    cluster.cut_off(old, true);
    // The leader already has two uncommitted entries by then, so it proposes the third and the
    // fourth batch only when they are 100 ms old.
    for pause_ms in [2, 2, 101, 101, 2] {
        cluster.set(old, 0);
        cluster.run_for(pause_ms);
    }
    let last = cluster.replica(old).status().last_index;
    cluster.run_until("another one leads", |cluster| {
        cluster.world.leader().is_some_and(|leader| leader != old)
    });
    let leader = cluster.leader();
    let snapshot = |cluster: &TestCluster, at| cluster.replica(at).status().snapshot_index;
    let before = snapshot(&cluster, leader);
    while snapshot(&cluster, leader) == before {
        cluster.write(leader, 1);
        cluster.run_for(50);
    }
    assert!(snapshot(&cluster, leader) < last, "the earlier leader has another entry there");
    cluster.cut_off(old, false);
    assert_eq!(cluster.read(old, 1), cluster.read(leader, 1));
}

#[test]
fn the_files_of_all_members_shrink_with_the_store() {
    const SEGMENT_BYTES: u64 = 64 << 10;
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.snapshot_log_bytes = SEGMENT_BYTES;
        plan.segment_bytes = SEGMENT_BYTES;
        plan.history_ms = 0;
    })
    .settle();
    let file_bytes =
        |cluster: &TestCluster, at| cluster.replica(at).storage().disk_usage().total_bytes;
    let write_all = |cluster: &mut TestCluster, value_bytes| {
        cluster.world.workload.set_value_bytes(value_bytes);
        (0..200).for_each(|key| _ = cluster.write(0, key));
    };

    write_all(&mut cluster, 16 << 10);
    assert!(file_bytes(&cluster, 0) > 20 * SEGMENT_BYTES);
    write_all(&mut cluster, 16);
    cluster.run_until("the files are small", |cluster| {
        (0..3).all(|at| file_bytes(cluster, at) < 4 * SEGMENT_BYTES)
    });

    let snapshot = cluster.replica(0).status().snapshot_index;
    cluster.write(0, 0);
    cluster.run_for(40_000);
    assert_eq!(cluster.replica(0).status().snapshot_index, snapshot, "one snapshot is enough");
}

#[test]
fn a_server_recovers_at_any_time_between_two_snapshots() {
    let mut cluster = with_short_logs(1);
    for _ in 0..50 {
        for key in 0..20 {
            cluster.set(0, key);
            cluster.run_for(1);
        }
        cluster.restart(0);
        cluster.write(0, 0);
    }
}

#[test]
fn a_snapshot_goes_on_soon_after_a_write_that_stalled() {
    let mut cluster = with_short_logs(1);
    let snapshot = |cluster: &TestCluster| cluster.replica(0).status().snapshot_index;
    cluster.run_for(1_000);
    let before = snapshot(&cluster);
    // Applying this write starts a snapshot. The machine then stalls during the snapshot's first
    // disk operation.
    cluster.set(0, 0);
    while cluster.replica(0).store().is_empty() {
        cluster.world.run_for(10).expect("all invariants hold");
    }
    cluster.world.hosts[0].paused_until_us = cluster.world.now_us + 5_000_000;
    cluster.run_for(5_000);
    assert_eq!(snapshot(&cluster), before);
    cluster.run_for(500);
    assert!(snapshot(&cluster) > before, "the snapshot still pauses");
}

/// Runs until the server at `at` has recovered its store, and returns the first summary of that
/// store which it reports.
fn first_contents(cluster: &mut TestCluster, at: usize) -> StoreSummary {
    for _ in 0..100_000 {
        if let Some(contents) = cluster.replica(at).status().store_summary {
            return contents;
        }
        cluster.world.run_for(50).expect("all invariants hold");
    }
    panic!("it does not recover");
}

#[test]
fn a_server_reports_no_contents_while_it_recovers_them() {
    let mut cluster = with_short_logs(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let written = cluster.write(follower, 0);
    cluster.cut_off(follower, true);
    cluster.run_for(2_000);
    let revision = |cluster: &TestCluster| {
        cluster.replica(follower).status().store_summary.map(|it| it.revision)
    };
    assert_eq!(revision(&cluster), Some(written), "it needs no leader once it has caught up");
    cluster.restart(follower);
    cluster.run_for(2_000);
    assert_eq!(revision(&cluster), None);
    cluster.world.network.heal();
    assert_eq!(first_contents(&mut cluster, follower).revision, written);

    // The follower falls so far behind that a snapshot replaces its store.
    cluster.cut_off(follower, true);
    (0..40).for_each(|key| _ = cluster.write(leader, key % 20));
    cluster.run_for(10_000);
    cluster.world.network.heal();
    for _ in 0..100_000 {
        if revision(&cluster).is_none() {
            return assert_eq!(first_contents(&mut cluster, follower).keys, 20);
        }
        cluster.world.run_for(50).expect("all invariants hold");
    }
    panic!("it reported its contents throughout");
}

/// Returns a cluster with 200 kB of values, and a follower that has received a part of its
/// snapshot.
fn in_transfer() -> (TestCluster, usize) {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.snapshot_log_bytes = 8 << 10;
        plan.retained_log_bytes = 0;
        plan.has_long_logs = true;
        plan.chunk_bytes = 4 << 10;
        plan.history_ms = 0;
    })
    .settle();
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.stop(follower);
    cluster.run_for(1_000);
    (0..400).for_each(|key| put(&mut cluster, leader, key % 100));
    cluster.start(follower);
    for _ in 0..100_000 {
        if let Some(CatchUpStage::Receiving(40_000..)) = cluster.replica(follower).catch_up() {
            return (cluster, follower);
        }
        cluster.world.run_for(100).expect("all invariants hold");
    }
    panic!("it gets no snapshot");
}

fn put(cluster: &mut TestCluster, at: usize, key: u16) {
    let set = SetRequest { key: format!("large/{key}"), value: vec![0; 2_000].into() };
    cluster.call(at, Request::Set(set));
}

#[test]
fn a_transfer_resumes_after_its_window_is_lost() {
    for outage_ms in [50, 20_000] {
        let (mut cluster, follower) = in_transfer();
        cluster.cut_off(follower, true);
        cluster.run_for(outage_ms);
        cluster.cut_off(follower, false);
        cluster.run_until("it has caught up", |it| it.replica(follower).is_serving());
        assert_eq!(cluster.replica(follower).store().len(), 100);
    }
}

#[test]
fn a_snapshot_has_the_versions_that_are_compacted_while_it_is_written() {
    let mut cluster = TestCluster::with_plan(1, |plan| {
        plan.snapshot_log_bytes = 64 << 10;
        plan.history_ms = 0;
    })
    .settle();
    // No assertion is needed here: the invariant checker compares each snapshot with the model.
    (0..1_000).cycle().step_by(381).take(5_000).for_each(|key| put(&mut cluster, 0, key));
    cluster.restart(0);
    assert_eq!(first_contents(&mut cluster, 0).keys, 1_000);
}

#[test]
fn a_leader_postpones_its_snapshot_until_a_follower_has_passed_the_last_one() {
    let (mut cluster, follower) = in_transfer();
    let leader = cluster.leader();
    let snapshot = |cluster: &TestCluster, at| cluster.replica(at).status().snapshot_index;
    let sent = snapshot(&cluster, leader);
    (0..150).for_each(|key| put(&mut cluster, leader, key % 100));
    assert_matches!(cluster.replica(follower).catch_up(), Some(CatchUpStage::Loading(_)));
    assert_eq!(snapshot(&cluster, leader), sent);
    cluster.run_until("it has caught up", |it| {
        let stage = it.replica(follower).catch_up();
        assert!(!matches!(stage, Some(CatchUpStage::Receiving(_))), "it needs another snapshot");
        stage.is_none()
    });
    cluster.run_until("the leader takes its snapshot", |it| snapshot(it, leader) > sent);
}
