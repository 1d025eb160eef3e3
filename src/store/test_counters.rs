//! Test-only instrumentation that counts what the store really does on the current thread. It is
//! independent of the store's *work meter*, the estimate by which commands and reads decide when to
//! pause.
//!
//! A *step* is the load of one key version, one chunk of the sorted index or one watcher, or the
//! read of 512 bytes of a value. Tests compare these counts with the meter, and with the expected
//! cost of an operation.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

thread_local! {
    static STEPS: Cell<u64> = const { Cell::new(0) };
    static LAST_LOADED: Cell<usize> = const { Cell::new(0) };
    /// Set during [`accesses`]: the counts so far, and the addresses of the versions in the
    /// simulated CPU cache.
    static ACCESSES: RefCell<Option<(AccessCounts, BTreeSet<usize>)>> = const { RefCell::new(None) };
}

/// The numbers of key hashes, hash table lookups and simulated cache misses.
#[derive(Debug, Default)]
pub(super) struct AccessCounts {
    pub(super) hashes: usize,
    pub(super) lookups: usize,
    /// The number of versions that were loaded without having been created or prefetched first.
    pub(super) misses: usize,
}

/// Reading this many bytes of a value counts as one step.
pub(crate) const STEP_BYTES: usize = 512;

pub(crate) fn total() -> u64 {
    STEPS.get()
}

pub(super) fn count(steps: usize) {
    STEPS.set(total() + steps as u64);
}

/// Records a load from `address`. It counts as a step unless the previous load had the same
/// address.
pub(crate) fn load(address: usize) {
    count(usize::from(LAST_LOADED.replace(address) != address));
    access(|counts, cached| counts.misses += usize::from(cached.insert(address)));
}

/// Runs `work` with an empty simulated cache, and returns its access counts.
pub(super) fn accesses(work: impl FnOnce()) -> AccessCounts {
    ACCESSES.set(Some(Default::default()));
    work();
    ACCESSES.take().expect("calls are not nested").0
}

/// Calls `update` with the counts and the simulated cache. Does nothing outside [`accesses`].
pub(super) fn access(update: impl FnOnce(&mut AccessCounts, &mut BTreeSet<usize>)) {
    ACCESSES.with_borrow_mut(|open| open.as_mut().map(|(counts, cached)| update(counts, cached)));
}
