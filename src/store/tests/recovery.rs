//! Tests the bulk sort that builds the sorted index at the end of recovery, and its cost.

use super::*;
use crate::prng::Prng;
use crate::store::test_counters::accesses;

const KEYS: usize = 20_000;
const MIN_KEYS: usize = 100;

/// Returns a key with a long prefix, under one of ten tenants. Consecutive numbers give keys that
/// sort far apart.
fn scattered(number: usize) -> String {
    let id = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/registry/tenants/t{}/devices/{id:016x}", number % 10)
}

/// Fills a store as recovery does: before each put, it reports the number of remaining keys, so
/// that the store may defer its sorted index.
fn recovered(key: impl Fn(usize) -> String) -> Store {
    let mut store = latest_format_store();
    for number in 0..KEYS {
        store.defer_sorted_index(KEYS - number, MIN_KEYS);
        store.apply(&set(&key(number), ""));
    }
    store
}

#[test]
fn scattered_keys_are_sorted_once_in_short_steps() {
    let mut store = recovered(scattered);
    assert!(!store.has_sorted_index());
    assert_eq!(store.len(), KEYS);

    let began = test_counters::total();
    store.require_sorted_index();
    let mut before = began;
    let mut longest = 0;
    let mut is_sorted = false;
    while !is_sorted {
        is_sorted = store.advance_sort(store.work() + 16);
        longest = longest
            .max(test_counters::total() - std::mem::replace(&mut before, test_counters::total()));
    }
    assert!(longest < (test_counters::total() - began) / 5, "a turn takes {longest} steps");
    let each = (test_counters::total() - began) / KEYS as u64;
    assert!(each <= 7, "a key is loaded {each} times");

    assert!(store.sorted_index().range(&[], None).map(Version::key).is_sorted());
    assert_eq!(store.count_live(&[], None), KEYS);
    assert!(store.defer_sorted_index(usize::MAX, 0).is_none(), "the order is built once");
}

#[test]
fn a_put_without_the_sorted_index_loads_no_other_key() {
    let mut store = recovered(scattered);
    store.newest = KeyTable::new(1);
    store.reserve(16 * KEYS);
    let puts = || (KEYS..KEYS + 1_000).for_each(|it| drop(store.apply(&set(&scattered(it), ""))));
    assert_eq!(accesses(puts).misses, 0);
}

#[test]
fn the_index_is_not_deferred_for_ascending_keys_few_new_keys_or_readers() {
    assert!(recovered(|number| format!("{:06}", number ^ 7)).has_sorted_index());

    let filled = || {
        let mut store = latest_format_store();
        (0..4_000).for_each(|number| drop(store.apply(&set(&scattered(number), ""))));
        store
    };
    let mut store = filled();
    assert!(store.defer_sorted_index(1_000, MIN_KEYS).is_none());
    let view = store.open_snapshot(ReaderKind::Snapshot);
    assert!(store.defer_sorted_index(KEYS, MIN_KEYS).is_none());
    store.close(&view);
    assert!(store.defer_sorted_index(KEYS, MIN_KEYS).is_some());

    // A log that has needed the sorted index once will probably need it again, so the index is not
    // deferred.
    let mut store = filled();
    store.apply(&delete_range(b'a', b'b'));
    assert!(store.defer_sorted_index(KEYS, MIN_KEYS).is_none());
}

#[test]
fn a_range_command_pauses_until_the_index_is_built() {
    let mut store = recovered(scattered);
    assert_eq!(
        store.begin(delete_range(b'a', b'b'), TxnResponseMode::Build, store.work() + 100),
        None
    );

    let mut pause_count = 0;
    while store.resume(store.work() + 100).is_none() {
        assert!(store.has_sorted_index() || !store.trim());
        pause_count += 1;
    }
    assert!(pause_count > 50 && store.has_sorted_index(), "{pause_count} turns");
}

/// Returns a random key that is hard to sort: such keys are prefixes of each other, end with zeros,
/// or differ only after many bytes.
fn awkward(prng: &mut Prng) -> Bytes {
    let mut key = vec![b'a' + prng.below(3) as u8];
    key.resize([1, 15, 40][prng.below(3) as usize], 0);
    key.extend((0..prng.below(8)).map(|_| [0, 1, 255][prng.below(3) as usize]));
    key.into()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn a_store_that_defers_its_index_equals_one_that_does_not(seed: u64) {
        let mut deferring = latest_format_store();
        let mut plain = latest_format_store();
        let prng = &mut Prng::new(seed);
        let deferred_at = prng.below(2_000);
        for round in 0..6_000 {
            if round == deferred_at {
                deferring.defer_sorted_index(usize::MAX, 0);
            }
            // A write in the middle of building the sorted index must restart the build.
            if prng.below(1_500) == 0 {
                deferring.require_sorted_index();
                deferring.advance_sort(deferring.work() + prng.below(400));
            }
            let command = match prng.below(10_000) {
                0 => delete_range(b'b', b'c'),
                1..10 => Command::Compact(Revision(plain.revision().0.saturating_sub(500))),
                10..2_000 => Command::Delete { key: awkward(prng) },
                _ => Command::Set { key: awkward(prng), value: Bytes::new() },
            };
            prop_assert_eq!(deferring.apply(&command), plain.apply(&command));
            deferring.trim();
            plain.trim();
        }

        prop_assert_eq!(deferring.len(), plain.len());
        for revision in (plain.compacted().0.max(1)..=plain.revision().0).rev().step_by(300) {
            prop_assert!(all_at(&mut deferring, revision) == all_at(&mut plain, revision));
            let counts = [&deferring, &plain].map(|store| {
                let range = (&b"a\0"[..], Some(&b"c\x01"[..]));
                store.advance_count(&mut read::range_count::RangeCounter::new(range, Revision(revision)), u64::MAX)
            });
            prop_assert_eq!(counts[0], counts[1]);
        }
    }
}
