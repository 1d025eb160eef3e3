//! Scenarios with corruption at the end of the log. Recovery distinguishes it from a torn write by the end mark, a separate file that records the last durable block.

use super::cluster::Cluster;
use crate::disk::{Answer, Block};
use crate::speeds::Speeds;
use mokv::storage::FileName;

fn is_marked(cluster: &Cluster, at: usize) -> bool {
    let disk = &cluster.world.hosts[at].disk;
    disk.is_marked(disk.last_durable_block())
}

fn last_block(cluster: &Cluster, at: usize) -> Block {
    cluster.world.hosts[at].disk.last_durable_block().expect("the log has a block")
}

/// Corrupts a log block of a stopped server and starts that server. Its recovery must detect the corruption.
fn start_damaged(cluster: &mut Cluster, at: usize, block: Block, in_header: bool) {
    cluster.world.hosts[at].disk.flip_block(block, in_header);
    cluster.world.hosts[at].lied = Some(Answer::Detect);
    cluster.world.is_damaged(at, true);
    cluster.switch_on(at);
}

#[test]
fn a_damaged_end_does_not_erase_a_write_that_one_other_member_has() {
    let mut cluster = Cluster::settled(3);
    let intact = cluster.leader();
    let [damaged, behind] = [0, 1].map(|n| cluster.followers()[n]);
    cluster.stop(behind);
    let revision = cluster.write(intact, 0);
    cluster.run_for(100);
    cluster.stop(damaged);
    cluster.stop(intact);
    let block = last_block(&cluster, damaged);
    start_damaged(&mut cluster, damaged, block, false);
    cluster.start(behind);
    cluster.run_for(20_000);
    assert_eq!(cluster.world.leader(), None);
    cluster.start(intact);
    cluster.run_until("it has healed", |cluster| cluster.world.tally.healed == 1);
    assert_eq!(cluster.read(damaged, 0).map(|(_, at)| at), Some(revision));
}

#[test]
fn damage_before_a_sound_block_is_found_without_a_mark() {
    for in_header in [false, true] {
        let mut cluster = Cluster::settled(3);
        let damaged = cluster.followers()[0];
        let blocks = [(); 3].map(|()| {
            cluster.write(damaged, 0);
            cluster.run_for(100);
            last_block(&cluster, damaged)
        });
        cluster.stop(damaged);
        cluster.world.hosts[damaged].disk.lose(FileName::LogEnd);
        start_damaged(&mut cluster, damaged, blocks[0], in_header);
        cluster.run_until("it has healed", |cluster| cluster.world.tally.healed == 1);
    }
}

#[test]
fn each_block_is_marked_within_100_ms_and_an_idle_member_writes_nothing() {
    let mut cluster = Cluster::settled(1);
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
    let mut cluster = Cluster::settled(1);
    cluster.run_for(500);
    cluster.write(0, 0);
    assert!(!is_marked(&cluster, 0));
    cluster.world.stop(0);
    cluster.run_until("it has stopped", |cluster| !cluster.runs(0));
    assert!(is_marked(&cluster, 0));
}

#[test]
fn no_write_waits_for_the_mark_within_a_segment() {
    const FLUSH_US: u64 = 300_000;
    let slow = |plan: &mut crate::plan::Plan| {
        plan.speeds = Speeds { hosts: u64::MAX, flush_us: FLUSH_US, ..Speeds::default() };
    };
    let mut cluster = Cluster::planned(1, slow).settle();
    cluster.write(0, 0);
    let began_us = cluster.world.now_us;
    (0..10).for_each(|_| _ = cluster.write(0, 0));
    assert!(cluster.world.now_us - began_us < 11 * FLUSH_US);
}

#[test]
fn a_full_disk_without_a_mark_keeps_no_member_from_serving() {
    let mut cluster = Cluster::settled(1);
    cluster.write(0, 0);
    cluster.stop(0);
    cluster.world.hosts[0].disk.lose(FileName::LogEnd);
    cluster.world.hosts[0].disk.set_full(true);
    cluster.start(0);
    assert!(cluster.read(0, 0).is_some());
    cluster.world.hosts[0].disk.set_full(false);
    let has_mark = |cluster: &Cluster| {
        cluster.world.hosts[0].disk.contents().iter().any(|(file, _)| *file == FileName::LogEnd)
    };
    cluster.run_until("it has a mark", |cluster| has_mark(cluster) && is_marked(cluster, 0));
}

#[test]
fn a_write_in_a_new_segment_survives_a_power_loss() {
    let mut cluster = Cluster::planned(1, |plan| plan.segment_bytes = 32 << 10).settle();
    // Values have up to this size, so about every third write begins a new segment.
    cluster.world.workload.set_value_bytes(20 << 10);

    // Repeat many times: a rename that was not synced often survives a power loss anyway, so one round would prove little.
    for _ in 0..50 {
        let revision = cluster.write(0, 0);
        cluster.run_until("the write is marked", |cluster| is_marked(cluster, 0));
        cluster.world.lose_power(0);
        cluster.start(0);
        assert_eq!(cluster.served(0), Some(revision));
    }
}
