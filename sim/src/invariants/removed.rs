//! Checks that a removed server never becomes a member again. After the removal, the other members
//! may have discarded their knowledge of what it stored.

use std::collections::BTreeSet;

use mokv::types::{Configuration, NodeId};

/// The members of the last committed configuration, and the servers that were removed from earlier
/// ones.
#[derive(Clone, Debug, Default)]
pub(super) struct RemovalChecker {
    members: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
}

impl RemovalChecker {
    /// Checks that the next committed configuration contains no server that was removed before.
    pub(super) fn check_commit(&mut self, configuration: &Configuration) -> Result<(), String> {
        let members: BTreeSet<NodeId> = configuration.members.keys().copied().collect();
        self.removed.extend(self.members.difference(&members));
        self.members = members;
        match self.members.intersection(&self.removed).next() {
            Some(id) => Err(format!("{id} was removed, and is a member again")),
            None => Ok(()),
        }
    }
}
