//! Decides which keys of the target the mirror may write, and which leases it must renew. Does no I/O.
//!
//! The mirror overwrites and deletes only what it has written itself. The ledger has the revision of each such
//! write, and every later write compares it. A failed compare leads to a read of the key:
//!
//! | the target has | the key is |
//! |---|---|
//! | the value and the lease of this write | done: an earlier try was applied |
//! | those of the mirror's last write | the mirror's, at its new revision |
//! | nothing, and this write is a delete | done |
//! | nothing, and its lease has expired in the target | the mirror's, and to be created again |
//! | anything else | another client's, until the source deletes it |
//!
//! The ledger holds a hash in place of each value, so its memory follows the number of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;

use super::leases::Leases;
use crate::cli::commands::flight;

/// A put or a delete of the source, under the key's name in the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: Bytes,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    /// The lease of a put, or 0.
    pub(super) lease: i64,
}

/// A version of a key in the target.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) revision: u64,
    pub(super) contents: Contents,
}

/// Identifies a value and its lease.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Contents {
    hash: u64,
    lease: i64,
}

/// A change that may be sent.
pub(super) struct Write<'a> {
    pub(super) change: &'a Change,
    /// The revision that the key must still have, or 0 if it must be missing.
    pub(super) expected: u64,
    /// The number of expiries that were known before the write.
    expiries: u32,
}

/// A change of the source that has met a key of another client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    PutLeftOut(Bytes),
    /// This is no failure: the program of that key has moved.
    DeleteLeftOut(Bytes),
}

#[derive(Clone, Copy, Default)]
struct Entry {
    owner: Owner,
    /// The last put of the source that was written or left out.
    contents: Contents,
    /// The lease of a put in flight, which may have been applied.
    sent_lease: i64,
    /// The number of the expiry that may have removed the key, or 0.
    expiry: u32,
    /// The number of the last list of the source that had the key.
    list: u32,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Owner {
    /// The key is missing, as far as the mirror knows.
    #[default]
    Nobody,
    /// The mirror has written it at this revision.
    Mirror(u64),
    Other {
        is_left_out: bool,
    },
}

/// The keys that the mirror has met.
#[derive(Default)]
pub(super) struct Ledger {
    entries: BTreeMap<Bytes, Entry>,
    pub(super) leases: Leases,
    /// The conflicts that were not reported yet.
    pub(super) conflicts: Vec<Conflict>,
    /// The number of entries with an expiry.
    expired_keys: usize,
    expiries: u32,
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
    /// Returns the leases that may keep the mirror's version of the key alive.
    fn leases(self) -> impl Iterator<Item = i64> {
        let written = if let Owner::Mirror(_) = self.owner { self.contents.lease } else { 0 };
        [written, self.sent_lease].into_iter().filter(|id| *id != 0)
    }
}

impl Ledger {
    /// Takes a key that the target has at the start for the mirror's own.
    pub(super) fn adopt(&mut self, key: &Bytes, Found { revision, contents }: Found) {
        self.set(key, Some(Entry { owner: Owner::Mirror(revision), contents, ..Entry::default() }));
        self.leases.adopt(contents.lease);
    }

    /// Leaves the key of a put to other clients, as the operator has decided.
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

    /// Returns the keys that come from the source. The survey may have found others in the target.
    pub(super) fn copied_keys(&self) -> Vec<Bytes> {
        let copied = self.entries.iter().filter(|(_, entry)| entry.list != 0);
        copied.map(|(key, _)| key.clone()).collect()
    }

    pub(super) fn begin_list(&mut self) {
        self.lists += 1;
    }

    /// Notes a key of a list of the source. Returns whether it needs a write.
    pub(super) fn list(&mut self, put: &Change) -> bool {
        let Some(entry) = self.entries.get_mut(&put.key) else { return true };
        entry.list = self.lists;
        entry.owner == Owner::Nobody || entry.expiry != 0 || Some(entry.contents) != put.contents()
    }

    /// Returns the keys that the present list has lacked.
    pub(super) fn unlisted(&self) -> Vec<Bytes> {
        let unlisted = self.entries.iter().filter(|(_, entry)| entry.list != self.lists);
        unlisted.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the write for a change. Returns `None` if the change needs none, or must be left out.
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

    /// Notes that a write was applied at `revision`.
    pub(super) fn commit(&mut self, write: &Write<'_>, revision: u64) {
        let key = &write.change.key;
        let entry = write.change.contents().map(|contents| {
            let old = self.entries[key];
            // The lease may have expired between the write and its answer.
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

    /// Returns the leases whose expiry would explain that a key is missing.
    pub(super) fn leases_of(&self, key: &Bytes) -> impl Iterator<Item = i64> {
        self.entries[key].leases()
    }

    /// Judges a key whose compare has failed, by the module's table. Returns whether the write is done.
    pub(super) fn observe(&mut self, write: &Write<'_>, found: Option<Found>) -> bool {
        if found.map(|it| it.contents) == write.change.contents() {
            self.commit(write, found.map_or(0, |it| it.revision));
            return true;
        }

        let entry = self.entries[&write.change.key];
        let entry = match found {
            Some(found) if entry.owner != Owner::Nobody && found.contents == entry.contents => {
                Entry { owner: Owner::Mirror(found.revision), ..entry }
            }
            None if entry.expiry != 0 => Entry { owner: Owner::Nobody, ..entry },
            _ => Entry {
                owner: Owner::Other { is_left_out: false },
                sent_lease: 0,
                expiry: 0,
                ..entry
            },
        };
        self.set(&write.change.key, Some(entry));
        false
    }

    /// Notes leases that have expired in the target, and have taken their keys with them.
    pub(super) fn expire(&mut self, ids: &BTreeSet<i64>) {
        if ids.is_empty() {
            return;
        }

        self.expiries += 1;
        for entry in self.entries.values_mut() {
            if entry.leases().any(|id| ids.contains(&id)) {
                self.expired_keys += usize::from(entry.expiry == 0);
                entry.expiry = self.expiries;
            }
        }
    }

    /// Returns whether keys must be written again. Only the source has their values.
    pub(super) fn has_expired_keys(&self) -> bool {
        self.expired_keys > 0
    }

    /// Replaces an entry, and keeps the counts that depend on it.
    fn set(&mut self, key: &Bytes, new: Option<Entry>) {
        let old = match (new, self.entries.get_mut(key)) {
            (Some(new), Some(entry)) => Some(std::mem::replace(entry, new)),
            // The key is copied, or it would keep the buffer of its whole response in memory.
            (Some(new), None) => self.entries.insert(Bytes::copy_from_slice(key), new),
            (None, _) => self.entries.remove(key),
        };

        let new = new.unwrap_or_default();
        let old = old.unwrap_or_default();
        new.leases().for_each(|id| self.leases.attach(id));
        old.leases().for_each(|id| self.leases.detach(id));
        self.expired_keys += usize::from(new.expiry != 0);
        self.expired_keys -= usize::from(old.expiry != 0);
    }
}
