//! Scripted scenarios: tests that drive a simulated cluster into situations that random faults
//! rarely reach. The invariants are checked as in any other run. This file has the basic ones for
//! requests, leadership, membership and full disks.

mod addresses;
mod apply_ahead;
mod archive;
mod bootstrap;
mod capacity;
mod catch_up;
mod cluster;
mod crashes;
mod flow;
mod forwarding;
mod gray_failures;
mod healing;
mod latency;
mod leases;
mod liveness;
mod locks;
mod log_end;
mod long_requests;
mod lost_majority;
mod machine_replacement;
mod migration;
mod multi_tenancy;
mod next_leader;
mod outages;
mod placement;
mod pressure;
mod reads;
mod recovery;
mod revisions;
mod seeds;
mod service;
mod slow_machines;
mod snapshots;
mod sorting;
mod supervised;
mod upgrade;
mod volumes;

use std::assert_matches;
use std::collections::BTreeSet;

use self::cluster::{DEAD_AFTER_MS, TestCluster};
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::plan::BootstrapMode;
use mokv::gossip::{self, GossipState};
use mokv::replica::{LeaveError, RemovalMode, ServerRole};
use mokv::types::Revision;

/// The factor by which the operations of a slow disk take longer.
const SLOW_DISK: u64 = 100;
/// The number of small uncommitted entries after which a leader queues new writes instead of
/// proposing them.
const MAX_PROPOSED: usize = 2;

#[test]
fn a_write_is_answered_with_its_revision_and_read_everywhere() {
    let mut cluster = TestCluster::settled(3);
    let clusters: BTreeSet<_> = (0..3).map(|at| cluster.replica(at).status().cluster).collect();
    assert_eq!(clusters.len(), 1, "{clusters:?}");
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    for (at, revision) in [(leader, 2), (follower, 3), (leader, 4)] {
        assert_eq!(cluster.write(at, 0), Revision(revision));
        for at in 0..3 {
            let (_, found) = cluster.read(at, 0).expect("the key has a value");
            assert_eq!(found, Revision(revision));
        }
    }
}

#[test]
fn an_answer_to_a_batch_of_an_earlier_process_is_ignored() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let other = cluster.followers()[0];
    let follower = cluster.followers()[1];
    // Make the other follower so slow that it stores nothing during the test. Every commit then
    // needs `follower`.
    cluster.world.hosts[other].disk.set_slow(1_000 * SLOW_DISK);
    cluster.world.hosts[follower].disk.set_slow(SLOW_DISK);
    // Use up the leader's limit of uncommitted entries, so that the follower's forwarded batch
    // waits in the leader's queue.
    for _ in 0..MAX_PROPOSED {
        cluster.set(leader, 0);
        cluster.run_for(2);
    }
    cluster.set(follower, 0);
    cluster.run_for(2);
    cluster.restart(follower);
    cluster.world.hosts[follower].disk.set_slow(SLOW_DISK);
    let revision = cluster.write(follower, 1);
    assert_eq!(cluster.read(leader, 1).map(|(_, revision)| revision), Some(revision));
}

#[test]
fn a_write_without_a_leader_waits_for_one() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.stop(leader);
    cluster.run_for(200);
    let first = cluster.set(follower, 0);
    assert_matches!(cluster.await_result(first), CallResult::Written(_) | CallResult::Unknown);
    cluster.write(follower, 0);
}

#[test]
fn a_server_without_a_majority_answers_each_request() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.cut_off(leader, true);
    let write = cluster.set(leader, 0);
    assert_eq!(cluster.await_result(write), CallResult::Unknown, "it may have reached another");
    cluster.cut_off(leader, false);

    cluster.cut_off(follower, true);
    cluster.run_until("it knows no leader", |cluster| {
        cluster.replica(follower).status().leader.is_none()
    });
    let write = cluster.set(follower, 0);
    let read = cluster.invoke(follower, ClientCall::Get { key: WorkloadKey(0) });
    assert_eq!(cluster.await_result(write), CallResult::NotDone);
    assert_eq!(cluster.await_result(read), CallResult::NotDone);
    assert!(!cluster.replica(follower).is_serving());
    assert!(cluster.replica(cluster.leader()).is_serving(), "the others go on");
}

#[test]
fn all_servers_restart_and_keep_what_was_written() {
    let mut cluster = TestCluster::settled(3);
    cluster.write(0, 0);
    for at in 0..3 {
        cluster.stop(at);
    }
    for at in 0..3 {
        cluster.start(at);
    }
    assert_eq!(cluster.read(1, 0).map(|(_, revision)| revision), Some(Revision(2)));
}

#[test]
fn a_new_server_joins_as_a_learner_and_becomes_a_voter() {
    let mut cluster = TestCluster::settled(3);
    let added = cluster.add();
    cluster.run_until("it is a learner", |cluster| {
        cluster.replica(added).status().role == ServerRole::Learner
    });
    cluster.run_until("it is a voter", |cluster| cluster.voters() == [0, 1, 2, 3]);
}

#[test]
fn gossip_follows_a_member_to_its_new_address() {
    // With this seed, a machine's host name resolves to its real address instead of a loopback
    // address.
    let mut cluster = TestCluster::with_plan(3, |plan| plan.seed = 2).settle();
    let leader = cluster.leader();
    let moved = cluster.followers()[0];
    cluster.stop(moved);
    cluster.world.hosts[moved].change_address();
    cluster.start(moved);
    cluster.run_until("the leader has the new address", |cluster| {
        let known = cluster.replica(leader).gossip().member(cluster.id(moved));
        known.is_some_and(|member| member.addr == cluster.world.hosts[moved].addr())
    });
}

#[test]
fn a_server_that_lost_its_disk_replaces_its_old_identity() {
    let mut cluster = TestCluster::settled(3);
    let lost = cluster.followers()[0];
    cluster.stop(lost);
    cluster.world.wipe(lost);
    cluster.start(lost);
    cluster.run_until("it votes", |cluster| cluster.voters() == [0, 1, 2]);
    assert_eq!(cluster.voter_count(), 3);
}

#[test]
fn voters_that_stay_dead_are_removed_one_by_one_down_to_three() {
    let mut cluster = TestCluster::settled(6);
    let dead = cluster.followers();
    for at in &dead[..2] {
        cluster.stop(*at);
    }
    cluster.run_for(DEAD_AFTER_MS / 2);
    assert_eq!(cluster.replica(cluster.leader()).servers().len(), 6, "they may come back");
    assert_eq!(cluster.voter_count(), 5, "an odd number needs a smaller quorum");
    cluster.run_until("both are removed", |cluster| cluster.voter_count() == 4);
    let next = cluster.followers()[0];
    cluster.stop(next);
    cluster.run_until("the third is removed", |cluster| cluster.voter_count() == 3);
    cluster.run_for(1_000); // until all of them have applied it
    let last = cluster.followers()[0];
    cluster.stop(last);
    cluster.run_for(2 * DEAD_AFTER_MS);
    assert_eq!(cluster.voter_count(), 3, "no fewer than three are left");
}

#[test]
fn servers_that_expect_each_other_make_one_cluster_and_none_decides_alone() {
    let mut cluster =
        TestCluster::with_plan(3, |plan| plan.bootstrap_mode = BootstrapMode::Together);
    let is_member = |cluster: &TestCluster, at| cluster.replica(at).status().cluster.is_some();
    let bootstrapper = |cluster: &TestCluster| {
        (0..3).find(|at| cluster.is_running(*at) && is_member(cluster, *at))
    };
    cluster.run_until("one has made a cluster", |cluster| bootstrapper(cluster).is_some());
    let bootstrapper = bootstrapper(&cluster).expect("there is one");
    cluster.cut_off(bootstrapper, true);
    let write = cluster.set(bootstrapper, 0);
    assert_matches!(cluster.await_result(write), CallResult::NotDone | CallResult::Unknown);
    cluster.cut_off(bootstrapper, false);
    cluster.run_until("all serve", |cluster| (0..3).all(|at| cluster.replica(at).is_serving()));
    assert_eq!(cluster.voters(), [0, 1, 2]);
}

#[test]
fn five_leave_until_three_are_left_and_the_leader_may_be_among_them() {
    let mut cluster = TestCluster::settled(5);
    for count in [4, 3] {
        let leader = cluster.leader();
        leave(&mut cluster, leader);
        cluster.run_until("it has left", |cluster| cluster.world.hosts[leader].is_retired);
        cluster.run_until("another leads", |cluster| cluster.world.leader().is_some());
        assert_eq!(cluster.voter_count(), count);
    }
    cluster.run_for(10_000);
    let members: BTreeSet<_> = cluster.voters().into_iter().map(|at| cluster.id(at)).collect();
    assert_eq!(members.len(), 3, "a server that left is not added again");
    for at in cluster.voters() {
        let peers = cluster.world.peers_of(at);
        assert!(peers.is_subset(&members), "no server connects to one that left: {peers:?}");
    }
}

#[test]
fn a_stopping_leader_transfers_leadership_first() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let term = cluster.replica(leader).status().term;
    let write = cluster.set(leader, 0);
    cluster.run_for(5);
    cluster.world.stop(leader);
    assert_matches!(cluster.await_result(write), CallResult::Written(_));
    cluster.run_until("another leads", |cluster| {
        cluster.world.leader().is_some_and(|at| at != leader)
    });
    let now = cluster.replica(cluster.leader()).status().term;
    assert_eq!(now, term.next(), "one election was enough");
}

#[test]
fn a_server_leaves_only_once_it_is_removed_even_if_it_restarts_meanwhile() {
    let mut cluster = TestCluster::settled(3);
    let follower = cluster.followers()[0];
    // After the restart the follower has applied no entry yet, so its applied configuration is
    // empty. It must not mistake that for its removal.
    cluster.restart(follower);
    while cluster.voter_count() == 3 {
        leave(&mut cluster, follower);
        cluster.run_for(20);
    }
    let hosts = &cluster.world.hosts;
    assert!(!hosts[follower].is_retired, "it learned of its removal before the restart");
    // The restarted server has lost its request to leave, and its log still lists it as a voter.
    // Once it is notified of its removal, it quarantines its data and rejoins as a new server.
    let id = cluster.id(follower);
    cluster.restart(follower);
    cluster.run_until("it is a new server", |cluster| {
        cluster.world.hosts[follower].node_id.is_some_and(|now| now != id)
    });
}

#[test]
fn a_gossip_message_that_a_member_left_removes_no_voter() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let id = cluster.id(follower);
    for incarnation in [1 << 47, u64::MAX] {
        let known = cluster.replica(leader).gossip().member(id).expect("it is known");
        let identity = gossip::GossipIdentity {
            id,
            name: known.name.clone(),
            cluster: known.cluster,
            addr: known.addr,
            peer_addr: known.peer_addr.clone(),
            rpc_addr: known.rpc_addr.clone(),
            incarnation,
        };
        let mut forger = gossip::Gossip::new(gossip::Config::lan(identity, 0), 0);
        forger.leave(0);
        forger.join(&[cluster.world.hosts[leader].addr().to_string()], 0);
        while let Some(effect) = forger.poll() {
            if let gossip::GossipEffect::PushPull { bytes, .. } = effect {
                cluster.gossip(leader, follower, &bytes);
            }
        }
        cluster.run_for(5_000);
        assert_eq!(cluster.voters(), [0, 1, 2], "incarnation {incarnation}");
        let state = cluster.replica(leader).gossip().member(id).map(|member| member.state);
        assert_eq!(state, Some(GossipState::Alive), "incarnation {incarnation}");
    }
}

#[test]
fn a_member_with_a_leader_ignores_removal_messages_of_other_servers() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let [follower, other] = cluster.followers()[..] else { panic!("two follow") };
    for from in [cluster.id(other), cluster.id(follower), mokv::types::NodeId(99)] {
        cluster.notify_removed(from, follower);
        cluster.notify_removed(from, leader);
    }
    cluster.run_for(1_000);
    assert!((0..3).all(|at| cluster.is_running(at) && cluster.replica(at).is_serving()));
}

#[test]
fn a_leaving_leader_never_picks_a_leaving_successor() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let [follower, other] = cluster.followers()[..] else { panic!("two follow") };
    let term = cluster.replica(leader).status().term;
    cluster.cut_off(other, true);
    for _ in 0..20 {
        for at in [leader, follower] {
            leave(&mut cluster, at);
        }
        cluster.run_for(500);
    }
    // Allow one transfer: it may begin before the leader has received the follower's request to
    // leave.
    let now = cluster.replica(leader).status().term;
    assert!(now.0 <= term.0 + 1, "from term {term} to {now}");
    // Wait for the requests to leave to expire, which they do one second after they were last
    // repeated.
    cluster.run_for(1_500);
    cluster.cut_off(other, false);
    cluster.run_for(10_000);
    assert_eq!(cluster.voters(), [0, 1, 2]);
}

#[test]
fn of_two_members_that_leave_one_stays_where_too_few_voters_would_remain() {
    let mut cluster = TestCluster::settled(4);
    let refused = Err(LeaveError::TooFewVoters { remaining: 2, min_voters: 3 });
    let leaving = cluster.followers()[..2].to_vec();
    for at in &leaving {
        assert_eq!(
            cluster.with_replica(*at, |replica, now_ms| replica.leave(RemovalMode::Normal, now_ms)),
            Ok(false)
        );
    }
    cluster.run_until("one has left", |cluster| cluster.voter_count() == 3);
    cluster.run_for(10_000);
    assert_eq!(cluster.voter_count(), 3);
    let member = cluster.voters()[0];
    assert_eq!(
        cluster.with_replica(member, |replica, now_ms| replica.leave(RemovalMode::Normal, now_ms)),
        refused
    );
}

#[test]
fn the_leader_removes_a_dead_member_when_an_operator_asks_for_it() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let leader_id = cluster.id(leader);
    let id = cluster.id(follower);
    cluster.world.invariants.allow_removal(id);
    let remove = |at: usize, cluster: &mut TestCluster, id, mode| {
        cluster.with_replica(at, |replica, now_ms| replica.remove(id, mode, now_ms))
    };
    assert_eq!(
        remove(follower, &mut cluster, leader_id, RemovalMode::Forced),
        Err(LeaveError::Alive)
    );
    assert_eq!(
        remove(leader, &mut cluster, leader_id, RemovalMode::Forced),
        Err(LeaveError::Alive)
    );
    assert_eq!(remove(leader, &mut cluster, id, RemovalMode::Forced), Err(LeaveError::Alive));
    cluster.stop(follower);
    cluster.run_for(15_000);
    assert_eq!(cluster.voter_count(), 3, "its death changes nothing");
    let refused = Err(LeaveError::TooFewVoters { remaining: 2, min_voters: 3 });
    assert_eq!(remove(leader, &mut cluster, id, RemovalMode::Normal), refused);
    assert_eq!(remove(leader, &mut cluster, id, RemovalMode::Forced), Ok(false));
    cluster.run_for(500);
    assert_eq!(remove(leader, &mut cluster, id, RemovalMode::Forced), Ok(true));
    assert_eq!(cluster.voter_count(), 2);
}

#[test]
fn a_follower_forwards_a_transfer_and_a_removal() {
    let mut cluster = TestCluster::settled(3);
    let old = cluster.leader();
    let asked = cluster.followers()[0];
    let next = cluster.followers()[1];
    let id = cluster.id(old);
    let to = Some(cluster.id(next));
    assert_eq!(
        cluster.with_replica(asked, |replica, now_ms| replica.request_transfer(to, now_ms)),
        Ok(id)
    );
    cluster.run_for(500);
    assert_eq!(cluster.leader(), next);
    cluster.world.invariants.allow_removal(id);
    cluster.stop(old);
    cluster.run_for(15_000);
    for is_done in [false, true] {
        assert_eq!(
            cluster.with_replica(asked, |replica, now| replica.remove(
                id,
                RemovalMode::Forced,
                now
            )),
            Ok(is_done)
        );
        cluster.run_for(500);
    }
    assert_eq!(cluster.voter_count(), 2);
}

#[test]
fn a_majority_of_full_disks_rejects_puts_and_accepts_deletes() {
    let mut cluster = TestCluster::settled(3);
    let full = cluster.followers();
    for at in &full {
        cluster.world.hosts[*at].disk.set_full(true);
    }
    cluster.world.workload.set_value_bytes(64 << 10);
    let mut is_refused = false;
    for _ in 0..200 {
        let write = cluster.set(full[0], 0);
        is_refused |= cluster.await_result(write) == CallResult::NotDone;
    }
    assert!(is_refused, "13 MB were written to full disks");
    // The put and the delete arrive at once. The rejection of the put must not fail the delete in
    // the same batch.
    let write = cluster.set(full[0], 0);
    let delete = cluster.invoke(full[0], ClientCall::Delete { key: WorkloadKey(1) });
    assert_eq!(cluster.await_result(write), CallResult::NotDone);
    assert_eq!(cluster.await_result(delete), CallResult::Read(None), "the key had no value");
    for key in 0..3 {
        let delete = cluster.invoke(key, ClientCall::Delete { key: WorkloadKey(0) });
        let is_done =
            matches!(cluster.await_result(delete), CallResult::Written(_) | CallResult::Read(None));
        assert!(is_done, "deletes free space");
    }
    for at in &full {
        cluster.world.hosts[*at].disk.set_full(false);
    }
    cluster.run_for(5_000);
    cluster.write(full[0], 0);
}

#[test]
fn a_leader_with_the_only_full_disk_transfers_leadership() {
    let mut cluster = TestCluster::settled(3);
    let full = cluster.leader();
    cluster.world.hosts[full].disk.set_full(true);
    cluster.world.workload.set_value_bytes(64 << 10);
    for _ in 0..100 {
        let write = cluster.set(full, 0);
        cluster.await_result(write);
    }
    let leader = cluster.leader();
    assert!(leader != full, "another one leads");
    cluster.run_for(2_000);
    assert_eq!(cluster.leader(), leader, "it keeps leadership");
    let write = cluster.set(full, 0);
    assert_eq!(cluster.await_result(write), CallResult::NotDone, "the full one could not apply it");
    cluster.write(leader, 0);
}

#[test]
fn writes_go_on_when_the_leaders_answers_were_lost_with_its_link() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.world.network.block((leader, follower));
    for _ in 0..20 {
        cluster.set(follower, 0);
        cluster.run_for(5);
    }
    cluster.world.network.unblock((leader, follower));
    cluster.run_for(3_000);
    cluster.write(follower, 0);
}

#[test]
fn a_joiner_does_not_cost_the_quorum_while_a_voter_is_dead() {
    let mut cluster = TestCluster::settled(3);
    let dead = cluster.followers()[0];
    cluster.stop(dead);
    cluster.run_for(2_000);
    let added = cluster.add();
    cluster.run_for(7_000);
    let voters = cluster.voters();
    assert!(!voters.contains(&added), "four voters of which one is dead tolerate no loss");
    cluster.run_until("it takes the dead one's place", |cluster| cluster.voters().contains(&added));
    assert_eq!(cluster.voter_count(), 3);
}

/// Sends a server a single request to leave, even if too few voters would remain.
fn leave(cluster: &mut TestCluster, at: usize) {
    let id = cluster.id(at);
    cluster.world.invariants.allow_removal(id);
    cluster
        .with_replica(at, |replica, now_ms| replica.leave(RemovalMode::Forced, now_ms))
        .expect("it may leave");
}
