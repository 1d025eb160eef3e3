//! Accounts for the memory that the store uses, and defragments that memory.
//!
//! A *version* is one value of a key, or a *tombstone* that records its delete. Each version is one
//! allocation, which all indexes share. The *history* consists of the replaced versions and of the
//! *event queue*, which lists the versions in revision order. A version is *pinned* if it is kept
//! only because a running snapshot or backup has yet to read it.

pub(super) mod garbage;
pub(super) mod shared_block;
pub(super) mod slab_pool;

use super::index::sorted_index::PositionHint;
use super::quotas::PrefixQuotas;
use super::work_meter::VISIT_BYTES;
use super::{Store, Version};

/// The memory that each key takes in the hash table and the sorted index together.
pub const INDEX_BYTES: usize = 24;
/// The memory of a delete, excluding the key's bytes: the tombstone, its event, and an entry in the
/// table of replaced versions.
const DELETE_BYTES: usize = 72;
/// The typical size of a version in a snapshot, excluding its key and value. Few versions need
/// more.
const SNAPSHOT_OVERHEAD_BYTES: usize = 32;
/// Frame padding adds at most `1 / PADDING_DIVISOR` to the size of a snapshot.
const PADDING_DIVISOR: usize = 64;
/// The maximum number of keys that one defragmentation step copies to new allocations. The
/// allocator first hands out the last 200 freed allocations of a size, so a step must copy many
/// more keys than that before the copies fill gaps in partly used pages.
const DEFRAG_STEP_KEYS: usize = 2 << 10;
/// The maximum number of bytes that one defragmentation step copies.
const DEFRAG_STEP_BYTES: usize = 2 << 20;

/// Running totals over all live keys, that is, keys whose newest version is not a tombstone.
#[derive(Debug, Default)]
pub(super) struct LiveSizes {
    /// The number of live keys.
    pub(super) count: usize,
    key_bytes: usize,
    payload_bytes: usize,
    allocated_bytes: usize,
    pub(super) quotas: PrefixQuotas,
}

impl LiveSizes {
    pub(super) fn add(&mut self, version: &Version) {
        if !version.is_deleted() {
            self.count += 1;
            self.key_bytes += version.key().len();
            self.payload_bytes += version.payload_bytes();
            self.allocated_bytes += version.memory_bytes();
            self.quotas.add(version);
        }
    }

    pub(super) fn subtract(&mut self, version: &Version) {
        if !version.is_deleted() {
            self.count -= 1;
            self.key_bytes -= version.key().len();
            self.payload_bytes -= version.payload_bytes();
            self.allocated_bytes -= version.memory_bytes();
            self.quotas.subtract(version);
        }
    }
}

impl Store {
    /// Returns the total size of the current keys and their values, without history or overhead.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.sizes.payload_bytes
    }

    /// Returns the memory used by the current state without its history: keys, values, leases,
    /// users and quotas.
    #[must_use]
    pub fn present_bytes(&self) -> usize {
        self.sizes.allocated_bytes
            + self.len() * INDEX_BYTES
            + self.leases.memory_bytes()
            + self.auth.memory_bytes()
            + self.sizes.quotas.memory_bytes()
    }

    /// Returns the memory used by the history, including the compacted part that is not freed yet.
    #[must_use]
    pub fn history_bytes(&self) -> usize {
        self.retention.history_bytes
    }

    /// Returns the memory of the versions that are kept only for running snapshots and backups.
    /// Concurrent ones mostly pin the same versions, so this is their maximum and not their sum.
    #[must_use]
    pub fn pinned_bytes(&self) -> usize {
        self.retention.pinned_versions.values().map(|pinned| pinned.bytes).max().unwrap_or(0)
    }

    /// Returns the memory that all keys, their history, and running snapshots and backups need.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.present_bytes() + self.retention.history_bytes + self.pinned_bytes()
    }

    /// Returns an upper estimate of the size of a snapshot taken now.
    #[must_use]
    pub fn snapshot_bytes(&self) -> usize {
        let bytes = self.sizes.payload_bytes
            + self.len() * SNAPSHOT_OVERHEAD_BYTES
            + self.retention.history_bytes
            + self.leases.memory_bytes()
            + self.auth.memory_bytes()
            + self.sizes.quotas.memory_bytes()
            + self.delete_summary.snapshot_bytes();
        bytes + bytes / PADDING_DIVISOR
    }

    /// Returns the additional memory that deleting all keys would need for tombstones, until the
    /// delete is compacted.
    #[must_use]
    pub fn delete_all_bytes(&self) -> usize {
        self.sizes.key_bytes / 4 * 5 + self.len() * DELETE_BYTES
    }

    /// Returns the cumulative size of all history that has been freed.
    #[must_use]
    pub fn freed_bytes(&self) -> usize {
        self.retention.recorded_bytes - self.retention.history_bytes
    }

    /// Copies a batch of versions, from key `start` on, to new allocations. The copies fill the
    /// gaps that freed values left, so that whole pages become free. Returns the key at which to
    /// continue, or `None` after the last key.
    ///
    /// # Panics
    /// When a command is only partly applied.
    pub fn defragment(&mut self, start: &[u8]) -> Option<Vec<u8>> {
        assert!(self.paused.is_none(), "changes are published in the order of their revisions");

        let mut moves = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for (visited, old) in self.sorted_index().range(start, None).enumerate() {
            if visited == DEFRAG_STEP_KEYS || bytes >= DEFRAG_STEP_BYTES {
                next = Some(old.key().to_vec());
                break;
            }
            // Skip a version that a running snapshot or backup may hold its own reference to.
            // Copying it would not free the old allocation.
            let is_pinned =
                self.retention.pinned_versions.values().any(|pinned| pinned.has_event_of(old));
            if !old.is_deleted() && old.memory_bytes() <= slab_pool::MAX_BYTES && !is_pinned {
                bytes += old.memory_bytes();
                moves.push((old.clone(), old.reallocated()));
            }
        }

        for (old, new) in moves {
            self.relocate(&old, new);
        }
        next
    }

    /// Replaces `old`, the newest version of its key, with `new` in all indexes. `new` must be a
    /// copy of `old` in another allocation.
    ///
    /// The event queue may refer to `old` too, and that reference must be replaced as well.
    /// Otherwise the old allocation would not be freed, and the queue and the indexes would no
    /// longer share one allocation. Finding the reference takes a linear search among the events of
    /// `old`'s revision. If it is not among the first `DEFRAG_STEP_KEYS` of them, this function
    /// gives up and changes nothing. That is safe, because every index then still refers to `old`.
    pub(super) fn relocate(&mut self, old: &Version, new: Version) {
        self.work.charge(1 + new.payload_bytes() / VISIT_BYTES);

        let first = self.events.partition_point(|event| event.revision() < old.revision());
        if self.events.get(first).is_some_and(|event| event.revision() == old.revision()) {
            let is_old = |event: &Version| event.ptr_eq(old);
            let found = self.events.iter_from(first).take(DEFRAG_STEP_KEYS).position(is_old);
            let Some(offset) = found else { return };
            self.events[first + offset] = new.clone();
        }

        // The worker threads' copies of the keys refer to `old` too, so send them the new
        // allocation.
        if let Some(changes) = &mut self.changes {
            changes.push(Some(old), &new);
        }
        self.leases.attach(&new);
        if let Some(sorted) = self.sorted_index_mut() {
            sorted.replace(old, new.clone(), PositionHint::default());
        }
        self.newest.insert(self.newest.hash(new.key()), new);
    }
}
