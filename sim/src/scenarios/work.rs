//! Scenarios in which one request takes a server longer than an election timeout.

use super::cluster::Cluster;
use mokv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use mokv::service::Request;

const KEYS: u64 = 1_000;
/// At this speed, the delete of all keys takes a second.
const WORK_US: u64 = 1_000;

#[test]
fn a_delete_that_outlasts_the_election_timeout_deposes_no_leader() {
    // A page of a hash has a thousand keys, which also takes a second at this speed.
    let mut cluster = Cluster::planned(3, |plan| plan.check_interval_ms = 600_000).settle();
    let leader = cluster.leader();
    for number in 0..KEYS {
        let key = format!("many/{number}").into();
        cluster.call(leader, Request::Put(PutRequest { key, ..Default::default() }));
    }
    let term = |cluster: &Cluster| (0..3).map(|at| cluster.replica(at).status().term).max();
    let (before, began_us) = (term(&cluster), cluster.world.now_us);
    cluster.world.plan.work_us = WORK_US;
    let (key, range_end) = ("many/".into(), "many0".into());
    cluster
        .call(leader, Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }));
    assert!(cluster.world.now_us - began_us >= KEYS * WORK_US, "the work takes its time");
    cluster.run_for(3_000);
    assert_eq!(term(&cluster), before, "the delete causes an election");
}
