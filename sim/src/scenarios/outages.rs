//! Scenarios with outages that last longer than the timeout after which dead members are removed. No operator intervenes.

use super::cluster::{Cluster, DEAD_AFTER_MS};
use super::recovery::SAVED;
use crate::plan::Founding;
use mokv::replica::Caveat;
use mokv::replica::startup::Remedy;

const OUTAGE_MS: u64 = DEAD_AFTER_MS + 20_000;

/// Starts five voters, stops those in `zone`, and runs until the cluster has removed them. Machine 0 has no seeds.
fn without(zone: &[usize]) -> Cluster {
    let mut cluster = Cluster::new(5);
    cluster.world.hosts[0].seeded = Some(Vec::new());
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
    let mut cluster = without(&[0, 1]);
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
        let mut cluster = without(&[4]);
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
    let mut cluster = without(&[4]);
    cluster.start(4);
    cluster.step_until(|cluster| cluster.has_file(4, "left-"));
    cluster.cut_off(4, true);

    cluster.world.is_fragile = true;
    (0..4).for_each(|at| cluster.stop(at));
    cluster.force(1);
    cluster.served(1);
    cluster.cut_off(4, false);
    cluster.served(4);
    cluster.run_for(5_000);
    assert!(cluster.has_file(4, "left-"));
}

#[test]
fn a_machine_that_was_replaced_under_its_name_stops_even_if_it_had_begun_to_rejoin() {
    for has_begun in [false, true] {
        let mut cluster = without(&[4]);
        let old = cluster.id(4);
        if has_begun {
            cluster.start(4);
            cluster.run_until("it starts again", |cluster| {
                cluster.world.hosts[4].identity.is_some_and(|id| id != old)
            });
            cluster.world.hosts[4].stalled_until_us = cluster.world.now_us + 20_000_000;
        }

        let heir = cluster.world.add_host().expect("there is room for a machine");
        cluster.world.hosts[heir].named_after = Some(4);
        cluster.run_until("the heir votes", |cluster| cluster.voters().contains(&heir));
        let id = cluster.id(heir);

        // Stop the replacement briefly, but not until it is declared dead. Any other server with the same name could replace a dead member.
        cluster.stop(heir);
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
    let mut cluster = Cluster::planned(3, |plan| {
        plan.founding = Founding::Together;
        plan.non_voters = 2;
    });
    cluster.world.hosts.iter_mut().for_each(|host| host.seeded = Some(vec![0, 1, 2, 3]));
    (0..5).for_each(|at| _ = cluster.served(at));
    cluster.write(3, 0);
    let ids = [3, 4].map(|at| cluster.id(at));

    cluster.stop(4);
    cluster.cut_off(3, true);
    cluster.run_for(OUTAGE_MS);
    assert_eq!(ids.map(|id| cluster.replica(0).raft().configuration().contains(id)), [true, false]);

    cluster.world.is_fragile = true;
    cluster.force(3);
    assert_eq!(cluster.served(3), SAVED);
    assert_eq!(cluster.replica(3).caveat(), Some(Caveat::KeepsVote));
    cluster.cut_off(3, false);
    (0..3).for_each(|at| assert_eq!(cluster.refused(at), Remedy::RejoinOrResume));
}

#[test]
fn a_scale_down_beside_a_dead_member_leaves_three_voters() {
    let mut cluster = Cluster::settled(5);
    cluster.stop(2);
    for at in [4, 3] {
        cluster.run_for(12_000);
        cluster.world.watch.may_go(cluster.id(at));
        cluster.tell(at, |replica, now_ms| replica.leave(true, now_ms)).expect("it may leave");
        cluster.run_until("it has left", |cluster| !cluster.runs(at));
    }
    assert_eq!(cluster.voters(), [0, 1, 2]);

    cluster.stop(0);
    cluster.start(2);
    cluster.write(1, 0);
}
