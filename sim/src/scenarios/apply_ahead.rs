//! Scenarios in which members apply committed entries before their own disks have stored them.
//! `invariants/apply_ahead.rs` has the checks.

use super::cluster::TestCluster;
use super::upgrade::{finalize_without_waiting, upgraded_with};
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::plan::RunPlan;
use mokv::proto::etcdserverpb::CompactionRequest;
use mokv::service::Request;
use mokv::types::{Index, LogSpace, Revision, StoreFormat};

/// The memory for recent log entries. It limits how far a member can apply ahead of its disk.
const LOG_MEMORY_BYTES: usize = 64 << 10;

fn with_wide_windows(plan: &mut RunPlan) {
    plan.appends = 4096;
    plan.append_bytes = 256 << 10;
    plan.retained_log_bytes = LOG_MEMORY_BYTES as u64;
}

fn settled(size: usize, change: impl FnOnce(&mut RunPlan)) -> TestCluster {
    let cluster = TestCluster::with_plan(size, |plan| {
        with_wide_windows(plan);
        change(plan);
    });
    cluster.settle()
}

/// Runs `scenario` twice, each time on a new cluster: once on the leader, and once on a follower.
fn in_both_roles(new: impl Fn() -> TestCluster, scenario: impl Fn(&mut TestCluster, usize)) {
    for leads in [true, false] {
        let mut cluster = new();
        cluster.run_for(1_000);
        let at = if leads { cluster.leader() } else { cluster.followers()[0] };
        scenario(&mut cluster, at);
    }
}

impl TestCluster {
    /// Hangs the log writes of a member, and writes key 0 through it, so that it applies entries
    /// that it has not stored. Returns the key's revision.
    fn apply_ahead_of_disk(&mut self, at: usize) -> Revision {
        self.world.hosts[at].log_hung_until_us = u64::MAX;
        self.write(at, 0);

        // Write again: the disk is already working on the first write, so that one may survive a
        // crash.
        let revision = self.write(at, 0);
        assert!(self.world.is_ahead_of_disk(at));
        revision
    }

    fn resume_log(&mut self, at: usize) {
        self.world.hosts[at].log_hung_until_us = 0;
    }

    /// Cuts the power of these machines, and starts them again.
    fn power_cycle(&mut self, machines: &[usize]) {
        for at in machines {
            self.world.lose_power(*at);
            self.resume_log(*at);
        }
        machines.iter().for_each(|at| self.start(*at));
    }

    /// Crashes a member that has applied ahead of its disk, and checks that it restarts with the
    /// same identity and has key 0 at `revision`.
    fn crash_and_assert_key(&mut self, at: usize, revision: Revision) {
        let id = self.id(at);
        let applied = self.applied(at);
        self.power_cycle(&[at]);
        assert!(self.replica(at).status().last_index < applied, "the crash has lost entries");

        assert_eq!(self.read(at, 0).map(|(_, found)| found), Some(revision));
        assert_eq!(self.id(at), id, "it was not rebuilt");
    }

    fn applied(&self, at: usize) -> Index {
        self.replica(at).status().applied
    }
}

#[test]
fn a_member_that_has_lost_applied_entries_serves_nothing_until_it_has_them_again() {
    in_both_roles(
        || settled(3, |_| {}),
        |cluster, at| {
            let revision = cluster.apply_ahead_of_disk(at);
            cluster.cut_off(at, true);
            cluster.power_cycle(&[at]);
            let read = cluster.invoke(at, ClientCall::StaleGet { key: WorkloadKey(0) });
            assert_eq!(cluster.await_result(read), CallResult::NotDone);

            cluster.cut_off(at, false);
            assert_eq!(cluster.read(at, 0).map(|(_, found)| found), Some(revision));
        },
    );
}

#[test]
fn a_snapshot_waits_for_the_log() {
    for crashes in [false, true] {
        in_both_roles(
            || settled(3, |plan| plan.snapshot_log_bytes = 4 << 10),
            |cluster, at| {
                let saved = cluster.replica(at).status().snapshot_index;
                let revision = cluster.apply_ahead_of_disk(at);
                for _ in 0..50 {
                    cluster.write(at, 1);
                }
                cluster.run_for(200);
                assert!(cluster.replica(at).storage().disk_usage().unfinished_bytes > 0);

                if crashes {
                    cluster.crash_and_assert_key(at, revision);
                }
                cluster.resume_log(at);
                cluster.run_until("it has the snapshot", |cluster| {
                    cluster.replica(at).status().snapshot_index > saved
                });
            },
        );
    }
}

#[test]
fn a_compaction_that_a_crash_has_lost_is_applied_again() {
    in_both_roles(
        || settled(3, |plan| plan.history_ms = 60_000),
        |cluster, at| {
            let revision = cluster.apply_ahead_of_disk(at);
            let request = CompactionRequest { revision: revision.0.cast_signed(), physical: true };
            cluster.call(at, Request::Compact(request));

            cluster.crash_and_assert_key(at, revision);
            assert_eq!(cluster.replica(at).store().compacted(), revision);
        },
    );
}

#[test]
fn an_upgrade_waits_for_the_own_disk() {
    in_both_roles(
        || upgraded_with(None, with_wide_windows),
        |cluster, at| {
            let revision = cluster.apply_ahead_of_disk(at);
            finalize_without_waiting(cluster, (at + 1) % 3);
            cluster.invoke(at, ClientCall::Get { key: WorkloadKey(0) });
            cluster.run_for(100);
            assert_eq!(cluster.replica(at).store().format(), crate::plan::OLD_FORMAT);

            cluster.crash_and_assert_key(at, revision);
            assert_eq!(cluster.replica(at).store().format(), StoreFormat::LATEST);
        },
    );
}

#[test]
fn a_change_of_the_members_waits_for_the_own_disk() {
    in_both_roles(
        || settled(5, |_| {}),
        |cluster, at| {
            let revision = cluster.apply_ahead_of_disk(at);
            let applied = cluster.applied(at);
            let leaver = cluster.followers()[1];
            super::leave(cluster, leaver);
            cluster.run_until("it is removed", |cluster| cluster.voter_count() == 4);
            cluster.invoke(at, ClientCall::Get { key: WorkloadKey(0) });
            cluster.run_for(100);
            assert!(cluster.replica(at).status().commit > applied);
            assert_eq!(cluster.applied(at), applied);

            cluster.crash_and_assert_key(at, revision);
        },
    );
}

#[test]
fn all_members_lose_power_while_a_minority_is_ahead() {
    let mut cluster = settled(5, |_| {});
    cluster.run_for(1_000);
    let [leader, follower] = [cluster.leader(), cluster.followers()[0]];
    cluster.apply_ahead_of_disk(leader);
    let revision = cluster.apply_ahead_of_disk(follower);

    cluster.power_cycle(&[0, 1, 2, 3, 4]);
    for at in 0..5 {
        assert_eq!(cluster.read(at, 0).map(|(_, found)| found), Some(revision));
    }
    assert_eq!(cluster.world.counters.corruptions_detected, 0);
}

#[test]
fn applied_entries_are_stored_even_if_the_disk_is_full() {
    for crashes in [false, true] {
        let mut cluster = settled(3, |plan| plan.segment_bytes = 32 << 10);
        cluster.run_for(1_000);
        let [leader, full] = [cluster.leader(), cluster.followers()[0]];
        cluster.world.hosts[full].disk.set_full(true);
        let revision = cluster.apply_ahead_of_disk(full);

        // These writes overflow the current segment, and the full disk has no space for another.
        cluster.world.workload.set_value_bytes(1 << 10);
        for _ in 0..100 {
            cluster.write(leader, 1);
        }
        if crashes {
            cluster.power_cycle(&[full]);
        }
        cluster.resume_log(full);
        cluster.run_for(2_000);
        assert!(cluster.replica(full).storage().log_space() < LogSpace::Enough);
        assert!(!cluster.world.is_ahead_of_disk(full), "no snapshot could be saved");

        cluster.world.hosts[full].disk.set_full(false);
        cluster.run_until("it serves", |cluster| cluster.replica(full).is_serving());
        assert_eq!(cluster.read(full, 0).map(|(_, found)| found), Some(revision));
    }
}

#[test]
fn a_clean_stop_stores_all_that_was_applied() {
    in_both_roles(
        || settled(3, |_| {}),
        |cluster, at| {
            cluster.apply_ahead_of_disk(at);
            let applied = cluster.applied(at);
            cluster.world.stop(at);
            cluster.run_for(1_000);
            assert!(cluster.is_running(at) && cluster.leader() != at);

            cluster.resume_log(at);
            cluster.run_until("it has stopped", |cluster| !cluster.is_running(at));
            cluster.power_cycle(&[at]);
            assert!(cluster.replica(at).status().last_index >= applied);
        },
    );
}

#[test]
fn a_transfer_does_not_wait_for_the_disk_of_the_old_leader() {
    let mut cluster = settled(3, |_| {});
    cluster.run_for(1_000);
    let [leader, follower] = [cluster.leader(), cluster.followers()[0]];
    cluster.apply_ahead_of_disk(leader);

    let began_us = cluster.world.now_us;
    cluster.transfer(leader, follower);
    cluster.write(follower, 0);
    assert!(cluster.world.now_us - began_us < 100_000);
}

#[test]
fn entries_applied_ahead_of_the_disk_are_bounded_and_stay_in_memory() {
    let mut cluster = settled(5, |_| {});
    cluster.run_for(1_000);
    let [leader, late] = [cluster.leader(), cluster.followers()[0]];
    cluster.stop(late);
    cluster.apply_ahead_of_disk(leader);

    cluster.world.workload.set_value_bytes(8 << 10);
    for key in 1..50 {
        cluster.set(leader, key);
        cluster.run_for(5);
    }
    let applied_bytes = cluster.replica(leader).store().payload_bytes();
    assert!((LOG_MEMORY_BYTES / 2..LOG_MEMORY_BYTES).contains(&applied_bytes), "{applied_bytes}");

    cluster.start(late);
    assert!(cluster.read(late, 1).is_some());
}
