//! A map from call tokens (the numbers that identify a connection's calls) to large values. It
//! stores the values contiguously, in a slab.
//!
//! One message of a pipeline stream carries many calls, which are processed together. A hash table
//! would scatter them in memory, and every processing stage would have a cache miss per call.

use foldhash::fast::FixedState;
use hashbrown::HashMap;
use slab::Slab;

pub(super) struct DenseMap<T> {
    /// The index in `values` of each token.
    slots: HashMap<u64, usize, FixedState>,
    /// The values, each stored with its key. When `shrink` compacts the slab, it needs the key of
    /// each moved value to update its index in `slots`.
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
        let (_, value) = &self.values[*self.slots.get(&token)?];
        Some(value)
    }

    pub(super) fn get_mut(&mut self, token: u64) -> Option<&mut T> {
        let (_, value) = &mut self.values[*self.slots.get(&token)?];
        Some(value)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.values.iter().map(|(_, (_, value))| value)
    }

    /// Inserts a value. The map must not contain `token` yet.
    pub(super) fn insert(&mut self, token: u64, value: T) {
        self.slots.insert(token, self.values.insert((token, value)));
    }

    pub(super) fn remove(&mut self, token: u64) -> Option<T> {
        let (_, value) = self.values.remove(self.slots.remove(&token)?);
        Some(value)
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
