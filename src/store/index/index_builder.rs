//! Builds the sorted index in one bulk sort, for a store that is recovering and has no readers yet.
//!
//! The store has the newest version of each key in two structures: a hash table, which consists of
//! many *segments*, and the *sorted index*, which serves range reads.
//!
//! Snapshots and the log contain the history in revision order, so the keys arrive in random order.
//! Inserting millions of them into the index one by one takes several times as long as sorting
//! them. A recovering store therefore [drops its index](Store::defer_sorted_index), updates only
//! the hash table, and runs a sample sort at the end:
//!
//! ```text
//!   sample       the first keys of the hash table are a random sample, and give the bucket bounds
//!   distribute   each version goes to its bucket, with a rank: the first bytes that can differ there
//!   sort         each bucket is sorted by rank, and appended to the new index
//! ```
//!
//! Most of the time is spent on one cache miss per key. A key is therefore loaded only once, unless
//! its rank ties with another.
//!
//! The caller runs these [steps](Store::advance_sort) before it admits readers, and applies no
//! command meanwhile. A reader that arrives earlier is still served, but it blocks until all
//! remaining steps are done.
//! The steps count their cost on the *work meter*, and pause when it reaches the caller's limit.

use std::hint::select_unpredictable;

use super::prefetch::{PREFETCH_KEYS, PrefetchBatch};
use super::sorted_index::SortedIndex;
use crate::store::work_meter::{VISIT_BYTES, WorkMeter};
use crate::store::{KeyTable, Store, StoreGarbage, Version};
use crate::types::Revision;

/// The average number of keys in a bucket. Sorting one bucket takes a fraction of a millisecond.
const BUCKET_KEYS: usize = if cfg!(test) { 300 } else { 4 << 10 };
/// The maximum number of buckets. It is bounded because the samples for all buckets are sorted in
/// one step.
const MAX_BUCKETS: usize = 2 << 10;
/// The number of sampled keys per bucket. With this many, few buckets exceed three times the
/// average size.
const SAMPLES_PER_BUCKET: usize = 4;
/// Distributing or sorting this many short keys costs one work unit.
const SORTED_KEYS_PER_UNIT: usize = 4;
/// Inserting one key into the index takes longer than bulk-sorting this many keys.
const INSERT_COST: usize = 3;
/// The lowest bit of a version's rank (its numeric sort key), which is set if the version is a
/// tombstone.
const DELETED: u64 = 1;

/// The state of an incremental bulk sort that builds the sorted index from the hash table. The
/// table must not change meanwhile.
#[derive(Debug, Default)]
pub(in crate::store) struct IndexBuilder {
    /// The buckets, in key order.
    buckets: Vec<SortBucket>,
    /// The prefix shared by the lower bounds of all buckets except the first.
    prefix: Box<[u8]>,
    /// The [abbreviated form](IndexBuilder::abbreviate) of each bucket's lower bound.
    abbreviated_bounds: Vec<u128>,
    /// The first segment of the hash table that is not distributed to the buckets yet.
    next_segment: usize,
    /// The first bucket that is not sorted yet.
    next_bucket: usize,
    /// The highest revision among the versions that were put into buckets so far. The new index
    /// gets it as an upper bound, so that it need not dereference each version again for its
    /// revision.
    revision: Revision,
    index: SortedIndex,
}

#[derive(Debug)]
struct SortBucket {
    /// The inclusive lower bound of the bucket's keys. It is empty for the first bucket.
    bound: Box<[u8]>,
    /// The length of the prefix that all keys in the bucket share.
    prefix_len: usize,
    /// Each version with its rank: the eight key bytes after the shared prefix, with the last bit
    /// replaced by the [`DELETED`] flag.
    versions: Vec<(u64, Version)>,
}

impl Store {
    /// Drops the sorted index if about `expected_keys` new keys will be added before the first
    /// read, and one bulk sort afterwards is cheaper than inserting them. Returns the dropped
    /// index, for the caller to free.
    ///
    /// The index is dropped at most once after the store was cleared. It is also kept until about
    /// `min_keys` keys have been inserted out of order, because keys that arrive in ascending order
    /// are faster to insert than to sort.
    pub fn defer_sorted_index(
        &mut self,
        expected_keys: usize,
        min_keys: usize,
    ) -> Option<StoreGarbage> {
        let is_cheaper = self.sorted_index.get()?.scatter() >= min_keys
            && expected_keys.saturating_mul(INSERT_COST) >= self.len();
        if !is_cheaper || self.keeps_index || !self.retention.pins.is_empty() || self.is_paused() {
            return None;
        }
        self.keeps_index = true;
        Some(StoreGarbage { sorted_index: self.sorted_index.take()?, ..StoreGarbage::default() })
    }

    /// Returns whether the sorted index exists, so that ranges can be read without building it
    /// first.
    #[must_use]
    pub fn has_sorted_index(&self) -> bool {
        self.sorted_index.get().is_some()
    }

    /// Returns whether the sorted index is currently being built.
    #[must_use]
    pub fn is_sorting(&self) -> bool {
        self.index_builder.borrow().is_some()
    }

    /// Begins to build the sorted index if recovery has dropped it to load keys faster, and
    /// prevents [`defer_sorted_index`](Store::defer_sorted_index) from dropping it again. Call it
    /// before an operation that needs the keys in order.
    pub fn require_sorted_index(&mut self) {
        self.keeps_index = true;
        if !self.has_sorted_index() {
            self.index_builder.get_mut().get_or_insert_with(|| IndexBuilder::new(&self.newest));
        }
    }

    /// Continues to build the sorted index until the work meter reaches `pause_at`. Returns true if
    /// the build is complete, or none was in progress.
    pub fn advance_sort(&mut self, pause_at: u64) -> bool {
        let Some(builder) = self.index_builder.get_mut() else { return true };
        while builder.step(&self.newest, &self.work) {
            if self.work.total() >= pause_at {
                return false;
            }
        }
        self.sorted_index = std::mem::take(&mut builder.index).into();
        *self.index_builder.get_mut() = None;
        true
    }

    /// Returns the sorted index. If it is missing, builds it first, without pausing.
    pub(in crate::store) fn sorted_index(&self) -> &SortedIndex {
        self.sorted_index.get_or_init(|| {
            let mut builder =
                self.index_builder.take().unwrap_or_else(|| IndexBuilder::new(&self.newest));
            while builder.step(&self.newest, &self.work) {}
            builder.index
        })
    }

    /// Returns the sorted index, if it exists, so that the caller can mirror a change of the hash
    /// table in it.
    pub(in crate::store) fn sorted_index_mut(&mut self) -> Option<&mut SortedIndex> {
        if !self.has_sorted_index() {
            // The caller is changing a key. A partly built index may already hold that key's old
            // version, so discard it.
            *self.index_builder.get_mut() = None;
        }
        self.sorted_index.get_mut()
    }
}

impl IndexBuilder {
    /// Chooses the bounds of the buckets from a sample of the keys in `table`.
    fn new(table: &KeyTable<Version>) -> IndexBuilder {
        let buckets = (table.len() / BUCKET_KEYS).clamp(1, MAX_BUCKETS);
        let mut samples =
            Vec::from_iter(table.iter().take(buckets * SAMPLES_PER_BUCKET).map(Version::key));
        samples.sort_unstable();

        let later = Vec::from_iter(samples.into_iter().step_by(SAMPLES_PER_BUCKET).skip(1));
        let prefix =
            later.first().zip(later.last()).map(|(first, last)| common_prefix(first, last));
        let mut builder =
            IndexBuilder { prefix: prefix.unwrap_or_default().into(), ..IndexBuilder::default() };

        // Create the buckets. Every key in a bucket starts with the common prefix of the bucket's
        // lower and upper bound, so the sort can ignore the first `prefix_len` bytes.
        let bounds = [&[][..]].into_iter().chain(later.iter().copied());
        for (number, bound) in bounds.enumerate() {
            let prefix_len = later.get(number).map_or(0, |upper| common_prefix(bound, upper).len());
            builder.abbreviated_bounds.push(builder.abbreviate(bound));
            builder.buckets.push(SortBucket {
                bound: bound.into(),
                prefix_len,
                versions: Vec::new(),
            });
        }
        builder
    }

    /// Abbreviates a key to the 16 bytes after the common prefix. A greater key never gives a
    /// smaller number, so comparing these usually suffices to find the bucket.
    fn abbreviate(&self, key: &[u8]) -> u128 {
        match key.strip_prefix(&*self.prefix) {
            Some(rest) => u128::from_be_bytes(padded(rest)),
            None if *key < *self.prefix => 0,
            None => u128::MAX,
        }
    }

    /// Distributes one segment of the hash table to the buckets or, after the last segment, sorts
    /// one bucket. Returns false once the index is complete.
    fn step(&mut self, table: &KeyTable<Version>, meter: &WorkMeter) -> bool {
        if let Some(mut versions) = table.segment(self.next_segment) {
            self.next_segment += 1;
            while versions.len() > 0 {
                self.distribute(versions.by_ref().take(PREFETCH_KEYS).collect(), meter);
            }
        } else if let Some(bucket) = self.buckets.get_mut(self.next_bucket) {
            self.next_bucket += 1;
            let sorted = sort_bucket(std::mem::take(&mut bucket.versions), meter).into_iter();
            let marked = sorted.map(|(rank, version)| (version, rank & DELETED != 0));
            self.index.append(marked, self.revision);
        } else {
            return false;
        }
        true
    }

    /// Adds versions to their buckets.
    fn distribute(&mut self, versions: PrefetchBatch<&Version>, meter: &WorkMeter) {
        versions.iter().for_each(|version| version.prefetch());
        // Find each version's bucket by binary search. The state of a search is a pair: 16 bytes of
        // the key as a number, which is cheap to compare, and the first bucket that may contain the
        // key.
        let search = |version: &&Version| (self.abbreviate(version.key()), 0);
        let mut searches: PrefetchBatch<(u128, usize)> = versions.iter().map(search).collect();

        // Each step of a binary search depends on the previous one. Run the searches for the whole
        // batch in lockstep, so that the CPU can overlap them.
        let mut left = self.buckets.len();
        while left > 1 {
            let half = left / 2;
            for ((abbreviated, first), version) in searches.iter_mut().zip(&versions) {
                let middle = *first + half;
                let is_later = match self.abbreviated_bounds[middle] {
                    tied if tied == *abbreviated => *self.buckets[middle].bound <= *version.key(),
                    other => other < *abbreviated,
                };
                *first = select_unpredictable(is_later, middle, *first);
            }
            left -= half;
        }

        let mut key_bytes = 0;
        for (version, (_, number)) in versions.iter().zip(searches) {
            let bucket = &mut self.buckets[number];
            let key = version.key();
            let rank = u64::from_be_bytes(padded(&key[bucket.prefix_len..])) & !DELETED;
            bucket.versions.push((rank | u64::from(version.is_deleted()), (*version).clone()));
            self.revision = self.revision.max(version.revision());
            key_bytes += key.len();
        }
        meter.charge(versions.len().div_ceil(SORTED_KEYS_PER_UNIT).max(key_bytes / VISIT_BYTES));
    }

    /// Frees one bucket or chunk of a half-built index, after the store was cleared. Freeing it all
    /// at once could block the thread. Returns false if nothing is left.
    pub(in crate::store) fn free_some(&mut self) -> bool {
        self.buckets.pop().is_some() || self.index.free_some()
    }
}

/// Sorts the versions of a bucket by their keys.
fn sort_bucket(mut versions: Vec<(u64, Version)>, meter: &WorkMeter) -> Vec<(u64, Version)> {
    meter.charge(versions.len().div_ceil(SORTED_KEYS_PER_UNIT));
    versions.sort_unstable_by_key(|(rank, _)| *rank);

    // The numbers sorted above hold only eight bytes of each key, so versions with equal numbers
    // must be sorted by their full keys. The lowest bit is the tombstone flag and not part of the
    // key, so it is ignored.
    let runs = versions.chunk_by_mut(|(one, _), (other, _)| one | DELETED == other | DELETED);
    for tied in runs.filter(|run| run.len() > 1) {
        meter.charge(tied.len());
        tied.iter().for_each(|(_, version)| version.prefetch());
        tied.sort_unstable_by(|(_, one), (_, other)| one.key().cmp(other.key()));
    }
    versions
}

/// Returns the longest common prefix of two keys.
pub(in crate::store) fn common_prefix<'a>(one: &'a [u8], other: &[u8]) -> &'a [u8] {
    &one[..one.iter().zip(other).take_while(|(one, other)| one == other).count()]
}

/// Returns the first `N` bytes, padded with zeros if there are fewer.
fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let with_zeros = || std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0));
    bytes.first_chunk().copied().unwrap_or_else(with_zeros)
}
