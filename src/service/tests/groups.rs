//! Tests how workers group writes, on a server with four executors. The simulator tests the same
//! under faults.

use std::collections::BTreeMap;

use super::auth::{ROOT, enable_auth, revoke};
use super::shards::{Server, filled};
use super::*;
use crate::replica::{BackpressureReason, WriteKind};
use crate::store::AuthError::PermissionDenied;

/// A value size just below the maximum for a write that can join a group.
const VALUE_BYTES: usize = 8_000;

type Answers = BTreeMap<usize, Result<BytesMut, Error>>;

impl Server {
    /// Opens a put of each of these keys, in the slot with the key's number.
    pub(super) fn put(
        &mut self,
        head: &CallHead,
        keys: std::ops::Range<usize>,
        value_bytes: usize,
    ) {
        for key in keys {
            self.input(key, CallInput::open(head.clone(), Request::Put(put(key, value_bytes))));
        }
    }

    /// Lets time pass, and takes the encoded responses by slot.
    pub(super) fn answers_within(&mut self, elapsed_ms: u64) -> Answers {
        self.run(0);
        (0..elapsed_ms).for_each(|_| self.run(1));

        let mut answers = Answers::new();
        for (slot, output) in std::mem::take(&mut self.outputs) {
            let result = match output {
                CallOutput::End(result) => result,
                CallOutput::Last(response) => Ok(Some(response)),
                other => panic!("{other:?}"),
            };
            let mut bytes = BytesMut::new();
            result.iter().flatten().for_each(|response| response.put(&mut bytes, |_, _| {}));
            answers.insert(slot, result.map(|_| bytes));
        }
        answers
    }

    /// Returns the number of large puts that fill a lane's share of the replica.
    fn puts_in_share(&self) -> usize {
        let replica = self.solo.service.replica();
        replica.share_bytes(WriteKind::Value, self.solo.now_ms).div_ceil(VALUE_BYTES)
    }

    /// Returns the revision of a key, if it exists.
    fn revision_of(&self, key: usize) -> Option<u64> {
        let store = self.solo.service.replica().store();
        store.get(&put(key, 0).key).map(|version| version.revision().0)
    }
}

fn from(client: u8) -> CallHead {
    CallHead { client: [10, 0, 0, client].into(), ..HEAD }
}

fn get_op(key: usize) -> Operation {
    Operation::RequestRange(RangeRequest { key: put(key, 0).key, ..Default::default() })
}

/// Returns an update as Kubernetes sends it.
fn update(key: usize, revision: i64) -> Request {
    let compare = pb::Compare {
        key: put(key, 0).key,
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let [success, failure] = [Operation::RequestPut(put(key, 9)), get_op(key)]
        .map(|operation| vec![pb::RequestOp { request: Some(operation) }]);
    Request::Txn(pb::TxnRequest { compare: vec![compare], success, failure })
}

#[test]
fn grouped_writes_get_the_responses_of_single_ones() {
    let mut server = filled(ClientLimits::default(), 10, 5);
    let mut single = filled(ClientLimits::default(), 10, 5).solo;
    let grant = || Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 600, id: 7 });
    server.solo.call::<()>(grant()).unwrap();
    single.call::<()>(grant()).unwrap();

    let set = |key: &str| Request::Set(api::SetRequest { key: key.into(), value: "v".into() });
    let values = vec![
        Request::Put(put(0, 1)),
        Request::Put(pb::PutRequest { lease: 7, ..put(1, 1) }),
        Request::Put(pb::PutRequest { ignore_lease: true, ..put(1, 2) }),
        set("native"),
        update(2, server.revision_of(2).unwrap() as i64),
        update(3, 1),
        Request::Put(pb::PutRequest { lease: 8, ..put(4, 1) }),
        set(""),
    ];
    let delete = |key: &'static str| {
        Request::DeleteRange(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
    };
    let native_delete = || Request::Delete(api::DeleteRequest { key: "native".into() });
    let deletes = vec![delete("k00005"), delete("missing"), native_delete(), native_delete()];

    for (requests, errors) in [(values, 2), (deletes, 0)] {
        for (slot, request) in requests.iter().enumerate() {
            server.input(slot, CallInput::open(HEAD, request.clone()));
        }
        let answers = Vec::from_iter(server.answers_within(2).into_values());
        assert_eq!(answers.iter().filter(|answer| answer.is_err()).count(), errors);
        assert_eq!(answers, single.call_all(HEAD, requests));
    }
    assert_eq!((server.count("Written"), server.solo.grouped), (2, 10));
    assert!(server.solo.service.holds_no_resources());
}

#[test]
fn only_small_writes_of_single_keys_with_one_address_and_lane_form_a_group() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    server.put(&from(1), 0..1, 1);
    server.put(&from(2), 1..2, 1);
    server.put(&from(1), 2..3, VALUE_BYTES);
    server.input(
        3,
        CallInput::open(from(1), Request::Delete(api::DeleteRequest { key: "x".into() })),
    );
    server.put(&from(1), 4..6, 2 * VALUE_BYTES);
    let all = pb::DeleteRangeRequest { key: "x".into(), range_end: "y".into(), prev_kv: false };
    for slot in 6..8 {
        server
            .input(slot, CallInput::open(from(1), txn(Operation::RequestDeleteRange(all.clone()))));
    }

    assert_eq!(server.answers_within(2).into_values().flatten().count(), 8);
    assert_eq!(server.solo.grouped, 0);
}

#[test]
fn the_writes_of_an_address_keep_their_order_across_lanes_and_groups() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    let small = |key| Request::Put(put(key, 1));
    let delete = pb::DeleteRangeRequest { key: put(2, 0).key, ..Default::default() };
    let requests = [
        small(0),
        small(1),
        Request::Put(pb::PutRequest { prev_kv: true, ..put(1, 1) }),
        small(2),
        Request::DeleteRange(delete),
        small(2),
        Request::Put(put(3, VALUE_BYTES)),
        small(4),
        small(5),
    ];
    for (slot, request) in requests.into_iter().enumerate() {
        server.input(slot, CallInput::open(HEAD, request));
    }

    // Put and delete responses both begin with their header, so they can be decoded as a message
    // that has only a header.
    let revision = |bytes| pb::CompactionResponse::decode(bytes).unwrap().header.unwrap().revision;
    let revisions = Vec::from_iter(server.answers_within(2).into_values().flatten().map(revision));
    assert!(revisions.is_sorted_by(|one, next| one + 1 == *next), "{revisions:?}");
    assert_eq!((revisions.len(), server.solo.grouped), (9, 4));
}

#[test]
fn no_forbidden_write_of_a_group_reaches_the_log() {
    let mut server = filled(ClientLimits { bcrypt_cost: 4, ..ClientLimits::default() }, 0, 0);
    let credential;
    (server.solo, credential) = enable_auth(server.solo);
    let alice = CallHead { credential, ..HEAD };

    server.put(&alice, 0..5, 1);
    assert_eq!(server.answers_within(2).into_values().flatten().count(), 5);
    assert_eq!(server.solo.grouped, 5);

    let mut reads_secret = update(0, 1);
    if let Request::Txn(txn) = &mut reads_secret {
        txn.compare[0].key = "secret".into();
    }
    let writes_secret = Request::Put(pb::PutRequest { key: "secret".into(), ..put(0, 1) });
    for forbidden in [reads_secret, writes_secret] {
        server.put(&alice, 0..2, 1);
        server.input(2, CallInput::open(alice.clone(), forbidden));
        server.run_workers();
        assert_eq!(server.solo.service.pending_writes(), 2);

        let errors = server.answers_within(2).into_values().map(Result::err);
        assert_eq!(Vec::from_iter(errors), [None, None, Some(PermissionDenied.into())]);
    }
}

#[test]
fn apply_rejects_a_group_whose_user_has_just_lost_the_permission() {
    let mut server = filled(ClientLimits { bcrypt_cost: 4, ..ClientLimits::default() }, 0, 0);
    let credential;
    (server.solo, credential) = enable_auth(server.solo);

    server.solo.input(0, CallInput::open(CallHead { credential: ROOT, ..HEAD }, revoke("k", "l")));
    server.put(&CallHead { credential, ..HEAD }, 0..3, 1);
    server.run_workers();
    assert_eq!(server.solo.service.pending_writes(), 4);

    let answers = Vec::from_iter(server.answers_within(2).into_values());
    assert_eq!(answers, vec![Err(PermissionDenied.into()); 3]);
    assert_eq!(server.revision_of(0), None);
}

#[test]
fn a_group_enters_the_replica_in_parts_and_other_clients_are_served_between_them() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    let share = server.puts_in_share();
    server.put(&from(1), 0..3 * share, VALUE_BYTES);
    server.put(&from(2), 3 * share..3 * share + 4, VALUE_BYTES);
    server.run_workers();

    let service = &server.solo.service;
    assert_eq!(service.pending_writes(), 3 * share + 4);
    assert!(service.replica().pending_bytes() < (share + 1) * (VALUE_BYTES + 100));

    assert_eq!(server.answers_within(100).into_values().flatten().count(), 3 * share + 4);
    assert!(server.solo.grouped >= 3 * share + 3, "only the last of a turn may be alone");
    assert!(server.revision_of(3 * share + 3) < server.revision_of(share + 8));
    assert!(server.solo.service.holds_no_resources());
}

#[test]
fn writes_wait_one_by_one_once_the_waiting_groups_are_large() {
    let mut server =
        filled(ClientLimits { waiting_group_bytes: 0, ..ClientLimits::default() }, 0, 0);
    let share = server.puts_in_share();
    server.put(&HEAD, 0..2 * share, VALUE_BYTES);

    assert_eq!(server.answers_within(100).into_values().flatten().count(), 2 * share);
    assert!(server.solo.grouped <= share);
}

#[test]
fn a_cancelled_write_is_dropped_only_if_it_still_waits_and_the_others_keep_their_order() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    let share = server.puts_in_share();
    server.put(&HEAD, 0..3 * share, VALUE_BYTES);
    server.run_workers();

    let proposed = 1;
    let waiting = share + 5;
    server.input(proposed, CallInput::Cancel);
    server.input(waiting, CallInput::Cancel);
    server.run_workers();
    assert_eq!(server.solo.service.pending_writes(), 3 * share - 1);
    assert_eq!(server.answers_within(100).len(), 3 * share);

    // The last write before a flush may be sent alone instead of in a group, but it is still sent
    // last.
    let revisions = Vec::from_iter((0..3 * share).filter_map(|key| server.revision_of(key)));
    assert_eq!((server.revision_of(waiting), revisions.len()), (None, 3 * share - 1));
    assert!(revisions.is_sorted_by(|one, next| one + 1 == *next), "each is applied once");
    assert!(server.solo.service.holds_no_resources());
}

#[test]
fn each_waiting_write_keeps_its_own_deadline() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    server.solo.is_disk_hung = true;
    let share = server.puts_in_share();
    server.put(&HEAD, 10..10 + share, VALUE_BYTES);
    server.run_workers();

    for (key, timeout_ms) in [(0, Some(2_000)), (1, Some(1_000)), (2, None)] {
        server.put(&CallHead { timeout_ms, ..HEAD }, key..key + 1, VALUE_BYTES);
    }
    let refused = |slot| Answers::from([(slot, Err(OverloadCause::Backlog.into()))]);
    assert_eq!(server.answers_within(799), Answers::new());
    assert_eq!(server.answers_within(1), refused(1));
    assert_eq!(server.answers_within(1_000), refused(0));

    server.answers_within(1_000);
    let times = server.solo.logged[0].1.times;
    assert_eq!(times.backpressure, Some(BackpressureReason::Backlog));
    assert!(times.budget_ms >= 800, "{times:?}");
}

#[test]
fn each_write_of_a_rejected_group_gets_the_error() {
    let mut server = filled(ClientLimits::default(), 0, 0);
    server.solo.service.replica_input(crate::replica::ReplicaInput::Stop, server.solo.now_ms);
    server.put(&HEAD, 0..5, 1);

    let answers = Vec::from_iter(server.answers_within(1).into_values());
    assert_eq!(answers, vec![Err(Error::ShuttingDown); 5]);
}

#[test]
fn a_grouped_transaction_reserves_its_response() {
    let limits = ClientLimits { response_bytes: 100_000, ..ClientLimits::default() };
    let mut server = filled(limits, 20, 10_000);
    (0..20).for_each(|key| server.input(key, CallInput::open(HEAD, update(key, 1))));

    // The client reads no responses, so it is admitted only until it holds half of the response
    // budget.
    let first = server.answers_within(5);
    assert!((4..=6).contains(&first.len()), "{}", first.len());
    assert!(first.values().flatten().all(|response| response.len() > 10_000));

    first.keys().for_each(|slot| server.input(*slot, CallInput::Close));
    assert!(server.answers_within(5).len() > first.len());
}

#[test]
fn writes_that_are_audited_slow_or_counted_have_their_records() {
    let mut audited = filled(ClientLimits { audit_enabled: true, ..ClientLimits::default() }, 0, 0);
    audited.put(&HEAD, 0..5, 1);
    audited.answers_within(2);
    assert_eq!(audited.solo.logged.iter().filter(|it| it.0 == LogReason::Audit).count(), 5);

    let mut server = filled(ClientLimits::default(), 0, 0);
    server.put(&HEAD, 0..5, 1);
    server.run(301);
    assert_eq!(server.answers_within(2_000).into_values().flatten().count(), 5);
    let [(LogReason::Slow(4), record)] = &server.solo.logged[..] else {
        panic!("{:?}", server.solo.logged);
    };
    assert_eq!((record.times.total_ms(), server.solo.grouped), (301, 0));

    server.solo.top();
    server.run(1);
    server.put(&HEAD, 0..5, 1);
    assert_eq!((server.answers_within(2).len(), server.solo.grouped), (5, 0));
}
