//! A map from call tokens to large values that stores the values contiguously, in a slab.
//!
//! A hash table would scatter the calls of one pipeline message in memory, and every processing
//! stage would have a cache miss per call.

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

pub(super) struct DenseMap<T> {
    slots: HashMap<u64, usize, FixedState>,
    values: Slab<(u64, T)>,
}

impl<T> DenseMap<T> {
    pub(super) fn new() -> Self {
        DenseMap { slots: HashMap::default(), values: Slab::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn get(&self, token: u64) -> Option<&T> {
        Some(&self.values[*self.slots.get(&token)?].1)
    }

    pub(super) fn get_mut(&mut self, token: u64) -> Option<&mut T> {
        Some(&mut self.values[*self.slots.get(&token)?].1)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.values.iter().map(|(_, (_, value))| value)
    }

    /// Inserts a value. The map must not contain `token` yet.
    pub(super) fn insert(&mut self, token: u64, value: T) {
        self.slots.insert(token, self.values.insert((token, value)));
    }

    pub(super) fn remove(&mut self, token: u64) -> Option<T> {
        Some(self.values.remove(self.slots.remove(&token)?).1)
    }

    /// Frees the unused capacity if more than three quarters of it are unused.
    pub(super) fn shrink(&mut self) {
        if self.values.capacity() > 4 * self.len() {
            self.values.compact(|(token, _), _, slot| self.slots.insert(*token, slot).is_some());
            self.slots.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_after_shrinking_moves_them() {
        let mut map = DenseMap::new();
        (0..100).for_each(|token| map.insert(token, token));
        (1..98).for_each(|token| assert_eq!(map.remove(token), Some(token)));
        map.shrink();
        assert!(map.values.capacity() < 12);
        assert!((0..100).filter_map(|token| map.get(token)).eq(&[0, 98, 99]));
    }
}
