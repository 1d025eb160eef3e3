//! Scenarios with non-voters, and with priorities for leadership.

use std::assert_matches;

use super::cluster::TestCluster;
use super::recovery::BACKUP_REVISION;
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::plan::BootstrapMode;
use crate::speeds::MachineSpeeds;
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::replica::{ClusterWaitReason, ServerRole};
use mokv::types::ELECTION_TIMEOUT_MS;

/// Returns a cluster of three voters that has key 0, plus two non-voters at a distance of
/// `round_trip_ms`. Every server has all five as seeds.
fn regions(round_trip_ms: u64) -> TestCluster {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.non_voters = 2;
        plan.append_bytes = 1 << 20;
        plan.appends = 256;
        plan.speeds = MachineSpeeds {
            hosts: 0b11000,
            round_trip_us: 1_000 * round_trip_ms,
            ..MachineSpeeds::default()
        };
    });
    (0..5).for_each(|at| _ = cluster.await_serving_revision(at));
    cluster.write(3, 0);
    cluster.run_for(20_000);
    cluster
}

/// Returns a cluster of three voters. The last one has the highest leader priority, but is not the
/// leader yet.
fn with_preferred_leader() -> TestCluster {
    let mut cluster = TestCluster::new(3);
    cluster.world.hosts[2].leader_priority = 1;
    cluster.settle()
}

fn until_preferred_leads(cluster: &mut TestCluster) {
    cluster.write_until(60_000, |cluster| cluster.world.leader() == Some(2));
}

#[test]
fn distant_non_voters_serve_and_lengthen_only_their_own_timeouts() {
    for round_trip_ms in [150, 600] {
        let mut cluster = regions(round_trip_ms);
        assert_eq!(cluster.voters(), [0, 1, 2]);
        assert_eq!(cluster.replica(4).status().role, ServerRole::NonVoter);
        assert_eq!(cluster.replica(0).timing().reply_ms(), ELECTION_TIMEOUT_MS);
        assert!(cluster.replica(4).timing().reply_ms() > 2 * round_trip_ms);

        for (call, trips) in [
            (ClientCall::StaleGet { key: WorkloadKey(0) }, 0),
            (ClientCall::Get { key: WorkloadKey(0) }, 1),
        ] {
            let began_us = cluster.world.now_us;
            let read = cluster.invoke(4, call);
            assert_matches!(cluster.await_result(read), CallResult::Read(Some(_)));
            assert!((cluster.world.now_us - began_us) / 1_000 <= trips * round_trip_ms + 20);
        }
    }
}

#[test]
fn non_voters_neither_take_a_dead_voters_vote_nor_make_a_majority() {
    let mut cluster = regions(150);
    let [first, second] = cluster.followers()[..] else { panic!("two follow") };
    let leader = cluster.leader();
    cluster.stop(first);
    cluster.run_for(60_000);
    assert_eq!(cluster.voters(), [0, 1, 2]);

    cluster.stop(second);
    let write = cluster.set(leader, 0);
    assert_matches!(cluster.await_result(write), CallResult::Unknown | CallResult::NotDone);
}

#[test]
fn a_forced_standby_fences_the_others_and_gives_its_vote_back_once_three_have_joined() {
    let mut cluster = regions(300);
    cluster.world.is_replacing_cluster = true;
    (0..3).for_each(|at| cluster.stop(at));
    cluster.run_for(30_000);
    let read = cluster.invoke(3, ClientCall::StaleGet { key: WorkloadKey(0) });
    assert_matches!(cluster.await_result(read), CallResult::Read(Some(_)));

    cluster.force(3);
    assert_eq!(cluster.await_serving_revision(3), BACKUP_REVISION);
    (0..3).for_each(|at| cluster.spawn(at));
    for at in [0, 1, 2, 4] {
        assert_eq!(cluster.await_start_error(at), StartRemedy::RejoinOrResume);
    }

    for at in [4, 0, 1, 2] {
        cluster.stop(at);
        cluster.world.wipe(at);
        cluster.spawn(at);
        assert_eq!(cluster.await_serving_revision(at), BACKUP_REVISION);
    }
    cluster.run_until("both are non-voters", |cluster| {
        (3..5).all(|at| cluster.replica(at).status().role == ServerRole::NonVoter)
    });
}

#[test]
fn a_dead_voter_keeps_no_non_voter_out() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.dead_after_ms = 0).settle();
    cluster.stop(2);
    (0..2).for_each(|at| cluster.restart(at));

    let added = cluster.world.add_host().expect("there is room for a machine");
    cluster.world.hosts[added].is_non_voter = true;
    assert_eq!(cluster.await_serving_revision(added), None);
}

#[test]
fn the_preferred_voter_leads_within_a_minute_of_its_return_and_no_write_fails() {
    let mut cluster = with_preferred_leader();
    cluster.run_for(25_000);
    assert_ne!(cluster.leader(), 2);
    for _ in 0..3 {
        until_preferred_leads(&mut cluster);
        cluster.run_for(1_000);
        cluster.stop(2);
        cluster.run_for(2_000);
        cluster.start(2);
    }
}

#[test]
fn a_preferred_voter_that_keeps_restarting_causes_few_transfers() {
    for period_s in [40, 60, 100] {
        let mut cluster = with_preferred_leader();
        let mut transfers = 0;
        for _ in 0..600 / period_s {
            cluster.run_for(1_000 * (period_s - 1));
            transfers += usize::from(cluster.world.leader() == Some(2));
            cluster.stop(2);
            cluster.run_for(1_000);
            cluster.start(2);
        }
        assert!((1..=4).contains(&transfers), "{transfers} with a restart every {period_s} s");
    }
}

#[test]
fn the_transfer_of_an_operator_stands_for_ten_minutes() {
    let mut cluster = with_preferred_leader();
    until_preferred_leads(&mut cluster);
    cluster.run_for(1_000);
    cluster.transfer(0, 1);
    cluster.run_for(595_000);
    assert_eq!(cluster.leader(), 1);
    until_preferred_leads(&mut cluster);
}

#[test]
fn a_restored_non_voter_says_why_it_waits_and_serves_once_it_is_forced() {
    let mut cluster = regions(2);
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[]);
    (0..5).for_each(|at| cluster.world.wipe(at));
    assert!(cluster.world.restore(4, &restore));
    (0..5).rev().for_each(|at| cluster.start(at));
    cluster.run_for(20_000);
    assert_eq!(cluster.replica(4).wait_reason(), Some(&ClusterWaitReason::NonVoter));

    cluster.force(4);
    assert_eq!([0, 1, 2, 3, 4].map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 5]);
}

#[test]
fn a_small_non_voter_bounds_the_history_and_rejects_no_put() {
    const LIMIT_BYTES: usize = 4 << 20;
    let mut cluster = TestCluster::with_plan(1, |plan| {
        plan.non_voters = 1;
        plan.history_ms = 600_000;
    });
    cluster.world.hosts[1].max_memory_bytes = Some(LIMIT_BYTES);
    cluster.await_serving_revision(1);
    cluster.run_for(6_000);

    cluster.world.workload.set_value_bytes(20_000);
    (0..600).for_each(|_| _ = cluster.write(0, 0));
    assert!(cluster.replica(1).store().history_bytes() < LIMIT_BYTES / 2);
}

#[test]
fn restore_expect_makes_a_restored_server_wait_for_a_majority() {
    let mut cluster = TestCluster::settled(1);
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[]);
    cluster.world.wipe(0);
    assert!(cluster.world.restore(0, &restore));

    cluster.world.hosts[0].restore_expect = 3;
    cluster.start(0);
    cluster.run_for(20_000);
    assert_eq!(
        cluster.replica(0).wait_reason(),
        Some(&ClusterWaitReason::RestoredMinority { found: 1, needed: 2 })
    );
}
