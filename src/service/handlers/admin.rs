//! Handles `mokv.v1.Admin`: member status, member removal, leadership transfer, and finalizing an
//! upgrade.
//!
//! *Finalizing* raises the store to the latest format, after which members of an older release
//! cannot run. An operation that takes a while returns a [`CallStream`], which the service runs
//! again after each [`Suspend::Sleep`] until it gives its single response.

use crate::proto::mokv::v1;
use crate::raft::TransferError;
use crate::replica::{
    CapacityAlarms, FinalizeStatus, LeaveError, MAX_SKEW_MS, RemovalMode, ReplicaEvent,
};
use crate::service::context::{
    CallStream, HandlerContext, HandlerReply, HandlerResult, POLL_MS, ReadConsistency, StreamStep,
    Suspend,
};
use crate::service::error::Error;
use crate::types::{ClusterId, NodeId};

/// The interval at which the request for a removal is repeated.
const REMOVAL_INTERVAL_MS: u64 = 100;

pub(crate) fn status(
    _: &v1::StatusRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<Box<v1::StatusResponse>> {
    let status = cx.replica.status();
    let contents = status.store_summary.unwrap_or_default();
    let (slow_link_ms, slow_peer) = status.slow_components.link.unzip();
    let slow_peer =
        slow_peer.and_then(|id| cx.replica.servers().into_iter().find(|server| server.id == id));
    let skews = cx.replica.clock_skews().filter(|(.., ms)| ms.unsigned_abs() >= MAX_SKEW_MS);
    let skew = skews.max_by_key(|(.., ms)| ms.unsigned_abs());

    // The response field `unready` is a text that says why this member is not ready, preceded by
    // any advice for the operator. Clients of earlier releases recognize the reason by the end of
    // that text, so it must come last.
    let not_ready = cx.shared.not_ready_reason(cx.replica);
    let note = cx.replica.advice();
    let preface = note.as_ref().map_or_default(|text| format!("{text}; "));

    let former_members = cx.replica.former_members(cx.now_ms);
    let predecessors = cx.replica.raft().configuration().member_list.predecessors.iter();

    Ok(Box::new(v1::StatusResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        name: status.name,
        node_id: status.id.to_string(),
        cluster_id: status.cluster.map_or_default(|id| id.to_string()),
        role: status.role.as_ref().to_owned(),
        leader: status.leader_name,
        term: status.term.0,
        commit_index: status.commit.0,
        applied_index: status.applied.0,
        last_index: status.last_index.0,
        snapshot_index: status.snapshot_index.0,
        revision: contents.revision.0,
        keys: contents.keys,
        recovering: status.store_summary.is_none(),
        slow_disk_ms: status.slow_components.disk_ms.unwrap_or(0),
        slow_link_ms: slow_link_ms.unwrap_or(0),
        slow_peer: slow_peer.map_or_default(|server| server.name),
        clock_skew_ms: skew.map_or(0, |(.., ms)| ms),
        clock_skew_peer: skew.map_or_default(|(_, name, _)| name.to_owned()),
        settle_ms: cx.replica.timing().settle_ms(),
        unready: not_ready.map_or_default(|reason| format!("{preface}{reason}")),
        unready_reason: not_ready.map_or("", Into::into).to_owned(),
        unready_caveat: note.unwrap_or_default(),
        alarms: alarm_names(cx.replica.alarms(), cx.replica.is_corrupt()),
        former_members: former_members.map(|(id, host)| format!("{id} at {host}")).collect(),
        foreign_servers: cx
            .replica
            .foreign_members(cx.now_ms)
            .map(|foreign| format!("{} at {}", foreign.name, foreign.addr))
            .collect(),
        has_lasting_foreign_server: cx
            .replica
            .foreign_members(cx.now_ms)
            .any(|foreign| foreign.is_lasting()),
        store_format: cx.replica.stored_format().0.into(),
        latest_store_format: cx.replica.latest_format().0.into(),
        certificate_warnings: certificate_warnings(status.id, cx),
        occupied_memory_bytes: cx.replica.occupied_memory_bytes() as u64,
        max_memory_bytes: cx.replica.max_memory_bytes() as u64,
        lacks_inodes: cx.replica.lacks_inodes(),
        former_cluster_ids: predecessors
            .map(|former| ClusterId(former.cluster).to_string())
            .collect(),
    }))
}

/// Returns the warnings about the certificates of a member.
pub(crate) fn certificate_warnings(id: NodeId, cx: &HandlerContext<'_>) -> Vec<String> {
    let Some(warnings) = cx.replica.condition_of(id).certificate_warnings else {
        return Vec::new();
    };
    let server = cx.replica.servers().into_iter().find(|server| server.id == id);
    warnings.messages(server.as_ref().map_or("its address", |server| &server.rpc_addr))
}

/// Returns the names of the alarms that are raised.
pub(crate) fn alarm_names(alarms: CapacityAlarms, is_corrupt: bool) -> Vec<String> {
    let all = [("memory", alarms.memory), ("disk", alarms.disk), ("corrupt", is_corrupt)];
    all.iter().filter(|(_, is_raised)| *is_raised).map(|(name, _)| (*name).to_owned()).collect()
}

pub(crate) fn progress(
    _: &v1::ProgressRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<v1::ProgressResponse> {
    let members =
        cx.replica.member_progress(cx.now_ms).ok_or_else(|| cx.sleep_or_fail(Error::NoLeader))?;
    let members = members.iter().map(|member| v1::MemberProgress {
        node_id: member.id.to_string(),
        match_index: member.match_index.0,
        silent_ms: member.silent_ms,
    });
    Ok(v1::ProgressResponse { members: members.collect() })
}

pub(crate) fn leave(
    request: &v1::LeaveRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<v1::LeaveRequest, v1::LeaveResponse>> {
    begin_removal(None, request.force, |_| v1::LeaveResponse {}, cx)
}

pub(crate) fn remove(
    request: &v1::RemoveRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<v1::RemoveRequest, v1::RemoveResponse>> {
    // A server that lost its disk rejoins as a new member with the same name, while its dead
    // predecessor is still listed. If two members have the name, remove the dead one.
    let member =
        members_named(&request.name, cx).min_by_key(|id| cx.replica.is_alive(*id, cx.now_ms));
    let member = Some(member.ok_or_else(|| Error::NoSuchMember(request.name.clone()))?);
    begin_removal(member, request.force, |_| v1::RemoveResponse {}, cx)
}

pub(crate) fn transfer_leadership(
    request: &v1::TransferLeadershipRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<v1::TransferLeadershipRequest, v1::TransferLeadershipResponse>> {
    let to = members_named(&request.to, cx).next();
    if to.is_none() && !request.to.is_empty() {
        return Err(Error::NoSuchMember(request.to.clone()).into());
    }
    begin_transfer(to, cx)
}

pub(crate) fn finalize_upgrade(
    _: &v1::FinishUpgradeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<v1::FinishUpgradeRequest, v1::FinishUpgradeResponse>> {
    // Catch up first, so that the decision uses the cluster's current members and format even if
    // this member is behind.
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    Ok(HandlerReply::Stream(Box::new(FinalizeUpgradeStream { was_requested: false })))
}

/// Asks the leader to finalize the upgrade, and waits until this member has applied that.
struct FinalizeUpgradeStream {
    /// True once the request was sent to the leader. The upgrade may then be in the log, so a later
    /// failure has an unknown outcome.
    was_requested: bool,
}

impl CallStream<v1::FinishUpgradeRequest, v1::FinishUpgradeResponse> for FinalizeUpgradeStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<v1::FinishUpgradeResponse>> {
        let state = cx.replica.finalize_upgrade(cx.now_ms);
        let blocked_by = |ids: Vec<NodeId>, problem: &str| {
            let members =
                cx.replica.servers().into_iter().filter(|server| ids.contains(&server.id));
            let names = Vec::from_iter(members.map(|member| member.name)).join(", ");
            Error::Refused(format!("cannot finish the upgrade: {problem}: {names}"))
        };

        self.was_requested |= state == FinalizeStatus::Requested;
        let error = match state {
            FinalizeStatus::Done => {
                let store_format = cx.replica.store().format().0.into();
                return Ok(StreamStep::Last(v1::FinishUpgradeResponse { store_format }));
            }
            FinalizeStatus::OlderMembers(ids) if !self.was_requested => {
                return Err(blocked_by(ids, "first upgrade the members of an older release").into());
            }
            FinalizeStatus::AwaitingReplies(ids) if !self.was_requested => {
                blocked_by(ids, "first start or remove the members that do not answer")
            }
            FinalizeStatus::Leaderless if !self.was_requested => Error::NoLeader,
            _ => Error::OutcomeUnknown,
        };
        Err(cx.sleep_or_fail(error))
    }
}

/// Returns the members with this name or id.
fn members_named(name: &str, cx: &HandlerContext<'_>) -> impl Iterator<Item = NodeId> {
    cx.replica
        .servers()
        .into_iter()
        .filter(|server| server.has_name_or_id(name))
        .map(|server| server.id)
}

/// Returns the error for a call that only the leader serves.
pub(crate) fn not_leader(cx: &HandlerContext<'_>) -> Suspend {
    let leader = cx.replica.listed_servers().into_iter().find(|server| server.is_leader);
    Error::NotLeader(leader.map_or_default(|server| server.rpc_addr)).into()
}

/// Starts the removal of `member`, or of this server if it is `None`. The request is repeated for
/// as long as the client waits. With `is_forced`, fewer than `min-voters` voters may remain.
pub(crate) fn begin_removal<Q, R: 'static>(
    member: Option<NodeId>,
    is_forced: bool,
    respond: fn(&HandlerContext<'_>) -> R,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<Q, R>> {
    cx.replica.event(ReplicaEvent::RemovalRequested(member));
    let mode = if is_forced { RemovalMode::Forced } else { RemovalMode::Normal };
    let removal = RemovalStream { member, mode, respond, is_finished: false };
    match removal.request_removal(cx) {
        Ok(_) => Ok(HandlerReply::Stream(Box::new(removal))),
        Err(LeaveError::NotLeader) => Err(not_leader(cx)),
        Err(error) => Err(Error::Refused(error.to_string()).into()),
    }
}

/// Repeats the request for a removal until the member is gone. The request is withdrawn if the call
/// ends earlier.
struct RemovalStream<R> {
    member: Option<NodeId>,
    mode: RemovalMode,
    respond: fn(&HandlerContext<'_>) -> R,
    is_finished: bool,
}

impl<R> RemovalStream<R> {
    /// Requests the removal, and returns whether it is complete.
    fn request_removal(&self, cx: &mut HandlerContext<'_>) -> Result<bool, LeaveError> {
        match self.member {
            Some(id) => cx.replica.remove(id, self.mode, cx.now_ms),
            None => cx.replica.leave(self.mode, cx.now_ms),
        }
    }
}

impl<Q, R> CallStream<Q, R> for RemovalStream<R> {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<R>> {
        let may_wait = cx.now_ms < cx.state.give_up_ms && cx.shared.draining_since_ms.is_none();
        match self.request_removal(cx) {
            Ok(true) => {
                self.is_finished = true;
                Ok(StreamStep::Last((self.respond)(cx)))
            }
            Ok(false) if may_wait => Err(Suspend::Sleep(REMOVAL_INTERVAL_MS)),
            // The leader may have proposed the removal already, so report an unknown outcome.
            Ok(false) | Err(_) => Err(Error::LeaveUnfinished.into()),
        }
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        if !self.is_finished {
            cx.replica.cancel_removal(self.member);
            cx.replica.event(ReplicaEvent::RemovalUnfinished);
        }
    }
}

/// Transfers leadership to `to`, or to the most up-to-date voter. Responds once that member leads.
pub(crate) fn begin_transfer<Q, R: Default>(
    to: Option<NodeId>,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<Q, R>> {
    // The old leader aborts an unsuccessful transfer before this deadline.
    let until_ms = cx.now_ms + 3 * cx.replica.timing().settle_ms();
    match cx.replica.request_transfer(to, cx.now_ms) {
        Ok(from) => Ok(HandlerReply::Stream(Box::new(TransferStream { from, to, until_ms }))),
        Err(TransferError::NotLeader { .. }) => Err(not_leader(cx)),
        Err(error) => Err(Error::Refused(error.to_string()).into()),
    }
}

/// Polls until leadership has moved, or `until_ms` has passed.
struct TransferStream {
    from: NodeId,
    to: Option<NodeId>,
    until_ms: u64,
}

impl<Q, R: Default> CallStream<Q, R> for TransferStream {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<R>> {
        match cx.replica.is_transferred(self.from, self.to) {
            true => Ok(StreamStep::Last(R::default())),
            false if cx.now_ms < self.until_ms => Err(Suspend::Sleep(POLL_MS)),
            false => Err(Error::TransferUnfinished.into()),
        }
    }
}
