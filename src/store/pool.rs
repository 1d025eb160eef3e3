//! Allocates the versions of 1 to 32 KiB, in finer size classes than the allocator has.
//!
//! The allocator has four sizes between two powers of two, so it rounds a value of 4 KiB and its key up
//! by a quarter. The pool has sixteen. It cuts slabs of the allocator into slots of one size, fills the
//! slabs with the lowest numbers first so that the others can empty, and returns an empty slab at once.
//!
//! The slabs come from an arena of their own. A store with a history grows with each write. In a shared arena,
//! it would take the pages that the buffers of the log and the links have just freed, and each of those buffers
//! would then fault in new pages, one by one.
//!
//! Large sizes depend on the allocator's page: 4 KiB on x86-64, and 64 KiB on arm64, whatever the
//! kernel has. Members may thus count different memory for the same data.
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

/// The pool has the sizes above this one.
const MIN_BYTES: usize = 1 << 10;
/// The pool has the sizes up to this one.
pub(super) const MAX_BYTES: usize = 32 << 10;
/// The sizes between two powers of two.
const STEPS: usize = 16;
/// The least size of a slab.
const SLAB_BYTES: usize = 128 << 10;
/// The slots of a slab leave at most this fraction of it unused.
const UNUSED_SHARE: usize = 32;
/// The number of slabs from which a class is likely to fill the next one.
const POPULATED_FROM: usize = 16;
const MAX_SLOTS: usize = u128::BITS as usize;
const ALIGN_BYTES: usize = align_of::<u64>();
const CLASSES: usize = (MAX_BYTES / MIN_BYTES).ilog2() as usize * STEPS;
const _: () = assert!(SLAB_BYTES / MIN_BYTES <= MAX_SLOTS);

/// Any thread may drop the last clone of a version.
static POOL: [Mutex<Class>; CLASSES] =
    [const { Mutex::new(Class { slabs: Slab::new(), with_room: BTreeSet::new() }) }; CLASSES];

/// The flags that select the arena of the slabs.
static IN_ARENA: LazyLock<c_int> = LazyLock::new(|| {
    let mut arena: c_uint = 0;
    let mut len = size_of_val(&arena);
    // SAFETY: the name ends with a zero byte, and this command writes an `unsigned`.
    let error = unsafe {
        mallctl(c"arenas.create".as_ptr(), (&raw mut arena).cast(), &raw mut len, null_mut(), 0)
    };
    assert_eq!(error, 0, "the allocator has an arena left");
    MALLOCX_ARENA(arena as usize) | MALLOCX_TCACHE_NONE
});

/// The slabs of one size of slots.
struct Class {
    slabs: Slab<Slots>,
    with_room: BTreeSet<usize>,
}

struct Slots {
    memory: NonNull<u8>,
    bytes: usize,
    /// A bit for each slot.
    free: u128,
}

// SAFETY: the memory belongs to no thread.
unsafe impl Send for Slots {}

/// Returns the memory that an allocation of `bytes` takes.
pub(super) fn rounded(bytes: usize) -> usize {
    if bytes > MAX_BYTES {
        return allocated(bytes);
    }
    // Small sizes are the same with any page, which saves the call.
    let steps = if is_pooled(bytes) { STEPS } else { 4 };
    let mask = (bytes.next_power_of_two() / 2 / steps).max(16) - 1;
    (bytes + mask) & !mask
}

/// Returns memory for `bytes`, aligned for a `u64`, and the number of its slab.
pub(super) fn allocate(bytes: usize) -> (NonNull<u8>, u32) {
    if !is_pooled(bytes) {
        return (from_allocator(bytes), 0);
    }
    let slot_bytes = rounded(bytes);
    let mut class = class_of(bytes);
    let Class { slabs, with_room } = &mut *class;
    let number = with_room.first().copied().unwrap_or_else(|| {
        let bytes = slab_for(slot_bytes, allocated);
        let memory = from_arena(bytes);
        if slabs.len() >= POPULATED_FROM {
            populate(memory, bytes);
        }
        set_poisoned(memory, bytes, true);
        let number = slabs.insert(Slots { memory, bytes, free: all_slots(bytes, slot_bytes) });
        with_room.insert(number);
        number
    });
    let slots = &mut slabs[number];
    let slot = slots.free.trailing_zeros() as usize;
    slots.free &= !(1 << slot);
    if slots.free == 0 {
        with_room.remove(&number);
    }
    // SAFETY: `free` has bits only for slots within the slab.
    let memory = unsafe { slots.memory.add(slot * slot_bytes) };
    set_poisoned(memory, bytes, false);
    (memory, number.try_into().expect("a class has less than 512 TiB"))
}

/// Takes memory back.
///
/// # Safety
/// [`allocate`] must have returned `memory` and `number` for `bytes`, and nothing may use it any more.
pub(super) unsafe fn free(memory: NonNull<u8>, number: u32, bytes: usize) {
    if !is_pooled(bytes) {
        // SAFETY: the caller's condition.
        return unsafe { alloc::dealloc(memory.as_ptr(), layout(bytes)) };
    }
    let slot_bytes = rounded(bytes);
    let number = number as usize;
    let mut class = class_of(bytes);
    set_poisoned(memory, slot_bytes, true);
    let slots = &mut class.slabs[number];
    let was_full = slots.free == 0;
    slots.free |= 1 << ((memory.addr().get() - slots.memory.addr().get()) / slot_bytes);
    if slots.free == all_slots(slots.bytes, slot_bytes) {
        let slots = class.slabs.remove(number);
        class.with_room.remove(&number);
        // SAFETY: the slab has this size, and none of its slots is in use.
        unsafe { sdallocx(slots.memory.as_ptr().cast(), slots.bytes, *IN_ARENA) };
    } else if was_full {
        class.with_room.insert(number);
    }
}

fn is_pooled(bytes: usize) -> bool {
    (MIN_BYTES + 1..=MAX_BYTES).contains(&bytes)
}

fn class_of(bytes: usize) -> MutexGuard<'static, Class> {
    let doublings = ((bytes - 1) / MIN_BYTES).ilog2() as usize;
    let step = (bytes - 1) / ((MIN_BYTES << doublings) / STEPS) - STEPS;
    POOL[doublings * STEPS + step].lock().expect("nothing panics under this lock")
}

/// Returns the size of a slab: the first of the allocator's sizes that the slots nearly fill.
fn slab_for(slot_bytes: usize, allocated: impl Fn(usize) -> usize) -> usize {
    (SLAB_BYTES.div_ceil(slot_bytes)..)
        .map(|slots| allocated(slots * slot_bytes))
        .take_while(|bytes| bytes / slot_bytes <= MAX_SLOTS)
        .find(|bytes| bytes % slot_bytes <= bytes / UNUSED_SHARE)
        .unwrap_or(SLAB_BYTES)
}

/// Returns a bit for each slot of a slab.
fn all_slots(slab_bytes: usize, slot_bytes: usize) -> u128 {
    u128::MAX >> (MAX_SLOTS - slab_bytes / slot_bytes)
}

/// Returns the size to which the allocator rounds `bytes` up.
fn allocated(bytes: usize) -> usize {
    // SAFETY: the size is not zero.
    unsafe { nallocx(bytes.max(1), 0) }
}

/// Has the kernel map the pages of a slab at once, which is cheaper than a fault for each. Kernels before 5.14 refuse.
fn populate(memory: NonNull<u8>, bytes: usize) {
    // SAFETY: the memory is allocated, and this advice changes no byte of it.
    unsafe { libc::madvise(memory.as_ptr().cast(), bytes, libc::MADV_POPULATE_WRITE) };
}

/// Marks unused memory for AddressSanitizer, to which a slab is one live allocation.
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
    let memory = unsafe { mallocx(bytes, *IN_ARENA) };
    NonNull::new(memory.cast()).unwrap_or_else(|| alloc::handle_alloc_error(layout(bytes)))
}

fn layout(bytes: usize) -> Layout {
    Layout::from_size_align(bytes, ALIGN_BYTES).expect("a version is smaller than the memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGES: [usize; 3] = [4 << 10, 16 << 10, 64 << 10];

    /// Returns the rounding of a jemalloc that was built for this page size.
    fn with_page(page_bytes: usize) -> impl Fn(usize) -> usize {
        move |bytes| bytes.next_multiple_of((bytes.next_power_of_two() / 8).clamp(16, page_bytes))
    }

    #[test]
    fn sizes_outside_the_pool_are_those_of_the_allocator() {
        let sizes = || (16..=MIN_BYTES).chain((MAX_BYTES + 1..9 << 20).step_by(1023));
        sizes().for_each(|bytes| assert_eq!(rounded(bytes), allocated(bytes), "{bytes}"));
        let is_real = |page| sizes().all(|bytes| with_page(page)(bytes) == allocated(bytes));
        assert!(PAGES.into_iter().any(is_real), "the allocator has other size classes");
    }

    #[test]
    fn each_size_has_one_class_whose_slabs_waste_little() {
        let mut last = (std::ptr::null(), 0);
        for bytes in MIN_BYTES + 1..=MAX_BYTES {
            let class = std::ptr::from_ref(&*class_of(bytes));
            let slot_bytes = rounded(bytes);
            assert_eq!(class == last.0, slot_bytes == last.1, "{bytes}");
            last = (class, slot_bytes);
            for allocated in PAGES.map(with_page) {
                let slab_bytes = slab_for(slot_bytes, &allocated);
                let slots = all_slots(slab_bytes, slot_bytes).count_ones() as usize;
                assert!(allocated(slab_bytes) == slab_bytes && slab_bytes <= 4 * SLAB_BYTES);
                assert!(bytes <= slot_bytes && slots * slot_bytes <= slab_bytes, "{bytes}");
                assert!(slab_bytes / slots < bytes * 11 / 10, "{bytes}: {slots} in {slab_bytes}");
            }
        }
    }
}
