//! Tracks which keys `mokv mirror` has written, and so decides which keys it may write and which
//! leases it must renew. The mirror copies keys from a *source* cluster to a *target* cluster, and
//! the *ledger* has one entry for each key. This module does no I/O.
//!
//! The mirror overwrites and deletes only what it has written itself. The ledger stores the
//! target's revision of each such write, and the next write of that key is guarded by a compare
//! with that revision. If the compare fails, the mirror reads the key, and
//! [`MirrorLedger::reconcile`] decides:
//!
//! | the target has | conclusion |
//! |---|---|
//! | the value and the lease of this write | the write is done: an earlier attempt was applied |
//! | the value and the lease of the mirror's last write | the key is still the mirror's; retry with its new revision |
//! | no key, and this write is a delete | the write is done |
//! | no key, and its lease has expired in the target | the key is still the mirror's; create it again |
//! | anything else | another client has changed the key; leave it alone until the source deletes it |
//!
//! Two counters number events. An entry stores the number of the last event that concerned it, so
//! no flag has to be reset in all entries:
//!
//! - Each full listing of the source gets a number, which is stored in the entries of the keys that
//!   it contains. When the listing ends, an entry with an older number belongs to a key that the
//!   source has deleted.
//! - Each discovery of expired leases gets a number, which is stored in the entries of their keys.
//!   A successful write clears that number only if the write was sent after the discovery.
//!
//! The ledger stores a hash instead of each value, so its memory depends on the number of keys and
//! not on the size of the values.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;

use super::leases::LeaseRenewalSchedule;
use crate::cli::bulk::request_window;

/// A put or a delete that was read from the source. Its key is already rewritten to the target's
/// prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MirroredChange {
    pub(super) key: Bytes,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    /// The lease of a put, or 0.
    pub(super) lease: i64,
}

/// The version of a key that a read of the target has returned.
#[derive(Clone, Copy)]
pub(super) struct TargetVersion {
    pub(super) revision: u64,
    pub(super) digest: ValueDigest,
}

/// The hash of a value, and its lease id. Two versions of a key with equal digests count as the
/// same.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ValueDigest {
    hash: u64,
    lease: i64,
}

/// A change that the mirror may send to the target, with the condition that guards it.
pub(super) struct GuardedWrite<'a> {
    pub(super) change: &'a MirroredChange,
    /// The `mod_revision` that the key must still have in the target, or 0 if the key must not
    /// exist.
    pub(super) expected_revision: u64,
    /// The value of [`MirrorLedger::expiry_count`] when the write was planned. If that counter is
    /// higher later, a lease was found expired in the meantime, and its expiry may have removed the
    /// key again.
    expiry_count_at_send: u32,
}

/// A change of the source that was not applied, because another client has changed that key in the
/// target.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MirrorConflict {
    /// A put was skipped, so the target differs from the source. The mirror will exit with a
    /// failure.
    PutSkipped(Bytes),
    /// A delete was skipped. This is not a failure: it is expected when the program that writes the
    /// key has moved to the target, and its old copy in the source goes away.
    DeleteSkipped(Bytes),
}

/// The mirror's record of one key.
#[derive(Clone, Copy, Default)]
struct LedgerEntry {
    owner: KeyOwner,
    /// The digest of the source's last put of this key, whether that put was written or skipped.
    digest: ValueDigest,
    /// The lease of a put that was sent and not yet confirmed, or 0. The put may have been applied,
    /// so this lease must be renewed too.
    in_flight_lease: i64,
    /// The value of [`MirrorLedger::expiry_count`] when the key's lease was last found expired in
    /// the target, or 0 if it was not. If it is not 0, the key may be gone and must be written
    /// again.
    expiry_number: u32,
    /// The value of [`MirrorLedger::listing_count`] when the key was last seen in the source, or 0
    /// if it was found only in the target.
    last_listing_number: u32,
}

/// Who made the last write of a key in the target.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum KeyOwner {
    /// The key does not exist in the target, according to the mirror's last information.
    #[default]
    Nobody,
    /// The mirror wrote the key, at this revision of the target.
    Mirror(u64),
    /// Another client wrote or deleted the key, so the mirror must not touch it.
    OtherClient {
        /// True once a skipped put was added to the conflicts, so that the key is reported only
        /// once.
        is_conflict_reported: bool,
    },
}

/// The mirror's record of every key that it has seen in the source, or has found in the target at
/// the start.
#[derive(Default)]
pub(super) struct MirrorLedger {
    entries: BTreeMap<Bytes, LedgerEntry>,
    pub(super) leases: LeaseRenewalSchedule,
    /// The conflicts that have not yet been reported to the operator.
    pub(super) conflicts: Vec<MirrorConflict>,
    /// The number of entries whose key may have been removed by a lease expiry.
    expired_key_count: usize,
    /// How many times the mirror has discovered expired leases in the target. This is also the
    /// number of the latest discovery.
    expiry_count: u32,
    /// How many listings of the source have begun. This is also the number of the current listing.
    listing_count: u32,
}

impl ValueDigest {
    pub(super) fn of(value: &[u8], lease: i64) -> ValueDigest {
        let mut hasher = DefaultHasher::new();
        hasher.write(value);
        ValueDigest { hash: hasher.finish(), lease }
    }
}

impl MirroredChange {
    fn digest(&self) -> Option<ValueDigest> {
        self.value.as_ref().map(|value| ValueDigest::of(value, self.lease))
    }
}

impl request_window::BatchedWrite for MirroredChange {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl LedgerEntry {
    /// Returns the leases to which the mirror's version of the key may be attached: that of its
    /// last applied put, and that of a put in flight.
    fn leases(self) -> impl Iterator<Item = i64> {
        let written_lease =
            if let KeyOwner::Mirror(_) = self.owner { self.digest.lease } else { 0 };
        [written_lease, self.in_flight_lease].into_iter().filter(|id| *id != 0)
    }
}

impl MirrorLedger {
    /// Records a key that the target already has at the start as if the mirror had written it.
    pub(super) fn adopt(&mut self, key: &Bytes, TargetVersion { revision, digest }: TargetVersion) {
        self.set(
            key,
            Some(LedgerEntry {
                owner: KeyOwner::Mirror(revision),
                digest,
                ..LedgerEntry::default()
            }),
        );
        self.leases.adopt(digest.lease);
    }

    /// Records that other clients own the key of `put`, so that the mirror never overwrites it.
    /// This is used for a key that differs at the start, unless the operator chose to overwrite
    /// such keys.
    pub(super) fn leave_to_other_clients(&mut self, put: &MirroredChange) {
        let owner = KeyOwner::OtherClient { is_conflict_reported: false };
        let digest = put.digest().unwrap_or_default();
        self.set(
            &put.key,
            Some(LedgerEntry {
                owner,
                digest,
                last_listing_number: self.listing_count,
                ..LedgerEntry::default()
            }),
        );
    }

    pub(super) fn remove(&mut self, key: &Bytes) {
        self.set(key, None);
    }

    pub(super) fn contains(&self, key: &Bytes) -> bool {
        self.entries.contains_key(key)
    }

    pub(super) fn key_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the keys that were seen in the source. This excludes the keys that were found only
    /// in the target at the start.
    pub(super) fn copied_keys(&self) -> Vec<Bytes> {
        let copied = self.entries.iter().filter(|(_, entry)| entry.last_listing_number != 0);
        copied.map(|(key, _)| key.clone()).collect()
    }

    /// Starts a new listing of the source. Call [`MirrorLedger::mark_listed`] for each listed key,
    /// and then [`MirrorLedger::unlisted_keys`] for the keys to delete.
    pub(super) fn begin_listing(&mut self) {
        self.listing_count += 1;
    }

    /// Records that the current listing of the source contains `key`. Does nothing if the key has
    /// no entry yet; [`MirrorLedger::begin_write`] marks it when it creates one.
    pub(super) fn mark_listed(&mut self, key: &Bytes) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.last_listing_number = self.listing_count;
        }
    }

    /// Returns whether a listed `put` must be written: its key is new or missing, may have expired
    /// in the target, or had another value or lease in the source's last put.
    pub(super) fn needs_write(&self, put: &MirroredChange) -> bool {
        let Some(entry) = self.entries.get(&put.key) else { return true };
        entry.owner == KeyOwner::Nobody
            || entry.expiry_number != 0
            || Some(entry.digest) != put.digest()
    }

    /// Returns the keys that the current listing did not contain. Once the listing is complete,
    /// these are the keys that the source does not have.
    pub(super) fn unlisted_keys(&self) -> Vec<Bytes> {
        let unlisted_keys = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.last_listing_number != self.listing_count);
        unlisted_keys.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the guarded write for `change`, and records it as in flight.
    ///
    /// Returns `None` if nothing must be sent: the change deletes a key that is already missing, or
    /// another client owns the key. The latter is recorded as a conflict.
    pub(super) fn begin_write<'a>(
        &mut self,
        change: &'a MirroredChange,
    ) -> Option<GuardedWrite<'a>> {
        let key = &change.key;
        let mut entry = self.entries.get(key).copied().unwrap_or_default();
        entry.last_listing_number = self.listing_count;

        let expected_revision = match (entry.owner, &change.value) {
            (KeyOwner::Mirror(revision), _) => revision,
            (KeyOwner::Nobody, Some(_)) => 0,
            (KeyOwner::Nobody, None) => {
                self.set(key, None);
                return None;
            }
            (KeyOwner::OtherClient { .. }, None) => {
                self.conflicts.push(MirrorConflict::DeleteSkipped(Bytes::copy_from_slice(key)));
                self.set(key, None);
                return None;
            }
            (KeyOwner::OtherClient { is_conflict_reported }, Some(value)) => {
                if !is_conflict_reported {
                    self.conflicts.push(MirrorConflict::PutSkipped(Bytes::copy_from_slice(key)));
                }
                entry.owner = KeyOwner::OtherClient { is_conflict_reported: true };
                entry.digest = ValueDigest::of(value, change.lease);
                self.set(key, Some(entry));
                return None;
            }
        };

        entry.in_flight_lease = change.lease;
        self.set(key, Some(entry));
        Some(GuardedWrite { change, expected_revision, expiry_count_at_send: self.expiry_count })
    }

    /// Records that `write` was applied in the target at `revision`. After a delete, the key's
    /// entry is removed.
    pub(super) fn record_applied(&mut self, write: &GuardedWrite<'_>, revision: u64) {
        let key = &write.change.key;
        let entry = write.change.digest().map(|digest| {
            let old = self.entries[key];
            // If the key had expired before this write was sent, the write has restored it, so
            // clear the mark. Keep the mark of an expiry that was discovered while the write was in
            // flight, because that expiry may have removed the key again.
            let expiry_number =
                if old.expiry_number > write.expiry_count_at_send { old.expiry_number } else { 0 };
            LedgerEntry {
                owner: KeyOwner::Mirror(revision),
                digest,
                in_flight_lease: 0,
                expiry_number,
                last_listing_number: old.last_listing_number,
            }
        });
        self.set(key, entry);
    }

    /// Returns the leases whose expiry in the target would explain why `key` is missing there.
    pub(super) fn leases_of(&self, key: &Bytes) -> impl Iterator<Item = i64> {
        self.entries[key].leases()
    }

    /// Updates the entry of a key whose compare has failed. `current` is the version that the
    /// target has now, if any.
    ///
    /// Returns `None` if the target already has the result of `write`, because an earlier attempt
    /// was applied. Otherwise returns the change, which the caller must plan again.
    pub(super) fn reconcile<'a>(
        &mut self,
        write: &GuardedWrite<'a>,
        current: Option<TargetVersion>,
    ) -> Option<&'a MirroredChange> {
        if current.map(|version| version.digest) == write.change.digest() {
            self.record_applied(write, current.map_or(0, |version| version.revision));
            return None;
        }

        let entry = self.entries[&write.change.key];
        let entry = match current {
            // The target still has the mirror's last value, at another revision.
            Some(current) if entry.owner != KeyOwner::Nobody && current.digest == entry.digest => {
                LedgerEntry { owner: KeyOwner::Mirror(current.revision), ..entry }
            }
            // The key has expired with its lease, so the mirror may create it again.
            None if entry.expiry_number != 0 => LedgerEntry { owner: KeyOwner::Nobody, ..entry },
            // Another client has written or deleted the key.
            _ => LedgerEntry {
                owner: KeyOwner::OtherClient { is_conflict_reported: false },
                in_flight_lease: 0,
                expiry_number: 0,
                ..entry
            },
        };
        self.set(&write.change.key, Some(entry));
        Some(write.change)
    }

    /// Records that the leases `ids` have expired in the target, which deleted their keys. Marks
    /// the entries of those keys, so that the next listing writes them again.
    pub(super) fn record_expired_leases(&mut self, ids: &BTreeSet<i64>) {
        if ids.is_empty() {
            return;
        }

        self.expiry_count += 1;
        for entry in self.entries.values_mut() {
            if entry.leases().any(|id| ids.contains(&id)) {
                if entry.expiry_number == 0 {
                    self.expired_key_count += 1;
                }
                entry.expiry_number = self.expiry_count;
            }
        }
    }

    /// Returns whether any key has expired in the target and must be written again. That requires a
    /// new listing of the source, because the ledger does not store values.
    pub(super) fn has_expired_keys(&self) -> bool {
        self.expired_key_count > 0
    }

    /// Replaces the entry of `key`, or removes it if `new` is `None`. Keeps the leases' key counts
    /// and the count of expired keys consistent.
    fn set(&mut self, key: &Bytes, new: Option<LedgerEntry>) {
        let old = match (new, self.entries.get_mut(key)) {
            (Some(new), Some(entry)) => Some(std::mem::replace(entry, new)),
            // Copy the key. A `Bytes` slice would keep the buffer of its whole response in memory.
            (Some(new), None) => self.entries.insert(Bytes::copy_from_slice(key), new),
            (None, _) => self.entries.remove(key),
        };

        let new = new.unwrap_or_default();
        let old = old.unwrap_or_default();
        // Count the new entry's leases before releasing the old one's. A lease that both have would
        // otherwise drop to zero keys, and lose its scheduled renewal.
        new.leases().for_each(|id| self.leases.attach(id));
        old.leases().for_each(|id| self.leases.detach(id));

        if new.expiry_number != 0 {
            self.expired_key_count += 1;
        }
        if old.expiry_number != 0 {
            self.expired_key_count -= 1;
        }
    }
}
