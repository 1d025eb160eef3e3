//! A slab allocator for key versions (a key with one of its values) of 1 to 32 KiB, with finer size
//! classes than jemalloc.
//!
//! jemalloc has four size classes between two powers of two, so it rounds a 4 KiB value and its key
//! up by a quarter. This pool has sixteen. It divides slabs from jemalloc into slots of one size,
//! fills the lowest-numbered slabs first so that the others can drain, and returns an empty slab at
//! once.
//!
//! The slabs come from a dedicated arena. A store that keeps history grows with every write. In a
//! shared arena it would take the pages that the log and network buffers have just freed, and those
//! buffers would then have to fault in new pages one by one.
//!
//! Large allocation sizes depend on jemalloc's page size, which is 4 KiB on x86-64 and 64 KiB on
//! arm64, regardless of the kernel's page size. Members may therefore report different memory usage
//! for the same data.
#![allow(unsafe_code, reason = "the pool hands out raw memory")]
#![allow(unexpected_cfgs, reason = "tests/faults/sanitizer/run sets `asan`")]

use std::alloc::{self, Layout};
use std::collections::BTreeSet;
use std::ffi::{c_int, c_uint};
use std::ptr::{NonNull, null_mut};
use std::sync::{LazyLock, Mutex, MutexGuard};

use nix::libc;
use slab::Slab;
use tikv_jemalloc_sys::{MALLOCX_ARENA, MALLOCX_TCACHE_NONE, mallctl, mallocx, nallocx, sdallocx};

/// Allocations of up to this size bypass the pool.
const MIN_BYTES: usize = 1 << 10;
/// The largest allocation that the pool serves.
pub(super) const MAX_BYTES: usize = 32 << 10;
/// The number of size classes between two powers of two.
const CLASSES_PER_DOUBLING: usize = 16;
/// The minimum size of a slab.
const MIN_SLAB_BYTES: usize = 128 << 10;
/// At most `1 / WASTE_DIVISOR` of a slab is left over after it is divided into slots.
const WASTE_DIVISOR: usize = 32;
/// Once a size class has this many slabs, it will probably fill the next one too. The pages of its
/// new slabs are then faulted in at once, which is cheaper than one by one.
const PREFAULT_MIN_SLABS: usize = 16;
const MAX_SLOTS: usize = u128::BITS as usize;
const ALIGN_BYTES: usize = align_of::<u64>();
const CLASSES: usize = (MAX_BYTES / MIN_BYTES).ilog2() as usize * CLASSES_PER_DOUBLING;
const _: () = assert!(MIN_SLAB_BYTES / MIN_BYTES <= MAX_SLOTS);

/// The size classes. Each needs a lock, because any thread may drop the last clone of a version.
static POOL: [Mutex<SizeClass>; CLASSES] =
    [const { Mutex::new(SizeClass { slabs: Slab::new(), non_full: BTreeSet::new() }) }; CLASSES];

/// The `mallocx` flags that select the pool's dedicated arena, which is created on first use.
static ARENA_FLAGS: LazyLock<c_int> = LazyLock::new(|| {
    let mut arena: c_uint = 0;
    let mut len = size_of_val(&arena);
    // SAFETY: the name is NUL-terminated, and `arenas.create` writes one C `unsigned`, which is the
    // type of `arena`.
    let error = unsafe {
        mallctl(c"arenas.create".as_ptr(), (&raw mut arena).cast(), &raw mut len, null_mut(), 0)
    };
    assert_eq!(error, 0, "the allocator has an arena left");
    MALLOCX_ARENA(arena as usize) | MALLOCX_TCACHE_NONE
});

/// All slabs whose slots have the same size.
struct SizeClass {
    slabs: Slab<PoolSlab>,
    /// The numbers of the slabs that have a free slot.
    non_full: BTreeSet<usize>,
}

struct PoolSlab {
    memory: NonNull<u8>,
    bytes: usize,
    /// One bit per slot, which is set if the slot is free.
    free: u128,
}

// SAFETY: a slab owns its memory, which is not tied to the thread that allocated it.
unsafe impl Send for PoolSlab {}

/// Returns the memory that an allocation of `bytes` occupies, after rounding up to its size class.
pub(super) fn rounded_size(bytes: usize) -> usize {
    if bytes > MAX_BYTES {
        return allocator_size(bytes);
    }
    // jemalloc's small size classes do not depend on the page size, so compute the size here and
    // avoid calling `nallocx`.
    let steps = if is_pooled(bytes) { CLASSES_PER_DOUBLING } else { 4 };
    let mask = (bytes.next_power_of_two() / 2 / steps).max(16) - 1;
    (bytes + mask) & !mask
}

/// Allocates `bytes`, aligned for a `u64`. Also returns the number of the slab, which `free` needs.
pub(in crate::store) fn allocate(bytes: usize) -> (NonNull<u8>, u32) {
    if !is_pooled(bytes) {
        return (from_allocator(bytes), 0);
    }

    let slot_bytes = rounded_size(bytes);
    let mut class = lock_class(bytes);
    let SizeClass { slabs, non_full } = &mut *class;
    let number = non_full.first().copied().unwrap_or_else(|| {
        let bytes = slab_size_for(slot_bytes, allocator_size);
        let memory = from_arena(bytes);
        if slabs.len() >= PREFAULT_MIN_SLABS {
            populate(memory, bytes);
        }
        set_poisoned(memory, bytes, true);
        let number = slabs.insert(PoolSlab { memory, bytes, free: all_slots(bytes, slot_bytes) });
        non_full.insert(number);
        number
    });

    let slots = &mut slabs[number];
    debug_assert_ne!(slots.free, 0, "a slab listed as not full has a free slot");
    let slot = slots.free.trailing_zeros() as usize;
    slots.free &= !(1 << slot);
    if slots.free == 0 {
        non_full.remove(&number);
    }

    // SAFETY: `free` has bits only for slots within the slab.
    let memory = unsafe { slots.memory.add(slot * slot_bytes) };
    set_poisoned(memory, bytes, false);
    (memory, number.try_into().expect("a class has less than 512 TiB"))
}

/// Frees an allocation, and returns its slab to jemalloc if that is now empty.
///
/// # Safety
/// [`allocate`] must have returned `memory` and `number` for `bytes`, and nothing may use it any
/// more.
pub(in crate::store) unsafe fn free(memory: NonNull<u8>, number: u32, bytes: usize) {
    if !is_pooled(bytes) {
        // SAFETY: the caller guarantees that `allocate` returned `memory` for this size, so it came
        // from the global allocator with this layout.
        return unsafe { alloc::dealloc(memory.as_ptr(), layout(bytes)) };
    }

    let slot_bytes = rounded_size(bytes);
    let number = number as usize;
    let mut class = lock_class(bytes);
    set_poisoned(memory, slot_bytes, true);

    let slots = &mut class.slabs[number];
    let was_full = slots.free == 0;
    slots.free |= 1 << ((memory.addr().get() - slots.memory.addr().get()) / slot_bytes);

    if slots.free == all_slots(slots.bytes, slot_bytes) {
        let slots = class.slabs.remove(number);
        class.non_full.remove(&number);
        // SAFETY: the slab has this size, and none of its slots is in use.
        unsafe { sdallocx(slots.memory.as_ptr().cast(), slots.bytes, *ARENA_FLAGS) };
    } else if was_full {
        class.non_full.insert(number);
    }
}

fn is_pooled(bytes: usize) -> bool {
    (MIN_BYTES + 1..=MAX_BYTES).contains(&bytes)
}

/// Locks and returns the size class that serves allocations of `bytes`.
fn lock_class(bytes: usize) -> MutexGuard<'static, SizeClass> {
    debug_assert!(is_pooled(bytes), "the pool has no class for this size");
    let doublings = ((bytes - 1) / MIN_BYTES).ilog2() as usize;
    let step =
        (bytes - 1) / ((MIN_BYTES << doublings) / CLASSES_PER_DOUBLING) - CLASSES_PER_DOUBLING;
    POOL[doublings * CLASSES_PER_DOUBLING + step].lock().expect("nothing panics under this lock")
}

/// Returns the slab size for slots of `slot_bytes`: the smallest allocator size that the slots fill
/// almost completely.
fn slab_size_for(slot_bytes: usize, allocator_size: impl Fn(usize) -> usize) -> usize {
    (MIN_SLAB_BYTES.div_ceil(slot_bytes)..)
        .map(|slots| allocator_size(slots * slot_bytes))
        .take_while(|bytes| bytes / slot_bytes <= MAX_SLOTS)
        .find(|bytes| bytes % slot_bytes <= bytes / WASTE_DIVISOR)
        .unwrap_or(MIN_SLAB_BYTES)
}

/// Returns a mask with one bit set for each slot of a slab.
fn all_slots(slab_bytes: usize, slot_bytes: usize) -> u128 {
    u128::MAX >> (MAX_SLOTS - slab_bytes / slot_bytes)
}

/// Returns the size to which jemalloc rounds up an allocation of `bytes`.
fn allocator_size(bytes: usize) -> usize {
    // SAFETY: the size is not zero.
    unsafe { nallocx(bytes.max(1), 0) }
}

/// Pre-faults all pages of a slab in one system call, which is cheaper than one page fault each.
/// Kernels before 5.14 reject the call, which is harmless.
fn populate(memory: NonNull<u8>, bytes: usize) {
    // SAFETY: the memory is allocated, and this advice changes no byte of it.
    unsafe { libc::madvise(memory.as_ptr().cast(), bytes, libc::MADV_POPULATE_WRITE) };
}

/// Poisons or unpoisons memory for AddressSanitizer. The sanitizer sees a slab as one live
/// allocation, and could not otherwise detect access to free slots.
#[allow(unused_variables, reason = "it does nothing without the sanitizer")]
fn set_poisoned(memory: NonNull<u8>, bytes: usize, is_poisoned: bool) {
    #[cfg(asan)]
    {
        unsafe extern "C" {
            safe fn __asan_poison_memory_region(memory: NonNull<u8>, bytes: usize);
            safe fn __asan_unpoison_memory_region(memory: NonNull<u8>, bytes: usize);
        }
        match is_poisoned {
            true => __asan_poison_memory_region(memory, bytes),
            false => __asan_unpoison_memory_region(memory, bytes),
        }
    }
}

fn from_allocator(bytes: usize) -> NonNull<u8> {
    assert!(bytes > 0, "an allocation has a size");
    // SAFETY: the size is not zero.
    let memory = unsafe { alloc::alloc(layout(bytes)) };
    NonNull::new(memory).unwrap_or_else(|| alloc::handle_alloc_error(layout(bytes)))
}

fn from_arena(bytes: usize) -> NonNull<u8> {
    assert!(bytes > 0, "a slab has a size");
    // SAFETY: the size is not zero, and the arena exists.
    let memory = unsafe { mallocx(bytes, *ARENA_FLAGS) };
    NonNull::new(memory.cast()).unwrap_or_else(|| alloc::handle_alloc_error(layout(bytes)))
}

fn layout(bytes: usize) -> Layout {
    Layout::from_size_align(bytes, ALIGN_BYTES).expect("a version is smaller than the memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGES: [usize; 3] = [4 << 10, 16 << 10, 64 << 10];

    /// Returns a function that rounds sizes as a jemalloc built for this page size does.
    fn with_page(page_bytes: usize) -> impl Fn(usize) -> usize {
        move |bytes| bytes.next_multiple_of((bytes.next_power_of_two() / 8).clamp(16, page_bytes))
    }

    #[test]
    fn sizes_outside_the_pool_are_those_of_the_allocator() {
        let sizes = || (16..=MIN_BYTES).chain((MAX_BYTES + 1..9 << 20).step_by(1023));
        sizes().for_each(|bytes| assert_eq!(rounded_size(bytes), allocator_size(bytes), "{bytes}"));
        let is_real = |page| sizes().all(|bytes| with_page(page)(bytes) == allocator_size(bytes));
        assert!(PAGES.into_iter().any(is_real), "the allocator has other size classes");
    }

    #[test]
    fn each_size_has_one_class_whose_slabs_waste_little() {
        let mut last = (std::ptr::null(), 0);
        for bytes in MIN_BYTES + 1..=MAX_BYTES {
            let class = std::ptr::from_ref(&*lock_class(bytes));
            let slot_bytes = rounded_size(bytes);
            assert_eq!(class == last.0, slot_bytes == last.1, "{bytes}");
            last = (class, slot_bytes);
            for allocator_size in PAGES.map(with_page) {
                let slab_bytes = slab_size_for(slot_bytes, &allocator_size);
                let slots = all_slots(slab_bytes, slot_bytes).count_ones() as usize;
                assert!(
                    allocator_size(slab_bytes) == slab_bytes && slab_bytes <= 4 * MIN_SLAB_BYTES
                );
                assert!(bytes <= slot_bytes && slots * slot_bytes <= slab_bytes, "{bytes}");
                assert!(slab_bytes / slots < bytes * 11 / 10, "{bytes}: {slots} in {slab_bytes}");
            }
        }
    }
}
