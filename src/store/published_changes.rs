//! Collects newly written versions for the workers, each of which serves gets from its own copy of
//! one shard of the keys.

use super::{Store, Version};

/// The versions that were written since the last call of [`Store::take_changes`].
#[derive(Debug, Default)]
pub struct PublishedChanges {
    /// True if the store was cleared before these changes, so the shards must be cleared first.
    pub is_cleared: bool,
    /// Each new version, with the bytes that stay allocated until the shard has applied it: its own
    /// size plus that of the version that it replaces.
    pub versions: Vec<(Version, usize)>,
}

impl PublishedChanges {
    pub(super) fn push(&mut self, old: Option<&Version>, new: &Version) {
        let pinned_bytes = new.memory_bytes() + old.map_or(0, Version::memory_bytes);
        self.versions.push((new.clone(), pinned_bytes));
    }
}

impl Store {
    /// Takes the changes since the last call. Returns `None` if there are none, or if the store
    /// does not publish changes.
    ///
    /// The changes of a paused command are included. They have a later revision than the store, and
    /// must not be shown to readers until the command finishes.
    pub fn take_changes(&mut self) -> Option<PublishedChanges> {
        let changes = self.changes.as_mut()?;
        (changes.is_cleared || !changes.versions.is_empty()).then(|| std::mem::take(changes))
    }
}
