//! Measures the memory of the store, and defragments it.

use super::meter::VISIT_BYTES;
use super::order::Place;
use super::quotas::Quotas;
use super::{Store, Version, pool};

/// The memory of a key in the table and the order.
pub const INDEX_BYTES: usize = 24;
/// The memory of a delete beside its key: the version, the event, and an entry among older versions.
const DELETE_BYTES: usize = 72;
/// The bytes of an item of a snapshot beside its key and value. Few have more.
const ITEM_BYTES: usize = 32;
/// The padding of frames adds at most one in this many parts to a snapshot.
const PADDING_PARTS: usize = 64;
/// The keys that one step of defragmentation visits. The allocator reuses the last 200 freed
/// allocations of a size first, so a step must move many more.
const MOVED_KEYS: usize = 2 << 10;
/// The most bytes that one step of defragmentation copies.
const MOVED_BYTES: usize = 2 << 20;

/// The sums over all keys that have a value.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    /// The number of those keys.
    pub(super) count: usize,
    keys: usize,
    payloads: usize,
    allocations: usize,
    pub(super) quotas: Quotas,
}

impl Sizes {
    pub(super) fn add(&mut self, version: &Version) {
        if !version.is_deleted() {
            self.count += 1;
            self.keys += version.key().len();
            self.payloads += version.payload_bytes();
            self.allocations += version.memory_bytes();
            self.quotas.add(version);
        }
    }

    pub(super) fn subtract(&mut self, version: &Version) {
        if !version.is_deleted() {
            self.count -= 1;
            self.keys -= version.key().len();
            self.payloads -= version.payload_bytes();
            self.allocations -= version.memory_bytes();
            self.quotas.subtract(version);
        }
    }
}

impl Store {
    /// Returns the size of all keys and values in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.sizes.payloads
    }

    /// Returns the memory that all keys, their values, the leases, the users and the quotas need.
    #[must_use]
    pub fn present_bytes(&self) -> usize {
        self.sizes.allocations
            + self.len() * INDEX_BYTES
            + self.leases.memory_bytes()
            + self.auth.memory_bytes()
            + self.sizes.quotas.memory_bytes()
    }

    /// Returns the memory of the history, with the compacted part that is not freed yet.
    #[must_use]
    pub fn history_bytes(&self) -> usize {
        self.retention.history_bytes
    }

    /// Returns the memory that only a running snapshot or backup needs. Several mostly share it.
    #[must_use]
    pub fn spared_bytes(&self) -> usize {
        self.retention.spared.values().map(|it| it.bytes).max().unwrap_or(0)
    }

    /// Returns the memory that all keys, their history and open views need.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.present_bytes() + self.retention.history_bytes + self.spared_bytes()
    }

    /// Returns a generous estimate of the size of a snapshot that is cut now.
    #[must_use]
    pub fn snapshot_bytes(&self) -> usize {
        let bytes = self.sizes.payloads
            + self.len() * ITEM_BYTES
            + self.retention.history_bytes
            + self.leases.memory_bytes()
            + self.auth.memory_bytes()
            + self.sizes.quotas.memory_bytes()
            + self.deletes.snapshot_bytes();
        bytes + bytes / PADDING_PARTS
    }

    /// Returns the additional memory that a delete of all keys needs until it is compacted.
    #[must_use]
    pub fn delete_bytes(&self) -> usize {
        self.sizes.keys / 4 * 5 + self.len() * DELETE_BYTES
    }

    /// Returns the size of all history that was ever freed.
    #[must_use]
    pub fn freed_bytes(&self) -> usize {
        self.retention.recorded_bytes - self.retention.history_bytes
    }

    /// Copies the values of some keys from `start` on to new allocations. These fill the gaps that
    /// deleted values left, so that whole pages become free. Returns the key at which to continue.
    ///
    /// # Panics
    /// When a command is paused.
    pub fn defragment(&mut self, start: &[u8]) -> Option<Vec<u8>> {
        assert!(self.paused.is_none(), "changes are published in the order of their revisions");
        let mut moves = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for (visited, old) in self.order().range(start, None).enumerate() {
            if visited == MOVED_KEYS || bytes >= MOVED_BYTES {
                next = Some(old.key().to_vec());
                break;
            }
            let is_spared = self.retention.spared.values().any(|it| it.has_event_of(old));
            if !old.is_deleted() && old.memory_bytes() <= pool::MAX_BYTES && !is_spared {
                bytes += old.memory_bytes();
                moves.push((old.clone(), old.moved()));
            }
        }
        for (old, new) in moves {
            self.relocate(&old, new);
        }
        next
    }

    /// Puts a copy in the place of the newest version of a key, unless its event is too far away.
    pub(super) fn relocate(&mut self, old: &Version, new: Version) {
        self.work.charge(1 + new.payload_bytes() / VISIT_BYTES);
        let first = self.events.partition_point(|event| event.revision() < old.revision());
        if self.events.get(first).is_some_and(|event| event.revision() == old.revision()) {
            let is_old = |event: &Version| event.is(old);
            let found = self.events.iter_from(first).take(MOVED_KEYS).position(is_old);
            let Some(later) = found else { return };
            self.events[first + later] = new.clone();
        }
        if let Some(changes) = &mut self.changes {
            changes.push(Some(old), &new);
        }
        self.leases.attach(&new);
        if let Some(order) = self.order_mut() {
            order.replace(old, new.clone(), Place::default());
        }
        self.newest.insert(self.newest.hash(new.key()), new);
    }
}
