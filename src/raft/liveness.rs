//! Handles the signs of life and death other than messages and silence.
//!
//! - A refused dial shows that the leader's process is dead. The follower then neither sticks to it
//!   nor waits for the election timeout. If the evidence is wrong, the others refuse the pre-vote, and
//!   the leader's next message restores it.
//! - A part of a long message counts as contact.
//! - Silence during a pause of this server counts against no peer.
//!
//! After a refused dial, all followers start a pre-vote at once, and all but the best give way. That
//! takes one round trip. A fixed order would make the others wait for a follower that lags or is down.

use super::message::Message;
use super::{Raft, Role};
use crate::types::{HUNG_DISK_MS, NodeId, Timing};

impl Raft {
    /// Returns the present timeouts.
    #[must_use]
    pub fn timing(&self) -> &Timing {
        &self.config.timing
    }

    /// Returns the timeouts, to record a measurement.
    pub fn timing_mut(&mut self) -> &mut Timing {
        &mut self.config.timing
    }

    /// Returns whether the disk has confirmed no write for `limit_ms`, although it has one.
    #[must_use]
    pub fn is_stalled_for(&self, limit_ms: u64) -> bool {
        self.durability.is_stalled(self.now_ms, limit_ms)
    }

    /// Returns whether the disk hangs. Writes also wait while a snapshot is installed, which does not count.
    #[must_use]
    pub fn is_hung(&self) -> bool {
        self.is_stalled_for(HUNG_DISK_MS) && !self.is_installing()
    }

    /// Handles a dial that the machine of `peer` refused: no process listens there.
    pub fn dial_refused(&mut self, peer: NodeId, now_ms: u64) {
        self.advance_clock(now_ms);
        if self.known_leader() == Some(peer) {
            self.hurry_until_ms = self.now_ms + self.config.timing.election_ms();
            self.election_deadline_ms = self.now_ms;
            self.tick_election();
        }
    }

    /// Handles a part of a message from `peer`.
    pub fn receiving(&mut self, peer: NodeId, now_ms: u64) {
        self.advance_clock(now_ms);
        let now_ms = self.now_ms;
        if let Some(progress) = self.progress_of(peer) {
            progress.contacted(now_ms);
        } else if self.known_leader() == Some(peer) {
            self.follow(peer);
            // The leader's heartbeats may be behind that message.
            self.send(peer, Message::HeartbeatReply { term: self.term(), round: Message::TRAILER });
        }
    }

    /// Records that this server has not run for the last `paused_ms`.
    pub fn paused(&mut self, paused_ms: u64, now_ms: u64) {
        self.advance_clock(now_ms);
        let later = |at_ms: u64| (at_ms + paused_ms).min(self.now_ms);
        self.leader_contact_ms = later(self.leader_contact_ms);
        self.election_deadline_ms = self.election_deadline_ms.saturating_add(paused_ms);
        self.durability.postpone(paused_ms);
        if let Role::Leader(leader) = &mut self.role {
            leader.progress.values_mut().for_each(|it| it.contacted(later(it.contact_ms())));
            leader.transfer.iter_mut().for_each(|transfer| transfer.deadline_ms += paused_ms);
        }
    }
}
