//! Tests adds, numeric comparisons, puts with a version, and the validation of the extensions.

use std::assert_matches;

use super::*;
use crate::proto::etcdserverpb::Compare;
use crate::proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::mokv::v1::{AddResponse, RenewRequest};

/// Applies an add, and returns its sum.
fn add(store: &mut Store, key: &str, amount: i64) -> Result<i64, StoreError> {
    let effect = store.apply(&txn_of([add_op(key, amount, None)])).result?;
    let CommandEffect::Txn(response) = effect else { panic!("{effect:?}") };
    match response.responses[0].response {
        Some(Response::ResponseAdd(AddResponse { sum, .. })) => Ok(sum),
        ref other => panic!("{other:?}"),
    }
}

/// Returns whether all numbers from `key` to `range_end` are less than `bound`.
fn is_below(
    store: &mut Store,
    (key, range_end): (&'static str, &'static str),
    bound: i64,
) -> Result<bool, StoreError> {
    let compare = vec![Compare {
        result: CompareResult::Less.into(),
        key: key.into(),
        range_end: range_end.into(),
        target_union: Some(TargetUnion::Number(bound)),
        ..Compare::default()
    }];
    let request = TxnRequest { compare, ..TxnRequest::default() };
    let effect = store.apply(&Command::Txn(Box::new(request))).result?;
    Ok(matches!(effect, CommandEffect::Txn(response) if response.succeeded))
}

fn not_a_number(key: &'static str) -> StoreError {
    StoreError::NotANumber(Box::new(key.into()))
}

#[test]
fn a_number_is_a_decimal_integer_with_optional_white_space() {
    let numbers = [
        (" 41\r\n", 41),
        ("\t-7", -7),
        ("+1", 1),
        ("007", 7),
        ("-0", 0),
        ("9223372036854775807", i64::MAX),
        ("-9223372036854775808", i64::MIN),
    ];
    let mut store = latest_format_store();
    for (text, number) in numbers {
        store.apply(&set("n", text));
        assert_eq!(add(&mut store, "n", 0), Ok(number), "{text:?}");
        assert_eq!(store.get(b"n").unwrap().value(), number.to_string().as_bytes());
    }

    for text in ["", " ", "-", "1.0", "1e3", "0x10", "1 2", "1\0", "\u{a0}1", "9223372036854775808"]
    {
        store.apply(&set("n", text));
        assert_eq!(add(&mut store, "n", -1), Err(not_a_number("n")), "{text:?}");
        assert_eq!(is_below(&mut store, ("n", ""), 0), Err(not_a_number("n")), "{text:?}");
    }
}

#[test]
fn a_failed_add_names_its_key_and_changes_nothing() {
    let mut store = latest_format_store();
    assert_eq!(add(&mut store, "high", i64::MAX), Ok(i64::MAX));
    assert_eq!(add(&mut store, "low", i64::MIN), Ok(i64::MIN));
    store.apply(&set("text", "seven"));
    let before = (store.revision(), store.history_hash());

    let overflow = |key: &'static str| StoreError::NumberOverflow(Box::new(key.into()));
    for (key, amount, error) in [
        ("high", 1, overflow("high")),
        ("low", -1, overflow("low")),
        ("text", 0, not_a_number("text")),
    ] {
        let command = txn_of([add_op("new", 1, Some(60)), add_op(key, amount, None)]);
        assert_eq!(store.apply(&command).result, Err(error));
        assert_eq!((store.revision(), store.history_hash()), before);
    }
}

#[test]
fn an_add_keeps_the_lease_of_its_key_and_sets_a_ttl_only_on_a_new_key() {
    let mut store = latest_format_store();
    store.apply(&set("old", "1"));
    store.apply(&txn_of([add_op("old", 1, Some(60)), add_op("new", 1, Some(60))]));
    store.apply(&Command::Lease(LeaseCommand::Tick(0)));
    store.apply(&Command::Lease(LeaseCommand::Tick(1_000)));
    let lease = lease_of(&store, "new");
    assert_matches!(lease, Some(Lease { left_ms: Some(59_000), kind: LeaseKind::Key, .. }));

    for ttl in [None, Some(60), Some(5)] {
        store.apply(&txn_of([add_op("new", 1, ttl)]));
        assert_eq!(lease_of(&store, "new"), lease, "{ttl:?}");
    }
    assert_eq!((add(&mut store, "new", 0), lease_of(&store, "old")), (Ok(4), None));
}

#[test]
fn a_comparison_orders_by_number_and_reads_a_missing_key_as_0() {
    let mut store = latest_format_store();
    for (key, value) in [("a", "9"), ("b", "10"), ("c", "text")] {
        store.apply(&set(key, value));
    }
    for (keys, bound, expected) in [
        (("a", ""), 10, Ok(true)),
        (("a", "c"), 10, Ok(false)),
        (("a", "c"), 11, Ok(true)),
        (("a", "d"), 11, Err(not_a_number("c"))),
        (("x", ""), 0, Ok(false)),
        (("x", ""), 1, Ok(true)),
        (("x", "z"), 1, Ok(true)),
    ] {
        assert_eq!(is_below(&mut store, keys, bound), expected, "{keys:?} < {bound}");
    }
}

#[test]
fn a_put_sets_the_version_and_only_a_creation_lacks_a_previous_value() {
    let mut store = latest_format_store();
    let filter = EventFilter { previous_after: Some(Revision(0)), ..EventFilter::default() };
    for (version, writes, has_previous) in
        [(Some(1 << 62), 1 << 62, false), (None, (1 << 62) + 1, true), (Some(1), 1, true)]
    {
        store.apply(&txn_of([put_op("k", PutRequest { version, ..PutRequest::default() })]));
        let stored = store.get(b"k").unwrap().clone();
        assert_eq!((stored.fields().writes, stored.fields().created), (writes, Revision(2)));
        assert_eq!(filter.wants_previous(&stored), has_previous, "{version:?}");
        assert_eq!(restored(&mut store).get(b"k"), Some(&stored));
    }
}

#[test]
fn invalid_extensions_are_rejected() {
    use StoreError::{DuplicateKey, InvalidTtl, InvalidVersion, TtlWithLease};
    let none = PutRequest::default;
    let put = |options| vec![put_op("k", options)];
    let delete_op = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };

    let mut store = latest_format_store();
    for (operations, error) in [
        (put(PutRequest { ttl: Some(0), ..none() }), InvalidTtl),
        (put(PutRequest { ttl: Some(Lease::MAX_TTL_S + 1), ..none() }), InvalidTtl),
        (put(PutRequest { ttl: Some(5), remaining_ttl: Some(6), ..none() }), InvalidTtl),
        (put(PutRequest { ttl: Some(5), remaining_ttl: Some(0), ..none() }), InvalidTtl),
        (put(PutRequest { remaining_ttl: Some(1), ..none() }), InvalidTtl),
        (put(PutRequest { ttl: Some(5), lease: 1, ..none() }), TtlWithLease),
        (put(PutRequest { ttl: Some(5), ignore_lease: true, ..none() }), TtlWithLease),
        (put(PutRequest { version: Some(0), ..none() }), InvalidVersion),
        (put(PutRequest { version: Some((1 << 62) + 1), ..none() }), InvalidVersion),
        (vec![add_op("k", 1, Some(-1))], InvalidTtl),
        (vec![add_op("k", 1, None), add_op("k", 1, None)], DuplicateKey),
        (vec![put_op("k", none()), add_op("k", 1, None)], DuplicateKey),
        (vec![Request::RequestDeleteRange(delete_op), add_op("k", 1, None)], DuplicateKey),
    ] {
        let command = txn_of(operations);
        assert_eq!(store.apply(&command).result, Err(error), "{command:?}");
    }
    assert_eq!((store.revision(), store.lease_count()), (Revision(1), 0));
}

#[test]
fn format_5_applies_no_extension() {
    let mut store = Store::new(1, 2);
    store.apply(&Command::Upgrade(StoreFormat(5)));
    for operation in [
        add_op("k", 1, None),
        put_op("k", PutRequest { ttl: Some(5), ..PutRequest::default() }),
        put_op("k", PutRequest { version: Some(5), ..PutRequest::default() }),
        Request::RequestRenew(RenewRequest { key: "k".into() }),
    ] {
        assert_eq!(store.apply(&txn_of([operation])).result, Err(StoreError::KeyNotFound));
    }
    assert_eq!(is_below(&mut store, ("k", ""), 1), Err(StoreError::KeyNotFound));
    assert_eq!((store.len(), store.lease_count()), (0, 0));
}
