//! Tests the limits on the work and the memory that a request may use.

use super::*;
use crate::proto::etcdserverpb::Compare;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};

fn filled(format: StoreFormat, keys: usize, value: &str) -> Store {
    let mut store = Store::new(1, 128);
    store.apply(&Command::Upgrade(format));
    (0..keys).for_each(|key| store.replay(set(&format!("k{key:06}"), value)));
    store
}

fn prefix() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() }
}

fn reads(range: RangeRequest) -> TxnRequest {
    let success = vec![RequestOp { request: Some(Request::RequestRange(range)) }];
    TxnRequest { success, ..TxnRequest::default() }
}

fn outcome(
    store: &mut Store,
    request: &TxnRequest,
    mode: TxnResponseMode,
) -> Result<usize, StoreError> {
    let applied = store.begin(Command::Txn(Box::new(request.clone())), mode, u64::MAX);
    match applied.expect("it does not pause").result? {
        CommandEffect::Txn(response) => Ok(response.responses.len()),
        other => panic!("a transaction has the effect {other:?}"),
    }
}

#[test]
fn a_transaction_is_charged_for_what_it_visits_from_format_2_on() {
    let is_empty = Compare { key: "k".into(), range_end: "l".into(), ..Compare::default() };
    let all_exist = Compare { result: CompareResult::Greater.into(), ..is_empty.clone() };
    let cheap = TxnRequest { compare: vec![is_empty], ..reads(prefix()) };
    let costly =
        [reads(prefix()), TxnRequest { compare: vec![all_exist], ..TxnRequest::default() }];

    let mut store = filled(StoreFormat::VERSIONED, 70_000, "");
    assert_eq!(store.estimate_cost(&cheap, MAX_TXN_VISITS), None);
    assert_eq!(
        outcome(&mut store, &costly[0], TxnResponseMode::Build),
        Ok(1),
        "old logs have no limit"
    );
    assert_eq!(outcome(&mut store, &costly[0], TxnResponseMode::Skip), Ok(0), "no client waits");

    store.apply(&Command::Upgrade(StoreFormat::METERED_TXNS));
    assert_eq!(charge(&store, cheap.clone()), Some(1));
    assert_eq!(outcome(&mut store, &cheap, TxnResponseMode::Build), Ok(0));
    for request in &costly {
        for mode in [TxnResponseMode::Build, TxnResponseMode::Skip] {
            assert_eq!(outcome(&mut store, request, mode), Err(StoreError::LargeTxn));
        }
    }
}

#[test]
fn the_charge_does_not_depend_on_what_a_member_has_freed() {
    let mut store = filled(StoreFormat::LATEST, 2_000, "");
    store.apply(&delete_range(b'k', b'l'));
    store.apply(&set("k", ""));
    let revision = store.revision();
    store.apply(&Command::Compact(revision));
    (0..100).for_each(|_| drop(store.apply(&set("other", ""))));
    let request = reads(RangeRequest { revision: revision.0.cast_signed(), ..prefix() });
    assert_eq!(charge(&store, request.clone()), Some(2));
    assert_eq!(charge(&restored(&mut store), request), Some(2));
}

#[test]
fn a_range_may_begin_after_the_longest_key() {
    let longest = "k".repeat(MAX_KEY_BYTES);
    let range = RangeRequest { key: format!("{longest}\0").into(), ..prefix() };
    let mut store = filled(StoreFormat::VERSIONED, 0, "");
    store.apply(&set(&longest, ""));
    store.apply(&set("kz", ""));
    assert_eq!(check_range(&range), Ok(()));
    let mut reading = store.begin_read(range.clone()).expect("the present can be read");
    assert_eq!(store.advance_read(&mut reading, usize::MAX), Ok(true));
    assert_eq!(keys(&reading.response()), [b"kz"]);

    let command = Command::Txn(Box::new(reads(range)));
    assert_eq!(store.apply(&command).result, Err(StoreError::LongKey(MAX_KEY_BYTES + 1)));
    store.apply(&Command::Upgrade(StoreFormat::METERED_TXNS));
    assert!(store.apply(&command).result.is_ok());
}

#[test]
fn a_page_at_a_recent_revision_takes_one_step() {
    let mut store = filled(StoreFormat::LATEST, 50_000, "");
    let request =
        RangeRequest { limit: 10, revision: store.revision().0.cast_signed(), ..prefix() };
    let steps = |store: &mut Store, max_keys| {
        let mut reading = store.begin_read(request.clone()).expect("the revision is kept");
        let steps = (1..1_000).find(|_| store.advance_read(&mut reading, max_keys) == Ok(true));
        assert_eq!(reading.response().count, 50_000);
        steps
    };
    (0..50_000).for_each(|key| store.replay(set(&format!("k{key:06}"), "overwritten")));
    assert_eq!(steps(&mut store, 20), Some(1));
    for key in (0..50_000).step_by(100) {
        store.apply(&delete(&format!("k{key:06}")));
        store.apply(&set(&format!("k{key:06}a"), ""));
        store.apply(&set(&format!("k{key:06}b"), ""));
        store.apply(&set(&format!("z{key:06}"), ""));
    }
    assert_eq!(steps(&mut store, 2_000), Some(1));
    assert_eq!(steps(&mut store, 20), Some(1), "the count is remembered");
    store.page_counts.take();
    assert!(steps(&mut store, 20) > Some(3), "a count that takes long pauses");
}

#[test]
fn a_read_of_the_current_revision_restarts_when_its_versions_are_freed() {
    let mut store = filled(StoreFormat::LATEST, 10, "");
    let [mut present, mut past] = [0, 11].map(|revision| {
        let mut reading =
            store.begin_read(RangeRequest { revision, ..prefix() }).expect("it is kept");
        assert_eq!(store.advance_read(&mut reading, 2), Ok(false));
        reading
    });
    store.replay(delete("k000000"));
    store.replay(Command::Compact(store.revision()));
    store.cancel_views(ReaderKind::Client, 0);
    assert_eq!(store.advance_read(&mut past, 100), Err(StoreError::Compacted));
    assert_eq!(store.advance_read(&mut present, 100), Ok(true));
    assert_eq!(Ok(present.response()), all_at(&mut store, 0));
}

#[test]
fn what_is_deleted_and_compacted_is_gone_from_memory_and_from_snapshots() {
    let mut store = filled(StoreFormat::LATEST, 100, &"v".repeat(10_000));
    store.apply(&delete_range(b'k', b'l'));
    store.apply(&Command::Compact(store.revision()));
    let copy = restored(&mut store);
    while store.trim() {}
    for store in [&store, &copy] {
        assert_eq!((store.events.len(), store.memory_bytes()), (100, 100 * (48 + 8)));
    }
    store.discard_trailing_deletes();
    assert_eq!(restored(&mut store).memory_bytes(), 0);
    while store.trim() {}
    assert_eq!(store.memory_bytes(), 0);
}

#[test]
fn a_compaction_keeps_roughly_the_requested_amount_of_history() {
    let mut store = filled(StoreFormat::LATEST, 1_000, "");
    (0..1_000).for_each(|_| store.replay(set("k", &"v".repeat(1_000))));
    for mut store in [restored(&mut store), store] {
        store.replay(Command::Compact(store.compaction_target(500_000)));
        for bytes in [store.readable_history_bytes(), store.history_bytes()] {
            assert!((480_000..=500_008).contains(&bytes), "{bytes} bytes");
        }
    }
}

#[test]
fn defragmentation_moves_values_and_changes_nothing() {
    let mut store = filled(StoreFormat::LATEST, 5_000, "v");
    store.replay(Command::Compact(Revision(2_000)));
    let state = |store: &mut Store| (all_at(store, 0), store.history_hash(), store.memory_bytes());
    let before = state(&mut store);
    let old = store.get(b"k004999").cloned().expect("it is set");
    let mut next = Some(Vec::new());
    while let Some(start) = next {
        next = store.defragment(&start);
    }
    assert_eq!(state(&mut store), before);
    let new = store.get(b"k004999").expect("it is set");
    assert!(!new.ptr_eq(&old) && store.events.back().is_some_and(|event| event.ptr_eq(new)));
}

/// Returns a transaction with `operations` followed by a put, so that the limits for logged
/// transactions apply.
fn logged(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let put = Request::RequestPut(PutRequest { key: "a".into(), ..PutRequest::default() });
    let success = operations.into_iter().chain([put]).map(|it| RequestOp { request: Some(it) });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}

fn repeated(range: RangeRequest, times: usize) -> TxnRequest {
    logged(vec![Request::RequestRange(range); times])
}

/// Applies a transaction with frequent pauses. Returns its result and the work that it took.
fn work_of(
    store: &mut Store,
    txn: &TxnRequest,
    mode: TxnResponseMode,
) -> (Result<(), StoreError>, u64) {
    let began = store.work();
    let mut applied = store.begin(Command::Txn(Box::new(txn.clone())), mode, began + 100);
    while applied.is_none() {
        applied = store.resume(store.work() + 100);
    }
    (applied.expect("it has ended").result.map(drop), store.work() - began)
}

fn by_value(limit: i64) -> RangeRequest {
    let sort_order = SortOrder::Descend.into();
    let sort_target = SortTarget::Value.into();
    RangeRequest { sort_order, sort_target, limit, keys_only: true, ..prefix() }
}

#[test]
fn sorts_by_value_are_limited_at_admission_and_from_format_4_on_at_apply() {
    let mut store = filled(StoreFormat::LARGE_TXNS, 16, &"v".repeat(1 << 20));
    let few = repeated(by_value(0), 2);
    let many = repeated(by_value(0), 127);
    assert_eq!(store.check_uncharged_work(&few), Ok(()));
    assert_eq!(store.check_uncharged_work(&many), Err(StoreError::LargeTxn));
    let (result, work) = work_of(&mut store, &many, TxnResponseMode::Skip);
    assert_eq!(result, Ok(()), "old logs have no limit");
    assert!(work < 127 * 50, "a member without the client has sorted: {work} units");

    store.apply(&Command::Upgrade(StoreFormat::METERED_SORTS));
    for mode in [TxnResponseMode::Build, TxnResponseMode::Skip] {
        assert_eq!(work_of(&mut store, &few, mode).0, Ok(()));
        for request in [&many, &repeated(by_value(9), 127)] {
            let (result, work) = work_of(&mut store, request, mode);
            assert_eq!(result, Err(StoreError::LargeTxn));
            assert!(work < 3 * MAX_TXN_VISITS as u64, "{work} units");
            assert_eq!(outcome(&mut store, request, mode), Err(StoreError::LargeTxn));
        }
    }
    let mut only_reads = many;
    only_reads.success.pop();
    assert_eq!(outcome(&mut store, &only_reads, TxnResponseMode::Skip), Ok(0));
    let success = vec![RequestOp { request: Some(Request::RequestTxn(only_reads)) }];
    let nested = TxnRequest { success, ..TxnRequest::default() };
    assert_eq!(
        outcome(&mut store, &nested, TxnResponseMode::Skip),
        Err(StoreError::LargeTxn),
        "0.4.0 logs it"
    );
}

#[test]
fn a_compare_reads_no_more_of_a_value_than_its_request_has() {
    let mut store = filled(StoreFormat::LATEST, 16, &"v".repeat(1 << 20));
    let of = |range_end: &'static str, result: CompareResult| Compare {
        key: "k000000".into(),
        range_end: range_end.into(),
        target: CompareTarget::Value.into(),
        result: result.into(),
        target_union: Some(TargetUnion::Value("vv".into())),
    };
    for compare in [of("", CompareResult::Greater), of("l", CompareResult::NotEqual)] {
        let request = TxnRequest { compare: vec![compare; 128], ..logged([]) };
        let revision = store.revision();
        assert!(work_of(&mut store, &request, TxnResponseMode::Build).1 < 128 * 20);
        assert_eq!(store.revision(), revision.next(), "the compares hold");
    }
}

#[test]
fn tombstones_are_free_at_the_current_revision_and_limited_at_past_revisions() {
    let mut store = filled(StoreFormat::LATEST, 50_000, "");
    store.apply(&set("k999999", ""));
    let key = "k".into();
    let range_end = "k9".into();
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    let deletes = vec![Request::RequestDeleteRange(delete); 60];
    let page = RangeRequest { limit: 1, ..prefix() };
    let mut request = logged(deletes.into_iter().chain(vec![Request::RequestRange(page); 60]));
    assert_eq!(store.estimate_cost(&request, MAX_TXN_VISITS), None, "the deletes widen the reads");
    store.apply(&Command::Txn(Box::new(logged(request.success[0].request.clone()))));

    let result = CompareResult::Greater.into();
    let exists = Compare { key: "k".into(), range_end: "l".into(), result, ..Compare::default() };
    request.compare = vec![exists; 60];
    let (result, work) = work_of(&mut store, &request, TxnResponseMode::Build);
    assert!(result.is_ok() && work < 2 * 60 * 60, "{result:?} after {work} units");

    let present = store.revision().0.cast_signed();
    for revision in [present, present + 1] {
        let past = |times| repeated(RangeRequest { revision, limit: 1, ..prefix() }, times);
        assert!(store.estimate_cost(&past(1), 1_000).is_some_and(|it| it.keys > 50_000));
        assert_eq!(store.check_uncharged_work(&past(6)), Ok(()));
        assert_eq!(store.check_uncharged_work(&past(7)), Err(StoreError::LargeTxn));
    }
}

#[test]
fn a_read_tests_only_the_earlier_puts_that_it_finds() {
    let mut store = filled(StoreFormat::LATEST, 0, "");
    let key = |number| Bytes::from(format!("k{number}"));
    let put = |number| Request::RequestPut(PutRequest { key: key(number), ..Default::default() });
    let get = |n| Request::RequestRange(RangeRequest { key: key(n), ..Default::default() });
    let request = logged((0..2_000).map(put).chain((0..2_000).map(get)));
    let (result, work) = work_of(&mut store, &request, TxnResponseMode::Skip);
    assert!(result.is_ok() && work < 10_000, "{result:?} after {work} units");
}

#[test]
fn a_range_may_have_2_gib_of_keys_and_values() {
    let mut store = filled(StoreFormat::LATEST, 1, &"v".repeat(1 << 20));
    let version = store.get(b"k000000").cloned().expect("it is set");
    for (found, expected) in [(2046, Ok(true)), (2047, Err(StoreError::LargeResponse))] {
        let mut reading = store.begin_read(prefix()).expect("the present can be read");
        (0..found).for_each(|_| reading.results.add(&version, &prefix(), &store.work));
        assert_eq!(store.advance_read(&mut reading, usize::MAX), expected);
    }
}
