//! Adds new versions to the store's indexes, and moves the versions that they replace to the
//! history.
//!
//! A *version* is one value of a key, or a *tombstone* that records its delete. Each new version
//! goes into the hash table of newest versions, the sorted index, and the *event queue*, which
//! lists all versions in revision order. The version that it replaces moves to a second hash table,
//! where it is part of the *history*.
//!
//! A write hashes its key once, and looks it up once in the table of newest versions. An overwrite
//! reuses the hash for the table of replaced versions.

use hashbrown::hash_table::Entry;

use super::history::OlderVersions;
use super::index::key_table::{self, KeyHash};
use super::index::sorted_index::PositionHint;
use super::work_meter::VISIT_BYTES;
use super::{Store, Version, VersionFields};
use crate::types::{Revision, StoreFormat};

/// The metadata that a put gives its key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PutOptions {
    /// The id of the key's lease, or 0.
    pub(super) lease: i64,
    /// The write count (etcd's `version`) to set, instead of incrementing it.
    pub(super) writes: Option<u64>,
}

impl Store {
    /// Writes a new version of `key` at revision `at`. All puts go through this function, including
    /// those of transactions.
    pub(super) fn put(
        &mut self,
        hash: KeyHash,
        key: &[u8],
        value: &[u8],
        options: PutOptions,
        at: Revision,
    ) {
        debug_assert_eq!(at, self.next_revision(), "a put always gets the next revision");

        self.counts.puts += 1;
        let entry = self.newest.entry(hash, key);
        let newest =
            if let Entry::Occupied(occupied) = &entry { Some(occupied.get()) } else { None };
        let current = newest.and_then(|newest| self.older.version_at(newest, self.revision));

        // Snapshots of the first store format have no write count or create revision, so a member
        // that has loaded one cannot know them. Every put in that format therefore counts as a
        // create, so that all members agree.
        let (created, writes) = match current {
            Some(current) if self.format > StoreFormat::FIRST => {
                let current = current.fields();
                (current.created, current.writes + 1)
            }
            _ => (at, 1),
        };
        let writes = options.writes.unwrap_or(writes);
        let lease = options.lease;
        let item = VersionFields { key, value: Some(value), revision: at, created, writes, lease };
        let version = Version::new(&item);

        let old = key_table::replace_entry(entry, version.clone());
        self.add_event(&version);
        self.update_indexes(hash, old, version);
    }

    /// Makes `version` the newest version of its key, and appends it to the event queue.
    pub(super) fn record_version(&mut self, version: Version) {
        self.add_event(&version);
        let hash = self.newest.hash(version.key());
        let old = self.newest.insert(hash, version.clone());
        self.update_indexes(hash, old, version);
    }

    /// Deletes keys at revision `at`. `olds` must be their newest versions, all live and in key
    /// order. Updating one index at a time for all keys is faster than updating all indexes for one
    /// key at a time.
    pub(super) fn delete_all(&mut self, olds: Vec<Version>, at: Revision) {
        debug_assert_eq!(at, self.next_revision(), "a delete always gets the next revision");

        let deletes: Vec<_> =
            olds.iter().map(|old| Version::new(&VersionFields::tombstone(old.key(), at))).collect();
        deletes.iter().for_each(|delete| self.add_event(delete));

        let hashes = Vec::from_iter(olds.iter().map(|old| self.newest.hash(old.key())));
        for (hash, delete) in hashes.iter().zip(&deletes) {
            self.newest.insert(*hash, delete.clone());
        }

        if let Some(changes) = &mut self.changes {
            olds.iter().zip(&deletes).for_each(|(old, delete)| changes.push(Some(old), delete));
        }
        olds.iter().zip(&deletes).for_each(|(old, delete)| self.update_leases(Some(old), delete));
        if let Some(sorted) = self.sorted_index_mut() {
            sorted.delete_all(&olds, deletes);
        }

        hashes.into_iter().zip(olds).for_each(|(hash, old)| self.move_to_history(hash, old, None));
    }

    /// Appends `version` to the event queue, and accounts for its work and memory.
    pub(super) fn add_event(&mut self, version: &Version) {
        if !version.is_deleted() {
            self.last_put = version.revision();
        }
        self.work.charge(1 + version.payload_bytes() / VISIT_BYTES);
        self.events.push_back(version.clone());
        self.retention.events_since_trim += 1;
        self.retention.add_history(version.event_bytes());
    }

    /// Updates the sizes, the leases, the sorted index and the history, after `version` has
    /// replaced `old` in the table of newest versions.
    pub(super) fn update_indexes(&mut self, hash: KeyHash, old: Option<Version>, version: Version) {
        if let Some(changes) = &mut self.changes {
            changes.push(old.as_ref(), &version);
        }
        self.sizes.add(&version);
        self.update_leases(old.as_ref(), &version);
        match (old, self.sorted_index_mut()) {
            (Some(old), _) => self.move_to_history(hash, old, Some(version)),
            (None, Some(sorted)) => sorted.insert(version),
            (None, None) => {}
        }
    }

    /// Moves the replaced version `old` to the history. If `new` is given, also puts it in the
    /// place of `old` in the sorted index.
    fn move_to_history(&mut self, hash: KeyHash, old: Version, new: Option<Version>) {
        self.sizes.subtract(&old);
        // The replaced version now counts toward the memory of the history. A tombstone has counted
        // toward it since it was written, so it must not be added twice.
        if !old.is_deleted() {
            self.retention.add_history(old.memory_bytes());
        }

        let entry = self.older.entry(hash, old.key());
        let last_hint = if let Entry::Occupied(occupied) = &entry {
            occupied.get().position_hint()
        } else {
            PositionHint::default()
        };
        let replacement = self.sorted_index.get_mut().zip(new);
        let hint =
            replacement.map_or(last_hint, |(sorted, new)| sorted.replace(&old, new, last_hint));
        match entry {
            Entry::Occupied(older) => older.into_mut().push(old, hint),
            Entry::Vacant(vacant) => drop(vacant.insert(OlderVersions::One(old, hint))),
        }
    }
}
