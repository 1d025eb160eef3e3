//! Decides whether this server can serve clients, and if not, why. Health probes, the status and
//! calls all use this one decision.
//!
//! ```text
//!   ready ──────── calls are served
//!   not ready ──┬─ calls wait, and fail after a while     no other server is known to do better
//!               └─ calls and streams are rejected         another member may serve them
//! ```
//!
//! Until a member has caught up after its start, and while a snapshot replaces its data, it treats
//! calls as follows:
//!
//! | call | result |
//! |---|---|
//! | linearizable reads; etcd's `Status` and `Defragment` | wait for up to a minute, or for 5 s without a leader, and then fail with `UNAVAILABLE` |
//! | stale reads, backups, hashes, `Alarm` | fail at once |
//! | the list of members | is answered from the member's log |
//! | `mokv status`, metrics | omit the store's revisions and sizes |
//!
//! A member that has caught up and then loses its leader goes on answering stale reads and
//! `Status`.
//!
//! A server is *admitted* once it is in its cluster's configuration. A *restored* server has data
//! from a backup, and no cluster yet. A follower is *stalled* if committed entries do not reach it,
//! and its writes are *undelivered* if they do not reach the leader (`requests/serving.rs`).

use std::cmp::Reverse;

use super::Replica;
use crate::gossip::GossipState;
use crate::replica::action::ReplicaEvent;
use crate::replica::failure::NotReadyReason;
use crate::types::{LogSpace, NodeId};

impl<R> Replica<R> {
    /// Returns the reason why clients should not be sent to this server, if there is one.
    #[must_use]
    pub fn not_ready_reason(&self) -> Option<NotReadyReason> {
        let applied = &self.applier.applied().configuration;
        let is_leader = self.is_leader();
        // During a joint configuration, a server is ready only if it is in both voter sets. A new
        // voter is not ready earlier, because the change still needs the votes of the outgoing
        // voters, so those must not be stopped yet.
        let votes = || {
            applied.voters.contains(&self.id)
                && (!applied.is_joint() || applied.outgoing.contains(&self.id))
        };

        Some(if self.is_stopping() {
            NotReadyReason::Stopping
        } else if self.is_restored() {
            NotReadyReason::Restored
        } else if self.is_cut_off_by_release() {
            NotReadyReason::Outdated
        } else if !self.is_admitted() {
            NotReadyReason::NotAdmitted
        } else if self.leadership.leader.is_none() {
            if self.requests.lacks_majority() {
                NotReadyReason::NoMajority
            } else {
                NotReadyReason::NoLeader
            }
        } else if !is_leader && self.capacity.is_only_local_disk_full(&self.cluster_log_space()) {
            NotReadyReason::DiskFull
        } else if !is_leader && self.requests.is_stalled() {
            NotReadyReason::Stalled
        } else if self.requests.is_undelivered() {
            NotReadyReason::Undelivered
        } else if self.raft.is_hung() {
            NotReadyReason::DiskHung
        } else if !self.is_caught_up_with_leader()
            || self.raft.awaits_snapshot()
            || !self.store().has_sorted_index()
        {
            NotReadyReason::CatchingUp
        } else if !votes() && !applied.member_list.awaits_promotion(self.id) {
            NotReadyReason::NotVoting
        } else {
            return None;
        })
    }

    /// Returns whether clients should be sent to this server.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.not_ready_reason().is_none()
    }

    /// Returns whether this server belongs to a cluster with a leader, and has that cluster's
    /// initial data. A starting server holds client connections until then.
    #[must_use]
    pub fn is_startup_complete(&self) -> bool {
        self.leadership.leader.is_some()
            && !matches!(
                self.call_rejection(),
                Some(NotReadyReason::NotAdmitted | NotReadyReason::Restored)
            )
    }

    /// Returns whether readiness probes pass. A server that was restored from a backup, and has
    /// timed out waiting for a majority, passes them although it does not serve. An operator waits
    /// for its readiness before starting the other members, so the two would otherwise wait for
    /// each other.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.not_ready_reason().is_none_or(|reason| {
            reason == NotReadyReason::Restored && self.is_restored_without_majority()
        })
    }

    /// Returns the reason why new requests are rejected so that their clients try another member,
    /// or `None` if they are accepted.
    #[must_use]
    pub fn call_rejection(&self) -> Option<NotReadyReason> {
        // This runs for each request, so cheap checks come first. Each reason for a rejection below
        // implies one of these conditions.
        let has_outage = self.requests.is_stalled()
            || self.requests.is_undelivered()
            || self.requests.lacks_majority()
            || self.storage().log_space() < LogSpace::DeletesOnly
            || self.is_restored()
            || !self.is_admitted();

        if !has_outage {
            return None;
        }

        self.not_ready_reason().filter(|reason| match reason {
            NotReadyReason::NotAdmitted => !self.requests.awaits_first_entry(),
            NotReadyReason::Stalled | NotReadyReason::Undelivered | NotReadyReason::Restored => {
                true
            }
            NotReadyReason::Outdated => true,
            NotReadyReason::NoMajority => self.requests.is_majority_wait_over(),
            // While the log has space for deletes, it still follows the leader, and only puts are
            // rejected.
            NotReadyReason::DiskFull => {
                self.storage().log_space() < LogSpace::DeletesOnly || self.requests.is_stalled()
            }
            // A disk that completes no write is not by itself a reason to reject calls. Once the
            // other members commit entries that this server lacks, the reason changes to `Stalled`,
            // and calls are rejected.
            NotReadyReason::DiskHung => false,
            NotReadyReason::Stopping
            | NotReadyReason::NoLeader
            | NotReadyReason::CatchingUp
            | NotReadyReason::NotVoting => false,
        })
    }

    /// Like [`call_rejection`](Replica::call_rejection), for stale reads and open streams. These
    /// are not rejected for lack of a majority, because no other server is known to have newer
    /// data.
    #[must_use]
    pub fn reader_rejection(&self) -> Option<NotReadyReason> {
        self.call_rejection().filter(|reason| {
            ![NotReadyReason::Restored, NotReadyReason::NoMajority].contains(reason)
        })
    }

    /// Returns the time since which this server has been unable to reach a majority of the voters.
    #[must_use]
    pub fn majority_missing_since_ms(&self) -> Option<u64> {
        self.requests.majority_missing_since_ms()
    }

    /// Returns whether this server has no leader, and rejects members whose release is too old.
    /// Those members may still have a leader. The operator must then not be advised to force a
    /// recovery, which would create a second cluster.
    fn is_cut_off_by_release(&self) -> bool {
        self.leadership.leader.is_none() && !self.outdated_servers().is_empty()
    }

    fn is_admitted(&self) -> bool {
        self.is_leader() || self.raft.configuration().contains(self.id)
    }

    /// Returns whether an election is in progress and a majority of the voters is alive. Calls then
    /// keep waiting, because the voters' disks may be slower than any that this server has
    /// measured.
    #[must_use]
    pub fn is_electing(&self, now_ms: u64) -> bool {
        let voters = &self.raft.configuration().voters;
        let is_alive = |id: &&NodeId| {
            let state = self.gossip().member(**id).map(|member| member.state);
            **id == self.id || self.peers.is_connected(**id) && state == Some(GossipState::Alive)
        };
        self.requests.awaits_election(&self.leadership, self.is_non_voter(self.id), now_ms)
            && voters.iter().filter(is_alive).count() > voters.len() / 2
    }

    /// Re-evaluates whether this server can serve. If it cannot, rejects the waiting requests, so
    /// that their clients try another member.
    pub(super) fn update_serving_state(&mut self, now_ms: u64) {
        let is_dead =
            |id| self.gossip.member(id).is_some_and(|member| member.state == GossipState::Dead);
        let had_majority = !self.requests.lacks_majority();
        self.requests.update_outage_state(is_dead, context!(self), now_ms);
        let has_lost_majority = had_majority && self.requests.lacks_majority();
        if has_lost_majority && let Some(note) = self.advice_note() {
            self.event(ReplicaEvent::AdviceNote(note));
        }

        let reason = self.call_rejection();
        if let Some(reason) = reason {
            self.requests.reject_waiting(reason, &mut self.output);
        }
        if reason == Some(NotReadyReason::Undelivered) {
            self.ask_for_another_leader(now_ms);
        }
        self.requests.report_outage(reason, &mut self.output);
    }

    /// Asks the leader to transfer leadership to a third voter, because this server's forwarded
    /// writes do not reach it. The fault may be at either end of the link, so this server does not
    /// take over itself, and asks only rarely.
    fn ask_for_another_leader(&mut self, now_ms: u64) {
        let Some(leader) = self.leadership.connected_leader(&self.peers) else { return };
        let is_candidate = |id: &&NodeId| **id != leader && self.peers.is_connected(**id);
        let candidates = self.raft.configuration().voters.iter().filter(is_candidate);
        if self.requests.may_request_transfer(now_ms)
            && let Some(&candidate) =
                candidates.min_by_key(|id| Reverse(self.peers.leader_health_of(**id)))
            && self.request_transfer(Some(candidate), now_ms).is_ok()
        {
            self.requests.transfer_requested(self.raft.timing(), now_ms);
        }
    }
}
