//! A reference-counted, immutable byte string with a 64-bit header, in one allocation from the
//! [`slab_pool`].
//!
//! It works like an `Arc<[u8]>`, but is only one pointer wide and does not need the global
//! allocator. Each version of a key is stored in one such block.
#![allow(unsafe_code, reason = "the shared pointers of libraries use only the global allocator")]

use std::fmt;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering, fence};

use super::slab_pool;
use crate::store::index::prefetch;

/// A pointer to a reference-counted allocation: a `BlockHead`, directly followed by the bytes.
pub(in crate::store) struct SharedBlock(NonNull<BlockHead>);

struct BlockHead {
    ref_count: AtomicUsize,
    /// The number of bytes that follow the head.
    len: u32,
    /// The number of the slab that holds the allocation, which freeing it needs.
    slab: u32,
    /// A value that the user of the block defines.
    header: u64,
}

// SAFETY: a block is immutable except for its reference count, which is atomic.
unsafe impl Send for SharedBlock {}
// SAFETY: shared references change only the reference count, which is atomic.
unsafe impl Sync for SharedBlock {}

impl SharedBlock {
    /// Allocates a block with the concatenation of `parts`, followed by the bytes that `trailer`
    /// computes from that concatenation, such as a checksum.
    pub(in crate::store) fn new<const N: usize>(
        header: u64,
        parts: &[&[u8]],
        trailer: impl FnOnce(&[u8]) -> [u8; N],
    ) -> SharedBlock {
        let len = parts.iter().map(|part| part.len()).sum::<usize>() + N;
        let short_len = u32::try_from(len).expect("a version has less than 4 GiB");
        let (memory, slab) = slab_pool::allocate(size_of::<BlockHead>() + len);
        let head = memory.cast::<BlockHead>();

        // SAFETY: the memory is new, aligned, and large enough for the head and `len` bytes.
        // `trailer` sees only bytes that were already written.
        unsafe {
            head.write(BlockHead { ref_count: AtomicUsize::new(1), len: short_len, slab, header });
            let start = head.add(1).cast::<u8>().as_ptr();
            let end = parts.iter().fold(start, |at, part| {
                at.copy_from_nonoverlapping(part.as_ptr(), part.len());
                at.add(part.len())
            });
            end.cast::<[u8; N]>().write(trailer(std::slice::from_raw_parts(start, len - N)));
        }
        SharedBlock(head)
    }

    pub(in crate::store) fn header(&self) -> u64 {
        self.head().header
    }

    pub(in crate::store) fn bytes(&self) -> &[u8] {
        // SAFETY: `new` has written this many bytes after the head.
        unsafe {
            std::slice::from_raw_parts(self.0.add(1).cast().as_ptr(), self.head().len as usize)
        }
    }

    /// Returns the address of the allocation, which identifies this block and its clones.
    pub(in crate::store) fn address(&self) -> usize {
        self.0.addr().get()
    }

    /// Prefetches the first two cache lines of the block.
    pub(in crate::store) fn prefetch(&self) {
        prefetch::cache_line(self.0.as_ptr());
        prefetch::cache_line(self.0.as_ptr().wrapping_byte_add(prefetch::LINE_BYTES));
    }

    /// Returns the size of the allocation.
    pub(in crate::store) fn memory_bytes(&self) -> usize {
        SharedBlock::memory_bytes_for(self.bytes().len())
    }

    /// Returns the size of the allocation for a block of `len` bytes.
    pub(in crate::store) fn memory_bytes_for(len: usize) -> usize {
        slab_pool::rounded_size(size_of::<BlockHead>() + len)
    }

    fn head(&self) -> &BlockHead {
        // SAFETY: the allocation is freed only when the last clone is dropped.
        unsafe { self.0.as_ref() }
    }
}

impl Clone for SharedBlock {
    fn clone(&self) -> SharedBlock {
        self.head().ref_count.fetch_add(1, Ordering::Relaxed);
        SharedBlock(self.0)
    }
}

impl Drop for SharedBlock {
    fn drop(&mut self) {
        if self.head().ref_count.fetch_sub(1, Ordering::Release) > 1 {
            return;
        }

        // As in `Arc`, this fence orders the reads of all other threads before the deallocation.
        fence(Ordering::Acquire);
        let slab = self.head().slab;
        let bytes = size_of::<BlockHead>() + self.bytes().len();
        // SAFETY: `new` allocated the memory with this slab and size, and this was the last clone.
        unsafe { slab_pool::free(self.0.cast(), slab, bytes) };
    }
}

impl PartialEq for SharedBlock {
    fn eq(&self, other: &SharedBlock) -> bool {
        self.0 == other.0 || (self.header(), self.bytes()) == (other.header(), other.bytes())
    }
}

impl Eq for SharedBlock {}

impl fmt::Debug for SharedBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.header(), self.bytes()).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prng::Prng;

    #[test]
    fn blocks_stay_intact_while_threads_allocate_and_free_others() {
        let filled = |header: u64, len: usize| vec![header as u8; len];
        let churn = move |seed: u64, mut blocks: Vec<SharedBlock>| {
            let mut prng = Prng::new(seed);
            for _ in 0..20_000 {
                if prng.below(1000) as usize >= blocks.len() {
                    let around = [30, 1000, 1090, 4096, 20_000, 32_740][prng.below(6) as usize];
                    let header = prng.below(256);
                    let len = around + prng.below(8) as usize;
                    let bytes = filled(header, len);
                    let parts = [&bytes[..7], &bytes[7..]];
                    blocks.push(SharedBlock::new(header, &parts, |bytes| [bytes.len() as u8]));
                } else {
                    let block = blocks.swap_remove(prng.below(blocks.len() as u64) as usize);
                    let (last, bytes) = block.bytes().split_last().unwrap();
                    assert!(
                        *last == bytes.len() as u8 && bytes == filled(block.header(), bytes.len())
                    );
                }
            }
            blocks
        };
        let shared = churn(0, Vec::new());
        let threads = [1, 2, 3].map(|seed| {
            let blocks = shared.clone();
            std::thread::spawn(move || churn(seed, blocks))
        });
        drop(shared);
        threads.into_iter().for_each(|thread| drop(thread.join().unwrap()));
    }
}
