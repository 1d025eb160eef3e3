//! Caches how many keys remain after the last page of each paginated list, so that the next page
//! need not count them again.
//!
//! A client lists a large range in *pages*: range requests with a limit, all at one revision. Each
//! response must report how many keys its whole range has. The *remainder* of a list is the range
//! that follows a page.
//!
//! The keys at a given revision never change, so a cached count stays valid until a snapshot
//! replaces the store. The next request may start at any key, because a client that rotates among
//! the members reads only some pages from this one.
//!
//! Each page replaces the previous count of its list, so a fast list does not evict the counts of
//! other lists. Most reads with a limit never request a second page, so the counts of first pages
//! have a separate memory budget.
//!
//! Each of the two budgets is split into a young and an old *generation*. New counts go into the
//! young one. When that is full, it replaces the old one, whose counts are evicted.

use std::collections::BTreeMap;
use std::mem::size_of;

use crate::store::index::sorted_index::SmallKey;
use crate::types::Revision;

/// The memory limit of each of the cache's four maps (generations). It is enough for a few thousand
/// concurrent lists.
const GENERATION_BYTES: usize = 512 << 10;

/// The range of keys that a client has yet to read, when it lists a range in pages at one revision.
/// It is the key under which their count is cached. The field order makes the cache entries of one
/// listing sort next to each other, so that the nearest one can be found.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct ListRemainder {
    pub(in crate::store) revision: Revision,
    pub(super) fixed_bound: FixedBound,
    /// The bound of the unread keys that moves with each page: their start in ascending order, and
    /// their exclusive end in descending order.
    pub(super) moving_bound: SmallKey,
}

/// The bound of a paginated list's range that is the same for all its pages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) enum FixedBound {
    /// The list is in ascending order, and stops at this end, if it has one.
    End(Option<SmallKey>),
    /// The list is in descending order, and stops at this start.
    Start(SmallKey),
}

/// A cache of the number of keys that remain in paginated lists.
#[derive(Debug, Default)]
pub(in crate::store) struct PageCountCache(
    /// The cached counts, indexed by `is_first_page`. Most reads with a limit never request a
    /// second page, so first pages get their own maps and cannot evict the counts of later pages.
    /// Each pair is `[young, old]`: new counts go into `young`, which replaces `old` when it is
    /// full.
    [[CacheGeneration; 2]; 2],
);

#[derive(Debug, Default)]
struct CacheGeneration {
    counts: BTreeMap<ListRemainder, usize>,
    bytes: usize,
}

impl ListRemainder {
    /// Returns the inclusive start of the keys that the client has yet to read, and their exclusive
    /// end if there is one.
    pub(in crate::store) fn bounds(&self) -> (&[u8], Option<&[u8]>) {
        match &self.fixed_bound {
            FixedBound::End(end) => (&self.moving_bound, end.as_deref()),
            FixedBound::Start(start) => (start, Some(&self.moving_bound)),
        }
    }

    /// Returns the key range between two positions in the same paginated listing. If the number of
    /// keys after one position is cached, counting only this range gives the number after the
    /// other.
    pub(in crate::store) fn between<'a>(
        &'a self,
        other: &'a ListRemainder,
    ) -> (&'a [u8], Option<&'a [u8]>) {
        debug_assert!(
            self.fixed_bound == other.fixed_bound,
            "both remainders must belong to the same list"
        );
        let own = &self.moving_bound[..];
        let other = &other.moving_bound[..];
        (own.min(other), Some(own.max(other)))
    }

    /// Returns whether this position in a paginated listing is at or beyond `other`, so that its
    /// unread keys are a subset of those of `other`.
    pub(super) fn is_within(&self, other: &ListRemainder) -> bool {
        match self.fixed_bound {
            FixedBound::End(_) => other.moving_bound <= self.moving_bound,
            FixedBound::Start(_) => self.moving_bound <= other.moving_bound,
        }
    }

    fn memory_bytes(&self) -> usize {
        let (start, end) = self.bounds();
        size_of::<(ListRemainder, usize)>() + start.len() + end.map_or(0, <[u8]>::len)
    }
}

impl PageCountCache {
    /// Returns the closest cached positions on either side of `remainder` in the same paginated
    /// listing, each with its number of unread keys. The caller then needs to count only the keys
    /// in between.
    pub(super) fn nearest(&self, remainder: &ListRemainder) -> [Option<(ListRemainder, usize)>; 2] {
        let all = self.0.as_flattened().iter().map(|generation| &generation.counts);
        let is_same_list = |(other, _): &(&ListRemainder, &usize)| {
            other.revision == remainder.revision && other.fixed_bound == remainder.fixed_bound
        };

        let before = all.clone().filter_map(|counts| counts.range(..=remainder).next_back());
        let after = all.filter_map(|counts| counts.range(remainder..).next());
        [before.filter(is_same_list).max(), after.filter(is_same_list).min()]
            .map(|nearest| nearest.map(|(remainder, count)| (remainder.clone(), *count)))
    }

    /// Caches a count. If the young generation is full, it first replaces the old generation, whose
    /// entries are evicted.
    pub(in crate::store) fn insert(
        &mut self,
        remainder: ListRemainder,
        count: usize,
        is_first_page: bool,
    ) {
        let [young, old] = &mut self.0[usize::from(is_first_page)];
        let bytes = remainder.memory_bytes();
        if bytes > GENERATION_BYTES {
            return;
        }
        if young.bytes + bytes > GENERATION_BYTES {
            *old = std::mem::take(young);
        }
        if young.counts.insert(remainder, count).is_none() {
            young.bytes += bytes;
        }
    }

    pub(in crate::store) fn remove(&mut self, remainder: &ListRemainder) {
        for generation in self.0.as_flattened_mut() {
            if generation.counts.remove(remainder).is_some() {
                generation.bytes -= remainder.memory_bytes();
            }
        }
    }
}
