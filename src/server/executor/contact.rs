//! Logs once after a start whether the other members accept this one, in the words of etcd.
//!
//! Bitnami's start script runs a server until it logs such a line, or one about its removal, and then
//! keeps or deletes the data directory. A link alone proves nothing, because a removed member has
//! links until the leader has notified it.
//!
//! A mismatch costs the data, so only this server's own dials of its members count for it. A stranger
//! that dials, or a seed in another cluster, says nothing about this server's cluster. Only a restored
//! cluster counts: one that began empty may be an accident, and this server may have the last data.

use std::collections::BTreeMap;

use crate::types::{ClusterId, NodeId};

/// The time after the first contact within which a leader admits a member, or reports its removal.
const PATIENCE_MS: u64 = 5_000;

/// The servers that this one has reached since its start.
#[derive(Default)]
pub(super) struct Contact {
    /// The first peer with a link, and the time of that.
    peer: Option<(NodeId, u64)>,
    /// The peers at whose address another cluster answers, and since when it does.
    foreign: BTreeMap<NodeId, (ClusterId, u64)>,
    is_reported: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Member(NodeId),
    Foreign(ClusterId),
}

impl Contact {
    pub(super) fn linked(&mut self, peer: NodeId, now_ms: u64) {
        self.peer.get_or_insert((peer, now_ms));
    }

    /// Notes a failed dial of `peer`, and the restored cluster that has refused it, if any.
    pub(super) fn dial_failed(&mut self, peer: NodeId, by: Option<ClusterId>, now_ms: u64) {
        match by.filter(|_| !self.is_reported) {
            Some(cluster) => _ = self.foreign.entry(peer).or_insert((cluster, now_ms)),
            None => _ = self.foreign.remove(&peer),
        }
    }

    /// Returns the finding, once. `is_majority` tells whether the voters that pass a test are a majority.
    ///
    /// A server is in the wrong cluster if no member has had a link with it, and the voters whose
    /// addresses another cluster has not taken are too few to serve again.
    pub(super) fn poll(
        &mut self,
        is_serving: bool,
        is_majority: impl Fn(&dyn Fn(NodeId) -> bool) -> bool,
        now_ms: u64,
    ) -> Option<Finding> {
        let has_waited = |since_ms| now_ms >= since_ms + PATIENCE_MS;
        let taken_by = |peer| self.foreign.get(&peer).filter(|it| has_waited(it.1)).map(|it| it.0);
        let finding = match self.peer {
            _ if self.is_reported => return None,
            Some((peer, at_ms)) if is_serving || has_waited(at_ms) => Finding::Member(peer),
            None if !is_serving && !is_majority(&|voter| taken_by(voter).is_none()) => {
                Finding::Foreign(self.foreign.keys().copied().find_map(taken_by)?)
            }
            _ => return None,
        };
        self.is_reported = true;
        Some(finding)
    }
}

impl Finding {
    pub(super) fn log(self) {
        match self {
            Finding::Member(peer) => {
                tracing::info!(%peer, "established TCP streaming connection with remote peer")
            }
            Finding::Foreign(cluster) => tracing::warn!(
                error = "cluster ID mismatch",
                %cluster,
                "no member of this server's cluster answers, but one of another cluster does"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: Option<ClusterId> = Some(ClusterId(7));

    /// Polls as the first of the voters 1 to 3.
    fn poll(contact: &mut Contact, is_serving: bool, now_ms: u64) -> Option<Finding> {
        contact.poll(is_serving, |test| (1..=3).filter(|id| test(NodeId(*id))).count() > 1, now_ms)
    }

    fn refused_at(peers: &[u64]) -> Contact {
        let mut contact = Contact::default();
        peers.iter().for_each(|peer| contact.dial_failed(NodeId(*peer), OTHER, 0));
        contact
    }

    #[test]
    fn a_link_counts_once_the_member_serves_or_has_waited_for_its_removal() {
        for (is_serving, now_ms) in [(true, 1), (false, PATIENCE_MS)] {
            let mut contact = refused_at(&[2, 3]);
            contact.linked(NodeId(2), 0);
            assert_eq!(poll(&mut contact, false, 1), None);
            assert_eq!(poll(&mut contact, is_serving, now_ms), Some(Finding::Member(NodeId(2))));
            assert_eq!(poll(&mut contact, is_serving, now_ms), None);
        }
    }

    #[test]
    fn another_cluster_counts_once_it_has_held_the_addresses_of_a_majority_for_a_while() {
        let mut contact = refused_at(&[2, 3]);
        assert_eq!(poll(&mut contact, false, PATIENCE_MS - 1), None);
        assert_eq!(poll(&mut contact, true, PATIENCE_MS), None);
        assert_eq!(poll(&mut contact, false, PATIENCE_MS), OTHER.map(Finding::Foreign));
    }

    #[test]
    fn a_member_keeps_its_data_while_a_majority_may_return() {
        // Server 4 is no voter.
        for peers in [&[][..], &[2], &[2, 4]] {
            assert_eq!(poll(&mut refused_at(peers), false, 100 * PATIENCE_MS), None);
        }
        let mut contact = refused_at(&[2, 3]);
        contact.dial_failed(NodeId(3), None, 1);
        assert_eq!(poll(&mut contact, false, 100 * PATIENCE_MS), None);
    }
}
