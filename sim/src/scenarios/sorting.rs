//! Scenarios in which a member recovers so many keys in scattered order that it skips updating its
//! sorted index, and sorts all keys at the end.

use super::cluster::TestCluster;
use crate::rpc::SimCall;
use mokv::proto::api::SetRequest;
use mokv::replica::ServerRole;
use mokv::service::Request;

const KEYS: u32 = 3_000;
const WRITERS: u32 = 20;
/// The log size after which a server takes a snapshot. It is chosen so that the last snapshot has
/// most of the keys, in several pages.
const LOG_BYTES: u64 = 256 << 10;

/// Starts servers that keep their history, and take a snapshot after every `log_bytes` of log.
fn settled(size: usize, log_bytes: u64) -> TestCluster {
    let cluster = TestCluster::with_plan(size, |plan| {
        plan.snapshot_log_bytes = log_bytes;
        plan.retained_log_bytes = 0;
        plan.segment_bytes = 32 << 10;
        plan.chunk_bytes = 32 << 10;
        plan.history_ms = 600_000;
        plan.dead_after_ms = 0;
        // Use no shards, because the simulator's check of a shard reads the sorted index, which
        // these tests leave incomplete for a while.
        plan.executors = 1;
    });
    cluster.settle()
}

impl TestCluster {
    fn create_scattered(&mut self) {
        let leader = self.leader();
        for first in (0..KEYS).step_by(WRITERS as usize) {
            let open = |number: u32| {
                let key = format!("large/{:08x}", number.wrapping_mul(0x9e37_79b1));
                let set = SetRequest { key, value: vec![0; 200].into() };
                self.world.open(leader, SimCall::new(0, Request::Set(set)))
            };
            for call in Vec::from_iter((first..first + WRITERS).map(open)) {
                self.await_call(call).expect("the put succeeds");
            }
        }
    }

    /// Runs until the server at `at` has rebuilt its sorted index and has caught up. Checks that
    /// the sort took several steps, and that no read was admitted before it ended.
    fn await_sort(&mut self, at: usize) {
        self.step_until(|cluster| cluster.replica(at).store().is_sorting());
        let began_us = self.world.now_us;
        self.step_until(|cluster| {
            let replica = cluster.replica(at);
            let admits_readers = replica.has_caught_up() || replica.is_serving();
            assert!(replica.store().has_sorted_index() || !admits_readers);
            replica.store().has_sorted_index()
        });
        assert!(self.world.now_us - began_us > 5_000, "the sort has not paused");

        self.run_until("it has caught up", |cluster| {
            let replica = cluster.replica(at);
            replica.has_caught_up() && replica.store().len() == KEYS as usize
        });
    }
}

#[test]
fn a_restart_sorts_the_keys_of_its_snapshot_and_its_log_in_steps() {
    // With the 4 MiB limit no snapshot is taken, so all keys are recovered from the log.
    for (size, log_bytes) in [(1, 4 << 20), (1, LOG_BYTES), (3, LOG_BYTES)] {
        let mut cluster = settled(size, log_bytes);
        cluster.create_scattered();
        cluster.run_for(1_000);
        cluster.restart(size - 1);
        cluster.await_sort(size - 1);
    }
}

#[test]
fn a_new_member_and_one_that_has_served_sort_a_received_snapshot_beside_raft() {
    let mut cluster = settled(3, LOG_BYTES);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.cut_off(follower, true);
    cluster.create_scattered();
    cluster.run_for(1_000);

    let added = cluster.add();
    cluster.await_sort(added);
    cluster.world.hosts[follower].hung_until_us = u64::MAX;
    cluster.cut_off(follower, false);
    cluster.world.hosts[follower].hung_until_us = 0;
    cluster.await_sort(follower);
    cluster.run_until("it serves", |cluster| cluster.replica(follower).is_serving());
    assert_eq!(cluster.replica(leader).status().role, ServerRole::Leader);
}
