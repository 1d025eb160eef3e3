//! Scenarios for discovery through seed servers: a single seed, stale seeds, differently spelled
//! addresses, and a `bootstrap` setting that was left on.

use super::cluster::TestCluster;
use super::recovery::{ALL, BACKUP_REVISION};
use crate::plan::BootstrapMode;
use mokv::replica::ClusterWaitReason;

fn unattended(size: usize, bootstrap: BootstrapMode) -> TestCluster {
    let mut cluster = TestCluster::with_key(size, bootstrap, 2);
    cluster.world.is_replacing_cluster = true;
    cluster.world.invariants.is_unattended = true;
    cluster
}

/// Returns a cluster whose first member has the `bootstrap` setting. Every other member has only
/// the previous one as its seed.
fn chain(size: usize) -> TestCluster {
    let mut cluster = unattended(size, BootstrapMode::One);
    for host in &mut cluster.world.hosts {
        host.seed_hosts = Some(Vec::from_iter(host.id.checked_sub(1)));
    }
    cluster
}

fn assert_one_cluster(cluster: &mut TestCluster) {
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
    let ids = ALL.map(|at| cluster.replica(at).status().cluster);
    assert_eq!(ids, [ids[0]; 3]);
}

#[test]
fn a_removed_first_member_with_an_empty_disk_does_not_bootstrap_and_joins_with_a_seed() {
    let mut cluster = chain(4);
    cluster.stop(0);
    cluster.run_until("it is removed", |cluster| cluster.replica(1).servers().len() == 3);
    for _ in 0..10 {
        cluster.stop(0);
        cluster.world.wipe(0);
        cluster.run_for(700);
        cluster.start(0);
        cluster.run_for(4_000);
        assert_eq!(
            cluster.replica(0).wait_reason(),
            Some(&ClusterWaitReason::SeedOfCluster("n2".to_owned()))
        );
    }

    cluster.world.hosts[0].seed_hosts = Some(vec![1]);
    cluster.restart(0);
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
}

#[test]
fn copies_with_a_single_seed_each_give_one_cluster_in_any_order() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for gap_ms in [0, 1_500, 8_000] {
            let mut cluster = chain(3);
            let backup = cluster.back_up_and_overwrite();
            let restore = cluster.world.prepare_restore(backup, &[]);
            for at in order {
                cluster.world.wipe(at);
                assert!(cluster.world.restore(at, &restore));
                cluster.spawn(at);
                cluster.run_for(gap_ms);
            }
            assert_one_cluster(&mut cluster);
        }
    }
}

#[test]
fn an_empty_first_member_joins_the_restore_on_the_last_one() {
    let mut cluster = chain(3);
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[]);
    ALL.into_iter().for_each(|at| cluster.world.wipe(at));
    assert!(cluster.world.restore(2, &restore));
    cluster.start(2);
    cluster.run_until("it passes its probe", |cluster| cluster.replica(2).is_ready());

    (0..2).for_each(|at| cluster.spawn(at));
    assert_one_cluster(&mut cluster);
}

#[test]
fn a_stale_seed_that_responds_first_gets_no_joiner() {
    for (own, other) in [("", ""), ("blog", "shop")] {
        let mut cluster = chain(3);
        let [stale, new] = [(); 2].map(|()| cluster.world.add_host().expect("there is room"));
        cluster.stop(new);
        let hosts = &mut cluster.world.hosts;
        hosts[stale].seed_hosts = Some(Vec::new());
        hosts[stale].may_bootstrap = true;
        hosts[stale].cluster_name = other;
        hosts[new].seed_hosts = Some(vec![1, 2, stale]);
        hosts[new].cluster_name = own;
        assert_eq!(cluster.await_serving_revision(stale), None);

        for late in 1..3 {
            cluster.world.hosts[late].paused_until_us = cluster.world.now_us + 1_500_000;
        }
        cluster.start(new);
        cluster.run_for(10_000);
        match own {
            "" => assert_eq!(
                cluster.replica(new).wait_reason(),
                Some(&ClusterWaitReason::SeveralClusters)
            ),
            _ => assert_eq!(cluster.await_serving_revision(new), BACKUP_REVISION),
        }
    }
}

#[test]
fn empty_servers_join_the_member_that_their_list_spells_differently() {
    let mut cluster = unattended(1, BootstrapMode::Majority);
    (1..3).for_each(|_| _ = cluster.world.add_host());
    for host in &mut cluster.world.hosts {
        host.initial_cluster_size = 3;
        host.may_bootstrap = true;
        host.has_address_alias = true;
    }
    assert_one_cluster(&mut cluster);
}
