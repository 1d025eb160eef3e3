//! Scenarios that check which voter becomes the next leader after a leadership transfer or a crash.

use super::cluster::TestCluster;
use crate::speeds::MachineSpeeds;
use crate::world::SessionPhase;
use mokv::raft::LeaderHealth;
use mokv::types::{AdaptiveTiming, LogSpace};

/// Waits until machine 0 is no longer the leader, and returns the new leader.
fn successor(cluster: &mut TestCluster) -> usize {
    cluster.run_until("another leads", |cluster| cluster.world.leader().is_some_and(|at| at != 0));
    cluster.leader()
}

#[test]
fn the_preferred_voter_follows_a_leader_that_stops_or_crashes() {
    for (preferred, is_killed) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut cluster = TestCluster::new(3);
        cluster.world.hosts[preferred].leader_priority = 1;
        let mut cluster = cluster.settle();
        cluster.run_for(1_000);

        cluster.world.kept_down.insert(0);
        if is_killed {
            cluster.world.kill(0)
        } else {
            cluster.world.stop(0)
        }
        assert_eq!(successor(&mut cluster), preferred);
    }
}

#[test]
fn a_longer_log_of_an_earlier_term_wins_no_election() {
    let mut cluster = TestCluster::settled(3);
    let old = cluster.leader();
    cluster.cut_off(old, true);
    // An open batch is proposed after 100 ms, so this pause gives each write its own log entry.
    for _ in 0..8 {
        cluster.set(old, 0);
        cluster.run_for(101);
    }

    cluster.run_until("another leads", |it| it.world.leader().is_some_and(|at| at != old));
    let new = cluster.leader();
    let third = (0..3).find(|at| ![old, new].contains(at)).expect("there are three");
    cluster.write(new, 1);
    let last = |at| cluster.replica(at).status().last_index;
    assert!(last(old) > last(third), "the deposed leader has the longer log");

    cluster.stop(new);
    cluster.cut_off(old, false);
    cluster.run_until("one of the two leads", |it| it.world.leader().is_some());
    assert_eq!(cluster.leader(), third);
}

#[test]
fn a_transfer_passes_over_a_full_voter_even_if_it_is_preferred() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.segment_bytes = 64 << 10);
    cluster.world.hosts[1].leader_priority = 1;
    let mut cluster = cluster.settle();
    cluster.world.hosts[1].disk.set_full(true);
    cluster.world.workload.set_value_bytes(4_000);
    while cluster.replica(1).storage().log_space() == LogSpace::Enough {
        cluster.write(0, 0);
    }
    cluster.run_for(1_000);

    let chosen =
        cluster.with_replica(0, |replica, now_ms| replica.transfer_leadership(None, now_ms));
    assert_eq!(chosen, Ok(cluster.id(2)));
}

#[test]
fn a_transfer_prefers_a_voter_whose_disk_was_slow_to_one_that_is_behind() {
    let mut cluster = TestCluster::settled(3);
    cluster.stop(2);
    cluster.world.hosts[1].log_hung_until_us = cluster.world.now_us + 1_300_000;
    cluster.write(0, 0);
    cluster.run_for(3_000);
    let slow = cluster.id(1);
    let late = cluster.id(2);
    let health = |cluster: &TestCluster, id| cluster.replica(0).raft().rank_of(id).health;
    cluster
        .run_until("the leader knows", |cluster| health(cluster, slow) == LeaderHealth::SlowDisk);

    cluster.start(2);
    cluster.world.hosts[2].log_hung_until_us = u64::MAX;
    cluster.run_until("the late one answers", |cluster| {
        let raft = cluster.replica(0).raft();
        health(cluster, late) == LeaderHealth::Healthy
            && raft.best_successor(|id| id == late).is_some()
    });
    assert_eq!(
        cluster.with_replica(0, |replica, now_ms| replica.transfer_leadership(None, now_ms)),
        Ok(slow)
    );
}

#[test]
fn a_failed_transfer_is_followed_by_one_to_another_voter() {
    let mut cluster = TestCluster::new(3);
    cluster.world.hosts[1].leader_priority = 1;
    let mut cluster = cluster.settle();
    cluster.run_for(2_000);

    // The preferred voter crashes before it reads the leader's TimeoutNow message, and restarts
    // with a complete log.
    cluster.world.hosts[1].paused_until_us = cluster.world.now_us + 500_000;
    let transfer = |cluster: &mut TestCluster| {
        cluster.with_replica(0, |replica, now_ms| replica.transfer_leadership(None, now_ms))
    };
    assert_eq!(transfer(&mut cluster), Ok(cluster.id(1)));
    cluster.run_for(100);
    cluster.restart(1);
    cluster.run_for(5_000);
    assert_eq!(transfer(&mut cluster), Ok(cluster.id(2)), "the first transfer must have expired");
}

#[test]
fn a_far_site_with_a_longer_timeout_wins_only_if_it_must_and_delays_no_failover() {
    for (size, must_win) in [(3, false), (5, false), (3, true)] {
        for seed in 0..8 {
            let near = size / 2 + 1;
            let mut cluster = TestCluster::with_plan(size, |plan| {
                plan.seed = seed;
                plan.speeds = MachineSpeeds {
                    hosts: u64::MAX << near,
                    round_trip_us: 60_000,
                    ..MachineSpeeds::default()
                };
            });
            for host in &mut cluster.world.hosts {
                host.timing = AdaptiveTiming::new(100, if host.id < near { 1_000 } else { 3_000 });
            }
            let mut cluster = cluster.settle();
            cluster.run_for(5_000);
            if must_win {
                cluster.world.network.block((0, 1));
                cluster.write(0, 0);
            }

            cluster.world.sessions.phase = SessionPhase::Closed;
            cluster.stop(0);
            cluster.world.network.unblock((0, 1));
            let began_us = cluster.world.now_us;
            assert_eq!(successor(&mut cluster) >= near, must_win, "{size} members, seed {seed}");
            let took_us = cluster.world.now_us - began_us;
            assert!(took_us < 900_000, "{size} members, seed {seed}: {took_us} µs");
        }
    }
}
