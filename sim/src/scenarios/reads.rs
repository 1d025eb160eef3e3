//! Scenarios with linearizable reads at a deposed leader, and with serializable reads at followers.

use super::cluster::TestCluster;
use crate::history::{CallResult, ClientCall, WorkloadKey};
use mokv::proto::etcdserverpb::RangeRequest;
use mokv::replica::ServerRole;
use mokv::service::Request;
use mokv::types::Revision;

/// Checks that a minority serves no stale read.
///
/// In a cluster of five, the old leader and one follower stop receiving messages from
/// `blocked_count` of the other servers, including the next leader. That leader then overwrites a
/// key. `reader` picks the old leader or its follower, and a read there must not return the old
/// value.
fn read_in_a_minority(blocked_count: usize, reader: fn(usize, usize) -> usize) {
    let mut cluster = TestCluster::settled(5);
    let old = cluster.leader();
    let followers = cluster.followers();
    let follower = followers[0];
    let new = followers[1];
    cluster.write(old, 0);
    cluster.run_for(100);
    for from in &followers[1..=blocked_count] {
        cluster.world.network.block((*from, old));
        cluster.world.network.block((*from, follower));
    }
    // Transfer the leadership instead of waiting for an election timeout. By then the old leader
    // would have stepped down too.
    cluster.transfer(old, new);
    let revision = cluster.write(new, 0);
    assert_eq!(cluster.replica(old).status().role, ServerRole::Leader);

    let read = cluster.invoke(reader(old, follower), ClientCall::Get { key: WorkloadKey(0) });
    cluster.run_for(50);
    cluster.world.network.heal();
    let CallResult::Read(Some((_, found))) = cluster.await_result(read) else {
        panic!("it is not read")
    };
    assert_eq!(found, revision, "the read has missed an acknowledged write");
}

#[test]
fn a_deposed_leader_reads_no_old_value() {
    read_in_a_minority(3, |leader, _| leader);
}

#[test]
fn a_follower_of_a_deposed_leader_reads_no_old_value() {
    read_in_a_minority(3, |_, follower| follower);
}

#[test]
fn followers_of_a_new_leader_confirm_no_read_of_the_old_one() {
    read_in_a_minority(1, |leader, _| leader);
}

#[test]
fn a_leader_without_contact_to_a_majority_steps_down() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    cluster.cut_off(leader, true);
    cluster.run_for(5_000);
    assert_ne!(cluster.replica(leader).status().role, ServerRole::Leader, "it still leads");
}

/// Makes 20 writes in a row, and returns how many of them some follower had not applied one round
/// trip after the response.
fn late_writes(cluster: &mut TestCluster) -> usize {
    let leader = cluster.leader();
    let mut late = 0;
    for _ in 0..20 {
        let revision = cluster.write_at_once(leader);
        cluster.run_for(2);
        let lacks = |at: &usize| cluster.replica(*at).store().revision() < revision;
        late += usize::from(cluster.followers().iter().any(lacks));
    }
    late
}

impl TestCluster {
    /// Writes a key, and returns its revision as soon as the response arrives, without letting more
    /// simulated time pass.
    fn write_at_once(&mut self, at: usize) -> Revision {
        let request = self.set(at, 0);
        self.step_until(|cluster| !cluster.world.workload.is_open(request));
        self.replica(at).store().revision()
    }
}

#[test]
fn followers_with_serializable_readers_learn_each_write_at_once() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.latency_us = (100, 100)).settle();
    cluster.run_for(1_000);
    assert!(late_writes(&mut cluster) > 0, "without readers, followers save wake-ups");

    for follower in cluster.followers() {
        let read = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        cluster.call(follower, Request::Range(read));
    }
    cluster.run_for(2_000);
    assert_eq!(late_writes(&mut cluster), 0);

    cluster.run_for(10_000);
    assert!(late_writes(&mut cluster) > 0, "the readers have left");
}
