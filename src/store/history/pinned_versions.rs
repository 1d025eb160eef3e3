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
use crate::store::lease::VersionByKey;
use crate::store::{Store, Version};
use crate::types::Revision;

/// The read position of a snapshot or backup, and the compacted versions that the store has dropped
/// before that reader got to them.
#[derive(Debug, Default)]
pub(in crate::store) struct PinnedVersions {
    /// The view returns the keys as they were at this revision.
    pub(in crate::store) revision: Revision,
    /// The revisions whose events the view returns after the keys.
    pub(in crate::store) history: Range<Revision>,
    /// The first unread key, or `None` after the last one.
    pub(in crate::store) next_key: Option<Vec<u8>>,
    /// The sequence number of the first unread event. The store numbers all its events
    /// consecutively.
    pub(in crate::store) next_event: u64,
    /// The unread keys that the store has dropped, as they were at `revision`.
    pub(in crate::store) keys: BTreeSet<VersionByKey>,
    /// The unread events that the store has dropped, oldest first.
    pub(in crate::store) events: BlockDeque<Version>,
    /// The memory that closing the view would free.
    pub(in crate::store) bytes: usize,
    /// True if the reader keeps all pages until it closes the view, so that reading a version does
    /// not free it.
    pub(in crate::store) is_retained: bool,
}

impl PinnedVersions {
    /// Keeps an event that the store has trimmed, if the view has yet to read it. `number` is the
    /// event's sequence number.
    pub(super) fn event_trimmed(&mut self, number: u64, event: &Version) {
        if number >= self.next_event && self.history.contains(&event.revision()) {
            self.events.push_back(event.clone());
        }
    }

    /// Keeps a version that the store is freeing, if the view has yet to read it, and accounts for
    /// its memory. The version was replaced at revision `replaced_at`.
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

    /// Returns whether the revision of `version` is within the range of the events kept here.
    pub(in crate::store) fn has_event_of(&self, version: &Version) -> bool {
        let ends = self.events.get(0).zip(self.events.back());
        ends.is_some_and(|(first, last)| {
            (first.revision()..=last.revision()).contains(&version.revision())
        })
    }

    /// Takes the first kept key, unless it sorts after `limit`.
    pub(in crate::store) fn take_key(&mut self, limit: Option<&[u8]>) -> Option<Version> {
        let VersionByKey(first) = self.keys.first()?;
        if limit.is_some_and(|limit| first.key() > limit) {
            return None;
        }

        let VersionByKey(version) = self.keys.pop_first()?;
        self.discount(&version);
        Some(version)
    }

    /// Takes the first kept event. An event counts toward `bytes` only once the store has freed its
    /// version, so it is subtracted only in that case.
    pub(in crate::store) fn take_event(&mut self, store: &Store) -> Option<Version> {
        let event = self.events.pop_front_if(|_| true)?;
        let kept = store.version_from(event.key(), event.revision());
        if kept.is_none_or(|kept| kept.revision() != event.revision()) {
            self.discount(&event);
        }
        Some(event)
    }

    /// Subtracts a version that the view has read from the pinned memory.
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
