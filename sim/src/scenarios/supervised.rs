//! Scenarios in which flags stay set, and only a supervisor restarts the servers.

use super::cluster::Cluster;
use super::recovery::{ALL, SAVED};
use crate::invariants::Seen;
use crate::plan::Founding;
use mokv::replica::startup::Remedy;
use mokv::replica::{DISPLACED_REMEDY, SPENT_FORCE_REMEDY};

/// Returns three members under etcd's flags, each with key 0.
fn supervised() -> Cluster {
    let mut cluster = Cluster::with_key(3, Founding::Majority, 0);
    (cluster.world.is_fragile, cluster.world.watch.is_unattended) = (true, true);
    cluster
}

fn wipe_and_start(cluster: &mut Cluster, machines: &[usize]) {
    machines.iter().for_each(|at| cluster.stop(*at));
    machines.iter().for_each(|at| cluster.world.wipe(*at));
    machines.iter().for_each(|at| cluster.switch_on(*at));
}

fn until_caveat(cluster: &mut Cluster, at: usize, caveat: &str) {
    cluster.run_until("it says why", |it| it.runs(at) && it.replica(at).caveat() == Some(caveat));
}

#[test]
fn a_refused_force_is_spent_and_says_so() {
    let mut cluster = supervised();
    cluster.force(0);
    assert_eq!(cluster.refused(0), Remedy::Unforce);
    cluster.stop(0);
    cluster.run_until("another leads", |it| it.world.leader().is_some());
    let later = cluster.write(1, 0);
    (1..3).for_each(|at| cluster.stop(at));
    cluster.switch_on(0);
    until_caveat(&mut cluster, 0, SPENT_FORCE_REMEDY);
    cluster.switch_on(1);
    assert_eq!(cluster.served(0), Some(later));
}

#[test]
fn emptied_members_join_a_survivor_that_is_being_forced_unless_they_serve_already() {
    for delay_ms in [0, 3_000, 8_000] {
        let mut cluster = supervised();
        cluster.stop(0);
        wipe_and_start(&mut cluster, &[1, 2]);
        cluster.run_for(delay_ms);
        cluster.force(0);
        match delay_ms {
            8_000 => assert_eq!(cluster.refused(0), Remedy::Unforce),
            _ => assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3], "{delay_ms}"),
        }
    }
}

#[test]
fn a_cluster_that_began_empty_stops_once_it_meets_the_forced_one() {
    let mut cluster = supervised();
    ALL.into_iter().for_each(|at| cluster.stop(at));
    cluster.force(0);
    assert_eq!(cluster.served(0), SAVED);
    cluster.stop(0);
    wipe_and_start(&mut cluster, &[1, 2]);
    assert_eq!(cluster.served(1), None);
    cluster.switch_on(0);
    assert_eq!([1, 2].map(|at| cluster.refused(at)), [const { Remedy::RejoinOrResume }; 2]);

    wipe_and_start(&mut cluster, &[1, 2]);
    assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3]);
}

#[test]
fn emptied_members_wait_for_a_silent_survivor_and_found_a_cluster_once_it_is_empty() {
    let mut cluster = supervised();
    wipe_and_start(&mut cluster, &[1, 2]);
    cluster.run_for(4_000);
    cluster.stop(0);
    (1..3).for_each(|at| cluster.restart(at));
    cluster.run_for(30_000);
    assert_eq!(cluster.world.watch.counts[Seen::Blank], 0);
    wipe_and_start(&mut cluster, &[0]);
    assert_eq!(ALL.map(|at| cluster.served(at)), [None; 3]);
}

#[test]
fn a_copy_at_another_address_dials_no_member() {
    let mut cluster = supervised();
    cluster.stop(0);
    cluster.world.hosts[0].is_rehearsal = true;
    cluster.switch_on(0);
    until_caveat(&mut cluster, 0, DISPLACED_REMEDY);
    cluster.run_for(10_000);
    assert!(cluster.world.peers_of(0).is_empty() && cluster.replica(0).gossip().is_alone());
}
