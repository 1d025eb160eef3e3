//! Gray failure scenarios: members that still respond to heartbeats but cannot serve. They must
//! report that, and reject clients so that these try another member.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::rpc::{CallEvent, SimCall};
use crate::speeds::MachineSpeeds;
use crate::workload::SimRequestId;
use mokv::proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, WatchRequest};
use mokv::replica::{CapacityAlarms, NotReadyReason};
use mokv::service::{ClientIdentity, Error, Request, UserAgent};
use mokv::types::HUNG_DISK_MS;

/// The size of a value that does not fit into one network packet.
const LARGE_BYTES: usize = 20_000;

fn put(len_bytes: usize) -> Request {
    let key = "f".into();
    let value = vec![0; len_bytes].into();
    Request::Put(PutRequest { key, value, ..PutRequest::default() })
}

fn range(serializable: bool) -> Request {
    Request::Range(RangeRequest { key: "f".into(), serializable, ..RangeRequest::default() })
}

fn open(cluster: &mut TestCluster, at: usize, request: Request) -> SimRequestId {
    cluster.world.open(at, SimCall::new(0, request))
}

fn error_of(cluster: &mut TestCluster, at: usize, request: Request) -> Option<Error> {
    cluster.world.call(at, request).expect("the call ends").err()
}

/// Checks that the member at `at` ends the open `stream`, and rejects new calls immediately, for
/// the given `reason`.
fn assert_rejects_clients(
    cluster: &mut TestCluster,
    at: usize,
    stream: SimRequestId,
    reason: NotReadyReason,
) {
    cluster
        .run_until("it sends clients away", |it| it.replica(at).call_rejection() == Some(reason));
    assert!(!cluster.world.hosts[at].server().expect("it runs").service.is_ready());
    cluster.run_for(250);
    let error = Error::from(reason);
    let began_us = cluster.world.now_us;
    let last = cluster.world.sessions.scripted[&stream].last();
    assert_matches!(last, Some(CallEvent::End(Err(it))) if *it == error);
    for request in [put(1), range(false), range(true), Request::Watch(WatchRequest::default())] {
        assert_eq!(error_of(cluster, at, request), Some(error.clone()));
    }
    assert!(cluster.world.now_us - began_us < 50_000);
}

fn watch(cluster: &mut TestCluster, at: usize) -> SimRequestId {
    open(cluster, at, Request::Watch(WatchRequest::default()))
}

fn assert_serves_again(cluster: &mut TestCluster, at: usize) {
    cluster.world.network.heal();
    cluster.world.clear_faults(at);
    cluster.run_until("it is ready", |cluster| cluster.replica(at).is_serving());
    cluster.write(at, 0);
}

#[test]
fn a_member_names_a_lost_majority_but_not_during_an_election() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let followers = cluster.followers();
    let is_lost = |it: &TestCluster, at: usize| {
        it.replica(at).not_ready_reason() == Some(NotReadyReason::NoMajority)
    };
    cluster.stop(leader);
    for _ in 0..300 {
        cluster.run_for(10);
        assert!(!followers.iter().any(|at| is_lost(&cluster, *at)));
    }
    cluster.cut_off(followers[1], true);
    cluster.run_until("both name the cause", |it| followers.iter().all(|at| is_lost(it, *at)));
    cluster.restart(followers[0]);
    cluster.run_for(1_000);
    assert!(!is_lost(&cluster, followers[0]), "its links may not be up yet");
    cluster.run_until("it names the cause again", |it| is_lost(it, followers[0]));
    cluster.start(leader);
    cluster.run_until("it is ready", |it| it.replica(followers[0]).is_serving());
}

#[test]
fn calls_wait_out_a_brief_loss_of_the_majority_unless_they_require_a_leader() {
    for is_leader in [false, true] {
        let mut cluster = TestCluster::settled(3);
        let at = if is_leader { cluster.leader() } else { cluster.followers()[0] };
        let others = [(at + 1) % 3, (at + 2) % 3];
        others.into_iter().for_each(|other| cluster.stop(other));
        cluster.run_for(1_500);
        assert_eq!(cluster.replica(at).not_ready_reason(), Some(NotReadyReason::NoMajority));
        let calls = [put(1), range(false)].map(|request| open(&mut cluster, at, request));
        let stream = watch(&mut cluster, at);
        let mut strict = SimCall::new(0, put(1));
        strict.head.requires_leader = true;
        let strict = cluster.world.open(at, strict);
        cluster.run_for(50);
        assert!(cluster.world.has_ended(strict));
        assert_eq!(cluster.await_call(strict), Err(Error::NoLeader));
        cluster.run_for(2_000);
        cluster.start(others[0]);
        assert_eq!(calls.map(|call| cluster.await_call(call).err()), [None, None]);
        assert!(!cluster.world.has_ended(stream));
    }
}

#[test]
fn a_member_that_is_cut_off_fails_new_calls_at_once_and_serves_stale_reads() {
    for is_leader in [false, true] {
        let mut cluster = TestCluster::settled(3);
        let at = if is_leader { cluster.leader() } else { cluster.followers()[0] };
        cluster.write(at, 0);
        let stream = watch(&mut cluster, at);
        cluster.cut_off(at, true);
        let reason = NotReadyReason::NoMajority;
        cluster.run_until("it gives up", |it| it.replica(at).call_rejection() == Some(reason));

        // Skip the first 30 s of the outage, in which some rejections are delayed. The next test
        // covers those.
        cluster.run_for(25_000);
        let began_us = cluster.world.now_us;
        for request in [put(1), range(false), Request::Watch(WatchRequest::default())] {
            for (agent, requires_leader, error) in [
                ("grpc-go/1.71.0", false, reason.into()),
                ("grpc-go/1.71.0", true, Error::NoLeader),
                ("tonic/0.14.2", false, Error::NoMajority),
                ("curl/8.5.0", false, Error::NoLeader),
            ] {
                let mut rpc = SimCall::new(0, request.clone());
                rpc.head.identity = Some(
                    ClientIdentity { agent: UserAgent::new(agent), ..ClientIdentity::default() }
                        .into(),
                );
                rpc.head.requires_leader = requires_leader;
                let call = cluster.world.open(at, rpc);
                assert_eq!(cluster.await_call(call), Err(error));
            }
        }
        assert_eq!(error_of(&mut cluster, at, range(true)), None);
        assert!(cluster.world.now_us - began_us < 200_000);
        assert_serves_again(&mut cluster, at);
        assert!(!cluster.world.has_ended(stream));
    }
}

#[test]
fn early_in_an_outage_only_rejections_that_the_go_client_retries_are_delayed() {
    let mut cluster = TestCluster::settled(3);
    let at = cluster.followers()[0];
    cluster.cut_off(at, true);
    cluster.run_until("it gives up", |it| {
        it.replica(at).call_rejection() == Some(NotReadyReason::NoMajority)
    });

    let stream = Request::Watch(WatchRequest::default());
    for (request, agent, requires_leader, timeout_ms, delay_ms) in [
        (put(1), "grpc-go/1.71.0", false, None, 250),
        (range(false), "grpc-go/1.71.0", false, Some(40_000), 250),
        (put(1), "grpc-go/1.71.0", false, Some(1_000), 100),
        (put(1), "grpc-go/1.71.0", true, None, 0),
        (stream, "grpc-go/1.71.0", false, None, 0),
        (put(1), "tonic/0.14.2", false, None, 0),
        (range(false), "curl/8.5.0", false, None, 0),
    ] {
        let mut rpc = SimCall::new(0, request);
        rpc.head.identity = Some(
            ClientIdentity { agent: UserAgent::new(agent), ..ClientIdentity::default() }.into(),
        );
        rpc.head.requires_leader = requires_leader;
        rpc.head.timeout_ms = timeout_ms;

        let call = cluster.world.open(at, rpc);
        let began_us = cluster.world.now_us;
        let error = cluster.await_call(call).expect_err("there is no majority");
        let took_ms = (cluster.world.now_us - began_us) / 1_000;
        assert!(took_ms.abs_diff(delay_ms) < 15, "{agent} gets {error:?} after {took_ms} ms");
        assert!(delay_ms == 0 || error == NotReadyReason::NoMajority.into(), "{error:?}");
    }
}

#[test]
fn a_leader_whose_large_messages_are_dropped_is_replaced() {
    for size in [3, 5] {
        let mut cluster = TestCluster::settled(size);
        let leader = cluster.leader();
        let followers = cluster.followers();
        followers.iter().for_each(|at| cluster.world.network.add_black_hole((leader, *at)));
        open(&mut cluster, leader, put(LARGE_BYTES));
        cluster.run_for(10);
        let began_us = cluster.world.now_us;
        cluster.write(followers[0], 0);
        assert!(cluster.world.now_us - began_us < 4_000_000);
        assert_ne!(cluster.leader(), leader);
    }
}

#[test]
fn a_leader_that_stepped_down_returns_soon_if_no_other_can_win() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let followers = cluster.followers();
    cluster.stop(followers[1]);
    cluster.world.network.add_black_hole((leader, followers[0]));
    open(&mut cluster, leader, put(LARGE_BYTES));
    cluster.run_until("it gives way", |it| it.world.leader().is_none());
    cluster.run_for(2_200);
    assert_eq!(cluster.world.leader(), Some(leader));
}

#[test]
fn a_leader_stays_while_its_entries_wait_for_disks_or_slow_links() {
    let thin = MachineSpeeds { hosts: u64::MAX, mbits: 10, ..MachineSpeeds::default() };
    for (speeds, hung_ms) in [(MachineSpeeds::default(), 20_000), (thin, 0)] {
        let mut cluster = TestCluster::with_plan(3, |plan| plan.speeds = speeds).settle();
        // Wait until the followers have every committed entry.
        cluster.run_for(1_000);
        let leader = cluster.leader();
        let until_us = cluster.world.now_us + hung_ms * 1_000;
        let term = cluster.replica(leader).status().term;
        cluster.followers().iter().for_each(|at| cluster.world.hosts[*at].hung_until_us = until_us);
        assert_eq!(error_of(&mut cluster, leader, put(10 * LARGE_BYTES)), None);
        assert_eq!(cluster.replica(leader).status().term, term);
        assert!((0..3).all(|at| cluster.replica(at).call_rejection().is_none()));
    }
}

#[test]
fn a_follower_that_gets_or_stores_no_entries_rejects_its_clients() {
    for is_hung in [false, true] {
        let mut cluster = TestCluster::settled(3);
        let leader = cluster.leader();
        let at = cluster.followers()[0];
        let stream = watch(&mut cluster, at);
        match is_hung {
            true => cluster.world.hosts[at].hung_until_us = u64::MAX,
            false => cluster.world.network.add_black_hole((leader, at)),
        }
        assert_eq!(error_of(&mut cluster, leader, put(LARGE_BYTES)), None);
        assert_rejects_clients(&mut cluster, at, stream, NotReadyReason::Stalled);
        assert_serves_again(&mut cluster, at);
    }
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_as_soon_as_the_others_can_commit() {
    for is_down in [true, false] {
        let mut cluster = TestCluster::settled(3);
        let leader = cluster.leader();
        let absent = cluster.followers()[0];
        match is_down {
            true => cluster.stop(absent),
            false => cluster.world.hosts[absent].hung_until_us = u64::MAX,
        }
        cluster.world.hosts[leader].hung_until_us = u64::MAX;
        open(&mut cluster, leader, put(1));
        cluster.run_for(2 * HUNG_DISK_MS);
        assert_eq!(cluster.leader(), leader);
        assert!(is_down || !cluster.replica(absent).is_serving());
        cluster.world.kept_down.clear();
        cluster.world.clear_faults(absent);
        cluster.run_for(3_000);
        assert_ne!(cluster.leader(), leader);
        cluster.write(absent, 0);
        assert_eq!(cluster.replica(leader).call_rejection(), Some(NotReadyReason::Stalled));
    }
}

#[test]
fn a_hung_member_that_none_can_replace_is_not_ready_and_keeps_its_clients_and_leases() {
    for size in [1, 2] {
        let mut cluster = TestCluster::settled(size);
        let at = cluster.leader();
        cluster.call(at, Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 10 }));
        let stream = watch(&mut cluster, at);
        cluster.world.hosts[at].hung_until_us = u64::MAX;
        open(&mut cluster, at, put(1));
        cluster.run_for(HUNG_DISK_MS - 500);
        assert_eq!(cluster.replica(at).not_ready_reason(), None);
        cluster.run_for(1_000);
        assert_eq!(cluster.replica(at).not_ready_reason(), Some(NotReadyReason::DiskHung));
        cluster.run_for(HUNG_DISK_MS);
        assert_eq!(error_of(&mut cluster, at, range(false)), None);
        assert_serves_again(&mut cluster, at);
        cluster.run_for(2_000);
        assert!(!cluster.world.has_ended(stream) && cluster.replica(at).store().lease(1).is_some());
    }
}

#[test]
fn snapshots_do_not_hide_that_a_followers_writes_are_dropped() {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.snapshot_log_bytes = 8 << 10;
        plan.retained_log_bytes = 1 << 10;
        plan.segment_bytes = 64 << 10;
        plan.chunk_bytes = 64 << 10;
        plan.appends = 1;
    })
    .settle();
    let leader = cluster.leader();
    let at = cluster.followers()[0];
    cluster.world.network.add_black_hole((at, leader));
    open(&mut cluster, at, put(LARGE_BYTES));
    let has_handed_over = (0..30).any(|_| {
        open(&mut cluster, leader, put(LARGE_BYTES));
        cluster.run_for(250);
        cluster.world.leader().is_some_and(|it| it != leader)
    });
    assert_eq!(
        (cluster.world.invariants.snapshot_install_count > 0, has_handed_over),
        (true, true)
    );
}

#[test]
fn a_follower_whose_large_writes_are_dropped_rejects_its_clients() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let at = cluster.followers()[0];
    (0..3).for_each(|other| cluster.world.network.add_black_hole((at, other)));
    open(&mut cluster, at, put(LARGE_BYTES));
    cluster.run_until("another leads", |it| it.world.leader().is_some_and(|it| it != leader));
    cluster.run_until("it is ready", |it| it.replica(at).is_serving());
    let next = cluster.leader();
    let stream = watch(&mut cluster, at);
    let write = open(&mut cluster, at, put(LARGE_BYTES));
    assert_rejects_clients(&mut cluster, at, stream, NotReadyReason::Undelivered);
    let result = cluster.await_call(write);
    assert_eq!(
        result,
        Err(Error::NotServing(NotReadyReason::Undelivered)),
        "it was never committed"
    );
    assert_eq!(cluster.leader(), next, "it asks for another leader only once");
    assert_serves_again(&mut cluster, at);
}

#[test]
fn a_leader_that_receives_no_large_writes_is_asked_to_hand_over() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let at = cluster.followers()[0];
    (0..3).for_each(|other| cluster.world.network.add_black_hole((other, leader)));
    let errors = [(); 2].map(|()| error_of(&mut cluster, at, put(LARGE_BYTES)));
    cluster.run_until("it is ready", |it| it.replica(at).is_serving());
    assert_eq!(error_of(&mut cluster, at, put(LARGE_BYTES)), None, "after {errors:?}");
}

/// Fills the disk of the follower `at`, and writes through the leader until that follower is not
/// ready.
fn fill_follower(cluster: &mut TestCluster, leader: usize, at: usize) {
    cluster.world.hosts[at].disk.set_full(true);
    while cluster.replica(at).is_serving() {
        assert_eq!(error_of(cluster, leader, put(LARGE_BYTES)), None);
    }
}

#[test]
fn a_follower_whose_disk_alone_is_full_rejects_its_clients() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let at = cluster.followers()[0];
    cluster.write(leader, 0);
    let stream = watch(&mut cluster, at);
    fill_follower(&mut cluster, leader, at);
    assert_eq!(
        error_of(&mut cluster, at, put(1)),
        Some(Error::NotServing(NotReadyReason::DiskFull))
    );
    assert_eq!(error_of(&mut cluster, at, range(false)), None, "it still follows the leader");
    (0..60).for_each(|_| assert_eq!(error_of(&mut cluster, leader, put(LARGE_BYTES)), None));
    assert_rejects_clients(&mut cluster, at, stream, NotReadyReason::DiskFull);
    let delete = cluster.invoke(at, ClientCall::Delete { key: WorkloadKey(0) });
    assert_matches!(cluster.await_result(delete), CallResult::Written(_));
    assert_serves_again(&mut cluster, at);
}

#[test]
fn a_write_in_flight_is_never_rejected_as_retryable() {
    // Keep no log entries in memory, so that the follower cannot apply the write before its disk
    // has stored it.
    let mut cluster = TestCluster::with_plan(3, |plan| plan.retained_log_bytes = 0).settle();
    let at = cluster.followers()[0];
    cluster.world.hosts[at].hung_until_us = u64::MAX;
    assert_eq!(error_of(&mut cluster, at, put(1)), Some(Error::OutcomeUnknown));
}

#[test]
fn disks_can_be_replaced_as_quickly_as_the_members_become_ready() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.latency_us = (5_000, 20_000)).settle();
    cluster.write(0, 0);
    for at in [1, 2, 0, 1, 2] {
        cluster.stop(at);
        cluster.world.wipe(at);
        cluster.start(at);
        assert_eq!(error_of(&mut cluster, at, put(1)), Some(Error::NotAMember));
        cluster.run_until("it is ready", |cluster| cluster.replica(at).is_serving());
    }
    assert!(cluster.read(0, 0).is_some());
}

#[test]
fn a_leader_whose_disk_alone_fills_up_rejects_no_put() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let other = cluster.followers()[0];
    cluster.run_for(2_000);
    cluster.world.hosts[leader].disk.set_full(true);
    (0..100).for_each(|_| assert_eq!(error_of(&mut cluster, other, put(LARGE_BYTES)), None));
    assert_eq!(cluster.replica(leader).call_rejection(), Some(NotReadyReason::DiskFull));
}

/// Transfers the leadership to a follower, and fills that server's disk within its first second as
/// leader.
fn new_leader_with_full_disk(cluster: &mut TestCluster) -> (usize, usize) {
    let before = cluster.leader();
    let leader = cluster.followers()[0];
    cluster.transfer(before, leader);
    cluster.world.hosts[leader].disk.set_full(true);
    (leader, before)
}

#[test]
fn a_full_leader_keeps_the_puts_of_followers_for_its_successor() {
    let mut cluster = TestCluster::settled(3);
    let (full, other) = new_leader_with_full_disk(&mut cluster);
    for _ in 0..100 {
        assert_eq!(error_of(&mut cluster, other, put(LARGE_BYTES)), None);
        assert_eq!(cluster.replica(other).alarms(), CapacityAlarms::default());
    }
    assert_ne!(cluster.leader(), full);
}

#[test]
fn a_full_leader_rejects_the_puts_of_its_clients_before_it_has_handed_over() {
    // Try several timings: the transfer begins at the next periodic maintenance, which may come
    // before the put is rejected.
    let still_leads = [0, 10, 20].map(|phase_ms| {
        let mut cluster = TestCluster::settled(3);
        let (full, _) = new_leader_with_full_disk(&mut cluster);
        cluster.run_for(phase_ms);
        let error = (0..100).find_map(|_| error_of(&mut cluster, full, put(LARGE_BYTES)));
        assert_eq!(error, Some(Error::NotServing(NotReadyReason::DiskFull)));
        cluster.world.leader() == Some(full)
    });
    assert!(still_leads.contains(&true));
}

#[test]
fn a_full_member_rejects_puts_during_an_election() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let full = cluster.followers()[0];
    fill_follower(&mut cluster, leader, full);
    cluster.cut_off(full, true);
    cluster.run_until("it knows no leader", |it| it.replica(full).raft().leadership().1.is_none());
    assert_eq!(
        error_of(&mut cluster, full, put(1)),
        Some(Error::NotServing(NotReadyReason::DiskFull))
    );
}

#[test]
fn equally_full_members_keep_their_new_leader_and_reject_puts() {
    for phase_ms in (0..500).step_by(50) {
        let mut cluster = TestCluster::settled(3);
        cluster.world.hosts.iter_mut().for_each(|host| host.disk.set_full(true));
        while error_of(&mut cluster, 0, put(LARGE_BYTES)).is_none() {
            cluster.run_for(50);
        }
        cluster.run_for(3_000 + phase_ms);
        // Restart one follower, so that the two followers report their free space at different
        // times.
        let leader = cluster.leader();
        let at = cluster.followers()[0];
        cluster.restart(at);
        cluster.run_for(3_000);
        cluster.stop(leader);
        cluster.run_for(3_000);
        let leadership = cluster.replica(at).raft().leadership();
        for _ in 0..20 {
            assert_eq!(error_of(&mut cluster, at, put(1)), Some(Error::DiskFull));
            cluster.run_for(100);
        }
        assert_eq!(cluster.replica(at).raft().leadership(), leadership);
    }
}
