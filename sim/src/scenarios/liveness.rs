//! Liveness scenarios, in which a cluster or a member could get stuck or wait needlessly:
//! elections, hung leaders, removals and shutdowns.

use super::cluster::{DEAD_AFTER_MS, TestCluster};
use crate::plan::BootstrapMode;
use mokv::types::NodeId;

/// The machine whose member is removed.
const REMOVED: usize = 3;

impl TestCluster {
    /// Returns a cluster with the `confirm-moves` setting and without seeds, and the id of a member
    /// that it has removed as dead. The remaining members have restarted since, so their gossip
    /// tables no longer list that member.
    fn after_removal() -> (TestCluster, NodeId) {
        let mut cluster = TestCluster::with_key(REMOVED + 1, BootstrapMode::Majority, 0);
        let id = cluster.id(REMOVED);
        cluster.world.invariants.is_unattended = true;
        cluster.world.hosts.iter_mut().for_each(|host| host.seed_hosts = Some(vec![]));
        cluster.stop(REMOVED);
        cluster.run_for(DEAD_AFTER_MS + 10_000);
        assert_eq!(cluster.voter_count(), REMOVED);
        (0..REMOVED).for_each(|at| cluster.stop(at));
        (0..REMOVED).for_each(|at| cluster.start(at));
        (cluster, id)
    }

    /// Sends SIGTERM to these servers, `gap_ms` apart. Returns the number of elections until all
    /// have exited.
    fn terminate(&mut self, hosts: &[usize], gap_ms: u64) -> u64 {
        let term = |it: &TestCluster| {
            let running = (0..it.world.hosts.len()).filter(|at| it.is_running(*at));
            running.map(|at| it.replica(at).raft().leadership().0.0).fold(0, u64::max)
        };
        let first = term(self);
        let mut last = 0;
        self.world.kept_down.extend(hosts);
        for at in hosts {
            self.world.stop(*at);
            self.run_for(gap_ms);
        }
        for _ in 0..2_000 {
            last = last.max(term(self));
            self.run_for(1);
        }
        let elections = last - first;
        assert!(
            !hosts.iter().any(|at| self.is_running(*at)),
            "one runs after {elections} elections"
        );
        elections
    }
}

#[test]
fn an_overwritten_promotion_blocks_no_election() {
    let mut cluster = TestCluster::settled(3);
    let first = cluster.leader();
    let voters = cluster.followers();
    let learner = cluster.add();
    let others = [voters[0], voters[1], learner];
    // Only the first leader stores the promotion.
    cluster.step_until(|it| it.replica(first).raft().configuration().is_joint());
    others.iter().for_each(|at| cluster.stop(*at));
    cluster.run_for(100);
    cluster.stop(first);

    // Only the learner stores the entry of the second leader.
    others.iter().rev().for_each(|at| cluster.start(*at));
    cluster.step_until(|it| it.world.leader().is_some());
    let second = cluster.leader();
    let third = voters[usize::from(voters[0] == second)];
    cluster.stop(third);
    cluster.run_for(200);
    cluster.stop(second);

    // Hang the disk of a voter, so that the learner stays leader long enough for its timers to
    // fire.
    [first, third].into_iter().for_each(|at| cluster.start(at));
    cluster.step_until(|it| it.world.leader() == Some(learner));
    cluster.world.hosts[third].hung_until_us = cluster.world.now_us + 1_000_000;
    cluster.write(first, 0);
    cluster.run_until("a voter leads", |it| it.world.leader().is_some_and(|at| at != learner));
    cluster.start(second);
    cluster.settle();
}

#[test]
fn a_stalled_leader_is_replaced_soon_after_the_other_disks_resume() {
    for (longer_us, stays) in [(2_000_000, true), (60_000_000, false)] {
        let mut cluster = TestCluster::settled(3);
        let leader = cluster.leader();
        let until_us = cluster.world.now_us + 4_000_000;
        cluster.world.hosts.iter_mut().for_each(|host| host.hung_until_us = until_us);
        cluster.world.hosts[leader].hung_until_us += longer_us;
        cluster.set(leader, 0);
        cluster.run_for(9_000);
        assert_eq!(cluster.leader() == leader, stays);
    }
}

/// Returns a cluster whose leader's election timeout has backed off to its maximum, because the
/// leader has lost its majority several times.
fn after_lost_majorities() -> TestCluster {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    while cluster.replica(leader).timing().election_ms() < 3_500 {
        cluster.cut_off(leader, true);
        cluster.run_until("it steps down", |cluster| {
            cluster.replica(leader).status().leader.is_none()
        });
        cluster.world.network.heal();
        cluster = cluster.settle();
        if cluster.leader() != leader {
            cluster.transfer(cluster.leader(), leader);
        }
    }
    cluster.write(leader, 0);
    cluster
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_soon_although_its_timeouts_are_stretched() {
    let mut cluster = after_lost_majorities();
    let leader = cluster.leader();
    cluster.world.hosts[leader].hung_until_us = u64::MAX;
    cluster.set(leader, 0);
    cluster.run_for(4_500);
    assert_ne!(cluster.leader(), leader);
}

#[test]
fn a_leader_with_stretched_timeouts_stays_if_its_disk_is_only_slow() {
    let mut cluster = after_lost_majorities();
    let leader = cluster.leader();
    let term = cluster.replica(leader).status().term;
    for stall_us in [3_500_000, 2_000_000, 2_000_000] {
        cluster.world.hosts[leader].hung_until_us = cluster.world.now_us + stall_us;
        cluster.write(leader, 0);
        // The followers commit the write without the leader's disk, so the write returns before the
        // stall ends. Wait for the rest of the stall.
        cluster.run_for(stall_us / 1_000 + 100);
    }
    assert_eq!(cluster.replica(leader).status().term, term, "a slow write has deposed the leader");
}

#[test]
fn a_removed_member_that_its_former_address_still_reaches_gets_the_notice() {
    let (mut cluster, id) = TestCluster::after_removal();
    // Move twice to change the host name. The former name still resolves to this machine.
    (0..2).for_each(|_| cluster.world.hosts[REMOVED].change_address());
    cluster.start(REMOVED);
    cluster.run_until("it gives up its id", |it| it.world.hosts[REMOVED].node_id != Some(id));
}

#[test]
fn a_removed_member_that_may_be_a_copy_reports_the_removal_and_changes_nothing() {
    let (mut cluster, id) = TestCluster::after_removal();
    let copy = cluster.world.clone_hosts(&[REMOVED])[0];
    cluster.world.start_in(copy, 0);
    cluster.run_for(30_000);
    assert!(cluster.replica(copy).advice().is_some_and(|it| it.contains("has removed")));
    assert_eq!(cluster.id(copy), id);
    assert!((0..REMOVED).all(|at| cluster.replica(at).gossip().members().count() == REMOVED));
}

#[test]
fn members_that_stop_together_do_not_pass_leadership_around() {
    for (size, stopped) in [(2, 2), (3, 2), (3, 3), (5, 2), (5, 5)] {
        for seed in 0..4 {
            let mut cluster = TestCluster::with_plan(size, |plan| plan.seed = seed).settle();
            cluster.run_for(1_000);
            // Among equal followers, a leader transfers to the one with the highest id. Stop the
            // servers in that order, which is the worst case.
            let mut hosts = cluster.followers();
            hosts.sort_by_key(|at| std::cmp::Reverse(cluster.id(*at)));
            hosts.insert(0, cluster.leader());
            let elections = cluster.terminate(&hosts[..stopped], seed % 2);
            assert!(elections <= 2, "{elections} elections: {stopped} of {size}, seed {seed}");
        }
    }
}

#[test]
fn a_member_that_has_restarted_takes_over_again() {
    let mut cluster = TestCluster::settled(2);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    cluster.terminate(&[follower], 0);
    cluster.start(follower);
    cluster = cluster.settle();
    cluster.transfer(cluster.leader(), leader);
    assert_eq!(cluster.terminate(&[leader], 0), 1);
}
