//! Tracks which keys in the target `mokv mirror` has written, and so decides which keys it may write and which leases it must renew. Does no I/O.
//!
//! The mirror overwrites and deletes only what it has written itself. The ledger stores the target's revision of each such write, and the next write of that key is guarded by a compare with that revision. If the compare fails, the mirror reads the key, and [`Ledger::observe`] decides:
//!
//! | the target has | conclusion |
//! |---|---|
//! | the value and the lease of this write | the write is done: an earlier attempt was applied |
//! | the value and the lease of the mirror's last write | the key is still the mirror's; retry with its new revision |
//! | no key, and this write is a delete | the write is done |
//! | no key, and its lease has expired in the target | the key is still the mirror's; create it again |
//! | anything else | another client owns the key, until the source deletes it |
//!
//! Two counters number events, so that an entry can be compared with them instead of being reset:
//!
//! - Each full listing of the source gets a number, which is stored in the entries of the keys that it contains. When the listing ends, an entry with an older number belongs to a key that the source has deleted.
//! - Each discovery of expired leases gets a number, which is stored in the entries of their keys. A successful write clears that number only if the write was sent after the discovery.
//!
//! The ledger stores a hash instead of each value, so its memory depends on the number of keys and not on the size of the values.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;

use super::leases::Leases;
use crate::cli::commands::flight;

/// A put or a delete that was read from the source. Its key is already rewritten to the target's prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: Bytes,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    /// The lease of a put, or 0.
    pub(super) lease: i64,
}

/// The version of a key that a read of the target has returned.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) revision: u64,
    pub(super) contents: Contents,
}

/// The hash of a value, and its lease id. Two versions of a key with equal digests count as the same.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Contents {
    hash: u64,
    lease: i64,
}

/// A change that the mirror may send to the target, with the condition that guards it.
pub(super) struct Write<'a> {
    pub(super) change: &'a Change,
    /// The `mod_revision` that the key must still have in the target, or 0 if the key must not exist.
    pub(super) expected: u64,
    /// The value of [`Ledger::expiries`] when the write was planned. An expiry with a higher number was discovered later, and may have removed the key again.
    expiries: u32,
}

/// A change of the source that was not applied, because another client has changed that key in the target.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    /// A put was skipped, so the target differs from the source. The mirror will exit with a failure.
    PutLeftOut(Bytes),
    /// A delete was skipped. This is not a failure: the program that owns the key has moved to the target.
    DeleteLeftOut(Bytes),
}

/// The mirror's record of one key.
#[derive(Clone, Copy, Default)]
struct Entry {
    owner: Owner,
    /// The digest of the source's last put of this key, whether that put was written or skipped.
    contents: Contents,
    /// The lease of a put that was sent and not yet confirmed, or 0. The put may have been applied, so this lease must be renewed too.
    sent_lease: i64,
    /// The value of [`Ledger::expiries`] when the key's lease was last found expired in the target, or 0 if it was not. If it is not 0, the key may be gone and must be written again.
    expiry: u32,
    /// The value of [`Ledger::lists`] when the key was last seen in the source, or 0 if it was found only in the target.
    list: u32,
}

/// Who made the last write of a key in the target.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Owner {
    /// The key does not exist in the target, according to the mirror's last information.
    #[default]
    Nobody,
    /// The mirror wrote the key, at this revision of the target.
    Mirror(u64),
    /// Another client wrote or deleted the key, so the mirror must not touch it.
    Other {
        /// True once a skipped put was added to the conflicts, so that the key is reported only once.
        is_left_out: bool,
    },
}

/// The mirror's record of every key that it has seen in the source or has adopted in the target.
#[derive(Default)]
pub(super) struct Ledger {
    entries: BTreeMap<Bytes, Entry>,
    pub(super) leases: Leases,
    /// The conflicts that have not yet been reported to the operator.
    pub(super) conflicts: Vec<Conflict>,
    /// The number of entries whose key may have been removed by a lease expiry.
    expired_keys: usize,
    /// How many times the mirror has discovered expired leases in the target. This is also the number of the latest discovery.
    expiries: u32,
    /// How many listings of the source have begun. This is also the number of the current listing.
    lists: u32,
}

impl Contents {
    pub(super) fn of(value: &[u8], lease: i64) -> Contents {
        let mut hasher = DefaultHasher::new();
        hasher.write(value);
        Contents { hash: hasher.finish(), lease }
    }
}

impl Change {
    fn contents(&self) -> Option<Contents> {
        self.value.as_ref().map(|value| Contents::of(value, self.lease))
    }
}

impl flight::Write for Change {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Entry {
    /// Returns the leases to which the mirror's version of the key may be attached: that of its last applied put, and that of a put in flight.
    fn leases(self) -> impl Iterator<Item = i64> {
        let written = if let Owner::Mirror(_) = self.owner { self.contents.lease } else { 0 };
        [written, self.sent_lease].into_iter().filter(|id| *id != 0)
    }
}

impl Ledger {
    /// Records a key that the target already has at the start as if the mirror had written it.
    pub(super) fn adopt(&mut self, key: &Bytes, Found { revision, contents }: Found) {
        self.set(key, Some(Entry { owner: Owner::Mirror(revision), contents, ..Entry::default() }));
        self.leases.adopt(contents.lease);
    }

    /// Records that other clients own the key of `put`, so that the mirror never overwrites it. This is used for a key that differs at the start, unless the operator chose to overwrite such keys.
    pub(super) fn cede(&mut self, put: &Change) {
        let owner = Owner::Other { is_left_out: false };
        let contents = put.contents().unwrap_or_default();
        self.set(&put.key, Some(Entry { owner, contents, list: self.lists, ..Entry::default() }));
    }

    pub(super) fn forget(&mut self, key: &Bytes) {
        self.set(key, None);
    }

    pub(super) fn has(&self, key: &Bytes) -> bool {
        self.entries.contains_key(key)
    }

    pub(super) fn key_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the keys that were seen in the source. This excludes adopted keys that exist only in the target.
    pub(super) fn copied_keys(&self) -> Vec<Bytes> {
        let copied = self.entries.iter().filter(|(_, entry)| entry.list != 0);
        copied.map(|(key, _)| key.clone()).collect()
    }

    /// Starts a new listing of the source. Call [`Ledger::mark_listed`] for each listed key, and then [`Ledger::unlisted`] for the keys to delete.
    pub(super) fn begin_list(&mut self) {
        self.lists += 1;
    }

    /// Records that the current listing of the source contains `key`. Does nothing if the key has no entry yet; [`Ledger::plan`] marks it when it creates one.
    pub(super) fn mark_listed(&mut self, key: &Bytes) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.list = self.lists;
        }
    }

    /// Returns whether a listed `put` must be written: its key is new or missing, may have expired in the target, or had another value or lease in the source's last put.
    pub(super) fn needs_write(&self, put: &Change) -> bool {
        let Some(entry) = self.entries.get(&put.key) else { return true };
        entry.owner == Owner::Nobody || entry.expiry != 0 || Some(entry.contents) != put.contents()
    }

    /// Returns the keys that the current listing did not contain. Once the listing is complete, these are the keys that the source does not have.
    pub(super) fn unlisted(&self) -> Vec<Bytes> {
        let unlisted = self.entries.iter().filter(|(_, entry)| entry.list != self.lists);
        unlisted.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the guarded write for `change`, and records it as in flight.
    ///
    /// Returns `None` if nothing must be sent: the change deletes a key that is already missing, or another client owns the key. The latter is recorded as a conflict.
    pub(super) fn plan<'a>(&mut self, change: &'a Change) -> Option<Write<'a>> {
        let key = &change.key;
        let mut entry = self.entries.get(key).copied().unwrap_or_default();
        entry.list = self.lists;

        let expected = match (entry.owner, &change.value) {
            (Owner::Mirror(revision), _) => revision,
            (Owner::Nobody, Some(_)) => 0,
            (Owner::Nobody, None) => {
                self.set(key, None);
                return None;
            }
            (Owner::Other { .. }, None) => {
                self.conflicts.push(Conflict::DeleteLeftOut(Bytes::copy_from_slice(key)));
                self.set(key, None);
                return None;
            }
            (Owner::Other { is_left_out }, Some(value)) => {
                if !is_left_out {
                    self.conflicts.push(Conflict::PutLeftOut(Bytes::copy_from_slice(key)));
                }
                entry.owner = Owner::Other { is_left_out: true };
                entry.contents = Contents::of(value, change.lease);
                self.set(key, Some(entry));
                return None;
            }
        };

        entry.sent_lease = change.lease;
        self.set(key, Some(entry));
        Some(Write { change, expected, expiries: self.expiries })
    }

    /// Records that `write` was applied in the target at `revision`. After a delete, the key's entry is removed.
    pub(super) fn commit(&mut self, write: &Write<'_>, revision: u64) {
        let key = &write.change.key;
        let entry = write.change.contents().map(|contents| {
            let old = self.entries[key];
            // The write has restored a key that expired before it was sent. But keep an expiry that was discovered while the write was in flight, because it may have removed the key again.
            let expiry = if old.expiry > write.expiries { old.expiry } else { 0 };
            Entry {
                owner: Owner::Mirror(revision),
                contents,
                sent_lease: 0,
                expiry,
                list: old.list,
            }
        });
        self.set(key, entry);
    }

    /// Returns the leases whose expiry in the target would explain why `key` is missing there.
    pub(super) fn leases_of(&self, key: &Bytes) -> impl Iterator<Item = i64> {
        self.entries[key].leases()
    }

    /// Updates the entry of a key whose compare has failed. `found` is the version that the target has now, if any.
    ///
    /// Returns `None` if the target already has the result of `write`, because an earlier attempt was applied. Otherwise returns the change, which the caller must plan again.
    pub(super) fn observe<'a>(&mut self, write: &Write<'a>, found: Option<Found>) -> Option<&'a Change> {
        if found.map(|it| it.contents) == write.change.contents() {
            self.commit(write, found.map_or(0, |it| it.revision));
            return None;
        }

        let entry = self.entries[&write.change.key];
        let entry = match found {
            // The target still has the mirror's last value, at another revision.
            Some(found) if entry.owner != Owner::Nobody && found.contents == entry.contents => {
                Entry { owner: Owner::Mirror(found.revision), ..entry }
            }
            // The key has expired with its lease, so the mirror may create it again.
            None if entry.expiry != 0 => Entry { owner: Owner::Nobody, ..entry },
            // Another client has written or deleted the key.
            _ => Entry {
                owner: Owner::Other { is_left_out: false },
                sent_lease: 0,
                expiry: 0,
                ..entry
            },
        };
        self.set(&write.change.key, Some(entry));
        Some(write.change)
    }

    /// Records that the leases `ids` have expired in the target, which deleted their keys. Marks the entries of those keys, so that the next listing writes them again.
    pub(super) fn expire(&mut self, ids: &BTreeSet<i64>) {
        if ids.is_empty() {
            return;
        }

        self.expiries += 1;
        for entry in self.entries.values_mut() {
            if entry.leases().any(|id| ids.contains(&id)) {
                if entry.expiry == 0 {
                    self.expired_keys += 1;
                }
                entry.expiry = self.expiries;
            }
        }
    }

    /// Returns whether any key has expired in the target and must be written again. That requires a new listing of the source, because the ledger does not store values.
    pub(super) fn has_expired_keys(&self) -> bool {
        self.expired_keys > 0
    }

    /// Replaces the entry of `key`, or removes it if `new` is `None`. Keeps the leases' key counts and the count of expired keys consistent.
    fn set(&mut self, key: &Bytes, new: Option<Entry>) {
        let old = match (new, self.entries.get_mut(key)) {
            (Some(new), Some(entry)) => Some(std::mem::replace(entry, new)),
            // Copy the key. A `Bytes` slice would keep the buffer of its whole response in memory.
            (Some(new), None) => self.entries.insert(Bytes::copy_from_slice(key), new),
            (None, _) => self.entries.remove(key),
        };

        let new = new.unwrap_or_default();
        let old = old.unwrap_or_default();
        // Attach before detaching, so that a lease which both entries have stays in the schedule.
        new.leases().for_each(|id| self.leases.attach(id));
        old.leases().for_each(|id| self.leases.detach(id));

        if new.expiry != 0 {
            self.expired_keys += 1;
        }
        if old.expiry != 0 {
            self.expired_keys -= 1;
        }
    }
}
