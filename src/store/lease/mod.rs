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
//! A put with a TTL creates a lease of its own (`key_leases.rs`).
//!
//! A lease may have many keys, so ending it can take several steps. The command *pauses* when the
//! store's work meter, a counter of visited keys, reaches the caller's `pause_at`, and is resumed
//! later.

mod chunked_map;
pub(super) mod key_leases;
pub(super) mod key_search;
pub(super) mod lock_claims;
pub(super) mod owners;
pub(super) mod table;

use std::cmp::Reverse;

use super::txn::DELETE_STEP_KEYS;
use super::{
    ApplyOutcome, CommandEffect, PausedCommand, StateHash, Store, StoreError, Version,
    VersionFields,
};
use crate::types::{Lease, LeaseCommand, LeaseOwnerSection, Revision, StoreFormat, UserId};
use table::{AttachedKeys, LAST_TIME_MS, LEASE_BYTES, LeaseCounts, LeaseTable, RENEWED, REVOKED};

/// The number of key leases that one tick starts with the same expiry time. Each further group of
/// this size expires [`GROUP_DELAY_MS`] later, so that even millions of keys that are restored at
/// once do not hold up writes when they expire.
const GROUP_LEASES: u64 = 4 << 10;
const GROUP_DELAY_MS: u64 = 25;

/// The progress of a command that ends leases.
#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseSweep {
    /// A revoke, and the store's revision before it, which shows whether any key was deleted.
    Revoke(Revision),
    /// A tick, and the number of key leases whose TTL it has started.
    Tick(u64),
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

impl Store {
    /// Returns the lease with this id, if it exists.
    #[must_use]
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.leases.by_id.get(id).map(|record| record.describe(id, self.leases.time_ms))
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> impl Iterator<Item = Lease> {
        self.leases.by_id.iter().map(|(id, record)| record.describe(*id, self.leases.time_ms))
    }

    /// Returns the number of leases of all kinds.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.by_id.len()
    }

    /// Returns the number of leases that do not belong to a key.
    #[must_use]
    pub fn ordinary_lease_count(&self) -> usize {
        self.leases.counts.empty + self.leases.counts.in_use
    }

    /// Returns the memory of the leases, except those that count as history.
    #[must_use]
    pub fn lease_bytes(&self) -> usize {
        self.leases.memory_bytes()
    }

    /// Returns the leases from `first` on, in the order of their ids as unsigned numbers.
    pub fn leases_from(&self, first: i64) -> impl Iterator<Item = Lease> {
        let LeaseTable { by_id, time_ms, .. } = &self.leases;
        let positive = by_id.iter_from(first).take_while(move |_| first >= 0);
        let negative = by_id.iter_from(if first < 0 { first } else { i64::MIN });
        let negative = negative.take_while(|(id, _)| *id < 0);
        positive.chain(negative).map(|(id, record)| record.describe(*id, *time_ms))
    }

    /// Returns the name of the user that requested a lease, if it was granted while access control
    /// was on.
    #[must_use]
    pub fn lease_owner(&self, id: i64) -> Option<&str> {
        self.leases.owners.owner_of(id)
    }

    /// Returns the number of leases that a user owns. While access control is off, all ordinary
    /// leases count as the caller's.
    #[must_use]
    pub fn leases_held_by(&self, user: UserId) -> usize {
        match self.auth.name_of(user) {
            Some(name) if self.auth.is_enabled() => self.leases.owners.count(name),
            _ => self.ordinary_lease_count(),
        }
    }

    /// Returns the estimated memory of the ordinary leases that have no attached keys.
    #[must_use]
    pub fn empty_lease_bytes(&self) -> usize {
        let LeaseTable { counts: LeaseCounts { empty, in_use, .. }, owners, .. } = &self.leases;
        empty * (LEASE_BYTES + owners.memory_bytes() / (empty + in_use).max(1))
    }

    /// Returns the ids of all leases, in ascending order.
    pub fn lease_ids(&self) -> impl Iterator<Item = i64> {
        self.leases.by_id.iter().map(|(id, _)| *id)
    }

    /// Returns the lease time until a lease may expire, or `None` if no TTL is running.
    #[must_use]
    pub fn next_expiry_ms(&self) -> Option<u64> {
        let (due_ms, _) = self.leases.by_expiry.first_key()?;
        Some(due_ms.saturating_sub(self.leases.time_ms))
    }

    /// Returns whether a lease was granted or renewed since the last tick.
    #[must_use]
    pub fn has_renewed_leases(&self) -> bool {
        !self.leases.renewed.is_empty()
    }

    /// Returns `elapsed_ms`, or a shorter time if a tick of that length would expire more than
    /// about `max_leases`.
    #[must_use]
    pub fn limit_tick(&self, elapsed_ms: u64, max_leases: usize) -> u64 {
        let LeaseTable { by_expiry, time_ms, .. } = &self.leases;
        let left = by_expiry.iter().map(|((due_ms, _), ())| due_ms.saturating_sub(*time_ms));
        left.take_while(|left_ms| *left_ms < elapsed_ms).nth(max_leases).unwrap_or(elapsed_ms)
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
        self.leases.keys_from(id, key)
    }

    /// Updates the leases after `new` has replaced `old` as the newest version of a key.
    #[inline]
    pub(super) fn update_leases(&mut self, old: Option<&Version>, new: &Version) {
        if new.lease().is_some() || old.is_some_and(|old| old.lease().is_some()) {
            self.change_leases(|leases| leases.replace(old, new));
        }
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
        self.change_leases(|table| leases.iter().for_each(|lease| table.insert(*lease)));
    }

    /// Loads lease owners from a snapshot, after the leases. Entries for missing leases are
    /// skipped, because data salvaged from a corrupt directory may lack the lease.
    pub(super) fn load_owners(&mut self, part: &LeaseOwnerSection) {
        let LeaseTable { by_id, owners, .. } = &mut self.leases;
        for owner in &part.owners {
            let ids = owner.leases.iter().filter(|id| by_id.get(**id).is_some());
            ids.for_each(|id| owners.insert(*id, &owner.name));
        }
    }

    pub(super) fn lease_hash(&self) -> StateHash {
        let keys = self.leases.all_keys().map(Version::state_hash);
        let leases = self.leases().map(|lease| StateHash::of(lease.hashed_numbers(RENEWED)));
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
                self.leases.insert(Lease::new(id, ttl_s));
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
                Some(_) => return self.sweep_leases(LeaseSweep::Revoke(self.revision), pause_at),
                None => Err(StoreError::LeaseNotFound),
            },
            LeaseCommand::Tick(elapsed_ms) => {
                self.leases.time_ms = self.leases.time_after(elapsed_ms);
                self.leases.shortest_new_ttl_s = None;
                // All members must start the TTLs in the same order, also after a snapshot.
                self.leases.renewed.sort_unstable_by_key(|id| Reverse(*id));
                return self.sweep_leases(LeaseSweep::Tick(0), pause_at);
            }
        };
        Some(self.finish(result))
    }

    /// Removes the expired and revoked leases, and deletes their keys. Returns `None` if the
    /// store's work counter reached `pause_at` first; the command must then be resumed.
    ///
    /// A tick also starts the TTLs of the leases that were granted or renewed since the previous
    /// one.
    pub(super) fn sweep_leases(
        &mut self,
        mut sweep: LeaseSweep,
        pause_at: u64,
    ) -> Option<ApplyOutcome> {
        while self.work() < pause_at {
            if let Some((due_ms, id)) = self.leases.by_expiry.first_key()
                && due_ms <= self.leases.time_ms
            {
                if self.leases.confirm_expiry(id) {
                    self.continue_revoke(id, DELETE_STEP_KEYS.min(self.work.remaining(pause_at)));
                }
            } else if let LeaseSweep::Tick(started) = &mut sweep
                && let Some(id) = self.leases.renewed.pop()
            {
                self.start_ttl(id, started);
            } else {
                self.leases.renewed.shrink_to(GROUP_LEASES as usize);
                let had_no_keys = matches!(sweep, LeaseSweep::Revoke(at) if at == self.revision);
                return Some(self.finish(Ok(if had_no_keys {
                    CommandEffect::Unchanged
                } else {
                    CommandEffect::Changed
                })));
            }
            self.work.charge(1);
        }
        self.paused = Some(PausedCommand::LeaseSweep(sweep));
        None
    }

    /// Sets the expiry time of a lease that was granted or renewed before the current tick.
    /// `started` counts the key leases among them.
    fn start_ttl(&mut self, id: i64, started: &mut u64) {
        let time_ms = self.leases.time_ms;
        self.leases.reschedule_with(id, |record| {
            let spent_s = (!record.is_running()).then(|| RENEWED - record.expires_ms)?;
            let mut left_ms = record.ttl_s.saturating_sub(spent_s).saturating_mul(1000);
            if !matches!(record.keys, AttachedKeys::Ordinary(_)) {
                left_ms = left_ms.saturating_add(*started / GROUP_LEASES * GROUP_DELAY_MS);
                *started += 1;
            }
            Some(time_ms.saturating_add(left_ms).min(LAST_TIME_MS))
        });
    }

    /// Deletes up to `max_keys` keys of lease `id`, which must be the first to expire. After its
    /// last key, removes the lease. All its keys are deleted at one revision.
    fn continue_revoke(&mut self, id: i64, max_keys: usize) {
        debug_assert_eq!(
            self.leases.by_expiry.first_key().map(|(_, first)| first),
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
            let deleted = self.events_after(self.revision).len();
            if self.leases.remove(id) != REVOKED {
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
