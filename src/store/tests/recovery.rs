//! Tests the bulk sort that builds the sorted index at the end of recovery, and its cost.

use super::*;
use crate::prng::Prng;
use crate::store::steps::accesses;

const KEYS: usize = 20_000;
const MIN_KEYS: usize = 100;

/// Returns a key with a long prefix, under one of ten tenants. Consecutive numbers give keys that sort far apart.
fn scattered(number: usize) -> String {
    let id = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("/registry/tenants/t{}/devices/{id:016x}", number % 10)
}

/// Fills a store as recovery does: before each put, it reports the number of remaining keys, so that the store may defer its sorted index.
fn recovered(key: impl Fn(usize) -> String) -> Store {
    let mut store = upgraded();
    for number in 0..KEYS {
        store.defer_order(KEYS - number, MIN_KEYS);
        store.apply(&set(&key(number), ""));
    }
    store
}

#[test]
fn scattered_keys_are_sorted_once_in_short_steps() {
    let mut store = recovered(scattered);
    assert!(!store.is_ordered());
    assert_eq!(store.len(), KEYS);

    let began = steps::total();
    store.need_order();
    let mut before = began;
    let mut longest = 0;
    let mut is_sorted = false;
    while !is_sorted {
        is_sorted = store.sort(store.work() + 16);
        longest = longest.max(steps::total() - std::mem::replace(&mut before, steps::total()));
    }
    assert!(longest < (steps::total() - began) / 5, "a turn takes {longest} steps");
    let each = (steps::total() - began) / KEYS as u64;
    assert!(each <= 7, "a key is loaded {each} times");

    assert!(store.order().range(&[], None).map(Version::key).is_sorted());
    assert_eq!(store.count(&[], None), KEYS);
    assert!(store.defer_order(usize::MAX, 0).is_none(), "the order is built once");
}

#[test]
fn a_put_without_the_order_loads_no_other_key() {
    let mut store = recovered(scattered);
    store.newest = Table::new(1);
    store.reserve(16 * KEYS);
    let puts = || (KEYS..KEYS + 1_000).for_each(|it| drop(store.apply(&set(&scattered(it), ""))));
    assert_eq!(accesses(puts).misses, 0);
}

#[test]
fn the_order_stays_for_ascending_keys_for_few_further_ones_and_for_its_readers() {
    assert!(recovered(|number| format!("{:06}", number ^ 7)).is_ordered());

    let filled = || {
        let mut store = upgraded();
        (0..4_000).for_each(|number| drop(store.apply(&set(&scattered(number), ""))));
        store
    };
    let mut store = filled();
    assert!(store.defer_order(1_000, MIN_KEYS).is_none());
    let view = store.open_snapshot(Reader::Server);
    assert!(store.defer_order(KEYS, MIN_KEYS).is_none());
    store.close(&view);
    assert!(store.defer_order(KEYS, MIN_KEYS).is_some());

    // A log that has needed the sorted index once will probably need it again, so the index is not deferred.
    let mut store = filled();
    store.apply(&delete_range(b'a', b'b'));
    assert!(store.defer_order(KEYS, MIN_KEYS).is_none());
}

#[test]
fn a_command_on_a_range_pauses_until_the_order_is_built() {
    let mut store = recovered(scattered);
    assert_eq!(store.begin(delete_range(b'a', b'b'), true, store.work() + 100), None);

    let mut turns = 0;
    while store.resume(store.work() + 100).is_none() {
        assert!(store.is_ordered() || !store.trim());
        turns += 1;
    }
    assert!(turns > 50 && store.is_ordered(), "{turns} turns");
}

/// Returns a random key that is hard to sort: such keys are prefixes of each other, end with zeros, or differ only after many bytes.
fn awkward(prng: &mut Prng) -> Bytes {
    let mut key = vec![b'a' + prng.below(3) as u8];
    key.resize([1, 15, 40][prng.below(3) as usize], 0);
    key.extend((0..prng.below(8)).map(|_| [0, 1, 255][prng.below(3) as usize]));
    key.into()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn a_store_that_defers_its_order_equals_one_that_does_not(seed: u64) {
        let mut deferring = upgraded();
let mut plain = upgraded();
let prng = &mut Prng::new(seed);
        let deferred_at = prng.below(2_000);
        for turn in 0..6_000 {
            if turn == deferred_at {
                deferring.defer_order(usize::MAX, 0);
            }
            // A write in the middle of building the sorted index must restart the build.
            if prng.below(1_500) == 0 {
                deferring.need_order();
                deferring.sort(deferring.work() + prng.below(400));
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
                store.count_on(&mut count::Counting::new(range, Revision(revision)), u64::MAX)
            });
            prop_assert_eq!(counts[0], counts[1]);
        }
    }
}
