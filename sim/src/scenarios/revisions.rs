//! Scenarios which check that no revision is used twice when a cluster goes through several
//! restores or forced recoveries.

use super::cluster::TestCluster;
use super::recovery::{ALL, BACKUP_REVISION};
use crate::plan::BootstrapMode;
use crate::world::SimBackup;
use mokv::types::Revision;

impl TestCluster {
    /// Wipes all machines, and restores `backup` on those in `machines`, one second apart.
    fn restore_staggered(&mut self, backup: &SimBackup, machines: &[usize]) {
        for at in ALL {
            self.stop(at);
            self.world.wipe(at);
        }
        let restore = self.world.prepare_restore(backup.clone(), &[]);
        for at in machines {
            self.run_for(1_000);
            assert!(self.world.restore(*at, &restore));
        }
    }

    /// Writes through a machine once it serves, and returns the revision.
    fn next_revision(&mut self, at: usize) -> Revision {
        self.await_serving_revision(at);
        self.write(at, 1)
    }
}

#[test]
fn each_restore_of_one_backup_continues_above_the_last() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    let backup = cluster.back_up_and_overwrite();
    let mut revisions = vec![Revision(3)];
    for machines in [&[0][..], &ALL, &[2, 1]] {
        cluster.restore_staggered(&backup, machines);
        machines.iter().chain(&ALL).for_each(|at| cluster.spawn(*at));
        assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
        revisions.push(cluster.next_revision(0));
    }
    assert!(revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
}

#[test]
fn copies_restored_at_different_times_begin_at_the_highest_reported_revision() {
    for machines in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
        let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
        let backup = cluster.back_up_and_overwrite();
        cluster.restore_staggered(&backup, &machines);

        let last = machines[2];
        cluster.start(last);
        cluster.run_until("it serves stale reads", |it| it.replica(last).is_ready());
        let reported = cluster.replica(last).store().revision();

        ALL.into_iter().for_each(|at| cluster.spawn(at));
        assert_eq!(cluster.next_revision(machines[0]), reported.next(), "{machines:?}");
    }
}

#[test]
fn each_survivor_of_one_cluster_continues_above_the_one_before() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    cluster.world.is_replacing_cluster = true;
    ALL.into_iter().for_each(|at| cluster.stop(at));

    // Force a new cluster from each old member in sequence. Each new cluster is lost before the
    // next member starts.
    let mut revisions = vec![Revision(2)];
    for (at, is_by_command) in [(0, false), (1, true), (2, false)] {
        if is_by_command {
            cluster.start(at);
            cluster.recover_by_command(at);
        } else {
            cluster.force(at);
        }
        revisions.push(cluster.next_revision(at));
        cluster.stop(at);
    }
    assert!(revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
}

#[test]
fn a_restore_of_etcdutl_keeps_its_revision_even_if_it_is_forced() {
    for is_forced in [false, true] {
        let mut cluster = TestCluster::with_key(1, BootstrapMode::Majority, 0);
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &[0]);
        cluster.world.restore_as_etcdutl(0, &restore);
        cluster.world.hosts[0].is_forced = is_forced;
        cluster.spawn(0);
        assert_eq!(cluster.next_revision(0), Revision(3));
    }
}

#[test]
fn a_late_copy_that_etcdutl_has_bumped_never_shows_its_higher_revision() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    let backup = cluster.back_up_and_overwrite();
    ALL.into_iter().for_each(|at| cluster.stop(at));
    let restore = cluster.world.prepare_bumped_restore(backup, &ALL);
    let import = |cluster: &mut TestCluster, at| {
        cluster.run_for(1_000);
        cluster.world.restore_as_etcdutl(at, &restore);
        cluster.spawn(at);
    };

    import(&mut cluster, 0);
    import(&mut cluster, 1);
    let written = cluster.next_revision(0);
    assert!(written > Revision(1 << 32), "{written}");

    import(&mut cluster, 2);
    cluster.run_until("it shows a revision", |it| {
        it.world.hosts[2].server().is_some() && it.replica(2).has_caught_up()
    });
    assert_eq!(cluster.replica(2).store().revision(), written);
    assert_eq!(cluster.next_revision(2), written.next());
}
