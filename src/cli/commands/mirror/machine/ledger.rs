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
//! | no key, and its last lease has ended | none, so the mirror copies it again |
//! | no key, otherwise | another client, which has deleted it |
//!
//! The key of another client stays so until its lease ends, or the source deletes the key. The last
//! lease of a missing key comes from the target's history, because another client may have put the
//! key with a lease that the mirror has never seen.
//!
//! An entry has a hash instead of the value, so the memory depends only on the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use mokv_client::KeyValue;

use super::change::{MirroredChange, digest_of};
use super::leases::TargetLeases;
use super::messages::{InspectedKey, MirrorOutbox};
use super::settings::{DifferingKeysAction, ExistingKeyArgs, ExtraKeysAction};
use crate::cli::quoting::quote;

/// The maximum number of skipped puts, and of skipped deletes, whose keys are printed.
const MAX_REPORTED_KEYS: usize = 100;
/// The maximum number of keys by which the mirror tests whether the source has lost its data.
const MAX_SAMPLE_KEYS: usize = 32;
/// A revision that no key has. A write with this guard fails, so the writer inspects its key.
const IMPOSSIBLE_REVISION: u64 = i64::MAX.cast_unsigned();

/// The mirror's record of every key of the source, and of the keys that it has yet to delete.
pub(super) struct MirrorLedger {
    entries: BTreeMap<Box<[u8]>, LedgerEntry>,
    pub(super) leases: TargetLeases,
    /// True if a lease has ended with keys since the last comparison began. The ledger has no
    /// values, so only another comparison can copy those keys again.
    pub(super) has_expired_keys: bool,
    /// The keys for which a put was left out, and that the mirror has not written since.
    left_out_keys: BTreeSet<Box<[u8]>>,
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
    /// True if the key differed from the source's at startup, and the operator has not kept it.
    is_outdated: bool,
    /// True if the current comparison has found the key in the target.
    is_in_target: bool,
    /// True if the current comparison has found the key in the source.
    is_in_source: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum KeyOwner {
    Mirror,
    OtherClient,
    /// The key is missing in the target, and the writer has yet to find out why.
    Vanished,
    /// Another client has deleted the key.
    Deleted,
    /// The key is missing in the target, and its history does not tell why.
    Unexplained,
    /// The key does not exist in the target, and no client has deleted it.
    #[default]
    Vacant,
}

/// The reason why the startup names a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExistingKeyKind {
    Extra,
    Differing,
    Missing,
    ForeignLease,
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
        self.entries.values().filter(|entry| entry.is_foreign()).count()
    }

    pub(super) fn is_foreign(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some_and(LedgerEntry::is_foreign)
    }

    /// Returns the keys for which the target lacks a put of the source, from before the start or
    /// since.
    pub(super) fn left_out_keys(&self) -> BTreeSet<&[u8]> {
        let outdated = self.entries.iter().filter(|(_, entry)| entry.is_outdated);
        outdated.map(|(key, _)| key).chain(&self.left_out_keys).map(|key| &**key).collect()
    }

    /// Returns the missing keys that may have expired instead of being deleted.
    pub(super) fn unexplained_keys(&self) -> impl Iterator<Item = &[u8]> {
        let entries = self.entries.iter().filter(|(_, entry)| entry.owner == KeyOwner::Unexplained);
        entries.map(|(key, _)| &**key)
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
    /// as the mirror's until [`MirrorLedger::apply_choices`] decides otherwise.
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

    /// Compares a key of the source with the one that was adopted. If `was_copied`, the target has
    /// had this put, and no lease of the mirror can have removed it.
    pub(super) fn compare_adopted(&mut self, put: &MirroredChange, was_copied: bool) {
        if was_copied && !self.entries.contains_key(&*put.key) {
            self.insert(
                &put.key,
                LedgerEntry { owner: KeyOwner::Vanished, ..LedgerEntry::default() },
            );
        }
        let Some(entry) = self.entries.get_mut(&*put.key) else { return };
        let digest = put.digest().expect("a list has only puts");

        let has_wrong_lease = match entry.owner {
            KeyOwner::Mirror => entry.lease == 0 && put.lease != 0,
            _ => put.lease == 0,
        };
        entry.is_outdated = entry.digest != digest || has_wrong_lease;
        entry.digest = digest;
        entry.is_in_source = true;
    }

    /// Returns the revisions of the adopted keys that have a lease of the mirror, and that it would
    /// overwrite or delete.
    pub(super) fn doubtful_revisions(&self) -> BTreeSet<u64> {
        let leased = self
            .entries
            .values()
            .filter(|entry| entry.owner == KeyOwner::Mirror && entry.lease != 0);
        leased.filter(|entry| !entry.is_equal()).map(|entry| entry.revision).collect()
    }

    /// Decides on each adopted key by the table in the doc of `startup`, and passes those that the
    /// operator must know of to `report`. An earlier run has written the `own_revisions`.
    pub(super) fn apply_choices(
        &mut self,
        choices: ExistingKeyArgs,
        own_revisions: &BTreeSet<u64>,
        mut report: impl FnMut(ExistingKeyKind, &[u8]),
    ) {
        let deletes = choices.further == Some(ExtraKeysAction::Delete);
        let keeps = choices.differing == Some(DifferingKeysAction::Keep);

        self.entries.retain(|key, entry| {
            let is_own = entry.lease != 0 && own_revisions.contains(&entry.revision);
            let kind = match entry.owner {
                KeyOwner::Mirror if is_own || entry.is_equal() => return true,
                KeyOwner::Mirror if entry.is_in_source => ExistingKeyKind::Differing,
                KeyOwner::Mirror => ExistingKeyKind::Extra,
                KeyOwner::OtherClient => ExistingKeyKind::ForeignLease,
                KeyOwner::Vanished => ExistingKeyKind::Missing,
                _ => return entry.is_in_source,
            };
            report(kind, key);

            entry.is_outdated &= !keeps;
            match kind {
                ExistingKeyKind::Differing if keeps => {
                    entry.owner = KeyOwner::OtherClient;
                    entry.revision = 0;
                }
                ExistingKeyKind::Missing if !keeps => entry.owner = KeyOwner::Vacant,
                _ => {}
            }

            let stays = entry.is_in_source || kind == ExistingKeyKind::Extra && deletes;
            if !stays {
                self.leases.release(entry.lease);
            }
            stays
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
        entry.observe(pair, &mut self.leases);
        entry.owner == KeyOwner::Mirror
    }

    /// Records a key from a list of the source, after the whole list of the target. Returns whether
    /// the writer must get `put`. For another client's key, it then reports the put as left out.
    pub(super) fn mark_in_source(&mut self, put: &MirroredChange) -> bool {
        let Some(entry) = self.entries.get_mut(&*put.key) else { return true };
        entry.is_in_source = true;
        entry.source_revision = put.revision;

        if entry.owner == KeyOwner::OtherClient && !entry.is_in_target {
            entry.owner = KeyOwner::Vanished;
        }

        let has_changed = Some(entry.digest) != put.digest();
        match entry.owner {
            KeyOwner::Mirror => {
                let has_wrong_lease = entry.lease != self.leases.id_for(put.lease);
                has_changed || has_wrong_lease || entry.is_outdated || !entry.is_in_target
            }
            KeyOwner::OtherClient | KeyOwner::Deleted | KeyOwner::Unexplained => has_changed,
            KeyOwner::Vanished | KeyOwner::Vacant => true,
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
            (KeyOwner::Vanished, _) => return Some(IMPOSSIBLE_REVISION),
            (KeyOwner::Vacant, Some(_)) => return Some(0),
            // The report that its lease has ended may be outdated.
            (KeyOwner::Vacant, None) if entry.revision != 0 => return Some(entry.revision),
            (KeyOwner::Vacant, None) => self.remove(key),
            (KeyOwner::OtherClient | KeyOwner::Deleted | KeyOwner::Unexplained, None) => {
                self.remove(key);
                self.skipped_delete_count += 1;
                if self.skipped_delete_count <= MAX_REPORTED_KEYS {
                    let key = quote(key);
                    out.note(format!(
                        "the source has deleted {key}; it stays as another client has left it"
                    ));
                }
            }
            (KeyOwner::OtherClient | KeyOwner::Deleted | KeyOwner::Unexplained, Some(value)) => {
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
            is_outdated: false,
            is_in_target: true,
            is_in_source: true,
        };
        self.insert(&change.key, entry);
    }

    /// Records what the target has for `key` after a failed write. The caller must first report the
    /// ended leases of the inspection to [`MirrorLedger::record_ended_leases`].
    pub(super) fn record_read(&mut self, key: &[u8], found: &InspectedKey) {
        let vacant = LedgerEntry { is_in_source: true, ..LedgerEntry::default() };
        let entry = self.entries.entry(key.into()).or_insert(vacant);
        let (owner, lease) = match *found {
            InspectedKey::Present(ref pair) => return entry.observe(pair, &mut self.leases),
            _ if entry.owner == KeyOwner::Vacant => (KeyOwner::Vacant, 0),
            InspectedKey::Expired => {
                self.has_expired_keys = true;
                (KeyOwner::Vacant, 0)
            }
            InspectedKey::Deleted { lease } if self.leases.is_own(lease) => (KeyOwner::Deleted, 0),
            InspectedKey::Deleted { lease } => (KeyOwner::Deleted, lease),
            InspectedKey::Missing => (KeyOwner::Unexplained, 0),
        };
        entry.disown(owner, lease, &mut self.leases);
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
    fn is_foreign(&self) -> bool {
        !matches!(self.owner, KeyOwner::Mirror | KeyOwner::Vacant)
    }

    /// Returns whether the startup has found the same key in the source.
    fn is_equal(&self) -> bool {
        self.is_in_source && !self.is_outdated
    }

    /// Decides on the owner of a key that exists, by the table in the module's doc.
    fn observe(&mut self, pair: &KeyValue, leases: &mut TargetLeases) {
        if pair.revision() == self.revision {
            self.owner = KeyOwner::Mirror;
            self.set_lease(pair.lease, leases);
        } else {
            self.disown(KeyOwner::OtherClient, pair.lease, leases);
        }
    }

    /// Records that the mirror's write is gone.
    fn disown(&mut self, owner: KeyOwner, lease: i64, leases: &mut TargetLeases) {
        self.owner = owner;
        self.revision = 0;
        self.set_lease(lease, leases);
    }

    fn set_lease(&mut self, lease: i64, leases: &mut TargetLeases) {
        leases.hold(lease);
        leases.release(std::mem::replace(&mut self.lease, lease));
    }
}
