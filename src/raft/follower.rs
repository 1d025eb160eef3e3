//! The follower's side of replication (§5.3): stores entries and advances the commit index.
//!
//! Uncommitted entries of a follower may conflict with the leader's. The follower truncates its log
//! only at a conflicting entry, never just because an append ends earlier than its log. Such an
//! append may merely be delayed, and the follower may already have acknowledged the entries after
//! it.

use super::message::{LogPosition, RaftMessage};
use super::{Raft, RaftRole};
use crate::types::{Entry, Index, NodeId};

impl Raft {
    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev: LogPosition,
        commit: Index,
        entries: Vec<Entry>,
    ) {
        self.follow_leader(from);
        if self.is_installing() {
            // The snapshot that is being installed will replace the log, so ignore the append. The
            // leader will send another one to find out where the logs match.
            return;
        }

        if prev.index >= self.log.commit() && !self.log.contains(prev) {
            let hint = self.log.find_conflict_by_term(prev);
            let rejected =
                RaftMessage::Rejected { term: self.term(), prev_index: prev.index, hint };
            self.send(from, rejected);
            return;
        }

        // Committed entries are the same in every leader's log, so the logs match at least up to
        // the commit index, even if those entries were compacted.
        let last_sent = entries.last().map_or(prev.index, Entry::index);
        let matched_index = last_sent.max(self.log.commit());
        self.store_entries(entries);
        self.log.commit_to(commit.min(matched_index));
        self.send(from, RaftMessage::Appended { term: self.term(), match_index: matched_index });
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: u64) {
        self.on_commit(from, commit);
        self.send(from, RaftMessage::HeartbeatReply { term: self.term(), round });
        self.retry_snapshot(from);
    }

    pub(super) fn on_commit(&mut self, from: NodeId, commit: Index) {
        self.follow_leader(from);
        if !self.is_installing() {
            // The leader limits `commit` to the entries that this server acknowledged as durable.
            self.log.commit_to(commit);
        }
    }

    /// Returns the leader that this server follows, if it is known.
    pub(super) fn known_leader(&self) -> Option<NodeId> {
        match self.role {
            RaftRole::Follower => self.leader,
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) | RaftRole::Leader(_) => None,
        }
    }

    /// Appends the entries that the log lacks. Truncates the log at the first conflict.
    fn store_entries(&mut self, entries: Vec<Entry>) {
        let is_new = |entry: &Entry| {
            let position = LogPosition::from(entry);
            position.index > self.log.commit() && !self.log.contains(position)
        };
        let Some(first_new) = entries.iter().position(is_new) else { return };

        let first_new_index = entries[first_new].index();
        if first_new_index <= self.log.last_index() {
            self.log.truncate(first_new_index);
            self.durability.truncate(first_new_index.prev());
        }
        for entry in entries.into_iter().skip(first_new) {
            self.log.append(entry);
        }
    }
}
