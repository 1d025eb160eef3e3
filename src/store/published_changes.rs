//! Collects newly written versions of keys for the *workers*. A worker is a thread that serves gets
//! from its own copy of one *shard* (a subset) of the keys.

use super::{Store, Version};

/// The versions that were written since the last call of [`Store::take_changes`].
#[derive(Debug, Default)]
pub struct PublishedChanges {
    /// True if the store was cleared before these changes, so the workers must first clear their
    /// copies of the keys.
    pub is_cleared: bool,
    /// Each new version, with the memory that stays allocated until a worker thread has applied it
    /// to its own table of keys. That is the size of the version plus that of the one that it
    /// replaces, to which the worker refers until then.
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
    /// The changes of a command that is only partly applied are included. They have a later
    /// revision than the store, and must not be shown to readers until the command finishes.
    pub fn take_changes(&mut self) -> Option<PublishedChanges> {
        let changes = self.changes.as_mut()?;
        (changes.is_cleared || !changes.versions.is_empty()).then(|| std::mem::take(changes))
    }
}
