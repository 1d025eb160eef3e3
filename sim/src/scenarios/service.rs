//! Scenarios for the client service: writes, ranges, watches and leases that must succeed, or end
//! at the right time.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::history::{CallResult, ClientCall};
use crate::rpc::{CallEvent, ReadSpeed, SimCall};
use crate::server::ProcessInput;
use crate::values::decode;
use crate::workload::SimRequestId;
use crate::world::SessionPhase;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{self as pb, WatchRequest, WatchResponse};
use mokv::service::{Error, Request};

pub(super) fn put(key: &str, len_bytes: usize) -> Request {
    Request::Put(pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![0; len_bytes].into(),
        ..Default::default()
    })
}

/// Opens a stream with a watch of one key.
pub(super) fn watch(
    cluster: &mut TestCluster,
    at: usize,
    key: &'static str,
    change: fn(&mut SimCall),
) -> SimRequestId {
    let mut rpc = SimCall::new(0, Request::Watch(WatchRequest::default()));
    change(&mut rpc);
    let stream = cluster.world.open(at, rpc);
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: key.into(),
        ..Default::default()
    });
    let message = Request::Watch(WatchRequest { request_union: Some(create) });
    cluster.world.send_input(at, ProcessInput::Continue(stream, Some(Box::new(message))));
    cluster
        .run_until("it is created", |cluster| cluster.world.sessions.scripted[&stream].len() == 1);
    stream
}

/// Sends a write to each server every millisecond while `hand_over` changes the leader, and checks
/// that no write fails.
fn assert_no_write_fails(hand_over: fn(&mut TestCluster, usize)) {
    for seed in 0..8 {
        let mut cluster =
            TestCluster::with_plan(3, |plan| (plan.seed, plan.appends) = (seed, 256)).settle();
        // Wait until all peer links are up. Writes that are in flight while a link is established
        // get an unknown outcome.
        cluster.run_for(1_000);
        let leader = cluster.leader();
        let mut writes = Vec::new();
        for elapsed_ms in 0..80 {
            for at in 0..3 {
                if cluster.world.hosts[at].server().is_some_and(|server| !server.is_stopping()) {
                    writes.push(cluster.set(at, 0));
                }
            }
            if elapsed_ms == 20 {
                hand_over(&mut cluster, leader);
            }
            cluster.run_for(1);
        }
        for write in writes {
            let answer = cluster.await_result(write);
            assert_matches!(answer, CallResult::Written(_), "seed {seed}: a write is {answer}");
        }
        assert_ne!(cluster.leader(), leader, "seed {seed}");
    }
}

#[test]
fn draining_the_leader_under_load_fails_no_write() {
    assert_no_write_fails(|cluster, leader| cluster.world.stop(leader));
}

#[test]
fn a_transfer_under_load_fails_no_write() {
    assert_no_write_fails(|cluster, leader| {
        cluster.world.send_input(leader, ProcessInput::Transfer)
    });
}

#[test]
fn a_stalled_reader_does_not_block_other_calls() {
    let mut cluster = TestCluster::with_plan(1, |plan| plan.part_bytes = 256).settle();
    cluster.call(0, put("large", 4 << 10));
    let get = || Request::Range(pb::RangeRequest { key: "large".into(), ..Default::default() });
    let stalled =
        cluster.world.open(0, SimCall { read_speed: ReadSpeed::Stalled, ..SimCall::new(0, get()) });
    cluster.run_for(10_000);
    assert_eq!(cluster.world.sessions.scripted[&stalled].len(), 1, "no call needs its budget yet");
    cluster.call(0, get());
    assert_eq!(cluster.await_call(stalled), Err(Error::Unread));
}

#[test]
fn a_write_whose_response_is_dropped_is_not_reported_as_rejected() {
    let mut cluster = TestCluster::with_plan(1, |plan| plan.part_bytes = 256).settle();
    cluster.call(0, put("large", 4 << 10));
    let swap = pb::PutRequest { key: "large".into(), prev_kv: true, ..Default::default() };
    let stalled = cluster
        .world
        .open(0, SimCall { read_speed: ReadSpeed::Stalled, ..SimCall::new(0, Request::Put(swap)) });
    cluster.run_for(10_000);
    cluster.call(0, put("large", 4 << 10));
    cluster.call(0, Request::Range(pb::RangeRequest { key: "large".into(), ..Default::default() }));
    assert_eq!(cluster.await_call(stalled), Err(Error::Unsent));
}

#[test]
fn a_streamed_range_has_the_versions_that_are_compacted_while_it_is_read() {
    let mut cluster =
        TestCluster::with_plan(1, |plan| (plan.part_bytes, plan.history_ms) = (256, 600_000))
            .settle();
    (0..40).for_each(|number| cluster.call(0, put(&format!("a{number:02}"), 256)));
    cluster.call(0, put("beyond the range", 1));

    // Each key fills a page. The call is recorded in the history, so the invariants compare its
    // response with the model.
    let range = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let rpc = SimCall::new(0, Request::RangeStream(range));
    let rpc = SimCall { read_speed: ReadSpeed::Slow, history_call: Some(ClientCall::Range), ..rpc };
    let client = cluster.world.workload.add_client();
    let request =
        cluster.world.workload.send(client, ClientCall::Range, 0, cluster.world.now_us).request;
    let read = cluster.world.workload.operation(request).expect("it was just sent");
    cluster.world.send_input(0, ProcessInput::Open(request, Box::new(rpc)));
    cluster.run_for(50);

    cluster.call(0, put("a39", 1));
    let revision = cluster.world.invariants.model().revision();
    cluster.call(0, Request::Compact(pb::CompactionRequest { revision, physical: false }));
    cluster.run_for(100);
    assert!(cluster.world.workload.is_open(read), "the client is still reading");
    assert_eq!(cluster.await_result(read), CallResult::Read(None));
}

#[test]
fn writes_wait_for_memory() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.max_memory_bytes = 256 << 10).settle();
    // Together these writes exceed the memory limit, so some must wait for a compaction.
    let writes: Vec<_> = (0..36)
        .map(|at| cluster.world.open(at % 3, SimCall::new(0, put("large", 8 << 10))))
        .collect();
    for write in writes {
        cluster.await_call(write).expect("the write gets its turn");
    }
}

#[test]
fn a_quiet_watch_outlasts_compactions() {
    let mut cluster = TestCluster::settled(3);
    let stream = watch(&mut cluster, 1, "quiet", |_| {});
    for key in ["other", "other", "other", "quiet"] {
        cluster.call(0, put(key, 1));
        let revision = cluster.world.invariants.model().revision();
        cluster.call(0, Request::Compact(pb::CompactionRequest { revision, physical: false }));
        cluster.run_for(100);
    }
    let [_, CallEvent::Message(message)] = &cluster.world.sessions.scripted[&stream][..] else {
        panic!("the watch gets one response")
    };
    assert!(
        decode(message).is_ok_and(|it: WatchResponse| it.events.len() == 1),
        "it has the event"
    );
}

#[test]
fn slow_watchers_on_either_executor_get_every_event() {
    let mut cluster = TestCluster::with_plan(1, |plan| {
        plan.part_bytes = 2 << 10;
        plan.history_ms = 600_000;
        plan.snapshot_log_bytes = 8 << 20;
        // Use an odd seed. With an even one, frequent progress notifications would recall every
        // offloaded stream from its worker.
        plan.seed = 1;
    })
    .settle();
    // Turn off `copies_values`, because such a stream is never offloaded to a worker.
    let change =
        |rpc: &mut SimCall| (rpc.read_speed, rpc.head.copies_values) = (ReadSpeed::Slow, false);
    let slow = |_| watch(&mut cluster, 0, "busy", change);
    let streams: Vec<_> = (0..8).map(slow).collect();
    // The single writes get the streams offloaded to a worker, and the burst then fills their
    // queues.
    for burst in [1, 1, 1, 97].repeat(4) {
        let open = |_| cluster.world.open(0, SimCall::new(0, put("busy", 100)));
        for write in Vec::from_iter((0..burst).map(open)) {
            cluster.await_call(write).expect("the write gets its turn");
        }
        cluster.run_for(5_000);
    }
    cluster.world.sessions.phase = SessionPhase::Settling;
    cluster.run_for(10_000);
    let events = |reply: &CallEvent| match reply {
        CallEvent::Message(message) => {
            decode(message).map_or(0, |it: WatchResponse| it.events.len())
        }
        _ => 0,
    };
    for stream in streams {
        let replies = &cluster.world.sessions.scripted[&stream];
        assert_eq!(replies.iter().map(events).sum::<usize>(), 400, "{:?}", replies.last());
    }
}

#[test]
fn a_watch_ends_as_compacted_if_a_snapshot_skips_its_event() {
    let mut cluster = super::snapshots::with_short_logs(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let stream = watch(&mut cluster, follower, "quiet", |_| {});
    cluster.cut_off(follower, true);
    // Put twice. The event of a single put could still be rebuilt from the key's current version.
    (0..2).for_each(|_| cluster.call(leader, put("quiet", 1)));
    for _ in 0..20 {
        cluster.write(leader, 0);
        cluster.run_for(200);
    }
    cluster.cut_off(follower, false);
    let [_, CallEvent::Message(message)] = &cluster.world.sessions.scripted[&stream][..] else {
        panic!("the watch gets one response")
    };
    assert!(decode(message).is_ok_and(|it: WatchResponse| it.canceled && it.compact_revision > 2));
}

#[test]
fn a_stream_that_requires_a_leader_outlasts_an_election_but_no_partition() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let follower = cluster.followers()[0];
    let stream = watch(&mut cluster, follower, "quiet", |rpc| rpc.head.requires_leader = true);
    cluster.stop(leader);
    cluster.run_for(5_000);
    assert_eq!(cluster.world.sessions.scripted[&stream].len(), 1, "the stream is open");
    cluster.cut_off(follower, true);
    assert_eq!(cluster.await_call(stream), Err(Error::NoLeader));
}

#[test]
fn a_new_leader_neither_restarts_a_ttl_nor_ends_it_at_once() {
    let mut cluster = TestCluster::settled(3);
    cluster.call(0, Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 }));
    cluster.run_for(9_800);
    cluster.stop(cluster.leader());
    cluster.run_until("another leads", |cluster| cluster.world.leader().is_some());
    let elected_us = cluster.world.now_us;
    cluster.run_until("the lease expires", |cluster| {
        cluster.world.invariants.model().leases.is_empty()
    });
    let after_ms = (cluster.world.now_us - elected_us) / 1_000;
    assert!((1_900..2_200).contains(&after_ms), "it expires {after_ms} ms after the election");
}

#[test]
fn leases_expire_under_a_leader_whose_earlier_tick_was_lost() {
    let mut cluster = TestCluster::settled(3);
    let old = cluster.leader();
    cluster.call(old, Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 2 }));
    cluster.run_for(1_900);
    cluster.cut_off(old, true);
    // The new leader's store has no lease, so it logs no lease tick.
    cluster
        .run_until("another leads", |cluster| cluster.world.leader().is_some_and(|at| at != old));
    let new = cluster.leader();
    cluster.call(new, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }));
    cluster.cut_off(old, false);
    cluster.transfer(new, old);
    cluster.call(old, Request::LeaseGrant(pb::LeaseGrantRequest { id: 2, ttl: 2 }));
    cluster.run_until("the lease expires", |cluster| {
        cluster.world.invariants.model().leases.is_empty()
    });
}
