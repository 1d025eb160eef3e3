//! Counts the pings that each member has not answered. The counts inform operators, and decide nothing.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// The pings that this node has sent to one member since that member's last ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// Their number, with pings on behalf of others and pings to a member that counts as dead.
    pub pings: u64,
    /// The time of the first one.
    pub first_ms: u64,
    /// The time of the last one, whose ack may be on its way.
    pub last_ms: u64,
}

/// The silence of each member that owes an ack.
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
