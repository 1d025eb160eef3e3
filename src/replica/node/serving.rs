//! Says whether this server can serve, and why not. Probes, the status and calls all ask here.
//!
//! ```text
//!   ready ──────── calls are served
//!   not ready ──┬─ calls wait, and fail after a while     no other server is known to do better
//!               └─ calls and streams are sent away        the others may serve them
//! ```
//!
//! Until a member has caught up after its start, and while a snapshot replaces its data, it treats calls as follows:
//!
//! | call | result |
//! |---|---|
//! | linearizable reads; etcd's `Status` and `Defragment` | wait for up to a minute, or for 5 s without a leader, and then fail with `UNAVAILABLE` |
//! | stale reads, backups, hashes, `Alarm` | fail at once |
//! | the list of members | is answered from the member's log |
//! | `mokv status`, metrics | omit the store's revisions and sizes |
//!
//! A member that has caught up and then loses its leader goes on answering stale reads and `Status`.

use std::cmp::Reverse;

use super::Replica;
use crate::gossip::State;
use crate::replica::action::Event;
use crate::replica::failure::Unready;
use crate::types::{LogRoom, NodeId};

impl<R> Replica<R> {
    /// Returns the reason why clients should not be sent to this server, if there is one.
    #[must_use]
    pub fn unready(&self) -> Option<Unready> {
        let applied = &self.applier.applied().configuration;
        let is_leader = self.is_leader();
        // The end of a joint change needs the votes of the outgoing voters, not those of the incoming ones.
        let votes = || {
            applied.voters.contains(&self.id)
                && (!applied.is_joint() || applied.outgoing.contains(&self.id))
        };
        Some(if self.is_stopping() {
            Unready::Stopping
        } else if self.is_restored() {
            Unready::Restored
        } else if self.is_cut_off_by_release() {
            Unready::Outdated
        } else if !self.is_admitted() {
            Unready::NotAdmitted
        } else if self.leadership.leader.is_none() {
            if self.requests.lacks_majority() { Unready::NoMajority } else { Unready::NoLeader }
        } else if !is_leader && self.capacity.is_full_alone(&self.rooms()) {
            Unready::DiskFull
        } else if !is_leader && self.requests.is_stalled() {
            Unready::Stalled
        } else if self.requests.is_undelivered() {
            Unready::Undelivered
        } else if self.raft.is_hung() {
            Unready::DiskHung
        } else if !self.is_current() || self.raft.awaits_snapshot() || !self.store().is_ordered() {
            Unready::CatchingUp
        } else if !votes() && !applied.roster.holds(self.id) {
            Unready::NotVoting
        } else {
            return None;
        })
    }

    /// Returns whether clients should be sent to this server.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.unready().is_none()
    }

    /// Returns whether this server belongs to a cluster with a leader, and has that cluster's first data. Clients of a
    /// starting server wait for that.
    #[must_use]
    pub fn has_arrived(&self) -> bool {
        self.leadership.leader.is_some()
            && !matches!(self.sends_away(), Some(Unready::NotAdmitted | Unready::Restored))
    }

    /// Returns whether readiness probes pass. A lone restored server passes them without serving, because the
    /// operator waits for that before starting the members that it needs.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.unready().is_none_or(|it| it == Unready::Restored && self.is_outnumbered())
    }

    /// Returns the reason why new requests are sent to other servers, if they are.
    #[must_use]
    pub fn sends_away(&self) -> Option<Unready> {
        // Each request asks. Every reason below needs one of these.
        let has_outage = self.requests.is_stalled()
            || self.requests.is_undelivered()
            || self.requests.lacks_majority()
            || self.storage().log_room() < LogRoom::Deletes
            || self.is_restored()
            || !self.is_admitted();
        has_outage.then(|| self.unready())?.filter(|reason| match reason {
            Unready::NotAdmitted => !self.requests.awaits_first_entry(),
            Unready::Stalled | Unready::Undelivered | Unready::Restored => true,
            Unready::Outdated => true,
            Unready::NoMajority => self.requests.has_given_majority_up(),
            // A log with room for deletes still follows the leader, and only new values are refused.
            Unready::DiskFull => {
                self.storage().log_room() < LogRoom::Deletes || self.requests.is_stalled()
            }
            // Once the others commit without this server, the reason is `Stalled`.
            Unready::DiskHung => false,
            Unready::Stopping | Unready::NoLeader | Unready::CatchingUp | Unready::NotVoting => {
                false
            }
        })
    }

    /// Returns the same for stale reads and open streams. Without a majority they stay, because no other
    /// server is known to have later data.
    #[must_use]
    pub fn sends_readers_away(&self) -> Option<Unready> {
        self.sends_away().filter(|it| ![Unready::Restored, Unready::NoMajority].contains(it))
    }

    /// Returns the time since which this server reaches no majority of the voters.
    #[must_use]
    pub fn majority_missing_since_ms(&self) -> Option<u64> {
        self.requests.majority_missing_since_ms()
    }

    /// Returns whether this server has no leader, and refuses members that might provide one.
    /// The advice for a lost majority would make a second cluster beside theirs.
    fn is_cut_off_by_release(&self) -> bool {
        self.leadership.leader.is_none() && !self.outdated_servers().is_empty()
    }

    fn is_admitted(&self) -> bool {
        self.is_leader() || self.raft.configuration().contains(self.id)
    }

    /// Returns whether a living majority has begun to elect a leader. Its disks may be slower than any that
    /// this server has measured.
    #[must_use]
    pub fn is_electing(&self, now_ms: u64) -> bool {
        let voters = &self.raft.configuration().voters;
        let is_alive = |id: &&NodeId| {
            let state = self.gossip().member(**id).map(|member| member.state);
            **id == self.id || self.peers.is_connected(**id) && state == Some(State::Alive)
        };
        self.requests.awaits_election(&self.leadership, self.is_non_voter(self.id), now_ms)
            && voters.iter().filter(is_alive).count() > voters.len() / 2
    }

    /// Updates the evidence, and sends the clients of waiting requests away if this server cannot serve them.
    pub(super) fn judge_serving(&mut self, now_ms: u64) {
        let is_dead = |id| self.gossip.member(id).is_some_and(|it| it.state == State::Dead);
        let had_majority = !self.requests.lacks_majority();
        self.requests.update_evidence(is_dead, context!(self), now_ms);
        if had_majority && self.requests.lacks_majority() {
            self.caveat().into_iter().for_each(|caveat| self.event(Event::Caveat(caveat)));
        }
        let reason = self.sends_away();
        if let Some(reason) = reason {
            self.requests.send_waiting_away(reason, &mut self.output);
        }
        if reason == Some(Unready::Undelivered) {
            self.ask_for_another_leader(now_ms);
        }
        self.requests.report_outage(reason, &mut self.output);
    }

    /// Asks a leader that gets no writes of this server to hand over to a third voter. The fault may be
    /// at either end, so this server neither takes over nor asks often.
    fn ask_for_another_leader(&mut self, now_ms: u64) {
        let Some(leader) = self.leadership.connected_leader(&self.peers) else { return };
        let is_third = |id: &&NodeId| **id != leader && self.peers.is_connected(**id);
        let thirds = self.raft.configuration().voters.iter().filter(is_third);
        if self.requests.may_ask_for_leader(now_ms)
            && let Some(&third) = thirds.min_by_key(|id| Reverse(self.peers.fitness_of(**id)))
            && self.request_transfer(Some(third), now_ms).is_ok()
        {
            self.requests.asked_for_leader(self.raft.timing(), now_ms);
        }
    }
}
