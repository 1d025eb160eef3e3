//! Lists the keys that were attached to a lease at one revision, incrementally, while writes
//! continue.
//!
//! The index of attached keys holds only the newest version of each key. A search therefore has two
//! phases. It first takes the keys from the index that have not changed since its revision. It then
//! finds the changed keys through the *events* (the puts and deletes) after that revision, and
//! looks up the lease that each had at the revision.
//!
//! The search opens a *view* of the store, which keeps the versions at its revision from being
//! freed. The store may cancel the view when memory is low.

use std::collections::BTreeSet;
use std::ops::Range;

use super::table::VersionByKey;
use crate::store::{Store, StoreView, Version};

/// An incremental search for the keys attached to a lease. The caller must close its view with
/// [`Store::close`].
#[derive(Debug)]
pub struct LeaseKeySearch {
    id: i64,
    view: StoreView,
    phase: KeySearchPhase,
    found: BTreeSet<VersionByKey>,
    key_bytes: usize,
}

/// The phase of a search, with the position at which it continues.
#[derive(Debug)]
enum KeySearchPhase {
    /// Reading the index of attached keys, from this key on.
    Index(Vec<u8>),
    /// Reading the events with these sequence numbers, to find keys that changed during the search.
    /// An event's sequence number is its position among all events, including those already freed.
    Events(Range<u64>),
}

impl LeaseKeySearch {
    /// Returns the handle that keeps the search's revision readable despite compactions. The caller
    /// must close it when the search ends.
    #[must_use]
    pub fn view(&self) -> &StoreView {
        &self.view
    }

    /// Returns the number of keys that were found and not yet taken.
    #[must_use]
    pub fn count(&self) -> usize {
        self.found.len()
    }

    /// Returns the total size of all keys that were found.
    #[must_use]
    pub fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Takes the smallest remaining key. Call it only once the search is complete.
    pub fn pop(&mut self) -> Option<Version> {
        self.found.pop_first().map(|VersionByKey(version)| version)
    }

    fn add(&mut self, version: &Version) {
        if self.found.insert(VersionByKey(version.clone())) {
            self.key_bytes += version.key().len();
        }
    }
}

impl Store {
    /// Begins a search for the keys that are attached to a lease at the current revision.
    pub fn begin_lease_search(&mut self, id: i64) -> LeaseKeySearch {
        let view = self.open_view(None).expect("the present revision is readable");
        LeaseKeySearch {
            id,
            view,
            phase: KeySearchPhase::Index(Vec::new()),
            found: BTreeSet::new(),
            key_bytes: 0,
        }
    }

    /// Continues to collect the keys of a lease. One call visits up to `max_keys` keys that are
    /// attached now, and up to `max_keys` later puts and deletes, which reveal keys that have
    /// changed since the search began. Returns whether the search is complete, or `None` if the
    /// store has cancelled it, for example to free memory.
    pub fn advance_lease_search(
        &self,
        search: &mut LeaseKeySearch,
        max_keys: usize,
    ) -> Option<bool> {
        if !self.is_open(&search.view) {
            return None;
        }
        let revision = search.view.revision();

        if let KeySearchPhase::Index(start) = &search.phase {
            let mut versions = self.leased_keys_from(search.id, start);
            let unchanged =
                versions.by_ref().take(max_keys).filter(|version| version.revision() <= revision);
            unchanged.for_each(|version| search.add(version));
            let end = self.retention.trimmed_count + self.events.len() as u64;
            search.phase = match versions.next() {
                Some(next) => KeySearchPhase::Index(next.key().to_vec()),
                None => KeySearchPhase::Events(end - self.events_after(revision).len() as u64..end),
            };
        }

        let KeySearchPhase::Events(numbers) = &mut search.phase else { return Some(false) };
        let events = numbers.by_ref().take(max_keys);
        let events = events
            .filter_map(|number| self.events.get((number - self.retention.trimmed_count) as usize));
        let changed =
            events.filter_map(|event| self.version_at(self.newest.get(event.key())?, revision));
        let changed: Vec<_> =
            changed.filter(|version| version.lease() == Some(search.id)).collect();
        let is_complete = numbers.is_empty();
        changed.into_iter().for_each(|version| search.add(version));
        Some(is_complete)
    }
}
