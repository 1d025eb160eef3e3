//! Frees the contents of a cleared store incrementally, for example after a snapshot has replaced
//! them.

use hashbrown::HashTable;

use crate::store::Version;
use crate::store::history::OlderVersions;
use crate::store::history::pinned_versions::{self, PinnedVersions};
use crate::store::index::block_deque::BlockDeque;
use crate::store::index::event_index::EventIndex;
use crate::store::index::index_builder::IndexBuilder;
use crate::store::index::sorted_index::SortedIndex;
use crate::store::lease::table::LeaseTable;

/// The former contents of a cleared store. Freeing millions of versions at once would block the
/// store's thread, so the caller frees them in small steps.
#[derive(Debug, Default)]
pub struct StoreGarbage {
    /// The segments of the hash table of each key's newest version.
    pub(in crate::store) newest: Vec<HashTable<Version>>,
    /// The segments of the hash table of replaced versions.
    pub(in crate::store) older: Vec<HashTable<OlderVersions>>,
    pub(in crate::store) sorted_index: SortedIndex,
    pub(in crate::store) index_builder: Option<Box<IndexBuilder>>,
    pub(in crate::store) leases: LeaseTable,
    pub(in crate::store) events: BlockDeque<Version, EventIndex>,
    /// The compacted versions that were set aside for the snapshots and backups that clearing the
    /// store has cancelled.
    pub(in crate::store) abandoned: Vec<PinnedVersions>,
}

impl StoreGarbage {
    /// Frees a small batch of versions. Returns false if none are left.
    pub fn free_some(&mut self) -> bool {
        const BATCH_LEN: usize = 64;
        let has_more = [
            self.newest.pop().is_some(),
            self.older.pop().is_some(),
            self.sorted_index.free_some(),
            self.index_builder.as_mut().is_some_and(|index_builder| index_builder.free_some()),
            (0..BATCH_LEN).all(|_| self.events.pop_front_if(|_| true).is_some()),
            (0..BATCH_LEN).all(|_| self.leases.free_one()),
            (0..BATCH_LEN).all(|_| pinned_versions::free_one(&mut self.abandoned)),
        ];
        has_more.contains(&true)
    }
}
