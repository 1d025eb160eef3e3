//! The reference model of prefix quotas, written from `docs/reference/limits.md`. It recomputes the
//! usage from all keys for each write.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::StoreModel;
use mokv::store::{CommandEffect, QuotaUse, StoreError};
use mokv::types::PrefixQuota;

#[derive(Clone, Debug, Default)]
pub(crate) struct QuotaModel {
    limits: BTreeMap<Bytes, u64>,
    /// The size that each key will count for after the current command: its `charge` if it was put,
    /// and 0 if it was deleted as a single key.
    written: BTreeMap<Bytes, u64>,
    /// The values of the puts outside of transactions that a quota rejected.
    pub(crate) rejected: BTreeSet<Bytes>,
}

impl QuotaModel {
    /// Records that the current command puts `key`, or deletes it if `value` is `None`.
    pub(super) fn record_write(&mut self, key: &Bytes, value: Option<&Bytes>) {
        self.written.insert(key.clone(), value.map_or(0, |value| charge(key, value)));
    }
}

/// Returns the number of bytes that a key and its value count towards a quota.
pub(crate) fn charge(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + 128) as u64
}

impl StoreModel {
    pub(super) fn set_quota(
        &mut self,
        PrefixQuota { prefix, limit_bytes }: &PrefixQuota,
    ) -> CommandEffect {
        let limits = &mut self.quotas.limits;
        match limit_bytes {
            0 if limits.remove(prefix).is_none() => return CommandEffect::Unchanged,
            0 => {}
            _ => _ = limits.insert(prefix.clone(), *limit_bytes),
        }
        CommandEffect::Changed
    }

    /// Checks that the writes of the current command, applied to the keys at revision `at`, exceed
    /// no quota. Clears the recorded writes.
    pub(super) fn check_quotas(&mut self, at: i64) -> Result<(), StoreError> {
        let written = std::mem::take(&mut self.quotas.written);
        for (prefix, &limit_bytes) in self.quotas.limits.iter().rev() {
            let present = self.keys_in_range(prefix, &[0], at).into_iter();
            let mut charges =
                BTreeMap::from_iter(present.map(|kv| (kv.key.clone(), charge(&kv.key, &kv.value))));
            let sum = |charges: &BTreeMap<Bytes, u64>| -> u64 {
                charges
                    .iter()
                    .filter(|(key, _)| key.starts_with(prefix))
                    .map(|(_, bytes)| bytes)
                    .sum()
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
