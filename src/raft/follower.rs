//! The follower's side of replication (§5.3): stores entries and advances the commit index.
//!
//! Uncommitted entries of a follower may conflict with the leader's. The follower truncates its log only at a conflicting entry, never just because an append ends earlier than its log. A delayed append may do that, and the entries after it may already be acknowledged.

use super::message::{Message, Position};
use super::{Raft, Role};
use crate::types::{Entry, Index, NodeId};

impl Raft {
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev: Position,
        commit: Index,
        entries: Vec<Entry>,
    ) {
        self.follow(from);
        if self.is_installing() {
            // The snapshot that is being installed will replace the log, so ignore the append. The leader will probe again.
            return;
        }

        if prev.index >= self.log.commit() && !self.log.holds(prev) {
            let hint = self.log.last_not_above(prev);
            let rejected = Message::Rejected { term: self.term(), prev_index: prev.index, hint };
            self.send(from, rejected);
            return;
        }

        // Committed entries are the same in every leader's log, so the logs match at least up to the commit index, even if those entries were compacted.
        let sent_to = entries.last().map_or(prev.index, Entry::index);
        let verified = sent_to.max(self.log.commit());
        self.store(entries);
        self.log.commit_to(commit.min(verified));
        self.send(from, Message::Appended { term: self.term(), match_index: verified });
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: u64) {
        self.on_commit(from, commit);
        self.send(from, Message::HeartbeatReply { term: self.term(), round });
        self.retry_snapshot(from);
    }

    pub(super) fn on_commit(&mut self, from: NodeId, commit: Index) {
        self.follow(from);
        if !self.is_installing() {
            // The leader limits `commit` to the entries that this server acknowledged as durable.
            self.log.commit_to(commit);
        }
    }

    /// Returns the leader that this server follows, if it is known.
    pub(super) fn known_leader(&self) -> Option<NodeId> {
        match self.role {
            Role::Follower => self.leader,
            Role::PreCandidate(_) | Role::Candidate(_) | Role::Leader(_) => None,
        }
    }

    /// Appends the entries that the log lacks. Truncates the log at the first conflict.
    fn store(&mut self, entries: Vec<Entry>) {
        let is_new = |entry: &Entry| {
            let position = Position::from(entry);
            position.index > self.log.commit() && !self.log.holds(position)
        };
        let Some(first_new) = entries.iter().position(is_new) else { return };

        let from = entries[first_new].index();
        if from <= self.log.last_index() {
            self.log.truncate(from);
            self.durability.truncate(from.prev());
        }
        for entry in entries.into_iter().skip(first_new) {
            self.log.append(entry);
        }
    }
}
