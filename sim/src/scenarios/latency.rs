//! Scenarios which check that the latency of a call depends only on the fastest majority, with slow
//! disks and with long round trips.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::disk::DiskPlan;
use crate::history::{CallResult, ClientCall, OperationId, WorkloadKey};
use crate::plan::RunPlan;
use crate::speeds::MachineSpeeds;

/// The time that a call may take in addition to its disk writes and round trips, in ms.
const SLACK_MS: u64 = 5;

fn settled(size: usize, change: impl FnOnce(&mut RunPlan)) -> TestCluster {
    let cluster = TestCluster::with_plan(size, |plan| {
        plan.appends = 4096;
        plan.append_bytes = 256 << 10;
        plan.retained_log_bytes = 1 << 20;
        plan.latency_us = (20, 60);
        change(plan);
    });
    let mut cluster = cluster.settle();
    cluster.run_for(1_000);
    cluster
}

/// The sorted durations of the calls at one member, in ms.
#[derive(Debug)]
struct Durations(Vec<u64>);

impl Durations {
    fn median(&self) -> u64 {
        self.0[self.0.len() / 2]
    }

    fn max(&self) -> u64 {
        self.0[self.0.len() - 1]
    }
}

impl TestCluster {
    fn set_flush(&mut self, at: usize, flush_ms: u64) {
        let plan = DiskPlan { flush_us: 1_000 * flush_ms, ..DiskPlan::default() };
        self.world.hosts[at].disk.set_plan(plan);
    }

    /// Sends a put and a get to the member at `at` every 3 ms, and returns the latencies of the
    /// puts and of the gets. All must succeed.
    fn time_calls(&mut self, at: usize, duration_ms: u64) -> [Durations; 2] {
        let mut puts = Vec::new();
        let mut gets = Vec::new();
        for _ in 0..duration_ms / 3 {
            puts.push(self.set(at, 0));
            gets.push(self.invoke(at, ClientCall::Get { key: WorkloadKey(1) }));
            self.run_for(3);
        }

        [puts, gets].map(|calls| {
            let mut durations =
                Vec::from_iter(calls.into_iter().map(|call| self.duration_ms(call)));
            durations.sort_unstable();
            Durations(durations)
        })
    }

    fn duration_ms(&mut self, call: OperationId) -> u64 {
        let answer = self.await_result(call);
        assert_matches!(answer, CallResult::Written(_) | CallResult::Read(_));

        let operation = &self.world.workload.history().operations[call.0];
        let (returned_us, _) = operation.returned.as_ref().expect("it is answered");
        (returned_us - operation.invoked_us) / 1_000
    }
}

#[test]
fn one_slow_disk_delays_no_call() {
    for (flush_ms, leads) in [(0, true), (0, false), (4, true), (4, false)] {
        let mut cluster = settled(3, |_| {});
        let leader = cluster.leader();
        let slow = if leads { leader } else { cluster.followers()[0] };
        for at in 0..3 {
            cluster.set_flush(at, if at == slow { 60 } else { flush_ms });
        }

        for at in 0..3 {
            let [puts, gets] = cluster.time_calls(at, 600);
            assert!(puts.median() <= 2 * flush_ms + 1, "{slow} is slow; at {at}: {puts:?}");
            assert!(gets.median() <= 1, "{slow} is slow; at {at}: {gets:?}");
        }
        assert_eq!(cluster.leader(), leader);
    }
}

#[test]
fn a_stall_of_one_cloud_disk_delays_no_call() {
    let mut cluster = settled(3, |_| {});
    let leader = cluster.leader();
    (0..3).for_each(|at| cluster.set_flush(at, 4));

    for stalled in 0..3 {
        cluster.time_calls(leader, 600);
        cluster.world.hosts[stalled].hung_until_us = cluster.world.now_us + 60_000;
        let [puts, _] = cluster.time_calls(leader, 100);
        assert!(puts.max() <= 9, "{stalled} stalls: {puts:?}");

        // Repeat on an idle cluster. Under load, the next put would flush any entries that were
        // held back, and hide the delay.
        cluster.run_for(2_000);
        cluster.world.hosts[stalled].hung_until_us = cluster.world.now_us + 60_000;
        for _ in 0..3 {
            let put = cluster.set(leader, 0);
            let took_ms = cluster.duration_ms(put);
            assert!(took_ms <= 9, "{stalled} stalls: a single put takes {took_ms} ms");
        }
    }
}

#[test]
fn calls_over_a_distance_do_not_queue() {
    for (size, trip_ms) in [(3, 30), (5, 100)] {
        let mut cluster = settled(size, |_| {});
        cluster.world.network.set_round_trip(1_000 * trip_ms);

        // With three members, a follower and the leader are already a majority, so a read at the
        // follower needs only one round trip.
        let at_follower = (cluster.followers()[0], 2, if size == 3 { 1 } else { 2 });
        for (at, put_trips, get_trips) in [(cluster.leader(), 1, 1), at_follower] {
            let [puts, gets] = cluster.time_calls(at, 1_000);
            assert!(puts.median() <= put_trips * trip_ms + SLACK_MS, "at {at}: {puts:?}");
            assert!(gets.median() <= get_trips * trip_ms + SLACK_MS, "at {at}: {gets:?}");
        }
    }
}

#[test]
fn a_queued_call_completes_without_more_input() {
    let mut cluster = settled(3, |_| {});
    cluster.world.network.set_round_trip(100_000);
    let leader = cluster.leader();
    cluster.time_calls(leader, 100);

    for _ in 0..10 {
        let mut calls = Vec::new();
        for _ in 0..4 {
            calls.extend([
                cluster.set(leader, 0),
                cluster.invoke(leader, ClientCall::Get { key: WorkloadKey(1) }),
            ]);
            cluster.world.run_for(200).expect("no invariant breaks");
        }
        for call in calls {
            assert!(cluster.duration_ms(call) <= 100 + 2 * SLACK_MS);
        }
    }
}

#[test]
fn a_distant_server_gets_its_vote_under_load() {
    let distant =
        MachineSpeeds { hosts: 1 << 3, round_trip_us: 200_000, ..MachineSpeeds::default() };
    let mut cluster = settled(3, |plan| plan.speeds = distant);
    let leader = cluster.leader();
    let added = cluster.add();

    let votes = (0..10_000).any(|_| {
        cluster.set(leader, 0);
        cluster.run_for(2);
        cluster.voters().contains(&added)
    });
    assert!(votes);
}

#[test]
fn a_leader_hands_over_if_its_disk_alone_cannot_keep_up() {
    for others_ms in [4, 60] {
        let mut cluster = settled(3, |plan| plan.retained_log_bytes = 1 << 10);
        let leader = cluster.leader();
        let term = cluster.replica(leader).status().term;
        for at in 0..3 {
            cluster.set_flush(at, if at == leader { 60 } else { others_ms });
        }

        cluster.time_calls(leader, 6_000);
        let transfers = cluster.replica(leader).status().term.0 - term.0;
        assert_eq!(transfers, u64::from(others_ms < 60));
    }
}

#[test]
fn the_clients_of_the_others_do_not_notice_that_the_disk_of_the_leader_hangs() {
    for size in [3, 5] {
        let mut cluster = settled(size, |_| {});
        let [leader, follower] = [cluster.leader(), cluster.followers()[0]];
        cluster.world.hosts[leader].hung_until_us = u64::MAX;

        let [puts, gets] = cluster.time_calls(follower, 3_000);
        assert!(cluster.leader() != leader);
        assert!(puts.max().max(gets.max()) < 100, "{} and {} ms", puts.max(), gets.max());
    }
}
