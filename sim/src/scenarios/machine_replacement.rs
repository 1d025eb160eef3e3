//! Scenarios in which machines are replaced by new ones with different names, as in an auto-scaling
//! group. No operator intervenes.

use mokv::replica::RemovalMode;

use super::cluster::TestCluster;
use crate::plan::BootstrapMode;

/// Returns a cluster with the production default for the timeout after which dead members are
/// removed.
fn group(size: usize) -> TestCluster {
    let cluster = TestCluster::with_plan(size, |plan| {
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.dead_after_ms = 600_000;
    });
    cluster.settle()
}

impl TestCluster {
    /// Writes through all serving members until `holds` returns true. Each write must succeed.
    pub(super) fn write_until(&mut self, limit_ms: u64, holds: impl Fn(&TestCluster) -> bool) {
        let end_us = self.world.now_us + 1_000 * limit_ms;
        while !holds(self) {
            assert!(self.world.now_us < end_us, "not within {limit_ms} ms");
            for at in 0..self.world.hosts.len() {
                if !self.world.kept_down.contains(&at)
                    && self.is_running(at)
                    && self.replica(at).is_serving()
                {
                    self.write(at, 0);
                }
            }
            self.run_for(100);
        }
    }

    fn retire(&mut self, at: usize, is_killed: bool) {
        self.world.kept_down.insert(at);
        if is_killed { self.world.kill(at) } else { self.world.stop(at) }
    }

    /// Starts a new machine to replace the stopped machine `at`, and waits until its server is a
    /// voter.
    fn start_replacement(&mut self, at: usize) {
        self.stop(at);
        self.world.wipe(at);
        self.world.hosts[at].replace_machine();
        self.start(at);
        self.write_until(15_000, |cluster| cluster.replica(at).is_serving());
    }
}

#[test]
fn a_cluster_replaces_all_its_machines_and_then_survives_the_loss_of_a_minority() {
    for size in [3, 5] {
        for (is_killed, starts_first) in
            [(true, true), (true, false), (false, true), (false, false)]
        {
            let mut cluster = group(size);
            let mut free = cluster.world.add_host().expect("there is room for a machine");
            for old in 0..size {
                if starts_first {
                    cluster.start_replacement(free);
                    cluster.retire(old, is_killed);
                } else {
                    cluster.retire(old, is_killed);
                    cluster.start_replacement(free);
                }
                free = old;
            }

            cluster.run_for(20_000);
            assert_eq!(cluster.voter_count(), size);
            let voters = cluster.voters();
            voters[..size / 2].iter().for_each(|at| cluster.stop(*at));
            cluster.write(voters[size - 1], 0);
        }
    }
}

#[test]
fn a_member_that_reboots_while_another_joins_keeps_its_data_and_votes_again() {
    let mut cluster = group(3);
    let id = cluster.id(0);
    cluster.stop(0);
    cluster.add();
    cluster.write_until(15_000, |cluster| cluster.voters() == [1, 2, 3]);

    cluster.start(0);
    cluster.write_until(5_000, |cluster| cluster.voters() == [0, 1, 2, 3]);
    assert_eq!(cluster.id(0), id);
}

#[test]
fn a_follower_forwards_the_removal_of_a_dead_voter_whose_vote_a_learner_takes() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.dead_after_ms = 0).settle();
    let [dead, asked] = cluster.followers()[..] else { panic!("two follow") };
    let id = cluster.id(dead);
    cluster.world.invariants.allow_removal(id);
    cluster.stop(dead);
    cluster.run_for(2_000);
    let added = cluster.add();
    cluster.run_for(30_000);
    assert!(!cluster.voters().contains(&added));

    for is_done in [false, true] {
        assert_eq!(
            cluster.with_replica(asked, |replica, now_ms| replica.remove(
                id,
                RemovalMode::Normal,
                now_ms
            )),
            Ok(is_done)
        );
        cluster.run_for(500);
    }
    assert!(cluster.voters().contains(&added) && cluster.voter_count() == 3);
}
