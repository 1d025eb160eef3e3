//! Records who owns each mirrored key of the target, and so decides which keys the mirror may
//! write.
//!
//! **A key is the mirror's only while it has the revision that the mirror wrote.** A compare of
//! that revision guards each write. If it fails, or if a list shows the key, the ledger observes:
//!
//! | the target has | owner |
//! |---|---|
//! | the key, with that revision | the mirror |
//! | the key, with another revision and any value | another client |
//! | no key, and the key's lease has ended | none, so the mirror copies it again |
//! | no key, otherwise | another client, which has deleted it |
//!
//! The key of another client stays so until its lease ends, or the source deletes the key.
//!
//! An entry has a hash instead of the value, so the memory depends only on the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use mokv_client::KeyValue;

use super::change::{MirroredChange, digest_of};
use super::leases::TargetLeases;
use super::messages::MirrorOutbox;
use crate::cli::quoting::quote;

/// The maximum number of skipped puts, and of skipped deletes, whose keys are printed.
const MAX_REPORTED_KEYS: usize = 100;
/// The maximum number of keys by which the mirror tests whether the source has lost its data.
const MAX_SAMPLE_KEYS: usize = 32;

/// The mirror's record of every key of the source, and of the keys that it has yet to delete.
pub(super) struct MirrorLedger {
    entries: BTreeMap<Box<[u8]>, LedgerEntry>,
    pub(super) leases: TargetLeases,
    /// True if a lease has ended with keys since the last comparison began. The ledger has no
    /// values, so only another comparison can copy those keys again.
    pub(super) has_expired_keys: bool,
    /// The keys for which a put was left out, and that the mirror has not written since.
    pub(super) left_out_keys: BTreeSet<Box<[u8]>>,
    skipped_delete_count: usize,
}

#[derive(Clone, Copy, Default)]
struct LedgerEntry {
    owner: KeyOwner,
    /// The target's revision of the mirror's write, or 0 once that is known to be gone.
    revision: u64,
    /// The lease that the key has in the target, or 0. The entry holds it.
    lease: i64,
    /// The digest of the source's last put, whether it was written or skipped.
    digest: u64,
    /// A revision at which the source had the key, or 0 if only the target is known to have it.
    source_revision: u64,
    value_bytes: u32,
    /// True if the current comparison has found the key in the target.
    is_in_target: bool,
    /// True if the current comparison has found the key in the source.
    is_in_source: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum KeyOwner {
    Mirror,
    OtherClient,
    /// The key does not exist in the target, and no client has deleted it.
    #[default]
    Vacant,
}

impl MirrorLedger {
    pub(super) fn new(salt: u64) -> MirrorLedger {
        MirrorLedger {
            entries: BTreeMap::new(),
            leases: TargetLeases::new(salt),
            has_expired_keys: false,
            left_out_keys: BTreeSet::new(),
            skipped_delete_count: 0,
        }
    }

    pub(super) fn key_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the number of the source's keys that other clients have changed in the target.
    pub(super) fn foreign_key_count(&self) -> usize {
        self.entries.values().filter(|entry| entry.owner == KeyOwner::OtherClient).count()
    }

    pub(super) fn is_foreign(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.owner == KeyOwner::OtherClient)
    }

    /// Returns the lease that `key` is known to have in the target, or 0.
    pub(super) fn lease_of(&self, key: &[u8]) -> i64 {
        self.entries.get(key).map_or(0, |entry| entry.lease)
    }

    /// Returns whether `put` would create its key or enlarge its value.
    pub(super) fn grows(&self, put: &MirroredChange) -> bool {
        self.entries.get(&*put.key).is_none_or(|entry| {
            entry.owner != KeyOwner::Mirror || put.value_bytes() > entry.value_bytes as usize
        })
    }

    /// Returns evenly spaced keys of the mirror without a lease, each with a revision at which the
    /// source had it, or 0.
    pub(super) fn sample(&self) -> impl Iterator<Item = (&[u8], u64)> {
        let is_lasting = |entry: &LedgerEntry| entry.owner == KeyOwner::Mirror && entry.lease == 0;
        let lasting = self.entries.iter().filter(move |(_, entry)| is_lasting(entry));
        let step = lasting.clone().count().div_ceil(MAX_SAMPLE_KEYS).max(1);
        lasting.step_by(step).map(|(key, entry)| (&**key, entry.source_revision))
    }

    /// Enters a key that the target has at startup. Unless it has another client's lease, it counts
    /// as the mirror's until [`MirrorLedger::compare_adopted`] or
    /// [`MirrorLedger::remove_extra_keys`] decides otherwise.
    pub(super) fn adopt(&mut self, pair: &KeyValue) {
        let is_foreign = pair.lease != 0 && !self.leases.is_own(pair.lease);
        let entry = LedgerEntry {
            owner: if is_foreign { KeyOwner::OtherClient } else { KeyOwner::Mirror },
            revision: if is_foreign { 0 } else { pair.revision() },
            lease: pair.lease,
            digest: digest_of(&pair.value, pair.version),
            value_bytes: pair.value.len() as u32,
            ..LedgerEntry::default()
        };
        self.insert(&pair.key, entry);
    }

    /// Compares a key of the source with the one that was adopted. Returns true if that has no
    /// lease and differs, so that the operator must decide. It then becomes another client's,
    /// unless the operator `overwrites` it.
    pub(super) fn compare_adopted(&mut self, put: &MirroredChange, overwrites: bool) -> bool {
        let Some(entry) = self.entries.get_mut(&*put.key) else { return false };
        let digest = put.digest().expect("a list has only puts");
        entry.is_in_source = true;

        let is_lasting = entry.owner == KeyOwner::Mirror && entry.lease == 0;
        let differs = is_lasting && (entry.digest != digest || put.lease != 0);
        if differs && !overwrites {
            entry.owner = KeyOwner::OtherClient;
            entry.revision = 0;
        }
        if entry.owner == KeyOwner::OtherClient {
            entry.digest = digest;
        }
        differs
    }

    /// Passes each adopted key without a lease that the source lacks to `report`. Forgets it,
    /// unless the operator `deletes` it. Also forgets the keys that only other clients have.
    pub(super) fn remove_extra_keys(&mut self, deletes: bool, mut report: impl FnMut(&[u8])) {
        self.entries.retain(|key, entry| match entry.owner {
            _ if entry.is_in_source => true,
            KeyOwner::Mirror if entry.lease != 0 => true,
            KeyOwner::Mirror => {
                report(key);
                deletes
            }
            KeyOwner::OtherClient | KeyOwner::Vacant => {
                self.leases.release(entry.lease);
                false
            }
        });
    }

    pub(super) fn clear(&mut self) {
        for entry in std::mem::take(&mut self.entries).into_values() {
            self.leases.release(entry.lease);
        }
    }

    pub(super) fn begin_comparison(&mut self) {
        self.has_expired_keys = false;
        for entry in self.entries.values_mut() {
            entry.is_in_target = false;
            entry.is_in_source = false;
        }
    }

    /// Records a key from a list of the target. Returns whether it is the mirror's.
    pub(super) fn mark_in_target(&mut self, pair: &KeyValue) -> bool {
        let Some(entry) = self.entries.get_mut(&*pair.key) else { return false };
        entry.is_in_target = true;
        entry.observe(Some(pair), &mut self.leases);
        entry.owner == KeyOwner::Mirror
    }

    /// Records a key from a list of the source, after the whole list of the target. Returns whether
    /// the writer must get `put`. For another client's key, it then reports the put as left out.
    pub(super) fn mark_in_source(&mut self, put: &MirroredChange) -> bool {
        let Some(entry) = self.entries.get_mut(&*put.key) else { return true };
        entry.is_in_source = true;
        entry.source_revision = put.revision;

        let has_changed = Some(entry.digest) != put.digest();
        match entry.owner {
            KeyOwner::Mirror => {
                has_changed || !entry.is_in_target || entry.lease != self.leases.id_for(put.lease)
            }
            KeyOwner::OtherClient => has_changed,
            KeyOwner::Vacant => true,
        }
    }

    /// Returns the keys above `after` that the completed list of the source has lacked.
    pub(super) fn unlisted_keys(&self, after: &[u8]) -> impl Iterator<Item = Bytes> {
        let entries = self.entries.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
        entries.filter(|(_, entry)| !entry.is_in_source).map(|(key, _)| Bytes::copy_from_slice(key))
    }

    /// Returns the revision that the key must have in the target for `change` to be written, which
    /// is 0 for a missing key. Returns `None` if nothing must be written, and then records `change`
    /// as done.
    pub(super) fn guard(&mut self, change: &MirroredChange, out: &mut MirrorOutbox) -> Option<u64> {
        let key = &*change.key;
        let Some(entry) = self.entries.get_mut(key) else {
            return change.value.as_ref().map(|_| 0);
        };
        match (entry.owner, &change.value) {
            (KeyOwner::Mirror, _) => return Some(entry.revision),
            (KeyOwner::Vacant, Some(_)) => return Some(0),
            // The report that its lease has ended may be outdated.
            (KeyOwner::Vacant, None) if entry.revision != 0 => return Some(entry.revision),
            (KeyOwner::Vacant, None) => self.remove(key),
            (KeyOwner::OtherClient, None) => {
                self.remove(key);
                self.skipped_delete_count += 1;
                if self.skipped_delete_count <= MAX_REPORTED_KEYS {
                    let key = quote(key);
                    out.note(format!(
                        "the source has deleted {key}; it stays as another client has left it"
                    ));
                }
            }
            (KeyOwner::OtherClient, Some(value)) => {
                let digest = digest_of(value, change.version);
                if std::mem::replace(&mut entry.digest, digest) != digest
                    && self.left_out_keys.insert(key.into())
                    && self.left_out_keys.len() <= MAX_REPORTED_KEYS
                {
                    let key = quote(key);
                    out.warn(format!(
                        "leaving out the puts of {key}: another client has changed it in the target"
                    ));
                }
            }
        }
        None
    }

    /// Records that the target has applied `change` at `revision`, with the target's `lease`.
    pub(super) fn record_written(&mut self, change: &MirroredChange, lease: i64, revision: u64) {
        let Some(digest) = change.digest() else { return self.remove(&change.key) };
        self.left_out_keys.remove(&*change.key);

        // The lease may have ended while the response was on its way.
        let has_expired = self.leases.has_ended(lease);
        self.has_expired_keys |= has_expired;
        let entry = LedgerEntry {
            owner: if has_expired { KeyOwner::Vacant } else { KeyOwner::Mirror },
            revision,
            lease: if has_expired { 0 } else { lease },
            digest,
            source_revision: change.revision,
            value_bytes: change.value_bytes() as u32,
            is_in_target: true,
            is_in_source: true,
        };
        self.insert(&change.key, entry);
    }

    /// Records what a read of `key` has found after a failed write. If the key is missing, the
    /// caller must first report the end of its lease to [`MirrorLedger::record_ended_leases`].
    pub(super) fn record_read(&mut self, key: &[u8], found: Option<&KeyValue>) {
        let vacant = LedgerEntry { is_in_source: true, ..LedgerEntry::default() };
        self.entries.entry(key.into()).or_insert(vacant).observe(found, &mut self.leases);
    }

    /// Records that the target lacks the leases `ids`, and so has deleted their keys.
    pub(super) fn record_ended_leases(&mut self, ids: &[i64]) {
        if ids.is_empty() {
            return;
        }

        ids.iter().for_each(|id| self.leases.mark_ended(*id));
        for entry in self.entries.values_mut() {
            if entry.lease != 0 && self.leases.has_ended(entry.lease) {
                self.leases.release(std::mem::take(&mut entry.lease));
                entry.owner = KeyOwner::Vacant;
                self.has_expired_keys = true;
            }
        }
    }

    fn insert(&mut self, key: &[u8], entry: LedgerEntry) {
        self.leases.hold(entry.lease);
        if let Some(old) = self.entries.insert(key.into(), entry) {
            self.leases.release(old.lease);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(old) = self.entries.remove(key) {
            self.leases.release(old.lease);
        }
    }
}

impl LedgerEntry {
    /// Decides on the owner by the table in the module's doc.
    fn observe(&mut self, found: Option<&KeyValue>, leases: &mut TargetLeases) {
        self.owner = match found {
            Some(pair) if pair.revision() == self.revision => KeyOwner::Mirror,
            None if self.owner == KeyOwner::Vacant => KeyOwner::Vacant,
            _ => KeyOwner::OtherClient,
        };
        if self.owner != KeyOwner::Mirror {
            self.revision = 0;
        }

        let lease = found.map_or(0, |pair| pair.lease);
        leases.hold(lease);
        leases.release(std::mem::replace(&mut self.lease, lease));
    }
}
