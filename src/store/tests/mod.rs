//! Unit and property tests of the store. In addition, the simulator compares the store's responses
//! with those of a simple model.

mod imported;
mod key_leases;
mod limits;
mod numbers;
mod pages;
mod quotas;
mod recovery;
mod resume;
mod work;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use crate::proto::mokv::v1::AddRequest;
use crate::types::{Lease, LeaseCommand, LeaseKind, PrefixQuota};

fn latest_format_store() -> Store {
    let mut store = Store::new(1, 2);
    store.apply(&Command::Upgrade(StoreFormat::LATEST));
    store
}

fn set(key: &str, value: &str) -> Command {
    Command::Set { key: Bytes::from(key.to_owned()), value: Bytes::from(value.to_owned()) }
}

fn delete(key: &str) -> Command {
    Command::Delete { key: Bytes::from(key.to_owned()) }
}

fn delete_range(start: u8, end: u8) -> Command {
    let key = Bytes::from(vec![start]);
    let range_end = Bytes::from(vec![end]);
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    txn_of([Request::RequestDeleteRange(delete)])
}

/// Returns a transaction without compares.
fn txn_of(operations: impl IntoIterator<Item = Request>) -> Command {
    let success = operations.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() }))
}

fn add_op(key: &str, amount: i64, ttl: Option<i64>) -> Request {
    Request::RequestAdd(AddRequest { key: key.to_owned().into(), amount, ttl })
}

/// Returns a put of `key` with the other fields of `options`.
fn put_op(key: &str, options: PutRequest) -> Request {
    Request::RequestPut(PutRequest { key: key.to_owned().into(), ..options })
}

/// Returns the lease of a key that exists.
fn lease_of(store: &Store, key: &str) -> Option<Lease> {
    store.lease(store.get(key.as_bytes()).expect("the key exists").lease()?)
}

fn all_at(store: &mut Store, revision: u64) -> Result<RangeResponse, StoreError> {
    let everything = Bytes::from_static(&[0]);
    let request = RangeRequest {
        key: everything.clone(),
        range_end: everything,
        revision: revision.cast_signed(),
        ..RangeRequest::default()
    };
    let mut reading = store.begin_read(request)?;
    assert!(store.advance_read(&mut reading, usize::MAX)?);
    Ok(reading.response())
}

/// Returns the number of key visits that a transaction is charged for, or `None` if it is rejected.
/// Planning pauses at every opportunity, which must not affect the charge.
fn charge(store: &Store, request: TxnRequest) -> Option<usize> {
    let mut planner = txn::planner::TxnPlanner::new(request, TxnResponseMode::Skip, store);
    while !planner.advance(store, 0).ok()? {}
    Some(MAX_TXN_VISITS - planner.visits_left)
}

fn keys(response: &RangeResponse) -> Vec<&[u8]> {
    response.kvs.iter().map(|item| &item.key[..]).collect()
}

/// Copies a store by writing a snapshot in small pages, and loading it into a new store.
fn restored(store: &mut Store) -> Store {
    let mut copy = Store::new(2, 2);
    copy.begin_load(store.revision(), store.history_start());
    let mut view = store.open_snapshot(ReaderKind::Snapshot);
    loop {
        let page = store.next_page(&mut view, 20).expect("the view is open");
        copy.load_leases(&page.leases);
        page.section.into_iter().for_each(|part| copy.load_section(part));
        copy.load(&messages(&page.versions, KeyValueContent::Full));
        if page.is_last {
            store.close(&view);
            copy.finish_load();
            return copy;
        }
    }
}

#[test]
fn the_first_change_of_an_empty_store_has_revision_2() {
    let mut store = latest_format_store();
    assert_eq!(store.revision(), Revision(1));
    assert_eq!(store.apply(&delete("a")).result, Ok(CommandEffect::Unchanged));
    assert_eq!(store.apply(&set("a", "1")).revision, Revision(2));
    assert_eq!(store.apply(&delete("a")).revision, Revision(3));
}

#[test]
fn a_compacted_store_can_be_read_from_that_revision_on() {
    let mut store = latest_format_store();
    for command in [set("a", "1"), set("a", "2"), set("b", "3"), delete("a")] {
        store.apply(&command);
    }
    let compact = |store: &mut Store, at| store.apply(&Command::Compact(Revision(at))).result;
    assert_eq!(compact(&mut store, 6), Err(StoreError::FutureRevision));
    assert_eq!(compact(&mut store, 4), Ok(CommandEffect::Unchanged));
    assert_eq!(compact(&mut store, 4), Err(StoreError::Compacted));
    while store.trim() {}
    assert_eq!(all_at(&mut store, 3), Err(StoreError::Compacted));
    assert_eq!(keys(&all_at(&mut store, 4).expect("it is kept")), [b"a", b"b"]);
    assert_eq!(keys(&all_at(&mut store, 5).expect("it is the latest")), [b"b"]);
}

#[test]
fn a_view_pins_its_versions_until_it_is_closed_or_cancelled() {
    let mut store = latest_format_store();
    store.apply(&set("a", "1"));
    let mut views = [(); 2].map(|()| store.open_view(None).expect("the present can be read"));
    store.apply(&set("a", "2"));
    store.apply(&Command::Compact(Revision(3)));
    while store.trim() {}
    let page = store.next_page(&mut views[0], 1).expect("the view is open");
    assert_eq!(page.versions[0].value(), b"1");
    store.cancel_views(ReaderKind::Client, 0);
    assert_eq!(store.next_page(&mut views[1], 1), None);
}

#[test]
fn a_backup_keeps_only_the_versions_that_it_has_yet_to_read_or_retains() {
    for (is_retained, kept) in [(false, [2, 1, 0]), (true, [3; 3])] {
        let mut store = latest_format_store();
        let overwrite = |store: &mut Store| {
            ["a", "b", "c"].into_iter().for_each(|key| store.replay(set(key, "value")));
            store.replay(Command::Compact(store.revision()));
        };
        overwrite(&mut store);
        let bytes = store.get(b"a").unwrap().memory_bytes();
        let mut view = store.open_snapshot(ReaderKind::Backup);
        if is_retained {
            store.retain_pages(&view);
        }
        for (key, kept) in [b"a", b"b", b"c"].into_iter().zip(kept) {
            let mut versions =
                std::iter::from_fn(|| store.next_page(&mut view, 1)).flat_map(|it| it.versions);
            let version = versions.next().unwrap();
            assert_eq!((version.key(), version.fields().writes), (&key[..], 1));
            (0..100).for_each(|_| overwrite(&mut store));
            assert_eq!(
                (store.pinned_bytes(), store.history_bytes()),
                (kept * bytes, size_of::<Version>())
            );
        }
        store.cancel_views(ReaderKind::Backup, 1);
        assert_eq!((store.is_open(&view), store.pinned_bytes()), (!is_retained, 0));
    }
}

#[test]
fn a_large_delete_is_freed_after_the_next_write_and_cancels_no_current_view() {
    let mut store = latest_format_store();
    for key in ["a", "b", "c", "d"] {
        store.apply(&set(key, "1"));
    }
    store.apply(&delete_range(b'a', b'e'));
    while store.trim() {}
    let compact =
        |store: &mut Store| store.apply(&Command::Compact(store.compaction_target(0))).result;
    assert_eq!(compact(&mut store), Ok(CommandEffect::Unchanged));
    assert_eq!(store.compacted(), store.revision());
    let mut view = store.open_view(None).expect("the present can be read");
    store.cancel_views(ReaderKind::Client, 0);
    assert!(store.next_page(&mut view, 1).is_some());
    store.close(&view);
    store.apply(&set("e", "1"));
    assert_eq!(compact(&mut store), Ok(CommandEffect::Unchanged));
    while store.trim() {}
    assert_eq!(store.events.len(), 1);
}

#[test]
fn a_range_that_pauses_shows_one_revision() {
    let mut store = latest_format_store();
    for key in ["a", "b", "c", "d"] {
        store.apply(&set(key, "1"));
    }
    let key = Bytes::from_static(b"a");
    let request = RangeRequest { key, range_end: "z".into(), limit: 3, ..RangeRequest::default() };
    let mut reading = store.begin_read(request).expect("the present can be read");
    assert_eq!(store.advance_read(&mut reading, 2), Ok(false));
    store.apply(&delete("c"));
    store.apply(&Command::Compact(Revision(6)));
    while store.trim() {}
    assert_eq!(store.advance_read(&mut reading, 100), Ok(true));
    let response = reading.response();
    assert_eq!(
        (keys(&response), response.count, response.more),
        (vec![&b"a"[..], b"b", b"c"], 4, true)
    );
    assert!(store.retention.pins.is_empty());
}

#[test]
fn a_transaction_may_not_visit_all_keys_again_and_again() {
    let mut store = latest_format_store();
    for key in 0..2_000 {
        store.apply(&set(&format!("{key:04}"), "v"));
    }
    let cost = |store: &Store, request, times| {
        let operation = RequestOp { request: Some(request) };
        charge(store, TxnRequest { success: vec![operation; times], ..TxnRequest::default() })
    };
    let read = |count_only, revision| {
        let key = "0".into();
        let range_end = "9".into();
        let range =
            RangeRequest { key, range_end, count_only, revision, ..RangeRequest::default() };
        Request::RequestRange(range)
    };
    assert_eq!(cost(&store, read(true, 0), 1_000), Some(2_000), "counts are known");
    assert_eq!(cost(&store, read(false, 0), 1_000), None);
    assert_eq!(cost(&store, read(false, 0), 20), Some(20 * (2 + 2_000)));
    let delete = |prev_kv| {
        let key = "0".into();
        let range_end = "9".into();
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
    };
    assert_eq!(cost(&store, delete(false), 1_000), Some(0), "a delete can pause");
    assert_eq!(cost(&store, delete(true), 100), None);

    store.apply(&delete_range(b'0', b'9'));
    assert_eq!(cost(&store, read(true, 1_500), 1_000), None);
    assert_eq!(cost(&store, read(false, 0), 1_000), Some(1_000), "no key is left");

    let get = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    store.apply(&set("key", "small"));
    assert_eq!(cost(&store, Request::RequestRange(get.clone()), 100), Some(0));
    store.apply(&set("key", &"large".repeat(1 << 18)));
    assert_eq!(cost(&store, Request::RequestRange(get), 10), Some(10 * 2_560));
}

#[test]
fn values_that_are_not_sent_do_not_count_as_a_part_of_the_response() {
    let mut store = latest_format_store();
    store.apply(&set("key", &"large".repeat(1_000)));
    for (keys_only, expected) in [(false, 5_000..5_200), (true, 3..200)] {
        let request = RangeRequest { key: "key".into(), keys_only, ..RangeRequest::default() };
        let mut reading = store.begin_read(request).expect("the present can be read");
        assert!(store.advance_read(&mut reading, 1).expect("it is small"));
        assert!(expected.contains(&reading.max_encoded_bytes()));
    }
}

#[test]
fn a_transaction_may_not_read_what_it_puts_again_and_again() {
    let mut store = latest_format_store();
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let put = PutRequest { key: "a".into(), value, ..PutRequest::default() };
    let mut read_after_put = |times: usize| {
        let range = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let mut requests = vec![Request::RequestRange(range); times];
        requests[0] = Request::RequestPut(put.clone());
        let success = requests.into_iter().map(|request| RequestOp { request: Some(request) });
        let request = TxnRequest { success: success.collect(), ..TxnRequest::default() };
        store.apply(&Command::Txn(Box::new(request))).result.map(|_| ())
    };
    assert_eq!(read_after_put(100), Err(StoreError::LargeTxn));
    assert_eq!(read_after_put(3), Ok(()));
}

#[test]
fn many_deletes_of_ranges_never_pile_up() {
    let mut store = latest_format_store();
    for round in 0..200u16 {
        for key in 0..1000u16 {
            store.apply(&set(&format!("b{key}-{round}"), "v"));
        }
        store.apply(&delete_range(b'a', b'c'));
        assert_eq!((store.len(), store.get(b"b7-0")), (0, None));
        store.apply(&Command::Compact(store.revision()));
        store.trim();
        assert!(store.events.len() < 10_000, "{} events in round {round}", store.events.len());
    }
    while store.trim() {}
    assert_eq!(store.newest.get(b"b7-0"), None, "its delete is trimmed");
}

#[test]
fn a_response_is_the_same_in_parts_and_with_a_limit_only_the_first_keys_are_kept() {
    let mut store = latest_format_store();
    for key in 0..100 {
        store.apply(&set(&format!("{key:02}"), &format!("{:02}", key * 37 % 100)));
    }
    let read = |store: &mut Store, limit, order: SortOrder, keys| {
        let key = "0".into();
        let range_end = "a".into();
        let sort_order = order.into();
        let sort_target = SortTarget::Value.into();
        let request =
            RangeRequest { key, range_end, limit, sort_order, sort_target, ..Default::default() };
        let mut reading = store.begin_read(request).expect("the present can be read");
        while !store.advance_read(&mut reading, keys).expect("it is small") {
            assert!(limit == 0 || reading.max_encoded_bytes() < 2_000, "it keeps few keys");
        }
        let max_bytes = reading.max_encoded_bytes();
        let mut response = reading.summary(Default::default());
        while let part @ [_, ..] = &reading.take(keys.saturating_mul(100))[..] {
            response.kvs.extend(messages(part, KeyValueContent::Full));
        }
        assert!(response.encoded_len() <= max_bytes);
        response
    };
    for limit in [0, 3] {
        for order in [SortOrder::None, SortOrder::Descend] {
            let whole = read(&mut store, limit, order, usize::MAX / 4);
            assert_eq!(read(&mut store, limit, order, 7), whole);
            assert_eq!((whole.count, whole.more), (100, limit > 0));
        }
    }
    let greatest = read(&mut store, 1, SortOrder::Descend, 7);
    assert_eq!(greatest.kvs[0].value, "99");
}

fn any_command() -> impl Strategy<Value = Command> {
    let key = (0u8..12).prop_map(|key| Bytes::from(vec![b'a' + key]));
    let value = proptest::collection::vec(any::<u8>(), 0..9).prop_map(Bytes::from);
    prop_oneof![
        6 => (key.clone(), value).prop_map(|(key, value)| Command::Set { key, value }),
        3 => key.prop_map(|key| Command::Delete { key }),
        1 => (b'a'..b'n', b'a'..b'n').prop_map(|(start, end)| delete_range(start, end)),
        1 => (0u64..60).prop_map(|at| Command::Compact(Revision(at))),
        1 => (b'a'..b'e', 0u64..300).prop_map(|(prefix, bytes)| quota(&[prefix], bytes)),
        1 => (b'a'..b'e').prop_map(put_then_delete),
    ]
}

fn quota(prefix: &[u8], limit_bytes: u64) -> Command {
    Command::Quota(PrefixQuota { prefix: Bytes::copy_from_slice(prefix), limit_bytes })
}

/// Returns a transaction that puts a key in one nested transaction, and deletes it in the next.
fn put_then_delete(key: u8) -> Command {
    let key = Bytes::from(vec![key]);
    let put = Request::RequestPut(PutRequest { key: key.clone(), ..PutRequest::default() });
    let delete = Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() });
    let of = |all: Vec<Request>| TxnRequest {
        success: all.into_iter().map(|it| RequestOp { request: Some(it) }).collect(),
        ..TxnRequest::default()
    };
    Command::Txn(Box::new(of([put, delete].map(|it| Request::RequestTxn(of(vec![it]))).into())))
}

proptest! {
    #[test]
    fn a_snapshot_restores_every_revision_that_can_be_read(
        first in proptest::collection::vec(any_command(), 0..20),
        later in proptest::collection::vec(any_command(), 0..60),
        trimmed in 0usize..40,
    ) {
        let mut store = Store::new(1, 2);
        // The first format has no transactions, so leave them out before the upgrade.
        let first = first.iter().filter(|command| !matches!(command, Command::Txn(_)));
        first.for_each(|command| drop(store.apply(command)));
        let first_copy = restored(&mut store);
        prop_assert_eq!(first_copy.state_hash(), store.state_hash());
        for command in [Command::Upgrade(StoreFormat::LATEST)].iter().chain(&later) {
            store.apply(command);
        }
        store.retention.min_trim_steps = trimmed;
        store.trim();
        let mut copy = restored(&mut store);
        prop_assert_eq!(copy.history_hash(), store.history_hash());
        prop_assert_eq!(copy.quotas(), store.quotas());
        for revision in store.compacted().0..=store.revision().0 {
            prop_assert_eq!(all_at(&mut copy, revision), all_at(&mut store, revision));
        }
    }

    #[test]
    fn writes_and_trims_change_nothing_that_the_view_of_a_snapshot_shows(
        first in proptest::collection::vec(any_command(), 0..50),
        later in proptest::collection::vec((any_command(), 0u8..8), 0..80),
        is_upgraded: bool,
    ) {
        let mut store = if is_upgraded { latest_format_store() } else { Store::new(1, 2) };
        let is_known = |command: &Command| is_upgraded || !matches!(command, Command::Txn(_));
        first.iter().filter(|it| is_known(it)).for_each(|command| drop(store.apply(command)));
        store.discard_trailing_deletes();
        let [mut quick, mut slow] = [(); 2].map(|()| store.open_snapshot(ReaderKind::Snapshot));
        let read = |store: &mut Store, view: &mut StoreView, bytes| store.next_page(view, bytes).unwrap().versions;
        let expected = [(); 5].map(|()| read(&mut store, &mut quick, usize::MAX)).concat();
        let mut found = Vec::new();
        for (command, step) in later.into_iter().filter(|it| is_known(&it.0)) {
            store.apply(&command);
            match step {
                0 => store.replay(Command::Compact(store.revision())),
                1 => store.discard_trailing_deletes(),
                2 => drop(store.defragment(b"")),
                3..5 => _ = store.trim(),
                _ => found.extend(read(&mut store, &mut slow, 1)),
            }
        }
        found.extend([(); 5].map(|()| read(&mut store, &mut slow, usize::MAX)).concat());
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn pausing_changes_no_outcome_and_exposes_no_partial_revision(
        steps in proptest::collection::vec((any_command(), 1u64..4), 0..80),
    ) {
        let mut eager = latest_format_store();
        let mut lazy = latest_format_store();
        lazy.changes = Some(PublishedChanges::default());
        for (command, work) in steps {
            let mut applied = lazy.begin(command.clone(), TxnResponseMode::Build, lazy.work() + work);
            while applied.is_none() {
                lazy.trim();
                prop_assert_eq!(all_at(&mut lazy, 0), all_at(&mut eager, 0));
                prop_assert_eq!(lazy.get(b"c"), eager.get(b"c"));
                prop_assert_eq!(lazy.advance_count(&mut read::range_count::RangeCounter::new((b"c", Some(b"h")), lazy.revision()), u64::MAX), Some(eager.count_live(b"c", Some(b"h"))));
                let changes = lazy.take_changes().unwrap_or_default().versions;
                prop_assert!(changes.iter().all(|(change, _)| change.revision() > lazy.revision()));
                applied = lazy.resume(lazy.work() + work);
            }
            prop_assert_eq!(applied, Some(eager.apply(&command)));
            lazy.take_changes();
        }
        while lazy.trim() || eager.trim() {}
        prop_assert!(lazy.events.iter_from(0).eq(eager.events.iter_from(0)));
        prop_assert_eq!(lazy.memory_bytes(), eager.memory_bytes());
    }

    #[test]
    fn trimming_frees_all_history(commands in proptest::collection::vec(any_command(), 1..80)) {
        let mut store = latest_format_store();
        commands.iter().for_each(|command| drop(store.apply(command)));
        store.apply(&set("last", ""));
        store.apply(&Command::Compact(store.revision()));
        while store.trim() {}
        // One event remains: that of the compacted revision, at which a watch may still start.
        prop_assert_eq!((store.events.len(), store.history_bytes()), (1, size_of::<Version>()));
        let all = all_at(&mut store, 0).expect("the present can be read").kvs;
        let is_live = |version: &Version| store.get(version.key()) == Some(version);
        prop_assert!(store.sorted_index().range(&[], None).all(is_live));
        prop_assert_eq!((store.len(), store.count_live(&[], None)), (all.len(), all.len()));
        let bytes: usize = all.iter().map(|item| item.key.len() + item.value.len()).sum();
        prop_assert_eq!(store.payload_bytes(), bytes);
        let mut garbage = store.clear();
        while garbage.free_some() {}
        prop_assert_eq!((store.len(), store.memory_bytes()), (0, 0));
    }
}
