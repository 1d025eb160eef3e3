//! Scenarios that are repeated with a crash at every file operation, one at a time. They cover both
//! locations of a member's files: the data directory itself, and etcd's `member` subdirectory.

use super::cluster::TestCluster;
use super::recovery::BACKUP_REVISION;
use crate::disk::{DiskCorruptionKind, StartupCrash};
use crate::invariants::CoveragePoint;
use crate::plan::BootstrapMode;

fn with_each_crash(size: usize, scenario: impl Fn(&mut TestCluster)) {
    with_each_crash_of(BootstrapMode::Together, size, &scenario);
    with_each_crash_of(BootstrapMode::Majority, size, &scenario);
}

/// Runs `scenario` on a new cluster for each crash point on machine 0, until the crash point lies
/// beyond the last file operation. Each operation is tested twice: with a kill after it, and with a
/// power loss during it.
#[expect(clippy::print_stdout, reason = "a failed test shows which crash it had")]
fn with_each_crash_of(bootstrap: BootstrapMode, size: usize, scenario: impl Fn(&mut TestCluster)) {
    let crashes = (0..).flat_map(|ops| {
        [false, true].map(|is_torn| StartupCrash {
            ops_before_crash: ops,
            is_torn,
            loses_power: is_torn,
        })
    });
    let strikes = |crash: &StartupCrash| {
        println!("{bootstrap:?}: {crash:?}");
        let mut cluster = TestCluster::with_key(size, bootstrap, 2 * crash.ops_before_crash);
        cluster.world.hosts[0].disk.planned_crash = Some(*crash);
        scenario(&mut cluster);
        cluster.world.invariants.counts[CoveragePoint::CrashInDirectory] > 0
    };
    assert!(crashes.take_while(strikes).count() > 10, "the scenario changes the directory");
}

#[test]
fn a_forced_recovery_runs_once_and_keeps_the_old_files() {
    with_each_crash(1, |cluster| {
        let old = cluster.id(0);
        cluster.force(0);
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
        let member_list = &cluster.replica(0).raft().configuration().member_list;
        assert_eq!(Vec::from_iter(member_list.predecessors.iter().map(|it| it.node)), [old.0]);
        assert!(cluster.has_file(0, &format!("left-{old}/wal-")));
    });
}

#[test]
fn a_takeover_serves_the_backup_and_is_not_repeated() {
    with_each_crash(1, |cluster| {
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &[0]);
        cluster.world.restore_as_etcdutl(0, &restore);
        cluster.spawn(0);
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
        let later = cluster.write(0, 0);
        cluster.stop(0);
        cluster.spawn(0);
        assert_eq!(cluster.await_serving_revision(0), Some(later));
    });
}

#[test]
fn a_restore_is_repeated_or_complete() {
    with_each_crash(1, |cluster| {
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &[]);
        cluster.world.wipe(0);
        // Retry the restore after the crash. The retry may be rejected, if the first attempt had
        // already written all files.
        _ = cluster.world.restore(0, &restore) || cluster.world.restore(0, &restore);
        cluster.spawn(0);
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    });
}

#[test]
fn a_restored_copy_becomes_an_initial_member() {
    with_each_crash(2, |cluster| {
        let crash = cluster.world.hosts[0].disk.planned_crash.take();
        let backup = cluster.back_up_and_overwrite();
        let restore = cluster.world.prepare_restore(backup, &[0, 1]);
        // In half of the runs the two restored copies differ, so that one must replace the other.
        let differs = crash.is_some_and(|crash| crash.is_torn);
        let other = if differs { restore.without_history() } else { restore.clone() };
        cluster.world.restore_as_etcdutl(0, &restore);
        cluster.world.restore_as_etcdutl(1, &other);
        cluster.start(0);
        cluster.world.hosts[0].disk.planned_crash = crash;
        cluster.spawn(1);
        assert_eq!([0, 1].map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 2]);
    });
}

#[test]
fn a_frozen_member_of_etcd_becomes_an_initial_member() {
    for members in [&[0][..], &[0, 1]] {
        with_each_crash_of(BootstrapMode::Together, members.len(), |cluster| {
            let (mut etcd, _) = cluster.freeze(members);
            members.iter().for_each(|at| cluster.spawn(*at));
            assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
            assert!(!etcd.start(&mut cluster.world, 0));
        });
    }
}

#[test]
fn a_member_that_missed_the_freeze_claims_its_member_entry() {
    with_each_crash_of(BootstrapMode::Together, 3, |cluster| {
        cluster.freeze(&[1, 2]);
        (1..3).for_each(|at| cluster.spawn(at));
        cluster.await_serving_revision(1);
        // After this restart, the two initial members have no seeds either.
        (1..3).for_each(|at| cluster.restart(at));
        cluster.spawn(0);
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    });
}

#[test]
fn a_removed_server_returns_under_a_new_id() {
    with_each_crash(3, |cluster| {
        let old = cluster.id(0);
        cluster.world.invariants.allow_removal(old);
        while !cluster.world.hosts[0].is_retired {
            match cluster.world.plan.is_managed() {
                true => cluster.world.remove_by_api(old),
                false => cluster.world.send_input(0, crate::server::ProcessInput::Leave),
            }
            cluster.run_for(200);
        }
        let is_new = |it: &TestCluster| it.is_running(0) && it.id(0) != old;
        cluster.world.return_after_removal(0);
        cluster
            .run_until("it is new, or has left", |it| is_new(it) || it.world.hosts[0].is_retired);
        // After a crash, the server may be notified of its removal a second time, and exit again.
        if cluster.world.hosts[0].is_retired {
            cluster.world.return_after_removal(0);
        }
        cluster.run_until("it is new", is_new);
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    });
}

#[test]
fn a_corrupt_member_heals_and_deletes_its_old_files() {
    with_each_crash(3, |cluster| {
        let old = cluster.id(0);
        cluster.world.corrupt(0, DiskCorruptionKind::LostEnd);
        cluster.spawn(0);
        cluster.run_until("it has healed", |it| {
            it.world.hosts[0].server().is_some_and(|it| it.id != old && !it.is_healing)
        });
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    });
}
