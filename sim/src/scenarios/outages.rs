//! Scenarios with outages that last longer than the timeout after which dead members are removed.
//! No operator intervenes.

use super::cluster::{DEAD_AFTER_MS, TestCluster};
use super::recovery::BACKUP_REVISION;
use crate::plan::BootstrapMode;
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::replica::{AdviceNote, RemovalMode};

const OUTAGE_MS: u64 = DEAD_AFTER_MS + 20_000;

/// Starts five voters, stops those in `zone`, and runs until the cluster has removed them. Machine
/// 0 has no seeds.
fn cluster_without(zone: &[usize]) -> TestCluster {
    let mut cluster = TestCluster::new(5);
    cluster.world.hosts[0].seed_hosts = Some(Vec::new());
    let mut cluster = cluster.settle();
    cluster.world.lacks_operator = true;
    cluster.write(0, 0);

    zone.iter().for_each(|at| cluster.stop(*at));
    cluster.run_for(OUTAGE_MS);
    assert_eq!(cluster.replica(cluster.leader()).servers().len(), 5 - zone.len());
    cluster
}

#[test]
fn a_zone_that_returns_votes_again_and_then_deletes_its_old_data() {
    let mut cluster = cluster_without(&[0, 1]);
    (0..2).for_each(|at| cluster.start(at));
    cluster.run_until("it sets its data aside", |cluster| cluster.has_file(0, "left-"));
    cluster.run_until("all vote", |cluster| cluster.voters().len() == 5);
    cluster.run_until("no copy is left", |cluster| !(0..2).any(|at| cluster.has_file(at, "left-")));

    (2..4).for_each(|at| cluster.stop(at));
    assert!(cluster.read(0, 0).is_some());
}

#[test]
fn a_second_outage_during_a_rejoin_leaves_no_copy_but_a_crash_does() {
    for crashes in [false, true] {
        let mut cluster = cluster_without(&[4]);
        cluster.start(4);
        cluster.step_until(|cluster| cluster.replica(cluster.leader()).servers().len() == 5);
        let second = cluster.id(4);
        if crashes {
            cluster.restart(4);
        } else {
            cluster.cut_off(4, true);
            cluster.run_for(OUTAGE_MS);
            cluster.cut_off(4, false);
        }

        cluster.run_until("all vote", |cluster| cluster.voters().len() == 5);
        cluster.run_for(5_000);
        assert_eq!((cluster.has_file(4, "left-"), cluster.id(4) == second), (crashes, crashes));
    }
}

#[test]
fn a_member_that_rejoins_a_forced_successor_keeps_its_old_data() {
    let mut cluster = cluster_without(&[4]);
    cluster.start(4);
    cluster.step_until(|cluster| cluster.has_file(4, "left-"));
    cluster.cut_off(4, true);

    cluster.world.is_replacing_cluster = true;
    (0..4).for_each(|at| cluster.stop(at));
    cluster.force(1);
    cluster.await_serving_revision(1);
    cluster.cut_off(4, false);
    cluster.await_serving_revision(4);
    cluster.run_for(5_000);
    assert!(cluster.has_file(4, "left-"));
}

#[test]
fn a_machine_that_was_replaced_under_its_name_stops_even_if_it_had_begun_to_rejoin() {
    for has_begun in [false, true] {
        let mut cluster = cluster_without(&[4]);
        let old = cluster.id(4);
        if has_begun {
            cluster.start(4);
            cluster.run_until("it starts again", |cluster| {
                cluster.world.hosts[4].node_id.is_some_and(|id| id != old)
            });
            cluster.world.hosts[4].paused_until_us = cluster.world.now_us + 20_000_000;
        }

        let replacement = cluster.world.add_host().expect("there is room for a machine");
        cluster.world.hosts[replacement].named_after = Some(4);
        cluster.run_until("the heir votes", |cluster| cluster.voters().contains(&replacement));
        let id = cluster.id(replacement);

        // Stop the replacement briefly, but not until it is declared dead. Any other server with
        // the same name could replace a dead member.
        cluster.stop(replacement);
        cluster.run_for(5_000);
        cluster.start(4);
        cluster.run_until("it stops", |cluster| cluster.world.hosts[4].is_down());
        cluster.run_for(5_000);
        assert!(cluster.world.hosts[4].is_down());
        assert!(cluster.replica(0).raft().configuration().is_voter(id));
    }
}

#[test]
fn the_timeout_removes_a_replica_but_not_a_standby_which_then_fences_the_voters() {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.non_voters = 2;
    });
    cluster.world.hosts.iter_mut().for_each(|host| host.seed_hosts = Some(vec![0, 1, 2, 3]));
    (0..5).for_each(|at| _ = cluster.await_serving_revision(at));
    cluster.write(3, 0);
    let ids = [3, 4].map(|at| cluster.id(at));

    cluster.stop(4);
    cluster.cut_off(3, true);
    cluster.run_for(OUTAGE_MS);
    assert_eq!(ids.map(|id| cluster.replica(0).raft().configuration().contains(id)), [true, false]);

    cluster.world.is_replacing_cluster = true;
    cluster.force(3);
    assert_eq!(cluster.await_serving_revision(3), BACKUP_REVISION);
    assert_eq!(cluster.replica(3).advice_note(), Some(AdviceNote::KeepsVote));
    cluster.cut_off(3, false);
    (0..3).for_each(|at| assert_eq!(cluster.await_start_error(at), StartRemedy::RejoinOrResume));
}

#[test]
fn a_scale_down_beside_a_dead_member_leaves_three_voters() {
    let mut cluster = TestCluster::settled(5);
    cluster.stop(2);
    for at in [4, 3] {
        cluster.run_for(12_000);
        cluster.world.invariants.allow_removal(cluster.id(at));
        cluster
            .with_replica(at, |replica, now_ms| replica.leave(RemovalMode::Forced, now_ms))
            .expect("it may leave");
        cluster.run_until("it has left", |cluster| !cluster.is_running(at));
    }
    assert_eq!(cluster.voters(), [0, 1, 2]);

    cluster.stop(0);
    cluster.start(2);
    cluster.write(1, 0);
}
