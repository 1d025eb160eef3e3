//! Scenarios with new clusters: their first requests, and the servers that must not found one.

use super::cluster::Cluster;
use crate::history::Return;
use crate::plan::Founding;
use crate::violation::{Property, Violation};
use mokv::types::{Format, Revision};

#[test]
fn the_first_write_has_revision_2() {
    for (size, at, absent) in
        [(1, 0, None), (3, 0, None), (3, 1, None), (3, 2, None), (3, 0, Some(2))]
    {
        let mut cluster = Cluster::planned(size, |plan| {
            plan.founding = if size == 1 { Founding::One } else { Founding::Together };
        });
        cluster.run_until("it has entered a cluster", |cluster| {
            cluster.runs(at) && cluster.replica(at).status().cluster.is_some()
        });
        absent.inspect(|absent| cluster.stop(*absent));
        let write = cluster.set(at, 0);
        assert_eq!(cluster.answer(write), Return::Written(Revision(2)), "{size} {at} {absent:?}");
        assert_eq!(cluster.replica(at).store().format(), Format::LATEST);
    }
}

/// The time in which a server that may create a cluster does so, in µs.
const FOUNDING_US: u64 = 5_000_000;

/// Makes a server leave and set its data aside. Its machine stays down.
fn leave(cluster: &mut Cluster, at: usize) {
    cluster.world.watch.may_go(cluster.id(at));
    while !cluster.world.hosts[at].is_retired {
        cluster.tell(at, |replica, now_ms| replica.leave(true, now_ms)).expect("it may leave");
        cluster.run_for(100);
    }
    cluster.world.kept_down.insert(at);
    cluster.world.return_after_removal(at);
}

/// Restarts the first `count` servers several times, and checks that they stay without a cluster.
/// The stranger keeps them from founding one at most once.
fn restart_first(cluster: &mut Cluster, count: usize) -> Result<(), Violation> {
    for _ in 0..3 {
        (0..count).for_each(|at| cluster.stop(at));
        for at in 0..count {
            cluster.world.kept_down.remove(&at);
            cluster.world.start(at);
            cluster.world.hosts[at].unresolved_until_us = 0;
        }
        cluster.world.run_for(FOUNDING_US)?;
        assert!((0..count).all(|at| cluster.replica(at).status().cluster.is_none()));
    }
    Ok(())
}

/// Removes the marks from the data directories, and expects that the next starts found a cluster.
fn assert_founds_without_marks(mut cluster: Cluster, count: usize) {
    for at in 0..count {
        cluster.stop(at);
        let disk = &mut cluster.world.hosts[at].disk;
        let is_mark = |path: &String| path == "former-member" || path.starts_with("left-");
        disk.paths().into_iter().filter(is_mark).for_each(|path| disk.delete(&path));
    }
    let violation = restart_first(&mut cluster, count).expect_err("a cluster is founded");
    assert_eq!(violation.property, Property::OneCluster);
    assert!(violation.detail.ends_with("in a directory that has had one"), "{violation:?}");
}

#[test]
fn a_first_member_that_left_founds_no_cluster_and_joins_again() {
    let mut cluster = Cluster::settled(3);
    cluster.write(0, 0);
    leave(&mut cluster, 0);
    cluster.cut_off(0, true);
    assert_eq!(restart_first(&mut cluster, 1), Ok(()));
    cluster.cut_off(0, false);
    assert!(cluster.settle().read(0, 0).is_some());
}

#[test]
fn a_first_member_that_was_removed_while_down_founds_no_cluster() {
    let mut cluster = Cluster::settled(3);
    let id = cluster.id(0);
    cluster.world.watch.may_go(id);
    cluster.stop(0);
    cluster.run_for(10_000);
    while !cluster.tell(1, |replica, now_ms| replica.remove(id, true, now_ms)).expect("it is dead")
    {
        cluster.run_for(100);
    }
    cluster.start(0);
    cluster.run_until("it learns of its removal", |it| it.has_file(0, "former-member"));
    cluster.cut_off(0, true);
    assert_eq!(restart_first(&mut cluster, 1), Ok(()));
    assert_founds_without_marks(cluster, 1);
}

#[test]
fn servers_that_left_found_no_cluster_with_each_other_or_with_a_new_one() {
    let mut cluster = Cluster::planned(3, |plan| plan.founding = Founding::Together).settle();
    let others = [cluster.add(), cluster.add(), cluster.add()];
    let mut cluster = cluster.settle();
    (0..3).for_each(|at| leave(&mut cluster, at));
    // The seeds of the three then name only each other.
    for at in others {
        cluster.stop(at);
        cluster.world.hosts[at].is_retired = true;
    }
    assert_eq!(restart_first(&mut cluster, 3), Ok(()));

    // The server with the least id is the one that would create the cluster.
    let least = (0..3).min_by_key(|at| cluster.id(*at)).expect("there are three");
    let id = (0..3).filter(|at| *at != least).map(|at| cluster.id(at)).min();
    while cluster.has_file(least, "former-member") || Some(cluster.id(least)) > id {
        cluster.stop(least);
        cluster.world.wipe(least);
        cluster.start(least);
    }
    assert_eq!(restart_first(&mut cluster, 3), Ok(()));
    assert_founds_without_marks(cluster, 3);
}
