//! Scenarios for discovery through seed servers: a single seed, stale seeds, differently spelled addresses, and a `bootstrap` setting that was left on.

use super::cluster::Cluster;
use super::recovery::{ALL, SAVED};
use crate::plan::Founding;
use mokv::replica::Waiting;

fn unattended(size: usize, founding: Founding) -> Cluster {
    let mut cluster = Cluster::with_key(size, founding, 2);
    cluster.world.is_fragile = true;
    cluster.world.watch.is_unattended = true;
    cluster
}

/// Returns a cluster whose first member has the `bootstrap` setting. Every other member has only the previous one as its seed.
fn chain(size: usize) -> Cluster {
    let mut cluster = unattended(size, Founding::One);
    for host in &mut cluster.world.hosts {
        host.seeded = Some(Vec::from_iter(host.number.checked_sub(1)));
    }
    cluster
}

fn assert_one_cluster(cluster: &mut Cluster) {
    assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3]);
    let ids = ALL.map(|at| cluster.replica(at).status().cluster);
    assert_eq!(ids, [ids[0]; 3]);
}

#[test]
fn a_removed_first_member_with_an_empty_disk_founds_nothing_and_joins_with_a_seed() {
    let mut cluster = chain(4);
    cluster.stop(0);
    cluster.run_until("it is removed", |cluster| cluster.replica(1).servers().len() == 3);
    for _ in 0..10 {
        cluster.stop(0);
        cluster.world.wipe(0);
        cluster.run_for(700);
        cluster.start(0);
        cluster.run_for(4_000);
        assert_eq!(cluster.replica(0).waiting(), Some(&Waiting::AskedFor("n2".to_owned())));
    }

    cluster.world.hosts[0].seeded = Some(vec![1]);
    cluster.restart(0);
    assert_eq!(cluster.served(0), SAVED);
}

#[test]
fn copies_with_a_single_seed_each_give_one_cluster_in_any_order() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for gap_ms in [0, 1_500, 8_000] {
            let mut cluster = chain(3);
            let backup = cluster.save_and_spoil();
            let restore = cluster.world.order_restore(backup, &[]);
            for at in order {
                cluster.world.wipe(at);
                assert!(cluster.world.restore(at, &restore));
                cluster.switch_on(at);
                cluster.run_for(gap_ms);
            }
            assert_one_cluster(&mut cluster);
        }
    }
}

#[test]
fn an_empty_first_member_joins_the_restore_on_the_last_one() {
    let mut cluster = chain(3);
    let backup = cluster.save_and_spoil();
    let restore = cluster.world.order_restore(backup, &[]);
    ALL.into_iter().for_each(|at| cluster.world.wipe(at));
    assert!(cluster.world.restore(2, &restore));
    cluster.start(2);
    cluster.run_until("it passes its probe", |cluster| cluster.replica(2).is_ready());

    (0..2).for_each(|at| cluster.switch_on(at));
    assert_one_cluster(&mut cluster);
}

#[test]
fn a_stale_seed_that_answers_first_gets_no_newcomer() {
    for (own, other) in [("", ""), ("blog", "shop")] {
        let mut cluster = chain(3);
        let [stale, new] = [(); 2].map(|()| cluster.world.add_host().expect("there is room"));
        cluster.stop(new);
        let hosts = &mut cluster.world.hosts;
        hosts[stale].seeded = Some(Vec::new());
        hosts[stale].may_bootstrap = true;
        hosts[stale].cluster_name = other;
        hosts[new].seeded = Some(vec![1, 2, stale]);
        hosts[new].cluster_name = own;
        assert_eq!(cluster.served(stale), None);

        for late in 1..3 {
            cluster.world.hosts[late].stalled_until_us = cluster.world.now_us + 1_500_000;
        }
        cluster.start(new);
        cluster.run_for(10_000);
        match own {
            "" => assert_eq!(cluster.replica(new).waiting(), Some(&Waiting::SeveralClusters)),
            _ => assert_eq!(cluster.served(new), SAVED),
        }
    }
}

#[test]
fn empty_servers_join_the_member_that_their_list_spells_differently() {
    let mut cluster = unattended(1, Founding::Majority);
    (1..3).for_each(|_| _ = cluster.world.add_host());
    for host in &mut cluster.world.hosts {
        host.listed = 3;
        host.may_bootstrap = true;
        host.has_second_spelling = true;
    }
    assert_one_cluster(&mut cluster);
}
