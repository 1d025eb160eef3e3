//! Queues the membership updates to piggyback on outgoing packets, and counts how often each was
//! sent (SWIM §4.1; memberlist's `TransmitLimitedQueue`).
//!
//! A queued broadcast is only the id of a member whose entry has changed. The update itself is read
//! from the member table when a packet is written. So an outdated update is never sent, and the
//! queue has at most one broadcast per member.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// The members whose latest update must still be piggybacked on outgoing packets.
#[derive(Clone, Debug, Default)]
pub(super) struct BroadcastQueue {
    pending: BTreeMap<NodeId, QueuedBroadcast>,
    next_serial: u64,
}

#[derive(Clone, Copy, Debug)]
struct QueuedBroadcast {
    transmit_count: u32,
    /// The order of insertion: newer broadcasts have a greater serial number.
    serial: u64,
}

impl BroadcastQueue {
    /// Queues a broadcast about member `id`. It replaces any older broadcast about that member,
    /// which resets the transmit count.
    pub(super) fn push(&mut self, id: NodeId) {
        self.pending.insert(id, QueuedBroadcast { transmit_count: 0, serial: self.next_serial });
        self.next_serial += 1;
    }

    /// Returns the queued member ids in sending order: fewest transmissions first, and newest first
    /// among equals.
    pub(super) fn ids_by_priority(&self) -> Vec<NodeId> {
        let mut ids: Vec<(QueuedBroadcast, NodeId)> =
            self.pending.iter().map(|(id, pending)| (*pending, *id)).collect();
        ids.sort_by_key(|(pending, _)| (pending.transmit_count, u64::MAX - pending.serial));
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Counts one transmission of the broadcast about `id`, and removes the broadcast after `limit`
    /// transmissions.
    pub(super) fn record_transmit(&mut self, id: NodeId, limit: u32) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.transmit_count += 1;
            if pending.transmit_count >= limit {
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
        let mut broadcasts = BroadcastQueue::default();
        broadcasts.push(A);
        broadcasts.push(B);
        broadcasts.push(C);
        broadcasts.record_transmit(C, 9);
        assert_eq!(broadcasts.ids_by_priority(), [B, A, C]);
        broadcasts.push(A);
        assert_eq!(broadcasts.ids_by_priority(), [A, B, C]);
    }

    #[test]
    fn a_broadcast_is_sent_up_to_its_limit() {
        let mut broadcasts = BroadcastQueue::default();
        broadcasts.push(A);
        broadcasts.record_transmit(A, 2);
        assert!(broadcasts.ids_by_priority().contains(&A));
        broadcasts.record_transmit(A, 2);
        assert!(broadcasts.is_empty());
        broadcasts.record_transmit(A, 2);
        assert!(broadcasts.is_empty());
    }

    #[test]
    fn a_newer_broadcast_resets_the_count() {
        let mut broadcasts = BroadcastQueue::default();
        broadcasts.push(A);
        broadcasts.record_transmit(A, 2);
        broadcasts.push(A);
        broadcasts.record_transmit(A, 2);
        assert!(broadcasts.ids_by_priority().contains(&A));
    }
}
