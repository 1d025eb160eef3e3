//! Handles `etcdserverpb.Maintenance` (alarms, status, hashes and leadership transfer), except for
//! `Snapshot`.
//!
//! A hash reads a *view*, which is the store at one revision while writes continue. It reads one
//! *page* (a bounded number of keys) at a time, and lets other calls run in between.

use super::admin::{begin_transfer, not_leader};
use crate::backup::{ETCD_STORAGE_VERSION, ETCD_VERSION};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{self as pb, AlarmType};
use crate::replica::ServerRole;
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::Error;
use crate::store::{StateHash, StoreView, Version};
use crate::types::Revision;

/// Lists the alarms. Clients cannot raise or disarm alarms, which clear by themselves.
pub(crate) fn alarm(
    request: &pb::AlarmRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AlarmResponse> {
    if request.action() == AlarmAction::Activate && request.alarm() != AlarmType::None {
        return Err(Error::Refused("alarms cannot be raised by hand".to_owned()).into());
    }
    // Health probes list the alarms, so this must not wait for a leader.
    cx.require_caught_up()?;
    let header = cx.replica.header();
    let is_asked = |alarm: &AlarmType| {
        request.action() == AlarmAction::Get && [AlarmType::None, *alarm].contains(&request.alarm())
    };
    let member =
        |alarm: AlarmType| pb::AlarmMember { member_id: header.member_id, alarm: alarm.into() };
    let alarms = raised_alarms(cx).filter(is_asked).map(member).collect();
    Ok(pb::AlarmResponse { header: Some(header), alarms })
}

fn raised_alarms(cx: &HandlerContext<'_>) -> impl Iterator<Item = AlarmType> + use<> {
    let no_space = cx.replica.alarms().any().then_some(AlarmType::Nospace);
    no_space.into_iter().chain(cx.replica.is_corrupt().then_some(AlarmType::Corrupt))
}

pub(crate) fn status(
    _: &pb::StatusRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<Box<pb::StatusResponse>> {
    wait_until_recovered(cx)?;
    let status = cx.replica.status();
    let no_leader = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
    let header = cx.replica.header();
    let alarm =
        |kind: AlarmType| format!("memberID:{} alarm:{}", header.member_id, kind.as_str_name());
    // Report at least 1, because etcdctl divides by this size.
    let db_size = cx.replica.store().payload_bytes().max(1) as i64;
    Ok(Box::new(pb::StatusResponse {
        header: Some(header),
        version: ETCD_VERSION.to_owned(),
        db_size,
        leader: status.leader.map_or(0, |leader| cx.replica.member_id(leader)),
        raft_index: status.commit.0,
        raft_term: status.term.0,
        raft_applied_index: status.applied.0,
        errors: no_leader.into_iter().chain(raised_alarms(cx).map(alarm)).collect(),
        db_size_in_use: db_size,
        is_learner: status.role.is_learner(),
        storage_version: ETCD_STORAGE_VERSION.to_owned(),
        db_size_quota: i64::try_from(cx.replica.quota_bytes()).unwrap_or(i64::MAX),
    }))
}

/// Does nothing: there is no database file. As in etcd, the response has no header.
pub(crate) fn defragment(
    _: &pb::DefragmentRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::DefragmentResponse> {
    wait_until_recovered(cx)?;
    Ok(pb::DefragmentResponse { header: None })
}

/// Waits for a read index only while the store is still being recovered. Afterwards, the call needs
/// no leader.
fn wait_until_recovered(cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
    cx.require_caught_up().or_else(|_| cx.wait_until_readable(ReadConsistency::Linearizable))
}

pub(crate) fn hash(
    _: &pb::HashRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::HashRequest, pb::HashResponse>> {
    begin_hash(
        None,
        |response| pb::HashResponse { header: response.header, hash: response.hash },
        cx,
    )
}

pub(crate) fn hash_kv(
    request: &pb::HashKvRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::HashKvRequest, pb::HashKvResponse>> {
    let revision = u64::try_from(request.revision).ok().filter(|revision| *revision > 0);
    begin_hash(revision.map(Revision), |response| response, cx)
}

pub(crate) fn move_leader(
    request: &pb::MoveLeaderRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::MoveLeaderRequest, pb::MoveLeaderResponse>> {
    if cx.replica.status().role != ServerRole::Leader {
        return Err(not_leader(cx));
    }
    let configuration = cx.replica.raft().configuration();
    let to =
        configuration.node_of(request.target_id).filter(|to| configuration.voters.contains(to));
    begin_transfer(Some(to.ok_or(Error::BadTransferee)?), cx)
}

/// Starts to hash all keys at `revision`, or at the current one. `respond` converts the result into
/// the response of the calling method.
fn begin_hash<Q, R: 'static>(
    revision: Option<Revision>,
    respond: fn(pb::HashKvResponse) -> R,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<Q, R>> {
    cx.require_caught_up()?;
    cx.reserve(BudgetKind::ResponseBytes, cx.shared.limits.chunk_bytes)?;
    let view = cx.replica.reader().open_view(revision)?;
    Ok(HandlerReply::Stream(Box::new(HashStream { view, hash: StateHash::default(), respond })))
}

/// Hashes all keys at one revision, one page in each time slice.
struct HashStream<R> {
    view: StoreView,
    hash: StateHash,
    respond: fn(pb::HashKvResponse) -> R,
}

impl<Q, R> CallStream<Q, R> for HashStream<R> {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<R>> {
        let page = cx.replica.reader().next_page(&mut self.view, cx.shared.limits.chunk_bytes);
        let page = page.ok_or(Error::ReadEnded)?;
        self.hash = self.hash.plus(page.versions.iter().map(Version::state_hash).sum());
        if !page.is_last {
            return Err(Suspend::Yield);
        }

        // As in etcd, neither the hash nor the compacted revision is ever 0. The compacted revision
        // is -1 if there was no compaction.
        let hash = ((self.hash.0 ^ self.hash.0 >> 32) as u32).max(1);
        let compacted = cx.replica.store().compacted().0.cast_signed();
        let compact_revision = if compacted == 0 { -1 } else { compacted };

        Ok(StreamStep::Last((self.respond)(pb::HashKvResponse {
            header: Some(cx.replica.header()),
            hash,
            compact_revision,
            hash_revision: self.view.revision().0.cast_signed(),
        })))
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        cx.replica.reader().close(&self.view);
    }
}
