//! Encodes the identity of a server: its node id, which it keeps from its first start on, and its
//! cluster id.
//!
//! The payload is the node id, then the cluster id, both u64 little-endian. An id is never zero, so
//! a cluster id of 0 means that the server has not joined a cluster yet.
//!
//! Servers without a cluster use Paxos to agree on how to bootstrap one. Until a server joins, two
//! more numbers may therefore follow, which hold the ballot that it has promised: the proposer's
//! node id, and the ballot's round with the highest bit set. Release 0.3.0 stored a different kind
//! of promise there, called a pledge. If that release opens the directory, it takes a stored ballot
//! for a pledge.

use super::dual_record::RecordKind;
use super::op::FileName;
use crate::types::{ClusterId, NodeId, PaxosBallot};

/// Set in a stored ballot round, to distinguish it from the 32-bit checksum that release 0.3.0
/// stored in the same field.
const BALLOT_BIT: u64 = 1 << 63;

/// The Paxos promise that a server has made while the servers agree on how to bootstrap a cluster.
/// It is stored with the node id until the server has a cluster, so that it survives a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoredPromise {
    Ballot(PaxosBallot),
    /// The two numbers that release 0.3.0 stored in place of a Paxos ballot. They are written back
    /// unchanged, and are otherwise ignored.
    LegacyPledge([u64; 2]),
}

/// The ids of a server and its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerIdentity {
    /// The server's id, drawn at random at its first start.
    pub node: NodeId,
    /// The cluster that the server bootstrapped or joined. It never changes afterwards.
    pub cluster: Option<ClusterId>,
}

impl ServerIdentity {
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

    pub(super) fn decode(payload: &[u8]) -> Option<ServerIdentity> {
        // The payload holds the node id and the cluster id in 16 bytes. A server without a cluster
        // may append 16 more for the Paxos ballot that it has promised.
        if !matches!(payload.len(), 16 | 32) {
            return None;
        }
        let payload: &[u8; 16] = payload.first_chunk()?;
        let [node, cluster] = [0, 8].map(|at| {
            u64::from_le_bytes(*payload[at..].first_chunk().expect("sixteen bytes hold two ids"))
        });
        let cluster = (cluster != 0).then_some(ClusterId(cluster));
        (node != 0).then_some(ServerIdentity { node: NodeId(node), cluster })
    }

    pub(super) fn encode_with_promise(&self, promise: Option<StoredPromise>) -> Vec<u8> {
        let numbers = promise.into_iter().flat_map(|promise| match promise {
            StoredPromise::Ballot(ballot) => [ballot.node, BALLOT_BIT | u64::from(ballot.round)],
            StoredPromise::LegacyPledge(numbers) => numbers,
        });
        self.encode().into_iter().chain(numbers.flat_map(u64::to_le_bytes)).collect()
    }

    pub(super) fn decode_promise(payload: &[u8]) -> Option<StoredPromise> {
        let number = |at: usize| Some(u64::from_le_bytes(*payload.get(at..)?.first_chunk()?));
        let node = number(16)?;
        let round_or_checksum = number(24)?;
        Some(match round_or_checksum & BALLOT_BIT {
            0 => StoredPromise::LegacyPledge([node, round_or_checksum]),
            _ => StoredPromise::Ballot(PaxosBallot { round: round_or_checksum as u32, node }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_back_as_it_was_written() {
        for cluster in [None, Some(ClusterId(7))] {
            let identity = ServerIdentity { node: NodeId(3), cluster };
            assert_eq!(ServerIdentity::decode(&identity.encode()), Some(identity));
        }
    }

    #[test]
    fn a_ballot_is_distinguished_from_a_legacy_pledge() {
        let identity = ServerIdentity { node: NodeId(3), cluster: None };
        let pledge = StoredPromise::LegacyPledge([4, u32::MAX.into()]);
        for promise in
            [None, Some(pledge), Some(StoredPromise::Ballot(PaxosBallot { round: 9, node: 4 }))]
        {
            let payload = identity.encode_with_promise(promise);
            assert_eq!(ServerIdentity::decode(&payload), Some(identity));
            assert_eq!(ServerIdentity::decode_promise(&payload), promise);
        }
    }

    #[test]
    fn a_zero_node_id_or_a_wrong_length_is_rejected() {
        assert_eq!(ServerIdentity::decode(&[0; 16]), None);
        assert_eq!(ServerIdentity::decode(&[1; 15]), None);
        assert_eq!(ServerIdentity::decode(&[1; 17]), None);
    }
}
