//! Scenarios with writes that followers pass to the leader.

use std::collections::BTreeSet;

use super::cluster::Cluster;
use crate::history::Return;
use crate::plan::{Fault, Founding};
use mokv::types::Format;

#[test]
fn a_write_that_is_lost_on_its_way_to_the_leader_is_sent_again() {
    let mut cluster = Cluster::settled(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    cluster.write(follower, 0);
    cluster.world.break_link(follower, cluster.id(leader), 10_000);
    let write = cluster.set(follower, 0);
    let answer = cluster.answer(write);
    assert!(matches!(answer, Return::Written(_)), "the write is {answer}");
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn unnamed_batches_of_two_followers_in_one_entry_get_their_own_results() {
    let mut cluster = Cluster::planned(3, |plan| {
        (plan.faults, plan.founding) = ([Fault::Upgrade].into(), Founding::Together);
        plan.old_format = Format::VERSIONED;
    })
    .settle();
    cluster.run_for(1_000);
    let mut writes = Vec::new();
    for _ in 0..20 {
        for at in cluster.followers().repeat(3) {
            writes.push(cluster.set(at, 0));
        }
        cluster.run_for(1);
    }
    let revision = |write| match cluster.answer(write) {
        Return::Written(revision) => revision,
        answer => panic!("a write is {answer}"),
    };
    let count = writes.len();
    assert_eq!(BTreeSet::from_iter(writes.into_iter().map(revision)).len(), count);
}

#[test]
fn a_follower_does_not_fill_the_log_of_slow_disks_with_empty_batches() {
    let mut cluster = Cluster::planned(3, |plan| plan.append_bytes = 1).settle();
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let last = |it: &Cluster| it.replica(leader).raft().outline().last.index.0;
    cluster.write(follower, 0);
    let before = last(&cluster);
    for at in (0..3).filter(|at| *at != follower) {
        cluster.world.hosts[at].hung_until_us = cluster.world.now_us + 4_500_000;
    }
    cluster.set(follower, 0);
    cluster.run_for(6_000);
    assert_eq!(last(&cluster) - before, 4, "the write, and three empty batches");
}
