//! Scenarios in which memory or disk space runs low, including how much history the store keeps
//! under that pressure.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::requests::txn_of;
use mokv::proto::etcdserverpb as pb;
use mokv::proto::etcdserverpb::request_op::Request as Operation;
use mokv::replica::CapacityAlarms;
use mokv::service::Request;
use mokv::store::ReaderKind;
use mokv::types::{LogSpace, QuotaState, Revision};

const MEMORY_BYTES: usize = 4 << 20;
const VALUE_BYTES: usize = 20_000;
const HISTORY_MS: u64 = 60_000;
/// The amount of history that is kept regardless of its age, in bytes.
const HISTORY_BYTES: usize = 128 << 10;
/// The time within which members report their free space to each other, in ms.
const REPORT_MS: u64 = 1_000;

fn limited(max_memory_bytes: usize) -> TestCluster {
    let cluster = TestCluster::with_plan(3, |plan| {
        plan.max_memory_bytes = max_memory_bytes;
        plan.history_ms = HISTORY_MS;
        plan.snapshot_log_bytes = 8 * HISTORY_BYTES as u64;
        plan.appends = 256;
    });
    let mut cluster = cluster.settle();
    cluster.world.workload.set_value_bytes(VALUE_BYTES);
    cluster
}

/// Writes a key through the leader. Returns false if the write is rejected.
fn try_write(cluster: &mut TestCluster, key: u16) -> bool {
    let write = cluster.set(cluster.leader(), key);
    matches!(cluster.await_result(write), CallResult::Written(_))
}

/// Writes new keys until `is_done` returns true, and returns how many were written.
fn fill(cluster: &mut TestCluster, is_done: impl Fn(&TestCluster) -> bool) -> u16 {
    let keys = (0..2_000).find(|key| {
        try_write(cluster, *key);
        is_done(cluster)
    });
    1 + keys.expect("it is filled")
}

fn all_have(cluster: &TestCluster, alarms: CapacityAlarms) -> bool {
    (0..3).all(|at| cluster.replica(at).alarms() == alarms)
}

#[test]
fn full_memory_raises_an_alarm_until_keys_are_deleted() {
    let mut cluster = limited(MEMORY_BYTES);
    let keys = fill(&mut cluster, |cluster| {
        all_have(cluster, CapacityAlarms { memory: true, ..CapacityAlarms::default() })
    });
    let bytes = cluster.replica(0).store().payload_bytes();
    assert!((MEMORY_BYTES / 4 * 3..MEMORY_BYTES / 10 * 9).contains(&bytes), "{bytes} bytes");
    for key in 0..keys {
        let delete =
            cluster.invoke(usize::from(key % 3), ClientCall::Delete { key: WorkloadKey(key) });
        assert_matches!(
            cluster.await_result(delete),
            CallResult::Written(_) | CallResult::Read(None)
        );
    }
    cluster.run_until("the alarm clears", |cluster| all_have(cluster, CapacityAlarms::default()));
    assert!(try_write(&mut cluster, 0));
}

#[test]
fn the_resident_memory_of_the_leader_counts_on_every_member() {
    let mut cluster = limited(MEMORY_BYTES);
    fill(&mut cluster, |cluster| cluster.replica(0).store().payload_bytes() > MEMORY_BYTES / 4);
    for (bytes, memory) in [(2 * MEMORY_BYTES, true), (0, false)] {
        cluster.with_replica(cluster.leader(), |replica, _| {
            replica.input(mokv::replica::ReplicaInput::ResidentMemory(bytes), 0)
        });
        cluster.run_until("all know it", |cluster| {
            all_have(cluster, CapacityAlarms { memory, ..CapacityAlarms::default() })
        });
        assert_eq!(try_write(&mut cluster, 0), !memory);
    }
}

#[test]
fn a_leader_whose_memory_is_full_does_not_make_a_waived_quota_apply() {
    let mut cluster = limited(MEMORY_BYTES);
    fill(&mut cluster, |cluster| cluster.replica(0).store().payload_bytes() > MEMORY_BYTES / 4);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let resident = mokv::replica::ReplicaInput::ResidentMemory(2 * MEMORY_BYTES);
    cluster.with_replica(leader, |replica, _| replica.input(resident, 0));
    cluster.world.hosts[follower].quota_bytes = Some(VALUE_BYTES);
    cluster.restart(follower);
    cluster.run_until("it has the alarm", |cluster| cluster.replica(follower).alarms().memory);
    cluster.run_for(REPORT_MS);
    assert_eq!(cluster.replica(follower).quota_state(), QuotaState::Waived);
}

#[test]
fn a_follower_without_memory_falls_behind_and_catches_up() {
    let mut cluster = limited(MEMORY_BYTES);
    let leader = cluster.leader();
    let short = cluster.followers()[0];
    fill(&mut cluster, |cluster| cluster.replica(0).store().payload_bytes() > MEMORY_BYTES / 4);
    cluster.with_replica(short, |replica, _| {
        replica.input(mokv::replica::ReplicaInput::ResidentMemory(2 * MEMORY_BYTES), 0)
    });
    cluster.world.hosts[short].disk.set_slow(200);
    let mut most_behind = 0;
    for _ in 0..100 {
        cluster.write(leader, 0);
        let last = |at| cluster.replica(at).status().last_index.0;
        most_behind = most_behind.max(last(leader) - last(short));
    }
    assert!(most_behind > 2, "it takes no entries during a snapshot: {most_behind}");
    assert_eq!(cluster.read(short, 0), cluster.read(leader, 0));
}

#[test]
fn a_follower_without_memory_accepts_few_puts_until_its_snapshot_is_written() {
    let mut cluster = limited(MEMORY_BYTES);
    let leader = cluster.leader();
    let short = cluster.followers()[0];
    // Delay only the follower's snapshots. Its log stays fast, so only the lack of memory can hold
    // entries back.
    cluster.world.hosts[short].disk.set_snapshot_delay(2_000_000);
    fill(&mut cluster, |cluster| cluster.has_file(short, ".local"));
    let resident = mokv::replica::ReplicaInput::ResidentMemory(2 * MEMORY_BYTES);
    cluster.with_replica(short, |replica, _| replica.input(resident, 0));

    // The follower still accepts a quarter of a segment, which is meant for the puts that were
    // already in flight.
    let last = |cluster: &TestCluster| cluster.replica(short).status().last_index.0;
    let before = last(&cluster);
    (0..40).for_each(|_| _ = cluster.write(leader, 0));
    cluster.run_for(100);
    let taken = last(&cluster) - before;
    assert!(taken < 20, "a follower above its memory limit has accepted {taken} entries");

    cluster.world.hosts[short].disk.set_snapshot_delay(0);
    assert_eq!(cluster.read(short, 0), cluster.read(leader, 0));
}

#[test]
fn history_is_kept_for_its_time_and_a_little_of_it_longer() {
    let mut cluster = limited(MEMORY_BYTES);
    assert!((0..30).all(|_| try_write(&mut cluster, 0)));
    cluster.run_for(HISTORY_MS * 9 / 10);
    assert_eq!(cluster.replica(0).store().compacted(), Revision(0));
    cluster.run_for(HISTORY_MS / 5);
    let bytes = cluster.replica(0).store().history_bytes();
    assert!((HISTORY_BYTES / 2..=HISTORY_BYTES).contains(&bytes), "{bytes} bytes");
}

#[test]
fn a_half_full_store_keeps_a_quarter_of_its_memory_as_history() {
    let mut cluster = limited(MEMORY_BYTES);
    let keys =
        fill(&mut cluster, |cluster| cluster.replica(0).store().payload_bytes() > MEMORY_BYTES / 2);
    for number in 0..500 {
        try_write(&mut cluster, number % keys);
        let bytes = cluster.replica(0).store().readable_history_bytes();
        assert!(
            number < 200 || (MEMORY_BYTES / 5..MEMORY_BYTES / 3).contains(&bytes),
            "{bytes} bytes"
        );
    }
}

#[test]
fn a_backup_of_any_member_outlasts_overwrites_of_a_few_keys() {
    let mut cluster = limited(MEMORY_BYTES);
    fill(&mut cluster, |it| it.replica(0).store().present_bytes() > MEMORY_BYTES * 2 / 3);
    for at in [cluster.leader(), cluster.followers()[0]] {
        let overwrite =
            |cluster: &mut TestCluster| (0..300).for_each(|key| _ = cluster.write(at, key % 5));
        overwrite(&mut cluster);
        cluster.run_for(REPORT_MS);
        let view = cluster.with_replica(at, |replica, _| {
            replica.tamper_with_store().open_snapshot(ReaderKind::Backup)
        });
        overwrite(&mut cluster);
        let store = cluster.replica(at).store();
        assert!(store.is_open(&view) && store.pinned_bytes() > MEMORY_BYTES / 8);
        cluster.with_replica(at, |replica, _| replica.reader().close(&view));
    }
}

#[test]
fn the_history_fits_the_smallest_voter() {
    let mut cluster = limited(16 * MEMORY_BYTES);
    let small = cluster.followers()[0];
    for (limit, expected) in
        [(Some(MEMORY_BYTES), 0..MEMORY_BYTES / 3), (None, MEMORY_BYTES / 2..usize::MAX)]
    {
        cluster.world.hosts[small].max_memory_bytes = limit;
        cluster.restart(small);
        cluster.run_for(2 * REPORT_MS);
        (0..250).for_each(|_| _ = cluster.write(small, 0));
        let bytes = cluster.replica(small).store().readable_history_bytes();
        assert!(expected.contains(&bytes), "{bytes} bytes");
    }
}

/// Returns a cluster that has more than [`MEMORY_BYTES`] of history, and takes a snapshot after
/// every `log_bytes` of log.
fn with_long_history(size: usize, log_bytes: usize) -> TestCluster {
    let mut cluster = TestCluster::with_plan(size, |plan| {
        plan.history_ms = 100 * HISTORY_MS;
        plan.snapshot_log_bytes = log_bytes as u64;
    })
    .settle();
    write_long_history(&mut cluster);
    cluster
}

fn write_long_history(cluster: &mut TestCluster) {
    cluster.world.workload.set_value_bytes(5 * VALUE_BYTES);
    (0..125).for_each(|number| _ = cluster.write(0, number % 3));
    cluster.run_for(5 * REPORT_MS);
}

/// Restarts a member with the memory limit `limit`. Returns the peak size of its store, sampled
/// until it serves again.
fn peak_of_restart(cluster: &mut TestCluster, at: usize, limit: Option<usize>) -> usize {
    cluster.world.hosts[at].max_memory_bytes = limit;
    cluster.restart(at);
    let peak = std::cell::Cell::new(0);
    cluster.run_until("it serves", |it| {
        peak.update(|peak| it.replica(at).store().memory_bytes().max(peak));
        it.replica(at).is_serving()
    });
    peak.get()
}

#[test]
fn a_sole_voter_keeps_a_lowered_limit_while_it_loads_a_snapshot_or_a_log() {
    for log_bytes in [2 * MEMORY_BYTES, 8 * MEMORY_BYTES] {
        let mut cluster = with_long_history(1, log_bytes);
        let hash = cluster.replica(0).store().state_hash();
        assert!(peak_of_restart(&mut cluster, 0, Some(MEMORY_BYTES)) <= MEMORY_BYTES);
        let compacted = cluster.replica(0).store().compacted();
        peak_of_restart(&mut cluster, 0, None);
        let store = cluster.replica(0).store();
        assert!(store.compacted() >= compacted && store.state_hash() == hash);
    }
}

/// The compaction that the voter logs after its replay finds the revision compacted already.
#[test]
fn a_sole_voter_drops_an_orphaned_lease_with_the_history_of_its_key() {
    let mut cluster = with_long_history(1, 8 * MEMORY_BYTES);
    let put = pb::PutRequest { key: "f".into(), ttl: Some(3_600), ..Default::default() };
    cluster.call(0, Request::ExtendedTxn(txn_of([Operation::RequestPut(put)])));
    let delete = pb::DeleteRangeRequest { key: "f".into(), ..Default::default() };
    cluster.call(0, Request::DeleteRange(delete));
    write_long_history(&mut cluster);
    assert_eq!(cluster.replica(0).store().lease_count(), 1);

    peak_of_restart(&mut cluster, 0, Some(MEMORY_BYTES));
    assert!(cluster.read(0, 0).is_some(), "the replay has ended");
    assert_eq!(cluster.replica(0).store().lease_count(), 0);
}

#[test]
fn a_sole_voter_drops_no_history_that_a_logged_transaction_reads() {
    let mut cluster = with_long_history(1, 2 * MEMORY_BYTES);
    let read = pb::RangeRequest { key: "f".into(), revision: 5, ..Default::default() };
    let put = pb::PutRequest { key: "f".into(), ..Default::default() };
    let success = [Operation::RequestRange(read), Operation::RequestPut(put)]
        .map(|it| pb::RequestOp { request: Some(it) });
    cluster.call(0, Request::Txn(pb::TxnRequest { success: success.into(), ..Default::default() }));
    peak_of_restart(&mut cluster, 0, Some(MEMORY_BYTES));
    assert!(cluster.replica(0).get(b"f").is_some(), "the transaction has the same outcome");
    assert!(cluster.replica(0).store().memory_bytes() <= MEMORY_BYTES);
}

#[test]
fn a_follower_exceeds_a_lowered_limit_only_at_its_first_start() {
    let mut cluster = with_long_history(3, 2 * MEMORY_BYTES);
    let at = cluster.followers()[0];
    assert!(peak_of_restart(&mut cluster, at, Some(MEMORY_BYTES)) > MEMORY_BYTES);
    cluster.run_for(10 * REPORT_MS);
    assert!(peak_of_restart(&mut cluster, at, Some(MEMORY_BYTES)) < MEMORY_BYTES / 2);
}

#[test]
fn one_full_disk_costs_the_others_no_history() {
    let mut cluster = limited(usize::MAX);
    let full = cluster.followers()[0];
    cluster.world.hosts[full].disk.set_full(true);
    fill(&mut cluster, |cluster| cluster.replica(full).alarms().disk);
    cluster.run_for(REPORT_MS);
    let leader = cluster.replica(cluster.leader());
    assert_eq!(
        (leader.store().compacted(), leader.alarms()),
        (Revision(0), CapacityAlarms::default())
    );
}

#[test]
fn a_member_whose_log_is_full_answers_deletes() {
    let mut cluster = limited(usize::MAX);
    let leader = cluster.leader();
    let full = cluster.followers()[0];
    cluster.world.hosts[full].disk.set_full(true);
    fill(&mut cluster, |cluster| {
        cluster.replica(leader).store().len() > cluster.replica(full).store().len() + 20
    });
    let next = Revision(cluster.replica(leader).store().revision().0 + 1);
    for expected in [CallResult::Written(next), CallResult::Read(None)] {
        let delete = cluster.invoke(full, ClientCall::Delete { key: WorkloadKey(0) });
        assert_eq!(cluster.await_result(delete), expected);
    }
    // Send random transactions. The model checks the responses to those without puts, which the
    // full log does not block.
    let answers = [(); 40].map(|()| {
        let txn = cluster.invoke(full, ClientCall::Txn);
        cluster.await_result(txn)
    });
    assert!(answers.contains(&CallResult::Read(None)) && !answers.contains(&CallResult::Unknown));
}

#[test]
fn a_delete_in_a_rejected_batch_gets_through() {
    // Use a fixed latency, so that requests that are sent together also arrive together.
    let mut cluster = TestCluster::with_plan(5, |plan| plan.latency_us = (500, 500)).settle();
    cluster.world.workload.set_value_bytes(VALUE_BYTES);
    let follower = cluster.followers()[0];
    let full = cluster.followers().split_off(1);
    full.iter().for_each(|at| cluster.world.hosts[*at].disk.set_full(true));
    fill(&mut cluster, |cluster| cluster.replica(follower).alarms().disk);
    let write = cluster.set(follower, 0);
    let delete = cluster.invoke(follower, ClientCall::Delete { key: WorkloadKey(1) });
    assert_eq!(cluster.await_result(write), CallResult::NotDone);
    assert_matches!(cluster.await_result(delete), CallResult::Written(_));
}

#[test]
fn a_delete_of_many_of_the_keys_may_use_the_reserve_of_the_log() {
    let mut cluster = TestCluster::with_plan(1, |plan| plan.segment_bytes = 64 << 10).settle();
    cluster.write(0, 0);
    cluster.world.hosts[0].disk.set_full(true);
    let delete = |cluster: &mut TestCluster, key| {
        let delete = cluster.invoke(0, ClientCall::Delete { key: WorkloadKey(key) });
        cluster.await_result(delete)
    };
    assert!((0..5_000).any(|_| delete(&mut cluster, 1) == CallResult::NotDone));
    assert_eq!(cluster.replica(0).storage().log_space(), LogSpace::ReserveOnly);
    assert_matches!(delete(&mut cluster, 0), CallResult::Written(_));
}
