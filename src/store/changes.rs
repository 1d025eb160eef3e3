//! Collects the changes of the newest versions, for the executors that have copies of parts of the table.

use super::{Store, Version};

/// The changes since the last call of [`Store::take_changes`].
#[derive(Debug, Default)]
pub struct Changes {
    /// The store was emptied before these changes.
    pub is_cleared: bool,
    /// Each new version, with the memory that stays in use until a copy has it: its own, and that of the
    /// version that it replaces.
    pub versions: Vec<(Version, usize)>,
}

impl Changes {
    pub(super) fn push(&mut self, old: Option<&Version>, new: &Version) {
        let pinned_bytes = new.memory_bytes() + old.map_or(0, Version::memory_bytes);
        self.versions.push((new.clone(), pinned_bytes));
    }
}

impl Store {
    /// Returns the changes since the last call, if there are any and they are published. Those of a paused
    /// command have a later revision than the store, and no reader may see them yet.
    pub fn take_changes(&mut self) -> Option<Changes> {
        let changes = self.changes.as_mut()?;
        (changes.is_cleared || !changes.versions.is_empty()).then(|| std::mem::take(changes))
    }
}
