//! Scenarios for `mokv recover`, which forces a new cluster from a surviving member after the
//! majority is lost.

use super::cluster::TestCluster;
use super::recovery::BACKUP_REVISION;
use crate::disk::StartupCrash;
use crate::invariants::CoveragePoint;
use crate::plan::BootstrapMode;
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::replica::{RecoveryBlocker, RecoveryPlan};
use mokv::storage::{BLOCK_BYTES, FileName};
use mokv::types::Revision;

impl TestCluster {
    /// Returns a cluster that has written key 0, and in which only the first `survivors` servers
    /// still run.
    fn after_loss(size: usize, survivors: usize) -> TestCluster {
        let mut cluster = TestCluster::with_key(size, BootstrapMode::Together, 0);
        cluster.world.is_replacing_cluster = true;
        (survivors..size).for_each(|at| cluster.stop(at));
        cluster
    }

    fn plan(&mut self, at: usize) -> Result<RecoveryPlan, RecoveryBlocker> {
        let decision = (0..100).find_map(|_| {
            self.run_for(250);
            self.world.plan_recovery(at)
        });
        decision.expect("the server runs")
    }

    fn outcome(&mut self, at: usize) -> Result<Revision, String> {
        self.run_until("it has restarted", |cluster| {
            cluster.world.hosts[at].recovery_outcome.is_some() && cluster.is_running(at)
        });
        self.world.hosts[at].recovery_outcome.clone().expect("it has restarted")
    }

    /// Returns the snapshots and spare log segments of a machine: those in its quarantine directory
    /// if `is_quarantined`, and otherwise those in the data directory itself.
    fn large_files(&self, at: usize, is_quarantined: bool) -> Vec<FileName> {
        let paths = self.world.hosts[at].disk.paths();
        let names = paths.iter().filter_map(|path| match is_quarantined {
            true => Some(path.strip_prefix("left-")?.split_once('/')?.1),
            false => Some(path.as_str()),
        });
        let is_large = |file: &FileName| matches!(file, FileName::Snapshot(_) | FileName::Spare(_));
        let mut files = Vec::from_iter(names.filter_map(FileName::parse).filter(is_large));
        files.sort_by_key(FileName::to_string);
        files
    }

    pub(super) fn recover_by_command(&mut self, at: usize) -> Revision {
        let plan = self.plan(at).expect("nothing speaks against it");
        self.world.order_recovery(at, &plan);
        self.outcome(at).expect("it is forced")
    }
}

#[test]
fn a_restarted_survivor_is_recovered_twice_beside_empty_replacements() {
    let mut cluster = TestCluster::after_loss(3, 3);
    let mut used = Revision(2);
    for _ in 0..2 {
        (1..3).for_each(|at| cluster.stop(at));
        cluster.restart(0);
        for at in 1..3 {
            cluster.world.wipe(at);
            cluster.start(at);
        }

        let revision = cluster.recover_by_command(0);
        assert!(revision > used, "{revision}");
        used = revision;
        assert_eq!([0, 1, 2].map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
        assert_eq!(cluster.replica(0).store().first_event(), revision);
        assert!(!cluster.has_file(0, "forced"));
        cluster = cluster.settle();
    }
}

#[test]
fn the_plan_names_the_revision_unless_the_member_has_restarted() {
    let mut cluster = TestCluster::after_loss(3, 1);
    assert_eq!(cluster.plan(0).map(|plan| plan.revision.map(Revision)), Ok(BACKUP_REVISION));
    cluster.restart(0);
    assert_eq!(cluster.plan(0).map(|plan| plan.revision), Ok(None));
}

#[test]
fn of_two_survivors_the_newer_is_recovered_and_the_other_rejoins() {
    let mut cluster = TestCluster::after_loss(5, 5);
    cluster.stop(0);
    cluster.run_until("another leads", |cluster| cluster.world.leader().is_some());
    let later = cluster.write(1, 0);
    cluster.run_for(200);
    (2..5).for_each(|at| cluster.stop(at));
    cluster.restart(1);
    assert!(!cluster.world.rejoin(0), "there is no successor");
    cluster.start(0);

    assert_eq!(cluster.plan(0), Err(RecoveryBlocker::NewerLog("n2".to_owned())));
    cluster.recover_by_command(1);
    assert_eq!(cluster.await_serving_revision(1), Some(later));
    assert_eq!(cluster.await_start_error(0), StartRemedy::RejoinOrResume);

    cluster.stop(0);
    assert!(cluster.world.rejoin(0));
    cluster.start(0);
    assert_eq!(cluster.await_serving_revision(0), Some(later));
    assert!(cluster.has_file(0, "left-"));
    let now_ms = cluster.world.hosts[1].clock.monotonic_ms(cluster.world.now_us);
    assert_eq!(cluster.replica(1).foreign_members(now_ms).count(), 0, "the old cluster is gone");
}

#[test]
fn a_quarantine_drops_spares_and_keeps_the_older_snapshot_only_after_corruption() {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.segment_bytes = 32 << 10;
        plan.snapshot_log_bytes = 64 << 10;
        plan.value_bytes = 8 << 10;
    })
    .settle();
    cluster.world.is_replacing_cluster = true;
    (0..100).for_each(|_| _ = cluster.write(0, 0));
    cluster.run_for(1_000);
    (1..3).for_each(|at| cluster.stop(at));
    let [forced, intact, corrupt] = [0, 1, 2].map(|at| match cluster.large_files(at, false)[..] {
        [older @ FileName::Snapshot(_), newest @ FileName::Snapshot(_), FileName::Spare(_), ..] => {
            [older, newest]
        }
        ref files => panic!("n{} has {files:?}", at + 1),
    });

    cluster.recover_by_command(0);
    cluster.await_serving_revision(0);
    assert_eq!(cluster.large_files(0, true), forced[1..]);

    // Corrupt the snapshot behind its header, so that only a read of the whole file detects it.
    cluster.world.hosts[2].disk.flip(corrupt[1], 2 * BLOCK_BYTES);
    assert!(cluster.world.rejoin(1) && cluster.world.rejoin(2));
    assert_eq!(cluster.large_files(1, true), intact[1..]);
    assert_eq!(cluster.large_files(2, true), corrupt);
}

#[test]
fn only_one_of_two_concurrent_recoveries_takes_effect() {
    for delay_ms in [0, 100, 1_500, 3_000] {
        let mut cluster = TestCluster::after_loss(5, 2);
        let plans = [0, 1].map(|at| cluster.plan(at).expect("the logs are equal"));
        for (at, plan) in plans.iter().enumerate() {
            cluster.world.order_recovery(at, plan);
            cluster.run_for(delay_ms);
        }
        cluster.run_for(20_000);
        let serves = |at: &usize| cluster.is_running(*at) && cluster.replica(*at).is_serving();
        assert_eq!((0..2).filter(serves).count(), 1, "{delay_ms} ms");
    }
}

#[test]
fn a_majority_that_returns_after_the_plan_keeps_its_cluster() {
    for elects_first in [false, true] {
        let mut cluster = TestCluster::after_loss(3, 1);
        let id = cluster.id(0);
        let plan = cluster.plan(0).expect("it is alone");
        cluster.start(1);
        if elects_first {
            cluster.await_serving_revision(0);
            assert_eq!(cluster.plan(0), Err(RecoveryBlocker::HasLeader("n1".to_owned())));
        }

        cluster.world.order_recovery(0, &plan);
        let expected = if elects_first {
            RecoveryBlocker::PlanOutdated
        } else {
            RecoveryBlocker::MajorityRuns
        };
        assert_eq!(cluster.outcome(0), Err(expected.to_string()));
        assert_eq!((cluster.await_serving_revision(0), cluster.id(0)), (BACKUP_REVISION, id));
    }
}

#[test]
fn a_full_disk_leaves_the_old_member_running() {
    let mut cluster = TestCluster::after_loss(3, 1);
    let id = cluster.id(0);
    let plan = cluster.plan(0).expect("it is alone");
    cluster.world.hosts[0].disk.set_full(true);
    cluster.world.order_recovery(0, &plan);
    assert!(cluster.outcome(0).is_err() && cluster.id(0) == id);

    cluster.world.hosts[0].disk.set_full(false);
    cluster.recover_by_command(0);
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
}

#[test]
fn a_crash_at_any_step_leaves_the_old_cluster_or_the_new_one() {
    let crashes = (0..).flat_map(|ops| {
        [false, true].map(|is_torn| StartupCrash {
            ops_before_crash: ops,
            is_torn,
            loses_power: is_torn,
        })
    });
    let strikes = |crash: &StartupCrash| {
        let mut cluster = TestCluster::after_loss(3, 1);
        let id = cluster.id(0);
        let plan = cluster.plan(0).expect("it is alone");
        cluster.world.hosts[0].disk.planned_crash = Some(*crash);
        cluster.world.order_recovery(0, &plan);
        cluster.run_for(12_000);

        cluster.world.hosts[0].disk.planned_crash = None;
        if cluster.id(0) == id {
            cluster.recover_by_command(0);
        }
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION, "{crash:?}");
        let store = cluster.replica(0).store();
        assert!(store.revision() > Revision(1 << 32), "{crash:?}");
        assert_eq!(store.first_event(), store.revision(), "{crash:?}");
        cluster.world.invariants.counts[CoveragePoint::CrashInDirectory] > 0
    };
    assert!(crashes.take_while(strikes).count() > 50, "the force changes the directory");
}
