//! Implements a hash table of 16,384 slots, each a separate table.
//!
//! ```text
//!  key --crc32--> slot --slot % parts--> part --slot / parts--> table --foldhash--> element
//! ```
//!
//! A single table of seven million keys would block the executor for seconds when it grows. A key's
//! slot is the same on every server. The store has all slots. Other executors have
//! copies of a part.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use super::Garbage;
use super::version::{StateHash, Version};
use crate::types::{SLOT_COUNT, Slot};

/// An element of a [`Table`].
pub trait Keyed {
    /// Returns the key, which never changes.
    fn key(&self) -> &[u8];
}

/// The elements whose slot modulo `parts` is `part`, by key.
#[derive(Debug)]
pub struct Table<T> {
    part: u16,
    parts: u16,
    /// Slot `i * parts + part` is at position `i`.
    slots: Vec<HashTable<T>>,
    hasher: FixedState,
}

impl Keyed for Version {
    fn key(&self) -> &[u8] {
        Version::key(self)
    }
}

impl<T: Keyed> Table<T> {
    /// Creates an empty table. `hash_seed` only affects the places of elements in memory. A seed
    /// that clients don't know keeps them from causing collisions.
    ///
    /// # Panics
    /// When `part` is not below `parts`, or `parts` exceeds [`SLOT_COUNT`].
    #[must_use]
    pub fn new(part: u16, parts: u16, hash_seed: u64) -> Table<T> {
        assert!(part < parts && parts <= SLOT_COUNT, "part {part} of {parts}");
        let slots = (part..SLOT_COUNT).step_by(usize::from(parts));
        let slots = slots.map(|_| HashTable::new()).collect();
        Table { part, parts, slots, hasher: FixedState::with_seed(hash_seed) }
    }

    /// Returns the element of a key.
    ///
    /// # Panics
    /// When the key belongs to another part.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&T> {
        let hash = self.hasher.hash_one(key);
        self.slots[self.position(key)].find(hash, |element| element.key() == key)
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut T> {
        let (hash, position) = (self.hasher.hash_one(key), self.position(key));
        self.slots[position].find_mut(hash, |element| element.key() == key)
    }

    /// Adds an element, and returns the one that its key had before.
    pub(super) fn insert(&mut self, element: T) -> Option<T> {
        match self.entry(element.key()) {
            Entry::Occupied(mut occupied) => Some(std::mem::replace(occupied.get_mut(), element)),
            Entry::Vacant(vacant) => {
                vacant.insert(element);
                None
            }
        }
    }

    pub(super) fn entry(&mut self, key: &[u8]) -> Entry<'_, T> {
        let (hash, position) = (self.hasher.hash_one(key), self.position(key));
        let rehash = |other: &T| self.hasher.hash_one(other.key());
        self.slots[position].entry(hash, |other| other.key() == key, rehash)
    }

    /// Prepares the empty slots for many elements. A slot that grows reads all of its keys again.
    pub(super) fn reserve(&mut self, elements: usize) {
        let each = elements / self.slots.len();
        if each > 1 {
            let small =
                self.slots.iter_mut().filter(|slot| slot.is_empty() && slot.capacity() < each);
            small.for_each(|slot| *slot = HashTable::with_capacity(each));
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<T> {
        let (hash, position) = (self.hasher.hash_one(key), self.position(key));
        let slot = &mut self.slots[position];
        let (removed, _) = slot.find_entry(hash, |element| element.key() == key).ok()?.remove();
        if slot.capacity() > 8 * (slot.len() + 1) {
            slot.shrink_to(2 * slot.len(), |other| self.hasher.hash_one(other.key()));
        }
        Some(removed)
    }

    /// Removes all elements. Returns the slots that had some.
    pub(super) fn take_slots(&mut self) -> Vec<HashTable<T>> {
        let filled = self.slots.iter_mut().filter(|slot| !slot.is_empty());
        filled.map(std::mem::take).collect()
    }

    fn position(&self, key: &[u8]) -> usize {
        let slot = Slot::of(key);
        assert!(slot.0 % self.parts == self.part, "slot {slot} belongs to another part");
        usize::from(slot.0 / self.parts)
    }
}

impl Table<Version> {
    /// Applies a change of the store to a copy of this part.
    pub fn copy(&mut self, version: Version) {
        match version.is_deleted() {
            true => drop(self.remove(version.key())),
            false => drop(self.insert(version)),
        }
    }

    /// Removes all versions.
    pub fn clear(&mut self) -> Garbage {
        Garbage { newest: self.take_slots(), ..Garbage::default() }
    }

    /// Returns the hash of all keys with a value. Reads every byte.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        let versions = self.slots.iter().flatten().filter(|version| !version.is_deleted());
        versions.map(Version::state_hash).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_a_place_in_one_part() {
        for parts in [1, 2, 3, 7, SLOT_COUNT] {
            let tables = (0..parts).map(|part| Table::<Version>::new(part, parts, 1));
            let slots: usize = tables.map(|table| table.slots.len()).sum();
            assert_eq!(slots, usize::from(SLOT_COUNT), "{parts} parts");
        }
    }
}
