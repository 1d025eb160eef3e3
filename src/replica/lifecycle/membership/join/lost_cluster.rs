//! Decides when a member without data abandons a cluster that has lost all its data.
//!
//! A *blank* member has stored a cluster id, but no log entry, snapshot or vote, so it has nothing
//! to lose. The stored id prevents it from bootstrapping or joining another cluster. It therefore
//! keeps polling its *seeds*, the configured addresses of other servers, and abandons the id once
//! their responses show that the cluster is lost. It then needs a new node id, because gossip and
//! the files that a server sets aside assume that a node id belongs to only one cluster.

use std::collections::BTreeSet;

use super::discovery::SeedDiscovery;
use crate::raft::Raft;
use crate::replica::action::ShutdownReason;
use crate::replica::config::MAX_MEMBERS;
use crate::replica::lifecycle::membership::context::MembershipContext;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{ClusterId, Index, NodeId, PeerInfo, ServerDescription};

/// How long the seeds' responses must show that a cluster is lost before it is abandoned. The delay
/// covers members that are only restarting.
const CONFIRM_MS: u64 = 3_000;

/// The time since which the cluster of a member without data has appeared to be lost.
#[derive(Debug, Default)]
pub(in crate::replica::lifecycle::membership) struct ClusterLossTimer(Option<u64>);

impl ClusterLossTimer {
    /// Updates the timer. Once `cluster` has appeared lost for long enough, returns the shutdown
    /// reason with which this member abandons it.
    pub(in crate::replica::lifecycle::membership) fn advance(
        &mut self,
        cluster: ClusterId,
        raft: &Raft,
        discovery: &SeedDiscovery,
        now_ms: u64,
    ) -> Option<ShutdownReason> {
        if !is_blank_and_leaderless(raft) || !is_lost(cluster, discovery) {
            self.0 = None;
            return None;
        }

        let since_ms = *self.0.get_or_insert(now_ms);
        let is_confirmed =
            now_ms >= since_ms + CONFIRM_MS && discovery.poll.is_newer_than(since_ms);
        let replacements = replacement_clusters(cluster, discovery);
        (is_confirmed && replacements.len() <= 1)
            .then(|| ShutdownReason::RestartEmpty(replacements.first().copied()))
    }
}

/// Returns why this server, which has joined `cluster`, has not received any data from a leader
/// yet. The reason is logged for the operator: for example, the cluster has no leader, is full, or
/// has rejected this server. Returns `None` if the server has data or a leader, or cannot tell yet.
pub(in crate::replica::lifecycle::membership) fn waiting_reason<R>(
    cluster: ClusterId,
    discovery: &SeedDiscovery,
    cx: &MembershipContext<'_, R>,
) -> Option<ClusterWaitReason> {
    if !is_blank_and_leaderless(cx.raft) {
        return None;
    }

    let rejects_this_server = |(id, peer_info): (NodeId, &PeerInfo)| {
        peer_info.rejected_servers.contains(&cx.id().0) && cx.peers.is_connected(id)
    };
    if cx.peers.all_info().any(rejects_this_server) {
        return Some(ClusterWaitReason::Unexpected(cx.config.gossip.identity.peer_addr.clone()));
    } else if !discovery.has_seeds() || !discovery.has_tried_all() {
        return None;
    }

    let survivors = discovery.poll.servers().filter(|seed| seed.has_data_of(cluster));
    match survivors.max_by_key(|seed| seed.has_leader()) {
        Some(seed) if !seed.has_leader() => Some(ClusterWaitReason::Leaderless(seed.name.clone())),
        Some(seed) if seed.as_member()?.members.len() >= MAX_MEMBERS => {
            Some(ClusterWaitReason::ClusterFull(seed.name.clone()))
        }
        Some(seed) => Some(ClusterWaitReason::Unadmitted(seed.name.clone())),
        None => Some(ClusterWaitReason::DataUnreachable),
    }
}

/// Returns whether a server has no log entry, snapshot or vote.
pub(in crate::replica::lifecycle::membership) fn is_blank(raft: &Raft) -> bool {
    let outline = raft.summary();
    outline.last.index == Index(0) && outline.hard_state.vote.is_none() && !raft.is_installing()
}

fn is_blank_and_leaderless(raft: &Raft) -> bool {
    let (_, leader) = raft.leadership();
    is_blank(raft) && leader.is_none()
}

/// Returns whether all data of `cluster` appears to be gone, so that a member without data should
/// stop waiting for it.
///
/// No responding seed may have that data. Since an unreachable server might still have it, one of
/// two things must hold as well. Either all seeds respond, and those in `cluster` find no data at
/// their own seeds. Or a seed has a leader in another cluster, or is about to create one from a
/// backup.
pub(in crate::replica::lifecycle::membership) fn is_lost(
    cluster: ClusterId,
    discovery: &SeedDiscovery,
) -> bool {
    // A seed that was restored from a backup suggests that the operator is replacing the lost
    // cluster. But that seed may reach a surviving member that this server cannot. So it counts
    // only if all of its own seeds respond, and none of them has the old cluster's data.
    let is_successor = |seed: &ServerDescription| match seed.as_searching() {
        Some(search) => {
            search.copy.is_some()
                && search.reaches_all_seeds
                && !search.seed_clusters.contains(&cluster)
        }
        None => seed.has_leader(),
    };
    let are_all_heard = discovery.all_seeds_respond(|seed| {
        seed.as_member().is_none_or(|member| member.cluster != cluster || member.seeds_lack_data)
    });
    discovery.has_tried_all()
        && !discovery.poll.servers().any(|seed| seed.has_data_of(cluster))
        && (are_all_heard && discovery.has_seeds() || discovery.poll.servers().any(is_successor))
}

/// Returns the clusters with a leader that this server could join instead of the `lost` one. If
/// some were created from `lost` by a forced recovery, returns only those.
fn replacement_clusters(lost: ClusterId, discovery: &SeedDiscovery) -> BTreeSet<ClusterId> {
    let members = discovery.poll.servers().filter_map(ServerDescription::as_member);
    let serving = members.filter(|member| member.has_leader);
    let has_successor = serving.clone().any(|member| member.replaces.contains(&lost));
    serving
        .filter(|member| member.replaces.contains(&lost) == has_successor)
        .map(|member| member.cluster)
        .collect()
}
