//! Fills an empty store with the parts of a snapshot.
//!
//! A snapshot announces its number of keys, so the table does not grow while it loads.

use super::prefetch::Batch;
use super::{PREFETCH_KEYS, Store, Version};
use crate::proto::mvccpb::KeyValue;
use crate::types::{AuthPart, Format, HistoryStart, Revision, Supplement};

/// The floor of the summary of deletes, until a snapshot has brought one.
const NO_SUMMARY: Revision = Revision(u64::MAX);

impl Store {
    /// Prepares the empty store to [`load`](Store::load) the keys of a snapshot.
    pub fn restore(&mut self, revision: Revision, history: Option<HistoryStart>) {
        assert!(self.is_empty() && self.events.is_empty(), "a snapshot replaces the whole store");
        let start = history.unwrap_or(HistoryStart { format: Format::FIRST, revision });
        self.format = start.format;
        self.revision = revision;
        self.retention.compacted = start.revision;
        self.deletes.restart(NO_SUMMARY);
        self.is_loading = true;
    }

    /// Prepares the empty store for this many keys. A table that grows reads all its keys again.
    pub fn reserve(&mut self, keys: usize) {
        self.newest.reserve(keys);
    }

    /// Adds keys of a snapshot: first the versions from before the compacted revision, then all
    /// later ones.
    pub fn load(&mut self, messages: &[KeyValue]) {
        for messages in messages.chunks(PREFETCH_KEYS) {
            let hashes = self.prefetch_writes(messages.iter().map(|message| &message.key[..]));
            let versions: Batch<Version> = messages.iter().map(Version::from).collect();
            // Each insert misses the cache. In a loop of their own, they wait for the memory together.
            let copies = hashes.iter().zip(versions.clone());
            let olds: Batch<_> =
                copies.map(|(hash, copy)| self.newest.insert(*hash, copy)).collect();
            for ((hash, old), version) in hashes.into_iter().zip(olds).zip(versions) {
                self.load_event(&version);
                self.replaced(hash, old, version);
            }
        }
    }

    /// Adds the event of a version, unless that is compacted.
    fn load_event(&mut self, version: &Version) {
        if self.format == Format::FIRST || version.revision() < self.retention.compacted {
            return;
        }
        if let Some(last) = self.events.back().map(Version::revision)
            && last < version.revision()
        {
            self.retention.mark(last);
        }
        self.add_event(version);
    }

    /// Adds users and roles of a snapshot.
    pub fn load_auth(&mut self, part: AuthPart) {
        self.auth.load(part);
    }

    /// Adds the quotas, owners of leases, or the summary of deletes of a snapshot.
    pub fn load_supplement(&mut self, part: Supplement) {
        match part {
            Supplement::Quotas(part) => self.sizes.quotas.load(part),
            Supplement::Owners(part) => self.load_owners(&part),
            Supplement::Deletes(part) if part.compacted == self.compacted().0 => {
                self.deletes.load(part)
            }
            Supplement::Deletes(_) => {}
        }
    }

    /// Notes that all keys of the snapshot are loaded.
    pub fn loaded(&mut self) {
        self.is_loading = false;
        self.retention.recorded = 0;
        // The member that wrote the snapshot may have given up the events of the compacted revision.
        let has_events =
            self.events.get(0).is_some_and(|first| first.revision() == self.retention.compacted);
        if !has_events && self.retention.compacted > Revision(1) {
            self.retention.forgotten_before = self.retention.compacted.next();
        }
        (self.retention.last_trimmed, self.retention.last_released) =
            (self.first_event().prev(), self.retention.compacted);
        self.retention.mark(self.revision);

        // Without a summary, only the deletes among the events are known. A summary may exclude those of the compacted
        // revision, whose names a client has had erased.
        let has_summary = self.deletes.floor != NO_SUMMARY;
        let highest = if has_summary { self.compacted().next() } else { self.first_event() };
        self.deletes.floor = self.deletes.floor.min(highest);
    }
}
