//! Counts the real steps of a thread for tests, independently of the meter: each version, chunk
//! and watcher that is loaded, and the bytes of each value that is taken.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

thread_local! {
    static STEPS: Cell<u64> = const { Cell::new(0) };
    static LAST_LOADED: Cell<usize> = const { Cell::new(0) };
    /// Within [`accesses`]: the counts so far, and the addresses of the versions that are in the cache.
    static ACCESSES: RefCell<Option<(Accesses, BTreeSet<usize>)>> = const { RefCell::new(None) };
}

/// The use of the tables and of the memory.
#[derive(Debug, Default)]
pub(super) struct Accesses {
    pub(super) hashes: usize,
    pub(super) look_ups: usize,
    /// The versions that were loaded, but neither created nor prefetched before.
    pub(super) misses: usize,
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
    access(|counts, cached| counts.misses += usize::from(cached.insert(address)));
}

/// Counts the accesses of `work`, which begins with an empty cache.
pub(super) fn accesses(work: impl FnOnce()) -> Accesses {
    ACCESSES.set(Some(Default::default()));
    work();
    ACCESSES.take().expect("calls are not nested").0
}

/// Updates the counts or the cache, within [`accesses`].
pub(super) fn access(update: impl FnOnce(&mut Accesses, &mut BTreeSet<usize>)) {
    ACCESSES.with_borrow_mut(|open| open.as_mut().map(|(counts, cached)| update(counts, cached)));
}
