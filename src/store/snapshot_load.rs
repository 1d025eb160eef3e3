//! Fills an empty store with the contents of a snapshot.
//!
//! The caller calls [`Store::begin_load`], passes in each part of the snapshot, and ends with
//! [`Store::finish_load`]. The versions from the compacted revision on also become *events*, the
//! queue of puts and deletes that watches read. The *summary of deletes* is a list of key ranges
//! that covers the compacted deletes from one revision on, its *floor*.
//!
//! A snapshot states its number of keys in advance, so the hash table can be sized once and does
//! not grow while loading.

use super::index::prefetch::PrefetchBatch;
use super::{PREFETCH_KEYS, Store, Version};
use crate::proto::mvccpb::KeyValue;
use crate::types::{AuthSnapshotPart, HistoryStart, Revision, SnapshotSection, StoreFormat};

/// Stored in `delete_summary.floor` when a snapshot begins to load. The snapshot's summary of
/// compacted deletes overwrites it, so `finish_load` can tell whether the snapshot had one.
const NO_SUMMARY: Revision = Revision(u64::MAX);

impl Store {
    /// Prepares the empty store to [`load`](Store::load) the keys of a snapshot.
    pub fn begin_load(&mut self, revision: Revision, history: Option<HistoryStart>) {
        assert!(self.is_empty() && self.events.is_empty(), "a snapshot replaces the whole store");
        let start = history.unwrap_or(HistoryStart { format: StoreFormat::FIRST, revision });
        self.format = start.format;
        self.revision = revision;
        self.retention.compacted = start.revision;
        self.delete_summary.reset(NO_SUMMARY);
        self.is_loading = true;
    }

    /// Reserves hash table capacity for `keys` keys in the empty store. Growing the table later
    /// would rehash all its keys.
    pub fn reserve(&mut self, keys: usize) {
        self.newest.reserve(keys);
    }

    /// Loads a batch of versions from a snapshot. The versions from before the compacted revision
    /// must come first, followed by all later ones in revision order.
    pub fn load(&mut self, messages: &[KeyValue]) {
        for messages in messages.chunks(PREFETCH_KEYS) {
            let hashes = self.prefetch_writes(messages.iter().map(|message| &message.key[..]));
            let versions: PrefetchBatch<Version> = messages.iter().map(Version::from).collect();
            // Each insert misses the cache. Doing the inserts in a separate, tight loop lets the
            // CPU overlap those misses.
            let copies = hashes.iter().zip(versions.clone());
            let olds: PrefetchBatch<_> =
                copies.map(|(hash, copy)| self.newest.insert(*hash, copy)).collect();
            for ((hash, old), version) in hashes.into_iter().zip(olds).zip(versions) {
                self.load_event(&version);
                self.update_indexes(hash, old, version);
            }
        }
    }

    /// Appends a loaded version to the queue of puts and deletes that watches read, unless it is
    /// older than the compacted revision, before which that queue holds nothing.
    fn load_event(&mut self, version: &Version) {
        if self.format == StoreFormat::FIRST || version.revision() < self.retention.compacted {
            return;
        }
        if let Some(last) = self.events.back().map(Version::revision)
            && last < version.revision()
        {
            self.retention.sample_size(last);
        }
        self.add_event(version);
    }

    /// Loads users and roles from a snapshot.
    pub fn load_auth(&mut self, part: AuthSnapshotPart) {
        self.auth.load(part);
    }

    /// Loads a snapshot section: the quotas, lease owners, or the summary of deletes.
    pub fn load_section(&mut self, part: SnapshotSection) {
        match part {
            SnapshotSection::Quotas(part) => self.sizes.quotas.load(part),
            SnapshotSection::Owners(part) => self.load_owners(&part),
            SnapshotSection::Deletes(part) if part.compacted == self.compacted().0 => {
                self.delete_summary.load(part)
            }
            SnapshotSection::Deletes(_) => {}
        }
    }

    /// Completes the loading of a snapshot. Determines the first revision at which a watch may
    /// start, which depends on the puts and deletes that the snapshot contained.
    pub fn finish_load(&mut self) {
        self.is_loading = false;
        self.retention.events_since_trim = 0;

        // A watch may normally start at the compacted revision. But if that revision had only
        // deletes, the member that wrote the snapshot may have left them out. Watches must then
        // start after it.
        let has_events =
            self.events.get(0).is_some_and(|first| first.revision() == self.retention.compacted);
        if !has_events && self.retention.compacted > Revision(1) {
            self.retention.discarded_before = self.retention.compacted.next();
        }

        self.retention.last_trimmed = self.first_event().prev();
        self.retention.last_released = self.retention.compacted;
        self.retention.sample_size(self.revision);

        // A watch can resume from a compacted revision only if all deletes since then are known.
        // `floor` is the first such revision. If the snapshot had no summary of compacted deletes,
        // only the deletes among its events are known. Otherwise the summary states its own floor,
        // which may be at most one past the compacted revision.
        let has_summary = self.delete_summary.floor != NO_SUMMARY;
        let max_floor = if has_summary { self.compacted().next() } else { self.first_event() };
        self.delete_summary.floor = self.delete_summary.floor.min(max_floor);
    }
}
