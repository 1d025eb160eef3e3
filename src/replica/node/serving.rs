//! Decides whether this server can serve clients, and if not, why. Health probes, the status and calls all use this one decision.
//!
//! ```text
//!   ready ──────── calls are served
//!   not ready ──┬─ calls wait, and fail after a while     no other server is known to do better
//!               └─ calls and streams are rejected         another member may serve them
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
        // During a joint configuration, a server counts as a voter only if it is in both voter sets. Leaving the joint configuration still needs the votes of the outgoing voters.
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

    /// Returns whether this server belongs to a cluster with a leader, and has that cluster's initial data. A starting server holds client connections until then.
    #[must_use]
    pub fn has_arrived(&self) -> bool {
        self.leadership.leader.is_some()
            && !matches!(self.sends_away(), Some(Unready::NotAdmitted | Unready::Restored))
    }

    /// Returns whether readiness probes pass. A restored server that has timed out waiting for a majority passes them although it does not serve. An operator waits for its readiness before starting the other members, so the two would otherwise wait for each other.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.unready().is_none_or(|it| it == Unready::Restored && self.is_outnumbered())
    }

    /// Returns the reason why new requests are rejected so that their clients try another member, or `None` if they are accepted.
    #[must_use]
    pub fn sends_away(&self) -> Option<Unready> {
        // This runs for each request, so cheap checks come first. Each reason for a rejection below implies one of these conditions.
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
            // While the log has space for deletes, it still follows the leader, and only puts are rejected.
            Unready::DiskFull => {
                self.storage().log_room() < LogRoom::Deletes || self.requests.is_stalled()
            }
            // A hung disk alone rejects no calls. Once the other members commit without this server, the reason becomes `Stalled`, which does.
            Unready::DiskHung => false,
            Unready::Stopping | Unready::NoLeader | Unready::CatchingUp | Unready::NotVoting => {
                false
            }
        })
    }

    /// Like [`sends_away`](Replica::sends_away), for stale reads and open streams. These are not rejected for lack of a majority, because no other server is known to have newer data.
    #[must_use]
    pub fn sends_readers_away(&self) -> Option<Unready> {
        self.sends_away().filter(|it| ![Unready::Restored, Unready::NoMajority].contains(it))
    }

    /// Returns the time since which this server has been unable to reach a majority of the voters.
    #[must_use]
    pub fn majority_missing_since_ms(&self) -> Option<u64> {
        self.requests.majority_missing_since_ms()
    }

    /// Returns whether this server has no leader, and rejects members whose release is too old. Those may still have a leader, so following the advice for a lost majority would create a second cluster.
    fn is_cut_off_by_release(&self) -> bool {
        self.leadership.leader.is_none() && !self.outdated_servers().is_empty()
    }

    fn is_admitted(&self) -> bool {
        self.is_leader() || self.raft.configuration().contains(self.id)
    }

    /// Returns whether an election is in progress and a majority of the voters is alive. Calls then keep waiting, because the voters' disks may be slower than any that this server has measured.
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

    /// Re-evaluates whether this server can serve. If it cannot, rejects the waiting requests, so that their clients try another member.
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

    /// Asks the leader to transfer leadership to a third voter, because this server's forwarded writes do not reach it. The fault may be at either end of the link, so this server does not take over itself, and asks only rarely.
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
