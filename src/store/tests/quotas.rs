//! Tests the usage accounting and the limits of prefix quotas. The service's tests cover which
//! requests are accepted.

use std::assert_matches;

use super::*;
use crate::types::KEY_CHARGE_BYTES;

fn any_word() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(0xff)], 1..4)
}

proptest! {
    #[test]
    fn nested_quotas_have_the_sums_of_their_keys_and_only_puts_that_fit_pass(
        steps in proptest::collection::vec((0u8..6, any_word(), 0usize..600), 0..80),
    ) {
        let mut store = latest_format_store();
        for (kind, word, size) in steps {
            let key = Bytes::from(word);
            let before = store.quotas().to_vec();
            let old_bytes = store.get(&key).map_or(0, |it| it.payload_bytes() + KEY_CHARGE_BYTES);
            let new_bytes = key.len() + size / 8 + KEY_CHARGE_BYTES;
            let takes = |it: &QuotaUse| it.used_bytes + (new_bytes - old_bytes) as u64 <= it.limit_bytes;
            let fits = new_bytes <= old_bytes || before.iter().filter(|it| key.starts_with(&it.prefix)).all(takes);

            let applied = store.apply(&match kind {
                0 => quota(&key, size as u64),
                1 => quota(&key, 0),
                2 => Command::Delete { key },
                _ => Command::Set { key, value: vec![7; size / 8].into() },
            });
            prop_assert_eq!(applied.result.is_ok(), kind < 3 || fits);

            let all = all_at(&mut store, 0).unwrap().kvs;
            for quota in store.quotas() {
                let below = all.iter().filter(|it| it.key.starts_with(&quota.prefix));
                let sum: usize = below.map(|it| it.key.len() + it.value.len() + KEY_CHARGE_BYTES).sum();
                prop_assert_eq!(quota.used_bytes, sum as u64);
            }
        }
    }
}

#[test]
fn a_new_quota_pauses_while_it_sums_many_keys() {
    let mut store = latest_format_store();
    (0..10_000).for_each(|key| drop(store.apply(&set(&format!("a/{key:04}"), "v"))));

    let mut applied = store.begin(quota(b"a/", 1), TxnResponseMode::Build, store.work() + 100);
    let mut pauses = 0;
    while applied.is_none() {
        applied = store.resume(store.work() + 100);
        pauses += 1;
    }
    assert!(pauses > 5, "{pauses}");
    assert_eq!(store.quotas()[0].used_bytes, 10_000 * (7 + 128));
}

#[test]
fn the_number_of_quotas_is_limited_but_each_can_still_change() {
    let mut store = latest_format_store();
    let limit = |at: usize| PrefixQuota { prefix: at.to_string().into(), limit_bytes: 1 };
    let quotas = (1..MAX_QUOTAS).map(limit).collect();
    store
        .load_section(crate::types::SnapshotSection::Quotas(crate::types::QuotaSection { quotas }));

    assert_matches!(store.apply(&quota(b"last", 1)).result, Ok(CommandEffect::Changed));
    assert_matches!(store.apply(&quota(b"more", 1)).result, Err(StoreError::TooManyQuotas));
    assert_matches!(store.apply(&quota(b"last", 2)).result, Ok(CommandEffect::Changed));
}

#[test]
fn format_4_has_no_quotas_and_rejects_a_put_then_delete() {
    let mut store = Store::new(1, 2);
    store.apply(&Command::Upgrade(StoreFormat(4)));
    store.apply(&quota(b"a", 1));
    assert_eq!(store.quotas(), []);
    assert_matches!(store.apply(&put_then_delete(b'a')).result, Err(StoreError::DuplicateKey));

    store.apply(&Command::Upgrade(StoreFormat::AUTOMATIC));
    assert_matches!(store.apply(&put_then_delete(b'a')).result, Ok(_));
    assert_eq!((store.len(), store.events.len()), (0, 2));
}
