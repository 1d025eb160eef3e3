//! Tests the messages between four executors. The simulator tests their races.

use std::collections::BTreeMap;

use super::auth::{ROOT, enable_auth, revoke};
use super::watches::{cancel, create};
use super::*;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::service;
use crate::store::AuthError;

const LAYOUT: ExecutorLayout = ExecutorLayout { executors: 4 };
/// The worker that has the connections.
const ORIGIN: usize = 1;

pub(super) struct Server {
    pub(super) solo: SoloCluster,
    shards: BTreeMap<usize, WorkerShard>,
    /// A worker that processes no messages, to simulate a stall.
    stalled: Option<usize>,
    /// The receiver and the kind of each message from the service, other than outputs.
    sent: Vec<(usize, String)>,
    pub(super) outputs: Vec<(usize, CallOutput)>,
}

pub(super) fn filled(limits: ClientLimits, keys: usize, value_bytes: usize) -> Server {
    let mut solo = SoloCluster::with_layout(limits, 1 << 30, 1 << 30, LAYOUT).ready();
    solo.fill(keys, value_bytes);
    with_workers(solo, limits)
}

pub(super) fn with_workers(solo: SoloCluster, limits: ClientLimits) -> Server {
    let shards = LAYOUT.workers().map(|it| (it, WorkerShard::new(it, LAYOUT, limits, 1))).collect();
    let mut server = Server { solo, shards, stalled: None, sent: Vec::new(), outputs: Vec::new() };
    server.run(1_000);
    server.sent.clear();
    server
}

impl Server {
    pub(super) fn input(&mut self, slot: usize, input: CallInput) {
        let call = CallId { executor: ORIGIN as u16, ..id(slot) };
        self.shards.get_mut(&ORIGIN).unwrap().input(call, input);
    }

    /// Opens a get for each of the first `keys` keys.
    pub(super) fn get(&mut self, head: &CallHead, keys: usize, serializable: bool) {
        for key in 0..keys {
            let range = RangeRequest { key: put(key, 0).key, serializable, ..Default::default() };
            self.input(key, CallInput::open(head.clone(), Request::Range(range)));
        }
    }

    /// Executes the actions of the workers. Returns whether they had any.
    pub(super) fn run_workers(&mut self) -> bool {
        self.shards.values_mut().for_each(WorkerShard::flush);
        let mut had_any = false;
        while let Some(action) = self.shards.values_mut().find_map(WorkerShard::poll) {
            had_any = true;
            match action {
                ShardAction::Output(call, output) => {
                    self.outputs.push((call.slot as usize, output))
                }
                ShardAction::Send(0, it) => self.solo.service.receive(vec![it], self.solo.now_ms),
                ShardAction::Send(to, it) => self.shards.get_mut(&to).unwrap().receive(it),
                ShardAction::Free(_) => {}
            }
        }
        had_any
    }

    pub(super) fn run(&mut self, elapsed_ms: u64) {
        self.run_workers();
        for (call, output) in self.solo.run(elapsed_ms) {
            if let Some(worker) = self.shards.get_mut(&call.executor.into()) {
                worker.receive(service::ExecutorMessage::Output(call, output));
            }
        }
        for (to, message) in std::mem::take(&mut self.solo.sent) {
            self.sent.push((to, format!("{message:?}").split('(').next().unwrap().to_owned()));
            if self.stalled != Some(to) {
                self.shards.get_mut(&to).unwrap().receive(message);
            }
        }
        if self.run_workers() {
            self.run(0);
        }
    }

    pub(super) fn count(&self, kind: &str) -> usize {
        self.sent.iter().filter(|it| it.1 == kind).count()
    }

    /// Takes the responses to gets, and returns the size of each value in key order.
    fn answers(&mut self) -> Vec<Result<Option<usize>, Error>> {
        let value_bytes = |response: Response| {
            let mut bytes = BytesMut::new();
            response.put(&mut bytes, |_, _| {});
            RangeResponse::decode(bytes).unwrap().kvs.first().map(|it| it.value.len())
        };
        let answer = |(_, output)| match output {
            CallOutput::End(result) => result.map(|it| it.and_then(value_bytes)),
            CallOutput::Last(response) => Ok(value_bytes(response)),
            other => panic!("{other:?}"),
        };
        self.outputs.sort_by_key(|it| it.0);
        self.outputs.drain(..).map(answer).collect()
    }
}

#[test]
fn puts_and_a_few_gets_wake_no_owner_for_a_second() {
    let mut server = filled(ClientLimits::default(), 100, 1);
    server.solo.fill(100, 2);
    server.get(&HEAD, 9, false);
    server.run(1);
    assert_eq!(server.answers(), vec![Ok(Some(2)); 9]);
    assert!(server.sent.iter().all(|it| *it == (ORIGIN, "Found".into())), "{:?}", server.sent);

    server.run(1_000);
    assert_eq!(server.count("Changes"), 3);
}

#[test]
fn many_gets_go_to_their_owners_behind_the_last_write() {
    for is_stale in [false, true] {
        let mut server = filled(ClientLimits::default(), 100, 1);
        server.solo.fill(100, 2);
        server.get(&HEAD, 100, is_stale);
        server.run(1);
        assert_eq!(server.answers(), vec![Ok(Some(2)); 100]);
        assert_eq!((server.count("Changes"), server.count("LookUp"), server.sent.len()), (3, 3, 6));
    }
}

#[test]
fn a_small_change_is_published_at_once_if_it_replaces_a_large_value() {
    let mut server = filled(ClientLimits::new(256 << 20, 4), 1, 300 << 10);
    server.solo.fill(1, 1);
    server.run(0);
    assert_eq!(server.count("Changes"), 1);
}

#[test]
fn a_large_delete_is_published_in_chunks_and_no_get_sees_a_part_of_it() {
    let mut server =
        filled(ClientLimits { keys_per_slice: 100, ..ClientLimits::default() }, 6_000, 1);
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    server.solo.input(0, CallInput::open(HEAD, Request::DeleteRange(delete)));
    server.run(1);
    assert!(server.solo.service.replica().store().is_paused() && server.count("Changes") > 3);

    while server.solo.service.replica().store().is_paused() {
        server.get(&HEAD, 100, true);
        server.run(1);
        assert_eq!(server.answers(), vec![Ok(Some(1)); 100]);
    }
    server.get(&HEAD, 100, true);
    server.run(1);
    assert_eq!((server.answers(), server.count("LookUp")), (vec![Ok(None); 100], 3));
}

#[test]
fn no_get_waits_for_an_owner_that_is_behind() {
    let mut server = filled(ClientLimits { keys_per_slice: 10, ..ClientLimits::default() }, 0, 0);
    server.stalled = Some(2);
    server.solo.fill(600, 1);
    server.run(0);

    server.get(&HEAD, 100, false);
    server.run(1);
    assert_eq!((server.answers(), server.count("LookUp")), (vec![Ok(Some(1)); 100], 2));
}

#[test]
fn a_cancelled_get_ends_and_the_rest_of_its_batch_is_answered() {
    for cancelled in [0, 7] {
        let mut server = filled(ClientLimits::default(), 50, 1);
        server.get(&HEAD, 50, false);
        server.input(cancelled, CallInput::Cancel);
        server.run(1);

        let expected = (0..50).map(|key| Ok((key != cancelled).then_some(1)));
        assert_eq!(server.answers(), Vec::from_iter(expected));
        assert!(server.solo.service.holds_no_resources());
    }
}

#[test]
fn each_get_of_a_failed_batch_fails() {
    let mut server = filled(ClientLimits::default(), 50, 1);
    server.solo.service.replica_input(crate::replica::ReplicaInput::Stop, server.solo.now_ms);
    server.get(&HEAD, 50, false);
    server.run(1);
    assert_eq!(server.answers(), vec![Err(Error::ShuttingDown); 50]);
}

#[test]
fn the_service_sends_the_values_that_exceed_the_budget_of_a_worker() {
    let mut server =
        filled(ClientLimits { shard_bytes: 100_000, ..ClientLimits::default() }, 50, 20_000);
    server.get(&HEAD, 50, false);
    server.run(1);
    assert_eq!(server.answers(), vec![Ok(Some(20_000)); 50]);

    (0..50).for_each(|slot| server.input(slot, CallInput::Close));
    server.run_workers();
    assert_eq!(server.outputs.len(), 4, "the worker ends only its own calls");
    server.run(1);
    assert!(
        server.solo.service.holds_no_resources() && server.shards[&ORIGIN].holds_no_resources()
    );
}

#[test]
fn each_key_of_a_batch_needs_its_permission() {
    let mut server = filled(ClientLimits { bcrypt_cost: 4, ..ClientLimits::default() }, 100, 1);
    let credential;
    (server.solo, credential) = enable_auth(server.solo);
    let narrow = auth::grant(crate::proto::authpb::permission::Type::Read, "k", "k00060");
    for change in [narrow, revoke("k", "l")] {
        server.solo.call_as(ROOT, change).unwrap();
    }

    let expected =
        [vec![Ok(Some(1)); 60], vec![Err(AuthError::PermissionDenied.into()); 40]].concat();
    for is_stale in [false, true] {
        server.get(&CallHead { credential: credential.clone(), ..HEAD }, 100, is_stale);
        server.run(1);
        assert_eq!(server.answers(), expected);
    }
    assert_eq!(server.count("LookUp"), 6);
}

#[test]
fn slow_gets_and_those_beside_top_are_ordinary_calls() {
    let mut server = filled(ClientLimits::default(), 100, 1);
    let look_ups = |server: &mut Server, wait_ms| {
        server.get(&HEAD, 100, false);
        server.run(wait_ms);
        assert_eq!(server.answers(), vec![Ok(Some(1)); 100]);
        server.count("LookUp")
    };
    assert_eq!(look_ups(&mut server, 301), 0);

    server.solo.top();
    assert_eq!(look_ups(&mut server, 1), 0);
    server.run(15_000);
    assert_eq!(look_ups(&mut server, 1), 3);
}

#[test]
fn a_quiet_stream_stops_waking_its_worker_and_still_gets_its_next_event() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    let create = pb::WatchCreateRequest { key: put(1, 0).key, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let open = CallInput::open(HEAD, Request::Watch(Default::default()));
    for input in [open, CallInput::Messages(vec![Request::Watch(create)]), CallInput::Credit] {
        server.input(0, input);
        server.run(1);
    }

    let mut events_of_put = |key| {
        server.outputs.clear();
        server.solo.input(0, CallInput::open(HEAD, Request::Put(put(key, 1))));
        server.run(1);
        let events = server.outputs.len();
        server.input(0, CallInput::Credit);
        server.run(1);
        events
    };
    assert_eq!(events_of_put(1), 1);
    assert!((0..100).all(|_| events_of_put(2) == 0));
    assert_eq!(events_of_put(1), 1);
    assert_eq!((server.count("Lend"), server.count("Events")), (1, 9));
}

#[test]
fn an_offloaded_stream_responds_to_the_cancellation_of_a_compacted_watch() {
    let mut server = filled(ClientLimits::default(), 3, 1);
    let compact = pb::CompactionRequest { revision: 4, physical: false };
    server.solo.input(0, CallInput::open(HEAD, Request::Compact(compact)));
    server.run(1);

    let watch = |start_revision| {
        let key = put(1, 0).key;
        create(pb::WatchCreateRequest { key, start_revision, ..Default::default() })
    };
    let open = CallInput::open(HEAD, Request::Watch(Default::default()));
    for input in [open, CallInput::Messages(vec![watch(2), watch(0)])] {
        server.input(0, input);
        server.run(1);
    }
    for _ in 0..2 {
        server.input(0, CallInput::Credit);
        server.run(100);
    }
    assert_eq!((server.solo.service.watch_counts().open, server.count("Lend")), (1, 1));

    server.outputs.clear();
    server.input(0, CallInput::Messages(vec![cancel(0)]));
    server.run(1);
    let Some((_, CallOutput::More(Response::Watch(parts)))) = server.outputs.pop() else {
        panic!("the cancellation has no response")
    };
    let mut bytes = BytesMut::new();
    parts.0[0].put(&mut bytes, |_, _| {});
    let response = pb::WatchResponse::decode(bytes).unwrap();
    assert_eq!((response.watch_id, response.canceled, response.compact_revision), (0, true, 0));
}
