//! Handles the request of a server with corrupt data to *heal*: to rejoin under a new id, and copy
//! the data from the other members. This is the cluster's side; `startup/healing.rs` has the
//! requester's side.
//!
//! ```text
//!   corrupt server                            leader
//!   HealRequest(new id) ────────────────────> the old member is silent, and no other one heals
//!                                             the hashes of a majority agree      (`comparison`)
//!                                             logs the new id as a learner        (`policy`)
//!   HealRequest(new id) ────────────────────> that entry is committed
//!   quarantines its files <────────────────── Granted
//!   starts empty, catches up, deletes them    replaces the old member by name     (`policy`)
//! ```
//!
//! The leader grants the request only once the entry that adds the learner is committed. The commit
//! proves that a healthy majority exists without the corrupt server: the entry was created after
//! the request, the corrupt server's old member cannot have stored it, and each voter that has
//! stored it has all earlier entries. The learner in the configuration also shows each later leader
//! that a member is healing.
//!
//! The corrupt server runs no replica and writes nothing until the request is granted, so it never
//! votes based on state that it may have lost. Its requests travel as *push-pulls*: single
//! request-response exchanges on the peer port, which need no common cluster.
//!
//! The server then *quarantines* its corrupt files: it moves them to `damaged-ID/`, where they stay
//! until it votes again under its new id. After a crash, the next start continues the healing.

use super::context::{MembershipContext, MembershipEffect};
use super::leave::LeaveTracker;
use super::reconfiguration::admission::{MembershipRequest, admit};
use super::reconfiguration::rejection::MembershipRejection;
use crate::types::{ClusterId, Configuration, HealDecision, HealReply, HealRequest, NodeId};

/// The state of this server's store, from which a corrupt server would copy its data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HealSource {
    /// The estimated disk space that a server with corrupt data needs to copy the data again from
    /// the leader. Its request is rejected if it has less free space.
    pub(crate) copy_bytes: u64,
    /// The alarm `CORRUPT` is raised.
    pub(crate) is_corrupt: bool,
    /// A majority of the voters has recently reported the same hash of the store. The leader admits
    /// a server with corrupt data only then, so that the server does not copy a store that is
    /// corrupt too.
    pub(crate) have_hashes_agreed: bool,
}

/// Returns the response to a heal request, or `None` if this server has no cluster or the request
/// is malformed.
pub(crate) fn reply<R>(
    request: &HealRequest,
    source: HealSource,
    leave_tracker: &LeaveTracker,
    cx: &mut MembershipContext<'_, R>,
) -> Option<HealReply> {
    let cluster = cx.cluster?;
    if request.node == 0 || !request.member().is_within_limits() {
        return None;
    }

    let configuration = cx.raft.configuration();
    let mut members = Vec::new();
    let (answer, reason) = if has_data_of(request, cluster, configuration) {
        members.extend(configuration.members.values().map(|member| member.peer_addr.clone()));
        decide(request, source, leave_tracker, cx)
    } else {
        (HealDecision::Unconfirmed, format!("the data is not that of cluster {cluster}"))
    };
    Some(HealReply { answer: answer.into(), reason, cluster: cluster.0, members })
}

/// Returns whether the requester's corrupt files contain no data of another cluster than this one.
/// If the cluster id in those files is unreadable, the requester's old node id must be that of a
/// current or removed member. If that is unreadable too, a member must have the requester's name
/// and address.
fn has_data_of(request: &HealRequest, cluster: ClusterId, configuration: &Configuration) -> bool {
    match (request.cluster, request.old_node.map(NodeId)) {
        (Some(named), _) => named == 0 || named == cluster.0,
        (None, Some(old)) => configuration.contains(old) || configuration.has_removed(old),
        (None, None) => configuration
            .members
            .values()
            .any(|member| member.name == request.name && member.peer_addr == request.peer_addr),
    }
}

/// Decides on a heal request, and proposes the requester as a learner once that is safe. Only the
/// leader can grant a request. Returns the decision, and a reason for the requester to log.
fn decide<R>(
    request: &HealRequest,
    source: HealSource,
    leave_tracker: &LeaveTracker,
    cx: &mut MembershipContext<'_, R>,
) -> (HealDecision, String) {
    if !cx.is_leader() {
        return (HealDecision::Unconfirmed, String::new());
    } else if source.is_corrupt {
        return (HealDecision::Unconfirmed, "the alarm CORRUPT is raised".to_owned());
    }

    let listed = Vec::from_iter(cx.raft.configuration().peer_addrs());
    if !listed.contains(&request.peer_addr) {
        cx.peers.addresses.want(listed.into_iter().chain([request.peer_addr.clone()]), cx.now_ms);
    }

    let id = NodeId(request.node);
    let pending = |why: &str| (HealDecision::Pending, why.to_owned());
    let status = cx.raft.status();
    let view = cx.view(&status, leave_tracker.leaving()).expect("the caller has found a cluster");
    let admitted = admit(&view, &MembershipRequest::Heal(request, source.copy_bytes));
    let has_joined = status.configuration.contains(id);
    let addrs_to_resolve = view.addrs_to_expect(id, &request.member());
    cx.peers.addresses.want(addrs_to_resolve, cx.now_ms);

    match admitted {
        Err(rejection @ MembershipRejection::RemovedByApi) => return rejection.to_heal_answer(),
        _ if cx.applied.learners.contains(&id) => return (HealDecision::Granted, String::new()),
        // Keep the request pending if this leader has not applied its log yet, or if the entry that
        // adds the requester as a learner is logged but not committed.
        _ if !cx.is_current || has_joined => {}
        Err(rejection) => return rejection.to_heal_answer(),
        Ok(_) if !source.have_hashes_agreed => {
            cx.effects.push(MembershipEffect::CompareStores);
            return pending("the hashes of a majority have not been compared");
        }
        Ok(change) => cx.propose(change),
    }
    pending("no majority has answered the leader")
}
