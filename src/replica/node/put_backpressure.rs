//! Pauses puts across the cluster while a snapshot must first free memory or disk space.
//!
//! ```text
//!   follower ── "I pause puts" ──> leader: rejects puts if no majority accepts them
//!   follower <── "I pause puts" ── leader, so that the followers hold back their clients' puts
//! ```
//!
//! A server announces its pause in its `PeerInfo`, the message that reports its state to its peers.
//!
//! An entry that no majority stores would block the deletes and lease renewals behind it. So a
//! follower that pauses puts still accepts those that were already in flight. If more arrive, the
//! other members can commit without this follower, and it drops the appends until it has space
//! again.

use super::Replica;
use crate::raft::RaftMessage;
use crate::replica::capacity::{MemoryPressure, needed_space_of_batch};
use crate::types::{Entry, EntryKind, LogSpace, Term};

/// A follower that is short of space asks the leader to pause puts. Some are already in flight, and
/// dropping them would block later deletes. So the follower still accepts puts up to the size of a
/// WAL segment divided by this number. The safety margin of disk space covers that.
const GRACE_DIVISOR: usize = 4;

/// Tracks the appends that this follower has received since it began to pause puts.
#[derive(Debug, Default)]
pub(super) struct PutBackpressure {
    /// The size of the entries with puts that this follower has accepted since it ran short of
    /// space and asked the leader to pause puts. At `grace_bytes`, it starts to drop such appends.
    accepted_bytes: usize,
    /// The term in which this follower last dropped an append for lack of space. In that term it
    /// also ignores the leader's empty probing appends, because a response would make the leader
    /// resend the entries.
    dropped_in: Option<Term>,
}

impl<R> Replica<R> {
    /// Returns whether puts must wait for a snapshot to free space: on this server, on the leader,
    /// or on a follower that a majority needs.
    #[must_use]
    pub fn pauses_puts(&self) -> bool {
        self.peers.own_info.pauses_puts
            || self.persistence.must_pause_puts(self.requests.len_bytes())
            || self.leadership.leader.is_some_and(|leader| self.peers.pauses_puts(leader))
    }

    /// Notifies the peers when this server starts or stops pausing puts.
    pub(super) fn announce_put_pause(&mut self) {
        let pauses = match self.is_leader() {
            true => self.awaits_space(self.requests.len_bytes()) || self.majority_awaits_space(),
            false => self.awaits_space(0),
        };
        if std::mem::replace(&mut self.peers.own_info.pauses_puts, pauses) != pauses {
            self.announce_peer_info();
        }
    }

    /// Returns whether this server must free memory or disk space before it can store more puts.
    fn awaits_space(&self, pending_bytes: usize) -> bool {
        self.memory_pressure() == MemoryPressure::Exceeded && self.is_freeing_memory()
            || self.persistence.must_pause_puts(pending_bytes)
    }

    /// Returns whether followers that are short of memory or disk space have paused puts, and the
    /// other voters cannot form a majority without them. The leader must then pause puts too,
    /// because an entry that cannot commit blocks the deletes behind it.
    fn majority_awaits_space(&self) -> bool {
        let pauses = |id| self.peers.pauses_puts(id);
        if !self.raft.configuration().voters.iter().copied().any(pauses) {
            return false;
        }

        // Only a follower that has caught up counts as able to store a new put. A lagging one needs
        // its free space for the entries that it still lacks.
        let accepts_puts =
            |id| self.peers.is_connected(id) && !pauses(id) && self.raft.is_caught_up(id);
        !self.raft.is_majority(|id| id == self.id || accepts_puts(id))
    }

    /// Decides whether to drop an append because this follower has no space for its puts, and
    /// returns true if so. The leader resends the entries once the follower responds to a probe.
    pub(super) fn drop_append_if_full(&mut self, message: &RaftMessage) -> bool {
        let RaftMessage::Append { term, prev, entries, .. } = message else { return false };
        if !self.awaits_space(0) {
            self.put_backpressure = PutBackpressure::default();
            return false;
        }

        // After this follower has dropped an append, the next one does not connect to its log. Pass
        // that to Raft, whose rejection makes the leader stop sending entries and probe with empty
        // appends. Drop those probes until there is space, because a response would make the leader
        // resend the entries.
        let last = self.raft.summary().last;
        if prev.index > last.index {
            return false;
        } else if entries.is_empty() {
            return *prev == last && self.put_backpressure.dropped_in == Some(*term);
        }

        let has_puts = |entry: &&Entry| {
            entry.kind() == EntryKind::Commands
                && needed_space_of_batch(self.store(), &entry.body()) >= LogSpace::Low
        };
        let bytes: usize = entries.iter().filter(has_puts).map(Entry::len_bytes).sum();
        if bytes > 0 && self.put_backpressure.accepted_bytes >= self.grace_bytes() {
            self.put_backpressure.dropped_in = Some(*term);
            return true;
        }
        self.put_backpressure.accepted_bytes += bytes;
        false
    }

    /// Returns how many bytes of puts this follower still appends after it has run short of space
    /// and asked the leader to pause puts. That covers the puts that were already in flight, which
    /// would otherwise block the deletes behind them.
    fn grace_bytes(&self) -> usize {
        let disk_bytes = self.storage().segment_bytes() as usize / GRACE_DIVISOR;
        match self.memory_pressure() {
            MemoryPressure::Exceeded => disk_bytes.min(self.config.raft.max_inflight_bytes),
            _ => disk_bytes,
        }
    }
}
