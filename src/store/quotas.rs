//! Enforces size quotas on key prefixes, so that one tenant cannot fill a shared store.
//!
//! The *charge* of a key is the size of its name and its value, plus [`KEY_CHARGE_BYTES`]. The
//! *usage* of a prefix is the total charge of its keys. A write is allowed if every affected prefix
//! stays within its quota or does not grow. Each member checks this when it applies the write,
//! before it changes anything. So quotas are exact, and a rejected write takes no revision.
//!
//! For a transaction, only the branches that run are counted. Its deletes of single keys free up
//! quota for its puts, but its range deletes do not: a range may have millions of keys, which would
//! have to be visited twice.
//!
//! Only the limits are replicated. The usage is updated whenever a key is written or deleted,
//! including while a snapshot loads. If there are no quotas, they cost a write one comparison.
//!
//! A new quota must sum up the keys that its prefix already has. That command *pauses* when the
//! store's work meter, a counter of effort that is unrelated to quota charges, reaches `pause_at`,
//! and is resumed later.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::work_meter::KEY_TESTS_PER_UNIT;
use super::{ApplyOutcome, CommandEffect, PausedCommand, Store, StoreError, Version};
use crate::types::{KEY_CHARGE_BYTES, PrefixQuota, QuotaSection, Revision, StoreFormat};

/// The maximum number of quotas in a store.
pub const MAX_QUOTAS: usize = 10_000;
/// The maximum total size of all quota prefixes, so that all quotas fit into one message or
/// snapshot frame.
pub(super) const MAX_PREFIX_BYTES: usize = 2 << 20;

/// The quota of a prefix, and its current usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaUse {
    /// The key prefix to which the quota applies.
    pub prefix: Bytes,
    /// The maximum total size of the keys with this prefix: their names, their values, and a fixed
    /// overhead per key.
    pub limit_bytes: u64,
    /// The current total size of the keys with this prefix. It can exceed the limit if the limit
    /// was set below it.
    pub used_bytes: u64,
}

/// All prefix quotas of a store, with their usage.
#[derive(Debug, Default)]
pub(super) struct PrefixQuotas {
    /// Sorted by prefix.
    all: Vec<QuotaUse>,
    /// For each quota, the position in `all` of the closest enclosing quota, if any. For example, a
    /// quota on `/a/` encloses one on `/a/b/`.
    parents: Vec<Option<usize>>,
    prefix_bytes: usize,
    /// If true, usage is still tracked, but no write is rejected. It is set for replaying a log
    /// salvaged from a corrupt directory, which may lack the deletes that made room for later
    /// writes.
    is_waived: bool,
}

/// A new quota whose initial usage is being summed up. No other command is applied meanwhile, so
/// the keys do not change.
#[derive(Debug)]
pub(super) struct NewQuota {
    quota: QuotaUse,
    /// The first key that is not included in the sum yet.
    next: Vec<u8>,
}

/// The change in quota usage caused by the writes of a transaction so far. It is `None` until a
/// write touches a prefix with a quota.
#[derive(Debug, Default)]
pub(super) struct QuotaGrowth(Option<Box<QuotaWrites>>);

/// The writes of a transaction to keys under a quota. It is boxed, because most transactions have
/// none.
#[derive(Debug, Default)]
struct QuotaWrites {
    /// The new charge of each key that the transaction has written under a quota. It is 0 for a
    /// deleted key.
    charges: BTreeMap<Bytes, u64>,
    /// The net change in usage, keyed by the position of the quota.
    added_bytes: BTreeMap<usize, i64>,
}

impl QuotaUse {
    /// Returns whether the usage may change by `added_bytes`. A change that adds nothing is allowed
    /// even above the limit.
    fn allows(&self, added_bytes: i64) -> bool {
        added_bytes <= 0 || self.used_bytes + added_bytes.cast_unsigned() <= self.limit_bytes
    }

    fn exceeded_error(&self) -> StoreError {
        StoreError::PrefixQuotaExceeded(Box::new(self.clone()))
    }
}

impl PrefixQuotas {
    /// Adds a live version to the usage of every quota that covers its key.
    #[inline]
    pub(super) fn add(&mut self, version: &Version) {
        if !self.all.is_empty() {
            self.update(version.key(), |bytes| bytes + charge(version.payload_bytes()));
        }
    }

    /// Reverses [`add`](PrefixQuotas::add).
    #[inline]
    pub(super) fn subtract(&mut self, version: &Version) {
        if !self.all.is_empty() {
            self.update(version.key(), |bytes| bytes - charge(version.payload_bytes()));
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.prefix_bytes + self.all.len() * size_of::<(QuotaUse, Option<usize>)>()
    }

    /// Returns the limits for a snapshot, or `None` if there are no quotas.
    pub(super) fn snapshot_part(&self) -> Option<QuotaSection> {
        let limit = |quota: &QuotaUse| PrefixQuota {
            prefix: quota.prefix.clone(),
            limit_bytes: quota.limit_bytes,
        };
        (!self.all.is_empty())
            .then(|| QuotaSection { quotas: self.all.iter().map(limit).collect() })
    }

    /// Loads the quotas from a snapshot, with zero usage. This must precede the keys, whose loading
    /// adds up the usage.
    pub(super) fn load(&mut self, part: QuotaSection) {
        let limits = BTreeMap::from_iter(
            part.quotas.into_iter().map(|quota| (quota.prefix, quota.limit_bytes)),
        );
        let unused = |(prefix, limit_bytes)| QuotaUse { prefix, limit_bytes, used_bytes: 0 };
        self.all = limits.into_iter().map(unused).collect();
        self.rebuild_index();
    }

    fn position(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.all.binary_search_by(|quota| quota.prefix[..].cmp(prefix))
    }

    /// Recomputes `prefix_bytes` and the links to enclosing quotas, after the list of quotas has
    /// changed.
    fn rebuild_index(&mut self) {
        debug_assert!(
            self.all.is_sorted_by(|one, next| one.prefix < next.prefix),
            "prefixes are sorted and unique"
        );

        self.prefix_bytes = self.all.iter().map(|quota| quota.prefix.len()).sum();
        self.parents.clear();
        for (position, quota) in self.all.iter().enumerate() {
            let parent = self.longest_match_from(position.checked_sub(1), &quota.prefix);
            self.parents.push(parent);
        }
    }

    /// Returns the positions of all quotas that cover `key`, longest prefix first.
    fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> + Clone + use<'_> {
        std::iter::successors(self.longest_match(key), |at| self.parents[*at])
    }

    fn update(&mut self, key: &[u8], change: impl Fn(u64) -> u64) {
        let mut next = self.longest_match(key);
        while let Some(at) = next {
            self.all[at].used_bytes = change(self.all[at].used_bytes);
            next = self.parents[at];
        }
    }

    /// Returns the position of the quota with the longest prefix of `key`.
    fn longest_match(&self, key: &[u8]) -> Option<usize> {
        let last = self.all.partition_point(|quota| *quota.prefix <= *key).checked_sub(1);
        self.longest_match_from(last, key)
    }

    /// Returns the position of the quota with the longest prefix of `key`, given `last`, the last
    /// quota that sorts at or before the key.
    ///
    /// Every string that sorts between a prefix and a key with that prefix also starts with the
    /// prefix. So each quota that covers the key is either `last` or one of the quotas that enclose
    /// `last`.
    fn longest_match_from(&self, last: Option<usize>, key: &[u8]) -> Option<usize> {
        let mut candidates = std::iter::successors(last, |at| self.parents[*at]);
        candidates.find(|at| key.starts_with(&self.all[*at].prefix))
    }
}

impl QuotaGrowth {
    /// Records the transaction's next put or delete of a single key. `value_bytes` is `None` for a
    /// delete.
    pub(super) fn record_write(&mut self, key: &Bytes, value_bytes: Option<usize>, store: &Store) {
        let mut covering = store.sizes.quotas.covering(key).peekable();
        if covering.peek().is_none() {
            return;
        }

        store.work.charge(1);
        let after = value_bytes.map_or(0, |value_bytes| charge(key.len() + value_bytes));
        let QuotaWrites { charges, added_bytes } = &mut **self.0.get_or_insert_default();
        let before = charges.insert(key.clone(), after).unwrap_or_else(|| store.charge_of(key));
        for position in covering {
            *added_bytes.entry(position).or_default() += after.cast_signed() - before.cast_signed();
        }
    }

    /// Checks that the transaction's writes together fit all quotas. If nested quotas are exceeded,
    /// the error names the longest prefix.
    pub(super) fn check(&self, store: &Store) -> Result<(), StoreError> {
        let PrefixQuotas { all, is_waived, .. } = &store.sizes.quotas;
        let Some(written) = &self.0 else { return Ok(()) };
        let mut changed = written.added_bytes.iter().rev().map(|(at, bytes)| (&all[*at], *bytes));
        let exceeded =
            changed.find(|(quota, added_bytes)| !is_waived && !quota.allows(*added_bytes));
        exceeded.map_or(Ok(()), |(quota, _)| Err(quota.exceeded_error()))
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

    /// Stops enforcing quotas. A log that was salvaged from a corrupt directory may lack the
    /// deletes that freed space for later writes, and replaying it must not reject those writes.
    pub fn waive_quotas(&mut self) {
        self.sizes.quotas.is_waived = true;
    }

    /// Checks that putting `key` with a value of `value_bytes` fits all quotas.
    ///
    /// # Errors
    /// When a quota would be exceeded. If several nested quotas would be, the error names the
    /// longest prefix.
    #[inline]
    pub fn check_quotas(&self, key: &[u8], value_bytes: usize) -> Result<(), StoreError> {
        let quotas = &self.sizes.quotas;
        if quotas.all.is_empty() || quotas.is_waived {
            return Ok(());
        }

        // If the put fits even as a new key, skip looking up the value that it replaces.
        let mut covering = quotas.covering(key).map(|at| &quotas.all[at]);
        let new_bytes = charge(key.len() + value_bytes).cast_signed();
        if covering.clone().all(|quota| quota.allows(new_bytes)) {
            return Ok(());
        }

        let added_bytes = new_bytes - self.charge_of(key).cast_signed();
        covering
            .find(|quota| !quota.allows(added_bytes))
            .map_or(Ok(()), |quota| Err(quota.exceeded_error()))
    }

    fn charge_of(&self, key: &[u8]) -> u64 {
        self.get(key).map_or(0, |version| charge(version.payload_bytes()))
    }

    /// Sets a quota, or deletes it if the limit is 0. Like [`Store::begin`], it returns `None` if
    /// the command paused. Deleting a missing quota has the effect [`CommandEffect::Unchanged`].
    pub(super) fn begin_quota(
        &mut self,
        PrefixQuota { prefix, limit_bytes }: PrefixQuota,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        let quotas = &mut self.sizes.quotas;
        self.work.charge(1 + quotas.all.len() / KEY_TESTS_PER_UNIT);
        let is_full =
            quotas.all.len() >= MAX_QUOTAS || quotas.prefix_bytes + prefix.len() > MAX_PREFIX_BYTES;

        let result = match (quotas.position(&prefix), limit_bytes) {
            // Formats before `QUOTAS` have no quotas, but a faulty peer may have logged the
            // command.
            _ if self.format < StoreFormat::QUOTAS => Ok(CommandEffect::Unchanged),
            (Err(_), 0) => Ok(CommandEffect::Unchanged),
            (Ok(at), 0) => {
                quotas.all.remove(at);
                quotas.rebuild_index();
                Ok(CommandEffect::Changed)
            }
            (Ok(at), _) => {
                quotas.all[at].limit_bytes = limit_bytes;
                Ok(CommandEffect::Changed)
            }
            (Err(_), _) if is_full => Err(StoreError::TooManyQuotas),
            (Err(_), _) => {
                // Copy the prefix: a shared slice would keep the whole log entry in memory.
                let quota = QuotaUse {
                    prefix: Bytes::copy_from_slice(&prefix),
                    limit_bytes,
                    used_bytes: 0,
                };
                self.require_sorted_index();
                return self.continue_new_quota(
                    Box::new(NewQuota { quota, next: prefix.into() }),
                    pause_at,
                );
            }
        };
        Some(self.finish(result))
    }

    /// Continues to sum up the usage of a new quota, and installs the quota after its last key.
    /// Returns `None` if it paused.
    pub(super) fn continue_new_quota(
        &mut self,
        mut new: Box<NewQuota>,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        if !self.advance_sort(pause_at) || !self.sum_keys(&mut new, pause_at) {
            self.paused = Some(PausedCommand::Quota(new));
            return None;
        }

        let quotas = &mut self.sizes.quotas;
        let position = quotas.position(&new.quota.prefix).expect_err("the prefix has no quota yet");
        quotas.all.insert(position, new.quota);
        quotas.rebuild_index();
        Some(self.finish(Ok(CommandEffect::Changed)))
    }

    /// Adds more keys to the usage of a new quota, until the work meter reaches `pause_at`. Returns
    /// true after the last key.
    fn sum_keys(&self, NewQuota { quota, next }: &mut NewQuota, pause_at: u64) -> bool {
        let keys = self.prefetched(
            self.sorted_index().range_at(next, None, self.revision),
            Revision(u64::MAX),
        );
        let keys = keys.take_while(|newest| newest.key().starts_with(&quota.prefix));
        let paused = self.work.walk(keys, pause_at, |newest| {
            quota.used_bytes +=
                if newest.is_deleted() { 0 } else { charge(newest.payload_bytes()) };
            true
        });
        let Some(first_left) = paused else { return true };
        *next = first_left.key().to_vec();
        false
    }
}

/// Returns the quota charge for a key whose name and value together take `payload_bytes`.
fn charge(payload_bytes: usize) -> u64 {
    (payload_bytes + KEY_CHARGE_BYTES) as u64
}
