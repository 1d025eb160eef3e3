//! Logs once after a start whether the other members accept this one, in the words of etcd.
//!
//! Bitnami's start script runs a server until it logs such a line, or one about its removal, and then
//! keeps or deletes the data directory. A link alone proves nothing, because a removed member has
//! links until the leader has notified it.
//!
//! The script has no time limit. It keeps the data after the first of these texts. After any other,
//! it deletes the data, and adds the member again:
//!
//! - `established TCP streaming connection with remote peer`: the member has a link and serves, or
//!   has had a link for 5 s.
//! - `the member has been permanently removed from the cluster`: it has learned of its removal, at
//!   this start or at an earlier one.
//! - `"error":"cluster ID mismatch"`: it has had no link, and for 5 s a restored cluster answers at
//!   the addresses of so many voters that the rest are no majority.
//! - `"level":"fatal"`: the server fails. It omits this text if it is fenced, if its force is
//!   refused, or if the directory has etcd's database, which may await its import.
//!
//! A mismatch costs the data, so only this server's own links to its members count for it. A stranger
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

    /// Returns the finding, once. `is_majority` tells whether the voters that pass a test are a majority.
    /// `taken` has the members at whose addresses a restored cluster keeps answering.
    ///
    /// A server is in the wrong cluster if no member has had a link with it, and the voters whose
    /// addresses another cluster has not taken are too few to serve again.
    pub(super) fn poll(
        &mut self,
        is_serving: bool,
        taken: &BTreeMap<NodeId, ClusterId>,
        is_majority: impl Fn(&dyn Fn(NodeId) -> bool) -> bool,
        now_ms: u64,
    ) -> Option<Finding> {
        let has_waited = |since_ms| now_ms >= since_ms + PATIENCE_MS;
        let finding = match self.peer {
            _ if self.is_reported => return None,
            Some((peer, at_ms)) if is_serving || has_waited(at_ms) => Finding::Member(peer),
            None if !is_serving && !is_majority(&|voter| !taken.contains_key(&voter)) => {
                Finding::Foreign(*taken.values().next()?)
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

    const OTHER: ClusterId = ClusterId(7);

    /// Polls as the first of the voters 1 to 3.
    fn poll(
        contact: &mut Contact,
        is_serving: bool,
        taken: &[u64],
        now_ms: u64,
    ) -> Option<Finding> {
        let taken = taken.iter().map(|id| (NodeId(*id), OTHER)).collect();
        contact.poll(
            is_serving,
            &taken,
            |test| (1..=3).filter(|id| test(NodeId(*id))).count() > 1,
            now_ms,
        )
    }

    #[test]
    fn a_link_counts_once_the_member_serves_or_has_waited_for_its_removal() {
        for (is_serving, now_ms) in [(true, 1), (false, PATIENCE_MS)] {
            let mut contact = Contact::default();
            contact.linked(NodeId(2), 0);
            assert_eq!(poll(&mut contact, false, &[2, 3], 1), None);
            assert_eq!(
                poll(&mut contact, is_serving, &[2, 3], now_ms),
                Some(Finding::Member(NodeId(2)))
            );
            assert_eq!(poll(&mut contact, is_serving, &[2, 3], now_ms), None);
        }
    }

    #[test]
    fn another_cluster_counts_only_at_the_addresses_of_a_majority() {
        let mut contact = Contact::default();
        // Server 4 is no voter.
        for taken in [&[][..], &[2], &[2, 4]] {
            assert_eq!(poll(&mut contact, false, taken, 100 * PATIENCE_MS), None);
        }
        assert_eq!(poll(&mut contact, true, &[2, 3], 0), None);
        assert_eq!(poll(&mut contact, false, &[2, 3], 0), Some(Finding::Foreign(OTHER)));
    }
}
