//! Scenarios in which a single request keeps a server busy for longer than an election timeout.

use super::cluster::TestCluster;
use crate::rpc::SimCall;
use mokv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use mokv::service::Request;

const KEYS: u64 = 1_000;
/// The simulated processing time per key, in µs. At this speed, deleting all keys takes one second.
const WORK_US: u64 = 1_000;

/// Returns a cluster that has `KEYS` keys, and its leader.
fn filled() -> (TestCluster, usize) {
    // Postpone the periodic hash check. It hashes a thousand keys per page, which would also take a
    // second at this speed.
    let mut cluster = TestCluster::with_plan(3, |plan| plan.check_interval_ms = 600_000).settle();
    let leader = cluster.leader();
    for number in 0..KEYS {
        let key = format!("many/{number}").into();
        cluster.call(leader, Request::Put(PutRequest { key, ..Default::default() }));
    }
    (cluster, leader)
}

fn delete_all() -> Request {
    let key = "many/".into();
    let range_end = "many0".into();
    Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

#[test]
fn a_delete_that_outlasts_the_election_timeout_deposes_no_leader() {
    let (mut cluster, leader) = filled();
    let term = |cluster: &TestCluster| (0..3).map(|at| cluster.replica(at).status().term).max();
    let before = term(&cluster);
    let began_us = cluster.world.now_us;
    cluster.world.plan.work_us = WORK_US;
    cluster.call(leader, delete_all());
    assert!(cluster.world.now_us - began_us >= KEYS * WORK_US, "the work takes its time");
    cluster.run_for(3_000);
    assert_eq!(term(&cluster), before, "the delete causes an election");
}

#[test]
fn no_shard_answers_with_a_part_of_a_delete() {
    let (mut cluster, leader) = filled();
    cluster.world.plan.work_us = WORK_US;
    let delete = cluster.world.open(leader, SimCall::new(0, delete_all()));
    cluster.step_until(|cluster| cluster.replica(leader).store().is_paused());

    // Send gets during the delete. For each group of gets, the simulated server compares the shard
    // with the store.
    let get = |number| {
        let key = format!("many/{number}").into();
        let request =
            Request::Range(RangeRequest { key, serializable: true, ..Default::default() });
        cluster.world.open(leader, SimCall::new(0, request))
    };
    for get in Vec::from_iter((0..100).map(get)) {
        cluster.await_call(get).expect("a stale get is answered");
    }
    assert!(!cluster.world.has_ended(delete), "the gets do not wait for the delete");
    cluster.await_call(delete).expect("the delete ends");
}
