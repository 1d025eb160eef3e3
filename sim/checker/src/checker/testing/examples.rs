//! Tests the checker on small example histories for which the correct result is obvious.

use std::collections::BTreeMap;

use crate::checker::{AnomalyKind, HistoryAnomaly, check};
use crate::history::{
    CallResult, ClientCall, ClientHistory, ClientOperation, WorkloadKey, WorkloadValue,
};
use mokv::types::Revision;

const K: WorkloadKey = WorkloadKey(1);
const L: WorkloadKey = WorkloadKey(2);

/// Creates a history from `(call, invocation time, completion time, result)` tuples in any order.
/// Each operation gets its own client.
fn history(operations: &[(ClientCall, u64, u64, CallResult)]) -> ClientHistory {
    let mut operations: Vec<_> = (0..)
        .zip(operations)
        .map(|(client, (call, invoked_us, until_us, answer))| ClientOperation {
            client,
            call: *call,
            invoked_us: *invoked_us,
            returned: Some((*until_us, answer.clone())),
        })
        .collect();
    operations.sort_by_key(|operation| operation.invoked_us);
    ClientHistory { operations, ..ClientHistory::default() }
}

fn assert_rejected(operations: &[(ClientCall, u64, u64, CallResult)]) -> HistoryAnomaly {
    check(&history(operations)).expect_err("it is not linearizable")
}

fn assert_accepted(operations: &[(ClientCall, u64, u64, CallResult)]) {
    if let Err(violation) = check(&history(operations)) {
        panic!("{violation}");
    }
}

fn set(key: WorkloadKey, value: u64) -> ClientCall {
    ClientCall::Set { key, value: WorkloadValue(value) }
}

fn delete(key: WorkloadKey) -> ClientCall {
    ClientCall::Delete { key }
}

fn get(key: WorkloadKey) -> ClientCall {
    ClientCall::Get { key }
}

fn stale(key: WorkloadKey) -> ClientCall {
    ClientCall::StaleGet { key }
}

fn written(revision: u64) -> CallResult {
    CallResult::Written(Revision(revision))
}

fn found(value: u64, revision: u64) -> CallResult {
    CallResult::Read(Some((WorkloadValue(value), Revision(revision))))
}

fn nothing() -> CallResult {
    CallResult::Read(None)
}

fn listed(entries: &[(WorkloadKey, u64, u64)]) -> CallResult {
    let entries = entries.iter();
    let entries = entries.map(|(key, value, at)| (*key, (WorkloadValue(*value), Revision(*at))));
    CallResult::Listed(entries.collect::<BTreeMap<_, _>>())
}

#[test]
fn the_empty_history_is_accepted() {
    assert_accepted(&[]);
}

#[test]
fn a_read_during_a_write_may_find_either_value() {
    let writes = [(set(K, 1), 0, 1, written(1)), (set(K, 2), 10, 20, written(2))];
    let [first, second] = writes;
    assert_accepted(&[first.clone(), second.clone(), (get(K), 12, 14, found(1, 1))]);
    assert_accepted(&[first, second, (get(K), 12, 14, found(2, 2))]);
}

#[test]
fn two_reads_during_a_write_may_not_go_back() {
    let violation = assert_rejected(&[
        (set(K, 1), 0, 1, written(1)),
        (set(K, 2), 10, 20, written(2)),
        (get(K), 12, 13, found(2, 2)),
        (get(K), 14, 15, found(1, 1)),
    ]);
    let expected = "real time: revision 1 was read after revision 2, overwritten
  client 0: set k1 = v1, 0..1 us: revision 1
  client 1: set k1 = v2, 10..20 us: revision 2
  client 2: get k1, 12..13 us: v2 of revision 2
  client 3: get k1, 14..15 us: v1 of revision 1";
    assert_eq!(violation.to_string(), expected);
}

#[test]
fn operations_that_touch_in_time_may_have_overlapped() {
    assert_accepted(&[(set(K, 1), 0, 10, written(1)), (get(K), 10, 12, nothing())]);
    assert_rejected(&[(set(K, 1), 0, 10, written(1)), (get(K), 11, 12, nothing())]);
}

#[test]
fn revisions_follow_real_time_across_keys() {
    let violation =
        assert_rejected(&[(set(K, 1), 0, 1, written(2)), (set(L, 2), 5, 6, written(1))]);
    assert_eq!(violation.kind, AnomalyKind::RealTime);
}

#[test]
fn an_indeterminate_write_may_take_effect_late_or_never() {
    let lost = (set(K, 1), 0, 5, CallResult::Unknown);
    assert_accepted(&[lost.clone(), (get(K), 10, 11, nothing()), (get(K), 20, 21, found(1, 1))]);
    assert_accepted(&[lost.clone(), (get(K), 10, 11, nothing()), (set(L, 2), 20, 21, written(1))]);
    let back = [lost, (get(K), 10, 11, found(1, 1)), (get(K), 20, 21, nothing())];
    assert_eq!(assert_rejected(&back).kind, AnomalyKind::RealTime);
}

#[test]
fn one_indeterminate_delete_explains_one_missing_value() {
    let operations = [
        (set(K, 1), 0, 1, written(1)),
        (delete(K), 2, 3, CallResult::Unknown),
        (get(K), 10, 11, nothing()),
        (set(K, 2), 20, 21, written(3)),
        (get(K), 30, 31, nothing()),
    ];
    assert_accepted(&operations[..4]);
    let violation = assert_rejected(&operations);
    assert_eq!(violation.kind, AnomalyKind::Register(K));
    assert!(violation.explanation.ends_with("1 deletes of unknown fate considered"), "{violation}");
}

#[test]
fn an_indeterminate_delete_does_not_explain_an_earlier_read() {
    let violation = assert_rejected(&[
        (set(K, 1), 0, 1, written(1)),
        (get(K), 10, 11, nothing()),
        (delete(K), 12, 13, CallResult::Unknown),
    ]);
    assert_eq!(violation.kind, AnomalyKind::RealTime);
}

#[test]
fn a_write_that_took_effect_twice_leaves_a_gap_that_no_write_fits() {
    let twice = [(set(K, 1), 0, 1, written(1)), (set(K, 2), 10, 11, written(3))];
    let lost_before = [twice[0].clone(), (set(L, 9), 2, 3, CallResult::Unknown), twice[1].clone()];
    let lost_after = [twice[0].clone(), twice[1].clone(), (set(L, 9), 12, 13, CallResult::Unknown)];
    assert_eq!(assert_rejected(&twice).kind, AnomalyKind::Numbering);
    assert_eq!(assert_rejected(&lost_after).kind, AnomalyKind::Numbering);
    assert_accepted(&lost_before);
}

#[test]
fn an_indeterminate_write_fills_no_gap_where_its_key_was_read_unchanged() {
    let violation = assert_rejected(&[
        (set(K, 1), 0, 1, written(1)),
        (set(K, 2), 2, 3, CallResult::Unknown),
        (set(L, 3), 4, 5, written(3)),
        (get(K), 10, 11, found(1, 1)),
    ]);
    assert_eq!(violation.kind, AnomalyKind::Numbering);
}

#[test]
fn a_delete_of_a_missing_key_has_a_revision_too() {
    assert_accepted(&[
        (delete(K), 0, 1, written(1)),
        (delete(K), 2, 3, written(2)),
        (set(K, 1), 4, 5, written(3)),
        (get(K), 6, 7, found(1, 3)),
    ]);
}

#[test]
fn a_list_is_a_consistent_snapshot_of_all_keys() {
    let writes = [
        (set(K, 1), 0, 1, written(1)),
        (set(L, 2), 2, 3, written(2)),
        (set(K, 3), 10, 20, written(3)),
        (set(L, 4), 10, 20, written(4)),
    ];
    let with = |list: CallResult| [&writes[..], &[(ClientCall::List, 12, 18, list)]].concat();
    assert_accepted(&with(listed(&[(K, 1, 1), (L, 2, 2)])));
    assert_accepted(&with(listed(&[(K, 3, 3), (L, 2, 2)])));
    assert_accepted(&with(listed(&[(K, 3, 3), (L, 4, 4)])));
    // Each key alone may have had this value, but no snapshot contains revision 4 without
    // revision 3.
    assert_eq!(assert_rejected(&with(listed(&[(K, 1, 1), (L, 4, 4)]))).kind, AnomalyKind::List);
    assert_eq!(assert_rejected(&with(listed(&[(K, 1, 1)]))).kind, AnomalyKind::List);
}

#[test]
fn a_stale_read_may_be_old_but_not_invented() {
    let writes = [
        (set(K, 1), 0, 1, written(1)),
        (set(K, 2), 2, 3, written(2)),
        (set(K, 3), 4, 5, CallResult::NotDone),
        (set(K, 4), 20, 21, written(3)),
    ];
    let with = |read: CallResult| [&writes[..], &[(stale(K), 10, 11, read)]].concat();
    assert_accepted(&with(nothing()));
    assert_accepted(&with(found(1, 1)));
    assert_accepted(&with(found(2, 2)));
    assert_eq!(assert_rejected(&with(found(1, 2))).kind, AnomalyKind::Numbering);
    assert_eq!(assert_rejected(&with(found(3, 3))).kind, AnomalyKind::Phantom);
    assert_eq!(assert_rejected(&with(found(4, 3))).kind, AnomalyKind::Phantom);
    assert_eq!(assert_rejected(&with(found(5, 3))).kind, AnomalyKind::Phantom);
}

#[test]
fn later_operations_see_what_a_stale_read_returned() {
    let violation = assert_rejected(&[
        (set(K, 1), 0, 50, written(1)),
        (stale(K), 10, 11, found(1, 1)),
        (get(K), 20, 21, nothing()),
    ]);
    assert_eq!(violation.kind, AnomalyKind::RealTime);
}

#[test]
fn an_anomaly_is_reported_without_irrelevant_operations() {
    let mut operations = vec![(delete(K), 0, 1, CallResult::Unknown)];
    for at in 1..100 {
        operations.push((set(K, at), 10 * at, 10 * at + 1, written(at)));
        operations.push((get(K), 10 * at + 2, 10 * at + 3, found(at, at)));
    }
    // Both reads of the missing key need a delete, but there is only one indeterminate delete.
    operations.push((get(K), 2000, 2001, nothing()));
    operations.push((set(K, 200), 3000, 3001, written(101)));
    operations.push((get(K), 4000, 4001, nothing()));
    let violation = assert_rejected(&operations);
    assert_eq!(violation.kind, AnomalyKind::Register(K));
    assert!(violation.operations.len() <= 5, "{violation}");
}
