//! Handles evidence about the liveness of peers, other than complete messages and timeouts.
//!
//! - A refused connection shows that the leader's process is dead. The follower then stops
//!   rejecting candidates on that leader's behalf (leader stickiness), and starts a pre-vote
//!   without waiting for the election timeout. If the leader is in fact alive, the other voters
//!   reject the pre-vote, and the leader's next message makes this server its follower again.
//! - Receiving a part of a long message counts as contact with its sender.
//! - Time in which this server's own process was paused does not count towards any peer's timeout.
//!
//! After a refused connection, all followers start a pre-vote at once, and all but the best
//! candidate abandon theirs. This *fast election* picks a candidate in one round trip. If the
//! followers campaigned in a fixed order instead, all would have to wait for a follower that lags
//! or is down.

use super::message::RaftMessage;
use super::{Raft, RaftRole};
use crate::types::{AdaptiveTiming, HUNG_DISK_MS, NodeId};

impl Raft {
    /// Returns the current timeouts.
    #[must_use]
    pub fn timing(&self) -> &AdaptiveTiming {
        &self.config.timing
    }

    /// Returns the timeouts mutably, so that the caller can record the measurements from which they
    /// are derived.
    pub fn timing_mut(&mut self) -> &mut AdaptiveTiming {
        &mut self.config.timing
    }

    /// Returns whether a write is pending and the disk has completed none for `limit_ms`.
    #[must_use]
    pub fn is_stalled_for(&self, limit_ms: u64) -> bool {
        self.durability.is_stalled(self.now_ms, limit_ms)
    }

    /// Returns whether the disk has completed no write for [`HUNG_DISK_MS`]. Returns false while a
    /// snapshot is being installed, because writes then wait for the installation.
    #[must_use]
    pub fn is_hung(&self) -> bool {
        self.is_stalled_for(HUNG_DISK_MS) && !self.is_installing()
    }

    /// Handles a refused connection to `peer`, which shows that no process listens there. If that
    /// peer is the leader, starts a pre-vote at once.
    pub fn on_dial_refused(&mut self, peer: NodeId, now_ms: u64) {
        self.advance_clock(now_ms);
        if self.known_leader() == Some(peer) {
            self.fast_election_until_ms = self.now_ms + self.config.timing.election_ms();
            self.election_deadline_ms = self.now_ms;
            self.tick_election();
        }
    }

    /// Records that a part of a long message from `peer` has arrived. This counts as contact, so
    /// that a slow transfer causes no election.
    pub fn on_partial_message(&mut self, peer: NodeId, now_ms: u64) {
        self.advance_clock(now_ms);
        let now_ms = self.now_ms;
        if let Some(progress) = self.progress_of(peer) {
            progress.record_contact(now_ms);
        } else if self.known_leader() == Some(peer) {
            self.follow_leader(peer);
            // The leader's heartbeats may be queued behind the long message that is still arriving.
            // Send a heartbeat reply without having received a heartbeat, so that the leader does
            // not step down for lack of contact.
            self.send(
                peer,
                RaftMessage::HeartbeatReply {
                    term: self.term(),
                    round: RaftMessage::DELIVERY_CHECK_ROUND,
                },
            );
        }
    }

    /// Records that this process did not run for the last `paused_ms`, and extends the election,
    /// contact, disk and transfer timeouts by that time. Messages may have arrived unread during
    /// the pause, so the pause is no evidence that a peer has failed.
    pub fn on_process_pause(&mut self, paused_ms: u64, now_ms: u64) {
        self.advance_clock(now_ms);
        let shifted = |at_ms: u64| (at_ms + paused_ms).min(self.now_ms);
        self.leader_contact_ms = shifted(self.leader_contact_ms);
        self.election_deadline_ms = self.election_deadline_ms.saturating_add(paused_ms);
        self.durability.postpone(paused_ms);

        if let RaftRole::Leader(leader) = &mut self.role {
            for progress in leader.progress.values_mut() {
                progress.record_contact(shifted(progress.contact_ms()));
            }
            if let Some(transfer) = &mut leader.transfer {
                transfer.deadline_ms += paused_ms;
            }
        }
    }
}
