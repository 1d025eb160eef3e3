//! Handles `etcdserverpb.Cluster`: lists and changes the members. `replica/membership/seating.rs` explains how a change reaches the leader.

use crate::proto::etcdserverpb as pb;
use crate::replica::Event;
use crate::service::context::{Context, Halt, Handled, Next, POLL_MS, Reply, Stream};
use crate::service::error::Error;
use crate::types::{ChangeKind, ChangeRefusal, MemberChange, Revision, Seat, are_urls};

/// The request for a membership change is repeated at this interval, plus two round trips.
const ASK_INTERVAL_MS: u64 = 100;
/// A membership change is retried for this long if the leader rejects it for a reason that may be temporary.
const PATIENCE_MS: u64 = 1_000;

pub(crate) fn member_list(
    request: &pb::MemberListRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::MemberListResponse> {
    if request.linearizable {
        cx.read(false)?;
    }
    let members = members(cx);
    let has_no_url = members.iter().all(|member| member.client_urls.is_empty());
    if members.is_empty() || has_no_url && cx.replica.may_be_copy() {
        // Fail instead of returning no client URLs: a client that syncs its endpoints from this list would drop them all.
        return Err(Error::NotAMember.into());
    }
    Ok(pb::MemberListResponse { header: header(cx), members })
}

pub(crate) fn member_add(
    request: &pb::MemberAddRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::MemberAddRequest, pb::MemberAddResponse>> {
    check_urls(&request.peer_urls)?;
    cx.read(false)?;
    let kind = if request.is_learner { ChangeKind::AddLearner } else { ChangeKind::AddVoter };
    begin(kind, cx.replica.new_member_id(), &request.peer_urls, cx, |change, cx| {
        let id = change.id;
        let peer_urls = change.peer_urls.clone();
        let is_learner = change.kind() == ChangeKind::AddLearner;
        let member = Some(pb::Member { id, peer_urls, is_learner, ..pb::Member::default() });
        pb::MemberAddResponse { header: header(cx), member, members: members(cx) }
    })
}

pub(crate) fn member_update(
    request: &pb::MemberUpdateRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::MemberUpdateRequest, pb::MemberUpdateResponse>> {
    check_urls(&request.peer_urls)?;
    find(request.id, cx)?;
    begin(ChangeKind::Update, request.id, &request.peer_urls, cx, |_, cx| {
        pb::MemberUpdateResponse { header: header(cx), members: members(cx) }
    })
}

pub(crate) fn member_promote(
    request: &pb::MemberPromoteRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::MemberPromoteRequest, pb::MemberPromoteResponse>> {
    if !find(request.id, cx)?.is_learner {
        return Err(ChangeRefusal::NotLearner.into());
    }
    begin(ChangeKind::Promote, request.id, &[], cx, |_, cx| pb::MemberPromoteResponse {
        header: header(cx),
        members: members(cx),
    })
}

pub(crate) fn member_remove(
    request: &pb::MemberRemoveRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::MemberRemoveRequest, pb::MemberRemoveResponse>> {
    find(request.id, cx)?;
    begin(ChangeKind::Remove, request.id, &[], cx, |_, cx| pb::MemberRemoveResponse {
        header: header(cx),
        members: members(cx),
    })
}

fn check_urls(urls: &[String]) -> Result<(), ChangeRefusal> {
    are_urls(urls).ok_or(ChangeRefusal::InvalidUrls)
}

/// Waits until the member list is up to date, and returns the member with this id.
fn find(id: u64, cx: &mut Context<'_>) -> Handled<Seat> {
    cx.read(false)?;
    let seat = cx.replica.seats().into_iter().find(|seat| seat.id == id);
    seat.ok_or(ChangeRefusal::NoSuchMember.into())
}

fn begin<Q, R: 'static>(
    kind: ChangeKind,
    id: u64,
    urls: &[String],
    cx: &mut Context<'_>,
    respond: fn(&MemberChange, &Context<'_>) -> R,
) -> Handled<Reply<Q, R>> {
    cx.replica.event(Event::ChangeAsked(kind, id));
    let change =
        MemberChange { kind: kind.into(), id, peer_urls: urls.to_vec(), ..MemberChange::default() };
    Ok(Reply::Stream(Box::new(Changing { change, respond, began_ms: cx.now_ms, ask_at_ms: 0 })))
}

/// Repeats the request for a membership change until it is committed or rejected.
struct Changing<R> {
    change: MemberChange,
    respond: fn(&MemberChange, &Context<'_>) -> R,
    began_ms: u64,
    ask_at_ms: u64,
}

impl<Q, R> Stream<Q, R> for Changing<R> {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<R>> {
        let is_patient = cx.now_ms < (self.began_ms + PATIENCE_MS).min(cx.progress.give_up_ms);
        match cx.replica.outcome_of(&self.change) {
            Some(Ok(())) => return Ok(Next::Last((self.respond)(&self.change, cx))),
            Some(Err(ChangeRefusal::Unhealthy | ChangeRefusal::LearnerNotReady)) if is_patient => {}
            Some(Err(refusal)) => return Err(refusal.into()),
            None if cx.now_ms >= cx.progress.give_up_ms => {
                return Err(Error::ChangeUnfinished.into());
            }
            None => {}
        }

        if cx.now_ms >= self.ask_at_ms {
            self.ask_at_ms = cx.now_ms + ASK_INTERVAL_MS + 2 * cx.replica.timing().round_trip_ms();
            cx.replica.ask_for_change(&mut self.change, cx.now_ms);
        }
        Err(Halt::Sleep(POLL_MS))
    }
}

/// Returns a header without a revision, as etcd does. The member list is available before the store is recovered.
fn header(cx: &Context<'_>) -> Option<pb::ResponseHeader> {
    Some(cx.header_at(Revision(0)))
}

fn members(cx: &Context<'_>) -> Vec<pb::Member> {
    let member = |Seat { id, name, peer_urls, client_urls, is_learner, .. }| pb::Member {
        id,
        name,
        peer_urls,
        client_urls,
        is_learner,
    };
    cx.replica.listed_seats().into_iter().map(member).collect()
}
