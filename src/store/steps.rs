//! Counts the real steps of a thread for tests, independently of the meter: each version, chunk
//! and watcher that is loaded, and the bytes of each value that is taken.

use std::cell::Cell;

thread_local! {
    static STEPS: Cell<u64> = const { Cell::new(0) };
    static LAST_LOADED: Cell<usize> = const { Cell::new(0) };
}

/// The bytes of a value that count as a step.
pub(crate) const STEP_BYTES: usize = 512;

pub(crate) fn total() -> u64 {
    STEPS.get()
}

pub(super) fn count(steps: usize) {
    STEPS.set(total() + steps as u64);
}

/// Counts a step, unless the last one loaded the same address.
pub(crate) fn load(address: usize) {
    count(usize::from(LAST_LOADED.replace(address) != address));
}
