//! Finds the keys that a lease had at one revision, a few at a time, while writes continue.
//!
//! The index of leases has only the newest versions. So a search takes from it the keys that have not
//! changed, and then finds the others by the events since its revision.

use std::collections::BTreeSet;
use std::ops::Range;

use super::lease::ByKey;
use super::{Store, Version, View};

/// A search for the keys of a lease. Close its view with [`Store::close`].
#[derive(Debug)]
pub struct LeasedKeys {
    id: i64,
    view: View,
    rest: Rest,
    found: BTreeSet<ByKey>,
    key_bytes: usize,
}

/// The part that was not visited.
#[derive(Debug)]
enum Rest {
    /// The index from this key on.
    Index(Vec<u8>),
    /// The events with these numbers.
    Events(Range<u64>),
}

impl LeasedKeys {
    /// Returns the view that keeps the versions of the search.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the number of keys that were found and not taken.
    #[must_use]
    pub fn count(&self) -> usize {
        self.found.len()
    }

    /// Returns the size of all keys that were found.
    #[must_use]
    pub fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Takes the first key, once the search is complete.
    pub fn pop(&mut self) -> Option<Version> {
        self.found.pop_first().map(|key| key.0)
    }

    fn add(&mut self, version: &Version) {
        if self.found.insert(ByKey(version.clone())) {
            self.key_bytes += version.key().len();
        }
    }
}

impl Store {
    /// Begins a search for the keys that a lease has now.
    pub fn search_lease(&mut self, id: i64) -> LeasedKeys {
        let view = self.open_view(None).expect("the present revision is readable");
        LeasedKeys { id, view, rest: Rest::Index(Vec::new()), found: BTreeSet::new(), key_bytes: 0 }
    }

    /// Visits up to `max_keys` further keys of the index, and as many events. Returns whether the search
    /// is complete, or `None` if its view was ended.
    pub fn search_lease_on(&self, search: &mut LeasedKeys, max_keys: usize) -> Option<bool> {
        let revision = self.is_open(&search.view).then(|| search.view.revision())?;
        if let Rest::Index(start) = &search.rest {
            let mut versions = self.leased_keys_from(search.id, start);
            let unchanged = versions.by_ref().take(max_keys).filter(|it| it.revision() <= revision);
            unchanged.for_each(|version| search.add(version));
            let end = self.retention.trimmed + self.events.len() as u64;
            search.rest = match versions.next() {
                Some(next) => Rest::Index(next.key().to_vec()),
                None => Rest::Events(end - self.events_after(revision).len() as u64..end),
            };
        }
        let Rest::Events(numbers) = &mut search.rest else { return Some(false) };
        let events = numbers.by_ref().take(max_keys);
        let events =
            events.filter_map(|number| self.events.get((number - self.retention.trimmed) as usize));
        let changed = events.filter_map(|event| self.at(self.newest.get(event.key())?, revision));
        let changed: Vec<_> = changed.filter(|it| it.lease() == Some(search.id)).collect();
        let is_complete = numbers.is_empty();
        changed.into_iter().for_each(|version| search.add(version));
        Some(is_complete)
    }
}
