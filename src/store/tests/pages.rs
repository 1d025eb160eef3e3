//! Tests the `count` in the pages of a paginated list, and the cost of computing it during
//! concurrent writes.

use std::collections::BTreeSet;

use super::*;
use crate::prng::Prng;
use crate::store::read::range::RangeCounting;

const PAGE: usize = 50;

/// Returns a key with the prefix `k/`. Consecutive numbers give keys that sort far apart.
fn key(number: usize) -> String {
    format!("k/{:08x}", (number as u32).wrapping_mul(0x9e37_79b1))
}

fn create(store: &mut Store, numbers: std::ops::Range<usize>) {
    numbers.for_each(|number| drop(store.apply(&set(&key(number), ""))));
}

/// A paginated list of the keys with the prefix `k/`, as the request for its next page.
struct List(RangeRequest);

impl List {
    fn new(order: SortOrder, limit: usize) -> List {
        let key = "k/".into();
        let range_end = "k0".into();
        let limit = limit as i64;
        List(RangeRequest { key, range_end, limit, sort_order: order.into(), ..Default::default() })
    }

    /// Reads the next page without pausing. Returns the response's `count`, and the steps that the
    /// test counters recorded.
    fn next(&mut self, store: &mut Store) -> (usize, u64) {
        let mut reading = store.begin_read(self.0.clone()).expect("the revision is kept");
        let before = test_counters::total();
        assert_eq!(store.advance_read(&mut reading, usize::MAX), Ok(true));
        let steps = test_counters::total() - before;
        (self.advance(&mut reading).count as usize, steps)
    }

    /// Takes the response of a completed read, and advances the list past the returned keys.
    fn advance(&mut self, reading: &mut RangeRead) -> RangeResponse {
        let response = reading.response();
        self.0.revision = reading.revision().0.cast_signed();
        match response.kvs.last() {
            Some(last) if self.0.sort_order() == SortOrder::Descend => {
                self.0.range_end = last.key.clone();
            }
            Some(last) => self.0.key = [&last.key[..], &[0]].concat().into(),
            None => {}
        }
        response
    }
}

#[test]
fn a_later_page_costs_the_same_despite_concurrent_writes_on_any_member() {
    const KEYS: usize = 20_000;
    const PAGE: usize = 500;
    let mut members = [(); 3].map(|()| latest_format_store());
    members.iter_mut().for_each(|store| create(store, 0..KEYS));
    let mut lists = [SortOrder::None, SortOrder::Descend].map(|order| List::new(order, PAGE));
    for list in &mut lists {
        members.iter_mut().for_each(|store| _ = list.next(store));
    }

    for store in &mut members {
        create(store, KEYS..KEYS + 2_000);
        (0..40_000).for_each(|number| drop(store.apply(&set(&format!("n/{}", number % 9), ""))));
    }
    for list in &mut lists {
        for page in members.len()..20 {
            let (count, steps) = list.next(&mut members[page % 3]);
            assert_eq!(count, KEYS - page * PAGE);
            assert!(steps < 8 * PAGE as u64, "page {page} takes {steps} steps");
        }
    }
}

#[test]
fn cached_counts_survive_a_fast_list_and_many_single_page_reads() {
    const KEYS: usize = 10_000;
    let mut store = latest_format_store();
    create(&mut store, 0..KEYS);

    // Start three lists at each revision.
    let mut lists = Vec::new();
    for number in 0..300 {
        create(&mut store, KEYS + number / 3..KEYS + (number + 1) / 3);
        let mut list = List::new(SortOrder::None, PAGE);
        list.0.key = format!("k/{}", number % 3 * 4).into();
        let (count, _) = list.next(&mut store);
        lists.push((list.next(&mut store).0, list));
        assert_eq!(lists[number].0, count - PAGE);
    }

    let mut fast = List::new(SortOrder::None, 1);
    for number in 2 * KEYS..3 * KEYS {
        create(&mut store, number..number + 1);
        fast.next(&mut store);
        List::new(SortOrder::None, 1).next(&mut store);
    }
    for (count, list) in &mut lists {
        let (left, steps) = list.next(&mut store);
        assert_eq!(left, *count - PAGE);
        assert!(steps < 1_000, "a page takes {steps} steps");
    }
}

#[test]
fn an_uncached_count_costs_as_much_as_the_later_writes_and_pauses() {
    const KEYS: usize = 60_000;
    const WRITES: usize = 3_000;
    let mut store = latest_format_store();
    create(&mut store, 0..KEYS);
    let revision = store.revision().0.cast_signed();
    let (_, steps) = List::new(SortOrder::None, 1).next(&mut store);
    assert!(steps < 150, "{steps} steps for the present count");
    create(&mut store, KEYS..KEYS + WRITES);
    store.page_counts.take();

    let request = RangeRequest { revision, ..List::new(SortOrder::None, 1).0 };
    let mut reading = store.begin_read(request).expect("it is kept");
    let began = test_counters::total();
    let mut before = began;
    while !store.advance_read(&mut reading, 8).expect("it is small") {
        let steps = test_counters::total() - std::mem::replace(&mut before, test_counters::total());
        assert!(steps < 600, "a turn takes {steps} steps");
    }
    assert_eq!(reading.response().count, KEYS as i64);
    assert!(
        test_counters::total() - began < 2 * WRITES as u64,
        "{} steps",
        test_counters::total() - began
    );
}

#[test]
fn a_poll_for_recent_changes_visits_only_their_chunks() {
    const KEYS: usize = 20_000;
    let mut store = latest_format_store();
    create(&mut store, 0..KEYS);
    let since = store.revision().next().0.cast_signed();
    create(&mut store, KEYS - 2..KEYS + 1);

    let all = List::new(SortOrder::None, 0).0;
    let modified = RangeRequest { min_mod_revision: since, ..all.clone() };
    for (request, keys) in [(modified, 3), (RangeRequest { min_create_revision: since, ..all }, 1)]
    {
        let mut reading = store.begin_read(request).expect("it is kept");
        let before = test_counters::total();
        while !store.advance_read(&mut reading, 10).expect("it is small") {}
        assert!(
            test_counters::total() - before < KEYS as u64 / 8,
            "{} steps",
            test_counters::total() - before
        );

        let response = reading.response();
        assert_eq!((response.kvs.len(), response.count), (keys, KEYS as i64 + 1));
    }
}

#[test]
fn a_logged_transaction_neither_reads_nor_fills_the_count_cache() {
    let mut store = latest_format_store();
    create(&mut store, 0..2_000);
    let mut list = List::new(SortOrder::None, PAGE);
    list.0.revision = store.revision().0.cast_signed();
    create(&mut store, 2_000..3_000);

    let success = vec![RequestOp { request: Some(Request::RequestRange(list.0.clone())) }];
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let apply = |store: &mut Store| {
        let charged = charge(store, txn.clone());
        let before = store.work();
        let applied = store.apply(&Command::Txn(Box::new(txn.clone())));
        (charged, store.work() - before, applied)
    };
    let first = apply(&mut store);
    assert_eq!(apply(&mut store), first);
    assert_eq!(list.next(&mut store).0, 2_000);
    assert_eq!(apply(&mut store), first);
}

#[test]
fn a_snapshot_of_another_history_clears_the_count_cache() {
    let mut store = latest_format_store();
    let mut other = latest_format_store();
    create(&mut store, 0..1_000);
    (0..1_001).for_each(|number| create(&mut other, number % 600..number % 600 + 1));
    let mut list = List::new(SortOrder::None, PAGE);
    assert_eq!(list.next(&mut store).0, 1_000);

    replace(&mut store, &mut other);
    let expected = plain_count(&live_keys(&other), &list.0);
    assert_eq!(list.next(&mut store).0, expected);
}

/// Replaces the contents of a store with a snapshot of `source`.
fn replace(store: &mut Store, source: &mut Store) {
    store.clear();
    store.begin_load(source.revision(), source.history_start());
    let mut view = source.open_snapshot(ReaderKind::Snapshot);
    while source.is_open(&view) {
        let page = source.next_page(&mut view, 4 << 10).expect("the view is open");
        store.load(&messages(&page.versions, KeyValueContent::Full));
        store.defer_sorted_index(source.len(), 16);
        if page.is_last {
            source.close(&view);
        }
    }
    store.finish_load();
}

/// Returns all live keys, without using the sorted index that is under test.
fn live_keys(store: &Store) -> BTreeSet<Bytes> {
    let live = store.newest.iter().filter(|version| !version.is_deleted());
    live.map(|version| Bytes::copy_from_slice(version.key())).collect()
}

fn plain_count(keys: &BTreeSet<Bytes>, request: &RangeRequest) -> usize {
    keys.iter().filter(|key| request.key <= **key && **key < request.range_end).count()
}

/// Applies a random command: usually a create, an overwrite or a delete of one key, and rarely a
/// range delete.
fn write(store: &mut Store, prng: &mut Prng) {
    let key = key(prng.below(8_000) as usize);
    store.apply(&match prng.below(1_000) {
        0 => {
            let (key, range_end) = (key[..3].to_owned().into(), format!("{}z", &key[..3]).into());
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
            Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() }))
        }
        1..300 => delete(&key),
        _ => set(&key, ""),
    });
    store.trim();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3))]

    #[test]
    fn page_counts_stay_correct_during_writes_compactions_and_snapshots(seed: u64) {
        let mut store = latest_format_store();
        let prng = &mut Prng::new(seed);
        create(&mut store, 0..5_000);
        let mut lists: Vec<(List, BTreeSet<Bytes>)> = Vec::new();

        for _ in 0..300 {
            match prng.below(100) {
                0..2 => {
                    let mut source = restored(&mut store);
                    replace(&mut store, &mut source);
                }
                2..5 => {
                    let revision = Revision(store.revision().0.saturating_sub(prng.below(3_000)));
                    store.replay(Command::Compact(revision));
                }
                5..15 => (0..prng.below(1_500)).for_each(|_| write(&mut store, prng)),
                _ => {}
            }
            lists.retain(|(list, _)| list.0.revision.cast_unsigned() >= store.compacted().0);
            if lists.len() < 4 {
                let order = [SortOrder::None, SortOrder::Descend][prng.below(2) as usize];
                let mut list = List::new(order, 1 + prng.below(300) as usize);
                list.0.revision = store.revision().0.cast_signed();
                list.0.min_mod_revision = list.0.revision - prng.below(2_000) as i64;
                list.0.min_mod_revision *= i64::from(prng.below(4) == 0);
                lists.push((list, live_keys(&store)));
            }

            let at = prng.below(lists.len() as u64) as usize;
            let (list, keys) = &mut lists[at];
            let request = list.0.clone();
            let expected = plain_count(keys, &list.0);
            let mut logged = store.begin_read(request.clone()).expect("the revision is kept");
            prop_assert!(store.visit_range(&mut logged, u64::MAX, usize::MAX, RangeCounting::All));
            logged.finish();

            let mut reading = store.begin_read(request.clone()).expect("the revision is kept");
            let max_work = [3, 100, usize::MAX][prng.below(3) as usize];
            while !store.advance_read(&mut reading, max_work).expect("it is small") {
                write(&mut store, prng);
                if prng.below(2_000) == 0 {
                    store.replay(Command::Compact(store.revision()));
                }
            }
            let response = list.advance(&mut reading);
            prop_assert_eq!(response.count as usize, expected, "{:?}", request);
            prop_assert!(response == logged.response(), "{request:?}");

            // A client may repeat a page, go back, or read some pages from another member.
            let anywhere = Bytes::from(key(prng.below(8_000) as usize));
            match prng.below(10) {
                _ if !response.more => drop(lists.swap_remove(at)),
                0 => list.0 = request,
                1 if request.sort_order() == SortOrder::Descend => list.0.range_end = anywhere,
                1 => list.0.key = anywhere,
                _ => {}
            }
        }
    }
}
