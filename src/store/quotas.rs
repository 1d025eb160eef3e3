//! Limits the keys below prefixes, so that one team cannot fill the store of all.
//!
//! A key is charged its own bytes, its value and [`KEY_CHARGE_BYTES`]. A write passes if each prefix stays within its
//! quota, or does not grow. Apply decides that before the first change, so the quotas are exact, and a refused write
//! takes no revision.
//!
//! A transaction counts with the branches that run. Only its deletes of single keys make room: a range may have
//! millions of keys, and would have to be visited twice.
//!
//! The limits are replicated. The sums follow every version that enters or leaves the present, also while a
//! snapshot loads. Without quotas, a write pays one comparison for them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::meter::TESTED_KEYS;
use super::{Applied, Effect, Paused, Store, StoreError, Version};
use crate::types::{Format, KEY_CHARGE_BYTES, Quota, QuotaPart, Revision};

/// The most quotas of a store.
pub const MAX_QUOTAS: usize = 10_000;
/// The most bytes of their prefixes together. One message or frame then holds all quotas.
pub(super) const MAX_PREFIX_BYTES: usize = 2 << 20;

/// A quota, and the part of it that is taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaUse {
    /// The prefix.
    pub prefix: Bytes,
    /// The most that its keys may be charged.
    pub limit_bytes: u64,
    /// Their present charge. It exceeds the limit if that was set below it.
    pub used_bytes: u64,
}

/// The quotas of a store.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    /// In ascending order of their prefixes.
    all: Vec<QuotaUse>,
    /// For each, the position of the longest other prefix with which it begins.
    outer: Vec<Option<usize>>,
    prefix_bytes: usize,
    /// No write is refused.
    is_waived: bool,
}

/// A new quota whose keys are being summed. Apply waits for it, so they do not change.
#[derive(Debug)]
pub(super) struct NewQuota {
    quota: QuotaUse,
    /// The first key that is not in the sum.
    next: Vec<u8>,
}

/// The change of the sums by the writes of a transaction so far.
#[derive(Debug, Default)]
pub(super) struct Growth(Option<Box<Written>>);

/// The writes of a transaction below quotas. Most have none.
#[derive(Debug, Default)]
struct Written {
    /// The charges of the keys that it has written below a quota. A deleted key has 0.
    charges: BTreeMap<Bytes, u64>,
    /// By the position of the quota.
    added_bytes: BTreeMap<usize, i64>,
}

impl QuotaUse {
    fn takes(&self, added_bytes: i64) -> bool {
        added_bytes <= 0 || self.used_bytes + added_bytes.cast_unsigned() <= self.limit_bytes
    }

    fn refusal(&self) -> StoreError {
        StoreError::PrefixQuotaExceeded(Box::new(self.clone()))
    }
}

impl Quotas {
    /// Counts a version that has a value.
    #[inline]
    pub(super) fn add(&mut self, version: &Version) {
        if !self.all.is_empty() {
            self.update(version.key(), |bytes| bytes + charge(version.payload_bytes()));
        }
    }

    /// Reverses [`add`](Quotas::add).
    #[inline]
    pub(super) fn subtract(&mut self, version: &Version) {
        if !self.all.is_empty() {
            self.update(version.key(), |bytes| bytes - charge(version.payload_bytes()));
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.prefix_bytes + self.all.len() * size_of::<(QuotaUse, Option<usize>)>()
    }

    /// Returns the part of a snapshot, if there are quotas.
    pub(super) fn part(&self) -> Option<QuotaPart> {
        let limit =
            |it: &QuotaUse| Quota { prefix: it.prefix.clone(), limit_bytes: it.limit_bytes };
        (!self.all.is_empty()).then(|| QuotaPart { quotas: self.all.iter().map(limit).collect() })
    }

    /// Takes the quotas of a snapshot, before its keys.
    pub(super) fn load(&mut self, part: QuotaPart) {
        let limits =
            BTreeMap::from_iter(part.quotas.into_iter().map(|it| (it.prefix, it.limit_bytes)));
        let unused = |(prefix, limit_bytes)| QuotaUse { prefix, limit_bytes, used_bytes: 0 };
        self.all = limits.into_iter().map(unused).collect();
        self.index();
    }

    fn position(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.all.binary_search_by(|quota| quota.prefix[..].cmp(prefix))
    }

    /// Derives all else from the quotas.
    fn index(&mut self) {
        self.prefix_bytes = self.all.iter().map(|quota| quota.prefix.len()).sum();
        self.outer.clear();
        for (position, quota) in self.all.iter().enumerate() {
            let outer = self.longest_from(position.checked_sub(1), &quota.prefix);
            self.outer.push(outer);
        }
    }

    /// Returns the positions of all prefixes of a key, the longest first.
    fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> + Clone + use<'_> {
        std::iter::successors(self.longest(key), |at| self.outer[*at])
    }

    fn update(&mut self, key: &[u8], change: impl Fn(u64) -> u64) {
        let mut next = self.longest(key);
        while let Some(at) = next {
            self.all[at].used_bytes = change(self.all[at].used_bytes);
            next = self.outer[at];
        }
    }

    /// Returns the position of the longest prefix of a key.
    fn longest(&self, key: &[u8]) -> Option<usize> {
        let last = self.all.partition_point(|quota| *quota.prefix <= *key).checked_sub(1);
        self.longest_from(last, key)
    }

    /// Does the same, given the last prefix up to the key.
    ///
    /// All that sorts between a prefix and a key with that prefix has it too. So each prefix of the key is that last
    /// one, or one of its outer ones.
    fn longest_from(&self, last: Option<usize>, key: &[u8]) -> Option<usize> {
        let mut candidates = std::iter::successors(last, |at| self.outer[*at]);
        candidates.find(|at| key.starts_with(&self.all[*at].prefix))
    }
}

impl Growth {
    /// Notes the next put or delete of a single key. A delete has no `value_bytes`.
    pub(super) fn write(&mut self, key: &Bytes, value_bytes: Option<usize>, store: &Store) {
        let mut covering = store.sizes.quotas.covering(key).peekable();
        if covering.peek().is_none() {
            return;
        }

        store.work.charge(1);
        let after = value_bytes.map_or(0, |value_bytes| charge(key.len() + value_bytes));
        let Written { charges, added_bytes } = &mut **self.0.get_or_insert_default();
        let before = charges.insert(key.clone(), after).unwrap_or_else(|| store.charge_of(key));
        for position in covering {
            *added_bytes.entry(position).or_default() += after.cast_signed() - before.cast_signed();
        }
    }

    /// Checks that all writes together fit. Of nested prefixes that they exceed, the error names the longest.
    pub(super) fn check(&self, store: &Store) -> Result<(), StoreError> {
        let Quotas { all, is_waived, .. } = &store.sizes.quotas;
        let Some(written) = &self.0 else { return Ok(()) };
        let mut changed = written.added_bytes.iter().rev().map(|(at, bytes)| (&all[*at], *bytes));
        let exceeded =
            changed.find(|(quota, added_bytes)| !is_waived && !quota.takes(*added_bytes));
        exceeded.map_or(Ok(()), |(quota, _)| Err(quota.refusal()))
    }
}

impl Store {
    /// Returns the quotas, in ascending order of their prefixes.
    #[must_use]
    pub fn quotas(&self) -> &[QuotaUse] {
        &self.sizes.quotas.all
    }

    /// Returns the quota of exactly this prefix.
    #[must_use]
    pub fn quota(&self, prefix: &[u8]) -> Option<&QuotaUse> {
        self.sizes.quotas.position(prefix).ok().map(|at| &self.quotas()[at])
    }

    /// Lets all further writes pass. A salvage may lack the deletes that had made room for them.
    pub fn waive_quotas(&mut self) {
        self.sizes.quotas.is_waived = true;
    }

    /// Checks that a put of one key fits the quotas now.
    ///
    /// # Errors
    /// When it does not. Of nested prefixes that it exceeds, the error names the longest.
    #[inline]
    pub fn check_quotas(&self, key: &[u8], value_bytes: usize) -> Result<(), StoreError> {
        let quotas = &self.sizes.quotas;
        if quotas.all.is_empty() || quotas.is_waived {
            return Ok(());
        }

        // Far from its limits, a put fits whatever it replaces, and needs no look-up.
        let mut covering = quotas.covering(key).map(|at| &quotas.all[at]);
        let new_bytes = charge(key.len() + value_bytes).cast_signed();
        if covering.clone().all(|quota| quota.takes(new_bytes)) {
            return Ok(());
        }

        let added_bytes = new_bytes - self.charge_of(key).cast_signed();
        covering.find(|quota| !quota.takes(added_bytes)).map_or(Ok(()), |it| Err(it.refusal()))
    }

    fn charge_of(&self, key: &[u8]) -> u64 {
        self.get(key).map_or(0, |version| charge(version.payload_bytes()))
    }

    /// Sets or deletes a quota, as [`Store::begin`] does. The delete of a missing one is [`Effect::Unchanged`].
    pub(super) fn begin_quota(
        &mut self,
        Quota { prefix, limit_bytes }: Quota,
        until: u64,
    ) -> Option<Applied> {
        let quotas = &mut self.sizes.quotas;
        self.work.charge(1 + quotas.all.len() / TESTED_KEYS);
        let is_full =
            quotas.all.len() >= MAX_QUOTAS || quotas.prefix_bytes + prefix.len() > MAX_PREFIX_BYTES;

        let result = match (quotas.position(&prefix), limit_bytes) {
            // A faulty peer may have logged it.
            _ if self.format < Format::SHARED => Ok(Effect::Unchanged),
            (Err(_), 0) => Ok(Effect::Unchanged),
            (Ok(at), 0) => {
                quotas.all.remove(at);
                quotas.index();
                Ok(Effect::Changed)
            }
            (Ok(at), _) => {
                quotas.all[at].limit_bytes = limit_bytes;
                Ok(Effect::Changed)
            }
            (Err(_), _) if is_full => Err(StoreError::TooManyQuotas),
            (Err(_), _) => {
                // A shared prefix would keep its entry of the log in memory.
                let quota = QuotaUse {
                    prefix: Bytes::copy_from_slice(&prefix),
                    limit_bytes,
                    used_bytes: 0,
                };
                self.need_order();
                return self.sum_quota(Box::new(NewQuota { quota, next: prefix.into() }), until);
            }
        };
        Some(self.finish(result))
    }

    /// Sums further keys of a new quota, and adds it after the last one.
    pub(super) fn sum_quota(&mut self, mut new: Box<NewQuota>, until: u64) -> Option<Applied> {
        if !self.sort(until) || !self.sum_keys(&mut new, until) {
            self.paused = Some(Paused::Quota(new));
            return None;
        }

        let quotas = &mut self.sizes.quotas;
        let position = quotas.position(&new.quota.prefix).expect_err("the prefix has no quota yet");
        quotas.all.insert(position, new.quota);
        quotas.index();
        Some(self.finish(Ok(Effect::Changed)))
    }

    /// Returns true after the last key.
    fn sum_keys(&self, NewQuota { quota, next }: &mut NewQuota, until: u64) -> bool {
        let keys =
            self.prefetched(self.order().range_at(next, None, self.revision), Revision(u64::MAX));
        let keys = keys.take_while(|newest| newest.key().starts_with(&quota.prefix));
        let paused = self.work.walk(keys, until, |newest| {
            quota.used_bytes +=
                if newest.is_deleted() { 0 } else { charge(newest.payload_bytes()) };
            true
        });
        let Some(first_left) = paused else { return true };
        *next = first_left.key().to_vec();
        false
    }
}

/// Returns the charge of a key that has this many bytes with its value.
fn charge(payload_bytes: usize) -> u64 {
    (payload_bytes + KEY_CHARGE_BYTES) as u64
}
