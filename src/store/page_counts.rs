//! Caches how many keys remain after the last page of each paginated list, so that the next page need not count them again.
//!
//! The keys at a given revision never change, so a cached count stays valid until a snapshot replaces the store. The next request may start at any key, because a client that rotates among the members reads only some pages from this one.
//!
//! Each page replaces the previous count of its list, so a fast list does not evict the counts of other lists. Most reads with a limit never request a second page, so the counts of first pages have a separate memory budget.

use std::collections::BTreeMap;
use std::mem::size_of;

use super::order::Key;
use crate::types::Revision;

/// The memory limit of one cache generation. It is enough for a few thousand concurrent lists.
const GENERATION_BYTES: usize = 512 << 10;

/// The range of keys that a paginated list has yet to read. The field order makes the remainders of one list sort next to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rest {
    pub(super) revision: Revision,
    pub(super) goal: Goal,
    /// The bound of the remaining range that advances with each page.
    pub(super) reached: Key,
}

/// The bound of a paginated list's range that is the same for all its pages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    /// The list is in ascending order, and stops at this end, if it has one.
    End(Option<Key>),
    /// The list is in descending order, and stops at this start.
    Start(Key),
}

/// A cache of the number of keys that remain in paginated lists. The outer index is 1 for first pages and 0 for later pages. Each has a young and an old generation.
#[derive(Debug, Default)]
pub(super) struct PageCounts([[Generation; 2]; 2]);

#[derive(Debug, Default)]
struct Generation {
    counts: BTreeMap<Rest, usize>,
    bytes: usize,
}

impl Rest {
    /// Returns the start and the end of the remaining range.
    pub(super) fn bounds(&self) -> (&[u8], Option<&[u8]>) {
        match &self.goal {
            Goal::End(end) => (&self.reached, end.as_deref()),
            Goal::Start(start) => (start, Some(&self.reached)),
        }
    }

    /// Returns the range between two remainders of the same list: the keys that only one of them contains.
    pub(super) fn between<'a>(&'a self, other: &'a Rest) -> (&'a [u8], Option<&'a [u8]>) {
        debug_assert!(self.goal == other.goal, "both remainders must belong to the same list");
        let own = &self.reached[..];
        let other = &other.reached[..];
        (own.min(other), Some(own.max(other)))
    }

    /// Returns whether `other`, a remainder of the same list, contains all keys of this one.
    pub(super) fn is_within(&self, other: &Rest) -> bool {
        match self.goal {
            Goal::End(_) => other.reached <= self.reached,
            Goal::Start(_) => self.reached <= other.reached,
        }
    }

    fn memory_bytes(&self) -> usize {
        let (start, end) = self.bounds();
        size_of::<(Rest, usize)>() + start.len() + end.map_or(0, <[u8]>::len)
    }
}

impl PageCounts {
    /// Returns the nearest cached remainders of the same list before and after `rest`, with their counts.
    pub(super) fn around(&self, rest: &Rest) -> [Option<(Rest, usize)>; 2] {
        let all = self.0.as_flattened().iter().map(|generation| &generation.counts);
        let is_of_list = |(other, _): &(&Rest, &usize)| {
            other.revision == rest.revision && other.goal == rest.goal
        };

        let before = all.clone().filter_map(|counts| counts.range(..=rest).next_back());
        let after = all.filter_map(|counts| counts.range(rest..).next());
        [before.filter(is_of_list).max(), after.filter(is_of_list).min()]
            .map(|nearest| nearest.map(|(rest, count)| (rest.clone(), *count)))
    }

    /// Caches a count. If the young generation is full, it first replaces the old generation, whose entries are evicted.
    pub(super) fn insert(&mut self, rest: Rest, count: usize, is_first: bool) {
        let [young, old] = &mut self.0[usize::from(is_first)];
        let bytes = rest.memory_bytes();
        if bytes > GENERATION_BYTES {
            return;
        }
        if young.bytes + bytes > GENERATION_BYTES {
            *old = std::mem::take(young);
        }
        if young.counts.insert(rest, count).is_none() {
            young.bytes += bytes;
        }
    }

    pub(super) fn remove(&mut self, rest: &Rest) {
        for generation in self.0.as_flattened_mut() {
            if generation.counts.remove(rest).is_some() {
                generation.bytes -= rest.memory_bytes();
            }
        }
    }
}
