//! Remembers for the running lists how many keys followed their last pages.
//!
//! The keys of a revision never change, so such a count stays true until a snapshot replaces the store. A
//! later page may start anywhere: a client that rotates among the members reads only some pages from this one.
//!
//! A list replaces its count with each page, so a fast list displaces no other. Most reads with a limit have no
//! second page, so the counts of first pages have a budget of their own.

use std::collections::BTreeMap;
use std::mem::size_of;

use super::order::Key;
use crate::types::Revision;

/// The memory of a generation of counts. That is enough for some thousand lists.
const GENERATION_BYTES: usize = 512 << 10;

/// The keys that a list has left after a page. The rests of one list are neighbours in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rest {
    pub(super) revision: Revision,
    pub(super) goal: Goal,
    /// The bound of the rest that moves with each page.
    pub(super) reached: Key,
}

/// The bound of a list that all its pages have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    /// The list ascends to this end, if it has one.
    End(Option<Key>),
    /// The list descends to this start.
    Start(Key),
}

/// The counts of first pages and of later ones. Each kind has a young generation and an old one.
#[derive(Debug, Default)]
pub(super) struct PageCounts([[Generation; 2]; 2]);

#[derive(Debug, Default)]
struct Generation {
    counts: BTreeMap<Rest, usize>,
    bytes: usize,
}

impl Rest {
    /// Returns the start and the end.
    pub(super) fn bounds(&self) -> (&[u8], Option<&[u8]>) {
        match &self.goal {
            Goal::End(end) => (&self.reached, end.as_deref()),
            Goal::Start(start) => (start, Some(&self.reached)),
        }
    }

    /// Returns the range by which two rests of a list differ.
    pub(super) fn between<'a>(&'a self, other: &'a Rest) -> (&'a [u8], Option<&'a [u8]>) {
        let own = &self.reached[..];
        let other = &other.reached[..];
        (own.min(other), Some(own.max(other)))
    }

    /// Returns whether another rest of the list has all keys of this one.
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
    /// Returns the nearest rest of the same list on each side, with its count.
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

    /// Remembers a count. If the young generation is full, it becomes the old one.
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
