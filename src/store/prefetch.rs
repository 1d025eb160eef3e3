//! Brings the memory of a batch of keys into the cache, before they are read, written or trimmed.
//!
//! ```text
//!   hash ─┬─> bucket of `newest` ──> the newest version
//!         └─> bucket of `older` ─┬─> queue ──> its ends ──> the oldest version, which has the key
//!                                └─> position in `order`
//! ```
//!
//! Each arrow misses the cache, and needs the result of the one before. So each stage is a loop of its own,
//! which asks for the memory of all keys and waits for none. The processor then serves their misses at once.
//!
//! A stage compares no keys, so it now and then fetches the memory of another key. That costs only time.

use smallvec::SmallVec;

use super::history::Older;
use super::table::KeyHash;
use super::{Store, Version};
use crate::types::{RawCommand, RawCommands, Revision};

/// The most keys of one prefetch: about as many loads as a core can have in flight.
pub const PREFETCH_KEYS: usize = 32;
/// The size of a cache line on most processors.
pub(super) const LINE_BYTES: usize = 64;

pub(super) type Batch<T> = SmallVec<T, PREFETCH_KEYS>;

/// Checked commands that are applied one after another, by [`Store::begin_next`].
#[derive(Debug)]
pub struct Upcoming<'a> {
    commands: RawCommands<'a>,
    /// The hashes of the prefetched keys. The last one is that of the next command.
    hashes: Batch<KeyHash>,
}

impl<'a> Upcoming<'a> {
    /// Begins before the first of `commands`.
    #[must_use]
    pub fn new(commands: RawCommands<'a>) -> Upcoming<'a> {
        Upcoming { commands, hashes: Batch::new() }
    }

    /// Returns the size of the commands that have begun.
    #[must_use]
    pub fn begun_bytes(&self) -> usize {
        self.commands.passed_bytes()
    }

    /// Returns the next command with the hash of its key, or `None` if it is missing or malformed.
    #[inline]
    pub(super) fn next(&mut self, store: &Store) -> Option<(RawCommand<'a>, KeyHash)> {
        if self.hashes.is_empty() {
            let keys = self.commands.clone().map_while(Result::ok).map(|command| command.key());
            self.hashes = store.prefetch_writes(keys);
            self.hashes.reverse();
        }
        self.commands.next()?.ok().zip(self.hashes.pop())
    }
}

impl Store {
    /// Speeds up reads of the first [`PREFETCH_KEYS`] keys that follow soon.
    pub fn prefetch_reads<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.newest.prefetch(keys);
    }

    /// Does the same for writes, and returns the hashes of those keys.
    pub(super) fn prefetch_writes<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Batch<KeyHash> {
        let hashes = self.newest.hash_batch(keys);
        let newest = self.newest.candidates(&hashes);
        let older = self.older.candidates(&hashes);

        if newest.len() < hashes.len() {
            self.newest.prefetch_vacancies(&hashes);
        }
        newest.iter().for_each(|version| version.prefetch());
        if let Some(order) = self.order.get() {
            older.iter().for_each(|older| order.prefetch(older.place()));
        }
        Older::prefetch(&older);
        hashes
    }

    /// Speeds up the trimming of the first events, as far as they are before revision `first`.
    pub(super) fn prefetch_trim(&self, first: Revision) {
        // The events of this batch are mostly in the cache, because the last call has asked for them.
        self.events.iter_from(0).take(2 * PREFETCH_KEYS).for_each(Version::prefetch);

        let due = self.events.iter_from(0).take_while(|event| event.revision() < first);
        let hashes = self.older.hash_batch(due.map(Version::key));
        Older::prefetch(&self.older.candidates(&hashes));
    }

    /// Speeds up [`version_from`](Store::version_from) for the keys of the first events.
    pub(super) fn prefetch_histories<'a>(&self, events: impl Iterator<Item = &'a Version>) {
        let hashes = self.newest.hash_batch(fetch(events).iter().map(|event| event.key()));
        self.newest.candidates(&hashes).iter().for_each(|version| version.prefetch());
        self.prefetch_past(&hashes);
    }

    /// Speeds up reads of the versions that the first events have replaced.
    pub(super) fn prefetch_replaced<'a>(&self, events: impl Iterator<Item = &'a Version>) {
        let events = fetch(events);
        let overwrites = events.iter().filter(|event| event.item().writes != 1);
        self.prefetch_past(&self.older.hash_batch(overwrites.map(|event| event.key())));
    }

    /// Returns the same versions, and prefetches them in batches. For those that are later than `revision`,
    /// it also prefetches the past of their keys.
    pub(super) fn prefetched<'a>(
        &'a self,
        mut versions: impl Iterator<Item = &'a Version>,
        revision: Revision,
    ) -> impl Iterator<Item = &'a Version> {
        let next_batch = move || {
            let batch = fetch(versions.by_ref());
            let later = batch.iter().filter(|version| version.revision() > revision);
            self.prefetch_past(&self.older.hash_batch(later.map(|version| version.key())));
            (!batch.is_empty()).then_some(batch)
        };
        std::iter::from_fn(next_batch).flatten()
    }

    fn prefetch_past(&self, hashes: &[KeyHash]) {
        let older = self.older.candidates(hashes);
        Older::prefetch(&older);

        // A search of the past begins with the last version.
        older.iter().for_each(|older| older.last().prefetch());
    }
}

/// Takes a batch of versions, and asks for their memory.
fn fetch<'a>(versions: impl Iterator<Item = &'a Version>) -> Batch<&'a Version> {
    versions.take(PREFETCH_KEYS).inspect(|version| version.prefetch()).collect()
}

/// Asks for the cache line at `address`, without waiting for it. Does nothing on other processors than
/// x86-64 and arm64.
#[inline(always)]
#[allow(unsafe_code, unused_variables, reason = "stable Rust has no portable prefetch")]
pub(super) fn line<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 has this instruction. It changes no memory, and accepts any address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: likewise for arm64.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
}
