//! A removed server never becomes a member again: the others may have forgotten what it stored.

use std::collections::BTreeSet;

use mokv::types::{Configuration, NodeId};

/// The members of the last committed configuration, and those of earlier ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Removed {
    members: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
}

impl Removed {
    /// Checks the next committed configuration.
    pub(super) fn commits(&mut self, configuration: &Configuration) -> Result<(), String> {
        let members: BTreeSet<NodeId> = configuration.members.keys().copied().collect();
        self.removed.extend(self.members.difference(&members));
        self.members = members;
        match self.members.intersection(&self.removed).next() {
            Some(id) => Err(format!("{id} was removed, and is a member again")),
            None => Ok(()),
        }
    }
}
