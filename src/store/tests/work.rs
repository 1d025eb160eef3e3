//! Tests how many hashes, lookups, allocations and cache misses are caused by writes, trimming,
//! snapshots and watches.

use super::*;
use crate::store::test_counters::{AccessCounts, accesses};
use crate::types::{Entry, EntryBuilder, EntryKind, Index, Term};

const KEYS: usize = 2_000;
/// The tolerance for the expected counts. For example, a prefetch may hit another key with a
/// similar hash.
const TOLERANCE: usize = KEYS / 50;

fn entry_of(commands: impl IntoIterator<Item = Command>) -> Entry {
    let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
    commands.into_iter().for_each(|command| builder.push(&command));
    builder.seal(Index(1), Term(1))
}

/// Returns a log entry that puts each key once.
fn puts() -> Entry {
    entry_of((0..KEYS).map(|key| set(&format!("k{key:06}"), "value")))
}

fn apply_entry(store: &mut Store, entry: &Entry) -> Vec<ApplyOutcome> {
    let commands = entry.commands();
    let mut upcoming = PrefetchedCommands::new(commands.raw());
    let mut results = Vec::with_capacity(entry.count() as usize);
    for _ in 0..entry.count() {
        results.push(store.begin_next(&mut upcoming, TxnResponseMode::Build, u64::MAX).unwrap());
    }
    assert_eq!(upcoming.begun_bytes(), entry.body().len());
    results
}

/// Returns a store in which each key has been written `times` times.
fn written(times: usize) -> Store {
    let mut store = latest_format_store();
    (0..times).for_each(|_| drop(apply_entry(&mut store, &puts())));
    store
}

#[test]
fn a_put_hashes_its_key_once_and_looks_it_up_once_in_each_table() {
    let mut store = latest_format_store();
    let entry = puts();
    // Reserve capacity first: a hash table segment that grows reads its other keys, which would
    // distort the counts.
    store.newest.reserve(16 * KEYS);
    store.older.reserve(16 * KEYS);

    let created = accesses(|| drop(apply_entry(&mut store, &entry)));
    assert_eq!((created.hashes, created.lookups), (KEYS, KEYS));

    // Repeat to cover every case: the first overwrite adds the key to the table of replaced
    // versions, the second allocates its queue, and the third appends to that queue.
    for _ in 0..3 {
        let AccessCounts { hashes, lookups: look_ups, misses } =
            accesses(|| drop(apply_entry(&mut store, &entry)));
        assert_eq!((hashes, look_ups), (KEYS, 2 * KEYS));
        assert!(misses < TOLERANCE, "{misses} versions were not prefetched");
    }
}

#[test]
fn a_put_in_a_transaction_does_the_same() {
    let mut store = written(1);
    let put = PutRequest { key: "k000001".into(), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let txn = Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() }));

    let AccessCounts { hashes, lookups: look_ups, .. } = accesses(|| drop(store.apply(&txn)));
    assert_eq!((hashes, look_ups), (1, 2));
}

#[test]
fn a_put_allocates_only_its_version_and_seldom_a_longer_queue() {
    let mut store = written(3);
    let entry = puts();

    // Each key's queue of replaced versions starts with capacity 4 and then doubles, which costs
    // the second allocation.
    for each in [1, 1, 2, 1, 1, 1, 2] {
        let counted = allocation_counter::measure(|| drop(apply_entry(&mut store, &entry)));
        let expected = each * KEYS..each * KEYS + TOLERANCE;
        assert!(expected.contains(&(counted.count_total as usize)), "{counted:?}");
    }
}

#[test]
fn trimming_prefetches_the_versions_that_it_frees() {
    let mut store = written(2);
    store.retention.min_trim_steps = usize::MAX;
    store.apply(&Command::Compact(store.revision()));

    let AccessCounts { misses, .. } = accesses(|| while store.trim() {});
    assert_eq!(store.counts().freed_versions, KEYS as u64);
    assert!(misses < TOLERANCE, "{misses} versions were not prefetched");
}

#[test]
fn a_snapshot_prefetches_its_keys_their_past_and_the_events() {
    for is_overtaken in [false, true] {
        let mut store = written(1);
        store.replay(Command::Compact(store.revision()));
        (0..2).for_each(|_| drop(apply_entry(&mut store, &puts())));
        let mut view = store.open_snapshot(ReaderKind::Snapshot);

        let mut count = 0;
        let mut read = |store: &mut Store, pages: usize| {
            let pages = (0..pages).map(|_| store.next_page(&mut view, usize::MAX).unwrap());
            let AccessCounts { misses, .. } =
                accesses(|| count += pages.map(|page| page.versions.len()).sum::<usize>());
            assert!(misses < TOLERANCE, "{misses} versions were not prefetched");
        };
        read(&mut store, 2);
        if is_overtaken {
            apply_entry(&mut store, &puts());
            store.replay(Command::Compact(store.revision()));
        }
        read(&mut store, 1);
        assert_eq!(count, 3 * KEYS);
    }
}

#[test]
fn a_read_of_all_events_prefetches_the_values_that_they_replaced() {
    let store = written(3);
    let key = [0].into();
    let range_end = [0].into();
    let all =
        EventFilter { key, range_end, previous_after: Some(Revision(0)), ..EventFilter::default() };
    let cursor = &mut EventCursor::at(Revision(2 + 2 * KEYS as u64));
    let budget = &mut WorkBudget { visits: usize::MAX, bytes: usize::MAX };

    let AccessCounts { misses, .. } = accesses(|| {
        let events = store.read_events(&all, cursor, store.revision(), budget).unwrap();
        assert_eq!(events.iter().filter(|event| event.previous.is_some()).count(), KEYS);
    });
    assert!(misses < 2 * TOLERANCE, "{misses} versions were not prefetched");
}

proptest! {
    #[test]
    fn the_commands_of_an_entry_have_the_results_of_single_ones(
        commands in proptest::collection::vec(any_command(), 0..100),
    ) {
        let mut batched = latest_format_store();
        let mut single = latest_format_store();
        let expected = Vec::from_iter(commands.iter().map(|command| single.apply(command)));

        prop_assert_eq!(apply_entry(&mut batched, &entry_of(commands)), expected);
        prop_assert!(batched.events.iter_from(0).eq(single.events.iter_from(0)));
        prop_assert_eq!(batched.state_hash(), single.state_hash());
    }
}
