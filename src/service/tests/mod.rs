//! Tests the service's calls on a cluster of one member, without a transport.

mod allocations;
mod auth;
mod await_auth;
mod browse;
mod cost;
mod counters;
mod denials;
mod expiring_keys;
mod forwarded;
mod groups;
mod large;
mod leases;
mod legacy_ttl;
mod locks;
mod plain_keys;
mod quotas;
mod records;
mod released_texts;
mod renewals;
mod servers;
mod shards;
mod watches;

use std::assert_matches;

use bytes::{Bytes, BytesMut};
use prost::Message;
use strum::VariantArray;

use super::testing::SoloCluster;
use super::*;
use crate::proto::api;
use crate::proto::etcdserverpb::request_op::Request as Operation;
use crate::proto::etcdserverpb::{self as pb, RangeRequest, RangeResponse};
use crate::proto::mokv::v1::{AddRequest, RenewRequest};
use crate::types::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

const HEAD: CallHead = CallHead {
    client: std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
    access: AccessLevel::Client,
    credential: CallerCredential::None,
    timeout_ms: None,
    requires_leader: false,
    copies_values: false,
    is_pipelined: false,
    backup_format: Some(crate::types::StoreFormat::LATEST),
    identity: None,
    request_bytes: 0,
    request_ms: 0,
};

/// The call slot for a test's long-lived stream. [`SoloCluster::call_all`] never uses it.
const STREAM: usize = 9999;

fn id(slot: usize) -> CallId {
    CallId { executor: 0, slot: slot as u32, generation: 0 }
}

fn ready(limits: ClientLimits) -> SoloCluster {
    SoloCluster::new(limits, 1 << 30).ready()
}

impl SoloCluster {
    fn input(&mut self, slot: usize, input: CallInput) {
        self.service.input(id(slot), input, self.now_ms);
    }

    /// Opens all calls at once, and returns their encoded responses.
    fn call_all(&mut self, head: CallHead, requests: Vec<Request>) -> Vec<Result<BytesMut, Error>> {
        let mut results: Vec<Result<_, Error>> = vec![Ok(BytesMut::new()); requests.len()];
        let mut open = requests.len();
        for (slot, request) in requests.into_iter().enumerate() {
            self.input(slot, CallInput::open(head.clone(), request));
        }
        while open > 0 {
            for (call, output) in self.run(1) {
                let slot = call.slot as usize;
                let (response, input) = match output {
                    CallOutput::More(response) => (Ok(Some(response)), CallInput::Credit),
                    CallOutput::Last(response) => (Ok(Some(response)), CallInput::Close),
                    CallOutput::Receive => (Ok(None), CallInput::Messages(Vec::new())),
                    CallOutput::End(result) => {
                        open -= 1;
                        (result, CallInput::Close)
                    }
                };
                match response {
                    Ok(Some(response)) => response.put(results[slot].as_mut().unwrap(), |_, _| {}),
                    Ok(None) => {}
                    Err(error) => results[slot] = Err(error),
                }
                self.input(slot, input);
            }
        }
        assert!(self.service.holds_no_resources());
        results
    }

    fn call<M: Message + Default>(&mut self, request: Request) -> Result<M, Error> {
        self.call_all(HEAD, vec![request]).remove(0).map(|bytes| M::decode(bytes).unwrap())
    }

    /// Reads the stream in slot [`STREAM`] until it is idle or has ended. Returns its messages.
    fn read<M: Message + Default>(&mut self, elapsed_ms: u64) -> Vec<M> {
        let mut bytes = BytesMut::new();
        let mut outputs = self.run(elapsed_ms);
        while !outputs.is_empty() {
            for (_, output) in outputs.into_iter().filter(|(call, _)| *call == id(STREAM)) {
                let response = match output {
                    CallOutput::More(response) | CallOutput::Last(response) => Some(response),
                    CallOutput::End(result) => result.unwrap(),
                    CallOutput::Receive => None,
                };
                let (mut chunks, mut rest) = Default::default();
                let prefix: WritePrefixFn =
                    |out, len| prost::encode_length_delimiter(len, out).unwrap();
                response.inspect(|it| it.put_sharing(&mut rest, prefix, &mut chunks));
                bytes.extend(chunks.into_iter().chain([rest.freeze()]));
            }
            self.input(STREAM, CallInput::Credit);
            outputs = self.run(1);
        }
        std::iter::from_fn(|| {
            (!bytes.is_empty()).then(|| M::decode_length_delimited(&mut bytes).unwrap())
        })
        .collect()
    }

    fn fill(&mut self, keys: usize, value_bytes: usize) {
        let puts = (0..keys).map(|key| Request::Put(put(key, value_bytes))).collect();
        assert!(self.call_all(HEAD, puts).iter().all(Result::is_ok));
    }
}

fn put(key: usize, value_bytes: usize) -> pb::PutRequest {
    let key = format!("k{key:05}").into();
    let value = vec![7; value_bytes].into();
    pb::PutRequest { key, value, ..Default::default() }
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn txn(operation: Operation) -> Request {
    let success = vec![pb::RequestOp { request: Some(operation) }];
    Request::Txn(pb::TxnRequest { success, ..Default::default() })
}

fn extended_txn(operations: impl IntoIterator<Item = Operation>) -> Request {
    let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    Request::ExtendedTxn(pb::TxnRequest { success, ..Default::default() })
}

fn add_op(key: &'static str, amount: i64) -> Operation {
    Operation::RequestAdd(AddRequest { key: key.into(), amount, ttl: None })
}

fn renew_op(key: &'static str) -> Operation {
    Operation::RequestRenew(RenewRequest { key: key.into() })
}

#[test]
fn only_administrators_change_the_members_or_the_leader() {
    let mut solo = ready(ClientLimits::default());
    let methods = Method::VARIANTS.iter().filter(|method| !method.is_endless());
    let refused = methods.filter(|method| {
        solo.call::<()>(method.decode(Bytes::new(), TxnLimits::DEFAULT).unwrap())
            == Err(Error::NotAdmin)
    });
    let refused: Vec<&str> = refused.map(AsRef::as_ref).collect();
    assert_eq!(
        refused,
        [
            "MemberRemove",
            "MemberAdd",
            "MemberUpdate",
            "MemberPromote",
            "MoveLeader",
            "Leave",
            "Remove",
            "TransferLeadership",
            "FinishUpgrade"
        ]
    );
}

#[test]
fn requests_are_accepted_up_to_their_limits() {
    let mut solo = ready(ClientLimits::default());
    let mut set = |key_bytes, value_bytes| {
        let key = "k".repeat(key_bytes);
        let value = vec![0; value_bytes].into();
        solo.call::<()>(Request::Set(api::SetRequest { key, value }))
    };
    assert_eq!((set(1, 0), set(MAX_KEY_BYTES, MAX_VALUE_BYTES)), (Ok(()), Ok(())));
    assert_eq!(set(0, 0), Err(Error::InvalidKey(0)));
    assert_eq!(set(MAX_KEY_BYTES + 1, 0), Err(Error::InvalidKey(MAX_KEY_BYTES + 1)));
    assert_eq!(set(1, MAX_VALUE_BYTES + 1), Err(Error::ValueTooLarge(MAX_VALUE_BYTES + 1)));
    // The delete itself is within the limit, but the transaction that wraps it is too large to be
    // logged.
    let range_end = vec![b'x'; TxnLimits::DEFAULT.bytes - 8].into();
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end, prev_kv: false };
    assert_eq!(solo.call::<()>(Request::DeleteRange(delete)), Err(Error::RequestTooLarge));
    let not_utf8 =
        Method::Get.decode(Bytes::from_static(&[0x0a, 1, 0xff]), TxnLimits::DEFAULT).unwrap_err();
    assert_eq!(not_utf8.status(ApiFamily::Native).reason, "MALFORMED_MESSAGE");
}

#[test]
fn concurrent_large_reads_wait_for_their_budget_and_are_complete() {
    let limits = ClientLimits {
        response_bytes: 100_000,
        chunk_bytes: 9000,
        keys_per_slice: 64,
        ..ClientLimits::default()
    };
    let mut solo = ready(limits);
    solo.fill(600, 100);
    let sort_order = pb::range_request::SortOrder::Descend.into();
    let ranges = [
        all_keys(),
        RangeRequest { limit: 500, revision: 551, ..all_keys() },
        RangeRequest { sort_order, keys_only: true, ..all_keys() },
        RangeRequest { min_mod_revision: 9999, ..all_keys() },
    ];
    for (range, expected) in ranges.into_iter().zip([(600, 600), (500, 550), (600, 600), (0, 600)])
    {
        let store = solo.service.replica.tamper_with_store();
        let mut at_once = store.begin_read(range.clone()).unwrap();
        assert!(store.advance_read(&mut at_once, usize::MAX).unwrap());
        let kvs = at_once.response().kvs;
        for result in solo.call_all(HEAD, vec![Request::Range(range); 100]) {
            let response = RangeResponse::decode(result.unwrap()).unwrap();
            assert_eq!((response.kvs.len(), response.count), expected);
            assert!(response.kvs == kvs);
        }
    }
}

#[test]
fn a_stalled_reader_keeps_its_budget_only_until_others_need_it() {
    let limits =
        ClientLimits { response_bytes: 30_000, chunk_bytes: 9000, ..ClientLimits::default() };
    let mut solo = ready(limits);
    solo.fill(600, 100);
    solo.input(0, CallInput::open(HEAD, Request::List(())));
    assert_matches!(solo.run(0)[..], [(_, CallOutput::More(_))]);
    assert!(solo.run(limits.max_unread_contended_ms).is_empty());

    solo.input(1, CallInput::open(CallHead { timeout_ms: Some(1000), ..HEAD }, Request::List(())));
    solo.input(2, CallInput::open(HEAD, Request::List(())));
    assert!(solo.run(0).is_empty());
    let early = solo.run(900);
    assert_matches!(early[..], [(call, CallOutput::End(Err(Error::Overloaded(_))))] if call == id(1));
    let late = solo.run(limits.max_unread_contended_ms);
    assert_matches!(late[..], [(_, CallOutput::End(Err(Error::Unread))), (_, CallOutput::More(_))]);
    solo.input(2, CallInput::Close);
    assert!(solo.service.holds_no_resources());
}

#[test]
fn large_updates_wait_for_memory() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 16 << 20).ready();
    solo.fill(110, 100_000);
    let update =
        |key| txn(Operation::RequestPut(pb::PutRequest { prev_kv: true, ..put(key, 100_000) }));
    let results = solo.call_all(HEAD, (0..400).map(|number| update(number % 110)).collect());
    assert_eq!(results.into_iter().find_map(Result::err), None);
}

#[test]
fn writes_in_flight_that_take_the_memory_are_overload_and_no_full_store() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 16 << 20).ready();
    solo.fill(110, 100_000);
    solo.is_disk_hung = true;
    for slot in 0..30 {
        solo.input(
            slot,
            CallInput::open(
                CallHead { timeout_ms: Some(1_000), ..HEAD },
                Request::Put(put(0, 100_000)),
            ),
        );
        assert!(solo.run(1).is_empty());
    }

    let ended = solo.run(900);
    assert!(!ended.is_empty());
    for (_, output) in ended {
        assert_matches!(output, CallOutput::End(Err(Error::Overloaded(OverloadCause::Memory))));
    }

    solo.run(1_000);
    let reasons = Vec::from_iter(solo.logged.iter().map(|(_, it)| it.times.backpressure));
    assert_eq!(
        reasons,
        [Some(crate::replica::BackpressureReason::Memory)],
        "the log of slow calls"
    );
}

#[test]
fn a_cancelled_write_that_waits_for_the_window_is_not_applied_and_small_ones_pass() {
    let mut solo = ready(ClientLimits::default());
    for (slot, bytes) in [300_000, 300_000, 300_000, 1].into_iter().enumerate() {
        solo.input(slot, CallInput::open(HEAD, Request::Put(put(slot, bytes))));
    }
    solo.input(1, CallInput::Cancel);

    let ended = (0..3).flat_map(|_| solo.run(1)).map(|(call, _)| call.slot);
    assert_eq!(Vec::from_iter(ended), [1, 0, 3, 2]);
    assert!(solo.service.replica().get(b"k00001").is_none() && solo.service.holds_no_resources());
}

#[test]
fn a_delete_passes_values_that_wait_for_memory_and_may_use_their_budgets() {
    let mut solo = SoloCluster::new(
        ClientLimits { response_bytes: 600_000, ..ClientLimits::default() },
        16 << 20,
    )
    .ready();
    solo.fill(110, 100_000);
    solo.service.replica_input(crate::replica::ReplicaInput::ResidentMemory(17 << 20), solo.now_ms);

    // With `prev_kv`, each put reserves response memory, and one client's budget allows only a few
    // of them.
    let update = |key| Request::Put(pb::PutRequest { prev_kv: true, ..put(key, 1) });
    (0..8).for_each(|slot| solo.input(slot, CallInput::open(HEAD, update(slot))));
    assert!(solo.run(1).is_empty());
    let delete =
        pb::DeleteRangeRequest { key: "k00100".into(), prev_kv: true, ..Default::default() };
    solo.input(8, CallInput::open(HEAD, Request::DeleteRange(delete)));
    let outputs = Vec::from_iter((0..20).flat_map(|_| solo.run(1)));
    assert_matches!(outputs[..], [(call, CallOutput::Last(_))] if call == id(8), "{outputs:?}");
    solo.input(8, CallInput::Close);

    solo.service.replica_input(crate::replica::ReplicaInput::ResidentMemory(0), solo.now_ms);
    let mut open = 8;
    while open > 0 {
        for (call, output) in solo.run(1) {
            match output {
                CallOutput::Last(_) => solo.input(call.slot as usize, CallInput::Close),
                CallOutput::End(Ok(None)) => open -= usize::from(call != id(8)),
                other => panic!("{other:?}"),
            }
        }
    }
    assert!(solo.service.holds_no_resources());
}

#[test]
fn a_full_store_raises_an_alarm_that_clears_after_a_delete() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 16 << 20).ready();
    let signs = |solo: &mut SoloCluster| {
        let list: pb::AlarmResponse = solo.call(Request::Alarm(Default::default())).unwrap();
        let status: pb::StatusResponse =
            solo.call(Request::EtcdStatus(Default::default())).unwrap();
        assert!(status.db_size > 0 && status.db_size_quota == 16 << 20);
        (list.alarms.iter().map(pb::AlarmMember::alarm).collect::<Vec<_>>(), status.errors.concat())
    };
    assert_eq!(signs(&mut solo), (vec![], String::new()));
    let error = (0..200).find_map(|key| solo.call::<()>(Request::Put(put(key, 100_000))).err());
    assert_eq!(error, Some(Error::MemoryFull));
    assert_eq!(signs(&mut solo), (vec![pb::AlarmType::Nospace], "memberID:1 alarm:NOSPACE".into()));
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    solo.call::<()>(Request::DeleteRange(delete)).unwrap();
    solo.fill(10, 100_000);
    assert_eq!(signs(&mut solo), (vec![], String::new()));
}

#[test]
fn a_server_without_a_cluster_lists_no_members_and_honours_hasleader() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 1 << 30);
    let refused = solo.call::<()>(Request::MemberList(Default::default())).unwrap_err();
    assert_eq!(refused.status(ApiFamily::Native).reason, "NOT_A_MEMBER");
    let mut solo = SoloCluster::new(ClientLimits::default(), 1 << 30);
    let status = vec![Request::EtcdStatus(Default::default())];
    let results = solo.call_all(CallHead { requires_leader: true, ..HEAD }, status);
    assert_eq!(results, [Err(Error::NotAMember)]);
}

#[test]
fn only_a_serializable_transaction_is_answered_without_a_read_index() {
    let mut solo = ready(ClientLimits::default());
    for serializable in [true, false] {
        let range = RangeRequest { serializable, ..all_keys() };
        solo.input(0, CallInput::open(HEAD, txn(Operation::RequestRange(range))));
        let action = solo.service.poll();
        assert_eq!(
            matches!(action, Some(ServiceAction::Output(_, CallOutput::End(Ok(_))))),
            serializable
        );
    }
}

#[test]
fn a_draining_server_is_not_ready_and_still_takes_writes() {
    let mut solo = ready(ClientLimits::default());
    solo.service.drain(solo.now_ms);
    assert!(!solo.service.is_ready());
    solo.fill(3, 1);
}

#[test]
fn errors_of_membership_have_the_codes_and_texts_of_etcd() {
    let requests = vec![
        Request::MemberRemove(pb::MemberRemoveRequest { id: 9 }),
        Request::MoveLeader(pb::MoveLeaderRequest { target_id: 9 }),
    ];
    let results = ready(ClientLimits::default())
        .call_all(CallHead { access: AccessLevel::Admin, ..HEAD }, requests);
    let statuses = results.into_iter().map(|result| result.unwrap_err().status(ApiFamily::Etcd));
    let expected = [
        (GrpcCode::NotFound, "etcdserver: member not found".to_owned()),
        (GrpcCode::FailedPrecondition, "etcdserver: bad leader transferee".to_owned()),
    ];
    assert_eq!(statuses.map(|status| (status.code, status.message)).collect::<Vec<_>>(), expected);
}

#[test]
fn the_parts_of_a_streamed_range_add_up_to_its_response() {
    let mut solo =
        ready(ClientLimits { chunk_bytes: 9000, keys_per_slice: 64, ..ClientLimits::default() });
    solo.fill(600, 100);
    for range in [
        all_keys(),
        RangeRequest { limit: 500, revision: 551, ..all_keys() },
        RangeRequest { range_end: "k00300".into(), keys_only: true, limit: 300, ..all_keys() },
        RangeRequest { count_only: true, limit: 1, ..all_keys() },
        RangeRequest { range_end: "".into(), ..all_keys() },
        RangeRequest { revision: 9999, ..all_keys() },
    ] {
        let streamed = solo.call::<pb::RangeStreamResponse>(Request::RangeStream(range.clone()));
        assert_eq!(streamed.map(|it| it.range_response.unwrap()), solo.call(Request::Range(range)));
    }
}

#[test]
fn an_unread_backup_delays_no_large_read() {
    let mut solo = ready(ClientLimits::new(0, 1));
    solo.fill(8, 1 << 20);
    solo.input(0, CallInput::open(HEAD, Request::Snapshot(Default::default())));
    solo.input(STREAM, CallInput::open(HEAD, Request::Range(all_keys())));
    assert_eq!(solo.read::<RangeResponse>(0)[0].kvs.len(), 8);
}

#[test]
fn the_fields_of_maintenance_are_filled_as_in_etcd() {
    let mut solo = ready(ClientLimits::default());
    let hash_kv = || Request::HashKv(pb::HashKvRequest::default());

    let empty: pb::HashKvResponse = solo.call(hash_kv()).unwrap();
    let whole: pb::HashResponse = solo.call(Request::Hash(pb::HashRequest {})).unwrap();
    assert_eq!((empty.hash, whole.hash, empty.compact_revision), (1, 1, -1));

    solo.fill(2, 3);
    let compaction = pb::CompactionRequest { revision: 2, physical: false };
    solo.call::<()>(Request::Compact(compaction)).unwrap();
    let filled: pb::HashKvResponse = solo.call(hash_kv()).unwrap();
    // The hash must stay equal to the one that release 0.10.0 returns.
    assert_eq!((filled.hash, filled.compact_revision), (1_848_274_107, 2));

    let defragmented = solo.call(Request::Defragment(pb::DefragmentRequest {}));
    assert_eq!(defragmented, Ok(pb::DefragmentResponse { header: None }));
}
