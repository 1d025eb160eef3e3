//! Checks that it is harmless for a server to apply committed entries before its own disk has
//! stored them. A crash may lose the server's copies of such entries. These rules keep that from
//! being observable:
//!
//! - No snapshot is ahead of the log.
//! - Membership changes and format upgrades are durable before they are applied.
//! - A clean shutdown stores every entry that was applied.
//! - The revision that a member reports to clients never decreases, even across restarts.
//!
//! Recovery must also not mistake such a crash for corruption. `server/corruption.rs` and the
//! recovery checks enforce that.

use super::InvariantChecker;
use crate::violation::CheckedProperty;
use mokv::replica::Replica;
use mokv::types::{Entry, EntryKind, Index, NodeId};

impl InvariantChecker {
    /// Returns whether server `id` has applied entries that are not on its disk.
    pub(crate) fn is_ahead_of_disk<R>(&self, id: NodeId, replica: &Replica<R>) -> bool {
        replica.status().applied
            > self.records(self.cluster_index_of(id)).durability.last_durable_index(id)
    }

    /// Checks that the log of server `id` is durable up to `index` when the server renames its own
    /// snapshot at that index into place.
    pub(crate) fn on_snapshot_saved(&mut self, id: NodeId, index: Index) {
        self.require_durable(id, index, "saves a snapshot of");
    }

    /// Checks that a server that shuts down cleanly has stored every entry that it applied.
    pub(crate) fn on_clean_stop<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        self.require_durable(id, replica.status().applied, "stops after applying");
    }

    /// Checks that the revision which server `id` would now report to a client is not lower than
    /// any it could report before.
    pub(crate) fn check_visible_revision<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        if !replica.has_caught_up() {
            return;
        }

        let revision = replica.store().revision();
        if let Some(previous) = self.current.visible_revisions.insert(id, revision)
            && revision < previous
        {
            let detail = format!("the revision of {id} falls from {previous} to {revision}");
            self.report(CheckedProperty::Revisions, detail);
        }
    }

    /// Checks that a membership change or a format upgrade is durable on server `id` before that
    /// server applies it.
    pub(super) fn check_durable_before_apply(&mut self, id: NodeId, entry: &Entry) {
        if entry.kind() == EntryKind::Configuration || entry.upgrade().is_some() {
            self.require_durable(id, entry.index(), "changes its members or format by");
        }
    }

    /// Reports a violation unless the log of server `id` is durable up to `index`. `action` is used
    /// in the message.
    fn require_durable(&mut self, id: NodeId, index: Index, action: &str) {
        let durable = self.current.durability.last_durable_index(id);
        if durable < index {
            let detail = format!("{id} {action} entry {index}; its log is durable up to {durable}");
            self.report(CheckedProperty::LogFirst, detail);
        }
    }
}
