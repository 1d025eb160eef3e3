//! An ordered map that is nearly as compact as a sorted array, and cheap to clone.
//!
//! The entries lie in sorted *chunks* of a few KiB. Clones share the chunks, and a change copies
//! only the chunk that it touches. So a snapshot can hold ten million leases without stopping the
//! store to copy them.

use std::collections::VecDeque;
use std::sync::Arc;

/// The size at which a chunk is split in two.
const MAX_CHUNK_BYTES: usize = 8 << 10;
/// A search in a chunk first looks at one entry in this many.
const STRIDE: usize = 12;

/// An ordered map with copy-on-write chunks.
#[derive(Clone, Debug)]
pub(super) struct ChunkedMap<K, V> {
    /// Sorted by key. No chunk is empty.
    chunks: VecDeque<MapChunk<K, V>>,
    len: usize,
}

#[derive(Clone, Debug)]
struct MapChunk<K, V> {
    /// Above all keys of the previous chunk, and at most the first key of this one.
    start: K,
    entries: Arc<Vec<(K, V)>>,
}

impl<K, V> Default for ChunkedMap<K, V> {
    fn default() -> ChunkedMap<K, V> {
        ChunkedMap { chunks: VecDeque::new(), len: 0 }
    }
}

impl<K: Copy + Ord, V: Clone> ChunkedMap<K, V> {
    const MAX_CHUNK_LEN: usize = MAX_CHUNK_BYTES / size_of::<(K, V)>();

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        let (chunk, position) = self.search(key);
        position.ok().map(|at| &self.chunks[chunk].entries[at].1)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let (chunk, position) = self.search(key);
        position.ok().map(|at| &mut Arc::make_mut(&mut self.chunks[chunk].entries)[at].1)
    }

    pub(super) fn first_key(&self) -> Option<K> {
        self.chunks.front().map(|chunk| chunk.entries[0].0)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.chunks.iter().flat_map(|chunk| chunk.entries.iter())
    }

    /// Returns the entries from key `start` on.
    pub(super) fn iter_from(&self, start: K) -> impl Iterator<Item = &(K, V)> {
        let (chunk, Ok(at) | Err(at)) = self.search(start);
        let mut chunks = self.chunks.range(chunk..).map(|chunk| &chunk.entries[..]);
        let first = chunks.next().map_or(&[][..], |entries| &entries[at..]);
        first.iter().chain(chunks.flatten())
    }

    /// Adds an entry, unless the map has its key. Returns whether it was added.
    pub(super) fn insert(&mut self, key: K, value: V) -> bool {
        let (chunk, Err(at)) = self.search(key) else { return false };
        if self.chunks.is_empty() {
            self.chunks.push_back(MapChunk { start: key, entries: Arc::default() });
        }
        self.len += 1;

        // The first chunk takes the keys below its start, and the starts must stay sorted.
        self.chunks[chunk].start = self.chunks[chunk].start.min(key);

        // Grow by a quarter, because doubling would leave too much of a large map unused.
        let entries = Arc::make_mut(&mut self.chunks[chunk].entries);
        if entries.len() == entries.capacity() {
            entries.reserve_exact((entries.len() / 4 + 4).min(Self::MAX_CHUNK_LEN - entries.len()));
        }
        entries.insert(at, (key, value));

        if entries.len() == Self::MAX_CHUNK_LEN {
            let upper = entries.split_off(Self::MAX_CHUNK_LEN / 2);
            entries.shrink_to_fit();
            self.chunks.insert(chunk + 1, MapChunk { start: upper[0].0, entries: Arc::new(upper) });
        }
        true
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let (chunk, Ok(at)) = self.search(key) else { return None };
        self.len -= 1;

        let entries = Arc::make_mut(&mut self.chunks[chunk].entries);
        let (_, value) = entries.remove(at);
        let len = entries.len();
        if len > 0 && len + 8 < entries.capacity() / 3 * 2 {
            entries.shrink_to(len + len / 8);
        }

        if len == 0 {
            self.chunks.remove(chunk);
        } else if len < Self::MAX_CHUNK_LEN / 4 {
            self.merge_if_small(chunk + 1);
            self.merge_if_small(chunk);
        }
        Some(value)
    }

    /// Appends a chunk to the previous one, if both exist and are small.
    fn merge_if_small(&mut self, chunk: usize) {
        let len = |at: usize| self.chunks[at].entries.len();
        if (1..self.chunks.len()).contains(&chunk)
            && len(chunk - 1) + len(chunk) < Self::MAX_CHUNK_LEN / 4
            && let Some(upper) = self.chunks.remove(chunk)
        {
            Arc::make_mut(&mut self.chunks[chunk - 1].entries).extend_from_slice(&upper.entries);
        }
    }

    /// Removes the last entry. Returns false if the map was empty.
    pub(super) fn remove_last(&mut self) -> bool {
        let Some(last) = self.chunks.back_mut() else { return false };
        Arc::make_mut(&mut last.entries).pop();
        self.chunks.pop_back_if(|last| last.entries.is_empty());
        self.len -= 1;
        true
    }

    /// Removes and returns the entries of the first chunk.
    pub(super) fn take_first_chunk(&mut self) -> Option<Arc<Vec<(K, V)>>> {
        let MapChunk { entries, .. } = self.chunks.pop_front()?;
        self.len -= entries.len();
        Some(entries)
    }

    /// Returns the index of the chunk that `key` belongs in, and its position in that chunk, as
    /// a binary search reports it.
    fn search(&self, key: K) -> (usize, Result<usize, usize>) {
        let Some(last) = self.chunks.back() else { return (0, Err(0)) };
        // New leases have the highest ids and expiry times, so try the last chunk first.
        let chunk = if last.start <= key {
            self.chunks.len() - 1
        } else {
            self.chunks.partition_point(|chunk| chunk.start <= key).saturating_sub(1)
        };

        // The chunk is probably not in the cache. A binary search would wait for one cache miss
        // after another, but the loads of these two scans overlap.
        let entries = &self.chunks[chunk].entries[..];
        let is_before = |(other, _): &&(K, V)| *other < key;
        let start = entries.iter().skip(STRIDE).step_by(STRIDE).filter(is_before).count() * STRIDE;
        let at = start + entries[start..].iter().take(STRIDE).filter(is_before).count();
        (
            chunk,
            if entries.get(at).is_some_and(|(other, _)| *other == key) { Ok(at) } else { Err(at) },
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// A value so large that a chunk has at most 15 entries.
    type Large = [u64; 64];

    proptest! {
        #[test]
        fn the_map_and_its_clones_behave_like_a_tree(
            steps in proptest::collection::vec((0..8u8, 0..200u64), 0..600),
        ) {
            let mut map = ChunkedMap::<u64, Large>::default();
            let mut tree = BTreeMap::new();
            let mut clones = Vec::new();
            for (number, (action, key)) in (0u64..).zip(steps) {
                let is_growing = number < 300;
                match action {
                    0 => drop(map.get_mut(key).into_iter().chain(tree.get_mut(&key)).map(|it| it[0] = number).count()),
                    1 if key < 10 => clones.push((map.clone(), tree.clone())),
                    1 if key < 20 => prop_assert_eq!(map.remove_last(), tree.pop_last().is_some()),
                    2 | 3 => prop_assert_eq!(map.remove(key), tree.remove(&key)),
                    4.. if !is_growing && key % 8 > 0 => prop_assert_eq!(map.remove(key), tree.remove(&key)),
                    _ => {
                        prop_assert_eq!(map.insert(key, [number; 64]), !tree.contains_key(&key));
                        tree.entry(key).or_insert([number; 64]);
                    }
                }
                prop_assert_eq!((map.len(), map.get(key)), (tree.len(), tree.get(&key)));
                prop_assert!(map.iter_from(key).take(20).map(|it| &it.0).eq(tree.range(key..).take(20).map(|it| it.0)));
            }
            for (map, tree) in clones.into_iter().chain([(map, tree)]) {
                prop_assert!(map.iter().map(|(key, value)| (key, value)).eq(&tree));
            }
        }
    }

    #[test]
    fn the_capacity_follows_the_length_in_any_order_of_changes() {
        let orders: [fn(u64) -> u64; 3] = [|n| n, |n| 50_000 - n, |n| n * 7_919 % 50_000];
        for order in orders {
            let mut map = ChunkedMap::default();
            let slots = |map: &ChunkedMap<u64, u64>| {
                map.chunks.iter().map(|it| it.entries.capacity() + 4).sum::<usize>()
            };
            assert!((0..50_000).all(|n| map.insert(order(n), n)));
            assert!(slots(&map) < 50_000 / 10 * 13, "{}", slots(&map));
            assert!((0..50_000).filter(|n| n % 100 > 0).all(|n| map.remove(order(n)) == Some(n)));
            assert!(slots(&map) < 1_200, "{}", slots(&map));
        }
    }
}
