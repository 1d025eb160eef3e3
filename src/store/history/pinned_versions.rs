//! Keeps the compacted versions that a running snapshot or backup has yet to read.
//!
//! A snapshot or backup reads the store through a *view*: first the keys as they were at one
//! revision, then the *events* (the puts and deletes) of a range of revisions. Meanwhile the store
//! *trims* its history, which means that it frees compacted versions.
//!
//! Such a view is long-lived, but needs few of the versions that are written while it is open.
//! Keeping the whole history for it would waste memory. So the store trims as if the view did not
//! exist, and moves only the versions that the view still needs to this module, where they are
//! *pinned*. Each is freed as soon as the view has read it.
//!
//! If a client downloads a backup slowly, these versions accumulate. A member that runs short of
//! memory cancels the backup (`replica/capacity/memory.rs`).

use std::collections::BTreeSet;
use std::ops::Range;

use crate::store::index::block_deque::BlockDeque;
use crate::store::lease::table::VersionByKey;
use crate::store::{Store, Version};
use crate::types::Revision;

/// Holds the compacted versions that the store has freed before a running snapshot or backup could
/// read them. It also tracks that reader's position, which determines the versions that it still
/// needs.
#[derive(Debug, Default)]
pub(in crate::store) struct PinnedVersions {
    /// The snapshot or backup contains the keys as they were at this revision.
    pub(in crate::store) revision: Revision,
    /// The revisions whose events (puts and deletes) the snapshot or backup contains after the
    /// keys.
    pub(in crate::store) history: Range<Revision>,
    /// The first key that the snapshot or backup has not read, or `None` once it has read all.
    /// Freed versions of earlier keys need not be kept.
    pub(in crate::store) next_key: Option<Vec<u8>>,
    /// The sequence number of the first event (put or delete) that the snapshot or backup has not
    /// read. The store numbers all its events consecutively. Earlier events need not be kept.
    pub(in crate::store) next_event: u64,
    /// The versions at `revision` that the store has freed after a compaction, but that the
    /// snapshot or backup has yet to read.
    pub(in crate::store) keys: BTreeSet<VersionByKey>,
    /// The events (puts and deletes) that the store has removed from its queue after a compaction,
    /// but that the snapshot or backup has yet to read, oldest first.
    pub(in crate::store) events: BlockDeque<Version>,
    /// The memory that stays allocated only for this snapshot or backup. If it grows too large
    /// while the member is short of memory, a backup is cancelled.
    pub(in crate::store) bytes: usize,
    /// True if the reader keeps every version that it has read until it finishes, as a backup in
    /// etcd's format does to sort the keys. Reading a version then does not free it, so it still
    /// counts toward `bytes`.
    pub(in crate::store) is_retained: bool,
}

impl PinnedVersions {
    /// Keeps an event (a put or delete) that the store is removing from its queue, if the snapshot
    /// or backup has yet to read it. `number` is the event's position among all events that the
    /// store has ever had.
    pub(super) fn event_trimmed(&mut self, number: u64, event: &Version) {
        if number >= self.next_event && self.history.contains(&event.revision()) {
            self.events.push_back(event.clone());
        }
    }

    /// Keeps a compacted version that the store is freeing, if the snapshot or backup has yet to
    /// read it, and adds its memory to `bytes`. The version was its key's current one until
    /// revision `replaced_at`.
    pub(super) fn version_freed(&mut self, version: &Version, replaced_at: Revision) {
        let is_unread = if self.history.contains(&version.revision()) {
            self.has_event_of(version)
        } else if (version.revision()..replaced_at).contains(&self.revision)
            && !version.is_deleted()
        {
            self.next_key.as_deref().is_some_and(|next| next <= version.key())
                && self.keys.insert(VersionByKey(version.clone()))
        } else {
            return;
        };
        if is_unread || self.is_retained {
            self.bytes += version.memory_bytes();
        }
    }

    /// Returns whether the revision of `version` is between those of the first and the last put or
    /// delete in `events`. If so, `events` may still refer to the version and keep it allocated.
    pub(in crate::store) fn has_event_of(&self, version: &Version) -> bool {
        let ends = self.events.get(0).zip(self.events.back());
        ends.is_some_and(|(first, last)| {
            (first.revision()..=last.revision()).contains(&version.revision())
        })
    }

    /// Removes and returns the version with the smallest key in `keys`, unless that key sorts after
    /// `limit`. The caller passes the store's next key as `limit`, to merge both sources in key
    /// order.
    pub(in crate::store) fn take_key(&mut self, limit: Option<&[u8]>) -> Option<Version> {
        let VersionByKey(first) = self.keys.first()?;
        if limit.is_some_and(|limit| first.key() > limit) {
            return None;
        }

        let VersionByKey(version) = self.keys.pop_first()?;
        self.discount(&version);
        Some(version)
    }

    /// Removes and returns the oldest put or delete in `events`. Its memory is subtracted from
    /// `bytes` only if the store no longer has the version that it wrote, because only then was it
    /// added.
    pub(in crate::store) fn take_event(&mut self, store: &Store) -> Option<Version> {
        let event = self.events.pop_front_if(|_| true)?;
        let kept = store.version_from(event.key(), event.revision());
        if kept.is_none_or(|kept| kept.revision() != event.revision()) {
            self.discount(&event);
        }
        Some(event)
    }

    /// Subtracts a version that the snapshot or backup has just read from `bytes`, unless that
    /// reader keeps all versions until it finishes.
    fn discount(&mut self, version: &Version) {
        if !self.is_retained {
            self.bytes = self.bytes.saturating_sub(version.memory_bytes());
        }
    }
}

/// Frees one version that was kept for a snapshot or backup that has ended. Returns false if none
/// is left.
pub(in crate::store) fn free_one(abandoned: &mut Vec<PinnedVersions>) -> bool {
    let Some(last) = abandoned.last_mut() else { return false };
    if last.keys.pop_first().is_none() && last.events.pop_front_if(|_| true).is_none() {
        abandoned.pop();
    }
    true
}
