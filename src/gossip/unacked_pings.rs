//! Counts the pings that each member has not acked, so that operators can be warned when UDP is
//! blocked. The counts do not affect failure detection.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// The pings that this node has sent to one member since that member's last ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnackedPings {
    /// The number of unacked pings, including pings relayed for other members and pings to a member
    /// that is marked dead.
    pub pings: u64,
    /// The time at which the first unacked ping was sent.
    pub first_ms: u64,
    /// The time at which the latest ping was sent. Its ack may still be in flight.
    pub last_ms: u64,
}

/// The unacked pings of each member that has any.
#[derive(Clone, Debug, Default)]
pub(super) struct UnackedPingTracker(BTreeMap<NodeId, UnackedPings>);

impl UnackedPingTracker {
    pub(super) fn record_ping(&mut self, id: NodeId, now_ms: u64) {
        let empty = UnackedPings { pings: 0, first_ms: now_ms, last_ms: now_ms };
        let unacked = self.0.entry(id).or_insert(empty);
        unacked.pings += 1;
        unacked.last_ms = now_ms;
    }

    pub(super) fn reset(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    pub(super) fn get(&self, id: NodeId) -> Option<UnackedPings> {
        self.0.get(&id).copied()
    }

    /// Forgets the members for which `is_known` is false.
    pub(super) fn retain(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| is_known(*id));
    }
}
