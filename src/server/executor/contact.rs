//! Logs once after a start whether the other members accept this one, in the words of etcd.
//!
//! Bitnami's start script runs a server until it logs such a line, or one about its removal, and then
//! keeps or deletes the data directory. A link alone proves nothing, because a removed member has
//! links until the leader has notified it.

use crate::types::{ClusterId, NodeId};

/// The time after the first contact within which a leader admits a member, or reports its removal.
const PATIENCE_MS: u64 = 5_000;

/// The servers that this one has reached since its start.
#[derive(Default)]
pub(super) struct Contact {
    /// The first peer with a link, and the time of that.
    peer: Option<(NodeId, u64)>,
    /// The first other cluster that has refused this server, and the time of that.
    foreign: Option<(ClusterId, u64)>,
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

    pub(super) fn refused_by(&mut self, cluster: ClusterId, now_ms: u64) {
        self.foreign.get_or_insert((cluster, now_ms));
    }

    /// Returns the finding, once. A server that serves is in the right cluster, whoever refuses it.
    pub(super) fn poll(&mut self, is_serving: bool, now_ms: u64) -> Option<Finding> {
        let finding = match (self.peer, self.foreign) {
            _ if self.is_reported => return None,
            (Some((peer, at_ms)), _) if is_serving || now_ms >= at_ms + PATIENCE_MS => {
                Finding::Member(peer)
            }
            (None, Some((cluster, at_ms))) if !is_serving && now_ms >= at_ms + PATIENCE_MS => {
                Finding::Foreign(cluster)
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

    #[test]
    fn a_link_counts_once_the_member_serves_or_has_waited_for_its_removal() {
        for (is_serving, now_ms) in [(true, 1), (false, PATIENCE_MS)] {
            let mut contact = Contact::default();
            contact.refused_by(ClusterId(7), 0);
            contact.linked(NodeId(2), 0);
            assert_eq!(contact.poll(false, 1), None);
            assert_eq!(contact.poll(is_serving, now_ms), Some(Finding::Member(NodeId(2))));
            assert_eq!(contact.poll(is_serving, now_ms), None);
        }
    }

    #[test]
    fn another_cluster_counts_only_for_a_server_that_does_not_serve() {
        let mut contact = Contact::default();
        contact.refused_by(ClusterId(7), 0);
        assert_eq!([contact.poll(false, 1), contact.poll(true, PATIENCE_MS)], [None, None]);
        assert_eq!(contact.poll(false, PATIENCE_MS), Some(Finding::Foreign(ClusterId(7))));
    }
}
