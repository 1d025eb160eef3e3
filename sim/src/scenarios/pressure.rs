//! Overload scenarios: more writes than the cluster can sustain, and stalls of all disks.

use std::collections::VecDeque;

use super::cluster::TestCluster;
use crate::rpc::SimCall;
use crate::speeds::MachineSpeeds;
use crate::workload::SimRequestId;
use mokv::proto::api::SetRequest;
use mokv::service::{Error, OverloadCause, Request};

const DEADLINE_MS: u64 = 2_000;
const VALUE_BYTES: usize = 8_000;
/// The bandwidth of the links, chosen so that the cluster commits [`CAPACITY`] values of
/// `VALUE_BYTES` per second.
const MBITS: u64 = 650;
const CAPACITY: u64 = 100;

fn with_slow_links() -> TestCluster {
    let cluster = TestCluster::with_plan(3, |plan| {
        plan.speeds = MachineSpeeds { hosts: u64::MAX, mbits: MBITS, ..MachineSpeeds::default() };
        plan.append_bytes = 256 << 10;
        plan.appends = 256;
    });
    cluster.settle()
}

fn put(cluster: &mut TestCluster, at: usize, client: u8, timeout_ms: Option<u64>) -> SimRequestId {
    let set = SetRequest { key: "large".into(), value: vec![0; VALUE_BYTES].into() };
    let mut rpc = SimCall::new(client, Request::Set(set));
    rpc.head.timeout_ms = timeout_ms;
    cluster.world.open(at, rpc)
}

#[test]
fn an_overloaded_cluster_serves_at_its_capacity_and_rejects_the_rest() {
    const STEPS: usize = 800;
    let mut cluster = with_slow_links();
    let before = cluster.write(0, 0);

    // Each member receives a put every 10 ms. One put in 50 comes from a second client.
    let mut open = VecDeque::new();
    let mut answered = 0;
    for step in 0..STEPS + DEADLINE_MS as usize / 10 {
        let client = u8::from(step % 50 == 0);
        for at in (0..3).filter(|_| step < STEPS) {
            let due_us = cluster.world.now_us + 1_000 * DEADLINE_MS;
            open.push_back((due_us, client, put(&mut cluster, at, client, Some(DEADLINE_MS))));
        }
        cluster.run_for(10);

        while let Some((_, client, call)) = open.pop_front_if(|it| it.0 <= cluster.world.now_us) {
            match cluster.await_call(call) {
                Ok(()) => answered += 1,
                Err(error) => {
                    assert_eq!((client, error), (0, Error::Overloaded(OverloadCause::Backlog)))
                }
            }
        }
    }

    assert_eq!(cluster.write(0, 0).0 - before.0 - 1, answered, "a refused put was applied");
    assert!(answered >= CAPACITY * STEPS as u64 / 100, "{answered} were answered");
}

#[test]
fn a_bulk_load_is_served_whole_and_does_not_delay_another_client() {
    let mut cluster = with_slow_links();
    for at in [cluster.leader(), cluster.followers()[0]] {
        let bulk = Vec::from_iter((0..4 * CAPACITY).map(|_| put(&mut cluster, at, 0, Some(8_000))));
        cluster.run_for(1_000);

        let other = put(&mut cluster, at, 1, None);
        cluster.run_for(700);
        assert!(cluster.world.has_ended(other));
        bulk.into_iter().chain([other]).for_each(|call| cluster.await_call(call).unwrap());
    }
}

#[test]
fn a_stall_of_all_disks_stops_no_read_in_whatever_order_it_begins_and_ends() {
    for (first, has_writes) in [(0, true), (1, true), (0, false)] {
        let mut cluster =
            TestCluster::with_plan(3, |plan| plan.retained_log_bytes = 1 << 20).settle();
        cluster.write(0, 0);
        cluster.run_for(1_000);
        let leader = cluster.leader();
        let term = cluster.replica(leader).status().term;

        // The disk of machine `first` stalls before the other disks, and resumes after them.
        let first = (leader + first) % 3;
        let began_us = cluster.world.now_us;
        cluster.world.hosts[first].hung_until_us = began_us + 8_300_000;
        cluster.write(leader, 0);
        cluster.run_for(100);
        for at in (0..3).filter(|at| *at != first) {
            cluster.world.hosts[at].hung_until_us = began_us + 8_000_000;
        }

        while cluster.world.now_us < began_us + 10_000_000 {
            has_writes.then(|| cluster.set(leader, 1));
            (0..3).for_each(|at| assert!(cluster.read(at, 0).is_some()));
            cluster.run_for(200);
        }
        assert_eq!(cluster.replica(leader).status().term, term);
    }
}
