//! Logs once after a start whether the other members accept this server, using etcd's exact
//! messages.
//!
//! Bitnami's start script for etcd runs a server until it logs one of the texts below, without a
//! time limit, and then keeps or deletes the data directory. A peer link alone does not prove
//! membership, because a removed member has links until the leader has notified it.
//!
//! The script keeps the data after the first of these texts. After any other, it deletes the data
//! and adds the member again:
//!
//! - `established TCP streaming connection with remote peer`: the member has a link and serves, or
//!   has had a link for 5 s.
//! - `the member has been permanently removed from the cluster`: the member has learned of its
//!   removal, at this start or at an earlier one.
//! - `"error":"cluster ID mismatch"`: the member has had no link, and for 5 s a restored cluster
//!   has responded at the addresses of so many voters that the remaining ones are no majority.
//! - `"level":"fatal"`: the server fails. It omits this text if it is fenced (a forced recovery has
//!   replaced its cluster), if its own forced recovery is rejected, or if the directory has etcd's
//!   database, which may still have to be imported.
//!
//! Reporting a mismatch makes the script delete the data, so only this server's own dials to its
//! members count as evidence. An unknown server that dials in, or a seed in another cluster, proves
//! nothing about this server's cluster. The other cluster must also be a restored one: a cluster
//! that began empty may be an accident, and this server may have the last copy of the data.

use std::collections::BTreeMap;

use crate::types::{ClusterId, NodeId};

/// How long a started server that is connected to a peer, but does not serve yet, waits before it
/// logs that it is still a member. A removed member also has connections at first, so the wait
/// gives the leader time to notify it of its removal. Bitnami's start script keeps the data
/// directory once it sees that log line.
const REMOVAL_NOTICE_TIMEOUT_MS: u64 = 5_000;

/// Decides, once after each start, whether to log that this server is still a member or that
/// another cluster has replaced its own. Bitnami's start script for etcd waits for such a line, and
/// then keeps or deletes the data directory.
#[derive(Default)]
pub(super) struct FirstContact {
    /// The first peer that this server has connected with since its start, and the time of that
    /// connection in milliseconds. `REMOVAL_NOTICE_TIMEOUT_MS` counts from then.
    first_link: Option<(NodeId, u64)>,
    is_reported: bool,
}

/// What a server has learned about its membership after its start: either it has connected with a
/// member of its own cluster, or another cluster answers at its members' addresses. It is logged in
/// etcd's words, for start scripts that wait for them.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ContactOutcome {
    Member(NodeId),
    ForeignCluster(ClusterId),
}

impl FirstContact {
    pub(super) fn record_link(&mut self, peer: NodeId, now_ms: u64) {
        self.first_link.get_or_insert((peer, now_ms));
    }

    /// Returns whether this server is still a member, or another cluster has replaced its own.
    /// Returns `None` while that is unknown, and after the result was returned once.
    ///
    /// `taken` has each member at whose address a cluster that was restored from a backup keeps
    /// responding, with the id of that cluster. The server's cluster counts as replaced if the
    /// server has not connected with any member, and the voters outside `taken` are no majority.
    /// `is_majority` returns whether the voters that satisfy a predicate are a majority.
    pub(super) fn poll(
        &mut self,
        is_serving: bool,
        taken: &BTreeMap<NodeId, ClusterId>,
        is_majority: impl Fn(&dyn Fn(NodeId) -> bool) -> bool,
        now_ms: u64,
    ) -> Option<ContactOutcome> {
        let has_waited = |since_ms| now_ms >= since_ms + REMOVAL_NOTICE_TIMEOUT_MS;
        let outcome = match self.first_link {
            _ if self.is_reported => return None,
            Some((peer, at_ms)) if is_serving || has_waited(at_ms) => ContactOutcome::Member(peer),
            None if !is_serving && !is_majority(&|voter| !taken.contains_key(&voter)) => {
                ContactOutcome::ForeignCluster(*taken.values().next()?)
            }
            _ => return None,
        };
        self.is_reported = true;
        Some(outcome)
    }
}

impl ContactOutcome {
    pub(super) fn log(self) {
        match self {
            ContactOutcome::Member(peer) => {
                tracing::info!(%peer, "established TCP streaming connection with remote peer")
            }
            ContactOutcome::ForeignCluster(cluster) => tracing::warn!(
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

    /// Polls `contact` as voter 1 in a cluster of the voters 1 to 3.
    fn poll(
        contact: &mut FirstContact,
        is_serving: bool,
        taken: &[u64],
        now_ms: u64,
    ) -> Option<ContactOutcome> {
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
        for (is_serving, now_ms) in [(true, 1), (false, REMOVAL_NOTICE_TIMEOUT_MS)] {
            let mut contact = FirstContact::default();
            contact.record_link(NodeId(2), 0);
            assert_eq!(poll(&mut contact, false, &[2, 3], 1), None);
            assert_eq!(
                poll(&mut contact, is_serving, &[2, 3], now_ms),
                Some(ContactOutcome::Member(NodeId(2)))
            );
            assert_eq!(poll(&mut contact, is_serving, &[2, 3], now_ms), None);
        }
    }

    #[test]
    fn another_cluster_counts_only_at_the_addresses_of_a_majority() {
        let mut contact = FirstContact::default();
        // Server 4 is not a voter, so its address does not count.
        for taken in [&[][..], &[2], &[2, 4]] {
            assert_eq!(poll(&mut contact, false, taken, 100 * REMOVAL_NOTICE_TIMEOUT_MS), None);
        }
        assert_eq!(poll(&mut contact, true, &[2, 3], 0), None);
        assert_eq!(
            poll(&mut contact, false, &[2, 3], 0),
            Some(ContactOutcome::ForeignCluster(OTHER))
        );
    }
}
