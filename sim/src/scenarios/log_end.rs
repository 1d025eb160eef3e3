//! Scenarios with corruption at the end of the log. Recovery distinguishes it from a torn write by
//! the end mark, a separate file that records the last durable block.

use super::cluster::TestCluster;
use crate::disk::{ExpectedRecovery, LedgerBlock};
use crate::speeds::MachineSpeeds;
use mokv::storage::FileName;

fn is_marked(cluster: &TestCluster, at: usize) -> bool {
    let disk = &cluster.world.hosts[at].disk;
    disk.is_marked(disk.last_durable_block())
}

fn last_block(cluster: &TestCluster, at: usize) -> LedgerBlock {
    cluster.world.hosts[at].disk.last_durable_block().expect("the log has a block")
}

/// Corrupts a log block of a stopped server and starts that server. Its recovery must detect the
/// corruption.
fn start_corrupted(cluster: &mut TestCluster, at: usize, block: LedgerBlock, in_header: bool) {
    cluster.world.hosts[at].disk.flip_block(block, in_header);
    cluster.world.hosts[at].expected_recovery = Some(ExpectedRecovery::Detect);
    cluster.world.record_fatal_corruption(at);
    cluster.spawn(at);
}

#[test]
fn a_corrupt_log_end_does_not_erase_a_write_that_one_other_member_has() {
    let mut cluster = TestCluster::settled(3);
    let intact = cluster.leader();
    let [corrupt, behind] = [0, 1].map(|n| cluster.followers()[n]);
    cluster.stop(behind);
    let revision = cluster.write(intact, 0);
    cluster.run_for(100);
    cluster.stop(corrupt);
    cluster.stop(intact);
    let block = last_block(&cluster, corrupt);
    start_corrupted(&mut cluster, corrupt, block, false);
    cluster.start(behind);
    cluster.run_for(20_000);
    assert_eq!(cluster.world.leader(), None);
    cluster.start(intact);
    cluster.run_until("it has healed", |cluster| cluster.world.counters.healed == 1);
    assert_eq!(cluster.read(corrupt, 0).map(|(_, at)| at), Some(revision));
}

#[test]
fn corruption_before_an_intact_block_is_detected_without_a_mark() {
    for in_header in [false, true] {
        let mut cluster = TestCluster::settled(3);
        let corrupt = cluster.followers()[0];
        let blocks = [(); 3].map(|()| {
            cluster.write(corrupt, 0);
            cluster.run_for(100);
            last_block(&cluster, corrupt)
        });
        cluster.stop(corrupt);
        cluster.world.hosts[corrupt].disk.remove_file(FileName::LogEnd);
        start_corrupted(&mut cluster, corrupt, blocks[0], in_header);
        cluster.run_until("it has healed", |cluster| cluster.world.counters.healed == 1);
    }
}

#[test]
fn each_block_is_marked_within_100_ms_and_an_idle_member_writes_nothing() {
    let mut cluster = TestCluster::settled(1);
    for pause_ms in [0, 7, 30, 90, 150, 400].repeat(3) {
        cluster.run_for(pause_ms);
        cluster.write(0, 0);
        let block = cluster.world.hosts[0].disk.last_durable_block();
        for _ in 0..if pause_ms % 20 == 0 { 0 } else { 5 } {
            cluster.write(0, 1);
        }
        cluster.run_for(if pause_ms % 20 == 0 { 95 } else { 70 });
        assert!(cluster.world.hosts[0].disk.is_marked(block), "after a pause of {pause_ms} ms");
    }
    cluster.run_until("all is marked", |cluster| is_marked(cluster, 0));
    cluster.world.hosts[0].disk.flip(FileName::LogEnd, 0);
    let before = cluster.world.hosts[0].disk.contents();
    cluster.run_for(30_000);
    assert!(cluster.world.hosts[0].disk.contents() == before);
}

#[test]
fn a_clean_stop_marks_the_last_block() {
    let mut cluster = TestCluster::settled(1);
    cluster.run_for(500);
    cluster.write(0, 0);
    assert!(!is_marked(&cluster, 0));
    cluster.world.stop(0);
    cluster.run_until("it has stopped", |cluster| !cluster.is_running(0));
    assert!(is_marked(&cluster, 0));
}

#[test]
fn no_write_waits_for_the_mark_within_a_segment() {
    const FLUSH_US: u64 = 300_000;
    let slow = |plan: &mut crate::plan::RunPlan| {
        plan.speeds =
            MachineSpeeds { hosts: u64::MAX, flush_us: FLUSH_US, ..MachineSpeeds::default() };
    };
    let mut cluster = TestCluster::with_plan(1, slow).settle();
    cluster.write(0, 0);
    let began_us = cluster.world.now_us;
    (0..10).for_each(|_| _ = cluster.write(0, 0));
    assert!(cluster.world.now_us - began_us < 11 * FLUSH_US);
}

#[test]
fn a_full_disk_without_a_mark_keeps_no_member_from_serving() {
    let mut cluster = TestCluster::settled(1);
    cluster.write(0, 0);
    cluster.stop(0);
    cluster.world.hosts[0].disk.remove_file(FileName::LogEnd);
    cluster.world.hosts[0].disk.set_full(true);
    cluster.start(0);
    assert!(cluster.read(0, 0).is_some());
    cluster.world.hosts[0].disk.set_full(false);
    let has_mark = |cluster: &TestCluster| {
        cluster.world.hosts[0].disk.contents().iter().any(|(file, _)| *file == FileName::LogEnd)
    };
    cluster.run_until("it has a mark", |cluster| has_mark(cluster) && is_marked(cluster, 0));
}

#[test]
fn a_write_in_a_new_segment_survives_a_power_loss() {
    let mut cluster = TestCluster::with_plan(1, |plan| plan.segment_bytes = 32 << 10).settle();
    // Values have up to this size, so about every third write begins a new segment.
    cluster.world.workload.set_value_bytes(20 << 10);

    // Repeat many times: a rename that was not synced often survives a power loss anyway, so one
    // round would prove little.
    for _ in 0..50 {
        let revision = cluster.write(0, 0);
        cluster.run_until("the write is marked", |cluster| is_marked(cluster, 0));
        cluster.world.lose_power(0);
        cluster.start(0);
        assert_eq!(cluster.await_serving_revision(0), Some(revision));
    }
}
