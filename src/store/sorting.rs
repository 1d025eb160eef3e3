//! Builds the order once, for a store that is filled with scattered keys while it has no reader.
//!
//! A snapshot has its history in the order of the revisions, and so has the log. Inserting millions of such keys into
//! the order takes several times as long as sorting them. So a recovering store [gives its order up](Store::defer_order),
//! keeps only the table current, and sorts the table's keys at the end:
//!
//! ```text
//!   sample       the first keys of the table are random ones, and give the bounds of equal buckets
//!   distribute   slot by slot, each version goes to its bucket, with the bytes that rank it there
//!   sort         bucket by bucket, by those ranks, and then to the end of the new order
//! ```
//!
//! Most of the time goes to the cache miss for each key. So a key is loaded only once, unless its rank is tied.
//!
//! The caller takes these [steps](Store::sort) before it admits readers, and applies no command meanwhile. A reader
//! that comes earlier is served too, but it waits for all remaining steps at once.

use std::hint::select_unpredictable;

use super::meter::{Meter, VISIT_BYTES};
use super::order::Order;
use super::prefetch::{Batch, PREFETCH_KEYS};
use super::{Garbage, Store, Table, Version};
use crate::types::Revision;

/// The mean size of a bucket. Sorting it takes a fraction of a millisecond.
const BUCKET_KEYS: usize = if cfg!(test) { 300 } else { 4 << 10 };
/// The most buckets. Their samples are sorted in one step.
const MAX_BUCKETS: usize = 2 << 10;
/// The keys that are sampled for each bucket. Few buckets then have over three times the mean size.
const SAMPLED_KEYS: usize = 4;
/// Distributing or sorting this many short keys counts as a unit of work.
const SORTED_KEYS: usize = 4;
/// Sorting this many keys takes less time than inserting one.
const INSERT_COST: usize = 3;
/// The bit of a rank that marks a version without a value.
const DELETED: u64 = 1;

/// An order that is being built. The table must not change meanwhile.
#[derive(Debug, Default)]
pub(super) struct Sorting {
    /// In the order of their keys.
    buckets: Vec<Bucket>,
    /// The start that the bounds of all buckets but the first have in common.
    prefix: Box<[u8]>,
    /// The [outline](Sorting::outline) of the bound of each bucket.
    outlines: Vec<u128>,
    /// The first slot of the table that is not distributed.
    next_slot: usize,
    /// The first bucket that is not sorted.
    next_bucket: usize,
    /// The latest revision of the distributed versions.
    revision: Revision,
    order: Order,
}

#[derive(Debug)]
struct Bucket {
    /// The least key that it may have. That of the first bucket is empty.
    bound: Box<[u8]>,
    /// The number of first bytes that all its keys have in common.
    shared: usize,
    /// Each version with its rank: the bytes after the shared ones, with [`DELETED`] in place of their last bit.
    versions: Vec<(u64, Version)>,
}

impl Store {
    /// Notes that about `coming` new keys will be added before the first read. Gives the order up if it is
    /// cheaper to sort all keys afterwards, and returns it to be freed. That happens at most once after the store was
    /// emptied, and only after `min_keys` scattered inserts: ascending keys are faster to insert than to sort.
    pub fn defer_order(&mut self, coming: usize, min_keys: usize) -> Option<Garbage> {
        let is_cheaper = self.order.get()?.scatter() >= min_keys
            && coming.saturating_mul(INSERT_COST) >= self.len();
        if !is_cheaper || self.keeps_order || !self.retention.pins.is_empty() || self.is_paused() {
            return None;
        }
        self.keeps_order = true;
        Some(Garbage { order: self.order.take()?, ..Garbage::default() })
    }

    /// Returns whether ranges can be read without a sort.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.order.get().is_some()
    }

    /// Returns whether a sort has begun and not ended.
    #[must_use]
    pub fn is_sorting(&self) -> bool {
        self.sorting.borrow().is_some()
    }

    /// Begins to build the order, if it is missing. The store keeps it from then on.
    pub fn need_order(&mut self) {
        self.keeps_order = true;
        if !self.is_ordered() {
            self.sorting.get_mut().get_or_insert_with(|| Sorting::new(&self.newest));
        }
    }

    /// Continues a sort until the work reaches `until`. Returns false if it has not ended.
    pub fn sort(&mut self, until: u64) -> bool {
        let Some(sorting) = self.sorting.get_mut() else { return true };
        while sorting.step(&self.newest, &self.work) {
            if self.work.total() >= until {
                return false;
            }
        }
        self.order = std::mem::take(&mut sorting.order).into();
        *self.sorting.get_mut() = None;
        true
    }

    /// Returns the order. If it is missing, it is built at once.
    pub(super) fn order(&self) -> &Order {
        self.order.get_or_init(|| {
            let mut sorting = self.sorting.take().unwrap_or_else(|| Sorting::new(&self.newest));
            while sorting.step(&self.newest, &self.work) {}
            sorting.order
        })
    }

    /// Returns the order, if there is one, to repeat a change of the table in it.
    pub(super) fn order_mut(&mut self) -> Option<&mut Order> {
        if !self.is_ordered() {
            // A sort that has begun would miss the change.
            *self.sorting.get_mut() = None;
        }
        self.order.get_mut()
    }
}

impl Sorting {
    fn new(table: &Table<Version>) -> Sorting {
        let buckets = (table.len() / BUCKET_KEYS).clamp(1, MAX_BUCKETS);
        let mut samples =
            Vec::from_iter(table.iter().take(buckets * SAMPLED_KEYS).map(Version::key));
        samples.sort_unstable();

        let later = Vec::from_iter(samples.into_iter().step_by(SAMPLED_KEYS).skip(1));
        let prefix = later.first().zip(later.last()).map(|(first, last)| common(first, last));
        let mut sorting =
            Sorting { prefix: prefix.unwrap_or_default().into(), ..Sorting::default() };

        // All keys between two bounds begin with the bytes that those have in common.
        let bounds = [&[][..]].into_iter().chain(later.iter().copied());
        for (number, bound) in bounds.enumerate() {
            let shared = later.get(number).map_or(0, |upper| common(bound, upper).len());
            sorting.outlines.push(sorting.outline(bound));
            sorting.buckets.push(Bucket { bound: bound.into(), shared, versions: Vec::new() });
        }
        sorting
    }

    /// Returns a number that is not greater than that of any later key. It mostly suffices to find the bucket.
    fn outline(&self, key: &[u8]) -> u128 {
        match key.strip_prefix(&*self.prefix) {
            Some(rest) => u128::from_be_bytes(padded(rest)),
            None if *key < *self.prefix => 0,
            None => u128::MAX,
        }
    }

    /// Distributes a slot of the table, or sorts a bucket. Returns false if the order is complete.
    fn step(&mut self, table: &Table<Version>, meter: &Meter) -> bool {
        if let Some(mut versions) = table.slot(self.next_slot) {
            self.next_slot += 1;
            while versions.len() > 0 {
                self.distribute(versions.by_ref().take(PREFETCH_KEYS).collect(), meter);
            }
        } else if let Some(bucket) = self.buckets.get_mut(self.next_bucket) {
            self.next_bucket += 1;
            let sorted = sorted(std::mem::take(&mut bucket.versions), meter).into_iter();
            let marked = sorted.map(|(rank, version)| (version, rank & DELETED != 0));
            self.order.append(marked, self.revision);
        } else {
            return false;
        }
        true
    }

    /// Adds versions to their buckets.
    fn distribute(&mut self, versions: Batch<&Version>, meter: &Meter) {
        versions.iter().for_each(|version| version.prefetch());
        let search = |version: &&Version| (self.outline(version.key()), 0);
        let mut searches: Batch<(u128, usize)> = versions.iter().map(search).collect();

        // Each comparison of a binary search waits for the one before. So all searches take each step together.
        let mut left = self.buckets.len();
        while left > 1 {
            let half = left / 2;
            for ((outline, first), version) in searches.iter_mut().zip(&versions) {
                let middle = *first + half;
                let is_later = match self.outlines[middle] {
                    tied if tied == *outline => *self.buckets[middle].bound <= *version.key(),
                    other => other < *outline,
                };
                *first = select_unpredictable(is_later, middle, *first);
            }
            left -= half;
        }

        let mut key_bytes = 0;
        for (version, (_, number)) in versions.iter().zip(searches) {
            let bucket = &mut self.buckets[number];
            let key = version.key();
            let rank = u64::from_be_bytes(padded(&key[bucket.shared..])) & !DELETED;
            bucket.versions.push((rank | u64::from(version.is_deleted()), (*version).clone()));
            self.revision = self.revision.max(version.revision());
            key_bytes += key.len();
        }
        meter.charge(versions.len().div_ceil(SORTED_KEYS).max(key_bytes / VISIT_BYTES));
    }

    /// Frees some versions of a sort that is given up. Returns false if none are left.
    pub(super) fn free_some(&mut self) -> bool {
        self.buckets.pop().is_some() || self.order.free_some()
    }
}

/// Sorts the versions of a bucket by their keys.
fn sorted(mut versions: Vec<(u64, Version)>, meter: &Meter) -> Vec<(u64, Version)> {
    meter.charge(versions.len().div_ceil(SORTED_KEYS));
    versions.sort_unstable_by_key(|(rank, _)| *rank);

    let runs = versions.chunk_by_mut(|(one, _), (other, _)| one | DELETED == other | DELETED);
    for tied in runs.filter(|run| run.len() > 1) {
        meter.charge(tied.len());
        tied.iter().for_each(|(_, version)| version.prefetch());
        tied.sort_unstable_by(|(_, one), (_, other)| one.key().cmp(other.key()));
    }
    versions
}

/// Returns the start that two keys have in common.
pub(super) fn common<'a>(one: &'a [u8], other: &[u8]) -> &'a [u8] {
    &one[..one.iter().zip(other).take_while(|(one, other)| one == other).count()]
}

/// Returns the first bytes, with zeros for missing ones.
fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let with_zeros = || std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0));
    bytes.first_chunk().copied().unwrap_or_else(with_zeros)
}
