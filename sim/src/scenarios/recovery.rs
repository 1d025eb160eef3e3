//! Disaster recovery scenarios, in which an operator restores backups, forces new clusters, and wipes or copies data directories.

use std::assert_matches;

use super::cluster::Cluster;
use crate::disk::{Crash, Lie};
use crate::history::Return;
use crate::invariants::Seen;
use crate::operator::Operator;
use crate::plan::{Fault, Founding};
use crate::world::{Backup, Restore};
use mokv::replica::Waiting;
use mokv::replica::startup::Remedy;
use mokv::types::{Configuration, Revision};

pub(super) const ALL: [usize; 3] = [0, 1, 2];

impl Cluster {
    /// Returns a cluster in which each member has key 0, at revision 2. With `Founding::Majority`, the members keep their files in etcd's `member` subdirectory, and new members are added through etcd's member API.
    pub(super) fn with_key(size: usize, founding: Founding, seed: u64) -> Cluster {
        let mut cluster = Cluster::planned(size, |plan| {
            plan.founding = founding;
            plan.segment_bytes = 32 << 10;
            plan.seed = seed;
            // The simulated tool that manages the members runs only if the plan has a fault, so add one. The nemesis stays off.
            plan.faults.extend((size > 1 && plan.is_managed()).then_some(Fault::Skew));
        })
        .settle();
        cluster.write(0, 0);
        (0..size).for_each(|at| _ = cluster.read(at, 0));
        cluster.run_for(200);
        cluster
    }

    /// Takes a backup, overwrites key 0 so that the live data differs from it, and stops all members.
    pub(super) fn save_and_spoil(&mut self) -> Backup {
        let backup = self.world.save(0).expect("it has data");
        self.write(0, 0);
        (0..self.world.hosts.len()).for_each(|at| self.stop(at));
        backup
    }

    /// Returns a cluster of one stopped member, as release 0.3.0 left it, whose `member` subdirectory also holds a restore of earlier data.
    fn beside_restore(was_downgraded: bool, is_restore_older: bool) -> Cluster {
        let mut cluster = Cluster::with_key(1, Founding::Together, 0);
        let backup = cluster.save_and_spoil();
        let restore = cluster.world.order_restore(backup, &[0]);
        cluster.world.restore_as_etcdutl(0, &restore);
        let disk = &mut cluster.world.hosts[0].disk;
        disk.has_ignored_restore = is_restore_older;
        if !was_downgraded {
            disk.delete("log-end");
        }
        cluster
    }

    /// Starts the process of a machine, without waiting for it to come up.
    pub(super) fn switch_on(&mut self, at: usize) {
        self.world.kept_down.remove(&at);
        self.world.start(at);
    }

    /// Waits until a server serves, and returns the revision of key 0.
    pub(super) fn served(&mut self, at: usize) -> Option<Revision> {
        self.run_until("it serves", |it| it.runs(at) && it.replica(at).is_serving());
        self.read(at, 0).map(|(_, revision)| revision)
    }

    pub(super) fn force(&mut self, at: usize) {
        self.stop(at);
        self.world.hosts[at].is_forced = true;
        self.switch_on(at);
    }

    pub(super) fn refused(&mut self, at: usize) -> Remedy {
        self.run_until("it is refused", |it| it.world.hosts[at].refusal.is_some());
        self.world.hosts[at].refusal.clone().expect("it is refused").remedy
    }

    fn restore_all(&mut self, restore: &Restore) {
        for at in 0..self.world.hosts.len() {
            self.world.restore_as_etcdutl(at, restore);
        }
        (0..self.world.hosts.len()).for_each(|at| self.switch_on(at));
    }

    fn recover(&mut self) {
        assert_eq!(Operator::new(&mut self.world).recover(), Ok(()));
    }
}

/// The revision of key 0 in the backup.
pub(super) const SAVED: Option<Revision> = Some(Revision(2));

#[test]
fn old_members_stop_at_a_forced_one_and_resume_without_it() {
    let mut cluster = Cluster::with_key(3, Founding::Together, 0);
    cluster.stop(0);
    cluster.run_until("another leads", |it| it.world.leader().is_some());
    let later = cluster.write(1, 0);
    (1..3).for_each(|at| cluster.stop(at));
    cluster.force(0);
    assert_eq!(cluster.served(0), SAVED);
    (1..3).for_each(|at| cluster.switch_on(at));
    assert_eq!([1, 2].map(|at| cluster.refused(at)), [const { Remedy::RejoinOrResume }; 2]);

    cluster.stop(0);
    for at in 1..3 {
        cluster.stop(at);
        cluster.world.resume(at);
        cluster.switch_on(at);
    }
    assert_eq!(cluster.served(1), Some(later));
}

#[test]
fn a_force_is_refused_while_the_others_have_a_leader() {
    let mut cluster = Cluster::with_key(3, Founding::One, 0);
    let at = cluster.followers()[0];
    let id = cluster.replica(0).status().cluster;
    cluster.force(at);
    assert_eq!(cluster.refused(at), Remedy::Unforce);
    cluster.recover();
    assert_eq!(cluster.replica(at).status().cluster, id);
}

#[test]
fn the_survivor_of_a_lost_majority_says_so_and_is_forced() {
    let mut cluster = Cluster::with_key(3, Founding::Together, 0);
    cluster.write(0, 1);
    for at in 1..3 {
        cluster.stop(at);
        cluster.world.wipe(at);
    }
    cluster.recover();
    assert!(cluster.world.watch.counts[Seen::Force] == 1 && cluster.read(2, 1).is_some());
}

#[test]
fn a_member_that_heals_is_not_forced_and_its_salvage_has_the_data() {
    let mut cluster = Cluster::with_key(3, Founding::Together, 0);
    let at = cluster.followers()[0];
    let others = [cluster.leader(), cluster.followers()[1]];
    let old = cluster.id(at);
    cluster.stop(at);
    cluster.world.hosts[at].disk.lose(mokv::storage::FileName::HardState);
    cluster.world.hosts[at].lied = Some(crate::disk::Answer::Detect);
    cluster.switch_on(at);
    cluster.run_until("it has set its files aside", |it| it.world.hosts[at].identity != Some(old));
    for other in others {
        cluster.stop(other);
        cluster.world.wipe(other);
    }
    cluster.run_for(2_000);
    cluster.force(at);
    assert_matches!(cluster.refused(at), Remedy::Salvage(dir) if dir.starts_with("damaged-"));
    cluster.recover();
    assert_eq!(cluster.world.watch.counts[Seen::Salvage], 1);
    let model = cluster.world.watch.model();
    assert_eq!(model.revision() - model.first_sure_event(), 3, "a write through each");
    let created = cluster.replica(at).store().get(b"k0").map(|key| key.item().created);
    assert_eq!(created, SAVED, "the key is that of the salvage");
}

#[test]
fn damaged_files_outlast_the_healing_in_another_cluster() {
    let mut cluster = Cluster::with_key(3, Founding::One, 0);
    let backup = cluster.world.save(0).expect("it has data");
    (0..3).for_each(|_| _ = cluster.write(0, 0));
    let at = cluster.followers()[0];
    let other = cluster.leader();
    let old = cluster.id(at);
    cluster.run_for(200);
    cluster.world.corrupt(at, Lie::LostEnd);
    cluster.switch_on(at);
    cluster.run_until("it has set its files aside", |it| it.world.hosts[at].identity != Some(old));
    ALL.into_iter().for_each(|at| cluster.stop(at));
    let restore = cluster.world.order_restore(backup, &[other]);
    cluster.world.restore_as_etcdutl(other, &restore);
    cluster.switch_on(other);
    assert_eq!(cluster.served(other), SAVED);
    cluster.switch_on(at);
    assert_eq!(cluster.served(at), SAVED);
    cluster.run_for(2_000);
    assert!(cluster.has_file(at, "damaged-"));
}

#[test]
fn empty_replacements_from_before_a_force_join_it() {
    for founding in [Founding::Together, Founding::Majority] {
        let mut cluster = Cluster::with_key(3, founding, 0);
        (1..3).for_each(|at| cluster.stop(at));
        for at in 1..3 {
            cluster.world.wipe(at);
            cluster.switch_on(at);
        }
        cluster.run_for(12_000);
        cluster.force(0);
        assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3], "{founding:?}");
    }
}

#[test]
fn each_restore_of_etcdutl_is_used_once_also_of_the_same_backup() {
    for founding in [Founding::Together, Founding::Majority] {
        let mut cluster = Cluster::with_key(3, founding, 0);
        let backup = cluster.save_and_spoil();
        for _ in 0..2 {
            let restore = cluster.world.order_restore(backup.clone(), &ALL);
            // The old servers run once more, after etcdutl has written the restored files elsewhere but before those are moved into place.
            ALL.into_iter().for_each(|at| cluster.start(at));
            ALL.into_iter().for_each(|at| cluster.stop(at));
            cluster.restore_all(&restore);
            assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3], "{founding:?}");
            let later = cluster.write(0, 0);
            ALL.into_iter().for_each(|at| cluster.restart(at));
            assert_eq!(cluster.served(1), Some(later));
            ALL.into_iter().for_each(|at| cluster.stop(at));
        }
    }
}

#[test]
fn a_restore_is_used_if_only_the_folders_of_etcd_are_replaced() {
    for founding in [Founding::Together, Founding::Majority] {
        let mut cluster = Cluster::with_key(1, founding, 0);
        let backup = cluster.save_and_spoil();
        for _ in 0..3 {
            let restore = cluster.world.order_restore(backup.clone(), &[0]);
            cluster.world.hosts[0].disk.delete("member/snap");
            cluster.world.hosts[0].disk.delete("member/wal");
            cluster.world.add_etcdutl_files(0, &restore, "member");
            cluster.switch_on(0);
            assert_eq!(cluster.served(0), SAVED, "{founding:?}");
            cluster.save_and_spoil();
        }
    }
}

#[test]
fn a_second_restore_of_a_backup_does_not_join_the_cluster_of_the_first() {
    for founding in [Founding::Together, Founding::Majority] {
        let mut cluster = Cluster::with_key(3, founding, 0);
        let backup = cluster.save_and_spoil();
        let first = cluster.world.order_restore(backup.clone(), &ALL);
        cluster.restore_all(&first);
        assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3]);
        cluster.write(0, 0);
        let second = cluster.world.order_restore(backup, &ALL);
        for at in ALL {
            cluster.stop(at);
            cluster.world.restore_as_etcdutl(at, &second);
            cluster.switch_on(at);
            cluster.run_for(8_000);
            let waiting = cluster.replica(at).waiting();
            assert_eq!(matches!(waiting, Some(Waiting::RestoredAgain(_))), at == 0, "{waiting:?}");
        }
        assert_eq!(ALL.map(|at| cluster.served(at)), [SAVED; 3], "{founding:?}");
    }
}

#[test]
fn other_copies_join_a_forced_one_whenever_they_start() {
    for (founding, delay_ms) in [Founding::Together, Founding::Majority]
        .into_iter()
        .flat_map(|founding| [0, 3_000, 5_000, 8_000].map(|delay_ms| (founding, delay_ms)))
    {
        let mut cluster = Cluster::with_key(3, founding, 0);
        let backup = cluster.save_and_spoil();
        let restore = cluster.world.order_restore(backup, &ALL);
        cluster.world.watch.expect_no_majority(restore.genesis);
        ALL.into_iter().for_each(|at| cluster.world.restore_as_etcdutl(at, &restore));
        cluster.force(0);
        cluster.run_for(delay_ms);
        assert!(delay_ms < 8_000 || cluster.replica(0).is_serving(), "it needs no other");
        (1..3).for_each(|at| cluster.switch_on(at));
        assert_eq!(cluster.served(0), SAVED);
        let later = cluster.write(0, 0);
        cluster.restart(0);
        assert_eq!(ALL.map(|at| cluster.served(at)), [Some(later); 3], "{founding:?} {delay_ms}");
    }
}

#[test]
fn of_members_that_are_forced_together_the_one_with_the_latest_log_goes_on() {
    for (behind, delay_ms) in [(0, 0), (1, 0), (0, 2_000), (1, 2_000)] {
        let mut cluster = Cluster::with_key(3, Founding::Together, 0);
        cluster.stop(behind);
        let later = cluster.write(2, 0);
        ALL.into_iter().for_each(|at| cluster.stop(at));
        cluster.force(0);
        cluster.run_for(delay_ms);
        cluster.force(1);
        assert_eq!(cluster.refused(behind), Remedy::RejoinOrResume);
        assert_eq!(cluster.served(1 - behind), Some(later));
        cluster.run_for(20_000);
        assert_eq!(cluster.world.watch.counts[Seen::Force], 1);
    }
}

#[test]
fn a_restore_that_an_earlier_release_has_ignored_replaces_nothing_after_any_crash() {
    let crashes = (0..)
        .flat_map(|ops| [false, true].map(|is_torn| Crash { ops, is_torn, loses_power: is_torn }));
    let strikes = |crash: &Crash| {
        let mut cluster = Cluster::beside_restore(false, true);
        let host = &mut cluster.world.hosts[0];
        host.restore = None;
        host.owes_restore = false;
        host.disk.planned_crash = Some(*crash);
        cluster.switch_on(0);
        assert!(cluster.served(0) > SAVED, "{crash:?}");
        cluster.stop(0);
        // Simulate a copy of the directory: the file times change, so the restore no longer looks older than the member's data.
        let disk = &mut cluster.world.hosts[0].disk;
        disk.has_ignored_restore = false;
        disk.planned_crash = None;
        cluster.switch_on(0);
        assert!(cluster.served(0) > SAVED, "{crash:?}");
        cluster.world.watch.counts[Seen::CrashInDirectory] > 0
    };
    assert!(crashes.take_while(strikes).count() > 10, "the start changes the directory");
}

#[test]
fn the_operator_decides_about_a_restore_that_an_earlier_release_may_have_ignored() {
    for was_downgraded in [false, true] {
        let mut cluster = Cluster::beside_restore(was_downgraded, was_downgraded);
        cluster.switch_on(0);
        assert_eq!(cluster.refused(0), Remedy::KeepOne);
        cluster.stop(0);
        cluster.world.keep_only_restore(0);
        cluster.switch_on(0);
        assert_eq!(cluster.served(0), SAVED);
    }
}

#[test]
fn a_restore_in_the_wrong_folder_is_refused() {
    let mut cluster = Cluster::with_key(1, Founding::Majority, 0);
    let backup = cluster.save_and_spoil();
    let restore = cluster.world.order_restore(backup, &[0]);
    cluster.world.add_etcdutl_files(0, &restore, "member/member");
    cluster.switch_on(0);
    assert_eq!(cluster.refused(0), Remedy::KeepOne);
    cluster.restore_all(&restore);
    assert_eq!(cluster.served(0), SAVED);
}

#[test]
fn the_first_write_of_restored_members_survives_the_loss_of_one() {
    for seed in 0..4 {
        let mut cluster = Cluster::with_key(3, Founding::Majority, seed);
        let backup = cluster.save_and_spoil();
        let restore = cluster.world.order_restore(backup, &ALL);
        for at in ALL {
            let has_less_room = seed > 0 && at as u64 == seed - 1;
            let restore = if has_less_room { restore.without_history() } else { restore.clone() };
            cluster.world.restore_as_etcdutl(at, &restore);
        }
        ALL.into_iter().for_each(|at| cluster.switch_on(at));
        cluster.run_until("one leads", |it| it.world.leader().is_some());
        let first = cluster.leader();
        let revision = cluster.write(first, 0);
        cluster.stop(first);
        for at in ALL.into_iter().filter(|at| *at != first) {
            cluster.run_until("another leads", |it| it.world.leader().is_some());
            assert_eq!(cluster.served(at), Some(revision), "seed {seed}");
        }
    }
}

#[test]
fn restored_copies_that_expect_each_other_form_one_cluster() {
    let mut cluster = Cluster::with_key(3, Founding::Together, 0);
    let backup = cluster.save_and_spoil();
    let restore = cluster.world.order_restore(backup, &[]);
    for at in ALL {
        cluster.world.wipe(at);
        assert!(cluster.world.restore(at, &restore));
    }
    cluster.start(0);
    cluster.run_for(15_000);
    let write = cluster.set(0, 0);
    assert_eq!(cluster.answer(write), Return::NotDone);
    let waiting = cluster.replica(0).waiting();
    assert_eq!(waiting, Some(&Waiting::RestoredMinority { found: 1, needed: 2 }));
    cluster.stop(0);
    (1..3).for_each(|at| cluster.switch_on(at));
    assert_eq!(cluster.served(1), SAVED);
    let later = cluster.write(1, 0);
    cluster.switch_on(0);
    assert_eq!(cluster.served(0), Some(later));
}

#[test]
fn a_removed_member_returns_after_the_deletion_of_member() {
    let mut cluster = Cluster::with_key(3, Founding::Majority, 0);
    let at = cluster.followers()[0];
    let leader = cluster.leader();
    let old = cluster.id(at);
    cluster.stop(at);
    cluster.world.empty(at, "member");
    assert_eq!(cluster.world.hosts[at].disk.paths(), [""; 0]);
    let has_old = |it: &Configuration| it.contains(old);
    while has_old(cluster.replica(leader).raft().configuration()) {
        cluster.world.expel(old);
        cluster.run_for(500);
    }
    cluster.switch_on(at);
    assert_eq!(cluster.served(at), SAVED);
}

#[test]
fn the_rollback_of_kubeadm_gives_the_state_of_its_copy() {
    let mut cluster = Cluster::with_key(1, Founding::Majority, 0);
    let backup = cluster.save_and_spoil();
    let restore = cluster.world.order_restore(backup, &[0]);
    cluster.restore_all(&restore);
    cluster.served(0);
    let copied = cluster.write(0, 0);
    assert!(cluster.world.watch.follow(restore.genesis));
    let copies = cluster.world.copy_all();
    cluster.world.workload.set_value_bytes(8 << 10);
    (0..40).for_each(|_| _ = cluster.write(0, 0));
    cluster.stop(0);
    cluster.world.roll_back(copies);
    cluster.switch_on(0);
    assert_eq!(cluster.served(0), Some(copied));
}
