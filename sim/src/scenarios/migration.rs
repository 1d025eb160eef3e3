//! Scenarios for the in-place migration from etcd. The migration starts by *freezing* etcd, so that
//! its data no longer changes; a *thaw* lets etcd accept writes again. In these scenarios no
//! server's flags name another member, and the flags of machine 0 would allow it to bootstrap
//! alone.

use super::cluster::TestCluster;
use super::recovery::{ALL, BACKUP_REVISION};
use crate::disk::{DiskPlan, SimDisk, StartupCrash};
use crate::plan::BootstrapMode;
use crate::world::{SimBackup, SimEtcd};
use mokv::replica::ClusterWaitReason;
use mokv::replica::lifecycle::startup::{
    DataDirFiles, GUARD, GUARD_TEXT, MemberDir, StartRemedy, write_etcd_guard,
};
use mokv::types::Revision;

/// The revision of key 0 after etcd has been unfrozen and has written the key again.
const LATER: Option<Revision> = Some(Revision(3));

impl TestCluster {
    /// Replaces the members by a simulated etcd cluster, whose members in `quorum` are frozen for
    /// the migration. Also returns the later data that etcd has if it is unfrozen and written to.
    pub(super) fn freeze(&mut self, quorum: &[usize]) -> (SimEtcd, SimBackup) {
        self.world.is_replacing_cluster = true;
        self.world.invariants.is_unattended = true;
        let (data, later) =
            (self.back_up_and_overwrite(), self.world.save_backup(0).expect("it has data"));
        let mut etcd = SimEtcd::new(&mut self.world, data);
        self.world.hosts.iter_mut().for_each(|host| host.seed_hosts = Some(vec![]));
        etcd.freeze(&mut self.world, quorum);
        (etcd, later)
    }

    /// Checks that the server at `at` still waits for a second member with frozen etcd data, even
    /// after the longest wait of a bootstrap.
    fn assert_stays_alone(&mut self, at: usize) {
        self.run_for(15_000);
        let waiting = self.replica(at).wait_reason();
        assert_eq!(waiting, Some(&ClusterWaitReason::FrozenMinority { found: 1, needed: 2 }));
    }
}

#[test]
fn a_member_that_missed_the_freeze_changes_nothing_until_the_others_serve() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    cluster.freeze(&[1, 2]);
    let paths = cluster.world.hosts[0].disk.paths();
    (0..2).for_each(|at| cluster.spawn(at));
    cluster.assert_stays_alone(1);
    assert_eq!(
        (cluster.await_start_error(0), cluster.world.hosts[0].disk.paths()),
        (StartRemedy::Import, paths)
    );
    cluster.spawn(2);
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
    assert_eq!(cluster.replica(0).member_id(cluster.id(0)), 1, "it keeps the id of etcd");
}

#[test]
fn an_emptied_first_member_joins_the_members_that_ask_at_its_address() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    cluster.freeze(&[1, 2]);
    cluster.world.hosts[0].disk.clear_etcd_database();
    (0..3).for_each(|at| cluster.spawn(at));
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
}

#[test]
fn a_member_without_space_for_a_second_copy_leaves_its_directory_to_etcd() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let (mut etcd, _) = cluster.freeze(&ALL);
    let disk = &mut cluster.world.hosts[0].disk;
    let capacity_bytes = Some(disk.used_bytes() + (96 << 10));
    disk.set_plan(DiskPlan { capacity_bytes, ..DiskPlan::default() });
    (0..2).for_each(|at| cluster.spawn(at));
    cluster.assert_stays_alone(1);
    let error = cluster.world.hosts[0].start_error.as_ref().expect("it is refused");
    assert!(error.cause.contains("more free space"), "{error}");
    assert!(!cluster.has_file(0, "snapshot-") && etcd.start(&mut cluster.world, 0));
}

#[test]
fn a_removed_member_that_missed_the_freeze_stays_out() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    cluster.freeze(&[1, 2]);
    (1..3).for_each(|at| cluster.spawn(at));
    cluster.await_serving_revision(1);
    cluster.world.remove_by_api(mokv::types::NodeId(1));
    cluster.run_until("its seat is gone", |it| it.replica(1).member_entries().len() == 2);
    cluster.run_for(1_000);
    cluster.spawn(0);
    assert_eq!(cluster.await_start_error(0), StartRemedy::Import);
}

#[test]
fn an_outdated_copy_does_not_bootstrap_with_empty_servers() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    let (mut etcd, later) = cluster.freeze(&ALL);
    cluster.start(0);
    etcd.thaw(&mut cluster.world, &[1, 2], later);
    (1..3).for_each(|at| cluster.world.wipe(at));
    (1..3).for_each(|at| cluster.spawn(at));
    cluster.assert_stays_alone(0);
}

#[test]
fn a_majority_bootstraps_although_an_outdated_copy_responds_from_the_start() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let (mut etcd, later) = cluster.freeze(&ALL);
    cluster.start(0);
    etcd.thaw(&mut cluster.world, &[1, 2], later);
    etcd.freeze(&mut cluster.world, &[1, 2]);

    (1..3).for_each(|at| cluster.start(at));
    cluster.run_until("the majority founds a cluster", |it| it.world.leader().is_some());
    assert_eq!([1, 2].map(|at| cluster.await_serving_revision(at)), [LATER; 2]);
}

#[test]
fn an_outdated_copy_blocks_no_majority_and_claims_its_member_entry() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let (mut etcd, later) = cluster.freeze(&ALL);
    cluster.start(0);
    etcd.thaw(&mut cluster.world, &[1, 2], later);
    etcd.freeze(&mut cluster.world, &[1, 2]);
    cluster.start(1);
    cluster.assert_stays_alone(0);
    cluster.start(2);
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [LATER; 3]);
}

#[test]
fn etcd_can_start_until_the_bootstrap_and_only_its_writes_replace_a_copy() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let (mut etcd, later) = cluster.freeze(&ALL);
    cluster.start(0);
    let first = cluster.id(0);
    assert!(etcd.start(&mut cluster.world, 0));
    cluster.start(0);
    assert_eq!(cluster.id(0), first, "a ballot may name it");

    assert!(etcd.start(&mut cluster.world, 0));
    etcd.thaw(&mut cluster.world, &ALL, later);
    cluster.spawn(0);
    assert_eq!(cluster.await_start_error(0), StartRemedy::Import);

    assert!(etcd.start(&mut cluster.world, 0));
    etcd.freeze(&mut cluster.world, &ALL);
    (0..2).for_each(|at| cluster.spawn(at));
    assert_eq!(cluster.await_serving_revision(0), LATER);
    assert!(!etcd.start(&mut cluster.world, 0));
}

#[test]
fn etcd_does_not_start_where_a_first_entry_was_accepted() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let (mut etcd, _) = cluster.freeze(&ALL);
    (0..2).for_each(|at| cluster.start(at));
    let has_accepted = |it: &TestCluster, at| it.replica(at).storage().acceptor().entry.is_some();
    let first = (0..200_000).find_map(|_| {
        cluster.world.run_for(100).expect("no invariant breaks");
        (0..2).find(|at| has_accepted(&cluster, *at))
    });
    assert!(!etcd.start(&mut cluster.world, first.expect("a ballot succeeds")));
}

#[test]
fn a_guard_survives_a_power_loss_after_any_failed_attempt() {
    for seed in 0..1_000 {
        let mut disk = SimDisk::new(seed, DiskPlan::default());
        disk.planned_crash =
            Some(StartupCrash { ops_before_crash: seed % 12, is_torn: true, loses_power: false });
        let _ = write_etcd_guard(&mut disk.dir(), MemberDir::EtcdSubdir);
        disk.planned_crash = None;
        write_etcd_guard(&mut disk.dir(), MemberDir::EtcdSubdir).expect("the disk works");
        disk.lose_power();
        let text = disk.dir().read_at(GUARD, 0, usize::MAX).ok();
        assert_eq!(text, Some(GUARD_TEXT.into()), "seed {seed}");
    }
}
