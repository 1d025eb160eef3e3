//! Tests of transactions and deletes that return more than apply allows.

use super::auth::{ROOT, grant, with_auth_and_limits};
use super::cost::txn_of;
use super::*;
use crate::prng::Prng;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::compare::CompareResult;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::store::{AuthError, CommandEffect, MAX_TXN_VISITS, ReaderKind, Store, StoreError};
use crate::types::{Command, StoreFormat};

/// Key counts and value sizes that exceed what apply may return: `MANY` by the number of keys, and
/// `HEAVY` by their size.
const MANY: (usize, usize) = (MAX_TXN_VISITS + 100, 1);
const HEAVY: (usize, usize) = (340, 100_000);

fn load(store: &mut Store, (keys, value_bytes): (usize, usize)) {
    for pb::PutRequest { key, value, .. } in (0..keys).map(|key| put(key, value_bytes + key % 3)) {
        store.replay(Command::Set { key, value });
    }
}

fn loaded(size: (usize, usize)) -> SoloCluster {
    let mut solo = SoloCluster::with_history(ClientLimits::default(), 1 << 30, 1 << 28).ready();
    load(solo.service.replica.tamper_with_store(), size);
    solo
}

/// Asserts that each response equals the one that apply gives in the old store format, which has no
/// limit.
fn assert_unlimited(size: (usize, usize), requests: impl IntoIterator<Item = pb::TxnRequest>) {
    let mut solo = loaded(size);
    let mut unlimited = Store::new(1, 128);
    unlimited.apply(&Command::Upgrade(StoreFormat::VERSIONED));
    load(&mut unlimited, size);
    for request in requests {
        let expected = unlimited.apply(&Command::Txn(Box::new(request.clone())));
        let result = solo.call(Request::Txn(request.clone())).map(|it: pb::TxnResponse| {
            assert_eq!(it.header.unwrap().revision.cast_unsigned(), expected.revision.0);
            CommandEffect::Txn(Box::new(pb::TxnResponse { header: Some(<_>::default()), ..it }))
        });
        assert!(result == expected.result.map_err(Error::from), "{:?}: {request:?}", result.err());
    }
    assert_frees_history(&mut solo);
}

fn assert_frees_history(solo: &mut SoloCluster) {
    let store = solo.service.replica.tamper_with_store();
    store.replay(Command::Txn(Box::new(txn_of([Operation::RequestDeleteRange(
        pb::DeleteRangeRequest { prev_kv: false, ..delete_all() },
    )]))));
    overwrite_and_compact(store);
    assert!(store.max_versions() < 10, "versions are still held");
}

fn overwrite_and_compact(store: &mut Store) {
    store.replay(Command::Set { key: put(1, 0).key, value: "new".into() });
    store.replay(Command::Compact(store.revision()));
}

fn delete_all() -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true }
}

fn reads(ranges: impl IntoIterator<Item = RangeRequest>) -> pb::TxnRequest {
    txn_of(ranges.into_iter().map(Operation::RequestRange))
}

fn all_versions(result: CompareResult) -> Vec<pb::Compare> {
    vec![pb::Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: result.into(),
        ..<_>::default()
    }]
}

impl SoloCluster {
    /// Takes the response chunks of the call in slot [`STREAM`], and calls `between` after each.
    fn parts(&mut self, mut between: impl FnMut(&mut SoloCluster, Response)) -> Result<(), Error> {
        loop {
            for (_, output) in self.run(1).into_iter().filter(|(call, _)| *call == id(STREAM)) {
                let (part, input) = match output {
                    CallOutput::More(part) => (part, CallInput::Credit),
                    CallOutput::Last(part) => (part, CallInput::Close),
                    CallOutput::End(result) => {
                        return result.map(|it| it.into_iter().for_each(|it| between(self, it)));
                    }
                    CallOutput::Receive => unreachable!("the call is unary"),
                };
                between(self, part);
                self.input(STREAM, input);
            }
        }
    }

    /// Opens a large delete, and commits `ahead` after apply has rejected that delete and before it
    /// is proposed again.
    fn delete_behind(&mut self, credential: CallerCredential, ahead: Request) {
        let head = CallHead { credential, ..HEAD };
        self.input(STREAM, CallInput::open(head, Request::DeleteRange(delete_all())));
        self.service.run_next(self.now_ms);
        assert_eq!(self.service.pending_writes(), 1);
        self.input(0, CallInput::open(CallHead { credential: ROOT, ..HEAD }, ahead));
    }
}

#[test]
fn a_transaction_that_only_reads_has_no_limit_of_its_own() {
    let sort_order = SortOrder::Descend.into();
    let sort_target = SortTarget::Value.into();
    let inner = reads([
        RangeRequest { sort_order, sort_target, keys_only: true, ..all_keys() },
        RangeRequest { revision: 200, limit: 150, ..all_keys() },
        RangeRequest { count_only: true, ..all_keys() },
        RangeRequest { min_mod_revision: i64::MAX, ..all_keys() },
    ]);
    let compare = all_versions(CompareResult::Equal);
    let inner = pb::TxnRequest { compare, success: Vec::new(), failure: inner.success };
    let nested = txn_of([
        Operation::RequestRange(all_keys()),
        Operation::RequestTxn(inner),
        Operation::RequestTxn(<_>::default()),
    ]);
    let compare = all_versions(CompareResult::Greater);
    let requests = [
        pb::TxnRequest { compare: compare.clone(), ..nested },
        pb::TxnRequest { compare, ..<_>::default() },
        reads([all_keys(), RangeRequest { revision: i64::MAX, ..all_keys() }]),
    ];
    assert_unlimited(MANY, requests.clone());
    assert_unlimited(HEAVY, requests);
}

#[test]
fn each_delete_of_a_transaction_returns_the_keys_that_the_earlier_ones_left() {
    let mut prng = Prng::new(1);
    for _ in 0..4 {
        let deletes = (0..12).map(|_| {
            let start = prng.below(40) as usize;
            let len = prng.below(8) as usize;
            let range_end = if len == 0 { Bytes::new() } else { put(start + len - 1, 0).key };
            let key = put(start, 0).key;
            let prev_kv = prng.below(3) > 0;
            Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv })
        });
        let rest = pb::DeleteRangeRequest { range_end: "\0".into(), ..delete_all() };
        let request = txn_of([
            Operation::RequestTxn(txn_of(deletes)),
            Operation::RequestPut(pb::PutRequest { key: "a".into(), ..<_>::default() }),
            Operation::RequestRange(RangeRequest { limit: 2, ..all_keys() }),
            Operation::RequestDeleteRange(rest),
            Operation::RequestDeleteRange(delete_all()),
        ]);
        assert_unlimited(HEAVY, [request]);
    }
}

#[test]
fn the_other_reads_of_a_transaction_with_writes_stay_limited() {
    let mut solo = loaded(HEAVY);
    let request =
        txn_of([Operation::RequestRange(all_keys()), Operation::RequestDeleteRange(delete_all())]);
    assert_eq!(solo.call::<()>(Request::Txn(request)), Err(StoreError::LargeTxn.into()));
    assert_eq!(solo.service.replica.store().len(), HEAVY.0);
    assert_frees_history(&mut solo);
}

#[test]
fn many_ranges_need_the_memory_of_one_and_see_one_revision_despite_compactions() {
    let mut solo =
        ready(ClientLimits { keys_per_slice: 16, chunk_bytes: 4000, ..ClientLimits::default() });
    solo.fill(2000, 1);
    let [one, many] = [1, 40].map(|count| {
        solo.input(STREAM, CallInput::open(HEAD, Request::Txn(reads(vec![all_keys(); count]))));
        allocation_counter::measure(|| solo.parts(|_, _| {}).unwrap()).bytes_max
    });
    assert!(many < one + 40 * 2000, "{many} bytes, and {one} for one range");

    let past = reads([RangeRequest { revision: 1500, ..all_keys() }]);
    solo.fill(10, 2);
    let request =
        Request::Txn(txn_of([Operation::RequestRange(all_keys()), Operation::RequestTxn(past)]));
    let expected = solo.call_all(HEAD, vec![request.clone()]);
    let mut bytes = BytesMut::new();
    solo.input(STREAM, CallInput::open(HEAD, request));
    let result = solo.parts(|solo, part| {
        part.put(&mut bytes, |_, _| {});
        overwrite_and_compact(solo.service.replica.tamper_with_store());
    });
    assert!(expected[0].is_ok() && expected == [result.map(|()| bytes)]);
}

#[test]
fn a_transaction_whose_versions_are_freed_starts_over_until_its_first_part() {
    let mut solo =
        ready(ClientLimits { keys_per_slice: 16, chunk_bytes: 4000, ..ClientLimits::default() });
    solo.fill(600, 1);
    let free = |solo: &mut SoloCluster| {
        overwrite_and_compact(solo.service.replica.tamper_with_store());
        solo.service.replica.tamper_with_store().cancel_views(ReaderKind::Client, 0);
    };
    let request = Request::Txn(reads(vec![RangeRequest { serializable: true, ..all_keys() }; 2]));
    for slices in [1, 10, 45, 70] {
        solo.input(STREAM, CallInput::open(HEAD, request.clone()));
        (0..slices).for_each(|_| solo.service.run_next(solo.now_ms));
        free(&mut solo);
        assert!(solo.read::<pb::TxnResponse>(0) == [solo.call(request.clone()).unwrap()]);
    }
    solo.input(STREAM, CallInput::open(HEAD, request));
    assert_eq!(solo.parts(|solo, _| free(solo)), Err(Error::ReadEnded));
}

#[test]
fn a_transaction_has_the_largest_response_of_a_range() {
    let request = Request::Txn(reads(vec![all_keys(); 64]));
    assert_eq!(loaded(HEAVY).call::<()>(request), Err(StoreError::LargeResponse.into()));
}

#[test]
fn a_large_delete_returns_its_keys_although_their_memory_is_wanted() {
    for size in [MANY, HEAVY] {
        let mut solo = loaded(size);
        let mut bytes = BytesMut::new();
        let before: RangeResponse = solo.call(Request::Range(all_keys())).unwrap();
        solo.delete_behind(CallerCredential::None, Request::Put(put(size.0, 1)));
        let result = solo.parts(|solo, part| {
            part.put(&mut bytes, |_, _| {});
            overwrite_and_compact(solo.service.replica.tamper_with_store());
            solo.service.replica.tamper_with_store().cancel_views(ReaderKind::Backup, 1 << 20);
        });
        assert_eq!(result, Ok(()));
        let mut response = pb::DeleteRangeResponse::decode(bytes).unwrap();
        assert_eq!(response.header.unwrap().revision, before.header.unwrap().revision + 2);
        assert_eq!(response.prev_kvs.pop().unwrap().key, put(size.0, 0).key);
        assert!(response.deleted == before.count + 1 && response.prev_kvs == before.kvs);
        assert_frees_history(&mut solo);
    }
}

#[test]
fn a_large_delete_returns_nothing_if_another_came_first() {
    let mut solo = loaded(HEAVY);
    let other = pb::DeleteRangeRequest { prev_kv: false, ..delete_all() };
    solo.delete_behind(CallerCredential::None, Request::DeleteRange(other));
    let response = solo.read::<pb::DeleteRangeResponse>(1).remove(0);
    assert_eq!((response.deleted, response.prev_kvs.len()), (0, 0));
}

#[test]
fn a_large_delete_needs_read_permission_and_is_never_reported_as_rejected_once_executed() {
    let (mut solo, alice) = with_auth_and_limits(ClientLimits::default());
    let puts = (0..HEAVY.0).map(|key| Request::Put(put(key, HEAVY.1))).collect();
    solo.call_all(CallHead { credential: ROOT, ..HEAD }, puts);
    let only_write = grant(Type::Write, "k", "l");
    solo.delete_behind(alice.clone(), only_write.clone());
    assert_eq!(solo.parts(|_, _| panic!("it has a part")), Err(AuthError::PermissionDenied.into()));
    assert_eq!(solo.service.replica.store().len(), HEAVY.0);

    solo.call_as(ROOT, grant(Type::Readwrite, "k", "l")).unwrap();
    let head = CallHead { credential: alice, ..HEAD };
    let mut parts = 0;
    solo.input(STREAM, CallInput::open(head, Request::DeleteRange(delete_all())));
    let result = solo.parts(|solo, _| {
        parts += 1;
        solo.input(0, CallInput::open(CallHead { credential: ROOT, ..HEAD }, only_write.clone()));
        solo.run(1);
    });
    let error = result.unwrap_err();
    let store = solo.service.replica.store();
    assert_eq!(error, Error::PrevKvsUnsent(store.revision().0, "PERMISSION_DENIED"));
    assert_eq!((error.outcome(), parts, store.len()), (WriteOutcome::Unknown, 1, 0));
}
