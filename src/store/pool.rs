//! Allocates the versions of 1 to 32 KiB, in finer size classes than the allocator has.
//!
//! The allocator has four sizes between two powers of two, so it rounds a value of 4 KiB and its key up
//! by a quarter. The pool has sixteen. It cuts slabs of the allocator into slots of one size, fills the
//! slabs with the lowest numbers first so that the others can empty, and returns an empty slab at once.
#![allow(unsafe_code, reason = "the pool hands out raw memory")]

use std::alloc::{self, Layout};
use std::collections::BTreeSet;
use std::ptr::NonNull;
use std::sync::{Mutex, MutexGuard};

use slab::Slab;

/// The pool has the sizes above this one.
const MIN_BYTES: usize = 1 << 10;
/// The pool has the sizes up to this one. The allocator gives whole pages to larger ones.
pub(super) const MAX_BYTES: usize = 32 << 10;
/// The sizes between two powers of two.
const STEPS: usize = 16;
const PAGE_BYTES: usize = 4 << 10;
/// The least size of a slab.
const SLAB_BYTES: usize = 128 << 10;
const ALIGN_BYTES: usize = align_of::<u64>();
const CLASSES: usize = (MAX_BYTES / MIN_BYTES).ilog2() as usize * STEPS;
const _: () = assert!(SLAB_BYTES / MIN_BYTES <= u128::BITS as usize);

/// Any thread may drop the last clone of a version.
static POOL: [Mutex<Class>; CLASSES] =
    [const { Mutex::new(Class { slabs: Slab::new(), with_room: BTreeSet::new() }) }; CLASSES];

/// The slabs of one size of slots.
struct Class {
    slabs: Slab<Slots>,
    with_room: BTreeSet<usize>,
}

struct Slots {
    memory: NonNull<u8>,
    /// A bit for each slot.
    free: u128,
}

// SAFETY: the memory belongs to no thread.
unsafe impl Send for Slots {}

/// Returns the memory that an allocation of `bytes` takes.
pub(super) fn rounded(bytes: usize) -> usize {
    let steps = if is_pooled(bytes) { STEPS } else { 4 };
    let mask = (bytes.next_power_of_two() / 2 / steps).clamp(16, PAGE_BYTES) - 1;
    (bytes + mask) & !mask
}

/// Returns memory for `bytes`, aligned for a `u64`, and the number of its slab.
pub(super) fn allocate(bytes: usize) -> (NonNull<u8>, u32) {
    if !is_pooled(bytes) {
        return (from_allocator(bytes), 0);
    }
    let (slot_bytes, mut class) = (rounded(bytes), class_of(bytes));
    let Class { slabs, with_room } = &mut *class;
    let number = with_room.first().copied().unwrap_or_else(|| {
        let (slab_bytes, free) = slab_for(slot_bytes);
        let number = slabs.insert(Slots { memory: from_allocator(slab_bytes), free });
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
    let (slot_bytes, number, mut class) = (rounded(bytes), number as usize, class_of(bytes));
    let (slab_bytes, all) = slab_for(slot_bytes);
    let slots = &mut class.slabs[number];
    let was_full = slots.free == 0;
    slots.free |= 1 << ((memory.addr().get() - slots.memory.addr().get()) / slot_bytes);
    if slots.free == all {
        class.with_room.remove(&number);
        // SAFETY: the slab has this size, and none of its slots is in use.
        unsafe { alloc::dealloc(class.slabs.remove(number).memory.as_ptr(), layout(slab_bytes)) };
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

/// Returns the size of a slab, and a bit for each of its slots.
fn slab_for(slot_bytes: usize) -> (usize, u128) {
    let slab_bytes = SLAB_BYTES.next_multiple_of(slot_bytes).next_multiple_of(PAGE_BYTES);
    (slab_bytes, u128::MAX >> (u128::BITS as usize - slab_bytes / slot_bytes))
}

fn from_allocator(bytes: usize) -> NonNull<u8> {
    assert!(bytes > 0, "an allocation has a size");
    // SAFETY: the size is not zero.
    let memory = unsafe { alloc::alloc(layout(bytes)) };
    NonNull::new(memory).unwrap_or_else(|| alloc::handle_alloc_error(layout(bytes)))
}

fn layout(bytes: usize) -> Layout {
    Layout::from_size_align(bytes, ALIGN_BYTES).expect("a version is smaller than the memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_size_has_one_class_whose_slabs_waste_little() {
        let mut last = (std::ptr::null(), 0);
        for bytes in MIN_BYTES + 1..=MAX_BYTES {
            let (class, slot_bytes) = (std::ptr::from_ref(&*class_of(bytes)), rounded(bytes));
            assert_eq!(class == last.0, slot_bytes == last.1, "{bytes}");
            last = (class, slot_bytes);
            let (slab_bytes, slots) = slab_for(slot_bytes);
            let slots = slots.count_ones() as usize;
            assert!(bytes <= slot_bytes && slots * slot_bytes <= slab_bytes, "{bytes}");
            assert!(slab_bytes / slots < bytes * 11 / 10, "{bytes}: {slots} in {slab_bytes}");
        }
    }
}
