//! The reference model of prefix quotas, written from `docs/reference/limits.md`. It recomputes the usage from all keys for each write.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Model;
use mokv::store::{Effect, QuotaUse, StoreError};
use mokv::types::Quota;

#[derive(Clone, Debug, Default)]
pub(crate) struct Quotas {
    limits: BTreeMap<Bytes, u64>,
    /// The size that each key will count for after the current command: its `charge` if it was put, and 0 if it was deleted as a single key.
    written: BTreeMap<Bytes, u64>,
    /// The values of the puts outside of transactions that a quota rejected.
    pub(crate) refused: BTreeSet<Bytes>,
}

impl Quotas {
    /// Records that the current command puts `key`, or deletes it if `value` is `None`.
    pub(super) fn note(&mut self, key: &Bytes, value: Option<&Bytes>) {
        self.written.insert(key.clone(), value.map_or(0, |value| charge(key, value)));
    }
}

/// Returns the number of bytes that a key and its value count towards a quota.
pub(crate) fn charge(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + 128) as u64
}

impl Model {
    pub(super) fn set_quota(&mut self, Quota { prefix, limit_bytes }: &Quota) -> Effect {
        let limits = &mut self.quotas.limits;
        match limit_bytes {
            0 if limits.remove(prefix).is_none() => return Effect::Unchanged,
            0 => {}
            _ => _ = limits.insert(prefix.clone(), *limit_bytes),
        }
        Effect::Changed
    }

    /// Checks that the writes of the current command, applied to the keys at revision `at`, exceed no quota. Clears the recorded writes.
    pub(super) fn check_quotas(&mut self, at: i64) -> Result<(), StoreError> {
        let written = std::mem::take(&mut self.quotas.written);
        for (prefix, &limit_bytes) in self.quotas.limits.iter().rev() {
            let present = self.within(prefix, &[0], at).into_iter();
            let mut charges =
                BTreeMap::from_iter(present.map(|it| (it.key.clone(), charge(&it.key, &it.value))));
            let sum = |charges: &BTreeMap<Bytes, u64>| -> u64 {
                charges.iter().filter(|(key, _)| key.starts_with(prefix)).map(|(_, it)| it).sum()
            };

            let used_bytes = sum(&charges);
            charges.extend(written.clone());
            if sum(&charges) > used_bytes.max(limit_bytes) {
                let quota = QuotaUse { prefix: prefix.clone(), limit_bytes, used_bytes };
                return Err(StoreError::PrefixQuotaExceeded(Box::new(quota)));
            }
        }
        Ok(())
    }
}
