//! A server may apply committed entries before its own disk has them, and a crash may then lose its copies.
//! That must not show:
//!
//! - No snapshot is ahead of the log.
//! - Changes of the members and of the format are durable before they are applied.
//! - A clean stop stores all that was applied.
//! - The revision that a member shows never falls, also across restarts.
//!
//! Such a crash is no damage either, which `server/damage.rs` and the checks of recovery enforce.

use super::Watch;
use crate::violation::Property;
use mokv::replica::Replica;
use mokv::types::{Entry, EntryKind, Index, NodeId};

impl Watch {
    /// Returns whether server `id` has applied entries that are not on its disk.
    pub(crate) fn is_ahead<R>(&self, id: NodeId, replica: &Replica<R>) -> bool {
        replica.status().applied > self.records(self.home_of(id)).durability.last_of(id)
    }

    /// Checks that server `id` may give its own snapshot at `index` its name.
    pub(crate) fn saves_snapshot(&mut self, id: NodeId, index: Index) {
        self.needs_log(id, index, "saves a snapshot of");
    }

    /// Checks a server that stops cleanly.
    pub(crate) fn stops<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        self.needs_log(id, replica.status().applied, "stops after applying");
    }

    /// Checks the revision that server `id` would show to a client now.
    pub(crate) fn shows<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        if !replica.has_caught_up() {
            return;
        }

        let revision = replica.store().revision();
        if let Some(shown) = self.own.shown.insert(id, revision)
            && revision < shown
        {
            let detail = format!("the revision of {id} falls from {shown} to {revision}");
            self.report(Property::Revisions, detail);
        }
    }

    /// Checks an entry that server `id` applies.
    pub(super) fn check_own_copy(&mut self, id: NodeId, entry: &Entry) {
        if entry.kind() == EntryKind::Configuration || entry.upgrade().is_some() {
            self.needs_log(id, entry.index(), "changes its members or format by");
        }
    }

    fn needs_log(&mut self, id: NodeId, index: Index, action: &str) {
        let durable = self.own.durability.last_of(id);
        if durable < index {
            let detail = format!("{id} {action} entry {index}; its log is durable up to {durable}");
            self.report(Property::LogFirst, detail);
        }
    }
}
