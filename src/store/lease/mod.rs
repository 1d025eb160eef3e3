//! Grants, renews and expires leases, and tracks the keys that are attached to them.
//!
//! Apply must be deterministic, so it reads no clock. Instead, the leader logs the elapsed time in
//! `Tick` commands (`replica/apply/lease_clock.rs`), and all members expire the same leases at the
//! same log position.
//!
//! ```text
//!   Grant, Renew ──> renewed ── next Tick ──> running ── Tick after the TTL, Revoke ──> keys deleted
//!                       ^                        |
//!                       +──────── Renew ─────────+
//! ```
//!
//! The TTL starts at the first tick after a grant or renewal. The leader measured that tick after
//! the client had sent its request, so a lease never expires earlier than the client expects.
//!
//! Because renewals are in the log, any member can answer questions about a lease without the
//! leader, and an election neither shortens nor restarts a TTL. The cost is one disk write per
//! batch of renewals, and one every five seconds while any lease exists.
//!
//! A lease may have many keys, so ending it can take several steps. The command *pauses* when the
//! store's work meter, a counter of visited keys, reaches the caller's `pause_at`, and is resumed
//! later.

pub(super) mod key_search;
pub(super) mod lock_claims;
pub(super) mod owners;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::txn::DELETE_STEP_KEYS;
use super::{
    ApplyOutcome, CommandEffect, PausedCommand, StateHash, Store, StoreError, Version,
    VersionFields,
};
use crate::types::{
    Lease, LeaseCommand, LeaseOwnerSection, MAX_KEY_BYTES, Revision, StoreFormat, UserId,
};
use lock_claims::LockClaims;
use owners::LeaseOwners;

/// The sentinel expiry time of a lease that was granted or renewed since the last `Tick` command
/// advanced the lease clock. Its TTL starts at the next tick.
const RENEWED: u64 = u64::MAX;
/// The sentinel expiry time of a lease that is being revoked. It sorts first, and counts as already
/// expired.
const REVOKED: u64 = 0;
/// The memory of one lease: its entries in the indexes by id and by expiry, and the copy that a
/// running snapshot holds.
pub const LEASE_BYTES: usize = 128;
/// The memory of one entry in the index of keys attached to leases.
const ATTACHED_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    /// The lease clock: the sum of all ticks. Its origin differs between members, so only
    /// differences are meaningful.
    time_ms: u64,
    by_id: BTreeMap<i64, LeaseLifetime>,
    /// The expiry time and the id of each lease, earliest first.
    by_expiry: BTreeSet<(u64, i64)>,
    /// The newest version of every key that has a lease, ordered by lease id and then by key.
    keys: BTreeSet<(i64, VersionByKey)>,
    /// The number of leases with at least one attached key.
    in_use_count: usize,
    /// The number of leases that have expired since this process started.
    expired_count: u64,
    /// The leases that expired since the last call of [`take_expiries`](Store::take_expiries), or
    /// `None` if they are not being collected.
    expiries: Option<Vec<ExpiredLease>>,
    /// The `Lock` and `Campaign` calls that rely on each lock key.
    pub(super) claims: LockClaims,
    /// The user who requested each lease.
    pub(super) owners: LeaseOwners,
}

/// A lease that has expired.
#[derive(Clone, Copy, Debug)]
pub struct ExpiredLease {
    /// The id of the lease.
    pub id: i64,
    /// The revision at which the lease's keys were deleted, if it had any.
    pub revision: Revision,
    /// The number of keys that were deleted with the lease.
    pub deleted: usize,
}

#[derive(Clone, Copy, Debug)]
struct LeaseLifetime {
    ttl_s: u64,
    expires_ms: u64,
    /// The number of keys that are attached to the lease. It omits imported or salvaged keys that
    /// already referred to the lease's id before the lease was granted.
    key_count: u32,
}

/// A version that is ordered and compared by its key alone.
#[derive(Debug)]
pub(super) struct VersionByKey(pub(super) Version);

impl LeaseTable {
    /// Adds a key's newest version to the index of attached keys, if it has a lease.
    pub(super) fn attach(&mut self, version: &Version) {
        if let Some(id) = version.lease()
            && self.keys.replace((id, VersionByKey(version.clone()))).is_none()
        {
            self.adjust_key_count(id, 1);
        }
    }

    /// Removes a replaced or deleted version from the index of attached keys, and drops the lock
    /// claims on its key.
    pub(super) fn detach(&mut self, version: &Version) {
        if let Some(id) = version.lease() {
            self.claims.take(version.key());
            self.keys.remove(&(id, VersionByKey(version.clone())));
            self.adjust_key_count(id, -1);
        }
    }

    /// Adjusts the key count of a lease. An imported or salvaged key may predate its lease and be
    /// missing from the count, so the subtraction saturates.
    fn adjust_key_count(&mut self, id: i64, change: i32) {
        let Some(LeaseLifetime { key_count: keys, .. }) = self.by_id.get_mut(&id) else { return };
        self.in_use_count -= usize::from(*keys > 0);
        *keys = keys.saturating_add_signed(change);
        self.in_use_count += usize::from(*keys > 0);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.by_id.len() * LEASE_BYTES
            + self.keys.len() * ATTACHED_BYTES
            + self.claims.memory_bytes()
            + self.owners.memory_bytes()
    }

    /// Removes and returns all leases, before a snapshot is loaded. The lease clock, which only the
    /// leader's `Tick` commands normally advance, moves on by 1 ms. The snapshot may include ticks
    /// that this member never applied, and code that detects a tick by a change of the clock must
    /// notice them.
    pub(super) fn clear(&mut self) -> LeaseTable {
        std::mem::replace(
            self,
            LeaseTable {
                time_ms: self.time_after(1),
                expired_count: self.expired_count,
                ..LeaseTable::default()
            },
        )
    }

    /// Frees one entry of each lease map. The contents of a cleared store are freed in such small
    /// steps to avoid blocking the thread. Returns false if nothing was left.
    pub(super) fn free_one(&mut self) -> bool {
        self.by_expiry.pop_last();
        self.by_id.pop_last().is_some()
            | self.keys.pop_last().is_some()
            | self.claims.free_one()
            | self.owners.free_one()
    }

    fn insert(&mut self, Lease { id, ttl_s, left_ms }: Lease) {
        self.by_id.entry(id).or_insert(LeaseLifetime { ttl_s, expires_ms: RENEWED, key_count: 0 });
        self.reschedule(id, left_ms.map_or(RENEWED, |left_ms| self.time_after(left_ms)));
    }

    /// Sets the expiry time of a lease. Returns false if there is no such lease.
    fn reschedule(&mut self, id: i64, expires_ms: u64) -> bool {
        let Some(lifetime) = self.by_id.get_mut(&id) else { return false };
        let old_expires_ms = std::mem::replace(&mut lifetime.expires_ms, expires_ms);
        let was_indexed = self.by_expiry.remove(&(old_expires_ms, id));
        debug_assert!(was_indexed || old_expires_ms == RENEWED, "only a new lease lacks an expiry");
        self.by_expiry.insert((expires_ms, id))
    }

    /// Returns the lease time `duration_ms` from now, capped so that it cannot collide with
    /// `RENEWED`.
    fn time_after(&self, duration_ms: u64) -> u64 {
        self.time_ms.saturating_add(duration_ms).min(RENEWED / 2)
    }

    fn describe(&self, id: i64, LeaseLifetime { ttl_s, expires_ms, .. }: LeaseLifetime) -> Lease {
        let left_ms = (expires_ms != RENEWED).then(|| expires_ms.saturating_sub(self.time_ms));
        Lease { id, ttl_s, left_ms }
    }
}

impl Store {
    /// Returns the lease with this id, if it exists.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.leases.by_id.get(&id).map(|lifetime| self.leases.describe(id, *lifetime))
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = Lease> {
        self.leases.by_id.iter().map(|(id, lifetime)| self.leases.describe(*id, *lifetime))
    }

    /// Returns the leases from `first` on, in the order of their ids as unsigned numbers.
    pub fn leases_from(&self, first: i64) -> impl Iterator<Item = Lease> {
        let by_id = &self.leases.by_id;
        let positive = by_id.range(first..).take_while(move |_| first >= 0);
        let negative = by_id.range(if first < 0 { first } else { i64::MIN }..0);
        positive.chain(negative).map(|(id, lifetime)| self.leases.describe(*id, *lifetime))
    }

    /// Returns the name of the user that requested a lease, if it was granted while access control
    /// was on.
    #[must_use]
    pub fn lease_owner(&self, id: i64) -> Option<&str> {
        self.leases.owners.owner_of(id)
    }

    /// Returns the number of leases that a user owns. While access control is off, all leases count
    /// as the caller's.
    #[must_use]
    pub fn leases_held_by(&self, user: UserId) -> usize {
        match self.auth.name_of(user) {
            Some(name) if self.auth.is_enabled() => self.leases.owners.count(name),
            _ => self.leases.by_id.len(),
        }
    }

    /// Returns the estimated memory of the leases that have no attached keys.
    #[must_use]
    pub fn empty_lease_bytes(&self) -> usize {
        let LeaseTable { by_id, in_use_count, owners, .. } = &self.leases;
        (by_id.len() - in_use_count) * (LEASE_BYTES + owners.memory_bytes() / by_id.len().max(1))
    }

    /// Returns the ids of all leases, ordered by expiry time.
    pub fn lease_ids(&self) -> impl DoubleEndedIterator<Item = i64> {
        self.leases.by_expiry.iter().map(|(_, id)| *id)
    }

    /// Returns the keys attached to a lease, in key order. The changes of a command that is only
    /// partly applied are included.
    pub fn leased_keys(&self, id: i64) -> impl Iterator<Item = &Version> {
        self.leased_keys_from(id, &[])
    }

    /// Returns the keys attached to a lease, starting at `key`.
    pub(super) fn leased_keys_from(
        &self,
        id: i64,
        key: &[u8],
    ) -> impl Iterator<Item = &Version> + use<'_> {
        // `key` may be a range end that exceeds the maximum key length, which `Version::new`
        // rejects. Search for the keys after its truncated form instead.
        let start = &key[..key.len().min(MAX_KEY_BYTES)];
        let first = (id, VersionByKey(Version::new(&VersionFields::tombstone(start, Revision(0)))));
        let first = if start == key { Bound::Included(first) } else { Bound::Excluded(first) };
        self.leases
            .keys
            .range((first, Bound::Unbounded))
            .take_while(move |(lease_id, _)| *lease_id == id)
            .map(|(_, VersionByKey(version))| version)
    }

    /// Returns the lease clock, which each tick advances. Its origin differs between members.
    #[must_use]
    pub fn lease_time_ms(&self) -> u64 {
        self.leases.time_ms
    }

    /// Returns the number of leases that have expired since this process started.
    #[must_use]
    pub fn expired_leases(&self) -> u64 {
        self.leases.expired_count
    }

    /// Takes the leases that expired since the last call. Later expiries are recorded only if
    /// `collects` is true.
    pub fn take_expiries(&mut self, collects: bool) -> Vec<ExpiredLease> {
        std::mem::replace(&mut self.leases.expiries, collects.then(Vec::new)).unwrap_or_default()
    }

    /// Loads leases from a snapshot.
    pub fn load_leases(&mut self, leases: &[Lease]) {
        leases.iter().for_each(|lease| self.leases.insert(*lease));
    }

    /// Loads lease owners from a snapshot, after the leases. Entries for missing leases are
    /// skipped, because data salvaged from a corrupt directory may lack the lease.
    pub(super) fn load_owners(&mut self, part: &LeaseOwnerSection) {
        let LeaseTable { by_id, owners, .. } = &mut self.leases;
        for owner in &part.owners {
            let ids = owner.leases.iter().filter(|id| by_id.contains_key(id));
            ids.for_each(|id| owners.insert(*id, &owner.name));
        }
    }

    pub(super) fn lease_hash(&self) -> StateHash {
        let numbers = |lease: Lease| {
            [lease.id.cast_unsigned(), lease.ttl_s, lease.left_ms.unwrap_or(RENEWED)]
        };
        let keys = self.leases.keys.iter().map(|(_, key)| key.0.state_hash());
        let leases = self.leases().map(|lease| StateHash::of(&numbers(lease)));
        leases.chain(keys).chain([self.leases.claims.state_hash()]).sum()
    }

    /// Applies a lease command. Like [`Store::begin`], it returns `None` if the command paused.
    pub(super) fn begin_lease(
        &mut self,
        command: LeaseCommand,
        user: Option<UserId>,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        self.work.charge(1);
        let result = match command {
            // Formats before `LEASES` have no leases, but a faulty peer may have logged the
            // command.
            _ if self.format < StoreFormat::LEASES => Err(StoreError::LeaseNotFound),
            LeaseCommand::Grant { id, .. } if self.lease(id).is_some() => {
                Err(StoreError::LeaseExists)
            }
            LeaseCommand::Grant { id, ttl_s } => {
                self.leases.insert(Lease { id, ttl_s, left_ms: None });
                if self.format >= StoreFormat::QUOTAS
                    && let Some(name) = user.and_then(|user| self.auth.name_of(user))
                {
                    self.leases.owners.insert(id, name);
                }
                Ok(CommandEffect::Granted(id))
            }
            LeaseCommand::Renew(ids) => {
                self.work.charge(ids.len() / 4);
                for id in ids {
                    self.leases.reschedule(id, RENEWED);
                }
                Ok(CommandEffect::Unchanged)
            }
            LeaseCommand::Revoke(id) => match self.leases.reschedule(id, REVOKED) {
                true => return self.sweep_leases(Some(self.revision), pause_at),
                false => Err(StoreError::LeaseNotFound),
            },
            LeaseCommand::Tick(elapsed_ms) => {
                self.leases.time_ms = self.leases.time_after(elapsed_ms);
                return self.sweep_leases(None, pause_at);
            }
        };
        Some(self.finish(result))
    }

    /// Removes the expired and revoked leases, and deletes their keys. Returns `None` if the
    /// store's work counter reached `pause_at` first; the command must then be resumed.
    ///
    /// For a revoke, `revoked_at` is the store's revision before the command, which shows whether
    /// any key was deleted. It is `None` for a `Tick`, the command by which the leader advances the
    /// lease clock. A tick also starts the TTLs of the leases that were granted or renewed since
    /// the previous one.
    pub(super) fn sweep_leases(
        &mut self,
        revoked_at: Option<Revision>,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        let is_tick = revoked_at.is_none();
        while self.work() < pause_at {
            let leases = &mut self.leases;
            if let Some(&(expires_ms, id)) = leases.by_expiry.first()
                && expires_ms <= leases.time_ms
            {
                self.continue_revoke(id, DELETE_STEP_KEYS.min(self.work.remaining(pause_at)));
            } else if is_tick && let Some(&(RENEWED, id)) = leases.by_expiry.last() {
                // All expired leases are removed. A granted or renewed lease starts its TTL only at
                // the next `Tick` command, which is this one, so set the expiry time of one such
                // lease.
                leases.reschedule(
                    id,
                    leases.time_after(leases.by_id[&id].ttl_s.saturating_mul(1000)),
                );
            } else {
                let had_no_keys = revoked_at == Some(self.revision);
                return Some(self.finish(Ok(if had_no_keys {
                    CommandEffect::Unchanged
                } else {
                    CommandEffect::Changed
                })));
            }
            self.work.charge(1);
        }
        self.paused = Some(PausedCommand::LeaseSweep { revoked_at });
        None
    }

    /// Deletes up to `max_keys` keys of lease `id`, which must be the first to expire. After its
    /// last key, removes the lease. All its keys are deleted at one revision.
    fn continue_revoke(&mut self, id: i64, max_keys: usize) {
        debug_assert_eq!(
            self.leases.by_expiry.first().map(|(_, first)| *first),
            Some(id),
            "leases end in order of expiry"
        );

        let at = self.next_revision();
        let delete = |old: &Version| Version::new(&VersionFields::tombstone(old.key(), at));
        let deletes: Vec<Version> = self.leased_keys(id).take(max_keys).map(delete).collect();
        let is_last = deletes.len() < max_keys;
        for delete in deletes {
            self.record_version(delete);
        }

        if is_last {
            let ended = self.leases.by_id.remove(&id);
            assert!(ended.is_some_and(|lease| lease.key_count == 0), "a lease ends after its keys");
            self.leases.owners.remove(id);

            let deleted = self.events_after(self.revision).len();
            if self.leases.by_expiry.pop_first() != Some((REVOKED, id)) {
                self.leases.expired_count += 1;
                if let Some(expiries) = &mut self.leases.expiries {
                    expiries.push(ExpiredLease { id, revision: at, deleted });
                }
            }

            if deleted > 0 {
                self.revision = at;
                self.retention.sample_size(at);
            }
        }
    }
}

impl Ord for VersionByKey {
    fn cmp(&self, other: &VersionByKey) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

impl PartialOrd for VersionByKey {
    fn partial_cmp(&self, other: &VersionByKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for VersionByKey {
    fn eq(&self, other: &VersionByKey) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for VersionByKey {}
