//! Keeps the compacted versions that the view of a snapshot or a backup has yet to read.
//!
//! Such a view lasts long, and needs few of the versions that are written meanwhile. So the store trims as
//! if it were not there, and hands those few over. Each is freed as soon as the view has read it.
//!
//! A slow client of a backup makes these versions pile up. A member that lacks the memory for them ends the
//! backup (`replica/capacity/memory.rs`).

use std::collections::BTreeSet;
use std::ops::Range;

use super::lease::ByKey;
use super::queue::Queue;
use super::{Store, Version};
use crate::types::Revision;

/// The unread part of a view, and those of its versions that the store has given up.
#[derive(Debug, Default)]
pub(super) struct Spared {
    /// The view has the keys as they were at this revision.
    pub(super) revision: Revision,
    /// The revisions whose events follow the keys.
    pub(super) history: Range<Revision>,
    /// The first unread key, or `None` after the last one.
    pub(super) next_key: Option<Vec<u8>>,
    /// The number of the first unread event.
    pub(super) next_event: u64,
    pub(super) keys: BTreeSet<ByKey>,
    pub(super) events: Queue<Version>,
    /// The memory that the end of the view would free.
    pub(super) bytes: usize,
    /// The reader keeps all pages until it closes the view.
    pub(super) is_retained: bool,
}

impl Spared {
    /// Takes the event with this number from the store, if the view needs it.
    pub(super) fn event_trimmed(&mut self, number: u64, event: &Version) {
        if number >= self.next_event && self.history.contains(&event.revision()) {
            self.events.push_back(event.clone());
        }
    }

    /// Takes a version that the store frees, if the view needs it. It was outdated at revision `until`.
    pub(super) fn version_freed(&mut self, version: &Version, until: Revision) {
        let is_unread = if self.history.contains(&version.revision()) {
            self.has_event_of(version)
        } else if (version.revision()..until).contains(&self.revision) && !version.is_deleted() {
            self.next_key.as_deref().is_some_and(|next| next <= version.key())
                && self.keys.insert(ByKey(version.clone()))
        } else {
            return;
        };
        if is_unread || self.is_retained {
            self.bytes += version.memory_bytes();
        }
    }

    /// Returns whether events of this version's revision are here.
    pub(super) fn has_event_of(&self, version: &Version) -> bool {
        let ends = self.events.get(0).zip(self.events.back());
        ends.is_some_and(|(first, last)| {
            (first.revision()..=last.revision()).contains(&version.revision())
        })
    }

    /// Reads the first key, unless it comes after `limit`.
    pub(super) fn take_key(&mut self, limit: Option<&[u8]>) -> Option<Version> {
        self.keys.first().filter(|first| limit.is_none_or(|limit| first.0.key() <= limit))?;
        self.keys.pop_first().map(|key| key.0).inspect(|version| self.discount(version))
    }

    /// Reads the first event.
    pub(super) fn take_event(&mut self, store: &Store) -> Option<Version> {
        let event = self.events.pop_front_if(|_| true)?;
        let kept = store.version_from(event.key(), event.revision());
        if kept.is_none_or(|kept| kept.revision() != event.revision()) {
            self.discount(&event);
        }
        Some(event)
    }

    fn discount(&mut self, version: &Version) {
        if !self.is_retained {
            self.bytes = self.bytes.saturating_sub(version.memory_bytes());
        }
    }
}

/// Frees a version of views that are over. Returns false if none is left.
pub(super) fn free_one(unread: &mut Vec<Spared>) -> bool {
    let Some(last) = unread.last_mut() else { return false };
    if last.keys.pop_first().is_none() && last.events.pop_front_if(|_| true).is_none() {
        unread.pop();
    }
    true
}
