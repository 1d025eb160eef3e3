//! Queues the membership updates to piggyback on outgoing packets, and counts how often each was sent (SWIM §4.1; memberlist's `TransmitLimitedQueue`).
//!
//! A queued broadcast is only the id of a member whose entry has changed. The update itself is read from the member table when a packet is written. So an outdated update is never sent, and the queue has at most one broadcast per member.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// The members whose latest update must still be piggybacked on outgoing packets.
#[derive(Clone, Debug, Default)]
pub(super) struct Rumours {
    pending: BTreeMap<NodeId, Pending>,
    next_serial: u64,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    transmits: u32,
    /// The order of insertion: newer broadcasts have a greater serial number.
    serial: u64,
}

impl Rumours {
    /// Queues a broadcast about member `id`. It replaces any older broadcast about that member, which resets the transmit count.
    pub(super) fn push(&mut self, id: NodeId) {
        self.pending.insert(id, Pending { transmits: 0, serial: self.next_serial });
        self.next_serial += 1;
    }

    /// Returns the queued member ids in sending order: fewest transmissions first, and newest first among equals.
    pub(super) fn in_order(&self) -> Vec<NodeId> {
        let mut ids: Vec<(Pending, NodeId)> =
            self.pending.iter().map(|(id, pending)| (*pending, *id)).collect();
        ids.sort_by_key(|(pending, _)| (pending.transmits, u64::MAX - pending.serial));
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Counts one transmission of the broadcast about `id`, and removes the broadcast after `limit` transmissions.
    pub(super) fn transmitted(&mut self, id: NodeId, limit: u32) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.transmits += 1;
            if pending.transmits >= limit {
                self.pending.remove(&id);
            }
        }
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.pending.remove(&id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    #[test]
    fn the_least_sent_comes_first_and_then_the_newest() {
        let mut rumours = Rumours::default();
        rumours.push(A);
        rumours.push(B);
        rumours.push(C);
        rumours.transmitted(C, 9);
        assert_eq!(rumours.in_order(), [B, A, C]);
        rumours.push(A);
        assert_eq!(rumours.in_order(), [A, B, C]);
    }

    #[test]
    fn a_rumour_is_sent_up_to_its_limit() {
        let mut rumours = Rumours::default();
        rumours.push(A);
        rumours.transmitted(A, 2);
        assert!(rumours.in_order().contains(&A));
        rumours.transmitted(A, 2);
        assert!(rumours.is_empty());
        rumours.transmitted(A, 2);
        assert!(rumours.is_empty());
    }

    #[test]
    fn a_newer_rumour_resets_the_count() {
        let mut rumours = Rumours::default();
        rumours.push(A);
        rumours.transmitted(A, 2);
        rumours.push(A);
        rumours.transmitted(A, 2);
        assert!(rumours.in_order().contains(&A));
    }
}
