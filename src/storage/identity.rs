//! Encodes the identity of a server, which it keeps from its first start on.
//!
//! The payload is the node id, then the cluster id or 0, both u64 little-endian. An id is never
//! zero, so 0 means that the server has not joined a cluster yet. Until it has, two numbers may follow:
//! a candidate's id, and the round of its ballot with the highest bit set. Release 0.3.0 wrote a pledge
//! there, and takes a ballot for one.

use super::dual_record::RecordKind;
use super::op::FileName;
use crate::types::{Ballot, ClusterId, NodeId};

/// Marks the round of a ballot. The checksum in a pledge has 32 bits.
const BALLOT_BIT: u64 = 1 << 63;

/// What a server without a cluster has promised to a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    Ballot(Ballot),
    /// It is kept as it was stored, and binds no server.
    Pledge([u64; 2]),
}

/// The ids of a server and its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The server's id, drawn at random at its first start.
    pub node: NodeId,
    /// The cluster that the server bootstrapped or joined. It never changes afterwards.
    pub cluster: Option<ClusterId>,
}

impl Identity {
    pub(super) const FILE: FileName = FileName::Identity;
    pub(super) const KIND: RecordKind = RecordKind::Identity;

    pub(super) fn encode(&self) -> [u8; 16] {
        let cluster = self.cluster.map_or(0, |cluster| cluster.0);
        assert!(self.node.0 != 0 && self.cluster != Some(ClusterId(0)), "an id is never zero");
        let mut payload = [0; 16];
        payload[..8].copy_from_slice(&self.node.0.to_le_bytes());
        payload[8..].copy_from_slice(&cluster.to_le_bytes());
        payload
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Identity> {
        let payload: &[u8; 16] =
            payload.first_chunk().filter(|_| matches!(payload.len(), 16 | 32))?;
        let [node, cluster] = [0, 8].map(|at| {
            u64::from_le_bytes(*payload[at..].first_chunk().expect("sixteen bytes hold two ids"))
        });
        let cluster = (cluster != 0).then_some(ClusterId(cluster));
        (node != 0).then_some(Identity { node: NodeId(node), cluster })
    }

    pub(super) fn encode_with(&self, promise: Option<Promise>) -> Vec<u8> {
        let numbers = promise.into_iter().flat_map(|promise| match promise {
            Promise::Ballot(ballot) => [ballot.node, BALLOT_BIT | u64::from(ballot.round)],
            Promise::Pledge(numbers) => numbers,
        });
        self.encode().into_iter().chain(numbers.flat_map(u64::to_le_bytes)).collect()
    }

    pub(super) fn promise_in(payload: &[u8]) -> Option<Promise> {
        let number = |at: usize| Some(u64::from_le_bytes(*payload.get(at..)?.first_chunk()?));
        let node = number(16)?;
        let second = number(24)?;
        Some(match second & BALLOT_BIT {
            0 => Promise::Pledge([node, second]),
            _ => Promise::Ballot(Ballot { round: second as u32, node }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_back_as_it_was_written() {
        for cluster in [None, Some(ClusterId(7))] {
            let identity = Identity { node: NodeId(3), cluster };
            assert_eq!(Identity::decode(&identity.encode()), Some(identity));
        }
    }

    #[test]
    fn a_ballot_is_told_from_a_pledge_of_the_previous_release() {
        let identity = Identity { node: NodeId(3), cluster: None };
        let pledge = Promise::Pledge([4, u32::MAX.into()]);
        for promise in [None, Some(pledge), Some(Promise::Ballot(Ballot { round: 9, node: 4 }))] {
            let payload = identity.encode_with(promise);
            assert_eq!(Identity::decode(&payload), Some(identity));
            assert_eq!(Identity::promise_in(&payload), promise);
        }
    }

    #[test]
    fn a_zero_node_id_or_a_wrong_length_is_rejected() {
        assert_eq!(Identity::decode(&[0; 16]), None);
        assert_eq!(Identity::decode(&[1; 15]), None);
        assert_eq!(Identity::decode(&[1; 17]), None);
    }
}
