//! Defines the effects that gossip asks its driver (the calling code) to execute, and queues them
//! until the driver polls.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::types::NodeId;

use super::member::GossipMember;

/// The maximum number of queued messages. When the queue is full, new messages are dropped. The
/// protocol tolerates that like packet loss.
const MAX_QUEUED_SENDS: usize = 1024;

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipEffect {
    /// Send one datagram.
    SendPacket {
        /// The destination.
        to: String,
        /// The whole datagram.
        bytes: Bytes,
    },
    /// Send a push-pull request (an exchange of whole member tables) over a stream. Pass its reply
    /// to [`handle_push_pull_reply`](super::Gossip::handle_push_pull_reply), or call
    /// [`push_pull_failed`](super::Gossip::push_pull_failed) if there is none.
    PushPull {
        /// The destination.
        to: String,
        /// The whole request.
        bytes: Bytes,
    },
    /// A member was added, or a field of a known member other than `since_ms` has changed. Several
    /// changes between two polls are reported once. Removal from the member table is not reported.
    Changed(GossipMember),
}

/// The effects that the driver has not polled yet. It receives member changes first, then messages
/// in the order of their creation.
#[derive(Clone, Debug, Default)]
pub(super) struct GossipOutbox {
    /// The members that changed since the last poll. Each occurs once, so the size limit of the
    /// member table also bounds this set.
    changed: BTreeSet<NodeId>,
    /// The messages to send, at most [`MAX_QUEUED_SENDS`]. Never contains
    /// [`GossipEffect::Changed`].
    sends: VecDeque<GossipEffect>,
}

impl GossipOutbox {
    pub(super) fn queue_changed(&mut self, id: NodeId) {
        self.changed.insert(id);
    }

    pub(super) fn queue_packet(&mut self, to: String, bytes: Bytes) {
        self.queue_send(GossipEffect::SendPacket { to, bytes });
    }

    pub(super) fn queue_push_pull(&mut self, to: String, bytes: Bytes) {
        self.queue_send(GossipEffect::PushPull { to, bytes });
    }

    pub(super) fn pop_changed(&mut self) -> Option<NodeId> {
        self.changed.pop_first()
    }

    pub(super) fn pop_send(&mut self) -> Option<GossipEffect> {
        self.sends.pop_front()
    }

    fn queue_send(&mut self, effect: GossipEffect) {
        if self.sends.len() < MAX_QUEUED_SENDS {
            self.sends.push_back(effect);
        }
    }
}
