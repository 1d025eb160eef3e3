//! A FIFO queue that is stored in fixed-size blocks, so that growing it never copies more than one
//! block.
//!
//! The store keeps its events (all puts and deletes) in such a queue. Growing a single buffer of
//! eight million events would block the store's thread for a tenth of a second, and would do so on
//! all members at the same time.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut, Range};

/// The maximum number of elements in a block.
pub(in crate::store) const BLOCK_LEN: usize = 4 << 10;

/// A FIFO queue stored in blocks. Each block has an associated summary `S`, such as an index, which
/// is dropped with the block.
#[derive(Debug)]
pub(in crate::store) struct BlockDeque<T, S = ()> {
    /// No block is empty. Every block but the last has received exactly [`BLOCK_LEN`] elements,
    /// though the first may have lost some since.
    blocks: VecDeque<VecDeque<T>>,
    summaries: VecDeque<S>,
    /// The number of elements that were popped from the first block.
    popped: usize,
    len: usize,
}

/// A range of queue elements that lies within one block. Each element has a *slot*: its index in
/// the block, below [`BLOCK_LEN`]. Unlike its position in the queue, the slot does not change when
/// earlier elements are popped.
pub(in crate::store) struct BlockSlice<'a, T, S> {
    /// The queue position of the slice's first element.
    pub(in crate::store) position: usize,
    pub(in crate::store) slots: Range<usize>,
    /// All remaining elements of the block. The first of them has the slot `first_slot`.
    pub(in crate::store) block: &'a VecDeque<T>,
    pub(super) first_slot: usize,
    pub(in crate::store) summary: &'a S,
}

impl<T, S> Default for BlockDeque<T, S> {
    fn default() -> BlockDeque<T, S> {
        BlockDeque { blocks: VecDeque::new(), summaries: VecDeque::new(), popped: 0, len: 0 }
    }
}

impl<T, S: Default> BlockDeque<T, S> {
    pub(in crate::store) fn len(&self) -> usize {
        self.len
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(in crate::store) fn get(&self, at: usize) -> Option<&T> {
        (at < self.len).then(|| &self[at])
    }

    pub(in crate::store) fn back(&self) -> Option<&T> {
        self.blocks.back()?.back()
    }

    /// Returns the elements from position `first` on.
    pub(in crate::store) fn iter_from(
        &self,
        first: usize,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        (first..self.len).map(|at| &self[at])
    }

    /// Splits a range of positions into one slice per block.
    pub(in crate::store) fn slices(
        &self,
        mut rest: Range<usize>,
    ) -> impl Iterator<Item = BlockSlice<'_, T, S>> {
        std::iter::from_fn(move || {
            let (number, within) = (!rest.is_empty()).then(|| self.locate(rest.start))?;
            let position = rest.start;
            let block = &self.blocks[number];
            let len = rest.len().min(block.len() - within);
            rest.start += len;

            let first_slot = if number == 0 { self.popped } else { 0 };
            let slots = first_slot + within..first_slot + within + len;
            Some(BlockSlice {
                position,
                slots,
                block,
                first_slot,
                summary: &self.summaries[number],
            })
        })
    }

    /// Returns the number of leading elements for which `is_before` is true. The queue must be
    /// partitioned by that predicate.
    pub(in crate::store) fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        // The first element that fails `is_before` is in, or directly after, the last block whose
        // first element passes it.
        let begun = self.blocks.partition_point(|block| is_before(&block[0]));
        let Some(last) = begun.checked_sub(1) else { return 0 };

        // Count the elements in the blocks before block `last`. Each has `BLOCK_LEN`, except the
        // first block, from which some may have been popped.
        let earlier = last.checked_sub(1).map_or(0, |full| self.blocks[0].len() + full * BLOCK_LEN);
        earlier + self.blocks[last].partition_point(is_before)
    }

    pub(in crate::store) fn push_back(&mut self, element: T) {
        match self.blocks.back_mut() {
            Some(last) if !(self.popped + self.len).is_multiple_of(BLOCK_LEN) => {
                last.push_back(element)
            }
            _ => {
                self.blocks.push_back([element].into());
                self.summaries.push_back(S::default());
            }
        }
        self.len += 1;
    }

    pub(in crate::store) fn pop_front_if(
        &mut self,
        is_wanted: impl FnOnce(&mut T) -> bool,
    ) -> Option<T> {
        let element = self.blocks.front_mut()?.pop_front_if(is_wanted)?;
        debug_assert_eq!(self.blocks.len(), self.summaries.len(), "each block has one summary");
        self.popped += 1;
        if self.blocks.pop_front_if(|first| first.is_empty()).is_some() {
            self.summaries.pop_front();
            self.popped = 0;
        }
        self.len -= 1;
        Some(element)
    }

    /// Converts a queue position to a block number and an index within that block.
    fn locate(&self, at: usize) -> (usize, usize) {
        match at.checked_sub(self.blocks[0].len()) {
            Some(later) => (1 + later / BLOCK_LEN, later % BLOCK_LEN),
            None => (0, at),
        }
    }
}

impl<T, S: Default> Index<usize> for BlockDeque<T, S> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        let (block, at) = self.locate(at);
        &self.blocks[block][at]
    }
}

impl<T, S: Default> IndexMut<usize> for BlockDeque<T, S> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        let (block, at) = self.locate(at);
        &mut self.blocks[block][at]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_queue_has_its_elements_in_order_and_in_small_blocks(
            steps in proptest::collection::vec((0..3 * BLOCK_LEN, 0..2 * BLOCK_LEN, 0..4 * BLOCK_LEN), 1..6),
        ) {
            let mut queue = BlockDeque::<usize>::default();
            let mut kept = 0..0;
            for (pushes, pops, position) in steps {
                (kept.end..kept.end + pushes).for_each(|number| queue.push_back(number));
                kept.end += pushes;
                for _ in 0..pops {
                    prop_assert_eq!(queue.pop_front_if(|_| true), kept.next());
                }
                prop_assert_eq!(queue.pop_front_if(|_| false), None);
                prop_assert!(queue.iter_from(0).copied().eq(kept.clone()));
                prop_assert_eq!(queue.back().copied(), kept.clone().last());
                prop_assert_eq!(queue.get(position).copied(), kept.clone().nth(position));
                let before = queue.partition_point(|number| *number < kept.start + position);
                prop_assert_eq!(before, position.min(kept.len()));
                for BlockSlice { position, slots, block, first_slot, .. } in queue.slices(before..kept.len()) {
                    prop_assert_eq!(block[slots.start - first_slot], kept.start + position);
                    prop_assert!(slots.end <= BLOCK_LEN);
                }
                prop_assert!(queue.blocks.iter().all(|block| block.capacity() <= BLOCK_LEN));
            }
        }
    }
}
