//! Scenarios in which several teams share a cluster: prefix quotas, and watches on idle keys while
//! other keys are busy.

use std::assert_matches;

use super::cluster::TestCluster;
use super::service::{put, watch};
use crate::rpc::{CallEvent, ReadSpeed, SimCall};
use crate::server::ProcessInput;
use crate::values::decode;
use crate::workload::SimRequestId;
use mokv::proto::etcdserverpb::request_op::Request as Operation;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{self as pb, WatchResponse};
use mokv::proto::mokv::v1::SetQuotaRequest;
use mokv::service::{Error, Request};

/// Restarts each member with the store size quota that `quota_bytes` gives for it.
fn limit(cluster: &mut TestCluster, quota_bytes: [Option<usize>; 3]) {
    for (at, quota_bytes) in quota_bytes.into_iter().enumerate() {
        cluster.world.hosts[at].quota_bytes = quota_bytes;
        cluster.restart(at);
        cluster.run_until("all serve", |cluster| (0..3).all(|at| cluster.replica(at).is_serving()));
    }
    cluster.run_for(3_000);
}

fn result(cluster: &mut TestCluster, at: usize, request: Request) -> Result<(), Error> {
    let call = cluster.world.open(at, SimCall::new(0, request));
    cluster.await_call(call)
}

fn delete(key: &'static str) -> Request {
    Request::DeleteRange(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
}

#[test]
fn a_full_prefix_stays_full_through_restarts_and_snapshots_until_any_member_deletes() {
    let mut cluster = super::snapshots::with_short_logs(3);
    let leader = cluster.leader();
    let behind = cluster.followers()[0];
    cluster.call(leader, put("a/1", 400));
    cluster.call(
        behind,
        Request::SetQuota(SetQuotaRequest { prefix: "a/".into(), quota_bytes: 1_300 }),
    );

    cluster.cut_off(behind, true);
    cluster.call(leader, put("a/2", 500));
    for _ in 0..20 {
        cluster.write(leader, 0);
        cluster.run_for(200);
    }
    cluster.cut_off(behind, false);

    for at in 0..3 {
        // Restart first, so that the put arrives before the member has caught up.
        cluster.restart(at);
        let refused = result(&mut cluster, at, put("a/3", 400));
        assert_matches!(refused, Err(Error::PrefixQuotaExceeded(_)));
        cluster.run_for(3_000);
    }
    for at in 0..3 {
        cluster.call((at + 1) % 3, delete("a/1"));
        cluster.call(at, put("a/1", 400));
    }
}

#[test]
fn a_transaction_passes_in_a_full_prefix_only_if_its_delete_frees_space() {
    let mut cluster = TestCluster::settled(3);
    cluster.call(0, put("a/1", 400));
    cluster.call(0, put("b/1", 400));
    cluster.call(0, Request::SetQuota(SetQuotaRequest { prefix: "a/".into(), quota_bytes: 600 }));

    let replace = |old: &'static str| {
        let delete = pb::DeleteRangeRequest { key: old.into(), ..Default::default() };
        let Request::Put(put) = put("a/2", 400) else { unreachable!("it is a put") };
        let success = [Operation::RequestDeleteRange(delete), Operation::RequestPut(put)]
            .map(|it| pb::RequestOp { request: Some(it) });
        Request::Txn(pb::TxnRequest { success: success.into(), ..Default::default() })
    };
    assert_matches!(result(&mut cluster, 1, replace("b/1")), Err(Error::PrefixQuotaExceeded(_)));
    assert_eq!(result(&mut cluster, 2, replace("a/1")), Ok(()));
}

#[test]
fn a_put_that_adds_nothing_passes_in_a_batch_that_the_leaders_quota_rejects() {
    let mut cluster = TestCluster::settled(3);
    limit(&mut cluster, [Some(1_000), None, None]);
    if cluster.leader() != 0 {
        cluster.transfer(cluster.leader(), 0);
    }
    cluster.run_for(1_000);
    cluster.call(1, put("flag", 10));
    cluster.call(1, put("filler", 2_000));

    for _ in 0..3 {
        let calls = [put("new", 1), put("flag", 10), put("flag", 11)]
            .map(|request| cluster.world.open(1, SimCall::new(0, request)));
        let results = calls.map(|call| cluster.await_call(call));
        assert_eq!(results, [Err(Error::MemoryFull), Ok(()), Err(Error::MemoryFull)]);
        cluster.run_for(30);
    }
}

/// Writes a key that the test does not watch, and compacts the history. Returns the compacted
/// revision.
fn compact_after_other_writes(cluster: &mut TestCluster, at: usize) -> i64 {
    (0..3).for_each(|_| cluster.call(at, put("other", 1)));
    let revision = cluster.world.invariants.model().revision();
    cluster.call(at, Request::Compact(pb::CompactionRequest { revision, physical: false }));
    revision
}

#[test]
fn a_quiet_watch_resumes_below_the_leaders_compaction_after_crashes_and_snapshots() {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.seed = 1;
        plan.history_ms = 1_000;
        plan.snapshot_log_bytes = 1;
    })
    .settle();
    for key in ["quiet", "changed", "deleted"] {
        cluster.call(0, put(key, 1));
    }
    let start_revision = cluster.world.invariants.model().revision() + 1;

    cluster.call(0, put("other", 1));
    cluster.call(0, put("changed", 1));
    cluster.call(0, delete("deleted"));
    for at in (0..3).cycle().take(6) {
        (0..10).for_each(|_| cluster.call(at, put("other", 1)));
        cluster.run_for(3_000);
        cluster.restart(at);
        cluster.run_until("all serve", |cluster| (0..3).all(|at| cluster.replica(at).is_serving()));
    }

    let is_cancelled = |cluster: &mut TestCluster, at: usize, key: &'static str| {
        assert!(cluster.replica(at).store().compacted().0.cast_signed() > start_revision + 3);
        let create =
            pb::WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let stream = cluster.world.open(at, SimCall::new(0, Request::Watch(Default::default())));
        cluster.world.send_input(
            at,
            ProcessInput::Continue(stream, Some(Box::new(Request::Watch(request)))),
        );
        cluster.run_for(1_000);
        assert!(!cluster.world.sessions.scripted[&stream].is_empty(), "the watch is created");
        responses(cluster, stream).iter().any(|it| it.canceled)
    };
    for at in 0..3 {
        let cancelled = ["quiet", "absent", "changed", "deleted"]
            .map(|key| is_cancelled(&mut cluster, at, key));
        assert_eq!(cancelled, [false, false, true, true], "member {at}");
    }

    compact_after_other_writes(&mut cluster, 0);
    assert!(is_cancelled(&mut cluster, 0, "quiet"), "a client has asked for this compaction");
}

/// Returns the responses on a watch stream that follow the confirmation that its watch was created.
fn responses(cluster: &TestCluster, stream: SimRequestId) -> Vec<WatchResponse> {
    let replies = cluster.world.sessions.scripted[&stream].iter().skip(1);
    let message = |reply: &CallEvent| match reply {
        CallEvent::Message(message) => decode(message).ok(),
        CallEvent::End(_) => None,
    };
    replies.filter_map(message).collect()
}

#[test]
fn a_stop_sends_progress_to_a_quiet_watch_even_if_its_stream_is_offloaded() {
    let mut cluster =
        TestCluster::with_plan(3, |plan| (plan.seed, plan.history_ms) = (1, 600_000)).settle();
    let at = cluster.followers()[0];
    let lendable = |rpc: &mut SimCall| (rpc.connection, rpc.head.copies_values) = (Some(1), false);
    let [quiet, busy] = ["quiet", "busy"].map(|key| watch(&mut cluster, at, key, lendable));
    for key in ["quiet", "busy"].repeat(3) {
        cluster.call(at, put(key, 1));
    }
    let compacted = compact_after_other_writes(&mut cluster, at);
    cluster.call(at, put("busy", 1));
    cluster.run_for(10);

    cluster.world.stop(at);
    assert_eq!(
        [quiet, busy].map(|it| cluster.await_call(it)),
        [const { Err(Error::ShuttingDown) }; 2]
    );
    let last = responses(&cluster, quiet).pop().expect("it has responses");
    assert_eq!((last.events.len(), last.header.map(|it| it.revision)), (0, Some(compacted + 1)));
    assert!(responses(&cluster, busy).iter().all(|it| !it.events.is_empty()));
}

#[test]
fn the_progress_response_of_a_stop_hides_no_event() {
    let mut cluster =
        TestCluster::with_plan(1, |plan| (plan.seed, plan.executors) = (1, 1)).settle();
    let slow = |_| watch(&mut cluster, 0, "slow", |rpc| rpc.read_speed = ReadSpeed::Slow);
    let streams = Vec::from_iter((0..16).map(slow));
    cluster.run_for(100);

    // The clients are slow: some have not read the first event when the second is written, and none
    // reads its events immediately.
    (0..2).for_each(|_| cluster.call(0, put("slow", 1)));
    compact_after_other_writes(&mut cluster, 0);
    cluster.world.stop(0);

    for stream in streams {
        assert_eq!(cluster.await_call(stream), Err(Error::ShuttingDown));
        let responses = responses(&cluster, stream);
        let before_progress = responses.iter().take_while(|it| !it.events.is_empty());
        assert_eq!(before_progress.map(|it| it.events.len()).sum::<usize>(), 2, "{responses:?}");
        assert!(responses.last().is_some_and(|it| it.events.is_empty()), "{responses:?}");
    }
}
