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
    /// The number of lease expiries that the mirror had detected ([`MirrorLedger::expiry_count`])
    /// when it prepared this write. If the key's lease is found expired after that, the expiry may
    /// have deleted the key after the write, so the write's success does not prove that the key
    /// exists.
    expiry_count_at_send: u32,
}

/// A change of the source that was not applied, because another client has changed that key in the
/// target.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MirrorConflict {
    /// A put was skipped, so the target differs from the source. The mirror will exit with a
    /// failure.
    PutSkipped(Bytes),
    /// A delete from the source cluster was not applied, because another client has changed the key
    /// in the target cluster. This is no failure: it is expected when an application has moved to
    /// the target, and its old key in the source is deleted or expires.
    DeleteSkipped(Bytes),
}

/// The mirror's record of one key.
#[derive(Clone, Copy, Default)]
struct LedgerEntry {
    owner: KeyOwner,
    /// The value hash and lease id of the key's last put in the source cluster, even if that put
    /// was skipped because of a conflict. When the mirror reads all keys again, it compares this to
    /// leave out the unchanged ones.
    digest: ValueDigest,
    /// The lease of a put that was sent and not yet confirmed, or 0. The put may have been applied,
    /// so this lease must be renewed too.
    in_flight_lease: i64,
    /// Not 0 if the key's lease has expired in the target cluster, so that the key may be gone and
    /// must be written again. The value is [`MirrorLedger::expiry_count`] at the time of detection,
    /// which shows whether a write in flight was sent before or after it.
    expiry_number: u32,
    /// The number ([`MirrorLedger::listing_count`]) of the latest full read of the source cluster
    /// at the time that this key was last seen there, or 0 if it was found only in the target
    /// cluster. If a full read ends without updating this, the source no longer has the key, and
    /// the mirror deletes it.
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
        /// True once a warning was queued that the mirror skips the source cluster's puts of this
        /// key. Later puts are skipped silently, so that the operator is told only once.
        is_conflict_reported: bool,
    },
}

/// The mirror's record of every key that it has seen in the source, or has found in the target at
/// the start.
#[derive(Default)]
pub(super) struct MirrorLedger {
    entries: BTreeMap<Bytes, LedgerEntry>,
    pub(super) leases: LeaseRenewalSchedule,
    /// The puts and deletes that were skipped because another client has changed the key in the
    /// target cluster. They wait here until they are printed for the operator.
    pub(super) conflicts: Vec<MirrorConflict>,
    /// The number of keys whose lease has expired in the target cluster, and that were not written
    /// again since. If it is above 0, the mirror reads the source cluster again to restore them.
    expired_key_count: usize,
    /// How many times lease renewals have found expired leases in the target cluster. It serves as
    /// a logical clock that tells whether a write was sent before or after an expiry was detected,
    /// and so whether that write has restored the key.
    expiry_count: u32,
    /// How many times the mirror has begun to read all keys of the source cluster. Each key that is
    /// seen is stamped with this number, so after a complete read, an older stamp identifies a key
    /// that the source no longer has.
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
    /// Records a key that already exists in the target cluster at startup as if the mirror had
    /// written it, so that the mirror may update or delete it, and renews its lease. The mirror
    /// stores nothing on disk, so this is how it takes over its copies after a restart.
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

    /// Marks the key of `put` as written by another client in the target cluster, so that the
    /// mirror never overwrites it. This applies to a key whose value or lease differs between the
    /// two clusters at startup, unless the operator passed `--differing overwrite`.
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

    /// Returns the mirrored keys, without those that were only ever found in the target cluster.
    /// The mirror checks that the source cluster still has enough of them, to detect that it has
    /// lost its data.
    pub(super) fn copied_keys(&self) -> Vec<Bytes> {
        let copied = self.entries.iter().filter(|(_, entry)| entry.last_listing_number != 0);
        copied.map(|(key, _)| key.clone()).collect()
    }

    /// Prepares for reading all keys of the source cluster, which also reveals the keys that were
    /// deleted there. Call [`MirrorLedger::mark_listed`] for each key that is read. Afterwards,
    /// [`MirrorLedger::unlisted_keys`] returns the keys to delete in the target cluster.
    pub(super) fn begin_listing(&mut self) {
        self.listing_count += 1;
    }

    /// Records that the running read of all keys of the source cluster has returned `key`, so that
    /// the key is not deleted in the target cluster afterwards. Does nothing for a key that is not
    /// tracked yet: [`MirrorLedger::begin_write`] records the same when the key is first written.
    pub(super) fn mark_listed(&mut self, key: &Bytes) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.last_listing_number = self.listing_count;
        }
    }

    /// Returns whether `put`, a key from a full read of the source cluster, must be written to the
    /// target cluster. It must if the target lacks the key, if the key's lease has expired there,
    /// or if its value or lease has changed since the mirror last saw it.
    pub(super) fn needs_write(&self, put: &MirroredChange) -> bool {
        let Some(entry) = self.entries.get(&put.key) else { return true };
        entry.owner == KeyOwner::Nobody
            || entry.expiry_number != 0
            || Some(entry.digest) != put.digest()
    }

    /// Returns the tracked keys that the latest full read of the source cluster has not returned.
    /// Call it once that read is complete: these are then the keys that the source lacks, whose
    /// copies the mirror deletes.
    pub(super) fn unlisted_keys(&self) -> Vec<Bytes> {
        let unlisted_keys = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.last_listing_number != self.listing_count);
        unlisted_keys.map(|(key, _)| key.clone()).collect()
    }

    /// Prepares to write `change` to the target cluster. Returns it with the `mod_revision` that
    /// the transaction must compare, so that it cannot overwrite another client's write. Also
    /// records its lease, so that the lease is renewed while the write is in flight.
    ///
    /// Returns `None` if nothing must be sent: `change` deletes a key that is already missing, or
    /// another client has changed the key. The latter is added to `conflicts`, to be reported.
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

    /// Records that `write` was applied in the target cluster at `revision`. The next write of the
    /// key compares that revision, to detect changes by other clients. After a delete, the key is
    /// no longer tracked.
    pub(super) fn record_applied(&mut self, write: &GuardedWrite<'_>, revision: u64) {
        let key = &write.change.key;
        let entry = write.change.digest().map(|digest| {
            let old = self.entries[key];
            // A non-zero `expiry_number` means that the key's lease has expired in the target
            // cluster, and that the key must be written again. If the expiry was detected before
            // this write was sent, this write has restored the key, so reset the number. If it was
            // detected later, keep the number: the expiry may have deleted what this write stored.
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

    /// Returns the leases with which the mirror has written `key`, or is writing it. If the key is
    /// missing in the target cluster, the caller tests these to tell a lease expiry from a delete
    /// by another client.
    pub(super) fn leases_of(&self, key: &Bytes) -> impl Iterator<Item = i64> {
        self.entries[key].leases()
    }

    /// Handles a `write` that failed because its key no longer had the expected `mod_revision` in
    /// the target cluster. Decides from `current`, the key's version there, whether the mirror
    /// still owns the key or another client has changed it.
    ///
    /// Returns `None` if the target already has the result of `write`, as when an earlier attempt
    /// was applied but its response was lost. Otherwise returns the change, which the caller must
    /// pass to `begin_write` again, to be retried or skipped.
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
            // The key's revision in the target cluster has changed, but it still has the value and
            // lease that the mirror last copied. No other client's data would be lost, so retry
            // with a compare of the new revision.
            Some(current) if entry.owner != KeyOwner::Nobody && current.digest == entry.digest => {
                LedgerEntry { owner: KeyOwner::Mirror(current.revision), ..entry }
            }
            // The key is missing in the target cluster because its lease expired, and not because
            // another client deleted it. So the mirror may create it again.
            None if entry.expiry_number != 0 => LedgerEntry { owner: KeyOwner::Nobody, ..entry },
            // Another client has written or deleted the key in the target cluster. Stop mirroring
            // this key, so that its change is not overwritten.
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

    /// Records that the leases `ids` have expired in the target cluster, which deleted their keys
    /// there. Marks those keys, so that the mirror reads them from the source cluster and writes
    /// them again.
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
