//! A reference-counted, immutable byte string with a 64-bit header, in one allocation from the [`pool`].
//!
//! It works like an `Arc<[u8]>`, but is only one pointer wide and does not need the global allocator. Each version of a key is stored in one such block.
#![allow(unsafe_code, reason = "the shared pointers of libraries use only the global allocator")]

use std::fmt;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering, fence};

use super::{pool, prefetch};

/// A pointer to a reference-counted allocation: a `Head`, directly followed by the bytes.
pub(super) struct Block(NonNull<Head>);

struct Head {
    clones: AtomicUsize,
    len: u32,
    slab: u32,
    header: u64,
}

// SAFETY: a block is immutable except for its reference count, which is atomic.
unsafe impl Send for Block {}
// SAFETY: shared references change only the reference count, which is atomic.
unsafe impl Sync for Block {}

impl Block {
    /// Allocates a block with the concatenation of `parts`, followed by the bytes that `trailer` computes from that concatenation, such as a checksum.
    pub(super) fn new<const N: usize>(
        header: u64,
        parts: &[&[u8]],
        trailer: impl FnOnce(&[u8]) -> [u8; N],
    ) -> Block {
        let len = parts.iter().map(|part| part.len()).sum::<usize>() + N;
        let short_len = u32::try_from(len).expect("a version has less than 4 GiB");
        let (memory, slab) = pool::allocate(size_of::<Head>() + len);
        let head = memory.cast::<Head>();

        // SAFETY: the memory is new, aligned, and large enough for the head and `len` bytes. `trailer` sees only bytes that were already written.
        unsafe {
            head.write(Head { clones: AtomicUsize::new(1), len: short_len, slab, header });
            let start = head.add(1).cast::<u8>().as_ptr();
            let end = parts.iter().fold(start, |at, part| {
                at.copy_from_nonoverlapping(part.as_ptr(), part.len());
                at.add(part.len())
            });
            end.cast::<[u8; N]>().write(trailer(std::slice::from_raw_parts(start, len - N)));
        }
        Block(head)
    }

    pub(super) fn header(&self) -> u64 {
        self.head().header
    }

    pub(super) fn bytes(&self) -> &[u8] {
        // SAFETY: `new` has written this many bytes after the head.
        unsafe {
            std::slice::from_raw_parts(self.0.add(1).cast().as_ptr(), self.head().len as usize)
        }
    }

    /// Returns the address of the allocation, which identifies this block and its clones.
    pub(super) fn address(&self) -> usize {
        self.0.addr().get()
    }

    /// Prefetches the first two cache lines of the block.
    pub(super) fn prefetch(&self) {
        prefetch::line(self.0.as_ptr());
        prefetch::line(self.0.as_ptr().wrapping_byte_add(prefetch::LINE_BYTES));
    }

    /// Returns the size of the allocation.
    pub(super) fn memory_bytes(&self) -> usize {
        Block::memory_bytes_for(self.bytes().len())
    }

    /// Returns the size of the allocation for a block of `len` bytes.
    pub(super) fn memory_bytes_for(len: usize) -> usize {
        pool::rounded(size_of::<Head>() + len)
    }

    fn head(&self) -> &Head {
        // SAFETY: the allocation is freed only when the last clone is dropped.
        unsafe { self.0.as_ref() }
    }
}

impl Clone for Block {
    fn clone(&self) -> Block {
        self.head().clones.fetch_add(1, Ordering::Relaxed);
        Block(self.0)
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        if self.head().clones.fetch_sub(1, Ordering::Release) > 1 {
            return;
        }

        // As in `Arc`, this fence orders the reads of all other threads before the deallocation.
        fence(Ordering::Acquire);
        let slab = self.head().slab;
        let bytes = size_of::<Head>() + self.bytes().len();
        // SAFETY: `new` allocated the memory with this slab and size, and this was the last clone.
        unsafe { pool::free(self.0.cast(), slab, bytes) };
    }
}

impl PartialEq for Block {
    fn eq(&self, other: &Block) -> bool {
        self.0 == other.0 || (self.header(), self.bytes()) == (other.header(), other.bytes())
    }
}

impl Eq for Block {}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.header(), self.bytes()).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prng::Prng;

    #[test]
    fn blocks_keep_their_bytes_while_others_come_and_go_on_several_threads() {
        let filled = |header: u64, len: usize| vec![header as u8; len];
        let churn = move |seed: u64, mut blocks: Vec<Block>| {
            let mut prng = Prng::new(seed);
            for _ in 0..20_000 {
                if prng.below(1000) as usize >= blocks.len() {
                    let around = [30, 1000, 1090, 4096, 20_000, 32_740][prng.below(6) as usize];
                    let header = prng.below(256);
                    let len = around + prng.below(8) as usize;
                    let bytes = filled(header, len);
                    let parts = [&bytes[..7], &bytes[7..]];
                    blocks.push(Block::new(header, &parts, |bytes| [bytes.len() as u8]));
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
