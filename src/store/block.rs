//! A header and bytes in one allocation of the [`pool`], which clones share behind one pointer.
#![allow(unsafe_code, reason = "the shared pointers of libraries use only the global allocator")]

use std::fmt;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering, fence};

use super::{pool, prefetch};

/// The shared allocation. The bytes follow the head.
pub(super) struct Block(NonNull<Head>);

struct Head {
    clones: AtomicUsize,
    len: u32,
    slab: u32,
    header: u64,
}

// SAFETY: only the count of clones changes, and that is atomic.
unsafe impl Send for Block {}
// SAFETY: likewise.
unsafe impl Sync for Block {}

impl Block {
    /// Copies `parts`, one after another, and appends what `trailer` returns for them.
    pub(super) fn new<const N: usize>(
        header: u64,
        parts: &[&[u8]],
        trailer: impl FnOnce(&[u8]) -> [u8; N],
    ) -> Block {
        let len = parts.iter().map(|part| part.len()).sum::<usize>() + N;
        let short_len = u32::try_from(len).expect("a version has less than 4 GiB");
        let (memory, slab) = pool::allocate(size_of::<Head>() + len);
        let head = memory.cast::<Head>();
        // SAFETY: the memory is new and aligned, and has room for the head and `len` bytes. `trailer`
        // sees only bytes that were written.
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

    /// Returns a number that only the clones of this block have.
    pub(super) fn address(&self) -> usize {
        self.0.addr().get()
    }

    /// Asks for the first two cache lines, without waiting for them.
    pub(super) fn prefetch(&self) {
        prefetch::line(self.0.as_ptr());
        prefetch::line(self.0.as_ptr().wrapping_byte_add(prefetch::LINE_BYTES));
    }

    /// Returns the size of the allocation.
    pub(super) fn memory_bytes(&self) -> usize {
        Block::memory_bytes_for(self.bytes().len())
    }

    /// Returns the same for a block of this length.
    pub(super) fn memory_bytes_for(len: usize) -> usize {
        pool::rounded(size_of::<Head>() + len)
    }

    fn head(&self) -> &Head {
        // SAFETY: the allocation lasts as long as any clone.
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
        // Other threads have finished reading.
        fence(Ordering::Acquire);
        let slab = self.head().slab;
        let bytes = size_of::<Head>() + self.bytes().len();
        // SAFETY: `new` has allocated it so, and this was the last clone.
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
