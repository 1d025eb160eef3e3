//! Counts the pings that each member has not acked, so that operators can be warned when UDP is blocked. The counts do not affect failure detection.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// The pings that this node has sent to one member since that member's last ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The number of unacked pings, including pings relayed for other members and pings to a member that is marked dead.
    pub pings: u64,
    /// The time at which the first unacked ping was sent.
    pub first_ms: u64,
    /// The time at which the latest ping was sent. Its ack may still be in flight.
    pub last_ms: u64,
}

/// The unacked pings of each member that has any.
#[derive(Clone, Debug, Default)]
pub(super) struct Silences(BTreeMap<NodeId, Silence>);

impl Silences {
    pub(super) fn pinged(&mut self, id: NodeId, now_ms: u64) {
        let begun = Silence { pings: 0, first_ms: now_ms, last_ms: now_ms };
        let silence = self.0.entry(id).or_insert(begun);
        silence.pings += 1;
        silence.last_ms = now_ms;
    }

    pub(super) fn end(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    pub(super) fn get(&self, id: NodeId) -> Option<Silence> {
        self.0.get(&id).copied()
    }

    /// Forgets the members for which `is_known` is false.
    pub(super) fn retain(&mut self, is_known: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| is_known(*id));
    }
}
