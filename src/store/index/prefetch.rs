//! Prefetches the memory of a batch of keys into the CPU cache, before they are read, written or
//! freed.
//!
//! The store has two hash tables. `newest` holds the newest version of each key. `older` holds a
//! queue of each key's replaced versions, and the key's position in the sorted index. An *event* is
//! a version in the store's list of all puts and deletes.
//!
//! ```text
//!   hash ─┬─> bucket of `newest` ──> the newest version
//!         └─> bucket of `older` ─┬─> queue ──> its ends ──> the oldest version, which has the key
//!                                └─> position in the sorted index
//! ```
//!
//! Each arrow is a cache miss that depends on the previous one. Each stage is therefore a separate
//! loop, which issues the prefetches for all keys and waits for none, so that the CPU serves their
//! misses in parallel.
//!
//! The stages match hashes without comparing keys, so they occasionally prefetch the memory of the
//! wrong key. That costs time, but does not affect correctness.

use smallvec::SmallVec;

use super::key_table::KeyHash;
use crate::store::history::OlderVersions;
use crate::store::{Store, Version};
use crate::types::{RawCommand, RawCommandIter, Revision};

/// The maximum number of keys in one prefetch batch: about as many loads as a core can have in
/// flight.
pub const PREFETCH_KEYS: usize = 32;
/// The size of a cache line on most processors.
pub(in crate::store) const LINE_BYTES: usize = 64;

pub(in crate::store) type PrefetchBatch<T> = SmallVec<T, PREFETCH_KEYS>;

/// A cursor over validated, encoded commands that prefetches their keys in batches.
/// [`Store::begin_next`] applies the commands one by one.
#[derive(Debug)]
pub struct PrefetchedCommands<'a> {
    commands: RawCommandIter<'a>,
    /// The key hashes of the next commands, which were computed for prefetching and are reused to
    /// apply them. They are in reverse order, so that `pop` yields that of the next command.
    hashes: PrefetchBatch<KeyHash>,
}

impl<'a> PrefetchedCommands<'a> {
    /// Creates a cursor at the first of `commands`.
    #[must_use]
    pub fn new(commands: RawCommandIter<'a>) -> PrefetchedCommands<'a> {
        PrefetchedCommands { commands, hashes: PrefetchBatch::new() }
    }

    /// Returns the encoded size of the commands that have been started so far.
    #[must_use]
    pub fn begun_bytes(&self) -> usize {
        self.commands.consumed_bytes()
    }

    /// Returns the next command with the hash of its key, or `None` if it is missing or malformed.
    #[inline]
    pub(in crate::store) fn next(&mut self, store: &Store) -> Option<(RawCommand<'a>, KeyHash)> {
        if self.hashes.is_empty() {
            let keys = self.commands.clone().map_while(Result::ok).map(|command| command.key());
            self.hashes = store.prefetch_writes(keys);
            self.hashes.reverse();
        }
        self.commands.next()?.ok().zip(self.hashes.pop())
    }
}

impl Store {
    /// Prefetches the memory for reading the first [`PREFETCH_KEYS`] of `keys`.
    pub fn prefetch_reads<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.newest.prefetch(keys);
    }

    /// Prefetches the memory for writing the first [`PREFETCH_KEYS`] of `keys`, and returns their
    /// hashes.
    pub(in crate::store) fn prefetch_writes<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> PrefetchBatch<KeyHash> {
        let hashes = self.newest.hash_batch(keys);
        let newest = self.newest.candidates(&hashes);
        let older = self.older.candidates(&hashes);

        if newest.len() < hashes.len() {
            self.newest.prefetch_vacancies(&hashes);
        }
        newest.iter().for_each(|version| version.prefetch());
        if let Some(sorted) = self.sorted_index.get() {
            older.iter().for_each(|older| sorted.prefetch(older.position_hint()));
        }
        OlderVersions::prefetch(&older);
        hashes
    }

    /// Prefetches into the CPU cache what `trim` will touch when it frees the next batch of
    /// compacted puts and deletes, those before revision `first`.
    pub(in crate::store) fn prefetch_trim(&self, first: Revision) {
        // Prefetch the events of this batch and the next. The previous call has thus already
        // fetched this batch, so its keys can be hashed below without cache misses.
        self.events.iter_from(0).take(2 * PREFETCH_KEYS).for_each(Version::prefetch);

        let due = self.events.iter_from(0).take_while(|event| event.revision() < first);
        let hashes = self.older.hash_batch(due.map(Version::key));
        OlderVersions::prefetch(&self.older.candidates(&hashes));
    }

    /// Prefetches the newest and the replaced versions of the keys that the first few `events`
    /// wrote, so that looking them up with [`version_from`](Store::version_from) does not miss the
    /// CPU cache.
    pub(in crate::store) fn prefetch_histories<'a>(
        &self,
        events: impl Iterator<Item = &'a Version>,
    ) {
        let hashes = self.newest.hash_batch(prefetch_batch(events).iter().map(|event| event.key()));
        self.newest.candidates(&hashes).iter().for_each(|version| version.prefetch());
        self.prefetch_older(&hashes);
    }

    /// Prefetches the previous versions of the keys in the first batch of `events`.
    pub(in crate::store) fn prefetch_replaced<'a>(
        &self,
        events: impl Iterator<Item = &'a Version>,
    ) {
        let events = prefetch_batch(events);
        // A put that created its key has no previous version.
        let overwrites = events.iter().filter(|event| !event.is_creation());
        self.prefetch_older(&self.older.hash_batch(overwrites.map(|event| event.key())));
    }

    /// Wraps an iterator of versions so that they are prefetched in batches. For versions later
    /// than `revision`, the replaced versions of their keys are prefetched too.
    pub(in crate::store) fn prefetched<'a>(
        &'a self,
        mut versions: impl Iterator<Item = &'a Version>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        let next_batch = move || {
            let batch = prefetch_batch(versions.by_ref());
            let later = batch.iter().filter(|version| version.revision() > revision);
            self.prefetch_older(&self.older.hash_batch(later.map(|version| version.key())));
            (!batch.is_empty()).then_some(batch)
        };
        std::iter::from_fn(next_batch).flatten()
    }

    fn prefetch_older(&self, hashes: &[KeyHash]) {
        let older = self.older.candidates(hashes);
        OlderVersions::prefetch(&older);

        // Also prefetch each key's most recently replaced version, because a lookup by revision
        // examines that one first.
        older.iter().for_each(|older| older.last().prefetch());
    }
}

/// Collects the next batch of versions, and prefetches each.
fn prefetch_batch<'a>(versions: impl Iterator<Item = &'a Version>) -> PrefetchBatch<&'a Version> {
    versions.take(PREFETCH_KEYS).inspect(|version| version.prefetch()).collect()
}

/// Issues a prefetch for the cache line at `address`. Does nothing on architectures other than
/// x86-64 and arm64.
#[inline(always)]
#[allow(unsafe_code, unused_variables, reason = "stable Rust has no portable prefetch")]
pub(in crate::store) fn cache_line<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 has this instruction. It changes no memory, and accepts any address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: every arm64 has this instruction. It changes no memory, and accepts any address.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
}
