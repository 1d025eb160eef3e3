//! Frees the contents of a cleared store incrementally.

use hashbrown::HashTable;

use super::Version;
use super::event_index::EventIndex;
use super::history::Older;
use super::lease::Leases;
use super::order::Order;
use super::queue::Queue;
use super::sorting::Sorting;
use super::spared::{self, Spared};

/// The former contents of a cleared store. Freeing millions of versions at once would block the executor, so the caller frees them in small steps.
#[derive(Debug, Default)]
pub struct Garbage {
    pub(super) newest: Vec<HashTable<Version>>,
    pub(super) older: Vec<HashTable<Older>>,
    pub(super) order: Order,
    pub(super) sorting: Option<Box<Sorting>>,
    pub(super) leases: Leases,
    pub(super) events: Queue<Version, EventIndex>,
    pub(super) unread: Vec<Spared>,
}

impl Garbage {
    /// Frees a small batch of versions. Returns false if none are left.
    pub fn free_some(&mut self) -> bool {
        const EVENTS: usize = 64;
        let parts = [
            self.newest.pop().is_some(),
            self.older.pop().is_some(),
            self.order.free_some(),
            self.sorting.as_mut().is_some_and(|sorting| sorting.free_some()),
            (0..EVENTS).all(|_| self.events.pop_front_if(|_| true).is_some()),
            (0..EVENTS).all(|_| self.leases.free_one()),
            (0..EVENTS).all(|_| spared::free_one(&mut self.unread)),
        ];
        parts.contains(&true)
    }
}
