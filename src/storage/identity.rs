//! Encodes the identity of a server, which it keeps from its first start on.
//!
//! The payload is the node id, then the cluster id or 0, both u64 little-endian. An id is never
//! zero, so 0 means that the server has not joined a cluster yet. Until it has, the two numbers of a
//! [`Pledge`] may follow.

use super::dual_record::RecordKind;
use super::op::FileName;
use crate::types::{ClusterId, NodeId, Pledge};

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

    pub(super) fn encode_with(&self, pledge: Option<Pledge>) -> Vec<u8> {
        let numbers = pledge.into_iter().flat_map(|pledge| [pledge.node.0, pledge.name]);
        self.encode().into_iter().chain(numbers.flat_map(u64::to_le_bytes)).collect()
    }

    pub(super) fn pledge_in(payload: &[u8]) -> Option<Pledge> {
        let number = |at: usize| Some(u64::from_le_bytes(*payload.get(at..)?.first_chunk()?));
        Some(Pledge { node: NodeId(number(16)?), name: number(24)? })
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
    fn a_zero_node_id_or_a_wrong_length_is_rejected() {
        assert_eq!(Identity::decode(&[0; 16]), None);
        assert_eq!(Identity::decode(&[1; 15]), None);
        assert_eq!(Identity::decode(&[1; 17]), None);
    }
}
