//! Handles `etcdserverpb.Cluster`: lists and changes the members.
//! `replica/lifecycle/membership/member_api.rs` explains how a change reaches the leader.
//!
//! A handler for a change returns a [`CallStream`], which the service runs again after each
//! [`Suspend::Sleep`] until it gives its single response.

use crate::proto::etcdserverpb as pb;
use crate::replica::ReplicaEvent;
use crate::service::context::{
    CallStream, HandlerContext, HandlerReply, HandlerResult, POLL_MS, ReadConsistency, StreamStep,
    Suspend,
};
use crate::service::error::Error;
use crate::types::{
    MemberChange, MemberChangeError, MemberChangeKind, MemberEntry, Revision, are_valid_urls,
};

/// The request for a membership change is repeated at this interval, plus two round trips.
const REQUEST_INTERVAL_MS: u64 = 100;
/// A membership change is retried for this long if the leader rejects it for a reason that may be
/// temporary.
const RETRY_PERIOD_MS: u64 = 1_000;

pub(crate) fn member_list(
    request: &pb::MemberListRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::MemberListResponse> {
    if request.linearizable {
        cx.wait_until_readable(ReadConsistency::Linearizable)?;
    }
    let members = members(cx);
    let has_no_url = members.iter().all(|member| member.client_urls.is_empty());
    if members.is_empty() || has_no_url && cx.replica.may_be_copy() {
        // Fail instead of returning no client URLs: a client that syncs its endpoints from this
        // list would drop them all.
        return Err(Error::NotAMember.into());
    }
    Ok(pb::MemberListResponse { header: header(cx), members })
}

pub(crate) fn member_add(
    request: &pb::MemberAddRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::MemberAddRequest, pb::MemberAddResponse>> {
    check_urls(&request.peer_urls)?;
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    let kind =
        if request.is_learner { MemberChangeKind::AddLearner } else { MemberChangeKind::AddVoter };
    begin_change(kind, cx.replica.new_member_id(), &request.peer_urls, cx, |change, cx| {
        let id = change.id;
        let peer_urls = change.peer_urls.clone();
        let is_learner = change.kind() == MemberChangeKind::AddLearner;
        let member = Some(pb::Member { id, peer_urls, is_learner, ..pb::Member::default() });
        pb::MemberAddResponse { header: header(cx), member, members: members(cx) }
    })
}

pub(crate) fn member_update(
    request: &pb::MemberUpdateRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::MemberUpdateRequest, pb::MemberUpdateResponse>> {
    check_urls(&request.peer_urls)?;
    find_member(request.id, cx)?;
    begin_change(MemberChangeKind::Update, request.id, &request.peer_urls, cx, |_, cx| {
        pb::MemberUpdateResponse { header: header(cx), members: members(cx) }
    })
}

pub(crate) fn member_promote(
    request: &pb::MemberPromoteRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::MemberPromoteRequest, pb::MemberPromoteResponse>> {
    if !find_member(request.id, cx)?.is_learner {
        return Err(MemberChangeError::NotLearner.into());
    }
    begin_change(MemberChangeKind::Promote, request.id, &[], cx, |_, cx| {
        pb::MemberPromoteResponse { header: header(cx), members: members(cx) }
    })
}

pub(crate) fn member_remove(
    request: &pb::MemberRemoveRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::MemberRemoveRequest, pb::MemberRemoveResponse>> {
    find_member(request.id, cx)?;
    begin_change(MemberChangeKind::Remove, request.id, &[], cx, |_, cx| pb::MemberRemoveResponse {
        header: header(cx),
        members: members(cx),
    })
}

fn check_urls(urls: &[String]) -> Result<(), MemberChangeError> {
    are_valid_urls(urls).ok_or(MemberChangeError::InvalidUrls)
}

/// Waits until the member list is up to date, and returns the member with this id.
fn find_member(id: u64, cx: &mut HandlerContext<'_>) -> HandlerResult<MemberEntry> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    let entry = cx.replica.member_entries().into_iter().find(|entry| entry.id == id);
    entry.ok_or(MemberChangeError::NoSuchMember.into())
}

/// Starts a change of the member `id`. `respond` builds the response once the change has succeeded.
fn begin_change<Q, R: 'static>(
    kind: MemberChangeKind,
    id: u64,
    urls: &[String],
    cx: &mut HandlerContext<'_>,
    respond: fn(&MemberChange, &HandlerContext<'_>) -> R,
) -> HandlerResult<HandlerReply<Q, R>> {
    cx.replica.event(ReplicaEvent::ChangeRequested(kind, id));
    let change =
        MemberChange { kind: kind.into(), id, peer_urls: urls.to_vec(), ..MemberChange::default() };
    Ok(HandlerReply::Stream(Box::new(MemberChangeStream {
        change,
        respond,
        began_ms: cx.now_ms,
        next_request_ms: 0,
    })))
}

/// Repeats the request for a membership change until it is committed or rejected.
struct MemberChangeStream<R> {
    change: MemberChange,
    respond: fn(&MemberChange, &HandlerContext<'_>) -> R,
    began_ms: u64,
    next_request_ms: u64,
}

impl<Q, R> CallStream<Q, R> for MemberChangeStream<R> {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<R>> {
        let may_retry = cx.now_ms < (self.began_ms + RETRY_PERIOD_MS).min(cx.state.give_up_ms);
        match cx.replica.outcome_of(&self.change) {
            Some(Ok(())) => return Ok(StreamStep::Last((self.respond)(&self.change, cx))),
            Some(Err(MemberChangeError::Unhealthy | MemberChangeError::LearnerNotReady))
                if may_retry => {}
            Some(Err(error)) => return Err(error.into()),
            None if cx.now_ms >= cx.state.give_up_ms => {
                return Err(Error::ChangeUnfinished.into());
            }
            None => {}
        }

        if cx.now_ms >= self.next_request_ms {
            self.next_request_ms =
                cx.now_ms + REQUEST_INTERVAL_MS + 2 * cx.replica.timing().round_trip_ms();
            cx.replica.request_member_change(&mut self.change, cx.now_ms);
        }
        Err(Suspend::Sleep(POLL_MS))
    }
}

/// Returns a header without a revision, as etcd does. The revision may be unknown, because the
/// member list is served even before the store is recovered.
fn header(cx: &HandlerContext<'_>) -> Option<pb::ResponseHeader> {
    Some(cx.header_at(Revision(0)))
}

fn members(cx: &HandlerContext<'_>) -> Vec<pb::Member> {
    let member = |MemberEntry { id, name, peer_urls, client_urls, is_learner, .. }| pb::Member {
        id,
        name,
        peer_urls,
        client_urls,
        is_learner,
    };
    cx.replica.listed_member_entries().into_iter().map(member).collect()
}
