//! Keeps new values out of the log while a snapshot must first free memory or disk space.
//!
//! ```text
//!   follower ── Profile: holds values ──> leader: refuses values if no majority takes them
//!            <── Profile: holds values ──         so that the followers keep those of their clients
//! ```
//!
//! An entry that a majority does not store would block the deletes and renewals behind it. So such a follower still
//! takes the values that were on their way. If more come, the others commit without it, and it defers appends.

use super::Replica;
use crate::raft::Message;
use crate::replica::capacity::{Pressure, needed_room_of_batch};
use crate::types::{Entry, EntryKind, LogRoom, Term};

/// A follower that is short of space asks the leader to pause puts. Some are already in flight, and dropping them
/// would block later deletes. So the follower still accepts one in this many parts of a WAL segment. The margin of
/// the disk covers that.
const GRACE_PARTS: usize = 4;

/// The appends since this follower has last had room.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// The size of the entries with values that it has taken.
    taken_bytes: usize,
    /// The term in which it has dropped one.
    dropped_in: Option<Term>,
}

impl<R> Replica<R> {
    /// Returns whether new values must wait for a snapshot: of this server, of the leader, or of a majority.
    #[must_use]
    pub fn holds_values(&self) -> bool {
        self.peers.own_profile.holds_values
            || self.persistence.holds_values_back(self.requests.len_bytes())
            || self.leadership.leader.is_some_and(|leader| self.peers.holds_values(leader))
    }

    /// Tells the peers if this server begins or ceases to hold values.
    pub(super) fn announce_holding(&mut self) {
        let holds = match self.is_leader() {
            true => self.awaits_room(self.requests.len_bytes()) || self.majority_awaits_room(),
            false => self.awaits_room(0),
        };
        if std::mem::replace(&mut self.peers.own_profile.holds_values, holds) != holds {
            self.announce_profile();
        }
    }

    fn awaits_room(&self, pending_bytes: usize) -> bool {
        self.pressure() == Pressure::Exceeded && self.is_freeing()
            || self.persistence.holds_values_back(pending_bytes)
    }

    /// Returns whether the commit of a new value would need a follower that holds values.
    fn majority_awaits_room(&self) -> bool {
        let holds = |id| self.peers.holds_values(id);
        if !self.raft.configuration().voters.iter().copied().any(holds) {
            return false;
        }

        // A follower that is behind needs its room for the entries that it lacks.
        let takes_values =
            |id| self.peers.is_connected(id) && !holds(id) && self.raft.is_current(id);
        !self.raft.is_majority(|id| id == self.id || takes_values(id))
    }

    /// Returns whether a message is dropped. The leader sends its entries again, once a probe is answered.
    pub(super) fn defers(&mut self, message: &Message) -> bool {
        let Message::Append { term, prev, entries, .. } = message else { return false };
        if !self.awaits_room(0) {
            self.deferral = Deferral::default();
            return false;
        }

        // Raft rejects an append behind a dropped one, which makes the leader probe.
        let last = self.raft.outline().last;
        if prev.index > last.index {
            return false;
        } else if entries.is_empty() {
            return *prev == last && self.deferral.dropped_in == Some(*term);
        }

        let has_values = |entry: &&Entry| {
            entry.kind() == EntryKind::Commands
                && needed_room_of_batch(self.store(), &entry.body()) >= LogRoom::Short
        };
        let bytes: usize = entries.iter().filter(has_values).map(Entry::len_bytes).sum();
        if bytes > 0 && self.deferral.taken_bytes >= self.grace_bytes() {
            self.deferral.dropped_in = Some(*term);
            return true;
        }
        self.deferral.taken_bytes += bytes;
        false
    }

    fn grace_bytes(&self) -> usize {
        let disk_bytes = self.storage().segment_bytes() as usize / GRACE_PARTS;
        match self.pressure() {
            Pressure::Exceeded => disk_bytes.min(self.config.raft.max_inflight_bytes),
            _ => disk_bytes,
        }
    }
}
