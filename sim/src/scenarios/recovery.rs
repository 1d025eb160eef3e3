//! Disaster recovery scenarios, in which an operator restores backups, forces new clusters, and
//! wipes or copies data directories.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::disk::{DiskCorruptionKind, StartupCrash};
use crate::history::CallResult;
use crate::invariants::CoveragePoint;
use crate::operator::SimOperator;
use crate::plan::{BootstrapMode, FaultKind};
use crate::world::{SimBackup, SimRestore};
use mokv::replica::ClusterWaitReason;
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::types::{Configuration, Revision};

pub(super) const ALL: [usize; 3] = [0, 1, 2];

impl TestCluster {
    /// Returns a cluster in which each member has key 0, at revision 2. With
    /// `BootstrapMode::Majority`, the members keep their files in etcd's `member` subdirectory, and
    /// new members are added through etcd's member API.
    pub(super) fn with_key(size: usize, bootstrap: BootstrapMode, seed: u64) -> TestCluster {
        let mut cluster = TestCluster::with_plan(size, |plan| {
            plan.bootstrap_mode = bootstrap;
            plan.segment_bytes = 32 << 10;
            plan.seed = seed;
            // The simulated tool that manages the members runs only if the plan has a fault, so add
            // one. The nemesis stays off.
            plan.faults.extend((size > 1 && plan.is_managed()).then_some(FaultKind::Skew));
        })
        .settle();
        cluster.write(0, 0);
        (0..size).for_each(|at| _ = cluster.read(at, 0));
        cluster.run_for(200);
        cluster
    }

    /// Takes a backup, overwrites key 0 so that the live data differs from it, and stops all
    /// members.
    pub(super) fn back_up_and_overwrite(&mut self) -> SimBackup {
        let backup = self.world.save_backup(0).expect("it has data");
        self.write(0, 0);
        (0..self.world.hosts.len()).for_each(|at| self.stop(at));
        backup
    }

    /// Returns a cluster of one stopped member, as release 0.3.0 left it, whose `member`
    /// subdirectory also holds a restore of earlier data.
    fn beside_restore(was_downgraded: bool, is_restore_older: bool) -> TestCluster {
        let mut cluster = TestCluster::with_key(1, BootstrapMode::Together, 0);
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &[0]);
        cluster.world.restore_as_etcdutl(0, &restore);
        let disk = &mut cluster.world.hosts[0].disk;
        disk.has_ignored_restore = is_restore_older;
        if !was_downgraded {
            disk.delete("log-end");
        }
        cluster
    }

    /// Starts the process of a machine, without waiting for it to come up.
    pub(super) fn spawn(&mut self, at: usize) {
        self.world.kept_down.remove(&at);
        self.world.start(at);
    }

    /// Waits until a server serves, and returns the revision of key 0.
    pub(super) fn await_serving_revision(&mut self, at: usize) -> Option<Revision> {
        self.run_until("it serves", |it| it.is_running(at) && it.replica(at).is_serving());
        self.read(at, 0).map(|(_, revision)| revision)
    }

    pub(super) fn force(&mut self, at: usize) {
        self.stop(at);
        self.world.hosts[at].is_forced = true;
        self.spawn(at);
    }

    pub(super) fn await_start_error(&mut self, at: usize) -> StartRemedy {
        self.run_until("it is refused", |it| it.world.hosts[at].start_error.is_some());
        self.world.hosts[at].start_error.clone().expect("it is refused").remedy
    }

    fn restore_all(&mut self, restore: &SimRestore) {
        for at in 0..self.world.hosts.len() {
            self.world.restore_as_etcdutl(at, restore);
        }
        (0..self.world.hosts.len()).for_each(|at| self.spawn(at));
    }

    fn recover(&mut self) {
        assert_eq!(SimOperator::new(&mut self.world).recover(), Ok(()));
    }
}

/// The revision of key 0 in the backup.
pub(super) const BACKUP_REVISION: Option<Revision> = Some(Revision(2));

#[test]
fn old_members_are_fenced_by_a_forced_member_and_resume_without_it() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    cluster.stop(0);
    cluster.run_until("another leads", |it| it.world.leader().is_some());
    let later = cluster.write(1, 0);
    (1..3).for_each(|at| cluster.stop(at));
    cluster.force(0);
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    (1..3).for_each(|at| cluster.spawn(at));
    assert_eq!(
        [1, 2].map(|at| cluster.await_start_error(at)),
        [const { StartRemedy::RejoinOrResume }; 2]
    );

    cluster.stop(0);
    for at in 1..3 {
        cluster.stop(at);
        cluster.world.resume(at);
        cluster.spawn(at);
    }
    assert_eq!(cluster.await_serving_revision(1), Some(later));
}

#[test]
fn a_forced_recovery_is_rejected_while_the_other_members_have_a_leader() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let at = cluster.followers()[0];
    let id = cluster.replica(0).status().cluster;
    cluster.force(at);
    assert_eq!(cluster.await_start_error(at), StartRemedy::RestartWithoutForce);
    cluster.recover();
    assert_eq!(cluster.replica(at).status().cluster, id);
}

#[test]
fn the_survivor_of_a_lost_majority_says_so_and_is_forced() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    cluster.write(0, 1);
    for at in 1..3 {
        cluster.stop(at);
        cluster.world.wipe(at);
    }
    cluster.recover();
    assert!(
        cluster.world.invariants.counts[CoveragePoint::Force] == 1 && cluster.read(2, 1).is_some()
    );
}

#[test]
fn a_member_that_heals_is_not_forced_and_its_salvage_has_the_data() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    let at = cluster.followers()[0];
    let others = [cluster.leader(), cluster.followers()[1]];
    let old = cluster.id(at);
    cluster.stop(at);
    cluster.world.hosts[at].disk.remove_file(mokv::storage::FileName::HardState);
    cluster.world.hosts[at].expected_recovery = Some(crate::disk::ExpectedRecovery::Detect);
    cluster.spawn(at);
    cluster.run_until("it has set its files aside", |it| it.world.hosts[at].node_id != Some(old));
    for other in others {
        cluster.stop(other);
        cluster.world.wipe(other);
    }
    cluster.run_for(2_000);
    cluster.force(at);
    assert_matches!(cluster.await_start_error(at), StartRemedy::Salvage(dir) if dir.starts_with("damaged-"));
    cluster.recover();
    assert_eq!(cluster.world.invariants.counts[CoveragePoint::Salvage], 1);
    let model = cluster.world.invariants.model();
    assert_eq!(model.revision() - model.first_retained_event(), 3, "a write through each");
    let created = cluster.replica(at).store().get(b"k0").map(|key| key.fields().created);
    assert_eq!(created, BACKUP_REVISION, "the key is that of the salvage");
}

#[test]
fn corrupt_files_are_kept_after_healing_into_another_cluster() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 0);
    let backup = cluster.world.save_backup(0).expect("it has data");
    (0..3).for_each(|_| _ = cluster.write(0, 0));
    let at = cluster.followers()[0];
    let other = cluster.leader();
    let old = cluster.id(at);
    cluster.run_for(200);
    cluster.world.corrupt(at, DiskCorruptionKind::LostEnd);
    cluster.spawn(at);
    cluster.run_until("it has set its files aside", |it| it.world.hosts[at].node_id != Some(old));
    ALL.into_iter().for_each(|at| cluster.stop(at));
    let restore = cluster.world.prepare_restore(backup, &[other]);
    cluster.world.restore_as_etcdutl(other, &restore);
    cluster.spawn(other);
    assert_eq!(cluster.await_serving_revision(other), BACKUP_REVISION);
    cluster.spawn(at);
    assert_eq!(cluster.await_serving_revision(at), BACKUP_REVISION);
    cluster.run_for(2_000);
    assert!(cluster.has_file(at, "damaged-"));
}

#[test]
fn empty_replacements_from_before_a_force_join_it() {
    for bootstrap in [BootstrapMode::Together, BootstrapMode::Majority] {
        let mut cluster = TestCluster::with_key(3, bootstrap, 0);
        (1..3).for_each(|at| cluster.stop(at));
        for at in 1..3 {
            cluster.world.wipe(at);
            cluster.spawn(at);
        }
        cluster.run_for(12_000);
        cluster.force(0);
        assert_eq!(
            ALL.map(|at| cluster.await_serving_revision(at)),
            [BACKUP_REVISION; 3],
            "{bootstrap:?}"
        );
    }
}

#[test]
fn each_restore_of_etcdutl_is_used_once_also_of_the_same_backup() {
    for bootstrap in [BootstrapMode::Together, BootstrapMode::Majority] {
        let mut cluster = TestCluster::with_key(3, bootstrap, 0);
        let backup = cluster.back_up_and_overwrite();
        for _ in 0..2 {
            let restore = cluster.world.prepare_restore(backup.clone(), &ALL);
            // The old servers run once more, after etcdutl has written the restored files elsewhere
            // but before those are moved into place.
            ALL.into_iter().for_each(|at| cluster.start(at));
            ALL.into_iter().for_each(|at| cluster.stop(at));
            cluster.restore_all(&restore);
            assert_eq!(
                ALL.map(|at| cluster.await_serving_revision(at)),
                [BACKUP_REVISION; 3],
                "{bootstrap:?}"
            );
            let later = cluster.write(0, 0);
            ALL.into_iter().for_each(|at| cluster.restart(at));
            assert_eq!(cluster.await_serving_revision(1), Some(later));
            ALL.into_iter().for_each(|at| cluster.stop(at));
        }
    }
}

#[test]
fn a_restore_is_used_if_only_the_folders_of_etcd_are_replaced() {
    for bootstrap in [BootstrapMode::Together, BootstrapMode::Majority] {
        let mut cluster = TestCluster::with_key(1, bootstrap, 0);
        let backup = cluster.back_up_and_overwrite();
        for _ in 0..3 {
            let restore = cluster.world.prepare_restore(backup.clone(), &[0]);
            cluster.world.hosts[0].disk.delete("member/snap");
            cluster.world.hosts[0].disk.delete("member/wal");
            cluster.world.add_etcdutl_files(0, &restore, "member");
            cluster.spawn(0);
            assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION, "{bootstrap:?}");
            cluster.back_up_and_overwrite();
        }
    }
}

#[test]
fn a_second_restore_of_a_backup_does_not_join_the_cluster_of_the_first() {
    for bootstrap in [BootstrapMode::Together, BootstrapMode::Majority] {
        let mut cluster = TestCluster::with_key(3, bootstrap, 0);
        let backup = cluster.back_up_and_overwrite();
        let first = cluster.world.prepare_restore(backup.clone(), &ALL);
        cluster.restore_all(&first);
        assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
        cluster.write(0, 0);
        let second = cluster.world.prepare_restore(backup, &ALL);
        for at in ALL {
            cluster.stop(at);
            cluster.world.restore_as_etcdutl(at, &second);
            cluster.spawn(at);
            cluster.run_for(8_000);
            let waiting = cluster.replica(at).wait_reason();
            assert_eq!(
                matches!(waiting, Some(ClusterWaitReason::RestoredAgain(_))),
                at == 0,
                "{waiting:?}"
            );
        }
        assert_eq!(
            ALL.map(|at| cluster.await_serving_revision(at)),
            [BACKUP_REVISION; 3],
            "{bootstrap:?}"
        );
    }
}

#[test]
fn other_copies_join_a_forced_one_whenever_they_start() {
    for (bootstrap, delay_ms) in [BootstrapMode::Together, BootstrapMode::Majority]
        .into_iter()
        .flat_map(|bootstrap| [0, 3_000, 5_000, 8_000].map(|delay_ms| (bootstrap, delay_ms)))
    {
        let mut cluster = TestCluster::with_key(3, bootstrap, 0);
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &ALL);
        cluster.world.invariants.expect_no_majority(restore.cluster_origin);
        ALL.into_iter().for_each(|at| cluster.world.restore_as_etcdutl(at, &restore));
        cluster.force(0);
        cluster.run_for(delay_ms);
        assert!(delay_ms < 8_000 || cluster.replica(0).is_serving(), "it needs no other");
        (1..3).for_each(|at| cluster.spawn(at));
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
        let later = cluster.write(0, 0);
        cluster.restart(0);
        assert_eq!(
            ALL.map(|at| cluster.await_serving_revision(at)),
            [Some(later); 3],
            "{bootstrap:?} {delay_ms}"
        );
    }
}

#[test]
fn of_members_that_are_forced_together_the_one_with_the_latest_log_goes_on() {
    for (behind, delay_ms) in [(0, 0), (1, 0), (0, 2_000), (1, 2_000)] {
        let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
        cluster.stop(behind);
        let later = cluster.write(2, 0);
        ALL.into_iter().for_each(|at| cluster.stop(at));
        cluster.force(0);
        cluster.run_for(delay_ms);
        cluster.force(1);
        assert_eq!(cluster.await_start_error(behind), StartRemedy::RejoinOrResume);
        assert_eq!(cluster.await_serving_revision(1 - behind), Some(later));
        cluster.run_for(20_000);
        assert_eq!(cluster.world.invariants.counts[CoveragePoint::Force], 1);
    }
}

#[test]
fn a_restore_that_an_earlier_release_has_ignored_replaces_nothing_after_any_crash() {
    let crashes = (0..).flat_map(|ops| {
        [false, true].map(|is_torn| StartupCrash {
            ops_before_crash: ops,
            is_torn,
            loses_power: is_torn,
        })
    });
    let strikes = |crash: &StartupCrash| {
        let mut cluster = TestCluster::beside_restore(false, true);
        let host = &mut cluster.world.hosts[0];
        host.restore_origin = None;
        host.has_pending_restore = false;
        host.disk.planned_crash = Some(*crash);
        cluster.spawn(0);
        assert!(cluster.await_serving_revision(0) > BACKUP_REVISION, "{crash:?}");
        cluster.stop(0);
        // Simulate a copy of the directory: the file times change, so the restore no longer looks
        // older than the member's data.
        let disk = &mut cluster.world.hosts[0].disk;
        disk.has_ignored_restore = false;
        disk.planned_crash = None;
        cluster.spawn(0);
        assert!(cluster.await_serving_revision(0) > BACKUP_REVISION, "{crash:?}");
        cluster.world.invariants.counts[CoveragePoint::CrashInDirectory] > 0
    };
    assert!(crashes.take_while(strikes).count() > 10, "the start changes the directory");
}

#[test]
fn the_operator_decides_about_a_restore_that_an_earlier_release_may_have_ignored() {
    for was_downgraded in [false, true] {
        let mut cluster = TestCluster::beside_restore(was_downgraded, was_downgraded);
        cluster.spawn(0);
        assert_eq!(cluster.await_start_error(0), StartRemedy::KeepOne);
        cluster.stop(0);
        cluster.world.keep_only_restore(0);
        cluster.spawn(0);
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    }
}

#[test]
fn a_restore_in_the_wrong_folder_is_rejected() {
    let mut cluster = TestCluster::with_key(1, BootstrapMode::Majority, 0);
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[0]);
    cluster.world.add_etcdutl_files(0, &restore, "member/member");
    cluster.spawn(0);
    assert_eq!(cluster.await_start_error(0), StartRemedy::KeepOne);
    cluster.restore_all(&restore);
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
}

#[test]
fn the_first_write_of_restored_members_survives_the_loss_of_one() {
    for seed in 0..4 {
        let mut cluster = TestCluster::with_key(3, BootstrapMode::Majority, seed);
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &ALL);
        for at in ALL {
            let has_less_space = seed > 0 && at as u64 == seed - 1;
            let restore = if has_less_space { restore.without_history() } else { restore.clone() };
            cluster.world.restore_as_etcdutl(at, &restore);
        }
        ALL.into_iter().for_each(|at| cluster.spawn(at));
        cluster.run_until("one leads", |it| it.world.leader().is_some());
        let first = cluster.leader();
        let revision = cluster.write(first, 0);
        cluster.stop(first);
        for at in ALL.into_iter().filter(|at| *at != first) {
            cluster.run_until("another leads", |it| it.world.leader().is_some());
            assert_eq!(cluster.await_serving_revision(at), Some(revision), "seed {seed}");
        }
    }
}

#[test]
fn restored_copies_that_expect_each_other_form_one_cluster() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[]);
    for at in ALL {
        cluster.world.wipe(at);
        assert!(cluster.world.restore(at, &restore));
    }
    cluster.start(0);
    cluster.run_for(15_000);
    let write = cluster.set(0, 0);
    assert_eq!(cluster.await_result(write), CallResult::NotDone);
    let waiting = cluster.replica(0).wait_reason();
    assert_eq!(waiting, Some(&ClusterWaitReason::RestoredMinority { found: 1, needed: 2 }));
    cluster.stop(0);
    (1..3).for_each(|at| cluster.spawn(at));
    assert_eq!(cluster.await_serving_revision(1), BACKUP_REVISION);
    let later = cluster.write(1, 0);
    cluster.spawn(0);
    assert_eq!(cluster.await_serving_revision(0), Some(later));
}

#[test]
fn a_removed_member_returns_after_the_deletion_of_member() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Majority, 0);
    let at = cluster.followers()[0];
    let leader = cluster.leader();
    let old = cluster.id(at);
    cluster.stop(at);
    cluster.world.delete_data(at, "member");
    assert_eq!(cluster.world.hosts[at].disk.paths(), [""; 0]);
    let has_old = |it: &Configuration| it.contains(old);
    while has_old(cluster.replica(leader).raft().configuration()) {
        cluster.world.remove_by_api(old);
        cluster.run_for(500);
    }
    cluster.spawn(at);
    assert_eq!(cluster.await_serving_revision(at), BACKUP_REVISION);
}

#[test]
fn the_rollback_of_kubeadm_gives_the_state_of_its_copy() {
    let mut cluster = TestCluster::with_key(1, BootstrapMode::Majority, 0);
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[0]);
    cluster.restore_all(&restore);
    cluster.await_serving_revision(0);
    let copied = cluster.write(0, 0);
    assert!(cluster.world.invariants.activate_cluster(restore.cluster_origin));
    let copies = cluster.world.copy_all();
    cluster.world.workload.set_value_bytes(8 << 10);
    (0..40).for_each(|_| _ = cluster.write(0, 0));
    cluster.stop(0);
    cluster.world.roll_back(copies);
    cluster.spawn(0);
    assert_eq!(cluster.await_serving_revision(0), Some(copied));
}
